//! Failure story: monitoring keeps idle servers busy and logs in to their peers all the time; or, run on request, it serves
//! old rows and keeps a database from being dropped.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::harness::cluster::Plan;
use crate::harness::http;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "http_resting_doctor",
        "a scraped node logs in to its peer at every run of the doctor, or misses DDL",
        resting_doctor,
    )
    .full_only(),
    Scenario::new(
        "http_on_request",
        "monitors run unasked, start again for each scrape, or block DROP DATABASE",
        on_request,
    )
    .full_only(),
];

const MONITORS: &str = "SELECT count(*) || ' ' || coalesce(sum(pid), 0) FROM pg_stat_activity WHERE backend_type = 'pg_ha monitor'";
/// Longer than the doctor's interval.
const DOCTOR_ROUND: Duration = Duration::from_secs(35);

fn start_http(node: &Node) -> Result<()> {
    node.configure(&[("ha.http", "on")])?;
    node.exec("SELECT pg_reload_conf()")?;
    http::wait_status(node, "/readiness", 200).map(drop)
}

fn await_metric(node: &Node, words: &str) -> Result<()> {
    wait::until(
        &format!("the metrics have {words}"),
        TIMEOUT + DOCTOR_ROUND,
        || {
            wait::pause(Duration::from_millis(500));
            let body = http::get(node, "/metrics")?.body;
            Ok(Probe::when(body.contains(words), body))
        },
    )
}

fn on_request(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1).with("autovacuum", "off"))?;
    cluster.create_database()?;
    let node = cluster.node(1)?;
    node.exec("CREATE DATABASE brief")?;
    let brief = node.on("brief");
    brief.exec("CREATE EXTENSION pg_ha")?;
    brief.exec(&format!(
        "SELECT ha.node_create('n1', 'host=127.0.0.1 port={} dbname=brief user=postgres')",
        node.port
    ))?;
    start_http(node)?;
    wait::holds("no monitor runs", Duration::from_secs(6), || {
        node.expect(MONITORS, "0 0")
    })?;

    let asked = std::time::Instant::now();
    let first = http::get(node, "/metrics")?.body;
    ensure!(
        first.contains("pg_ha_server_write_transactions_total{") && first.contains("pg_ha_doctor_findings{")
            || asked.elapsed() >= Duration::from_secs(2),
        "the first scrape did not wait for its rows: {first}"
    );
    await_metric(node, "pg_ha_doctor_findings{")?;
    let monitors = node.text(MONITORS)?;
    ensure!(monitors.starts_with("2 "), "{monitors}");
    node.exec("SELECT pg_create_physical_replication_slot('fresh', true)")?;
    await_metric(node, "slot=\"fresh\"")?;
    node.expect(MONITORS, &monitors)?;

    brief.exec("SELECT ha.node_drop('n1')")?;
    node.exec("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'brief' AND backend_type = 'client backend'")?;
    node.exec("DROP DATABASE brief")
}

fn resting_doctor(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("log_connections", "on")
        .with("autovacuum", "off");
    let cluster = stage.mesh(
        plan,
        "CREATE TABLE t (id int PRIMARY KEY); SELECT ha.repset_add_table('default', 't')",
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.eventually("SELECT count(*) FROM ha.doctor() WHERE NOT ok", "0")?;
    start_http(one)?;
    await_metric(one, "pg_ha_doctor_findings{")?;
    wait::until(
        "a round of the doctor opens no connection",
        3 * DOCTOR_ROUND,
        || {
            let since = two.log_position();
            wait::let_run(DOCTOR_ROUND)?;
            let log = two.log_since(since)?;
            Ok(Probe::when(!log.contains("connection received"), log))
        },
    )?;
    one.exec("ALTER TABLE t ADD only_here int")?;
    await_metric(one, "check=\"node n2: schema\"")
}
