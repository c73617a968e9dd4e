//! Comparing and repairing tables.
#![allow(unsafe_code)]

use pgrx::itemptr::item_pointer_get_both;
use pgrx::iter::SetOfIterator;
use pgrx::pg_extern;
use pgrx::pg_sys::ItemPointerData;
use pgrx::pg_sys::Oid;

use super::arguments::{optional, required, text};
use crate::logical::compare;
use crate::pg::error::or_raise;
use crate::pg::text::{Json, Name, Text, TextArray};

table_function! {
    fn compare_tables(relation: Option<Oid>, node_name: Option<Name>) {
        let batches = or_raise(compare::table_diff(relation, optional(node_name)));
        for row in batches.flat_map(or_raise);
        let [local, remote] = row.rows.map(|row| row.map(Text));
        let kind = Text(row.kind.to_owned());
        yield {
            relation: Oid = row.relation,
            node_name: Name = Name(row.node_name),
            kind: Text = kind,
            key: Option<Text> = row.key.map(Text),
            local_row: Option<Text> = local,
            remote_row: Option<Text> = remote,
        }
    }
}

table_function! {
    fn repair_table(relation: Option<Oid>, source: Option<Name>, dry_run: Option<bool>) {
        let batches = or_raise(compare::repair::table_repair(
            required("relation", relation),
            optional(source),
            required("dry_run", dry_run),
        ));
        for row in batches.flat_map(or_raise);
        yield {
            node_name: Name = Name(row.node_name),
            key: Option<Text> = row.key.map(Text),
            action: Text = Text(row.action.to_owned()),
        }
    }
}

#[pg_extern(sql = false)]
fn repair_rows(relation: Option<Text>, changes: Option<Text>) -> Text {
    Text(or_raise(compare::repair_rows::repair_rows(
        &text("relation", relation),
        &text("changes", changes),
    )))
}

#[pg_extern(sql = false)]
fn compare_rows(relation: Option<Text>, request: Option<Text>) -> SetOfIterator<'static, TextArray> {
    let batches = or_raise(compare::read_rows::compare_rows(
        text("relation", relation),
        &text("request", request),
    ));
    SetOfIterator::new(batches.flat_map(or_raise).map(TextArray))
}

#[pg_extern(sql = false)]
fn compare_pace(place: Option<ItemPointerData>) -> bool {
    if let Some(place) = place {
        compare::pace::reached(item_pointer_get_both(place).0);
    }
    true
}

#[pg_extern(sql = false)]
fn compare_progress() -> Json {
    Json(compare::progress::running())
}

#[pg_extern(sql = false)]
fn orphan_keys(constraint_oid: Option<Oid>, leaf: Option<Oid>) -> SetOfIterator<'static, Text> {
    let keys = compare::foreign_keys::orphan_keys(
        required("constraint_oid", constraint_oid),
        required("leaf", leaf),
    );
    SetOfIterator::new(or_raise(keys).into_iter().map(Text))
}
