//! Foreign writes: what an ordinary role's code does to other roles' tables while a change or DDL is applied.
//!
//! Ordinary triggers, foreign keys and rules do not fire in the applier. An owner can switch off those of its own tables
//! anyway, but must not get past another role's, which may be there to refuse just that write.
#![allow(unsafe_code)]

use pgrx::{PgRelation, pg_sys};

use crate::pg::compat::executor::has_targets;
use crate::pg::relation::inheritors;
use crate::pg::utility::members;
use crate::pg::{relation, scope, server, spi};

/// Checks the tables that a query writes.
///
/// # Safety
/// The executor is about to start this plan.
pub(crate) unsafe fn before_query(plan: &pg_sys::PlannedStmt) {
    if !has_targets(plan) || spi::is_running() {
        return;
    }
    let lock = pg_sys::RowExclusiveLock as i32;
    // SAFETY: a range table is a list of its entries.
    for entry in unsafe { members(plan.rtable).map(|entry| &*entry.cast::<pg_sys::RangeTblEntry>()) } {
        if entry.rtekind == pg_sys::RTEKind::RTE_RELATION && entry.rellockmode == lock {
            match entry.relkind as u8 {
                pg_sys::RELKIND_PARTITIONED_TABLE => {
                    inheritors(entry.relid, lock).into_iter().for_each(check)
                }
                _ => check(entry.relid),
            }
        }
    }
}

/// Checks a table that is about to be truncated, and is locked.
pub(crate) fn before_truncate(table: pg_sys::Oid) {
    if scope::call::is_running() {
        check(table);
    }
}

fn check(table: pg_sys::Oid) {
    // The script of a trusted extension runs as a superuser.
    let Some(owner) = scope::guarded_role().filter(|_| !server::runs_extension_script()) else {
        return;
    };
    // SAFETY: the statement has locked the relation, which is closed again.
    let is_bypassed = unsafe {
        let relation = pg_sys::relation_open(table, pg_sys::NoLock as i32);
        let found = !pg_sys::has_privs_of_role(owner, (*(*relation).rd_rel).relowner)
            && has_skipped(&PgRelation::from_pg(relation));
        pg_sys::relation_close(relation, pg_sys::NoLock as i32);
        found
    };
    if is_bypassed {
        report!(ERRCODE_INSUFFICIENT_PRIVILEGE, "cannot change table \"{}\" while applying a replicated change", relation::label(table))
        .detail("The table belongs to another role, and has triggers, foreign keys or rules that would not fire.")
        .hint("Give both tables the same owner, or enable the other table's triggers and rules with ENABLE ALWAYS.")
        .raise();
    }
}

/// Whether the relation has a rule, or a trigger other than pg_ha's, that fires only on the origin.
fn has_skipped(relation: &PgRelation) -> bool {
    let on_origin = pg_sys::TRIGGER_FIRES_ON_ORIGIN;
    // SAFETY: both arrays have as many members as their descriptors say, and are read before any catalog.
    unsafe {
        let has_rule = (*relation.as_ptr()).rd_rules.as_ref().is_some_and(|all| {
            let mut rules = (0..all.numLocks as usize).map(|index| &**all.rules.add(index));
            rules.any(|rule| rule.enabled as u8 == on_origin && rule.event != pg_sys::CmdType::CMD_SELECT)
        });
        let functions: Vec<pg_sys::Oid> =
            (*relation.as_ptr())
                .trigdesc
                .as_ref()
                .map_or_else(Vec::new, |all| {
                    let triggers = core::slice::from_raw_parts(all.triggers, all.numtriggers as usize).iter();
                    triggers
                        .filter(|trigger| trigger.tgenabled as u8 == on_origin)
                        .map(|trigger| trigger.tgfoid)
                        .collect()
                });
        let ours = pg_sys::get_namespace_oid(c"ha".as_ptr(), true);
        has_rule
            || functions
                .into_iter()
                .any(|function| pg_sys::get_func_namespace(function) != ours)
    }
}
