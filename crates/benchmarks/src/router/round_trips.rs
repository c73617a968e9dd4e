//! The benchmark of round trips (`--parts round_trips`): short transactions through `pg_ha router` on the client's host,
//! with the server at a distance.

use std::time::Duration;

use anyhow::Result;
use devkit::process::trimmed_output;
use testkit::instance::{Instance, free_port};
use testkit::proxy::{Link, Proxy};
use testkit::service::Service;

use super::load::Client;
use super::{PASSWORD, Workload, compare, poolers};
use crate::figures::section;
use crate::report::{Page, Section};
use crate::{DATABASE, Site, default_setup};

/// In each direction. The proxy's threads take the rest of a millisecond to wake up.
const DELAY: Duration = Duration::from_micros(400);
const LOGIN: &str = "user=app sslmode=disable";

/// A group of one, whose tables an ordinary role may change.
fn start_server(site: &Site<'_>) -> Result<Instance> {
    let server = default_setup::member(site, "distant")?;
    trimmed_output(server.client("pgbench").args(["-iq", DATABASE]))?;
    server.sql(
        DATABASE,
        &format!(
            "CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'; GRANT SELECT, UPDATE ON pgbench_accounts TO app; \
             ALTER ROLE app SET synchronous_commit = off"
        ),
    )?;
    Ok(server)
}

/// Returns its port too.
fn start_router(site: &Site<'_>, server_port: u16) -> Result<(Service, u16)> {
    let port = free_port(7600)?;
    let mut router = site.user.command(site.prefix.bin.join("pg_ha"));
    router.args(["router", "--listen", &format!("127.0.0.1:{port}"), "--from"]);
    router.arg(format!("host=127.0.0.1 port={server_port} sslmode=disable"));
    Ok((
        Service::start(&mut router, port, &site.directory.join("router.log"))?,
        port,
    ))
}

pub(crate) fn run(site: &Site<'_>) -> Result<Section> {
    poolers::install()?;
    let server = start_server(site)?;
    let link = Link {
        latency: DELAY,
        bytes_per_second: u64::MAX,
    };
    let link = Proxy::start(server.port, link)?;
    let (_router, router_port) = start_router(site, link.port)?;
    let target = format!("host=127.0.0.1 port={} user=app password={PASSWORD}", link.port);
    let pgbouncer = poolers::start_pgbouncer(&server, "PgBouncer", &target, "auth_type = any\n")?;

    let empty = site.directory.join("empty.sql");
    std::fs::write(&empty, "SELECT;\n")?;
    let direct = format!("host=127.0.0.1 port={} dbname={DATABASE} {LOGIN}", link.port);
    let round_trip =
        1e3 / Client::pgbench(&["-f", &empty.to_string_lossy()]).run(&server, &direct, 1, 1000)?;

    let peers = [("direct connection", link.port), pgbouncer.route()];
    let mut rows = Vec::new();
    for (name, client) in &Client::short_transactions(site)? {
        let workload = Workload {
            name,
            client,
            login: LOGIN,
            clients: 1,
            transactions: 300,
        };
        rows.extend(compare(site, &server, &workload, &peers, ("pg_ha", router_port))?);
    }
    let method = format!(
        "one client, with `pg_ha router` or PgBouncer beside it. The server is a group of one behind a proxy, without TLS. \
         An empty query takes {round_trip:.2} ms on a direct connection."
    );
    Ok(section(
        Page::Router,
        "round_trips",
        "Short transactions at a distance",
        &method,
        &rows,
    ))
}
