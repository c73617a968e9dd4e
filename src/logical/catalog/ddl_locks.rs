//! The local locks of replicated DDL, and who waits for whom.

use pgrx::pg_sys::Oid;

use crate::pg::lock::NamedLock;
use crate::pg::server;
use crate::pg::spi::{Error, look_up, read, read_one};
use crate::shmem::tokens;

/// Held by the session that runs this group's attempt at the DDL lock.
pub(crate) const ATTEMPT: NamedLock = NamedLock { kind: 1, key: 0 };
/// Held by the process that replays DDL or builds an index for it.
pub(crate) const REPLAY: NamedLock = NamedLock { kind: 2, key: 0 };
/// Held while a row of `ha.ddl_freeze` is stored or deleted, so that the end of an attempt cannot miss its row.
pub(crate) const FREEZE_ROW: NamedLock = NamedLock { kind: 3, key: 0 };

/// Held beside [`ATTEMPT`], unless its holder would give way. Sessions queue for this one, so that the server finds real
/// deadlocks only.
pub(crate) const FIRM: NamedLock = NamedLock { kind: 40, key: 0 };
/// Held by the worker that runs a job.
pub(crate) const JOB: NamedLock = NamedLock { kind: 41, key: 0 };

/// Held by a session that changes a role of this class, in whichever database.
pub(crate) fn role(class: usize) -> NamedLock {
    NamedLock {
        kind: NamedLock::SERVER_WIDE,
        key: class as u32,
    }
}

fn this_database() -> Oid {
    server::database_oid().into()
}

/// None unless DDL is being replayed in this database. Otherwise whether the replay is running, rather than waiting for a lock.
pub(crate) fn replay_is_running() -> Result<Option<bool>, Error> {
    read_one(
        "SELECT pg_catalog.pg_blocking_pids(pid) = '{}' FROM pg_catalog.pg_locks \
          WHERE locktype = 'object' AND classid = 'pg_catalog.pg_extension'::pg_catalog.regclass \
            AND objsubid = $1 AND database = $2 AND granted",
        &[i32::from(REPLAY.kind).into(), this_database().into()],
        |row| row.get(1),
    )
}

/// Whether a replay waits for another transaction's row, which for DDL is the catalog row of an object with the same name.
pub(crate) fn replay_waits_for_row() -> Result<bool, Error> {
    let sql = "SELECT FROM pg_catalog.pg_locks held JOIN pg_catalog.pg_locks awaited USING (pid) \
                WHERE held.locktype = 'object' AND held.classid = 'pg_catalog.pg_extension'::pg_catalog.regclass \
                  AND held.objsubid = $1 AND held.database = $2 AND held.granted \
                  AND awaited.locktype = 'transactionid' AND NOT awaited.granted";
    let arguments = [i32::from(REPLAY.kind).into(), this_database().into()];
    Ok(!read(sql, &arguments, |_| Ok(()))?.is_empty())
}

/// The processes that hold a lock of this database.
pub(crate) fn holders(lock: NamedLock) -> Result<Vec<i32>, Error> {
    read(
        "SELECT pid FROM pg_locks \
          WHERE locktype = 'object' AND classid = 'pg_extension'::regclass AND objsubid = $1 AND database = $2 AND granted",
        &[i32::from(lock.kind).into(), this_database().into()],
        |row| row.get(1),
    )
}

/// The processes that wait for `blocker`, and are among `waiters` or keep one of those waiting.
pub(crate) fn blocked_by(blocker: i32, waiters: Vec<i32>) -> Result<Vec<i32>, Error> {
    look_up(
        "WITH RECURSIVE chain (pid) AS (SELECT unnest($1) UNION SELECT unnest(pg_blocking_pids(pid)) FROM chain) \
         SELECT pid FROM chain WHERE $2 = ANY (pg_blocking_pids(pid))",
        &[waiters.into(), blocker.into()],
        |row| row.get(1),
    )
}

/// The given processes that wait for the lock of a relation, each with that relation.
pub(crate) fn awaited_relations(processes: Vec<i32>) -> Result<Vec<(i32, Oid)>, Error> {
    if processes.is_empty() {
        return Ok(Vec::new());
    }
    read(
        "SELECT pid, relation FROM pg_locks WHERE pid = ANY ($1) AND locktype = 'relation' AND NOT granted",
        &[processes.into()],
        columns!(_, _),
    )
}

/// The processes that this one waits for.
pub(crate) fn blockers(process: i32) -> Result<Vec<i32>, Error> {
    read("SELECT unnest(pg_blocking_pids($1))", &[process.into()], |row| {
        row.get(1)
    })
}

/// Cancels the statement of a process if it still waits for a lock, so that the signal does not meet its later work.
pub(crate) fn cancel(process: i32) -> Result<(), Error> {
    let sql = "SELECT pg_cancel_backend($1) WHERE pg_blocking_pids($1) <> '{}'";
    read(sql, &[process.into()], |_| Ok(())).map(drop)
}

/// Cancels the statement of a session that waits for a freeze, and keeps an applier from ending that freeze. Its client
/// sees a deadlock.
pub(crate) fn cancel_blocker(process: i32) -> Result<(), Error> {
    pgrx::log!(
        "pg_ha cancels the statement of process {process}: it waits for DDL of another node, and blocks it"
    );
    let waits = !read(
        "SELECT WHERE pg_blocking_pids($1) <> '{}'",
        &[process.into()],
        |_| Ok(()),
    )?
    .is_empty();
    if let Some(tokens) = tokens::get().filter(|_| waits) {
        tokens.cancel_as_victim(process);
    }
    Ok(())
}
