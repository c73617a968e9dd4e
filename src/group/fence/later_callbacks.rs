//! Later callbacks: the commit callbacks of libraries that are loaded before pg_ha, and therefore run after its own.
//!
//! Such a callback may write after the fence has seen a read-only transaction, and it may act on a commit outside the
//! database. Citus does both: it writes its decision on a distributed transaction before the commit, and commits the
//! shards after it.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::preload;

use crate::pg::server;

static MAY_EXIST: AtomicBool = AtomicBool::new(false);

/// Called once, in `_PG_init`.
pub(super) fn register() {
    let list = server::preload_list();
    MAY_EXIST.store(preload::with_later_callbacks(&list).next().is_some(), Relaxed);
}

pub(super) fn may_exist() -> bool {
    MAY_EXIST.load(Relaxed)
}
