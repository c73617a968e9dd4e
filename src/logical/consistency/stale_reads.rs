//! `ha.stale_reads = 'error'`: a read of a strict table needs a read lease, and a snapshot that misses no commit.
//!
//! While a lease lasts, this group has every acknowledged commit. A snapshot is therefore complete if the lease has held
//! since the statement began. Otherwise the read waits for a lease and takes a new snapshot. If it must keep
//! its snapshot, that is compared with what has been applied.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use pg_ha_model::marker::FIRST_CONTACT;
use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;

use super::transaction;
use crate::guc;
use crate::logical::catalog::write_sets::{self, WriteSet};
use crate::logical::catalog::{applied_tables, tokens as catalog};
use crate::node::identity;
use crate::pg::error::{Report, SqlResult};
use crate::pg::{compat, latch, lock, relation, server, session, snapshot, spi};
use crate::shmem::{leases, tokens};

/// The longest wait for a lease. A healthy group asks for one twice a second.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// How long a new primary may take to get its first lease. It asks only when its predecessor's has run out, and the
/// streams must connect.
const FIRST_LEASE_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

thread_local! {
    /// A [`start_time`], and the write sets whose lease was seen to have held since then.
    static COVERED: RefCell<(i64, Vec<i64>)> = const { RefCell::new((0, Vec::new())) };
}

/// Whether the setting applies to the current statement of a session. A walsender runs those of a table copy, which its
/// stream completes.
pub(super) fn apply() -> bool {
    guc::refuses_stale_reads()
        && !spi::is_in_own_statement()
        && !server::is_walsender()
        && write_sets::is_database_synchronous()
}

/// A read must see the commits that were acknowledged before this time.
fn start_time() -> i64 {
    let (transaction, statement) = session::start_times();
    if snapshot::is_per_transaction() {
        transaction
    } else {
        statement
    }
}

fn has_lease_since(set: &WriteSet, time: i64) -> bool {
    tokens::slot(set.slot).is_some_and(|slot| slot.lease.has_held_since(time))
}

/// A transaction that writes has the token, and with it every earlier write.
fn has_lease(set: &WriteSet) -> bool {
    set.lock().is_shared_here() || write_sets::is_new(set) || has_lease_since(set, i64::MAX)
}

/// The write set whose lease says that this group has all DDL.
fn of_database() -> Option<Rc<WriteSet>> {
    write_sets::all()
        .iter()
        .find(|set| set.covers_database())
        .cloned()
}

/// The write set whose lease a read needs. A materialized view is refreshed by DDL.
pub(super) fn lease_for(table: Oid) -> Option<Rc<WriteSet>> {
    write_sets::of(table).or_else(|| (relation::kind(table) == 'm').then(of_database).flatten())
}

/// A transaction begins to change the schema. Without a lease, its commit would not wait for the holder of the token, which
/// would go on reading and writing with the old schema. Later statements are not checked, since the transaction's own locks
/// can hold up the renewals.
pub(super) fn before_ddl() -> SqlResult<()> {
    if !transaction::with(|state| state.checked_ddl) && identity::here()?.is_some() {
        of_database().map_or(Ok(()), |set| wait(&set))?;
        transaction::with(|state| state.checked_ddl = true);
    }
    Ok(())
}

/// Waits for the leases of these tables. Returns the write sets for which the snapshot must be replaced, or pass
/// [`verify`].
pub(super) fn await_leases(tables: &[Oid]) -> SqlResult<Vec<Rc<WriteSet>>> {
    let (all, since) = (write_sets::all(), start_time());
    // All sets are looked at, since a later statement with the same snapshot may read their tables.
    let held = all.iter().filter(|set| has_lease_since(set, since));
    let covered = COVERED.with_borrow_mut(|(time, covered)| {
        if std::mem::replace(time, since) != since {
            covered.clear();
        }
        covered.extend(held.map(|set| set.id));
        covered.sort_unstable();
        covered.dedup();
        covered.clone()
    });
    let mut unverified: Vec<Rc<WriteSet>> = Vec::new();
    for set in tables.iter().filter_map(|table| lease_for(*table)) {
        let is_covered = covered.contains(&set.id);
        // A transaction with one snapshot does not promise to see later commits.
        if is_covered && snapshot::is_per_transaction() || unverified.contains(&set) {
            continue;
        }
        if !has_lease(&set) {
            // A restored copy has the catalog of a node, but no other group.
            if identity::here()?.is_none() {
                return Ok(Vec::new());
            }
            wait(&set)?;
        }
        if !is_covered {
            unverified.push(set);
        }
    }
    Ok(unverified)
}

fn longest_wait() -> Duration {
    let for_first = leases::get().map(|leases| FIRST_LEASE_WAIT.saturating_sub(leases.time_as_primary()));
    let longest = for_first.unwrap_or_default().max(MAX_WAIT);
    lock::timeout().unwrap_or(longest).min(longest)
}

fn wait(set: &WriteSet) -> SqlResult<()> {
    let wait_event = compat::activity::wait_event(c"PgHaReadLease");
    let started = Instant::now();
    let limit = longest_wait();
    while !has_lease(set) {
        if started.elapsed() >= limit {
            return Err(no_lease(set));
        }
        latch::wait_quietly(POLL_INTERVAL, wait_event);
        server::check_for_interrupts();
    }
    Ok(())
}

/// Fails if a snapshot `lacks` a change of these tables that was applied while the group had no lease.
pub(super) fn verify(sets: &[Rc<WriteSet>], tables: &[Oid], lacks: impl Fn(u32) -> bool) -> SqlResult<()> {
    for set in sets {
        let of_set = tables
            .iter()
            .filter(|table| lease_for(**table).as_ref() == Some(set));
        let classes = of_set.fold(0, |classes, table| classes | applied_tables::class_of(*table));
        if applied_tables::any(classes, &lacks) {
            return Err(outdated_snapshot(set));
        }
    }
    Ok(())
}

fn no_lease(set: &WriteSet) -> Report {
    let message = format!("could not obtain a read lease for write set \"{}\"", set.name);
    let blocked_by = tokens::slot(set.slot).and_then(|slot| slot.blocked_by.read(|text| text.to_option()));
    if blocked_by.as_deref() == Some(FIRST_CONTACT) {
        return write_sets::awaits_contact(message);
    }
    let holder = catalog::holder_name(set.id)
        .map(|name| format!(" Group \"{name}\" has the token, as far as this group knows."));
    report!(ERRCODE_LOCK_NOT_AVAILABLE, message)
    .detail(format!(
        "This group may lack acknowledged commits, and \"ha.stale_reads\" is \"error\".{}",
        holder.unwrap_or_default()
    ))
    .hint("Retry on another group. An administrator can find the cause with ha.doctor(). To read anyway, set \"ha.stale_reads\" to \"allow\".")
}

fn outdated_snapshot(set: &WriteSet) -> Report {
    let (code, what) = if snapshot::is_per_transaction() {
        (Code::ERRCODE_T_R_SERIALIZATION_FAILURE, "transaction")
    } else {
        (Code::ERRCODE_LOCK_NOT_AVAILABLE, "statement")
    };
    Report::new(
        code,
        format!(
            "this {what} began without a read lease for write set \"{}\"",
            set.name
        ),
    )
    .detail("Its snapshot lacks changes that have arrived since, and \"ha.stale_reads\" is \"error\".")
    .hint("The group has its lease again, so a retry will succeed.")
}
