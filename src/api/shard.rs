//! Sharding.
#![allow(unsafe_code)]

use pgrx::datum::Interval;
use pgrx::pg_extern;
use serde_json::json;

use super::arguments::{connection_string, duration, nonempty, optional, required};
use crate::pg::error::or_raise;
use crate::pg::text::{Json, Name, Text};
use crate::shard::rebalance::{self, transfer_mode};
use crate::shard::{commands, logins, request, restore_points, status};

#[pg_extern(sql = false)]
fn shard_cluster_create() {
    or_raise(commands::create_cluster());
}

#[pg_extern(sql = false)]
fn shard_group_add(dsn: Option<Text>) -> Text {
    Text(or_raise(commands::add_group(&connection_string("dsn", dsn))))
}

#[pg_extern(sql = false)]
fn shard_group_attach(name: Option<Name>, dsn: Option<Text>) -> i32 {
    let left = or_raise(commands::attach_group(
        &nonempty("name", name),
        &connection_string("dsn", dsn),
    ));
    i32::try_from(left).unwrap_or(i32::MAX)
}

#[pg_extern(sql = false)]
fn shard_group_remove(name: Option<Name>, force: Option<bool>, block_writes: Option<bool>) -> bool {
    let mode = transfer_mode(required("block_writes", block_writes));
    or_raise(commands::remove_group(
        &nonempty("name", name),
        required("force", force),
        mode,
    ))
}

#[pg_extern(sql = false)]
fn shard_rebalance(block_writes: Option<bool>) -> Option<i64> {
    or_raise(rebalance::start(transfer_mode(required(
        "block_writes",
        block_writes,
    ))))
}

#[pg_extern(sql = false)]
fn wait_for_rebalance(timeout: Option<Interval>) -> bool {
    or_raise(rebalance::wait(timeout.map(duration)))
}

#[pg_extern(sql = false)]
fn shard_set_password(role: Option<Name>, password: Option<Text>) {
    or_raise(logins::set_password(
        &nonempty("role", role),
        optional(password).as_deref(),
    ));
}

#[pg_extern(sql = false)]
fn restore_point_create(name: Option<Text>) -> Text {
    Text(or_raise(restore_points::create(optional(name).as_deref())))
}

#[pg_extern(sql = false)]
fn shard_restored() -> Option<Json> {
    or_raise(commands::restored()).map(Json)
}

#[pg_extern(sql = false)]
fn shard_request(request: Option<Json>) -> Json {
    Json(or_raise(request::serve(required("request", request).0)))
}

#[pg_extern(sql = false)]
fn shard_groups_read() -> Json {
    Json(json!(or_raise(status::rows())))
}

#[pg_extern(sql = false)]
fn rebalance_read() -> Json {
    Json(json!(Vec::from_iter(or_raise(rebalance::last()))))
}
