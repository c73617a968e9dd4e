//! `pg_ha router`, on the application's host. No member here runs a router of its own.

mod addresses;
mod crowding;
mod drivers;
mod front;
mod handshakes;
mod harmless;
mod limits;
mod logins;
mod losses;
mod moves;
mod restarts;
mod shutdown;
mod waiting;

use std::process::{Child, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use super::output;
use crate::harness::cleanup::{self, Registration, Resource};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::german::has_words;
use crate::harness::node::{DATABASE, Node};
use crate::harness::standalone_router::StandaloneRouter;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::Wire;
use crate::harness::{group, process};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::workload::tpcb;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "router_standalone_pgbench",
        "a client of pgbench aborts when a member is killed or silent, or its count differs from the history",
        losses::pgbench,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "router_standalone_drivers",
        "with the manual's example, Django, psycopg, node-postgres or JDBC loses a connection or gets another error than 40001",
        drivers::scenario,
    )
    .needs(&[Need::Root, Need::Python, Need::NodeJs, Need::Drivers])
    .full_only(),
    Scenario::new(
        "router_standalone_sites",
        "a standalone router stays with the old site, after a switch or while that still commits",
        moves::sites,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "router_standalone_switchover",
        "a switchover gives a standalone router's client an error, or runs a request twice or not at all",
        moves::switchover,
    )
    .full_only(),
    Scenario::new(
        "router_standalone_moved_clients",
        "a standalone router does not follow its clients to another group",
        moves::other_group,
    )
    .full_only(),
    Scenario::new(
        "router_standalone_addresses",
        "a wrong address of a standalone router gives no clear message, or its clients do not wait for a member",
        addresses::scenario,
    )
    .full_only(),
    Scenario::new(
        "router_standalone_shutdown",
        "a fast shutdown of the primary disconnects the open transactions of a standalone router",
        shutdown::scenario,
    )
    .full_only(),
    Scenario::new(
        "router_standalone_limits",
        "a standalone router exceeds a connection limit, or ends a client whose role cannot log in once more",
        limits::scenario,
    )
    .full_only(),
    Scenario::new("router_standalone_crowding", "a query waits for connections that the free backends of other routers take", crowding::scenario).full_only(),
Scenario::new("router_standalone_restarts", "a restart of a standalone router refuses connections, or stalls them for an idle transaction", restarts::scenario).full_only(),
Scenario::new(
        "router_standalone_tls",
        "a standalone router takes a password in clear from another host, or gives one to an unverified server",
        logins::tls,
    )
    .needs(&[Need::Root, Need::Openssl])
    .full_only(),
    Scenario::new(
        "router_standalone_handshakes",
        "the router and libpq disagree on a certificate or on an option for TLS",
        handshakes::scenario,
    )
    .needs(&[Need::Openssl])
    .full_only(),
    Scenario::new(
        "router_standalone_waiting",
        "clients wait behind a router, and neither the status nor pg_ha clients names the one that holds their backend",
        waiting::culprit,
    ),
    Scenario::new(
        "router_standalone_harmless",
        "a ping gets 08007 from a dying server, or a Sync behind a refused request ends the connection",
        harmless::scenario,
    ),
    Scenario::new(
        "router_standalone_logins",
        "a client of a standalone router gets a right that a direct connection lacks",
        logins::scenario,
    ),
];

const PASSWORD: &str = "secret";
const HBA: &str = "local all postgres trust\nhost all postgres 0.0.0.0/0 trust\nhost all all 0.0.0.0/0 scram-sha-256\n\
                   local replication all trust\nhost replication all 0.0.0.0/0 trust\n";
pub(crate) const ROLE: &str = "CREATE ROLE app LOGIN PASSWORD 'secret'; GRANT CREATE ON SCHEMA public TO app";

/// Every role but `postgres` needs its password.
pub(crate) fn with_passwords(plan: Plan, nodes: usize) -> Plan {
    (1..=nodes).fold(plan, |plan, number| {
        plan.node(number, |spec| spec.hba = Some(HBA.to_owned()))
    })
}

