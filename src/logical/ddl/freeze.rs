//! Freeze and drain, as the session that runs DDL directs it.
//!
//! 1. Each other group locks the tables against its writers, and writes a marker.
//! 2. This node applies up to those markers. Then it locks the tables too, and writes its own.
//! 3. Each other group applies up to all markers.
//!
//! Now every node has the same rows, and none can write more. The other groups thaw when they have applied the DDL.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::links::{self, Link, REQUEST_WAIT};
use super::lock::{self, Held};
use super::protocol::{FrozenTable, Reply, Request};
use super::targets::Target;
use super::waits::{self, BLOCKER_CHECK_INTERVAL, Deadline};
use crate::logical::catalog::ddl_log::TableName;
use crate::pg::error::SqlResult;
use crate::pg::lock::TableLock;
use crate::pg::relation;

/// How long a statement tries a freeze that it can do without, and how long a session does not try again.
const OPTIONAL_WAIT: Duration = Duration::from_secs(2);
const OPTIONAL_PAUSE: Duration = Duration::from_secs(30);

/// How often the freeze is widened before sessions that are in its way are canceled.
const MAX_WIDENINGS: usize = 3;

thread_local! {
    static OPTIONAL_FAILED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Freezes the tables in all other groups until they have applied this transaction. Returns whether it did.
///
/// A statement that is not `required` to do so tries as well. It is about to lock the tables here, and a later
/// statement of the transaction could then not drain them.
pub(super) fn freeze(targets: &[Target], required: bool) -> SqlResult<bool> {
    let Some(held) = lock::held() else { return Ok(true) };
    let is_frozen = |wanted: TableLock| {
        let mut locks = held.frozen.iter();
        locks.any(|lock| lock.table == wanted.table && (lock.exclusive || !wanted.exclusive))
    };
    let new: Vec<&Target> = targets.iter().filter(|target| !is_frozen(target.lock)).collect();
    links::with(|links| {
        if links.len() < held.groups || !held.frozen.is_empty() && !links.iter().all(Link::is_freezing) {
            return if required {
                Err(lock::freeze_lost())
            } else {
                Ok(false)
            };
        }
        if !new.is_empty() && !links.is_empty() {
            let has_failed = OPTIONAL_FAILED_AT
                .get()
                .is_some_and(|at| at.elapsed() < OPTIONAL_PAUSE);
            if !required && (has_failed || links.iter().any(Link::has_failed_recently)) {
                return Ok(false);
            }
            let mut deadline = match required {
                true => Deadline::configured(),
                false => Deadline::after(OPTIONAL_WAIT.min(Deadline::configured().left())),
            };
            match freeze_all(&held, &new, links, &mut deadline) {
                Ok(()) => {}
                // A cancel request arrives as an error too.
                Err(error) if required || error.code() == pgrx::PgSqlErrorCode::ERRCODE_QUERY_CANCELED => {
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
            lock::update(|held| held.frozen.extend(new.iter().map(|target| target.lock)));
        }
        lock::update(|held| held.needs_freeze |= required && !targets.is_empty());
        Ok(true)
    })
}

/// Whether a group is down, so that tables which are not frozen yet cannot be.
pub(super) fn misses_a_group(targets: &[Target]) -> bool {
    !targets.is_empty() && links::with(|links| links.iter().any(Link::has_failed_recently))
}

fn freeze_all(
    held: &Held,
    targets: &[&Target],
    links: &mut [Link],
    deadline: &mut Deadline,
) -> SqlResult<()> {
    // Outside a transaction, since an index build there would wait for it.
    for link in links.iter_mut().filter(|link| !link.is_freezing()) {
        link.ask_until(
            &Request::Await {
                position: held.position,
            },
            deadline,
        )?;
    }
    let frozen = |target: &&Target| FrozenTable {
        name: target.name.clone(),
        exclusive: target.lock.exclusive,
    };
    let mut tables: Vec<FrozenTable> = targets.iter().map(frozen).collect();
    let mut locks: Vec<TableLock> = targets.iter().map(|target| target.lock).collect();
    for widenings in 0.. {
        let mut begun = 0;
        let outcome = links
            .iter_mut()
            .try_for_each(|link| link.begin_step().map(|()| begun += 1))
            .and_then(|()| {
                step(
                    held,
                    &tables,
                    &mut locks,
                    links,
                    widenings >= MAX_WIDENINGS,
                    deadline,
                )
            });
        if let Ok(None) = outcome {
            break;
        }
        links.iter_mut().take(begun).for_each(Link::undo_step);
        // A transaction that writes to a frozen table after others waits with their row locks, and stops the drain. It
        // must wait at its first table instead.
        for name in outcome?.unwrap_or_default() {
            if !tables.iter().any(|table| table.name == name) {
                tables.insert(
                    0,
                    FrozenTable {
                        name,
                        exclusive: false,
                    },
                );
            }
        }
    }
    Ok(())
}

/// Returns None when all groups are frozen and drained, or the tables that must be frozen as well.
fn step(
    held: &Held,
    tables: &[FrozenTable],
    locks: &mut [TableLock],
    links: &mut [Link],
    cancel: bool,
    deadline: &mut Deadline,
) -> SqlResult<Option<Vec<TableName>>> {
    let request = Request::Freeze {
        attempt: held.attempt.id.clone(),
        tables: tables.to_vec(),
    };
    let mut markers = BTreeMap::new();
    for link in links.iter_mut() {
        let Reply::Frozen { marker } = link.ask_until(&request, deadline)? else {
            return Err(link.unexpected());
        };
        markers.insert(link.group.clone(), marker);
    }
    for link in links.iter() {
        let is_applied = || waits::is_applied(link.subscription_id, markers[&link.group]);
        while !waits::poll(BLOCKER_CHECK_INTERVAL, is_applied) {
            waits::require_not_blocking(Some(link.subscription_id))?;
            deadline.check(false, || {
                format!(
                    "This node is waiting for the changes of group \"{}\".",
                    link.group
                )
            })?;
        }
    }
    while let Some(busy) = waits::lock_tables(locks, REQUEST_WAIT.min(deadline.left()))? {
        deadline.check(false, || {
            format!(
                "This node is waiting for transactions or copies that use table \"{}\".",
                relation::label(busy.table)
            )
        })?;
    }
    markers.insert(held.attempt.group.clone(), waits::write_marker());
    let request = Request::Drain { markers, cancel };
    let mut outcome = Ok(None);
    for link in links.iter_mut() {
        outcome = link.ask_until(&request, deadline).map(|reply| match reply {
            Reply::Blocked { tables } => Some(tables),
            _ => None,
        });
        if !matches!(outcome, Ok(None)) {
            locks.iter().for_each(|lock| lock.unlock());
            break;
        }
    }
    outcome
}
