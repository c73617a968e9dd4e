//! Later callbacks: the commit callbacks of libraries that are loaded before pg_ha, and therefore run after its own.
//!
//! Such a callback may write after the fence has seen a read-only transaction, and it may act on a commit outside the
//! database. Citus does both: it writes its decision on a distributed transaction before the commit, and commits the
//! shards after it.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use crate::pg::server;

/// PostgreSQL's own libraries that are commonly preloaded. None has a commit callback.
const WITHOUT_CALLBACK: [&str; 5] = [
    "auth_delay",
    "auto_explain",
    "passwordcheck",
    "pg_prewarm",
    "pg_stat_statements",
];

static MAY_EXIST: AtomicBool = AtomicBool::new(false);

/// Called once, in `_PG_init`.
pub(super) fn register() {
    let libraries = server::preloaded_libraries();
    let mut earlier = libraries.iter().take_while(|name| *name != "pg_ha");
    MAY_EXIST.store(
        earlier.any(|name| !WITHOUT_CALLBACK.contains(&name.as_str())),
        Relaxed,
    );
}

pub(super) fn may_exist() -> bool {
    MAY_EXIST.load(Relaxed)
}
