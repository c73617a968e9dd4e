//! Checks on the router and the HTTP server: the program runs, and its ports are open.

use pg_ha_router_api::message::{FromRouter, ToRouter};

use crate::guc;
use crate::node::prerequisites::Check;
use crate::pg::server;
use crate::router::{agent, link};

pub(super) fn checks() -> Vec<Check> {
    if !guc::router_is_wanted() {
        return Vec::new();
    }
    let ports = match link::query(&ToRouter::Ports) {
        Ok(FromRouter::Ports(ports)) => ports,
        other => return vec![not_running(other.err())],
    };
    ports
        .into_iter()
        .map(|port| {
            let setting = port.service.setting();
            let open = port.open.map(|number| format!("listening on port {number}"));
            Check::new(
                setting,
                port.problem.is_none(),
                port.problem.or(open).unwrap_or_default(),
                "a port that accepts clients",
                format!(
                    "Remove the cause, or set {setting} to a free port and reload the configuration. The router \
                     tries again every second."
                ),
            )
        })
        .collect()
}

fn not_running(error: Option<std::io::Error>) -> Check {
    let program = server::program(agent::PROGRAM);
    let (found, hint) = match error.filter(|error| !link::is_absent(error)) {
        Some(error) => (error.to_string(), "Check the server log."),
        None if !program.exists() => (
            format!("program \"{}\" does not exist", program.display()),
            "Install pg_ha with its programs.",
        ),
        None => (
            "not running".to_owned(),
            "Check the server log. The router's agent needs a free slot of max_worker_processes.",
        ),
    };
    Check::new("router", false, found, "a running pg_ha_router", hint)
}
