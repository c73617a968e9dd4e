//! The locks under which a step converts tables and sequences. They hold the application up for less than a second.

use std::cell::Cell;
use std::convert::Infallible;
use std::ffi::CString;
use std::time::{Duration, Instant};

use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::{self, Oid};

use super::step::Progress;
use crate::logical::catalog::repset_tables;
use crate::pg::bgworker::Caught;
use crate::pg::error::SqlResult;
use crate::pg::lock::TableLock;
use crate::pg::{relation, server, spi, subxact};

/// The longest wait in a lock's queue, where later writers wait too. It is below the default of `deadlock_timeout`, so that
/// the application is never the victim of a deadlock with a step.
const LOCK_WAIT: Duration = Duration::from_millis(700);
/// After this time a batch takes no further relation.
const BATCH_TIME: Duration = Duration::from_millis(200);

/// How much a step converts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// The step is a transaction of its own.
    Batch,
    /// The step keeps its locks, so it takes all of them or none.
    All,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Table,
    Partitioned,
    Sequence,
}

#[derive(Clone, Copy)]
pub(super) struct Item {
    pub(super) oid: Oid,
    pub(super) kind: Kind,
}

impl Item {
    /// The relation with its partitions, which are certain once it is locked.
    fn relations(self) -> Vec<Oid> {
        match self.kind {
            Kind::Partitioned => relation::inheritors(self.oid, pg_sys::NoLock as pg_sys::LOCKMODE),
            Kind::Table | Kind::Sequence => vec![self.oid],
        }
    }
}

/// Locks items, beginning with `first`, and calls `work` for each. With `blocks_readers`, tables are locked exclusively.
pub(super) fn convert(
    mut items: Vec<Item>,
    first: &[u32],
    extent: Extent,
    blocks_readers: bool,
    work: impl Fn(Item) -> SqlResult<()>,
) -> SqlResult<Progress> {
    let began = Instant::now();
    let rank = |item: &Item| first.iter().position(|oid| *oid == item.oid.to_u32());
    items.sort_by_key(|item| rank(item).unwrap_or(usize::MAX));
    let (awaited, further) = items.split_at(match extent {
        Extent::Batch => items.len().min(1),
        Extent::All => items.len(),
    });
    let lock_wait = CString::new(LOCK_WAIT.as_millis().to_string()).unwrap_or_default();
    // Autovacuum gives way when the deadlock check runs.
    let settings = [(c"deadlock_timeout", c"100ms"), (c"lock_timeout", &lock_wait)];
    let run = || {
        if let Some(waiting) = lock_patiently(awaited, blocks_readers)? {
            return Ok(waiting);
        }
        awaited.iter().try_for_each(|item| work(*item))?;
        for item in further.iter().take_while(|_| began.elapsed() < BATCH_TIME) {
            if lock(&[*item], blocks_readers, Duration::ZERO)?.is_none() {
                work(*item)?;
            }
        }
        Ok(Progress::More)
    };
    repset_tables::without_event_triggers(|| server::with_settings(&settings, run))
}

/// Locks all items, or none and says what to wait for. It does not queue behind a long transaction, which would only hold
/// up the others.
fn lock_patiently(items: &[Item], blocks_readers: bool) -> SqlResult<Option<Progress>> {
    let waiting = |item: Item, by: String| Progress::Waiting {
        reason: format!("{by} uses relation \"{}\".", relation::label(item.oid)),
        relation: Some(item.oid.to_u32()),
    };
    let Some(busy) = lock(items, blocks_readers, Duration::ZERO)? else {
        return Ok(None);
    };
    if let Some(process) = long_holder(busy, blocks_readers)? {
        return Ok(Some(waiting(busy, transaction_of(process))));
    }
    let busy = lock(items, blocks_readers, LOCK_WAIT)?;
    Ok(busy.map(|busy| waiting(busy, "One transaction after another".to_owned())))
}

/// Locks all items within `wait`. Otherwise it locks none, and returns the one that was in use.
fn lock(items: &[Item], blocks_readers: bool, wait: Duration) -> SqlResult<Option<Item>> {
    let (deadline, current) = (Instant::now() + wait, Cell::new(None));
    let outcome = subxact::run(|| {
        for item in items {
            current.set(Some(*item));
            let exclusive = blocks_readers && item.kind != Kind::Sequence;
            let lock = |table| {
                TableLock { table, exclusive }.lock(deadline.saturating_duration_since(Instant::now()));
            };
            lock(item.oid);
            item.relations().into_iter().skip(1).for_each(lock);
        }
        // A timeout may have come just after its lock.
        server::check_for_interrupts();
        Ok::<_, Infallible>(())
    });
    match outcome {
        Ok(_) => Ok(None),
        Err(caught) if is_lock_failure(&caught) => Ok(current.get()),
        Err(caught) => Err(caught.into()),
    }
}

pub(super) fn is_lock_failure(caught: &Caught) -> bool {
    [
        Code::ERRCODE_LOCK_NOT_AVAILABLE,
        Code::ERRCODE_T_R_DEADLOCK_DETECTED,
    ]
    .contains(&caught.sqlstate)
}

/// The process of a transaction that has a conflicting lock and began over a second ago. A prepared one has no process.
fn long_holder(item: Item, blocks_readers: bool) -> SqlResult<Option<Option<i32>>> {
    spi::read("SELECT pg_stat_clear_snapshot()", &[], |_| Ok(()))?;
    Ok(spi::read_one(
        "SELECT l.pid FROM pg_locks l LEFT JOIN pg_stat_activity a USING (pid) \
          WHERE l.relation = ANY ($1) AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database()) \
            AND l.locktype = 'relation' AND l.granted AND l.mode <> 'SIReadLock' \
            AND ($2 OR l.mode NOT IN ('AccessShareLock', 'RowShareLock')) \
            AND (l.pid IS NULL OR l.pid <> pg_backend_pid() AND a.xact_start < clock_timestamp() - interval '1 s' \
                 AND (a.backend_type <> 'autovacuum worker' OR a.query LIKE '%(to prevent wraparound)')) \
          ORDER BY a.xact_start",
        &[
            item.relations().into(),
            (blocks_readers && item.kind != Kind::Sequence).into(),
        ],
        |row| row.maybe(1),
    )?)
}

/// Names a transaction at the start of a sentence.
pub(super) fn transaction_of(process: Option<i32>) -> String {
    process.map_or_else(
        || "A prepared transaction".to_owned(),
        |process| format!("The transaction of process {process}"),
    )
}
