//! Row filters: boolean expressions over the columns of one table.
//!
//! A filter is kept as text and parsed against the table at hand, by its columns' names: a partition may have them in
//! another order than the root whose filter it follows. What may stand in it is what PostgreSQL allows in the WHERE
//! of a publication: columns, constants, built-in types, operators and collations, and immutable built-in functions.
//! So it means the same in every session, and needs no catalog that decoding cannot read. The catalog stores the
//! deparsed expression, not the user's text, under the settings that it is read with, so constants are stable.
#![allow(unsafe_code)]

mod evaluator;
pub(crate) mod sql;

use std::ffi::{CStr, CString, c_void};

use pgrx::pg_sys::{self, errcodes::PgSqlErrorCode as Code};
use pgrx::prelude::*;

use crate::pg::bgworker::Caught;
use crate::pg::error::{Report, SqlResult, catch_as_report};
use crate::pg::scope::{self, Scope};
use crate::pg::{compat, datum, search_path, server};
use evaluator::Evaluator;

/// The operation that a filter is evaluated for, as an index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Insert,
    Update,
    Delete,
}

/// The result of filtering a change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FilterResult {
    Drop,
    Send,
    /// An update that brings a row into the filter.
    SendAsInsert,
    /// An update that takes a row out of it.
    SendAsDelete,
}

/// The compiled filters of one table.
pub(crate) struct RowFilter {
    evaluator: Evaluator,
    /// The texts of its conditions.
    texts: Vec<CString>,
    /// Per action the conditions of which one must hold; None: every row passes.
    wanted: [Option<Vec<usize>>; 3],
}

impl RowFilter {
    /// Prepares filters for a table. Per action (insert, update, delete) one of the given texts must hold; None: every
    /// row passes. A text that cannot be parsed holds for no row.
    ///
    /// # Safety
    /// `relation` is open, in a transaction.
    pub(crate) unsafe fn prepare(
        relation: pg_sys::Relation,
        texts: [Option<Vec<CString>>; 3],
    ) -> Option<RowFilter> {
        if texts.iter().all(Option::is_none) {
            return None;
        }
        let mut known: Vec<CString> = Vec::new();
        let mut position_of = |text| {
            known.iter().position(|other| *other == text).unwrap_or_else(|| {
                known.push(text);
                known.len() - 1
            })
        };
        let wanted = texts.map(|texts| texts.map(|texts| texts.into_iter().map(&mut position_of).collect()));
        Some(RowFilter {
            // SAFETY: the relation is open, in a transaction.
            evaluator: unsafe { compile(relation, &known) },
            texts: known,
            wanted,
        })
    }

    /// Tries again to compile what could not be. The function or collation that it lacked may be back, and that invalidates no
    /// table.
    ///
    /// # Safety
    /// `relation` is the filter's table, and open, in a transaction.
    pub(crate) unsafe fn revalidate(&mut self, relation: pg_sys::Relation) {
        if !self.evaluator.is_complete() {
            // SAFETY: the relation is open, in a transaction.
            self.evaluator = unsafe { compile(relation, &self.texts) };
        }
    }

    /// The last error that a condition has raised since the previous call. It counted as false.
    pub(crate) fn take_error(&self) -> Option<Caught> {
        self.evaluator.take_error()
    }

    /// Filters a change. An update without an old row did not change the key columns, and therefore no column that the
    /// filter reads.
    ///
    /// # Safety
    /// The rows belong to the table and have the descriptor `desc`; what evaluation allocates stays in the current
    /// memory context.
    pub(crate) unsafe fn evaluate(
        &self,
        action: Action,
        desc: pg_sys::TupleDesc,
        old: pg_sys::HeapTuple,
        new: pg_sys::HeapTuple,
    ) -> FilterResult {
        let Some(conditions) = &self.wanted[action as usize] else {
            return FilterResult::Send;
        };
        let send = |passes| {
            if passes {
                FilterResult::Send
            } else {
                FilterResult::Drop
            }
        };
        let none = core::ptr::null_mut();
        // SAFETY: the conditions were compiled for the descriptor of these rows.
        unsafe {
            match action {
                Action::Insert => send(self.passes(conditions, desc, new, none)),
                Action::Delete => send(!old.is_null() && self.passes(conditions, desc, old, none)),
                Action::Update if old.is_null() => send(self.passes(conditions, desc, new, none)),
                Action::Update => match (
                    self.passes(conditions, desc, old, none),
                    self.passes(conditions, desc, new, old),
                ) {
                    (true, true) => FilterResult::Send,
                    (true, false) => FilterResult::SendAsDelete,
                    (false, true) => FilterResult::SendAsInsert,
                    (false, false) => FilterResult::Drop,
                },
            }
        }
    }

