//! Row filters in SQL statements: copies, comparisons and deletes must select the rows that the stream sends.
//!
//! A filter that raises an error rejects its row, which SQL cannot express. So a filter that may raise is evaluated by
//! `ha.filter_accepts()`. All others stay as they are, and can use an index.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pg_ha_model::sql::{quote_identifier, quote_literal};
use pgrx::pg_guard;
use pgrx::pg_sys::{self, NodeTag, Oid};

use super::{Evaluator, examine, parse, with_canonical_settings};
use crate::pg::bgworker::Caught;
use crate::pg::error::SqlResult;
use crate::pg::{compat, datum, subxact};

/// The OID of `ha.filter_accepts()`, if the database has it. In a transaction.
pub(crate) fn function() -> Option<Oid> {
    let types = [pg_sys::OIDOID, pg_sys::TEXTOID, pg_sys::RECORDOID];
    // SAFETY: catalog lookups by a name, a vector of argument types and a schema, which need no privilege.
    let oid = unsafe {
        pg_sys::GetSysCacheOid(
            pg_sys::SysCacheIdentifier::PROCNAMEARGSNSP as _,
            pg_sys::Anum_pg_proc_oid as i16,
            c"filter_accepts".as_ptr().into(),
            pg_sys::buildoidvector(types.as_ptr(), types.len() as i32).into(),
            pg_sys::get_namespace_oid(c"ha".as_ptr(), true).into(),
            0.into(),
        )
    };
    (oid != pg_sys::InvalidOid).then_some(oid)
}

/// A stored filter as a condition that raises no error, for the table or any other with its columns. A filter that is not
/// valid is returned as it is, so that the statement fails.
pub(crate) fn condition(table: Oid, filter: &str) -> String {
    // The rollback releases the table's lock.
    let examined = subxact::run_and_roll_back(|| columns_if_it_may_raise(table, filter));
    let Some(columns) = examined.ok().flatten() else {
        return filter.to_owned();
    };
    format!(
        "ha.filter_accepts('{}'::pg_catalog.oid, {}::pg_catalog.text, ROW({}))",
        table.to_u32(),
        quote_literal(filter),
        columns.join(", ")
    )
}

/// The quoted names of the columns that a filter reads. None if the filter cannot raise an error, or is not valid.
fn columns_if_it_may_raise(table: Oid, filter: &str) -> Option<Vec<String>> {
    let examined = examine(table, filter, |relation, source| {
        // SAFETY: the relation is open, and has the columns that the parser found in it.
        unsafe {
            let parsed = with_canonical_settings(|| parse(relation, source));
            if !may_raise(parsed.expression, std::ptr::null_mut()) {
                return None;
            }
            let mut names = Vec::new();
            for index in &parsed.columns {
                let attribute = compat::attribute((*relation).rd_att, *index);
                names.push(quote_identifier(&datum::identifier(
                    attribute.attname.data.as_ptr(),
                )));
            }
            Some(names)
        }
    });
    examined.ok().flatten()
}

/// Whether a filter may raise an error for some row. A leakproof function does not, as that would reveal its arguments.
#[pg_guard]
unsafe extern "C-unwind" fn may_raise(node: *mut pg_sys::Node, context: *mut c_void) -> bool {
    // SAFETY: null or a node of an analysed expression, whose tag gives its type.
    unsafe {
        match node.as_ref().map(|node| node.type_) {
            None => false,
            Some(NodeTag::T_XmlExpr | NodeTag::T_MinMaxExpr) => true,
            Some(NodeTag::T_ArrayExpr) if (*node.cast::<pg_sys::ArrayExpr>()).multidims => true,
            Some(_) => {
                pg_sys::check_functions_in_node(node, Some(may_leak), context)
                    || pg_sys::expression_tree_walker(node, Some(may_raise), context)
            }
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn may_leak(function: Oid, _context: *mut c_void) -> bool {
    // SAFETY: a lookup of an existing function.
    unsafe { !pg_sys::get_func_leakproof(function) }
}

/// The state of one call of `ha.filter_accepts()` in a statement.
pub(crate) struct Call {
    table: Oid,
    filter: String,
    evaluator: Evaluator,
    /// The table's columns that the record has, in its order, with their types.
    columns: Vec<(usize, Oid)>,
}

impl Call {
    pub(crate) fn prepare(table: Oid, filter: &str) -> SqlResult<Call> {
        examine(table, filter, |relation, source| {
            // SAFETY: the relation is open, and has the columns that the parser found in it.
            unsafe {
                let parsed = with_canonical_settings(|| parse(relation, source));
                let mut evaluator = Evaluator::new(relation);
                evaluator.add(|| parsed.expression);
                let with_type =
                    |index: &usize| (*index, compat::attribute((*relation).rd_att, *index).atttypid);
                Call {
                    table,
                    filter: filter.to_owned(),
                    evaluator,
                    columns: parsed.columns.iter().map(with_type).collect(),
                }
            }
        })
    }

    pub(crate) fn is_for(&self, table: Oid, filter: &str) -> bool {
        self.table == table && self.filter == filter
    }

    /// Whether the filter accepts a row, and the error if it has raised one.
    ///
    /// # Safety
    /// `record` is a composite value.
    pub(crate) unsafe fn evaluate(&self, record: pg_sys::Datum) -> SqlResult<(bool, Option<Caught>)> {
        // SAFETY: the record's header names its descriptor. Its fields have the types of the slot's columns that they go to.
        unsafe {
            let header: pg_sys::HeapTupleHeader = pg_sys::pg_detoast_datum(record.cast_mut_ptr()).cast();
            let kind = (*header).t_choice.t_datum;
            let desc = pg_sys::lookup_rowtype_tupdesc_copy(kind.datum_typeid, kind.datum_typmod);
            let types = (0..(*desc).natts as usize).map(|index| compat::attribute(desc, index).atttypid);
            if !types.eq(self.columns.iter().map(|column| column.1)) {
                return Err(report!(ERRCODE_DATATYPE_MISMATCH, "record does not match the row filter")
                .detail("It must have the columns that the filter reads, in the order of their first use.")
                .hint("Use the call that ha.filter_condition() returns."));
            }
            let mut tuple = pg_sys::HeapTupleData {
                t_len: pg_sys::VARSIZE_ANY!(header.cast::<pg_sys::varlena>()).get() as u32,
                t_data: header,
                ..Default::default()
            };
            self.evaluator.store(|values, nulls| {
                for (number, (index, _)) in (1..).zip(&self.columns) {
                    *values.add(*index) =
                        pg_sys::heap_getattr(&raw mut tuple, number, desc, &mut *nulls.add(*index));
                }
            });
            Ok((self.evaluator.holds(0), self.evaluator.take_error()))
        }
    }
}