/// A group of three with the ordinary role `app`. A loaded machine must not cut a drain short.
fn trio(stage: &Stage, plan: impl FnOnce(Plan) -> Plan) -> Result<Arc<Cluster>> {
    let patient = group::plan(3).with("ha.switchover_drain_timeout", "60s");
    let cluster = group::start(stage, with_passwords(plan(patient), 3))?;
    cluster.node(1)?.exec(ROLE)?;
    for node in &cluster.nodes {
        node.eventually("SELECT count(*) FROM pg_roles WHERE rolname = 'app'", "1")?;
    }
    Ok(cluster)
}

fn connect(router: &StandaloneRouter) -> Result<Wire> {
    router.log_in(router.port, "app", DATABASE, PASSWORD)
}

/// What psql prints for a login with these parameters and a query, also if it fails.
fn psql(router: &StandaloneRouter, parameters: &str, sql: &str) -> Result<String> {
    let login = format!("dbname={DATABASE} user=app password={PASSWORD} {parameters}");
    let output = router
        .client("psql")
        .args(["-XAtw", "-d", &login, "-c", sql])
        .output()?;
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// A login with these parameters must print these words.
fn says(router: &StandaloneRouter, parameters: &str, words: &str) -> Result<()> {
    let seen = psql(router, parameters, "SELECT 'logged in'")?;
    ensure!(
        has_words(&seen, words),
        "{parameters}: expected {words:?}, got {seen}"
    );
    Ok(())
}

/// pgbench's own TPC-B through the router, until the scenario ends it.
pub(crate) struct Pgbench(
    Option<Child>,
    #[expect(dead_code, reason = "held until the drop")] Registration,
);

impl Pgbench {
    pub(crate) fn initialize(router: &StandaloneRouter) -> Result<()> {
        let mut pgbench = router.client("pgbench");
        output(
            pgbench
                .env("PGPASSWORD", PASSWORD)
                .args(["-iq", "-U", "app", DATABASE]),
        )
        .map(drop)
    }

    pub(crate) fn start(stage: &Stage, router: &StandaloneRouter, options: &[&str]) -> Result<Pgbench> {
        let mut pgbench = router.client("pgbench");
        pgbench
            .env("PGPASSWORD", PASSWORD)
            .args(["-n", "-T3000", "-U", "app"])
            .args(options);
        let child = pgbench
            .arg(DATABASE)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let registration = cleanup::register(stage.name, Resource::Process(child.id()));
        Ok(Pgbench(Some(child), registration))
    }

    /// Waits until the history grows on this server.
    pub(crate) fn await_progress(&mut self, primary: &Node) -> Result<()> {
        const COUNT: &str = "SELECT count(*) FROM pgbench_history";
        let (child, before) = (self.0.as_mut().context("it has ended")?, primary.number(COUNT)?);
        wait::until("pgbench goes on", TIMEOUT, || {
            let count = primary.number(COUNT)?;
            Ok(Probe::when(
                count > before + 50 || child.try_wait()?.is_some(),
                count.to_string(),
            ))
        })?;
        match child.try_wait()? {
            Some(_) => self
                .finish()
                .and_then(|(_, report)| anyhow::bail!("pgbench has ended: {report}")),
            None => Ok(()),
        }
    }

    /// Returns the count of its transactions, and its report. No client may have aborted, and no transaction failed.
    pub(crate) fn finish(&mut self) -> Result<(i64, String)> {
        let child = self.0.take().context("it has ended")?;
        process::finish_pgbench(child.id());
        let output = child.wait_with_output()?;
        let report = String::from_utf8_lossy(&[output.stdout, output.stderr.clone()].concat()).into_owned();
        let is_clean = output.status.success() && output.stderr.is_empty();
        ensure!(
            is_clean && report.contains("number of failed transactions: 0 "),
            "pgbench: {report}"
        );
        let count = report
            .lines()
            .find_map(|line| line.strip_prefix("number of transactions actually processed: "));
        Ok((count.context("pgbench has no count")?.parse()?, report))
    }
}

impl Drop for Pgbench {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            let _ended = child.kill().and_then(|()| child.wait());
        }
    }
}

/// The balances equal the history, which has a row for each transaction that pgbench has counted.
pub(crate) fn audit(primary: &Node, transactions: i64) -> Result<()> {
    primary.expect("SELECT count(*) FROM pgbench_history", &transactions.to_string())?;
    tpcb::balanced(primary)
}
