//! Entry points of the SQL functions for sequences and schema comparison; see [`schema`].
#![allow(unsafe_code)]
#![allow(
    clippy::type_complexity,
    reason = "pg_extern reads the columns from the signature itself"
)]

use pgrx::iter::TableIterator;
use pgrx::pg_sys::Oid;
use pgrx::{name, pg_extern};

use super::text;
use crate::api::arguments::required;
use crate::api::schema;
use crate::logical::sequence;
use crate::pg::error::or_raise;
use crate::pg::text::{Name, Text};

#[pg_extern(sql = false)]
fn sequence_set_kind(sequence: Option<Oid>, kind: Option<Text>) {
    or_raise(schema::sequence_set_kind(sequence, text(kind)));
}

#[pg_extern(sql = false)]
fn sequence_exchange(request: Option<Text>) -> Text {
    Text(or_raise(
        required("request", request).and_then(|request| sequence::respond(&request.0)),
    ))
}

#[pg_extern(sql = false)]
fn setval(sequence: Oid, value: i64) -> i64 {
    setval_unless_ours(sequence, value, true)
}

#[pg_extern(sql = false)]
fn setval_is_called(sequence: Oid, value: i64, is_called: bool) -> i64 {
    setval_unless_ours(sequence, value, is_called)
}

fn setval_unless_ours(sequence: Oid, value: i64, is_called: bool) -> i64 {
    or_raise(crate::node::catalog_access::check_write(sequence));
    or_raise(sequence::setval(sequence, value, is_called))
}

#[pg_extern(sql = false)]
fn snowflake_nextval() -> i64 {
    or_raise(schema::snowflake_nextval())
}

#[pg_extern(sql = false)]
fn schema_diff(
    node_name: Option<Name>,
) -> TableIterator<
    'static,
    (
        name!(node_name, Name),
        name!(object, Text),
        name!(difference, Text),
    ),
> {
    let rows = or_raise(schema::schema_diff(text(node_name))).into_iter();
    TableIterator::new(rows.map(|(node, found)| (Name(node), Text(found.object), Text(found.difference))))
}
