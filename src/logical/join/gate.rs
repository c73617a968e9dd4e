//! The write gate: refuses the writes of sessions while the node joins, parts, has parted, or has moved or awaits
//! its clients. It holds them back while the catalog is [outdated](outdated_catalog).
//!
//! The step in `ha.join_state` and the group's entries decide, so the gate holds from the first connection after a crash
//! or failover. A process that found it open does not look again until the catalog generation changes.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed};

use pg_ha_join::step::Step;
use pgrx::pg_sys;
use pgrx::pg_sys::NodeTag::*;

use crate::group::clients;
use crate::guc;
use crate::logical::capture::trigger_guard::in_own_worker;
use crate::logical::catalog::{choices, membership};
use crate::node::outdated_catalog::{self, Write};
use crate::pg::compat::executor::has_targets;
use crate::pg::error::{Report, or_raise};
use crate::pg::utility::{AfterStep, Statement, members};
use crate::pg::{relation, server, spi, systable};
use crate::shmem;

/// The catalog generation at which this process found the gate open.
static OPEN_AT: AtomicU64 = AtomicU64::new(u64::MAX);

/// Statements about the server rather than this database. A failed join may need them to be repaired.
const SERVER_STATEMENTS: [pg_sys::NodeTag; 11] = [
    T_AlterDatabaseSetStmt,
    T_AlterExtensionStmt,
    T_AlterRoleSetStmt,
    T_AlterRoleStmt,
    T_AlterSystemStmt,
    T_CreateRoleStmt,
    T_CreateTableSpaceStmt,
    T_CreatedbStmt,
    T_DropRoleStmt,
    T_DropdbStmt,
    T_GrantRoleStmt,
];

/// Statements by which a group that awaits its clients gets what a join does not copy.
const NATIVE_REPLICATION: [pg_sys::NodeTag; 4] = [
    T_AlterPublicationStmt,
    T_AlterSubscriptionStmt,
    T_CreatePublicationStmt,
    T_CreateSubscriptionStmt,
];

/// The current generation, unless the gate is known to be open at it.
fn unchecked_generation() -> Option<u64> {
    let generation = shmem::database()?.catalog_generation.load(Acquire);
    (generation != OPEN_AT.load(Relaxed)).then_some(generation)
}

/// False if the gate is known to be open. Raises nothing.
#[inline]
pub(crate) fn may_be_closed() -> bool {
    unchecked_generation().is_some()
}

/// Whether [`before_query`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn must_check(plan: &pg_sys::PlannedStmt, flags: c_int) -> bool {
    has_targets(plan) && flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as c_int == 0 && may_be_closed()
}

/// Refuses a query that writes to a table outside schema `ha` while the gate is closed.
///
/// # Safety
/// The executor is about to start this plan.
pub(crate) unsafe fn before_query(plan: &pg_sys::PlannedStmt) {
    let Some(reason) = closed_by() else { return };
    // SAFETY: the caller's promise; a range table is a list of its entries, and the lookups are in a transaction.
    let writes = unsafe {
        let ours = pg_sys::get_namespace_oid(c"ha".as_ptr(), true);
        members(plan.rtable).any(|entry| {
            let entry = &*entry.cast::<pg_sys::RangeTblEntry>();
            entry.rtekind == pg_sys::RTEKind::RTE_RELATION
                && entry.rellockmode == pg_sys::RowExclusiveLock as c_int
                && pg_sys::get_rel_namespace(entry.relid) != ours
                && !(matches!(reason, Reason::AwaitsClients) && is_own_table(entry.relid))
        })
    };
    if writes {
        stop(reason, Write::Rows);
    }
}

/// Whether no other group gets this table's changes.
fn is_own_table(relation: pg_sys::Oid) -> bool {
    relation::kind(relation) == 'r' && membership::of(relation).is_none()
}

/// Refuses a write that is neither a query nor a statement, while the gate is closed.
pub(crate) fn before_write() {
    if let Some(reason) = closed_by() {
        stop(reason, Write::Rows);
    }
}

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    unchecked_generation()?;
    let write = write_of(statement)?;
    let tag = statement.node_tag();
    if !SERVER_STATEMENTS.contains(&tag) {
        let reason = closed_by()?;
        if !(matches!(reason, Reason::AwaitsClients) && NATIVE_REPLICATION.contains(&tag)) {
            stop(reason, write);
        }
    } else if tag != T_AlterSystemStmt
        && statement.extension().as_deref() != Some("pg_ha")
        && outdated_catalog::must_wait()
    {
        // Some of these are replicated.
        or_raise(outdated_catalog::before_write(write));
    }
    None
}

