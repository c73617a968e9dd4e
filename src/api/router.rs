//! SQL functions that report on the local router.

use pg_ha_router_api::message::{FromRouter, ToRouter};
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde_json::{Value, json};

use crate::pg::error::{Report, SqlResult};
use crate::pg::{latch, server};
use crate::router::link;
use crate::shmem::mailbox::request::{self, LOCAL_TIMEOUT, Request};

/// The rows of `ha.status_router` or `ha.status_router_clients`, as a JSON array. Empty if no router runs.
pub(crate) fn rows(question: &ToRouter) -> SqlResult<Value> {
    match link::query(question) {
        Ok(FromRouter::Statistics(statistics)) => Ok(json!(statistics.pools)),
        Ok(FromRouter::Clients(clients)) => Ok(json!(clients)),
        Err(error) if !link::is_absent(&error) => Err(Report::new(
            Code::ERRCODE_CONNECTION_FAILURE,
            "could not query the router",
        )
        .detail(format!("The control connection failed: {error}."))
        .hint("Check the server log, and try again.")),
        _ => Ok(json!([])),
    }
}

/// The topology, for the router of a member whose own server is down.
pub(crate) fn topology() -> SqlResult<Value> {
    if server::is_stopping() {
        // `pg_ctl stop -m smart` waits for all sessions, and this one might never end.
        latch::terminate(server::process_id());
    }
    let group = request::call_controller(&Request::GroupStatus, LOCAL_TIMEOUT)?;
    Ok(group["topology"].clone())
}
