//! Entry points of the SQL functions for the schema mode and replicated DDL; see [`cluster`].
#![allow(unsafe_code)]

use pgrx::pg_extern;

use super::text;
use crate::api::cluster;
use crate::pg::error::or_raise;
use crate::pg::text::{Name, Text, TextArray};

#[pg_extern(sql = false)]
fn cluster_create(node_name: Option<Name>, dsn: Option<Text>, region: Option<Text>) -> i32 {
    or_raise(cluster::cluster_create(text(node_name), text(dsn), text(region)))
}

#[pg_extern(sql = false)]
fn set_schema_mode(mode: Option<Text>) {
    or_raise(cluster::set_schema_mode(text(mode)));
}

#[pg_extern(sql = false)]
fn replicate_ddl(command: Option<Text>, replication_sets: Option<TextArray>) -> bool {
    let sets = replication_sets.map(|TextArray(elements)| elements);
    or_raise(cluster::replicate_ddl(text(command), sets))
}

#[pg_extern(sql = false)]
fn ddl_suspend(node_name: Option<Name>) -> i64 {
    or_raise(cluster::ddl_suspend(text(node_name)))
}

#[pg_extern(sql = false)]
fn ddl_resume(node_name: Option<Name>) -> bool {
    or_raise(cluster::ddl_resume(text(node_name)))
}

#[pg_extern(sql = false)]
fn ddl_catch_up(group_name: Option<Name>) -> i64 {
    or_raise(cluster::ddl_catch_up(text(group_name)))
}

#[pg_extern(sql = false)]
fn ddl_request(request: Option<Text>) -> Text {
    Text(or_raise(cluster::ddl_request(text(request))))
}
