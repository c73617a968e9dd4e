//! Freeze and drain, as the session that runs DDL directs it.
//!
//! 1. Each other group locks the tables against its writers, and writes a marker.
//! 2. This node applies up to those markers. Then it locks the tables too, and writes its own.
//! 3. Each other group applies up to all markers.
//!
//! Now every node has the same rows, and none can write more. The other groups thaw when they have applied the DDL.
//!
//! A group's locks stop the changes of a third group too. If that happens, the step is taken back, and the table gets a
//! *queued* step of its own beforehand, which lets those changes through.

pub(super) mod optimistic;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pg_ha_replication::ddl::give_way::TurnTimeout;
use pgrx::pg_sys::Oid;

use crate::guc;
use crate::logical::catalog::ddl_locks::FIRM;
use crate::logical::catalog::ddl_log::TableName;
use crate::logical::ddl::links::{self, Link, REQUEST_WAIT};
use crate::logical::ddl::protocol::{FrozenTable, Reply, Request, Terms};
use crate::logical::ddl::targets::{Scope, Target};
use crate::logical::ddl::transaction::{self, Held};
use crate::logical::ddl::waits::{self, BLOCKER_CHECK_INTERVAL, Deadline, Wait};
use crate::logical::ddl::{freeze_lost, local_identity, statement};
use crate::logical::wait::position;
use crate::pg::error::SqlResult;
use crate::pg::lock::TableLock;
use crate::pg::{latch, relation};

/// How long a session does not try a freeze that it can do without, after one has failed.
const OPTIONAL_PAUSE: Duration = Duration::from_secs(30);

/// How often the freeze is widened before sessions that are in its way are canceled.
const MAX_WIDENINGS: usize = 5;

thread_local! {
    /// When a freeze that was not required last failed in this session.
    static OPTIONAL_FAILED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Freezes the tables in all other groups until they have applied this transaction. Returns whether it did.
///
/// A statement that is not `required` to do so tries as well. It is about to lock the tables here, and a later
/// statement of the transaction could then not drain them.
pub(super) fn freeze(targets: &[Target], required: bool, turn_timeout: &mut TurnTimeout) -> SqlResult<bool> {
    let Some(held) = transaction::held() else {
        return Ok(true);
    };
    let new = not_frozen(&held, targets);
    links::with(|links| {
        if links.len() < held.groups || !held.frozen.is_empty() && !links.iter().all(Link::is_freezing) {
            return if required { Err(freeze_lost()) } else { Ok(false) };
        }
        if !new.is_empty() {
            let has_failed = OPTIONAL_FAILED_AT
                .get()
                .is_some_and(|at| at.elapsed() < OPTIONAL_PAUSE);
            if !required && (has_failed || links.iter().any(Link::has_failed_recently)) {
                return Ok(false);
            }
            let deadline = if required {
                Deadline::configured()
            } else {
                Deadline::for_locks()
            };
            let (outcome, deadline) = giving_way(turn_timeout, deadline, |deadline| {
                freeze_all(&held, &new, links, deadline)
            });
            let is_final = required || deadline.gave_way().is_some() || deadline.has_no_lock_time();
            match outcome {
                Ok(()) => {}
                // A cancel request arrives as an error too.
                Err(error) if is_final || error.code() == pgrx::PgSqlErrorCode::ERRCODE_QUERY_CANCELED => {
                    return Err(error.more_detail(&format!(
                        "The statement must stop writes to table \"{}\" in all groups.",
                        relation::label(new[0].lock.table)
                    )));
                }
                Err(_) => {
                    OPTIONAL_FAILED_AT.set(Some(Instant::now()));
                    return Ok(false);
                }
            }
            if !links.is_empty() {
                transaction::update_held(|held| held.frozen.extend(new.iter().map(|target| target.lock)));
            }
        }
        transaction::update_held(|held| held.needs_freeze |= required && !targets.is_empty());
        Ok(true)
    })
}

/// Runs a freeze. While it may give way, it does not hold [`FIRM`], so that nobody takes its wait for a deadlock.
fn giving_way<R>(
    turn_timeout: &mut TurnTimeout,
    deadline: Deadline,
    freeze: impl FnOnce(&mut Deadline) -> R,
) -> (R, Deadline) {
    let limit = turn_timeout.limit();
    let mut deadline = deadline.with_turn_timeout(limit);
    limit.inspect(|_| FIRM.unlock(false));
    let outcome = freeze(&mut deadline);
    *turn_timeout = TurnTimeout::after(deadline.gave_way());
    if limit.is_some() && deadline.gave_way().is_none() {
        FIRM.lock(false);
    }
    (outcome, deadline)
}

/// Stops the writers of these tables in all groups until the commit. Returns whether there is such a table. Needs the DDL
/// lock and a superuser.
pub(crate) fn freeze_writers(tables: &[Oid]) -> SqlResult<bool> {
    let tables = tables
        .iter()
        .map(|table| TableLock {
            table: *table,
            exclusive: false,
        })
        .collect();
    let targets = Scope {
        tables,
        ..Default::default()
    }
    .targets(statement::is_new)?;
    freeze(&targets, true, &mut TurnTimeout::Unlimited)?;
    // Without another group the freeze locks nothing.
    targets
        .iter()
        .for_each(|target| target.lock.lock(guc::ddl_lock_timeout()));
    Ok(!targets.is_empty())
}

fn not_frozen<'t>(held: &Held, targets: &'t [Target]) -> Vec<&'t Target> {
    let is_frozen = |wanted: TableLock| {
        let mut locks = held.frozen.iter();
        locks.any(|lock| lock.table == wanted.table && (lock.exclusive || !wanted.exclusive))
    };
    targets.iter().filter(|target| !is_frozen(target.lock)).collect()
}

