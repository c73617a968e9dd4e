//! `ALTER SYSTEM` for a setting that all members must share.

use pgrx::pg_sys::{self, VariableSetKind};

use crate::group::parameters::alter_system;
use crate::pg::datum;
use crate::pg::utility::{AfterStep, Statement};

pub(super) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let alter = statement.node::<pg_sys::AlterSystemStmt>()?;
    // SAFETY: the grammar gives the statement its SET statement, of which every kind but RESET ALL has a name.
    let name = unsafe {
        let set = &*alter.setstmt;
        (set.kind != VariableSetKind::VAR_RESET_ALL).then(|| datum::identifier(set.name))
    };
    alter_system::sequel(&name?).map(AfterStep::new)
}