/// What a statement writes, unless it is a part of an extension's script.
fn write_of(statement: &Statement) -> Option<Write> {
    // SAFETY: reads this process's own state.
    if !unsafe { pg_sys::IsTransactionState() } || server::runs_extension_script() {
        return None;
    }
    // SAFETY: the statement is alive during the hook, and has a parse tree.
    match unsafe { pg_sys::GetCommandLogLevel(statement.tree()) } {
        pg_sys::LogStmtLevel::LOGSTMT_ALL => None,
        pg_sys::LogStmtLevel::LOGSTMT_MOD => Some(Write::Rows),
        _ => Some(Write::Definitions),
    }
}

#[derive(Clone, Copy)]
enum Reason {
    Step(Step),
    ClientsMoved,
    AwaitsClients,
    OutdatedCatalog,
}

/// Returns only if the write has had to wait, and may go on now.
fn stop(reason: Reason, write: Write) {
    match reason {
        Reason::Step(step) => refusal_in(step).raise(),
        Reason::ClientsMoved => refusal_after_move().raise(),
        // A superuser brings over what an upgrade leaves behind, and pg_ha repairs rows.
        Reason::AwaitsClients if !guc::replicate_ddl() || spi::is_running() => {}
        Reason::AwaitsClients => refusal_before_move().raise(),
        Reason::OutdatedCatalog => or_raise(outdated_catalog::before_write(write)),
    }
}

/// What closes the gate for this process, if anything. In a transaction.
fn closed_by() -> Option<Reason> {
    let generation = unchecked_generation()?;
    // A standby refuses writes itself, and its generation does not follow the table.
    if server::in_recovery() {
        return None;
    }
    let reason = || match stored_step().filter(|step| !step.accepts_writes()) {
        Some(step) => Some(Reason::Step(step)),
        None if clients::have_left(server::database_oid()) => Some(Reason::ClientsMoved),
        None if choices::awaits_clients() => Some(Reason::AwaitsClients),
        None => outdated_catalog::must_wait().then_some(Reason::OutdatedCatalog),
    };
    let closing = if in_own_worker() { None } else { reason() };
    // A script passes the gate, but it may fail, and its session go on.
    if closing.is_none() && !server::runs_extension_script() {
        OPEN_AT.store(generation, Relaxed);
    }
    closing
}

/// Reads the step as last committed, whatever the session's role and snapshot are.
fn stored_step() -> Option<Step> {
    let mut step = None;
    // SAFETY: in a transaction; the table exists, and its column is of type text.
    unsafe {
        let schema = pg_sys::get_namespace_oid(c"ha".as_ptr(), true);
        let table = pg_sys::get_relname_relid(c"join_state".as_ptr(), schema);
        if table == pg_sys::InvalidOid || !server::has_extension() || server::runs_extension_script() {
            return None;
        }
        // Changes of this table send no invalidation that would renew the snapshot.
        pg_sys::InvalidateCatalogSnapshot();
        systable::scan(table, pg_sys::InvalidOid, None, |row| {
            step = row
                .text(c"step")
                .and_then(|name| Step::parse(&name.to_string_lossy()));
        });
    }
    step
}

fn refusal_before_move() -> Report {
    let message =
        "cannot write on a group that has joined for a major upgrade, and has not got the clients yet";
    report!(ERRCODE_READ_ONLY_SQL_TRANSACTION, message)
        .detail("The cluster has no consistency level, so only one of its groups takes writes.")
        .hint("Move the clients with \"pg_ha upgrade\", or let both groups write with ha.set_consistency(). To bring over what the join has left behind, a superuser can SET ha.replicate_ddl = off.")
}

fn refusal_after_move() -> Report {
    let detail = match clients::stored().moved_to(server::database_oid()) {
        Some(group) => format!("Group \"{group}\" serves them now."),
        None => "ha.move_clients() is running.".to_owned(),
    };
    let message = "cannot write on a node whose clients were moved to another group";
    report!(ERRCODE_READ_ONLY_SQL_TRANSACTION, message)
            .detail(detail)
            .hint("Connect to that group or through a router. To move the clients back, call ha.move_clients() there.")
}

fn refusal_in(step: Step) -> Report {
    let (message, hint) = match step {
        Step::Drain => (
            "cannot write on a node that is parting from its cluster",
            "Connect to another node. If ha.node_part() was interrupted, call it again.",
        ),
        _ if step.has_parted() => (
            "cannot write on a node that was parted from its cluster",
            "Connect to another node. To use this database on its own, call ha.node_accept_writes().",
        ),
        _ => (
            "cannot write on a node that has not finished joining its cluster",
            "Wait with ha.wait_for_join(), or connect to another node.",
        ),
    };
    report!(ERRCODE_READ_ONLY_SQL_TRANSACTION, message)
        .detail(format!("Its state in ha.status_join is \"{}\".", step.state()))
        .hint(hint)
}
