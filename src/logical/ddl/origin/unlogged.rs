//! `UNLOGGED` while several groups take writes. Each group would have its own rows, so the relation is made logged, unless
//! the session declares it local.
#![allow(unsafe_code)]

use pg_ha_replication::ddl::text;
use pgrx::pg_sys::{self, AlterTableType, NodeTag, Oid};

use crate::guc;
use crate::logical::catalog::{choices, membership, residency, schema_mode};
use crate::logical::ddl::{context, privileged};
use crate::pg::error::or_raise;
use crate::pg::utility::{AfterStep, Statement, find_table, members};
use crate::pg::{datum, relation, session, systable};

/// The name of a relation that a statement is to make unlogged, and the command that does so if the relation exists.
type Request = (*mut pg_sys::RangeVar, Option<*mut pg_sys::AlterTableCmd>);

/// # Safety
/// `node` is the parse tree of a utility statement.
unsafe fn requests(node: *mut pg_sys::Node) -> Vec<Request> {
    // SAFETY: each cast follows the node's tag, and the grammar gives these statements their names and lists.
    unsafe {
        let created = match (*node).type_ {
            NodeTag::T_CreateStmt => (*node.cast::<pg_sys::CreateStmt>()).relation,
            NodeTag::T_CreateSeqStmt => (*node.cast::<pg_sys::CreateSeqStmt>()).sequence,
            NodeTag::T_CreateTableAsStmt => {
                let create = &*node.cast::<pg_sys::CreateTableAsStmt>();
                if create.objtype != pg_sys::ObjectType::OBJECT_TABLE {
                    return Vec::new();
                }
                (*create.into).rel
            }
            NodeTag::T_CreateSchemaStmt => {
                let elements = members((*node.cast::<pg_sys::CreateSchemaStmt>()).schemaElts);
                return elements.flat_map(|element| requests(element.cast())).collect();
            }
            NodeTag::T_AlterTableStmt => {
                let alter = &*node.cast::<pg_sys::AlterTableStmt>();
                return members(alter.cmds)
                    .map(|command| command.cast::<pg_sys::AlterTableCmd>())
                    .filter(|command| (**command).subtype == AlterTableType::AT_SetUnLogged)
                    .map(|command| (alter.relation, Some(command)))
                    .collect();
            }
            _ => return Vec::new(),
        };
        let is_unlogged = (*created).relpersistence as u8 == pg_sys::RELPERSISTENCE_UNLOGGED;
        Vec::from_iter(is_unlogged.then_some((created, None)))
    }
}

/// Whether other groups get the changes of a relation that exists.
fn is_shared(relation: Oid) -> bool {
    if relation::kind(relation) == 'S' {
        // SAFETY: in a transaction; the lookup raises an error for an unknown relation.
        return unsafe { pg_sys::get_rel_persistence(relation) } as u8 == pg_sys::RELPERSISTENCE_PERMANENT;
    }
    membership::of(relation).is_some()
        && !(residency::has_rules()
            && residency::summary(systable::partition_root(relation), residency::by_rule) == "local")
}

/// Takes `UNLOGGED` out of a statement that is being captured, and out of its text.
pub(super) fn make_logged(statement: &mut Statement, command: &mut String) {
    // SAFETY: the statement is about to run, and the names are its own.
    let is_due = unsafe {
        requests(statement.tree())
            .into_iter()
            .any(|(name, altered)| altered.is_none() || find_table(name).is_some_and(is_shared))
    };
    if !is_due || !guc::replicate_ddl() || choices::of_writable_groups().is_none() {
        return;
    }
    statement.make_writable();
    *command = text::without_unlogged(command);
    // SAFETY: our own copy of the tree.
    for (name, altered) in unsafe { requests(statement.tree()) } {
        // SAFETY: both point into that copy, and the name is nul-terminated.
        let name = unsafe {
            match altered {
                Some(command) => (*command).subtype = AlterTableType::AT_SetLogged,
                None => (*name).relpersistence = pg_sys::RELPERSISTENCE_PERMANENT as _,
            }
            datum::identifier((*name).relname)
        };
        report!(
            ERRCODE_SUCCESSFUL_COMPLETION,
            "relation \"{name}\" is logged instead of unlogged, so that it is replicated"
        )
        .detail("Each group would have its own contents of an unlogged relation.")
        .hint("To have it in this group alone, create it after SET ha.replicate_ddl = off.")
        .notice();
    }
}

/// A feature of the utility hook: what becomes unlogged under `ha.replicate_ddl = off` is declared local.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if guc::replicate_ddl() {
        return None;
    }
    // SAFETY: the statement is about to run.
    let requests = unsafe { requests(statement.tree()) };
    if requests.is_empty() || !context::is_users() || !schema_mode::is_automatic() {
        return None;
    }
    Some(AfterStep::new(move || {
        session::next_command();
        // SAFETY: the hook's caller keeps the tree until the hook returns.
        let relations = requests
            .iter()
            .filter_map(|(name, _)| unsafe { find_table(*name) })
            .collect();
        or_raise(privileged(|| Ok(choices::declare_local(relations)?)));
    }))
}
