//! The relations that a plan uses, by what it does with them.

use std::ffi::{c_char, c_int};

use pgrx::pg_sys::{self, Oid};

use super::utility::members;

#[derive(Default)]
pub(crate) struct PlanTables {
    /// The tables that the plan only reads.
    pub(crate) read: Vec<Oid>,
    /// Those whose rows it changes or locks.
    pub(crate) locked: Vec<Oid>,
    /// The tables that the plan changes, and the views among them. Such a view has an INSTEAD OF trigger.
    pub(crate) targets: Vec<Oid>,
    pub(crate) target_views: Vec<Oid>,
    /// It looks at no row of `locked` through its snapshot.
    pub(crate) only_inserts: bool,
    /// It calls a function that is not built in.
    pub(crate) calls_functions: bool,
}

impl PlanTables {
    /// # Safety
    /// The planner has made this plan.
    pub(crate) unsafe fn of(plan: &pg_sys::PlannedStmt) -> PlanTables {
        let mut tables = PlanTables {
            only_inserts: plan.commandType == pg_sys::CmdType::CMD_INSERT
                && !plan.hasModifyingCTE
                && plan.rowMarks.is_null(),
            calls_functions: !plan.invalItems.is_null(),
            ..PlanTables::default()
        };
        // SAFETY: the range table is a list of its entries.
        unsafe {
            for (number, entry) in (1..).zip(members(plan.rtable)) {
                let entry = &*entry.cast::<pg_sys::RangeTblEntry>();
                if entry.rtekind != pg_sys::RTEKind::RTE_RELATION {
                    continue;
                }
                if entry.rellockmode <= pg_sys::AccessShareLock as c_int {
                    tables.read.push(entry.relid);
                    continue;
                }
                tables.locked.push(entry.relid);
                if super::compat::executor::is_target(plan, number) {
                    tables.targets.push(entry.relid);
                    let is_view = entry.relkind == pg_sys::RELKIND_VIEW as c_char;
                    tables.target_views.extend(is_view.then_some(entry.relid));
                }
            }
        }
        tables
    }
}

/// Whether the plan's range table has an entry with this alias.
pub(crate) fn has_alias(plan: &pg_sys::PlannedStmt, alias: &std::ffi::CStr) -> bool {
    // SAFETY: the list holds range table entries, whose alias is null or has a terminated name.
    unsafe {
        super::utility::members(plan.rtable)
            .filter_map(|entry| (*entry.cast::<pg_sys::RangeTblEntry>()).eref.as_ref())
            .any(|names| !names.aliasname.is_null() && std::ffi::CStr::from_ptr(names.aliasname) == alias)
    }
}

/// Passes to `visit` each partitioned table in which this query has moved a row to another partition.
/// Raises nothing by itself.
///
/// # Safety
/// The executor has run the query, and has not ended it.
#[inline]
pub(crate) unsafe fn each_with_moved_rows(query: &pg_sys::QueryDesc, mut visit: impl FnMut(Oid)) {
    // SAFETY: the list holds plan nodes, whose tag identifies their type. Each node has that many result relations.
    unsafe {
        for node in members((*query.estate).es_auxmodifytables).chain([query.planstate.cast()]) {
            if (*node.cast::<pg_sys::Node>()).type_ != pg_sys::NodeTag::T_ModifyTableState {
                continue;
            }
            let node = &*node.cast::<pg_sys::ModifyTableState>();
            // An UPDATE sets up its routing at the first move. A MERGE may have it for its inserts, but converts a
            // partition's row to the table's form only for a move, or for a transition table.
            let has_moved = match node.operation {
                _ if node.mt_partition_tuple_routing.is_null() => false,
                pg_sys::CmdType::CMD_MERGE => (0..node.mt_nrels as usize)
                    .any(|index| (*node.resultRelInfo.add(index)).ri_ChildToRootMapValid),
                operation => operation == pg_sys::CmdType::CMD_UPDATE,
            };
            if has_moved {
                visit((*(*node.rootResultRelInfo).ri_RelationDesc).rd_id);
            }
        }
    }
}
