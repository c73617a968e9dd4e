//! `ENABLE ALWAYS` and `ENABLE REPLICA` under `ha.replicate_ddl = off`, by which a superuser declares a replica trigger.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, AlterTableType as Command, Oid};

use crate::guc;
use crate::logical::catalog::replica_triggers;
use crate::logical::ddl::{context, privileged};
use crate::node::release::has_catalog;
use crate::pg::datum;
use crate::pg::error::or_raise;
use crate::pg::utility::{AfterStep, Statement, find_table};

/// The table, or an invalid OID for an event trigger, and the names that a statement enables on replicas.
fn enabled_by(statement: &Statement) -> Option<(Oid, Vec<String>)> {
    if let Some(alter) = statement.node::<pg_sys::AlterEventTrigStmt>() {
        // SAFETY: the parser makes a nul-terminated name.
        let name = unsafe { datum::identifier(alter.trigname) };
        return matches!(alter.tgenabled as u8, b'A' | b'R').then(|| (Oid::INVALID, vec![name]));
    }
    let alter = statement.node::<pg_sys::AlterTableStmt>()?;
    let commands = statement.alter_commands().filter(|command| {
        matches!(
            command.subtype,
            Command::AT_EnableAlwaysTrig
                | Command::AT_EnableReplicaTrig
                | Command::AT_EnableAlwaysRule
                | Command::AT_EnableReplicaRule
        )
    });
    // SAFETY: each of these commands has a nul-terminated name.
    let names = Vec::from_iter(commands.map(|command| unsafe { datum::identifier(command.name) }));
    if names.is_empty() {
        return None;
    }
    // SAFETY: the name is the statement's.
    Some((unsafe { find_table(alter.relation) }?, names))
}

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if guc::replicate_ddl() {
        return None;
    }
    let (table, names) = enabled_by(statement).filter(|_| context::is_users() && has_catalog())?;
    Some(AfterStep::new(move || {
        or_raise(privileged(|| {
            Ok(names
                .iter()
                .try_for_each(|name| replica_triggers::declare(table, name))?)
        }));
    }))
}
