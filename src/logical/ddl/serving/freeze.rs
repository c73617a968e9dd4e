//! The requests of a freeze, in the backend that serves them. It gives orders to the freezer, and reports what it sees.
//!
//! An order belongs to the backend's current subtransaction. So the origin takes a step back with `ROLLBACK TO`, and a
//! freeze that has no row ends with its connection.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_replication::ddl::freeze::{Freeze, MAX_TABLES, Owner, attempt_key};
use pgrx::pg_sys::Oid;

use crate::logical::catalog::ddl_locks::{self, FREEZE_ROW};
use crate::logical::catalog::{ddl_freeze, ddl_log};
use crate::logical::ddl::protocol::{FrozenTable, Reply, Terms};
use crate::logical::ddl::waits::{self, BLOCKER_CHECK_INTERVAL, Deadline, Wait};
use crate::logical::ddl::{freeze_lost, links};
use crate::logical::wait::position;
use crate::pg::error::SqlResult;
use crate::pg::lock::TableLock;
use crate::pg::{latch, relation, server, session, spi, xact};
use crate::shmem::{freeze, subscription};

/// How long a request polls before the sender may give up.
pub(super) const POLL_WAIT: Duration = Duration::from_millis(500);

thread_local! {
    /// The freeze that this transaction has begun.
    static OWNER: Cell<Option<Owner>> = const { Cell::new(None) };
}

/// Looks at this transaction's freeze. None if it was lost or has ended.
fn read<R>(look: impl FnOnce(&Freeze) -> R) -> Option<R> {
    freeze::read(|freeze| (Some(freeze.owner()) == OWNER.get() && !freeze.is_lost()).then(|| look(freeze)))
}

fn update<R>(change: impl FnOnce(&mut Freeze) -> R) -> Option<R> {
    freeze::update(|freeze| (Some(freeze.owner()) == OWNER.get()).then(|| change(freeze)))
}

fn ordered_tables() -> Vec<TableLock> {
    read(|freeze| {
        freeze
            .tables()
            .iter()
            .map(|table| TableLock::from(*table))
            .collect()
    })
    .unwrap_or_default()
}

/// The process id of the freezer; 0 while its stream is down.
fn freezer() -> i32 {
    let entry = OWNER
        .get()
        .and_then(|owner| subscription::find(owner.subscription));
    entry.map_or(0, |entry| entry.applier_pid.load(Acquire))
}

fn appliers() -> Vec<i32> {
    freeze::appliers()
        .map(|(entry, _)| entry.applier_pid.load(Acquire))
        .collect()
}

/// What a freezer is doing that has not got its locks, and waits for none.
fn busy_freezer() -> SqlResult<Reply> {
    if waits::first_copied(&ordered_tables())?.is_some() {
        return Ok(Reply::pending(Wait::Stall, "a table copy"));
    }
    let wait = waits::for_streams(OWNER.get().map(|owner| owner.subscription))?;
    Ok(Reply::pending(
        wait,
        "its subscription to this group to apply earlier changes",
    ))
}

fn begin(attempt: &str, terms: &Terms) -> SqlResult<()> {
    let subscription = links::with_current(|links| {
        let origin = links.iter().find(|link| link.group == terms.group);
        Ok(origin.map(|link| link.subscription_id))
    })?;
    let owner = Owner {
        attempt: attempt_key(attempt),
        backend: server::process_id(),
        subscription: subscription.ok_or_else(|| {
            report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "cannot freeze tables")
                .detail("That group has no subscription to this one.")
                .hint("See ha.status_subscriptions there, and retry the transaction.")
        })?,
        timeout_ms: terms.timeout_ms,
    };
    let end = move || {
        update(|freeze| freeze.end(owner.attempt));
        OWNER.set(None);
    };
    xact::on_abort(end);
    xact::after_commit(end);
    OWNER.set(Some(owner));
    latch::terminate(freeze::update(|freeze| freeze.begin(owner)).unwrap_or(0));
    Ok(())
}

fn resolve(table: &FrozenTable) -> SqlResult<TableLock> {
    let (schema, name) = &table.name;
    let missing = || {
        report!(
            ERRCODE_UNDEFINED_TABLE,
            "table \"{schema}.{name}\" does not exist"
        )
        .hint("To change a table that only some nodes have, first run SET ha.replicate_ddl = off.")
    };
    Ok(TableLock {
        table: session::find_relation(schema, name).ok_or_else(missing)?,
        exclusive: table.exclusive,
    })
}

