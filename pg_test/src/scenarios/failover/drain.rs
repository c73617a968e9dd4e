//! Failure story: a switchover waits for the session that requested it, or for a transaction that never ends.

use anyhow::{Result, ensure};
use postgres::{Client, NoTls};

use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "drain_limits",
    "a switchover waits for its own caller, or for ever for an open transaction",
    limits,
)
.full_only()];

const TIMEOUTS: &str = "SELECT split_part(message, ': ', 2) FROM ha.events WHERE kind = 'drain_timeout'";

fn connect(node: &Node, database: &str) -> Result<Client> {
    let dsn = format!(
        "host=127.0.0.1 port={} user=postgres dbname={database}",
        node.router_port()
    );
    wait::until("the router accepts clients", TIMEOUT, || {
        Ok(Probe::Ready(Client::connect(&dsn, NoTls)?))
    })
}

fn limits(stage: &Stage) -> Result<()> {
    let timeout = |value: &str| ("ha.switchover_drain_timeout".to_owned(), value.to_owned());
    let plan = group::plan(3)
        .with("ha.router", "transaction")
        .node(1, |spec| spec.settings.push(timeout("30s")))
        .node(2, |spec| spec.settings.push(timeout("3s")));
    let cluster = group::start(stage, plan)?;
    let (one, two, three, db) = (
        cluster.node(1)?,
        cluster.node(2)?,
        cluster.node(3)?,
        &cluster.database,
    );

    // The caller's backend ends with its server, so it may get no answer.
    let _answer = connect(three, db)?.batch_execute("SELECT ha.switchover('n2')");
    ensure!(group::other_primary(&cluster, one)?.name == "n2");
    group::wait_complete(&cluster)?;
    ensure!(one.rows(TIMEOUTS)?.is_empty(), "the drain waited for its caller");

    let mut client = connect(three, db)?;
    client.batch_execute("BEGIN; CREATE TABLE unfinished ()")?;
    group::switch_over(two, one)?;
    ensure!(group::other_primary(&cluster, two)?.name == "n1");
    two.eventually(TIMEOUTS, "n3")?;
    let _outcome = client.batch_execute("COMMIT");
    ensure!(one.value("SELECT to_regclass('unfinished')")?.is_none());
    Ok(())
}