    /// Whether one of the conditions holds for a row; out-of-line values that an update left alone are taken from the
    /// old row.
    ///
    /// # Safety
    /// As [`Self::evaluate`].
    unsafe fn passes(
        &self,
        conditions: &[usize],
        desc: pg_sys::TupleDesc,
        row: pg_sys::HeapTuple,
        old: pg_sys::HeapTuple,
    ) -> bool {
        // SAFETY: the slot has the same columns as the descriptor: the filter is rebuilt when the table changes.
        unsafe {
            self.evaluator.store(|values, nulls| {
                pg_sys::heap_deform_tuple(row, desc, values, nulls);
                if !old.is_null() {
                    datum::complete_from(desc, values, nulls, old);
                }
            });
            conditions.iter().any(|index| self.evaluator.holds(*index))
        }
    }
}

/// # Safety
/// `relation` is open, in a transaction.
unsafe fn compile(relation: pg_sys::Relation, texts: &[CString]) -> Evaluator {
    // SAFETY: the caller's promise; the conditions are parsed against the evaluator's table.
    unsafe {
        let mut evaluator = Evaluator::new(relation);
        for text in texts {
            evaluator.add(|| search_path::with_fixed(|| parse(relation, text)).expression);
        }
        evaluator
    }
}

/// The canonical text in which a filter is stored. Its constants keep the values that they have in this session,
/// whatever TimeZone or DateStyle other sessions use.
pub(crate) fn canonical_text(relation: pg_sys::Oid, text: &str) -> SqlResult<String> {
    examine(relation, text, |relation, source| {
        // SAFETY: the relation is open, and the only one that the condition names; the text is nul-terminated.
        unsafe {
            let condition = parse(relation, source).expression;
            let context = pg_sys::deparse_context_for(c"row_filter".as_ptr(), (*relation).rd_id);
            let written =
                with_canonical_settings(|| pg_sys::deparse_expression(condition, context, false, false));
            datum::identifier(written)
        }
    })
}

/// Checks a stored filter against a table, and returns the columns that it reads.
pub(crate) fn check(relation: pg_sys::Oid, text: &str) -> SqlResult<Vec<String>> {
    examine(relation, text, |relation, source| {
        // SAFETY: the relation is open, and has the columns that the parser found in it.
        unsafe {
            let parsed = with_canonical_settings(|| parse(relation, source));
            let name = |index: &usize| {
                let attribute = compat::attribute((*relation).rd_att, *index);
                datum::identifier(attribute.attname.data.as_ptr())
            };
            parsed.columns.iter().map(name).collect()
        }
    })
}

/// Runs `work` under the settings with which filters are deparsed and parsed again.
fn with_canonical_settings<R>(work: impl FnOnce() -> R) -> R {
    server::with_canonical(|| search_path::with_fixed(work))
}

/// Opens the table and runs `work` on it and the filter's text. An error that `work` raises is reported as an invalid
/// filter.
fn examine<T>(
    relation: pg_sys::Oid,
    text: &str,
    work: impl FnOnce(pg_sys::Relation, &CStr) -> T,
) -> SqlResult<T> {
    const HINT: &str =
        "Write a condition on the table's own columns, as after WHERE: 'region = ''eu'' AND amount > 0'.";
    let invalid = |code, detail: String| {
        Report::new(code, format!("invalid row_filter \"{text}\""))
            .detail(detail)
            .hint(HINT)
    };
    let Ok(source) = crate::pg::encoding::c_string(text) else {
        return Err(invalid(
            Code::ERRCODE_INVALID_PARAMETER_VALUE,
            "It contains a zero byte.".to_owned(),
        ));
    };
    if text.trim().is_empty() {
        return Err(invalid(
            Code::ERRCODE_INVALID_PARAMETER_VALUE,
            "It is empty.".to_owned(),
        ));
    }
    catch_as_report(invalid, || {
        // SAFETY: the relation is opened and closed here; it exists, or this raises.
        unsafe {
            let relation = pg_sys::relation_open(relation, pg_sys::AccessShareLock as i32);
            // The parser checks the domains within a constant, before the filter is refused for their type.
            let result = if scope::is_raised() {
                Scope::of_role((*(*relation).rd_rel).relowner).run(|| work(relation, &source))
            } else {
                work(relation, &source)
            };
            pg_sys::relation_close(relation, pg_sys::NoLock as i32);
            result
        }
    })
}

struct Parsed {
    expression: *mut pg_sys::Node,
    /// Indexes of the columns that occur in it, from 0.
    columns: Vec<usize>,
}