/// Stops this group's writes to the tables, and writes a marker.
pub(super) fn freeze(attempt: &str, tables: &[FrozenTable], terms: Option<&Terms>) -> SqlResult<Reply> {
    let frozen = || Reply::Frozen {
        marker: position::write_marker(),
        durable: true,
    };
    if tables.is_empty() {
        return Ok(frozen());
    }
    let terms = terms.ok_or_else(|| {
        report!(
            ERRCODE_PROTOCOL_VIOLATION,
            "cannot freeze tables for a request without terms"
        )
        .hint("Install the same version of pg_ha on all nodes.")
    })?;
    if OWNER.get().is_none() {
        begin(attempt, terms)?;
    }
    session::accept_catalog_changes();
    let mut new: Vec<TableLock> = tables.iter().map(resolve).collect::<SqlResult<_>>()?;
    let queued = new.first().filter(|_| terms.queued).map(|lock| lock.table);
    let ordered = ordered_tables();
    let known = ordered.len();
    xact::on_abort(move || {
        update(|freeze| freeze.withdraw(known));
    });
    let start = Instant::now();
    if let Some(table) = queued.filter(|table| ordered.iter().all(|lock| lock.table != *table))
        && !pin(table)
        && read(|_| ()).is_some()
    {
        return Ok(Reply::pending(
            waits::for_all_streams()?,
            format!("its appliers to lock table \"{}\"", relation::label(table)),
        ));
    }
    let mut seen: BTreeSet<TableLock> = ordered.into_iter().collect();
    new.retain(|lock| seen.insert(*lock));
    if !new.is_empty() && update(|freeze| new.iter().all(|lock| freeze.order((*lock).into()))) == Some(false)
    {
        return Err(
            report!(ERRCODE_PROGRAM_LIMIT_EXCEEDED, "cannot freeze so many tables")
                .detail(format!(
                    "A transaction can alter at most {MAX_TABLES} replicated tables."
                ))
                .hint("Use several transactions."),
        );
    }
    loop {
        // While the freezer waits in a queue, only the server can tell when the sessions ahead of it have gone.
        let wait = if queued.is_some() {
            BLOCKER_CHECK_INTERVAL / 10
        } else {
            BLOCKER_CHECK_INTERVAL
        };
        let is_locked = latch::poll(wait, || read(Freeze::is_locked) != Some(false));
        if let Some(blocked) = obstacle(terms.cancel)? {
            return Ok(blocked);
        }
        let awaited = if is_locked {
            return Ok(frozen());
        } else {
            ddl_locks::awaited_relations(vec![freezer()])?
                .pop()
                .map(|(_, table)| table)
        };
        if awaited.is_some() && awaited == queued && waits_only_for_appliers()? {
            return Ok(frozen());
        }
        if start.elapsed() >= POLL_WAIT {
            return awaited.map_or_else(busy_freezer, |table| {
                Ok(Reply::pending(Wait::Lock, users_of(table)?))
            });
        }
    }
}

/// Describes who keeps the freezer from locking a table.
fn users_of(table: Oid) -> SqlResult<String> {
    let (name, blockers) = (relation::label(table), ddl_locks::blockers(freezer())?);
    let Some(job) = ddl_locks::holders(ddl_locks::JOB)?
        .into_iter()
        .find(|job| blockers.contains(job))
    else {
        return Ok(format!("transactions that use table \"{name}\""));
    };
    let work = format!("earlier DDL that builds or drops an index of table \"{name}\" concurrently");
    Ok(match ddl_locks::blockers(job)?.first() {
        Some(process) => format!("{work}, which waits there for the older transaction of process {process}"),
        None => work,
    })
}

/// Has the appliers other than the freezer lock a table. Returns whether all have done so.
fn pin(table: Oid) -> bool {
    update(|freeze| freeze.pin(Some(table.to_u32())));
    let own = OWNER.get().map(|owner| owner.subscription);
    latch::poll(POLL_WAIT, || {
        let mut others = freeze::appliers().filter(|(entry, _)| Some(entry.id.load(Acquire)) != own);
        others.all(|(_, part)| part.pinned.load(Acquire) == table.to_u32())
    })
}

fn waits_only_for_appliers() -> SqlResult<bool> {
    let (blockers, appliers) = (ddl_locks::blockers(freezer())?, appliers());
    Ok(!blockers.is_empty() && blockers.iter().all(|process| appliers.contains(process)))
}

/// [`Reply::Blocked`] if the step cannot succeed as it is. `cancel`: sessions that are in its way are canceled instead.
fn obstacle(cancel: bool) -> SqlResult<Option<Reply>> {
    if read(|_| ()).is_none() {
        let (tables, busy) = Default::default();
        return Ok(Some(Reply::Blocked { tables, busy }));
    }
    let appliers = appliers();
    let mut blocked = ddl_locks::awaited_relations(ddl_locks::blocked_by(freezer(), appliers.clone())?)?;
    let ordered: Vec<Oid> = ordered_tables().iter().map(|lock| lock.table).collect();
    blocked.retain(|(_, table)| ordered.contains(table));
    let (busy, sessions): (Vec<_>, Vec<_>) = blocked
        .into_iter()
        .partition(|(process, _)| appliers.contains(process));
    let busy: Vec<_> = busy
        .iter()
        .filter_map(|(_, table)| server::relation_name(*table))
        .collect();
    let mut sessions: Vec<i32> = sessions.into_iter().map(|(process, _)| process).collect();
    if cancel {
        sessions.drain(..).try_for_each(ddl_locks::cancel_blocker)?;
    }
    if busy.is_empty() && sessions.is_empty() {
        return Ok(None);
    }
    let tables = used_tables(sessions, ordered)?;
    Ok(Some(Reply::Blocked { tables, busy }))
}

