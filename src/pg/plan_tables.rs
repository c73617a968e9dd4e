//! The relations that a plan uses, by what it does with them.

use std::ffi::{c_char, c_int};

use pgrx::pg_sys::{self, Oid};

use super::utility::members;

#[derive(Default)]
pub(crate) struct PlanTables {
    /// Those that it only reads.
    pub(crate) read: Vec<Oid>,
    /// Those whose rows it changes or locks.
    pub(crate) locked: Vec<Oid>,
    /// Those that it changes, and the views among them. Such a view has an INSTEAD OF trigger.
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
