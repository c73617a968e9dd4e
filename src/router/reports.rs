//! SQL functions that report on the local router.

use pg_ha_model::Conninfo;
use pg_ha_router_api::message::{FromRouter, ToRouter};
use pg_ha_router_api::topology::{Guest, Topology};
use serde::Deserialize;
use serde_json::{Value, json};

use super::link;
use crate::group::address;
use crate::node::local::local_node;
use crate::pg::error::{Report, SqlResult};
use crate::pg::utility::as_extension_owner;
use crate::pg::{encoding, latch, server};
use crate::shmem::mailbox::request::{self, LOCAL_TIMEOUT, Request};

/// The router's answer, such as the rows of `ha.status_router`, as a JSON array. Empty if no router runs.
pub(crate) fn rows(question: &ToRouter) -> SqlResult<Value> {
    match link::query(question) {
        Ok(FromRouter::Statistics(statistics)) => Ok(json!(statistics.pools)),
        Ok(FromRouter::Clients(clients)) => Ok(json!(clients)),
        Ok(FromRouter::LoginProblems(problems)) => Ok(json!(problems)),
        Err(error) if !link::is_absent(&error) => {
            Err(report!(ERRCODE_CONNECTION_FAILURE, "could not query the router")
                .detail(format!("The control connection failed: {error}."))
                .hint("Check the server log, and try again."))
        }
        _ => Ok(json!([])),
    }
}

/// The topology, for the router of a member whose own server is down.
pub(crate) fn topology() -> SqlResult<Value> {
    with_own_address(controllers_topology(None)?)
}

/// The topology as the controller has it, which notes the report of a `guest`. It needs no transaction.
pub(crate) fn controllers_topology(guest: Option<Guest>) -> SqlResult<Value> {
    match guest {
        Some(guest) => poll(&Request::Guest(guest)),
        None => Ok(poll(&Request::GroupStatus)?["topology"].clone()),
    }
}

/// The topology, for the router of a group that has moved its clients to this one.
pub(crate) fn guest(report: Value) -> SqlResult<Value> {
    let guest = serde_json::from_value(report).map_err(|_| invalid("report"))?;
    with_own_address(controllers_topology(Some(guest))?)
}

/// A group of one has no DSN in its state, and a router on another host would take a member without a host for its own.
fn with_own_address(answer: Value) -> SqlResult<Value> {
    let Ok(mut topology) = Topology::deserialize(&answer) else {
        return Ok(answer);
    };
    let local = topology.local;
    let mut members = topology.members.iter_mut();
    let Some(member) = members.find(|member| member.id == local && member.host.is_empty()) else {
        return Ok(answer);
    };
    if let Some(node) = as_extension_owner(local_node)? {
        address::set(member, &Conninfo::parse(&node.dsn).unwrap_or_default());
    }
    Ok(json!(topology))
}

fn poll(request: &Request) -> SqlResult<Value> {
    if server::is_stopping() {
        // `pg_ctl stop -m smart` waits for all sessions, and this one might never end.
        latch::terminate(server::process_id());
    }
    request::call_controller(request, LOCAL_TIMEOUT)
}

/// Why the local router could not log its clients of this database in to the primary of another group.
pub(crate) fn try_logins(topology: Value) -> SqlResult<Value> {
    let topology: Topology = serde_json::from_value(topology).map_err(|_| invalid("topology"))?;
    let primary = topology.primary.and_then(|id| topology.member(id));
    let primary = primary.ok_or_else(|| invalid("topology").detail("It has no primary."))?;
    let database = server::database_name(server::database_oid()).unwrap_or_default();
    let database = encoding::encode(&database).into_owned();
    rows(&ToRouter::TryLogins(database, Box::new(primary.clone())))
}

fn invalid(argument: &str) -> Report {
    report!(
        ERRCODE_INVALID_PARAMETER_VALUE,
        "invalid value for argument \"{argument}\""
    )
    .detail("The JSON value is not of the expected form.")
    .hint("This function is internal. Install the same version of pg_ha on all nodes.")
}
