//! The benchmark of kept plans (`--parts plans`): the processor time that unnamed statements cost behind pg_ha's router
//! and behind PgBouncer.

use anyhow::Result;
use devkit::console::Step;

use super::load::Client;
use super::{CLIENTS, footprint, poolers};
use crate::figures::{Row, section};
use crate::report::{Page, Section};
use crate::site::Rounds;
use crate::{DATABASE, Site, cpu};

const STATEMENTS: usize = 24_000;

const BACKENDS: &str =
    "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";

const TABLES: &str = "\
    CREATE TABLE customers AS SELECT id, md5(id::text) AS name FROM generate_series(1, 20000) id;
    CREATE TABLE products AS SELECT id, md5(id::text) AS title FROM generate_series(1, 5000) id;
    CREATE TABLE orders AS SELECT id, id % 20000 + 1 AS customer, now() AS placed FROM generate_series(1, 100000) id;
    CREATE TABLE items AS SELECT id, id % 100000 + 1 AS \"order\", id % 5000 + 1 AS product FROM generate_series(1, 300000) id;
    ALTER TABLE customers ADD PRIMARY KEY (id); ALTER TABLE products ADD PRIMARY KEY (id);
    ALTER TABLE orders ADD PRIMARY KEY (id); ALTER TABLE items ADD PRIMARY KEY (id);
    CREATE INDEX ON orders (customer); CREATE INDEX ON items (\"order\")";

/// Each has the parameter `id`, from 1 to 20,000.
const QUERIES: [(&str, &str); 3] = [
    ("Select by key", "SELECT * FROM customers WHERE id = :id"),
    (
        "List",
        "SELECT o.id, placed, name FROM orders o JOIN customers c ON c.id = customer WHERE customer = :id \
          ORDER BY o.id DESC LIMIT 20",
    ),
    (
        "Join of four tables",
        "SELECT name, placed, title FROM orders o JOIN customers c ON c.id = customer JOIN items ON \"order\" = o.id \
           JOIN products p ON p.id = product WHERE o.id = :id",
    ),
];

pub(crate) fn run(site: &Site<'_>) -> Result<Section> {
    poolers::install()?;
    let mut step = Step::begin("unnamed statements");
    let server = poolers::start_server(site, "plans", 1)?;
    server.sql(DATABASE, TABLES)?;
    server.sql(DATABASE, "VACUUM ANALYZE")?;
    let socket = format!("host={}", server.paths.socket_directory.display());
    let router = poolers::start_router(&server)?;
    let pgbouncer = poolers::start_pgbouncer(&server, "PgBouncer", &socket, "")?;
    let _idle_client = footprint::log_in(router.port)?;
    let mut workloads = Vec::new();
    for (index, (name, query)) in QUERIES.into_iter().enumerate() {
        let script = site.directory.join(format!("{index}.sql"));
        std::fs::write(&script, format!("\\set id random(1, 20000)\n{query};\n"))?;
        workloads.push((name, vec![format!("--file={}", script.display())]));
    }
    workloads.push((
        "The three in equal numbers",
        workloads.iter().flat_map(|it| it.1.clone()).collect(),
    ));
    let extended =
        |scripts: Vec<String>| Client::Pgbench([scripts, vec!["--protocol=extended".to_owned()]].concat());
    let mut clients = Vec::from_iter(
        workloads
            .into_iter()
            .map(|(name, scripts)| (name, extended(scripts))),
    );
    let queries = QUERIES.map(|(_, query)| query);
    clients.push((
        "The three from node-postgres",
        Client::node_postgres(site, &queries)?,
    ));
    clients.push((
        "The join from node-postgres",
        Client::node_postgres(site, &queries[2..])?,
    ));
    let mut rows = Vec::new();
    for (name, client) in clients {
        step.progress(name);
        let each = site.size(STATEMENTS).div_ceil(CLIENTS);
        let [of_server, rate] =
            site.with_rounds(Rounds::up_to(7))
                .alternate([&pgbouncer, &router], |pooler, round| {
                    let dsn = format!(
                        "host=127.0.0.1 port={} dbname={DATABASE} user=postgres sslmode=disable",
                        pooler.port
                    );
                    if round == 1 {
                        client.run(&server, &dsn, CLIENTS, each)?;
                    }
                    let backends = server.sql(DATABASE, BACKENDS)?;
                    let backends = Vec::from_iter(backends.lines().filter_map(|pid| pid.parse().ok()));
                    let (meter, before) = (cpu::Meter::start(&backends), cpu::threads(pooler.pid));
                    client.run(&server, &dsn, CLIENTS, each)?;
                    let (used, count) = (meter.used_by(&backends)?, (each * CLIENTS) as f64);
                    Ok([
                        used / count * 1e6,
                        count / (used + cpu::threads(pooler.pid) - before),
                    ])
                })?;
        rows.push(Row::new(
            format!("{name}: the backends' CPU"),
            "µs",
            pgbouncer.name,
            of_server,
        ));
        rows.push(Row::new(
            format!("{name}: statements for a CPU second of both"),
            "/s",
            pgbouncer.name,
            rate,
        ));
    }
    step.done("");
    let method = format!(
        "`pgbench --protocol=extended` or node-postgres with 32 clients, through a member's router and {} with 20 warm backends each. The \
         list joins two tables, and has a `LIMIT`.",
        poolers::pgbouncer_version()?
    );
    Ok(section(
        Page::Router,
        "plans",
        "Unnamed statements",
        &method,
        &rows,
    ))
}
