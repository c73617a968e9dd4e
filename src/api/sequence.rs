//! Sequences.
#![allow(unsafe_code)]

use pgrx::pg_extern;
use pgrx::pg_sys::{self, Oid};

use super::arguments::{required, text};
use crate::logical::repset::sequences::require_user_sequence;
use crate::logical::sequence::{self, Kind, snowflake};
use crate::node::catalog_access;
use crate::node::local::{reject_in_recovery, require_local_node};
use crate::pg::error::or_raise;
use crate::pg::sequence::require_setval_privilege;
use crate::pg::text::Text;

#[pg_extern(sql = false)]
fn sequence_set_kind(sequence: Option<Oid>, kind: Option<Text>) {
    let relation = or_raise(require_user_sequence(required("sequence", sequence)));
    let kind = match text("kind", kind).as_str() {
        "local" => Kind::Local,
        "interleaved" => Kind::Interleaved,
        other => report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "invalid sequence kind \"{other}\""
        )
        .detail("The kinds are \"local\" and \"interleaved\".")
        .hint("For ids that are ordered by time, make ha.snowflake_nextval() the column's default.")
        .raise(),
    };
    or_raise(reject_in_recovery("change the kind of a sequence"));
    // A sequence can be declared local before ha.cluster_create(), which would otherwise reject it.
    if kind == Kind::Interleaved {
        or_raise(require_local_node());
    }
    or_raise(sequence::set_kind(relation.oid, kind));
}

#[pg_extern(sql = false)]
fn sequence_exchange(request: Option<Text>) -> Text {
    Text(or_raise(sequence::respond(&text("request", request))))
}

#[pg_extern(sql = false)]
fn setval(sequence: Oid, value: i64) -> i64 {
    or_raise(require_setval_privilege(pg_sys::F_SETVAL_REGCLASS_INT8));
    setval_unless_ours(sequence, value, true)
}

#[pg_extern(sql = false)]
fn setval_is_called(sequence: Oid, value: i64, is_called: bool) -> i64 {
    or_raise(require_setval_privilege(pg_sys::F_SETVAL_REGCLASS_INT8_BOOL));
    setval_unless_ours(sequence, value, is_called)
}

#[pg_extern(sql = false)]
fn snowflake_nextval() -> i64 {
    or_raise(snowflake::nextval())
}

fn setval_unless_ours(sequence: Oid, value: i64, is_called: bool) -> i64 {
    or_raise(catalog_access::check_write(sequence));
    or_raise(sequence::setval(sequence, value, is_called))
}