fn frozen(target: &Target) -> FrozenTable {
    FrozenTable {
        name: target.name.clone(),
        exclusive: target.lock.exclusive,
    }
}

fn terms(held: &Held, cancel: bool) -> Terms {
    Terms {
        group: held.attempt.group.clone(),
        timeout_ms: guc::ddl_lock_timeout().as_millis() as u64,
        queued: false,
        cancel,
    }
}

/// Whether a group is down, so that tables which are not frozen yet cannot be.
pub(super) fn misses_a_group(targets: &[Target]) -> bool {
    !targets.is_empty() && links::with(|links| links.iter().any(Link::has_failed_recently))
}

/// The tables of a freeze in the order of their steps, each with whether it has a queued one.
struct Plan(Vec<(FrozenTable, bool)>);

/// Why a step must be repeated; see [`Reply::Blocked`].
struct Obstacle {
    tables: Vec<TableName>,
    busy: Vec<TableName>,
}

impl Plan {
    fn take(&mut self, name: TableName) -> (FrozenTable, bool) {
        match self.0.iter().position(|(table, _)| table.name == name) {
            Some(index) => self.0.remove(index),
            None => (
                FrozenTable {
                    name,
                    exclusive: false,
                },
                false,
            ),
        }
    }

    fn avoid(&mut self, obstacle: Obstacle, has_third_group: bool) {
        for name in obstacle.busy {
            let (table, was_queued) = self.take(name);
            // Appliers reach a partition through its root, which must then stay open until the partition is drained.
            self.0.iter_mut().for_each(|(_, queued)| *queued |= was_queued);
            self.0.push((table, true));
        }
        // A transaction that writes to a frozen table after others waits with their row locks, and stops the drain. It
        // must wait at its first table instead.
        for name in obstacle.tables {
            let (table, _) = self.take(name);
            self.0.insert(0, (table, has_third_group));
        }
    }
}

fn freeze_all(
    held: &Held,
    targets: &[&Target],
    links: &mut [Link],
    deadline: &mut Deadline,
) -> SqlResult<()> {
    let mut locks: Vec<TableLock> = targets.iter().map(|target| target.lock).collect();
    if links.is_empty() {
        return lock_here(&mut locks, deadline);
    }
    // Outside a transaction, since an index build there would wait for it.
    let request = Request::Await {
        position: held.position,
    };
    for link in links.iter_mut().filter(|link| !link.is_freezing()) {
        if let Reply::Pending { .. } = link.ask(&request)? {
            // This sends the position that the attempt has announced.
            position::write_marker();
            link.ask_until(&request, deadline)?;
        }
    }
    let mut plan = Plan(targets.iter().map(|target| (frozen(target), false)).collect());
    let mut widenings = 0;
    loop {
        let terms = terms(held, widenings >= MAX_WIDENINGS);
        let mut begun = 0;
        let outcome = links
            .iter_mut()
            .try_for_each(|link| link.begin_step().map(|()| begun += 1))
            .and_then(|()| steps(held, &plan, &terms, &mut locks, links, deadline));
        if let Ok(Ok(())) = outcome {
            return Ok(());
        }
        links.iter_mut().take(begun).for_each(Link::undo_step);
        if let Err(obstacle) = outcome? {
            widenings += usize::from(obstacle.busy.is_empty() || !obstacle.tables.is_empty());
            plan.avoid(obstacle, links.len() > 1);
        }
        deadline.check(Wait::Stall, || {
            "Transactions of other groups keep the tables busy.".to_owned()
        })?;
    }
}

