//! Whether one plan fits all values of a statement's parameters: it gives the same messages as a plan for the values, and
//! reads about as few pages.
#![allow(unsafe_code)]

use std::hash::{Hash, Hasher};

use pg_ha_router_api::plan_policy::{ColumnStatistics, MAX_COST};
use pgrx::pg_sys::NodeTag::*;
use pgrx::pg_sys::SysCacheIdentifier::STATRELATTINH;
use pgrx::pg_sys::{self, Datum, List, Node, NodeTag, Oid, Plan, PlannedStmt};
use rustc_hash::FxHasher;

use super::key::place_of;
use super::staleness::{Dependencies, Object};
use crate::pg::function::{self, Function};
use crate::pg::query;
use crate::pg::redirect::{children, descendants};
use crate::pg::utility::members;

/// The nodes of a plan that read a table.
const SCANS: [NodeTag; 4] = [T_SeqScan, T_IndexScan, T_IndexOnlyScan, T_BitmapHeapScan];
const JOINS: [NodeTag; 3] = [T_NestLoop, T_MergeJoin, T_HashJoin];
/// The other nodes that a kept plan may have. None estimates its rows from a parameter, or has parts of an extension.
const OTHERS: [NodeTag; 16] = [
    T_Result,
    T_ModifyTable,
    T_BitmapIndexScan,
    T_ValuesScan,
    T_SubqueryScan,
    T_CteScan,
    T_Hash,
    T_Material,
    T_Memoize,
    T_Sort,
    T_IncrementalSort,
    T_Group,
    T_Agg,
    T_Unique,
    T_LockRows,
    T_Limit,
];

/// The nodes of a query that are no expressions.
const CLAUSES: [NodeTag; 6] = [
    T_List,
    T_TargetEntry,
    T_FromExpr,
    T_JoinExpr,
    T_OnConflictExpr,
    T_CaseWhen,
];
/// The planner computes the arguments of these whatever the values are.
const EAGER: [NodeTag; 3] = [T_FuncExpr, T_OpExpr, T_RelabelType];
/// An expression with one of these differs from row to row.
const OF_ROWS: [NodeTag; 6] = [T_Var, T_Query, T_SubLink, T_Aggref, T_WindowFunc, T_GroupingFunc];

/// `ANALYZE` samples this many rows for each unit of the statistics' target.
const ROWS_FOR_TARGET: f64 = 300.0;

/// All nodes of a plan, each before its inputs.
///
/// # Safety
/// The planner has made this plan.
unsafe fn nodes(plan: &PlannedStmt) -> Vec<*mut Plan> {
    let mut all = Vec::new();
    // SAFETY: the list holds plans or null. A node's tag gives its type.
    unsafe {
        let mut due = Vec::from_iter(members(plan.subplans).map(|it| it.cast()).chain([plan.planTree]));
        while let Some(next) = due.pop() {
            let Some(node) = next.as_ref() else { continue };
            due.extend([node.righttree, node.lefttree]);
            if node.type_ == T_SubqueryScan {
                due.push((*next.cast::<pg_sys::SubqueryScan>()).subplan);
            }
            all.push(next);
        }
    }
    all
}

/// The table that a node reads, if it is such a scan.
///
/// # Safety
/// The node is part of this plan.
unsafe fn table_of(plan: &PlannedStmt, node: *mut Plan) -> Option<Oid> {
    // SAFETY: a scan has the number of its entry in the range table.
    unsafe {
        let number = SCANS
            .contains(&(*node).type_)
            .then(|| (*node.cast::<pg_sys::Scan>()).scanrelid)?;
        Some((*pg_sys::list_nth(plan.rtable, number as i32 - 1).cast::<pg_sys::RangeTblEntry>()).relid)
    }
}

/// # Safety
/// The planner has made this plan.
pub(super) unsafe fn scanned_tables(plan: &PlannedStmt) -> Vec<Oid> {
    // SAFETY: the caller's promise.
    unsafe { Vec::from_iter(nodes(plan).into_iter().filter_map(|node| table_of(plan, node))) }
}

