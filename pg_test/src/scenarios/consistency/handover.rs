//! Guards against a healthy group that cannot write or apply, because of where a token is or has been.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use anyhow::{Result, anyhow, ensure};

use super::support::{HOLDER, TROUBLE, app, strict, strict_with_standbys};
use crate::harness::cluster::Plan;
use crate::harness::http;
use crate::harness::node::Stop;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "strict_clean_shutdown",
        "a region that is shut down takes the token along",
        clean_shutdown,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "strict_giver_lost",
        "a former holder dies, and a third group applies nothing from the next",
        giver_lost,
    )
    .full_only(),
    Scenario::new(
        "strict_long_writers",
        "two workers with long transactions keep the token for ever",
        long_writers,
    )
    .full_only(),
];

const SCHEMA: &str =
    "CREATE TABLE jobs (id int PRIMARY KEY, n int); INSERT INTO jobs VALUES (0, 0), (1, 0), (2, 0)";
const BUMP: &str = "UPDATE jobs SET n = n + 1 WHERE id = 0 RETURNING n";

fn clean_shutdown(stage: &Stage) -> Result<()> {
    let (cluster, regions) = strict_with_standbys(stage, |plan| plan, SCHEMA)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.expect(BUMP, "1")?;
    let mut open = app(one)?;
    open.exec(&format!("BEGIN; {BUMP}"))?;
    regions[0]
        .nodes()?
        .iter()
        .try_for_each(|node| node.stop(Stop::Fast))?;
    three.expect(BUMP, "2")?;
    two.expect(BUMP, "3")?;
    two.stop(Stop::Fast)?;
    three.expect(BUMP, "4")?;
    three.expect(TROUBLE, "0 | 0 | 0")
}

fn giver_lost(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(3).with("ha.http", "on"), SCHEMA)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    // Node 3 has the giver's last write, but not the move.
    one.expect(BUMP, "1")?;
    two.expect(BUMP, "2")?;
    cluster.sync_all()?;
    disable(&cluster, two, three)?;
    one.expect(BUMP, "3")?;
    three.eventually("SELECT n FROM jobs WHERE id = 0", "3")?;
    three.expect(BUMP, "4")?;
    enable(two, three)?;
    cluster.sync_all()?;

    // Node 1 lacks the giver's last write. It waits, and says so.
    disable(&cluster, three, one)?;
    three.expect(BUMP, "5")?;
    two.expect(BUMP, "6")?;
    let waiting = "SELECT provider_node, last_error LIKE '%group \"n3\"%node_part(''n3'', force => true)%' FROM ha.status_subscriptions WHERE status = 'waiting'";
    one.eventually(waiting, "n2 | t")?;
    one.expect("SELECT n FROM jobs WHERE id = 0", "4")?;
    enable(three, one)?;
    one.eventually("SELECT n FROM jobs WHERE id = 0", "6")?;
    one.expect(waiting, "(no rows)")?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")?;

    // Only an administrator can remove a lost holder. The error gives the command.
    two.kill_server()?;
    let command = "ha.node_part('n2', force => true)";
    one.rejects(
        &format!("SET LOCAL ha.token_timeout = '200ms'; {BUMP}"),
        &["55P03"],
        &[command],
    )?;
    one.eventually("SELECT count(*) FROM ha.doctor() d WHERE NOT ok AND check_name LIKE '%token' AND d::text LIKE '%node_part(''n2'', force%'", "1")?;
    let status = one
        .client("pg_ha")
        .args(["status", "-d", &cluster.database])
        .output()?;
    let status = String::from_utf8_lossy(&status.stdout);
    let words: Vec<&str> = status.split_whitespace().collect();
    ensure!(words.join(" ").contains(command), "{status}");
    http::wait_for(one, "/metrics", |page| {
        page.body.contains("write_set=\"default\",holder=\"n2\"} 1")
    })
    .map(drop)
}

fn long_writers(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(2), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let is_over = AtomicBool::new(false);
    let work = |id: u32| -> Result<()> {
        let mut session = app(one)?;
        session.exec(&format!(
            "SET ha.token_timeout = 0; SELECT pg_sleep({id} * 2 - 2)"
        ))?;
        while !is_over.load(Relaxed) {
            session.exec(&format!(
                "BEGIN; SELECT FROM jobs WHERE id = {id} FOR UPDATE; SELECT pg_sleep(4); COMMIT"
            ))?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let workers = [1, 2].map(|id| scope.spawn(move || work(id)));
        let outcome = one
            .eventually(
                "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'BEGIN; SELECT FROM jobs%'",
                "2",
            )
            .and_then(|()| two.expect(BUMP, "1"));
        is_over.store(true, Relaxed);
        let mut workers = workers.into_iter();
        workers
            .try_for_each(|worker| worker.join().map_err(|_| anyhow!("a worker panicked"))?)
            .and(outcome)
    })?;
    two.expect(BUMP, "2")?;
    two.expect(HOLDER, "n2")
}
