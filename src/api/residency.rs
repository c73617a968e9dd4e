//! Data residency.
#![allow(unsafe_code)]

use pgrx::pg_sys::{FunctionCallInfo, Oid};
use pgrx::{PgMemoryContexts, pg_extern};

use super::arguments::{names, nonempty, optional, required, text};
use crate::logical::catalog::residency as rules;
use crate::logical::catalog::row_filter::sql;
use crate::logical::join::private_rows;
use crate::logical::output::copy_guard;
use crate::logical::output::failures::FilterReporter;
use crate::logical::residency;
use crate::migration::scripts;
use crate::pg::error::or_raise;
use crate::pg::relation;
use crate::pg::text::{Name, Text, TextArray};

#[pg_extern(sql = false)]
fn table_set_residency(
    relation: Option<Oid>,
    level: Option<Text>,
    row_filter: Option<Text>,
    columns: Option<TextArray>,
) {
    or_raise(residency::set_for_table(
        required("relation", relation),
        &text("residency", level),
        optional(row_filter),
        columns.map(|columns| names("columns", Some(columns))),
    ));
}

#[pg_extern(sql = false)]
fn schema_set_residency(schema: Option<Oid>, level: Option<Text>) {
    or_raise(residency::set_for_schema(
        required("schema", schema),
        &text("residency", level),
    ));
}

#[pg_extern(sql = false)]
fn restore_rule(
    relation: Option<Oid>,
    is_local: Option<bool>,
    row_filter: Option<Text>,
    columns: Option<TextArray>,
) {
    let share = rules::Share {
        is_local: required("is_local", is_local),
        row_filter: optional(row_filter),
        columns: columns.map(|columns| names("columns", Some(columns))),
    };
    or_raise(residency::restore::row(required("relation", relation), share));
}

#[pg_extern(sql = false)]
fn synchronize_labels() {
    or_raise(scripts::run_or_defer(residency::labels::synchronize));
}

fn stores_rows(table: &Oid) -> bool {
    matches!(relation::kind(*table), 'r' | 'p' | 'm')
}

#[pg_extern(sql = false)]
fn residency_of(table: Option<Oid>, with_sets: Option<bool>) -> Option<Text> {
    let basis: rules::Basis = if with_sets? {
        rules::declared
    } else {
        rules::by_rule
    };
    Some(Text(rules::summary(table.filter(stores_rows)?, basis).to_owned()))
}

#[pg_extern(sql = false)]
fn residency_text(table: Option<Oid>) -> Option<Text> {
    Some(Text(rules::declared(table.filter(stores_rows)?).to_string()))
}

#[pg_extern(sql = false)]
fn residency_parts(table: Option<Oid>, subscriber: Option<i32>) -> Option<Text> {
    let parts = rules::parts(table.filter(stores_rows)?, rules::basis_towards(subscriber?));
    parts
        .iter()
        .any(|part| !part.share.is_whole())
        .then(|| Text(serde_json::json!(parts).to_string()))
}

#[pg_extern(sql = false)]
fn residency_condition(table: Option<Oid>, subscriber: Option<i32>) -> Option<Text> {
    let parts = rules::parts(table.filter(stores_rows)?, rules::basis_towards(subscriber?));
    rules::condition(&parts).map(Text)
}

#[pg_extern(sql = false)]
fn filter_condition(table: Option<Oid>, filter: Option<Text>) -> Option<Text> {
    Some(Text(sql::condition(table.filter(stores_rows)?, &filter?.0)))
}

#[pg_extern(sql = false)]
fn filter_accepts(table: Option<Oid>, filter: Option<Text>, call: FunctionCallInfo) -> Option<bool> {
    let (table, filter) = (table?, filter?.0);
    // SAFETY: only this function sets `fn_extra`, to a value that lives as long as the call's memory context. Its third
    // argument is declared as a record.
    unsafe {
        let info = &mut *(*call).flinfo;
        if info.fn_extra.is_null() {
            let mut memory = PgMemoryContexts::For(info.fn_mcxt);
            info.fn_extra = memory
                .leak_and_drop_on_delete(None::<(sql::Call, FilterReporter)>)
                .cast();
        }
        let state = &mut *info.fn_extra.cast::<Option<(sql::Call, FilterReporter)>>();
        state.take_if(|(prepared, _)| !prepared.is_for(table, &filter));
        let (prepared, reporter) = state.get_or_insert_with(|| {
            (
                or_raise(sql::Call::prepare(table, &filter)),
                FilterReporter::default(),
            )
        });
        let (accepts, error) = or_raise(prepared.evaluate(pgrx::pg_getarg(call, 2)?));
        // Any role may call this function, with any filter.
        if let Some(error) = error.filter(|_| copy_guard::is_copy_session()) {
            reporter.report(table, error);
        }
        Some(accepts)
    }
}

#[pg_extern(sql = false)]
fn share_private_rows(node_name: Option<Name>, dry_run: Option<bool>) -> bool {
    or_raise(private_rows::share(
        &nonempty("node_name", node_name),
        required("dry_run", dry_run),
    ))
}