/// A digest of a plan's nodes, tables and indexes. None if no such plan is kept. A plan with partitions or children is not,
/// since it would lock and read those that the values rule out.
///
/// # Safety
/// The planner has made this plan.
pub(super) unsafe fn shape(plan: &PlannedStmt) -> Option<u64> {
    let mut digest = FxHasher::default();
    // SAFETY: the range table holds entries. A node's tag gives its type.
    unsafe {
        let mut entries = members(plan.rtable).map(|entry| &*entry.cast::<pg_sys::RangeTblEntry>());
        if entries.any(|entry| {
            entry.inh && entry.rtekind == pg_sys::RTEKind::RTE_RELATION || entry.relkind as u8 == b'f'
        }) || plan.commandType == pg_sys::CmdType::CMD_MERGE
            || plan.transientPlan
            || plan.parallelModeNeeded
            || plan.planTree.as_ref()?.total_cost > MAX_COST
        {
            return None;
        }
        for node in nodes(plan) {
            let tag = (*node).type_;
            let detail = match tag {
                T_IndexScan => (*node.cast::<pg_sys::IndexScan>()).indexid.to_u32(),
                T_IndexOnlyScan => (*node.cast::<pg_sys::IndexOnlyScan>()).indexid.to_u32(),
                T_BitmapIndexScan => (*node.cast::<pg_sys::BitmapIndexScan>()).indexid.to_u32(),
                T_Agg => (*node.cast::<pg_sys::Agg>()).aggstrategy,
                // A condition that holds for no row hides the expressions behind it.
                T_Result if !(*node.cast::<pg_sys::Result>()).resconstantqual.is_null() => return None,
                _ if SCANS.contains(&tag) || JOINS.contains(&tag) || OTHERS.contains(&tag) => 0,
                _ => return None,
            };
            (tag as u32, table_of(plan, node), detail).hash(&mut digest);
        }
    }
    Some(digest.finish())
}

/// The lists of conditions of a node.
///
/// # Safety
/// The node is part of a plan that has a [`shape`].
unsafe fn conditions(node: *mut Plan) -> [*mut List; 3] {
    // SAFETY: a node's tag gives its type.
    unsafe {
        let own = match (*node).type_ {
            T_IndexScan => (*node.cast::<pg_sys::IndexScan>()).indexqualorig,
            T_IndexOnlyScan => (*node.cast::<pg_sys::IndexOnlyScan>()).indexqual,
            T_BitmapHeapScan => (*node.cast::<pg_sys::BitmapHeapScan>()).bitmapqualorig,
            T_MergeJoin => (*node.cast::<pg_sys::MergeJoin>()).mergeclauses,
            T_HashJoin => (*node.cast::<pg_sys::HashJoin>()).hashclauses,
            _ => std::ptr::null_mut(),
        };
        let of_join = JOINS
            .contains(&(*node).type_)
            .then(|| (*node.cast::<pg_sys::Join>()).joinqual);
        [(*node).qual, own, of_join.unwrap_or_default()]
    }
}

/// The places of the parameters in a plan's conditions. None unless each condition whose value differs from use to use,
/// by a parameter or a stable function, is the equality of an even column.
///
/// # Safety
/// The plan has a [`shape`], and its tables are locked.
pub(super) unsafe fn compared_parameters(
    plan: &PlannedStmt,
    dependencies: &mut Dependencies,
) -> Option<Vec<usize>> {
    let mut compared = Vec::new();
    // SAFETY: the caller's promise. The lists hold expressions.
    unsafe {
        for node in nodes(plan) {
            let all = conditions(node).into_iter().flat_map(|list| members(list));
            for condition in all.map(|condition| condition.cast::<Node>()) {
                let places = Vec::from_iter(descendants(condition).into_iter().filter_map(|it| place_of(it)));
                if places.is_empty() && !pg_sys::contain_mutable_functions(condition) {
                    continue;
                }
                let table = table_of(plan, node)?;
                is_even(table, equal_column(node, condition)?, dependencies).then_some(())?;
                compared.extend(places);
            }
        }
    }
    Some(compared)
}

/// # Safety
/// The node is an expression.
unsafe fn without_relabeling(mut node: *mut Node) -> *mut Node {
    // SAFETY: a node's tag gives its type.
    unsafe {
        while (*node).type_ == T_RelabelType {
            node = (*node.cast::<pg_sys::RelabelType>()).arg.cast();
        }
    }
    node
}

/// The number of the table's column, if a scan's condition is its equality with a value.
///
/// # Safety
/// The condition is one of this scan's.
unsafe fn equal_column(scan: *mut Plan, condition: *mut Node) -> Option<i16> {
    // SAFETY: a node's tag gives its type. The columns of an index-only scan are those of its index.
    unsafe {
        let operator = ((*condition).type_ == T_OpExpr).then(|| &*condition.cast::<pg_sys::OpExpr>())?;
        let sides = Vec::from_iter(members(operator.args).map(|side| without_relabeling(side.cast())));
        let (columns, values): (Vec<_>, Vec<_>) = sides.into_iter().partition(|side| (**side).type_ == T_Var);
        let (&[mut column], &[value]) = (columns.as_slice(), values.as_slice()) else {
            return None;
        };
        if pg_sys::get_oprrest(operator.opno).to_u32() != pg_sys::F_EQSEL || pg_sys::contain_var_clause(value)
        {
            return None;
        }
        if (*scan).type_ == T_IndexOnlyScan {
            let place = i32::from((*column.cast::<pg_sys::Var>()).varattno) - 1;
            let entry = pg_sys::list_nth((*scan.cast::<pg_sys::IndexOnlyScan>()).indextlist, place);
            column = (*entry.cast::<pg_sys::TargetEntry>()).expr.cast();
        }
        ((*column).type_ == T_Var).then(|| (*column.cast::<pg_sys::Var>()).varattno)
    }
}

