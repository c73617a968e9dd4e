//! What those have to know who subscribe to this group: who its members are, so that they find the next primary, and when
//! this server is none any more.

use std::time::{Duration, Instant};

use pgrx::prelude::*;

use crate::node::catalog::{self, Node};
use crate::node::peer::handshake::MEMBERS_MESSAGE;
use crate::pg::bgworker::read;
use crate::pg::slot::view;
use crate::pg::{latch, origin};
use crate::shmem::{self, fence};

/// A server that has been fenced for so long is one that another primary may have taken the place of.
const FENCED: Duration = Duration::from_secs(2);

/// What the supervisor remembers of it.
#[derive(Default)]
pub(super) struct Subscribers {
    told: Option<Vec<Node>>,
    fenced_since: Option<Instant>,
}

impl Subscribers {
    /// The catalogs have changed. A subscriber asks for the members when it connects, and is told of changes only.
    pub(super) fn tell_members(&mut self, group: &str) -> Result<(), String> {
        let members: Vec<Node> = read(catalog::all)?
            .into_iter()
            .filter(|node| node.group_name == group)
            .collect();
        let before = self.told.replace(members.clone());
        if before.is_none_or(|before| before == members) {
            return Ok(());
        }
        let content = serde_json::to_string(&members).map_err(|error| error.to_string())?;
        origin::log_message(MEMBERS_MESSAGE, &content, false);
        Ok(())
    }

    /// Ends the streams of a fenced server, so that their readers look for the primary. Returns when to look again.
    pub(super) fn tend(&mut self) -> Option<Duration> {
        let area = shmem::area()?;
        if !shmem::is_group_of_several() {
            return None;
        }
        if fence::closed(&area.fence).is_none() {
            self.fenced_since = None;
            return Some(FENCED);
        }
        let since = *self.fenced_since.get_or_insert_with(Instant::now);
        if let Some(left) = FENCED.checked_sub(since.elapsed()) {
            return Some(left.max(Duration::from_millis(10)));
        }
        match read(view::readers) {
            Ok(readers) => readers.into_iter().for_each(latch::terminate),
            Err(error) => log!("pg_ha cannot look at the replication slots: {error}"),
        }
        Some(FENCED)
    }
}
