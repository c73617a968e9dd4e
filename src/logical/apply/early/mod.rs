//! Early apply: a second worker applies a large transaction while it still runs on the provider.
//!
//! The spool keeps every chunk all the same. The early applier may therefore roll back at any moment, and does so
//! whenever anything is in doubt; the applier then applies the transaction at its commit, as it does without one.

mod feeder;
mod resolver;
pub(crate) mod worker;

pub(super) use feeder::Feeder;

use pgrx::prelude::*;
use serde::{Deserialize, Serialize};

use crate::shmem::layout;

/// The first byte of a message to the early applier: a chunk follows, or a [`CommitOrder`] as JSON.
const KIND_CHUNK: u8 = b'd';
const KIND_COMMIT: u8 = b'c';

/// What the early applier learns of its transaction at the commit.
#[derive(Serialize, Deserialize)]
pub(super) struct CommitOrder {
    pub(super) origin_lsn: u64,
    pub(super) commit_ts: i64,
    /// The entries of the provider's version vector.
    pub(super) seen: Vec<(u16, i64)>,
}

fn log_fallback(shared: &layout::Subscription, reason: &str) {
    let name = shared.text.read(|text| text.name.as_str().to_owned());
    log!("pg_ha subscription \"{name}\": a large transaction is not applied early: {reason}");
}
