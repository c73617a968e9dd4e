//! The trigger guard: keeps pg_ha's triggers firing.
//!
//! A change is replicated whether or not triggers fire for it. Without its tombstone or pre-image, nodes end up with
//! different rows. Bulk loaders and test fixtures routinely switch off all triggers, so those statements succeed and
//! leave ours on. A statement that removes one of ours is rejected.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char};

use pgrx::pg_sys;

use crate::logical::catalog::{membership, merge_columns};
use crate::pg::compat::executor::has_targets;
use crate::pg::relation::inheritors;
use crate::pg::utility::{AfterStep, Statement, find_table, members};
use crate::pg::{datum, relation, server};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    /// `ha.remember_delete()`
    Delete,
    /// `ha.merge_columns()`
    Merge,
}

impl Trigger {
    /// The trigger that calls this function. In a transaction.
    fn calling(function: pg_sys::Oid) -> Option<Trigger> {
        // SAFETY: catalog lookups; a trigger's function exists, and its name is nul-terminated.
        unsafe {
            if pg_sys::get_func_namespace(function) != pg_sys::get_namespace_oid(c"ha".as_ptr(), true) {
                return None;
            }
            match CStr::from_ptr(pg_sys::get_func_name(function)).to_bytes() {
                b"remember_delete" => Some(Trigger::Delete),
                b"merge_columns" => Some(Trigger::Merge),
                _ => None,
            }
        }
    }
}

/// Whether this function is `ha.remember_delete()`. In a transaction.
pub(super) fn is_delete_function(function: pg_sys::Oid) -> bool {
    Trigger::calling(function) == Some(Trigger::Delete)
}

/// Whether this process is one of pg_ha's workers. They record tombstones themselves, and fire none of these triggers.
pub(crate) fn in_own_worker() -> bool {
    crate::pg::bgworker::is_own()
}

/// Whether a user's session has switched triggers off with `session_replication_role = replica`. A repair has too, but
/// records versions and tombstones itself. Raises nothing.
#[inline]
pub(crate) fn is_bypassed() -> bool {
    // SAFETY: reads a setting of this process.
    (unsafe { pg_sys::SessionReplicationRole }) == pg_sys::SESSION_REPLICATION_ROLE_REPLICA as i32
        && !in_own_worker()
        && !crate::pg::origin::is_unsent()
}

/// Makes our triggers fire for a query although [`is_bypassed`].
///
/// # Safety
/// The executor is about to start this plan.
pub(crate) unsafe fn before_query(plan: &pg_sys::PlannedStmt) {
    if !has_targets(plan) {
        return;
    }
    // SAFETY: a node's tag identifies its type.
    let may_upsert = plan.hasModifyingCTE
        || unsafe {
            (*plan.planTree).type_ == pg_sys::NodeTag::T_ModifyTable
                && (*plan.planTree.cast::<pg_sys::ModifyTable>()).onConflictAction
                    == pg_sys::OnConflictAction::ONCONFLICT_UPDATE
        };
    // SAFETY: the caller's promise; a range table is a list of its entries.
    for entry in unsafe { members(plan.rtable) } {
        // SAFETY: as above.
        let entry = unsafe { &*entry.cast::<pg_sys::RangeTblEntry>() };
        if entry.rtekind == pg_sys::RTEKind::RTE_RELATION
            && entry.rellockmode == pg_sys::RowExclusiveLock as i32
        {
            fire_always(entry.relid, may_upsert);
        }
    }
}