/// The replicated tables that these processes have locked for writing, or in any mode if they are `ordered`.
fn used_tables(processes: Vec<i32>, ordered: Vec<Oid>) -> SqlResult<Vec<ddl_log::TableName>> {
    Ok(spi::read(
        "SELECT DISTINCT n.nspname::text, c.relname::text \
           FROM pg_locks l JOIN pg_class c ON c.oid = coalesce(pg_partition_root(l.relation)::oid, l.relation) \
           JOIN pg_namespace n ON n.oid = c.relnamespace \
          WHERE l.pid = ANY ($1) AND l.granted \
            AND (l.mode IN ('RowExclusiveLock', 'RowShareLock') OR l.relation = ANY ($2)) \
            AND c.oid IN (SELECT relation FROM ha.replication_set_tables)",
        &[processes.into(), ordered.into()],
        columns!(_, _),
    )?)
}

/// Waits until each group's changes are applied up to its marker, and the freezer has all locks.
pub(super) fn drain(
    markers: &BTreeMap<String, u64>,
    cancel: bool,
    terms: Option<&Terms>,
) -> SqlResult<Reply> {
    let wanted: Vec<(i32, String, u64)> = links::with_current(|links| {
        let of = |link: &links::Link| {
            Some((
                link.subscription_id,
                link.group.clone(),
                *markers.get(&link.group)?,
            ))
        };
        Ok(links.iter().filter_map(of).collect())
    })?;
    let start = Instant::now();
    let wait_for = |reason: &str, stream: Option<i32>, done: &dyn Fn() -> bool| -> SqlResult<Option<Reply>> {
        while !latch::poll(BLOCKER_CHECK_INTERVAL, done) {
            match OWNER.get().map(|_| obstacle(cancel)).transpose()?.flatten() {
                None if start.elapsed() < POLL_WAIT => {}
                None => {
                    let wait = stream.map_or(Ok(Wait::Lock), waits::for_stream)?;
                    return Ok(Some(Reply::pending(wait, reason)));
                }
                blocked => return Ok(blocked),
            }
        }
        Ok(None)
    };
    for (subscription, group, marker) in wanted {
        let reason = format!("the changes of group \"{group}\"");
        if let Some(reply) = wait_for(&reason, Some(subscription), &|| {
            position::is_applied(subscription, marker)
        })? {
            return Ok(reply);
        }
    }
    if OWNER.get().is_none() {
        return Ok(Reply::Done);
    }
    update(|freeze| freeze.pin(None));
    if let Some(reply) = wait_for("its table locks", None, &|| read(Freeze::is_locked) == Some(true))? {
        return Ok(reply);
    }
    // Sessions can get past a queued freezer, so only a drain under the locks counts.
    if terms.is_some_and(|terms| terms.queued) || update(Freeze::note_drained) == Some(true) {
        return Ok(Reply::Done);
    }
    Ok(obstacle(false)?.unwrap_or_else(|| Reply::pending(Wait::Stall, "its table locks")))
}

/// Seals the freeze and stores it. It stands from the commit of this transaction until the attempt has ended.
pub(super) fn keep(position: i64) -> SqlResult<Reply> {
    FREEZE_ROW.lock(false);
    let owner = OWNER.get().filter(|_| update(Freeze::seal) == Some(true));
    let entry = owner.and_then(|owner| subscription::find(owner.subscription));
    let (entry, tables) = (entry.ok_or_else(freeze_lost)?, ordered_tables());
    if tables.is_empty() {
        return Err(freeze_lost());
    }
    ddl_freeze::store(
        entry.id.load(Acquire),
        position,
        entry.applied_lsn.load(Acquire),
        &tables,
    )?;
    session::flush_at_commit();
    Ok(Reply::Done)
}

/// Seals a freeze that gets no row, and stays until the attempt has ended or the time is over.
pub(super) fn hold(position: i64, timeout: Duration) -> SqlResult<Reply> {
    update(Freeze::seal);
    // A replay that has begun keeps the locks until it commits.
    let deadline = Deadline::after(timeout);
    if !latch::poll(deadline.left(), || {
        read(|_| ()).is_none() || ddl_log::position() >= position
    }) {
        pgrx::log!(
            "pg_ha stops waiting for DDL {position}, which was not applied within ha.ddl_lock_timeout"
        );
    }
    Ok(Reply::Done)
}
