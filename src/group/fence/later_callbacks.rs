//! Later callbacks: the commit callbacks of libraries that are loaded before pg_ha, and therefore run after its own.
//!
//! Such a callback may write after the fence has seen a read-only transaction, and it may act on a commit outside the
//! database. Citus does both: it writes its decision on a distributed transaction before the commit, and commits the
//! shards after it.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::group::restart;
use crate::pg::server;

/// PostgreSQL's own libraries that are commonly preloaded. None has a commit callback.
const WITHOUT_CALLBACK: [&str; 5] = [
    "auth_delay",
    "auto_explain",
    "passwordcheck",
    "pg_prewarm",
    "pg_stat_statements",
];

/// How long a stopping server's standbys have to confirm a commit. Walsenders outlive the backends.
const GRACE: Duration = Duration::from_secs(1);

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

/// The wait of a backend that may neither go on nor exit, since both would run the later callbacks.
#[derive(Default)]
pub(super) struct Unconfirmed {
    stopping_since: Option<Instant>,
}

impl Unconfirmed {
    /// Ends the whole server if it waits for this backend to stop. Call it between two looks at the standbys.
    pub(super) fn end_with_server(&mut self) {
        if !server::postmaster_is_alive() {
            server::exit_without_cleanup();
        }
        if !server::is_stopping() {
            return;
        }
        if self.stopping_since.get_or_insert_with(Instant::now).elapsed() >= GRACE {
            pgrx::log!(
                "pg_ha: requesting an immediate shutdown, because a commit is not confirmed by the standbys"
            );
            self.stopping_since = None;
            restart::shut_down_immediately();
        }
    }
}