/// The state of the parser's column hook.
struct Names {
    desc: pg_sys::TupleDesc,
    columns: Vec<usize>,
}

fn reject(code: Code, message: impl Into<String>) -> ! {
    Report::new(code, message).raise()
}

/// # Safety
/// `relation` is open, in a transaction; the result is allocated in the current memory context.
unsafe fn parse(relation: pg_sys::Relation, text: &CStr) -> Parsed {
    // SAFETY: the server's own parser; the nodes it returns have the types that its grammar gives them.
    unsafe {
        let statements = pg_sys::raw_parser(text.as_ptr(), pg_sys::RawParseMode::RAW_PARSE_PLPGSQL_EXPR);
        let Some(condition) = sole_expression(statements) else {
            reject(Code::ERRCODE_SYNTAX_ERROR, "it is not a single expression");
        };
        let mut names = Names {
            desc: (*relation).rd_att,
            columns: Vec::new(),
        };
        let state = pg_sys::make_parsestate(core::ptr::null_mut());
        (*state).p_sourcetext = text.as_ptr();
        (*state).p_pre_columnref_hook = Some(column);
        (*state).p_ref_hook_state = (&raw mut names).cast();
        let condition = pg_sys::transformExpr(state, condition, pg_sys::ParseExprKind::EXPR_KIND_WHERE);
        let condition = pg_sys::coerce_to_boolean(state, condition, c"row_filter".as_ptr());
        pg_sys::assign_expr_collations(state, condition);
        let has_query = (*state).p_hasSubLinks;
        pg_sys::free_parsestate(state);
        if has_query {
            reject(Code::ERRCODE_FEATURE_NOT_SUPPORTED, "it contains a subquery");
        }
        let mut problem: Option<&'static str> = None;
        check_node(condition, (&raw mut problem).cast());
        if let Some(problem) = problem {
            reject(Code::ERRCODE_FEATURE_NOT_SUPPORTED, problem);
        }
        Parsed {
            expression: condition,
            columns: names.columns,
        }
    }
}

/// The one expression that was written, if nothing else was.
///
/// # Safety
/// `statements` is what the raw parser returned.
unsafe fn sole_expression(statements: *mut pg_sys::List) -> Option<*mut pg_sys::Node> {
    // SAFETY: the node types are checked before the nodes are looked into.
    unsafe {
        if statements.is_null() || (*statements).length != 1 {
            return None;
        }
        let raw: *mut pg_sys::RawStmt = pg_sys::list_nth(statements, 0).cast();
        let select: *mut pg_sys::SelectStmt = (*raw).stmt.cast();
        if select.is_null() || (*select).type_ != pg_sys::NodeTag::T_SelectStmt {
            return None;
        }
        let select = &*select;
        let others = [
            select.distinctClause,
            select.fromClause,
            select.groupClause,
            select.windowClause,
            select.valuesLists,
            select.sortClause,
            select.lockingClause,
        ];
        let nodes = [
            select.whereClause,
            select.havingClause,
            select.limitOffset,
            select.limitCount,
        ];
        if select.op != pg_sys::SetOperation::SETOP_NONE
            || !select.withClause.is_null()
            || !select.intoClause.is_null()
            || others.iter().any(|list| !list.is_null())
            || nodes.iter().any(|node| !node.is_null())
            || select.targetList.is_null()
            || (*select.targetList).length != 1
        {
            return None;
        }
        let target: *mut pg_sys::ResTarget = pg_sys::list_nth(select.targetList, 0).cast();
        ((*target).name.is_null() && (*target).indirection.is_null()).then_some((*target).val)
    }
}

