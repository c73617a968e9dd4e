//! Checks on the router and the HTTP server: the program runs, its ports are open, and `pg_hba.conf` lets it log in.

use std::net::IpAddr;

use pg_ha_router_api::config::PoolMode;
use pg_ha_router_api::hba::{self, Obstacle, Rule, Ways};
use pg_ha_router_api::message::{FromRouter, ToRouter};

use crate::node::local::local_node;
use crate::node::peer::connection::parse_dsn;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::{server, spi};
use crate::router::{agent, link};
use crate::{guc, shmem};

pub(super) fn checks() -> Vec<Check> {
    if !agent::is_wanted() {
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

/// Checks `pg_hba.conf` as it is on disk: a client that it admits is of no use if it does not admit the router too.
pub(super) fn logins() -> SqlResult<Option<Check>> {
    if guc::router_config(server::port()).mode == PoolMode::Off {
        return Ok(None);
    }
    let rules = read_rules()?;
    let Some((rule, obstacle)) = hba::dead_end(&rules, ways()) else {
        return Ok(None);
    };
    let (line, method) = (rule.line, &rule.method);
    let needed = match method.as_str() {
        "cert" | "trust" => "trust",
        method => method,
    };
    let (why, hint) = match obstacle {
        Obstacle::Method => (
            "the router does not support that method",
            "Give the applications' roles a line with scram-sha-256, ldap or cert above it. Or connect to the server's own \
             port, and set ha.router to off."
                .to_owned(),
        ),
        Obstacle::OwnRouter | Obstacle::OtherRouters => (
            match obstacle {
                Obstacle::OwnRouter => "no line admits this server's own router for them",
                _ => "no line admits the other members' routers for them",
            },
            format!(
                "A router logs in with its client's password, and has no certificate. Above that line, admit the same roles \
                 with \"{needed}\" and without \"clientcert\" from 127.0.0.1 and from the members' addresses, and reload the \
                 configuration. If the line is for the server's own port, name its roles in it."
            ),
        ),
    };
    Ok(Some(Check::new(
        "router: pg_hba.conf",
        false,
        format!("clients of line {line} ({method}) cannot log in through a router: {why}"),
        "lines that admit the clients, and the routers on their behalf",
        hint,
    )))
}

/// The lines for superusers and for replication say nothing about an application's logins.
fn read_rules() -> SqlResult<Vec<Rule>> {
    let rules = spi::read(
        "SELECT line_number, type, array_remove(database, 'replication'), \
                ARRAY(SELECT u FROM unnest(user_name) u \
                       WHERE u NOT IN (SELECT rolname::text FROM pg_roles WHERE rolsuper OR rolreplication)), \
                coalesce(address, ''), coalesce(netmask, ''), auth_method, \
                EXISTS (SELECT FROM unnest(options) o WHERE starts_with(o, 'clientcert=')) \
           FROM pg_hba_file_rules WHERE error IS NULL",
        &[],
        columns!(Rule: line, kind, databases, users, address, netmask, method, needs_certificate),
    )?;
    Ok(rules)
}

fn ways() -> Ways {
    let setting = |name| server::setting(name).unwrap_or_default();
    let is_remote = |host: &str| match host.parse::<IpAddr>() {
        Ok(address) => !address.is_loopback(),
        Err(_) => !(host.is_empty() || host.starts_with(['/', '@']) || host == "localhost"),
    };
    let own_dsn = local_node()
        .ok()
        .flatten()
        .and_then(|node| parse_dsn(&node.dsn).ok());
    let addresses = guc::split_list(&setting("listen_addresses"));
    Ways {
        has_tls: setting("ssl") == "on",
        listens_on_loopback: addresses
            .iter()
            .any(|name| ["*", "0.0.0.0", "localhost", "127.0.0.1", "::", "::1"].contains(&name.as_str())),
        has_other_members: shmem::is_group_of_several(),
        are_members_local: !own_dsn.is_some_and(|dsn| dsn.get("host").is_some_and(is_remote)),
    }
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
