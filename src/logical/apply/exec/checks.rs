//! The CHECK constraints that the applier evaluates for a mirrored table.
//!
//! The origin has accepted each row, so a constraint must not reject it for a reason that the origin did not have. It
//! may be `NOT VALID`, or depend on the session, the time or other rows. The applier keeps the valid constraints that
//! use only immutable built-in functions, and those on a merge column, whose merged value no node has checked.
#![allow(unsafe_code)]

use pgrx::{PgRelation, pg_sys};

use crate::logical::catalog::{merge_columns, row_filter};
use crate::pg::{compat, memory};

fn constraints(relation: &PgRelation) -> &[pg_sys::ConstrCheck] {
    // SAFETY: the array has as many members as the descriptor says.
    unsafe {
        match (*(*relation.as_ptr()).rd_att).constr.as_ref() {
            Some(all) if all.num_check > 0 => {
                core::slice::from_raw_parts(all.check, usize::from(all.num_check))
            }
            _ => &[],
        }
    }
}

/// For each CHECK constraint of the relation, whether it is evaluated.
pub(super) fn select(relation: &PgRelation) -> Vec<bool> {
    // SAFETY: a constraint has the text of an expression over the relation, which is its range table's first entry. The
    // texts are read before any catalog, since that could replace the descriptor.
    memory::with_temporary(|| unsafe {
        let parse =
            |check: &pg_sys::ConstrCheck| check.ccvalid.then(|| pg_sys::stringToNode(check.ccbin).cast());
        let expressions: Vec<Option<*mut pg_sys::Node>> = constraints(relation).iter().map(parse).collect();
        let merged = merge_columns::of(relation.as_ptr());
        let is_kept = |expression| {
            let expression = compat::executor::expand_virtual_columns(expression, relation.as_ptr());
            let mut used = core::ptr::null_mut();
            pg_sys::pull_varattnos(expression, 1, &mut used);
            let is_used = |number: i16| {
                pg_sys::bms_is_member(
                    i32::from(number) - pg_sys::FirstLowInvalidHeapAttributeNumber,
                    used,
                )
            };
            row_filter::is_self_contained(expression) || merged.iter().any(|column| is_used(column.number))
        };
        expressions
            .into_iter()
            .map(|expression| expression.is_some_and(is_kept))
            .collect()
    })
}

/// Whether all CHECK constraints of a relation without merge columns are valid, and depend on the row alone.
pub(super) fn are_self_contained(relation: &PgRelation) -> bool {
    constraints(relation).is_empty() || select(relation).into_iter().all(|is_kept| is_kept)
}

/// Makes the executor evaluate only the constraints that [`select`] has chosen.
///
/// # Safety
/// As the table's owner; `result` is new, and the current memory context is that of `estate`.
pub(super) unsafe fn restrict(
    result: *mut pg_sys::ResultRelInfo,
    estate: *mut pg_sys::EState,
    kept: &[bool],
) {
    // SAFETY: the array has a member for each constraint, and lives as long as the executor state.
    unsafe {
        let relation = PgRelation::from_pg((*result).ri_RelationDesc);
        let all = constraints(&relation);
        if all.len() != kept.len() || kept.iter().all(|is_kept| *is_kept) {
            return;
        }
        let parse = |(check, is_kept): (&pg_sys::ConstrCheck, &bool)| {
            is_kept.then(|| pg_sys::stringToNode(check.ccbin))
        };
        let expressions: Vec<_> = all.iter().zip(kept).map(parse).collect();
        let compiled: *mut *mut pg_sys::ExprState = pg_sys::palloc0(kept.len() * size_of::<usize>()).cast();
        // Planning may run a function that reads.
        pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        for (index, expression) in expressions.into_iter().enumerate() {
            if let Some(expression) = expression {
                let expression =
                    compat::executor::expand_virtual_columns(expression.cast(), relation.as_ptr());
                *compiled.add(index) = pg_sys::ExecPrepareExpr(expression.cast(), estate);
            }
        }
        pg_sys::PopActiveSnapshot();
        compat::executor::set_checks(result, compiled);
    }
}