/// Marks our triggers `ENABLE ALWAYS` in this process's relation cache, from which the executor copies them. In the
/// catalog the mark would make them fire in appliers too, and would reach other servers through dumps.
/// `may_upsert`: rows that are routed to a partition may update others there.
fn fire_always(table: pg_sys::Oid, may_upsert: bool) {
    let lock = pg_sys::RowExclusiveLock as i32;
    // Returns whether the table routes inserts to partitions where one of our triggers can fire for them.
    let mark = |table| {
        let mut routes = false;
        // SAFETY: the relation is open, and has as many triggers as its descriptor says.
        unsafe {
            let relation = pg_sys::relation_open(table, lock);
            let triggers = || match (*relation).trigdesc.as_ref() {
                Some(all) => core::slice::from_raw_parts_mut(all.triggers, all.numtriggers as usize),
                None => &mut [],
            };
            // A catalog lookup can process invalidations, which replace the descriptor. So all lookups come first.
            let functions: Vec<_> = triggers().iter().map(|trigger| trigger.tgfoid).collect();
            let ours: Vec<_> = functions
                .into_iter()
                .filter_map(|function| Some((function, Trigger::calling(function)?)))
                .collect();
            for trigger in triggers() {
                if let Some((_, kind)) = ours.iter().find(|(function, _)| *function == trigger.tgfoid) {
                    trigger.tgenabled = pg_sys::TRIGGER_FIRES_ALWAYS as c_char;
                    routes |= may_upsert || *kind == Trigger::Merge;
                }
            }
            routes &= (*(*relation).rd_rel).relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE;
            pg_sys::relation_close(relation, pg_sys::NoLock as i32);
        }
        routes
    };
    if server::has_extension() && mark(table) {
        for partition in inheritors(table, lock) {
            mark(partition);
        }
    }
}

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    use pg_sys::ObjectType::OBJECT_TRIGGER;
    // SAFETY: the fields of parse nodes have the types that the grammar gives them.
    unsafe {
        if let Some(alter) = statement.node::<pg_sys::AlterTableStmt>() {
            return after_enable_or_disable(alter);
        } else if let Some(copy) = statement.node::<pg_sys::CopyStmt>() {
            if copy.is_from && is_bypassed() && !pg_sys::XactReadOnly {
                fire_always(find_table(copy.relation)?, false);
            }
        } else if let Some(drop) = statement.node::<pg_sys::DropStmt>() {
            for names in members(drop.objects).filter(|_| drop.removeType == OBJECT_TRIGGER) {
                // The table's qualified name, and then the trigger's.
                let names: *mut pg_sys::List = names.cast();
                let last = (*names).length - 1;
                let trigger: *mut pg_sys::String = pg_sys::list_nth(names, last).cast();
                let table =
                    pg_sys::makeRangeVarFromNameList(pg_sys::list_truncate(pg_sys::list_copy(names), last));
                protect("drop", table, (*trigger).sval);
            }
        } else if let Some(rename) = statement.node::<pg_sys::RenameStmt>() {
            if rename.renameType == OBJECT_TRIGGER {
                protect("rename", rename.relation, rename.subname);
            }
        } else if let Some(create) = statement.node::<pg_sys::CreateTrigStmt>()
            && create.replace
            && CStr::from_ptr(pg_sys::NameListToString(create.funcname)) != c"ha.merge_columns"
        {
            protect("replace", create.relation, create.trigname);
        }
    }
    None
}

/// Rejects a statement that would remove one of our triggers from a table that needs it.
///
/// # Safety
/// In a transaction; `table` is from a parse tree, and `name` is nul-terminated.
unsafe fn protect(verb: &str, table: *mut pg_sys::RangeVar, name: *const c_char) {
    // SAFETY: the parse tree outlives both calls, and the name is copied.
    let (Some(table), name) = (unsafe { (find_table(table), datum::identifier(name)) }) else {
        return;
    };
    if !server::has_extension() || is_own_statement() {
        return;
    }
    let mut named = None;
    each_trigger(table, |trigger, found, enabled| {
        named = named.or((found == name).then_some(trigger));
        enabled
    });
    let (detail, hint) = match named {
        Some(Trigger::Delete) if membership::of(table).is_some_and(|sets| sets.member == table) => (
            "pg_ha needs it to record deleted rows. Without it, they can come back on this node.",
            "Remove the table from its replication sets with ha.repset_remove_table(), which drops the trigger.",
        ),
        Some(Trigger::Merge) if has_merge_columns(table) => (
            "pg_ha needs it for the table's merge columns. Without it, other nodes cannot merge their changes.",
            "Set the columns' rules to last_update with ha.column_set_merge(), which drops the trigger.",
        ),
        _ => return,
    };
    let what = format!("trigger \"{name}\" on table \"{}\"", relation::label(table));
    // SAFETY: reads a setting of this process.
    if unsafe { pg_sys::check_function_bodies } {
        report!(ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST, "cannot {verb} {what}")
            .detail(detail)
            .hint(hint)
            .raise();
    }
    // Dump scripts switch that setting off. With --clean they drop each trigger, and create it again later.
    report!(ERRCODE_WARNING, "{what} is in use by pg_ha")
        .detail(detail)
        .hint("Check with ha.doctor() that the trigger is back when the restore has finished.")
        .warn();
}

/// Whether pg_ha itself runs the statement, to replace a trigger. It does so under this search path, in a SECURITY
/// DEFINER function or during a restore.
fn is_own_statement() -> bool {
    // SAFETY: reads variables of this process.
    let may_be_own = unsafe { pg_sys::InLocalUserIdChange() || !pg_sys::check_function_bodies };
    in_own_worker()
        || may_be_own && server::setting("search_path").is_some_and(|path| path == "pg_catalog, pg_temp")
}