/// Whether the planner expects about as many rows for each value of a column. Without statistics it is not known, and
/// extended ones can make the estimate depend on other columns' values.
///
/// # Safety
/// The table is locked.
unsafe fn is_even(table: Oid, column: i16, dependencies: &mut Dependencies) -> bool {
    let cache = STATRELATTINH as i32;
    let key: [Datum; 3] = [table.into(), column.into(), false.into()];
    // SAFETY: the cache has these three keys, and its row begins with this struct. The slot is empty if there is no list.
    unsafe {
        let hash = pg_sys::GetSysCacheHashValue(cache as _, key[0], key[1], key[2], Datum::null());
        dependencies.add(Object::Row(cache, hash));
        let relation = pg_sys::RelationIdGetRelation(table);
        let has_extended = !pg_sys::RelationGetStatExtList(relation).is_null();
        let rows = f64::from((*(*relation).rd_rel).reltuples);
        pg_sys::RelationClose(relation);
        let row = pg_sys::SearchSysCache3(cache as _, key[0], key[1], key[2]);
        if row.is_null() {
            return false;
        }
        let form = &*(*row)
            .t_data
            .byte_add((*(*row).t_data).t_hoff.into())
            .cast::<pg_sys::FormData_pg_statistic>();
        let mut slot = pg_sys::AttStatsSlot::default();
        let kind = pg_sys::STATISTIC_KIND_MCV as i32;
        pg_sys::get_attstatsslot(
            &raw mut slot,
            row,
            kind,
            Oid::INVALID,
            pg_sys::ATTSTATSSLOT_NUMBERS as i32,
        );
        let distinct = f64::from(form.stadistinct);
        let statistics = ColumnStatistics {
            distinct: if distinct < 0.0 {
                -distinct * rows
            } else {
                distinct
            },
            null_part: f64::from(form.stanullfrac),
            sampled: rows.min(ROWS_FOR_TARGET * f64::from(pg_sys::default_statistics_target)),
            common: slot.numbers.as_ref().map_or(&[], |_| {
                std::slice::from_raw_parts(slot.numbers, slot.nnumbers as usize)
            }),
        };
        let is_even = !has_extended && statistics.is_even();
        pg_sys::free_attstatsslot(&raw mut slot);
        pg_sys::ReleaseSysCache(row);
        is_even
    }
}

/// Whether planning runs and reads none of a user's code. It would inline a function in SQL by the session's settings, and
/// call an immutable one, which may read them too.
///
/// # Safety
/// In a transaction; the query has been rewritten.
pub(super) unsafe fn has_stable_meaning(query: *mut pg_sys::Query) -> bool {
    // SAFETY: the caller's promise; each of the functions exists.
    unsafe {
        query::functions(query).into_iter().all(|oid| {
            function::is_built_in(oid)
                || Function::find(oid).is_some_and(|found| {
                    found.is_in_c() || !found.may_be_inlined() && pg_sys::func_volatile(oid) as u8 != b'i'
                })
        })
    }
}

/// The expressions that the planner would compute from the parameters, in its order. Each may raise an error, although the
/// statement finds no row. None if whether it computes one depends on the values, or if a subquery has a parameter as its
/// `LIMIT`.
///
/// # Safety
/// The query has been rewritten.
pub(super) unsafe fn computed_expressions(query: *mut pg_sys::Query) -> Option<Vec<*mut Node>> {
    let mut found = Vec::new();
    // SAFETY: the caller's promise. A node's tag gives its type.
    unsafe {
        let has_parameter = |node| descendants(node).into_iter().any(|it| place_of(it).is_some());
        let mut due = Vec::from_iter(children(query.cast()).into_iter().rev().map(|node| (node, true)));
        while let Some((node, is_certain)) = due.pop() {
            let tag = (*node).type_;
            if place_of(without_relabeling(node)).is_some() || !has_parameter(node) {
                continue;
            }
            if !CLAUSES.contains(&tag) && !descendants(node).iter().any(|it| OF_ROWS.contains(&(**it).type_))
            {
                found.push(is_certain.then_some(node)?);
                continue;
            }
            if tag == T_Query {
                let inner = &*node.cast::<pg_sys::Query>();
                (![inner.limitCount, inner.limitOffset]
                    .into_iter()
                    .any(has_parameter))
                .then_some(())?;
            }
            let is_and = tag == T_BoolExpr
                && (*node.cast::<pg_sys::BoolExpr>()).boolop == pg_sys::BoolExprType::AND_EXPR;
            let is_certain = is_certain && (is_and || CLAUSES.contains(&tag) || EAGER.contains(&tag));
            due.extend(children(node).into_iter().rev().map(|child| (child, is_certain)));
        }
    }
    Some(found)
}