/// Runs the queued steps, and then the one that locks and drains all tables.
fn steps(
    held: &Held,
    plan: &Plan,
    terms: &Terms,
    locks: &mut [TableLock],
    links: &mut [Link],
    deadline: &mut Deadline,
) -> SqlResult<Result<(), Obstacle>> {
    let queued = Terms {
        queued: true,
        ..terms.clone()
    };
    for (table, _) in plan.0.iter().filter(|(_, queued)| *queued) {
        let outcome = match stop_writers(held, vec![table.clone()], &queued, links, deadline)? {
            Ok(markers) => drain(markers, &queued, links, deadline)?,
            Err(obstacle) => Err(obstacle),
        };
        if outcome.is_err() {
            return Ok(outcome);
        }
    }
    let tables = plan.0.iter().map(|(table, _)| table.clone()).collect();
    let mut markers = match stop_writers(held, tables, terms, links, deadline)? {
        Ok(markers) => markers,
        Err(obstacle) => return Ok(Err(obstacle)),
    };
    crate::pg::injection::point!("freeze_writers_stopped");
    await_markers(&markers, links, deadline)?;
    lock_here(locks, deadline)?;
    markers.insert(held.attempt.group.clone(), position::write_marker());
    let outcome = drain(markers, terms, links, deadline);
    if !matches!(outcome, Ok(Ok(()))) {
        locks.iter().for_each(|lock| lock.unlock());
    }
    outcome
}

/// By group: the LSN in its stream that follows its changes of the frozen tables.
type Markers = BTreeMap<String, u64>;

fn stop_writers(
    held: &Held,
    tables: Vec<FrozenTable>,
    terms: &Terms,
    links: &mut [Link],
    deadline: &mut Deadline,
) -> SqlResult<Result<Markers, Obstacle>> {
    let request = Request::Freeze {
        attempt: held.attempt.id.clone(),
        tables,
        terms: Some(terms.clone()),
    };
    ask_all(&request, links, deadline)
}

fn drain(
    markers: Markers,
    terms: &Terms,
    links: &mut [Link],
    deadline: &mut Deadline,
) -> SqlResult<Result<(), Obstacle>> {
    let request = Request::Drain {
        markers,
        cancel: terms.cancel,
        terms: Some(terms.clone()),
    };
    Ok(ask_all(&request, links, deadline)?.map(drop))
}

/// Repeats a request until no group is pending. All are asked each time: one may wait for another that is blocked.
fn ask_all(
    request: &Request,
    links: &mut [Link],
    deadline: &mut Deadline,
) -> SqlResult<Result<Markers, Obstacle>> {
    loop {
        let (mut markers, mut pending) = (Markers::new(), None);
        for link in links.iter_mut() {
            match (link.ask(request)?, request) {
                (Reply::Blocked { tables, busy }, _) => return Ok(Err(Obstacle { tables, busy })),
                (reply @ Reply::Pending { .. }, _) => {
                    let of =
                        |(wait, reason)| (wait, format!("Group \"{}\" is waiting for {reason}.", link.group));
                    pending = pending.or(reply.awaited().map(of));
                }
                (Reply::Frozen { marker, .. }, Request::Freeze { .. }) => {
                    markers.insert(link.group.clone(), marker);
                }
                (Reply::Done, Request::Drain { .. }) => {}
                _ => return Err(link.unexpected()),
            }
        }
        match pending {
            Some((wait, detail)) => deadline.check(wait, || detail)?,
            None => return Ok(Ok(markers)),
        }
    }
}

/// Waits until all groups have applied what each has committed so far. Locks nothing.
pub(super) fn catch_up(links: &mut [Link], deadline: &mut Deadline) -> SqlResult<()> {
    let mut markers = Markers::from([(local_identity()?.group_name, position::write_marker())]);
    let request = Request::Freeze {
        attempt: String::new(),
        tables: Vec::new(),
        terms: None,
    };
    for link in links.iter_mut() {
        let Reply::Frozen { marker, .. } = link.ask_until(&request, deadline)? else {
            return Err(link.unexpected());
        };
        markers.insert(link.group.clone(), marker);
    }
    await_markers(&markers, links, deadline)?;
    let request = Request::Drain {
        markers,
        cancel: false,
        terms: None,
    };
    links
        .iter_mut()
        .try_for_each(|link| link.ask_until(&request, deadline).map(drop))
}

/// Waits until the other groups' changes are applied here up to their markers.
fn await_markers(markers: &Markers, links: &[Link], deadline: &mut Deadline) -> SqlResult<()> {
    for link in links {
        let is_applied = || position::is_applied(link.subscription_id, markers[&link.group]);
        while !latch::poll(BLOCKER_CHECK_INTERVAL, is_applied) {
            waits::require_not_blocking(Some(link.subscription_id))?;
            deadline.check(waits::for_stream(link.subscription_id)?, || {
                format!(
                    "This node is waiting for the changes of group \"{}\".",
                    link.group
                )
            })?;
        }
    }
    Ok(())
}

fn lock_here(locks: &mut [TableLock], deadline: &mut Deadline) -> SqlResult<()> {
    while let Some(busy) = waits::lock_tables(locks, REQUEST_WAIT.min(deadline.left_for_lock()))? {
        let is_copied = waits::first_copied(&[busy])?.is_some();
        deadline.check(if is_copied { Wait::Stall } else { Wait::Lock }, || {
            format!(
                "This node is waiting for transactions or copies that use table \"{}\".",
                relation::label(busy.table)
            )
        })?;
    }
    Ok(())
}
