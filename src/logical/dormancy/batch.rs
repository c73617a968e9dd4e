//! The locks under which a step converts tables and sequences. They hold the application up for less than a second,
//! or for about the length of its own transactions. See [`lock_wait`].

use std::cell::Cell;
use std::convert::Infallible;
use std::ffi::CString;
use std::time::{Duration, Instant};

use pg_ha_join::lock_wait::{self, Holder};
use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::{self, Oid};

use super::step::{Progress, Request};
use crate::logical::catalog::repset_tables;
use crate::pg::bgworker::Caught;
use crate::pg::error::SqlResult;
use crate::pg::lock::TableLock;
use crate::pg::{relation, server, spi, subxact};

/// The longest wait while the step holds other locks. It is below the default of `deadlock_timeout`, so that the
/// application is never the victim of a deadlock with a step.
const LOCK_WAIT: Duration = lock_wait::FIRST;
/// A batch takes further relations for this long, or for a quarter of the time that it has waited for the first.
const BATCH_TIME: Duration = Duration::from_millis(200);
/// A step queues behind a transaction of this age, or of the age that it may wait.
const YOUNG: Duration = Duration::from_secs(1);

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
    pub(super) fn of_sequence(oid: Oid) -> Item {
        Item {
            oid,
            kind: Kind::Sequence,
        }
    }

    /// The relation with its partitions, which are certain once it is locked.
    fn relations(self) -> Vec<Oid> {
        match self.kind {
            Kind::Partitioned => relation::inheritors(self.oid, pg_sys::NoLock as pg_sys::LOCKMODE),
            Kind::Table | Kind::Sequence => vec![self.oid],
        }
    }
}

/// Locks items, beginning with those that the request names, and calls `work` for each. With `blocks_readers`, tables are locked exclusively.
pub(super) fn convert(
    mut items: Vec<Item>,
    request: &Request,
    extent: Extent,
    blocks_readers: bool,
    work: impl Fn(Item) -> SqlResult<()>,
) -> SqlResult<Progress> {
    let rank = |item: &Item| request.first.iter().position(|oid| *oid == item.oid.to_u32());
    items.sort_by_key(|item| rank(item).unwrap_or(usize::MAX));
    let (awaited, further) = items.split_at(match extent {
        Extent::Batch => items.len().min(1),
        Extent::All => items.len(),
    });
    let lock_wait = CString::new(LOCK_WAIT.as_millis().to_string()).unwrap_or_default();
    // Autovacuum gives way when the deadlock check runs.
    let settings = [(c"deadlock_timeout", c"100ms"), (c"lock_timeout", &lock_wait)];
    let run = || {
        let asked = Instant::now();
        if let Some(waiting) = lock_patiently(awaited, blocks_readers, request.wait.max(LOCK_WAIT))? {
            return Ok(waiting);
        }
        let end = Instant::now() + BATCH_TIME.max(asked.elapsed() / 4);
        awaited.iter().try_for_each(|item| work(*item))?;
        for item in further.iter().take_while(|_| Instant::now() < end) {
            if lock(&[*item], blocks_readers, None)?.is_none() {
                work(*item)?;
            }
        }
        Ok(Progress::More)
    };
    repset_tables::without_event_triggers(|| server::with_settings(&settings, run))
}

/// Locks all items, or none and says what to wait for. It does not queue behind a long transaction, which would only hold
/// up the others.
fn lock_patiently(items: &[Item], blocks_readers: bool, wait: Duration) -> SqlResult<Option<Progress>> {
    let Some(mut busy) = lock(items, blocks_readers, None)? else {
        return Ok(None);
    };
    let mut found = holders(busy.item, blocks_readers)?;
    let is_long = |(_, holder): &(Option<i32>, Holder)| holder.age > wait.max(YOUNG);
    if !found.iter().any(is_long) {
        match lock(items, blocks_readers, Some((busy, wait)))? {
            Some(still) => busy = still,
            None => return Ok(None),
        }
        found = holders(busy.item, blocks_readers)?;
    }
    let by = match found.iter().find(|holder| is_long(holder)) {
        Some((process, _)) => transaction_of(*process),
        None => "One transaction after another".to_owned(),
    };
    Ok(Some(Progress::Waiting {
        reason: format!("{by} uses relation \"{}\".", relation::label(busy.item.oid)),
        relation: Some(busy.item.oid.to_u32()),
        holders: found.into_iter().map(|(_, holder)| holder).collect(),
    }))
}

/// An item that is in use, and the lock of it that could not be taken.
#[derive(Clone, Copy)]
struct Busy {
    item: Item,
    lock: TableLock,
}

/// Locks all items, or none and returns the one that was in use. Without `awaited` it does not wait. With it, it waits so
/// long for that lock while it holds no other, and for the rest until [`LOCK_WAIT`] is over.
fn lock(items: &[Item], blocks_readers: bool, awaited: Option<(Busy, Duration)>) -> SqlResult<Option<Busy>> {
    let current = Cell::new(None);
    let outcome = subxact::run(|| {
        let mut deadline = Instant::now();
        if let Some((busy, wait)) = awaited {
            current.set(Some(busy));
            busy.lock.lock(wait);
            deadline = if wait > LOCK_WAIT {
                Instant::now()
            } else {
                deadline
            } + LOCK_WAIT;
        }
        for item in items {
            let exclusive = blocks_readers && item.kind != Kind::Sequence;
            let lock = |table| {
                let lock = TableLock { table, exclusive };
                current.set(Some(Busy { item: *item, lock }));
                lock.lock(deadline.saturating_duration_since(Instant::now()));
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

/// The transactions that have a conflicting lock and will not give way, oldest first, each with its process. A prepared
/// one has none, and counts as old.
fn holders(item: Item, blocks_readers: bool) -> SqlResult<Vec<(Option<i32>, Holder)>> {
    spi::read("SELECT pg_stat_clear_snapshot()", &[], |_| Ok(()))?;
    Ok(spi::read(
        "SELECT DISTINCT l.pid, l.virtualtransaction, \
                CASE WHEN l.pid IS NULL THEN 86400000 \
                     ELSE greatest(0, 1000 * extract(epoch FROM clock_timestamp() - a.xact_start)) END::bigint \
           FROM pg_locks l LEFT JOIN pg_stat_activity a USING (pid) \
          WHERE l.relation = ANY ($1) AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database()) \
            AND l.locktype = 'relation' AND l.granted AND l.mode <> 'SIReadLock' \
            AND ($2 OR l.mode NOT IN ('AccessShareLock', 'RowShareLock')) \
            AND (l.pid IS NULL OR l.pid <> pg_backend_pid() \
                 AND (a.backend_type <> 'autovacuum worker' OR a.query LIKE '%(to prevent wraparound)')) \
          ORDER BY 3 DESC",
        &[
            item.relations().into(),
            (blocks_readers && item.kind != Kind::Sequence).into(),
        ],
        |row| {
            let holder = Holder {
                transaction: row.get(2)?,
                age: Duration::from_millis(row.get::<i64>(3)?.unsigned_abs()),
            };
            Ok((row.maybe(1)?, holder))
        },
    )?)
}

/// Names a transaction at the start of a sentence.
pub(super) fn transaction_of(process: Option<i32>) -> String {
    process.map_or_else(
        || "A prepared transaction".to_owned(),
        |process| format!("The transaction of process {process}"),
    )
}
