//! The subscribers that `ha.max_lag` watches, each with its recent progress. A walsender enters its own.

use std::time::Duration;

use pg_ha_model::{Lsn, PgTimestamp};
use pg_ha_replication::apply::lag::{LagHistory, PeerReport};

use crate::pg::{self, bgworker, server, wal};

/// Most subscribers over all databases.
pub(super) const MAX_WATCHED: usize = 128;

#[repr(C)]
pub(crate) struct Watched {
    /// Its walsender; 0 = a free entry.
    pid: i32,
    database: u32,
    history: LagHistory,
}

/// Watches this walsender's subscriber, until the walsender exits.
pub(crate) fn watch() {
    let Some(area) = super::area() else { return };
    let own = Watched {
        pid: server::process_id(),
        database: server::database_oid(),
        history: LagHistory::default(),
    };
    if area
        .watched
        .read(|all| all.iter().any(|entry| entry.pid == own.pid))
    {
        return;
    }
    let index = area.watched.write(|all| {
        let index = all.iter().position(|entry| entry.pid == 0)?;
        all[index] = own;
        Some(index)
    });
    match index {
        Some(index) => bgworker::at_exit(unwatch, index),
        None => {
            pgrx::log!("\"ha.max_lag\" ignores this subscriber, because {MAX_WATCHED} others are connected")
        }
    }
}

fn unwatch(index: usize) {
    if let Some(area) = super::area() {
        area.watched.write(|all| all[index].pid = 0);
    }
}

/// Records a commit of this database. Returns the position beyond which its commits wait, if any.
pub(crate) fn commit_limit(commit: Lsn, max_lag: Duration) -> Option<Lsn> {
    let (senders, database) = (wal::senders(), server::database_oid());
    super::area()?.watched.write(|all| {
        let now = PgTimestamp(pg::now());
        let limit = |entry: &mut Watched| {
            let sender = senders.iter().find(|sender| sender.pid == entry.pid)?;
            let report = PeerReport {
                applied: sender.applied,
                sent_at: sender.replied_at,
            };
            entry.history.observe(now, commit, report, max_lag)
        };
        all.iter_mut()
            .filter(|entry| entry.database == database)
            .filter_map(limit)
            .min()
    })
}