/// Resolves a column's name.
#[pg_guard]
unsafe extern "C-unwind" fn column(
    state: *mut pg_sys::ParseState,
    reference: *mut pg_sys::ColumnRef,
) -> *mut pg_sys::Node {
    // SAFETY: the hook's state is the one that `parse` set; fields are String nodes or a star.
    unsafe {
        let names = &mut *(*state).p_ref_hook_state.cast::<Names>();
        let fields = (*reference).fields;
        let count = (*fields).length;
        let text = |position| {
            let field: *mut pg_sys::Node = pg_sys::list_nth(fields, position).cast();
            ((*field).type_ == pg_sys::NodeTag::T_String)
                .then(|| (*field.cast::<pg_sys::String>()).sval.cast_const())
        };
        // A partition has another name than the table above it: columns are named alone.
        let (true, Some(name)) = (count == 1, text(0)) else {
            reject(
                Code::ERRCODE_INVALID_COLUMN_REFERENCE,
                "only unqualified column names are allowed",
            );
        };
        let name = CStr::from_ptr(name);
        let shown = datum::identifier(name.as_ptr());
        for index in 0..(*names.desc).natts as usize {
            let attribute = compat::attribute(names.desc, index);
            if attribute.attisdropped || CStr::from_ptr(attribute.attname.data.as_ptr()) != name {
                continue;
            }
            if attribute.attgenerated != 0 {
                reject(
                    Code::ERRCODE_FEATURE_NOT_SUPPORTED,
                    format!("column \"{shown}\" is generated"),
                );
            }
            if !names.columns.contains(&index) {
                names.columns.push(index);
            }
            let var = pg_sys::makeVar(
                1,
                attribute.attnum,
                attribute.atttypid,
                attribute.atttypmod,
                attribute.attcollation,
                0,
            );
            (*var).location = (*reference).location;
            return var.cast();
        }
        if !pg_sys::SystemAttributeByName(name.as_ptr()).is_null() {
            reject(
                Code::ERRCODE_INVALID_COLUMN_REFERENCE,
                format!("\"{shown}\" is a system column"),
            );
        }
        reject(
            Code::ERRCODE_UNDEFINED_COLUMN,
            format!("column \"{shown}\" does not exist"),
        );
    }
}

/// Whether an expression could be a filter, so that its value depends on nothing but the row.
///
/// # Safety
/// In a transaction; the expression has been analysed.
pub(crate) unsafe fn is_self_contained(expression: *mut pg_sys::Node) -> bool {
    let mut problem: Option<&'static str> = None;
    // SAFETY: the walker gets the kind of pointer that it writes to.
    !unsafe { check_node(expression, (&raw mut problem).cast()) }
}

/// Looks for what a filter may not contain, as check_simple_rowfilter_expr of PostgreSQL does; `problem` points to an
/// Option of what is wrong.
#[pg_guard]
unsafe extern "C-unwind" fn check_node(node: *mut pg_sys::Node, problem: *mut c_void) -> bool {
    use pg_sys::NodeTag as Tag;
    if node.is_null() {
        return false;
    }
    let user_defined = |oid: pg_sys::Oid| oid.to_u32() >= pg_sys::FirstNormalObjectId;
    // SAFETY: a node of an analysed expression.
    unsafe {
        let operator = match (*node).type_ {
            Tag::T_OpExpr | Tag::T_DistinctExpr | Tag::T_NullIfExpr => {
                Some((*node.cast::<pg_sys::OpExpr>()).opno)
            }
            Tag::T_ScalarArrayOpExpr => Some((*node.cast::<pg_sys::ScalarArrayOpExpr>()).opno),
            _ => None,
        };
        let found = match (*node).type_ {
            Tag::T_List => None,
            _ if operator.is_some_and(user_defined) => Some("it uses a user-defined operator"),
            Tag::T_Var
            | Tag::T_Const
            | Tag::T_FuncExpr
            | Tag::T_OpExpr
            | Tag::T_DistinctExpr
            | Tag::T_NullIfExpr
            | Tag::T_ScalarArrayOpExpr
            | Tag::T_BoolExpr
            | Tag::T_RelabelType
            | Tag::T_CollateExpr
            | Tag::T_CaseExpr
            | Tag::T_CaseTestExpr
            | Tag::T_ArrayExpr
            | Tag::T_RowExpr
            | Tag::T_CoalesceExpr
            | Tag::T_MinMaxExpr
            | Tag::T_XmlExpr
            | Tag::T_NullTest
            | Tag::T_BooleanTest => {
                if user_defined(pg_sys::exprType(node)) {
                    Some("it uses a user-defined type")
                } else if pg_sys::check_functions_in_node(
                    node,
                    Some(unstable_function),
                    core::ptr::null_mut(),
                ) {
                    Some("it uses a function that is user-defined or not immutable")
                } else if user_defined(pg_sys::exprCollation(node))
                    || user_defined(pg_sys::exprInputCollation(node))
                {
                    Some("it uses a user-defined collation")
                } else {
                    None
                }
            }
            _ => Some("it uses more than columns, constants, operators and immutable built-in functions"),
        };
        if found.is_some() {
            *problem.cast::<Option<&'static str>>() = found;
            return true;
        }
        pg_sys::expression_tree_walker(node, Some(check_node), problem)
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn unstable_function(function: pg_sys::Oid, _context: *mut c_void) -> bool {
    // SAFETY: a look-up of an existing function.
    unsafe {
        function.to_u32() >= pg_sys::FirstNormalObjectId
            || pg_sys::func_volatile(function) as u8 != pg_sys::PROVOLATILE_IMMUTABLE
    }
}
