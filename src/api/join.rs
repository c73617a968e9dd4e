//! Joining and parting, and moving clients.
#![allow(unsafe_code)]

use pg_ha_join::terms::Wish;
use pg_ha_replication::dump_script::Part;
use pgrx::datum::Interval;
use pgrx::pg_extern;

use super::arguments::{
    connection_string, duration, new_node_name, nonempty, optional, region_name, required, text,
};
use crate::group::sharded;
use crate::logical::join::start::{self, NewJoin};
use crate::logical::join::{move_clients, part, rehearsal, serve, wait};
use crate::logical::tablesync::schema_restore;
use crate::pg::error::or_raise;
use crate::pg::text::{Json, Name, Text, TextArray};

/// `ha.node_join` of a released script, which the server resolves whenever it runs that script.
#[pg_extern(sql = false)]
fn node_join(
    existing_dsn: Option<Text>,
    node_name: Option<Name>,
    local_dsn: Option<Text>,
    region: Option<Text>,
) -> i32 {
    node_join_on_terms(existing_dsn, node_name, local_dsn, region, None, None)
}

#[pg_extern(sql = false)]
fn node_join_on_terms(
    existing_dsn: Option<Text>,
    node_name: Option<Name>,
    local_dsn: Option<Text>,
    region: Option<Text>,
    consistency: Option<Text>,
    unlogged: Option<Text>,
) -> i32 {
    or_raise(sharded::reject("multi-master replication"));
    or_raise(start::node_join(NewJoin {
        existing_dsn: connection_string("existing_dsn", existing_dsn),
        name: new_node_name("node_name", node_name),
        dsn: connection_string("local_dsn", local_dsn),
        region: region_name(region),
        wish: Wish {
            consistency: optional(consistency),
            unlogged: optional(unlogged),
        },
    }))
}

#[pg_extern(sql = false)]
fn wait_for_join(timeout: Option<Interval>) -> bool {
    or_raise(wait::wait_for_join(timeout.map(duration)))
}

#[pg_extern(sql = false)]
fn node_join_cancel(force: Option<bool>) -> bool {
    or_raise(wait::node_join_cancel(required("force", force)))
}

#[pg_extern(sql = false)]
fn node_part(node_name: Option<Name>, force: Option<bool>) {
    or_raise(part::node_part(
        nonempty("node_name", node_name),
        required("force", force),
    ));
}

#[pg_extern(sql = false)]
fn restore_statement(statement: Option<Text>, owner: Option<Text>) {
    or_raise(schema_restore::restore_statement(&Part {
        owner: optional(owner),
        text: text("statement", statement),
        ..Part::default()
    }));
}

#[pg_extern(sql = false)]
fn rehearse_copy(relation: Option<Text>, lines: Option<Text>, is_automatic: Option<bool>) {
    or_raise(rehearsal::copy(
        &text("relation", relation),
        &text("lines", lines),
        required("is_automatic", is_automatic),
    ));
}

#[pg_extern(sql = false)]
fn rehearse_analyze(relation: Option<Text>) {
    or_raise(rehearsal::analyze(&text("relation", relation)));
}

#[pg_extern(sql = false)]
fn move_clients(node_name: Option<Name>, timeout: Option<Interval>) -> bool {
    or_raise(move_clients::move_clients(
        nonempty("node_name", node_name),
        duration(required("timeout", timeout)),
        &[],
    ))
}

#[pg_extern(sql = false)]
fn move_databases(
    node_name: Option<Name>,
    further_dsns: Option<TextArray>,
    timeout: Option<Interval>,
) -> bool {
    or_raise(move_clients::move_clients(
        nonempty("node_name", node_name),
        duration(required("timeout", timeout)),
        &Vec::from_iter(required("further_dsns", further_dsns).0.into_iter().flatten()),
    ))
}

#[pg_extern(sql = false)]
fn move_state() -> Json {
    Json(move_clients::state())
}

#[pg_extern(sql = false)]
fn node_accept_writes() -> bool {
    or_raise(part::node_accept_writes())
}

#[pg_extern(sql = false)]
fn join_request(request: Option<Json>) -> Json {
    or_raise(sharded::reject("multi-master replication"));
    Json(or_raise(serve::join_request(required("request", request).0)))
}
