//! The router benchmark (`--parts router`): clients through pg_ha's router, PgBouncer and Pgpool-II in turn, all in front
//! of the same server.

mod footprint;
mod load;
pub(super) mod logins;
pub(super) mod plans;
mod poolers;
pub(super) mod round_trips;

use anyhow::Result;
use devkit::console::Step;
use testkit::instance::Instance;

use super::figures::{Row, Samples, section};
use super::report::{Page, Section};
use super::site::Rounds;
use super::{DATABASE, Site};
use load::Client;
use poolers::Pooler;

const PASSWORD: &str = "bench";
const CLIENTS: usize = 32;
const IDLE_CLIENTS: usize = 10_000;
/// A run takes about a second, and two of them can differ by a third.
const ROUNDS: Rounds = Rounds { fewest: 7, most: 31 };

struct Workload<'a> {
    name: &'a str,
    client: &'a Client,
    /// Keywords of the connection string.
    login: &'a str,
    clients: usize,
    /// Of all clients together in one run.
    transactions: usize,
}

/// A way to the server: its name, and a port on loopback.
type Route = (&'static str, u16);

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    poolers::install()?;
    let step = Step::begin("starting a server and its poolers");
    let server = poolers::start_server(site, "pooled", 10)?;
    let socket = server.paths.socket_directory.display().to_string();
    let router = poolers::start_router(&server)?;
    let pgbouncer = poolers::start_pgbouncer(&server, "PgBouncer", &format!("host={socket}"), "")?;
    let pgpool = poolers::start_pgpool(&server, &socket)?;
    // Otherwise the router closes its backends while a peer runs, and starts each round with new ones.
    let _idle_client = footprint::log_in(router.port)?;
    step.done("");
    let peers = [&pgbouncer, &pgpool].map(Pooler::route);
    let [(_, pgbench), (_, psycopg)] = Client::short_transactions(site)?;
    let selects = Client::pgbench(&["-S"]);
    let extended = Client::pgbench(&["-S", "-M", "extended"]);
    let tpcb = Client::pgbench(&[]);
    let mut rows = Vec::new();
    for (name, client, clients, transactions, peers) in [
        (
            "Short transactions, pgbench",
            &pgbench,
            CLIENTS,
            8000,
            &peers[..1],
        ),
        (
            "Short transactions, psycopg",
            &psycopg,
            CLIENTS,
            4000,
            &peers[..1],
        ),
        ("Selects", &selects, CLIENTS, 16_000, &peers[..]),
        (
            "Selects, extended protocol",
            &extended,
            CLIENTS,
            16_000,
            &peers[..1],
        ),
        ("Selects, one client", &selects, 1, 6000, &peers[..1]),
        ("TPC-B", &tpcb, CLIENTS, 2000, &peers[..]),
    ] {
        let workload = Workload {
            name,
            client,
            login: "user=postgres sslmode=disable",
            clients,
            transactions,
        };
        rows.extend(compare(site, &server, &workload, peers, router.route())?);
    }
    let idle = site.size(IDLE_CLIENTS);
    let memory = Samples::once([
        footprint::idle_megabytes(&pgbouncer, idle)?,
        footprint::idle_megabytes(&router, idle)?,
    ]);
    rows.push(Row::new(
        "Resident memory, 10,000 idle clients",
        "MB",
        pgbouncer.name,
        memory,
    ));
    let method = format!(
        "32 clients on loopback, without TLS, passwords or prepared statements, in front of one server with pgbench's scale \
         10. A member's router and {} pool transactions on 20 warm backends; Pgpool-II gives each client its own. All reach the \
         server by a Unix socket.",
        poolers::pgbouncer_version()?
    );
    Ok(section(
        Page::Router,
        "router",
        "Against PgBouncer and Pgpool-II",
        &method,
        &rows,
    ))
}

/// One row for each peer.
fn compare(
    site: &Site<'_>,
    server: &Instance,
    workload: &Workload<'_>,
    peers: &[Route],
    ours: Route,
) -> Result<Vec<Row>> {
    let step = Step::begin(workload.name);
    let each = site.size(workload.transactions).div_ceil(workload.clients);
    let results = site.with_rounds(ROUNDS).rotate(peers, ours, |(_, port), round| {
        let dsn = format!("host=127.0.0.1 port={port} dbname={DATABASE} {}", workload.login);
        if round == 1 {
            // The pooler opens its backends, and those fill their caches.
            workload.client.run(server, &dsn, workload.clients, each)?;
        }
        Ok([workload.client.run(server, &dsn, workload.clients, each)?])
    })?;
    step.done("");
    let row = |((peer, _), [samples]): (&Route, [Samples; 1])| Row::new(workload.name, "/s", peer, samples);
    Ok(peers.iter().zip(results).map(row).collect())
}
