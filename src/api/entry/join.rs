//! Entry points of the SQL functions for joining and parting; see [`join`].
#![allow(unsafe_code)]

use pgrx::datum::Interval;
use pgrx::pg_extern;

use super::{duration, text};
use crate::api::arguments::required;
use crate::api::join::{self, NewJoin, part, serve};
use crate::pg::error::or_raise;
use crate::pg::text::{Json, Name, Text};

#[pg_extern(sql = false)]
fn node_join(
    existing_dsn: Option<Text>,
    node_name: Option<Name>,
    local_dsn: Option<Text>,
    region: Option<Text>,
) -> i32 {
    or_raise(join::node_join(NewJoin {
        existing_dsn: text(existing_dsn),
        node_name: text(node_name),
        local_dsn: text(local_dsn),
        region: text(region),
    }))
}

#[pg_extern(sql = false)]
fn wait_for_join(timeout: Option<Interval>) -> bool {
    or_raise(join::wait::wait_for_join(timeout.map(duration)))
}

#[pg_extern(sql = false)]
fn node_join_cancel(force: Option<bool>) -> bool {
    or_raise(required("force", force).and_then(join::wait::node_join_cancel))
}

#[pg_extern(sql = false)]
fn node_part(node_name: Option<Name>, force: Option<bool>) {
    or_raise(part::node_part(text(node_name), force));
}

#[pg_extern(sql = false)]
fn move_clients(node_name: Option<Name>, timeout: Option<Interval>) -> bool {
    or_raise(join::move_clients::move_clients(
        text(node_name),
        timeout.map(duration),
    ))
}

#[pg_extern(sql = false)]
fn move_state() -> Json {
    Json(join::move_clients::state())
}

#[pg_extern(sql = false)]
fn node_accept_writes() -> bool {
    or_raise(part::node_accept_writes())
}

#[pg_extern(sql = false)]
fn join_request(request: Option<Json>) -> Json {
    Json(or_raise(
        required("request", request).and_then(|Json(request)| serve::join_request(request)),
    ))
}
