//! Entry points of the SQL functions for the router; see [`router`].
#![allow(unsafe_code)]

use pg_ha_router_api::message::ToRouter;
use pgrx::pg_extern;

use crate::api::arguments::required;
use crate::api::router;
use crate::pg::error::or_raise;
use crate::pg::text::Json;

#[pg_extern(sql = false)]
fn router_pools() -> Json {
    Json(or_raise(router::rows(&ToRouter::Statistics)))
}

#[pg_extern(sql = false)]
fn router_clients() -> Json {
    Json(or_raise(router::rows(&ToRouter::Clients)))
}

#[pg_extern(sql = false)]
fn router_topology() -> Json {
    Json(or_raise(router::topology()))
}

#[pg_extern(sql = false)]
fn router_guest(report: Option<Json>) -> Json {
    Json(or_raise(
        required("report", report).and_then(|Json(report)| router::guest(report)),
    ))
}

#[pg_extern(sql = false)]
fn router_try_logins(topology: Option<Json>) -> Json {
    Json(or_raise(
        required("topology", topology).and_then(|Json(topology)| router::try_logins(topology)),
    ))
}
