//! Merge rules, resolvers and the quarantine.
#![allow(unsafe_code)]

use pgrx::pg_extern;
use pgrx::pg_sys::Oid;

use super::arguments::{nonempty, optional, required, text};
use crate::logical::apply::quarantine::commands;
use crate::logical::conflict_rules as rules;
use crate::pg::error::or_raise;
use crate::pg::text::{Name, Text};

#[pg_extern(sql = false)]
fn column_set_merge(relation: Option<Oid>, column_name: Option<Name>, rule: Option<Text>) {
    or_raise(rules::column_set_merge(
        required("relation", relation),
        &nonempty("column_name", column_name),
        &text("rule", rule),
    ));
}

#[pg_extern(sql = false)]
fn table_set_conflict(relation: Option<Oid>, conflict_type: Option<Text>, resolver: Option<Text>) {
    or_raise(rules::table_set_conflict(
        required("relation", relation),
        &text("conflict_type", conflict_type),
        optional(resolver),
    ));
}

#[pg_extern(sql = false)]
fn check_merge_rules(relation: Option<Oid>) {
    or_raise(rules::check_merge_rules(relation));
}

/// The first script needs this symbol. Its event trigger asks whether a rewrite keeps row versions. It always does,
/// or is rejected.
#[pg_extern(sql = false)]
fn note_rewrite(_relation: Oid) -> bool {
    true
}

table_function! {
    fn exception_retry(exception_id: Option<i64>) {
        for retried in or_raise(commands::exception_retry(exception_id));
        yield {
            exception_id: i64 = retried.exception_id,
            ok: bool = retried.ok,
            message: Text = Text(retried.message),
        }
    }
}

#[pg_extern(sql = false)]
fn exception_discard(exception_id: Option<i64>) -> bool {
    or_raise(commands::exception_discard(required(
        "exception_id",
        exception_id,
    )))
}
