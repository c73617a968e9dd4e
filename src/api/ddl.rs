//! The schema mode and replicated DDL.
#![allow(unsafe_code)]

use pgrx::pg_extern;

use super::arguments::{names, optional, text};
use crate::logical::catalog::extensions;
use crate::logical::{cluster_ddl, schema_diff};
use crate::pg::error::or_raise;
use crate::pg::text::{Name, Text, TextArray};

#[pg_extern(sql = false)]
fn set_schema_mode(mode: Option<Text>) {
    let mode = text("mode", mode);
    if mode.eq_ignore_ascii_case("automatic") {
        or_raise(crate::group::sharded::reject("schema mode automatic"));
    }
    or_raise(cluster_ddl::set_schema_mode(mode));
}

#[pg_extern(sql = false)]
fn replicate_ddl(command: Option<Text>, replication_sets: Option<TextArray>) -> bool {
    or_raise(cluster_ddl::replicate_ddl(
        &text("command", command),
        names("replication_sets", replication_sets),
    ))
}

#[pg_extern(sql = false)]
fn ddl_suspend(node_name: Option<Name>) -> i64 {
    or_raise(cluster_ddl::ddl_suspend(text("node_name", node_name)))
}

#[pg_extern(sql = false)]
fn ddl_resume(node_name: Option<Name>) -> bool {
    or_raise(cluster_ddl::ddl_resume(text("node_name", node_name)))
}

#[pg_extern(sql = false)]
fn ddl_catch_up(group_name: Option<Name>) -> i64 {
    or_raise(cluster_ddl::ddl_catch_up(&text("group_name", group_name)))
}

#[pg_extern(sql = false)]
fn ddl_request(request: Option<Text>) -> Text {
    Text(or_raise(cluster_ddl::ddl_request(&text("request", request))))
}

table_function! {
    fn schema_diff(node_name: Option<Name>) {
        for (node, found) in or_raise(schema_diff::against_nodes(optional(node_name)));
        yield {
            node_name: Name = Name(node),
            object: Text = Text(found.object),
            difference: Text = Text(found.difference),
        }
    }
}

#[pg_extern(sql = false)]
fn extension_is_local(extension: Option<Name>) -> bool {
    extension.is_some_and(|name| extensions::is_local(&name.0))
}