fn has_merge_columns(table: pg_sys::Oid) -> bool {
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: in a transaction; the relation is closed again.
    unsafe {
        let relation = pg_sys::relation_open(table, lock);
        let any = !merge_columns::of(relation).is_empty();
        pg_sys::relation_close(relation, lock);
        any
    }
}

/// For `ALTER TABLE … ENABLE` or `DISABLE TRIGGER`: the step that puts our triggers back to their normal state.
///
/// # Safety
/// `alter` lives as long as the statement.
unsafe fn after_enable_or_disable(alter: &pg_sys::AlterTableStmt) -> Option<AfterStep> {
    use pg_sys::AlterTableType as Type;
    let (mut any, mut named) = (false, Vec::new());
    // SAFETY: `cmds` is a list of AlterTableCmd; those for one trigger have its name.
    unsafe {
        for command in members(alter.cmds).map(|command| &*command.cast::<pg_sys::AlterTableCmd>()) {
            match command.subtype {
                Type::AT_DisableTrigAll
                | Type::AT_DisableTrigUser
                | Type::AT_EnableTrigAll
                | Type::AT_EnableTrigUser => any = true,
                Type::AT_DisableTrig | Type::AT_EnableReplicaTrig | Type::AT_EnableAlwaysTrig => {
                    any = true;
                    named.push(datum::identifier(command.name));
                }
                _ => {}
            }
        }
    }
    let relation = alter.relation;
    (any && server::has_extension()).then(|| {
        AfterStep::new(move || {
            // SAFETY: the caller's promise; the statement has locked the table.
            if let Some(table) = unsafe { find_table(relation) } {
                enable(table, &named);
            }
        })
    })
}

/// Enables our triggers on a table and its partitions. `named`: the triggers that the user asked for by name.
fn enable(table: pg_sys::Oid, named: &[String]) {
    let normal = pg_sys::TRIGGER_FIRES_ON_ORIGIN as c_char;
    let mut restored = std::collections::BTreeSet::new();
    // SAFETY: in a transaction; makes the statement's changes visible.
    unsafe { pg_sys::CommandCounterIncrement() };
    for table in inheritors(table, pg_sys::NoLock as i32) {
        each_trigger(table, |_, name, enabled| {
            if enabled != normal {
                restored.insert(name);
            }
            normal
        });
    }
    for name in restored {
        let message = format!(
            "trigger \"{name}\" on table \"{}\" stays enabled",
            relation::label(table)
        );
        let detail = "pg_ha needs it to keep nodes identical. It fires for every local change, and for no replicated one.";
        if named.contains(&name) {
            report!(ERRCODE_WARNING, message).detail(detail).warn()
        } else {
            report!(ERRCODE_SUCCESSFUL_COMPLETION, message)
                .detail(detail)
                .notice()
        }
    }
}

/// Shows `visit` our triggers on a table, with their names and `tgenabled`, and stores the `tgenabled` that it returns.
fn each_trigger(table: pg_sys::Oid, mut visit: impl FnMut(Trigger, String, c_char) -> c_char) {
    let lock = pg_sys::RowExclusiveLock as i32;
    let mut key = pg_sys::ScanKeyData::default();
    // SAFETY: a scan of pg_trigger by its index on tgrelid, in a transaction; only a copy of a row is modified.
    unsafe {
        let catalog = pg_sys::table_open(pg_sys::TriggerRelationId, lock);
        pg_sys::ScanKeyInit(
            &mut key,
            pg_sys::Anum_pg_trigger_tgrelid as i16,
            pg_sys::BTEqualStrategyNumber as u16,
            pg_sys::F_OIDEQ.into(),
            table.into(),
        );
        let index = pg_sys::TriggerRelidNameIndexId.into();
        let scan = pg_sys::systable_beginscan(catalog, index, true, core::ptr::null_mut(), 1, &mut key);
        while let Some(row) = pg_sys::systable_getnext(scan).as_mut() {
            let form = &*pg_sys::GETSTRUCT!(&raw mut *row)
                .get()
                .cast::<pg_sys::FormData_pg_trigger>();
            let Some(trigger) = Trigger::calling(form.tgfoid) else {
                continue;
            };
            let enabled = visit(
                trigger,
                datum::identifier(form.tgname.data.as_ptr()),
                form.tgenabled,
            );
            if enabled != form.tgenabled {
                let copy = pg_sys::heap_copytuple(row);
                (*pg_sys::GETSTRUCT!(copy)
                    .get()
                    .cast::<pg_sys::FormData_pg_trigger>())
                .tgenabled = enabled;
                pg_sys::CatalogTupleUpdate(catalog, &raw mut (*copy).t_self, copy);
                server::invalidate_relation(table);
            }
        }
        pg_sys::systable_endscan(scan);
        pg_sys::table_close(catalog, lock);
    }
}
