//! The router.
#![allow(unsafe_code)]

use pg_ha_router_api::message::ToRouter;
use pgrx::pg_extern;

use super::arguments::required;
use crate::pg::error::or_raise;
use crate::pg::text::Json;
use crate::router::reports;

#[pg_extern(sql = false)]
fn router_pools() -> Json {
    Json(or_raise(reports::rows(&ToRouter::Statistics)))
}

#[pg_extern(sql = false)]
fn router_clients() -> Json {
    Json(or_raise(reports::rows(&ToRouter::Clients)))
}

#[pg_extern(sql = false)]
fn router_stalls() -> Json {
    Json(serde_json::json!(crate::shmem::stalls::all()))
}

#[pg_extern(sql = false)]
fn router_topology() -> Json {
    Json(or_raise(reports::topology()))
}

#[pg_extern(sql = false)]
fn router_guest(report: Option<Json>) -> Json {
    Json(or_raise(reports::guest(required("report", report).0)))
}

#[pg_extern(sql = false)]
fn router_try_logins(topology: Option<Json>) -> Json {
    Json(or_raise(reports::try_logins(required("topology", topology).0)))
}
