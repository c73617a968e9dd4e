//! Failure story: a standalone router needs connections of its own to check logins and to watch the server. A role that has
//! none to spare, or can no longer log in, loses what a direct connection would keep. Or several routers exceed its limit.

use anyhow::{Context, Result, ensure};

use super::{PASSWORD, ROLE, connect, says, with_passwords};
use crate::harness::cluster::Plan;
use crate::harness::node::{DATABASE, Node};
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::wire::query;
use crate::runner::scenario::Stage;

/// The router doubts a silent server after 2 seconds, and gives up one that is no primary after 5 more.
const LONG_QUERY: &str = "SELECT 'done' FROM pg_sleep(11)";

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(with_passwords(Plan::nodes(1), 1))?;
    cluster.create_database()?;
    let node = cluster.node(1)?;
    node.exec(ROLE)?;
    let start = || StandaloneRouter::start(stage, None, &addresses([node]), &[]);
    long_queries(node, start).context("long queries")?;
    let routers = [start()?, start()?];
    one_limit(node, &routers).map_err(|error| routers[1].explain(error))
}

/// Each role has a router of its own, which therefore has no other login to ask the server with.
fn long_queries(node: &Node, start: impl Fn() -> Result<StandaloneRouter>) -> Result<()> {
    let mut running = Vec::new();
    for (role, change) in [
        ("limited", "CONNECTION LIMIT 1"),
        ("rotated", "PASSWORD 'another'"),
        ("expired", "VALID UNTIL '2000-01-01'"),
        ("locked", "NOLOGIN"),
    ] {
        node.exec(&format!("CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'"))?;
        let router = start()?;
        let mut client = router.log_in(router.port, role, DATABASE, PASSWORD)?;
        node.exec(&format!("ALTER ROLE {role} {change}"))?;
        client.send(&[&query(LONG_QUERY)])?;
        running.push((role, router, client));
    }
    for (role, router, client) in &mut running {
        let answers = client.expect("done").and_then(|_| client.check("SELECT 1", "1"));
        answers.context(*role).map_err(|error| router.explain(error))?;
        let login = router
            .begin_login(router.port, role, DATABASE, PASSWORD)?
            .answer()?;
        ensure!(login.status.is_none(), "{role} has logged in again: {login:?}");
    }
    Ok(())
}

/// The server counts the transactions of all routers against one limit.
fn one_limit(node: &Node, [first, second]: &[StandaloneRouter; 2]) -> Result<()> {
    node.exec("ALTER ROLE app CONNECTION LIMIT 2")?;
    let mut clients = [connect(first)?, connect(second)?];
    for client in &mut clients {
        client.take_backend()?;
    }
    for router in [first, second] {
        says(router, "", "too many connections for role")?;
    }
    node.expect("SELECT count(*) FROM pg_stat_activity WHERE usename = 'app' AND xact_start IS NOT NULL AND application_name = ''", "2")?;
    // A free backend makes room for the next client of its router.
    let [_busy, mut leaving] = clients;
    leaving.run("COMMIT")?;
    drop(leaving);
    says(second, "", "logged in")
}
