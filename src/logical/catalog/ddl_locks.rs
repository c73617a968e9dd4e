//! The local locks of replicated DDL, and the way in which appliers pass a freeze.
//!
//! A *freezer* is the backend that serves another group's DDL. It holds table locks, so that local writers wait as they
//! would for local DDL. Appliers must go on: they share the freezer's locks, one applier at a time.

use std::time::Duration;

use pgrx::pg_sys::Oid;

use crate::pg::lock::{self, NamedLock, TableLock};
use crate::pg::spi::{Error, read, read_one};
use crate::pg::{bgworker, latch};

/// Held by the session that runs this group's attempt at the DDL lock.
pub(crate) const ATTEMPT: NamedLock = NamedLock { kind: 1, key: 0 };
/// Held by the process that replays DDL or builds an index for it.
pub(crate) const REPLAY: NamedLock = NamedLock { kind: 2, key: 0 };
/// Held by the applier that shares a freezer's locks.
const PASS: NamedLock = NamedLock { kind: 3, key: 0 };
const FREEZER: u16 = 4;

const POLL_INTERVAL: Duration = Duration::from_millis(2);
const SHARE_TIMEOUT: Duration = Duration::from_secs(1);

/// Selects the named locks of kind `$1` from `pg_locks`.
const IS_NAMED: &str = "locktype = 'object' AND classid = 'pg_catalog.pg_extension'::pg_catalog.regclass \
                        AND objsubid = $1 AND granted";

/// Held by the freezer of an attempt.
pub(crate) fn freezer(attempt: &str) -> NamedLock {
    let key = attempt.bytes().fold(0_u32, |hash, byte| {
        hash.wrapping_mul(31).wrapping_add(byte.into())
    });
    NamedLock { kind: FREEZER, key }
}

/// A freezer, with the key of its attempt and the tables that it has locked.
struct Freezer {
    process: i32,
    key: u32,
    tables: Vec<TableLock>,
}

fn freezers() -> Result<Vec<Freezer>, Error> {
    let sql = format!(
        "WITH locks AS MATERIALIZED (SELECT * FROM pg_catalog.pg_locks) \
         SELECT f.pid, f.objid, \
                ARRAY(SELECT relation FROM locks WHERE pid = f.pid AND granted AND locktype = 'relation' \
                                                   AND mode = 'AccessExclusiveLock'), \
                ARRAY(SELECT relation FROM locks WHERE pid = f.pid AND granted AND locktype = 'relation' \
                                                   AND mode = 'ShareRowExclusiveLock') \
           FROM locks f WHERE {IS_NAMED}"
    );
    bgworker::with_latest_snapshot(|| {
        read(&sql, &[i32::from(FREEZER).into()], |row| {
            let mut tables = Vec::new();
            for (column, exclusive) in [(3, true), (4, false)] {
                let oids: Vec<Oid> = row.get(column)?;
                tables.extend(oids.into_iter().map(|table| TableLock { table, exclusive }));
            }
            Ok(Freezer {
                process: row.get(1)?,
                key: row.get::<Oid>(2)?.to_u32(),
                tables,
            })
        })
    })
}

/// Lets this transaction pass the freezers, and returns those.
fn take_pass() -> Result<Vec<Freezer>, Error> {
    let found = freezers()?;
    if found.is_empty() || PASS.try_lock() {
        return Ok(found);
    }
    PASS.lock(false);
    freezers()
}

/// Takes the locks of an attempt's freezer too, for the replay of its DDL. Returns false if it has no freezer.
pub(crate) fn share_freeze(attempt: &str) -> Result<bool, Error> {
    let key = freezer(attempt).key;
    let Some(own) = take_pass()?.into_iter().find(|freezer| freezer.key == key) else {
        return Ok(false);
    };
    for table in &own.tables {
        // It waits only if the freezer has just given up.
        lock::in_group_of(own.process, || table.lock(SHARE_TIMEOUT));
    }
    Ok(true)
}

/// Locks a table for an applier's changes until the transaction ends, also if it is frozen.
pub(crate) fn lock_for_apply(table: Oid) -> Result<(), Error> {
    // While there is a freezer the applier does not queue: it might end up behind the freezer's request.
    while !lock::lock_for_rows(table, false) {
        let found = freezers()?;
        if found.is_empty() {
            lock::lock_for_rows(table, true);
            break;
        }
        if found
            .iter()
            .flat_map(|freezer| &freezer.tables)
            .any(|held| held.table == table)
        {
            // All of them, since the table's partitions are locked later.
            for freezer in take_pass()? {
                for held in &freezer.tables {
                    lock::in_group_of(freezer.process, || lock::lock_for_rows(held.table, false));
                }
            }
            if lock::lock_for_rows(table, false) {
                break;
            }
        }
        latch::wait(POLL_INTERVAL);
    }
    Ok(())
}

/// None unless DDL is being replayed. Otherwise whether the replay is running, rather than waiting for a lock.
pub(crate) fn replay_is_running() -> Result<Option<bool>, Error> {
    read_one(
        &format!(
            "SELECT pg_catalog.pg_blocking_pids(pid) = '{{}}' FROM pg_catalog.pg_locks WHERE {IS_NAMED}"
        ),
        &[i32::from(REPLAY.kind).into()],
        |row| row.get(1),
    )
}
