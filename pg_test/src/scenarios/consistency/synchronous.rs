//! Guards against a read that misses an acknowledged commit under the consistency synchronous, and a commit that hangs.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::bank::inject;
use super::history::{BUMP, History, READ};
use super::support::{
    CURRENT, HOLDER, Pending, STRICT, SYNCHRONOUS, TROUBLE, WAITING, app, expect, fails,
    strict_with_standbys, synchronous,
};
use crate::harness::cluster::Plan;
use crate::harness::wait::{self, Probe};
use crate::harness::{http, sql, template};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::membership::support::join;
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "synchronous_history",
        "under faults, a group with a read lease misses an acknowledged commit",
        history,
    )
    .needs(&[Need::Root])
    .weight(4)
    .full_only(),
    Scenario::new(
        "synchronous_reads",
        "a client behind a round-robin balancer misses its own writes",
        reads,
    ),
    Scenario::new(
        "synchronous_leases",
        "a lost group stops commits, or one without a lease writes what it has read",
        leases,
    )
    .full_only(),
    Scenario::new(
        "synchronous_bulk",
        "a large write is acknowledged while a healthy group is still applying it",
        bulk,
    )
    .full_only(),
    Scenario::new(
        "synchronous_isolation",
        "a report on another group has no serial order with the writers",
        isolation,
    )
    .full_only(),
    Scenario::new(
        "synchronous_join",
        "a group that joins does not get the level, or no read lease",
        joined,
    )
    .full_only(),
];

const SCHEMA: &str = "CREATE TABLE counter (id int PRIMARY KEY, n int); INSERT INTO counter VALUES (1, 0);
                      CREATE TABLE receipts (batch int, amount int, PRIMARY KEY (batch, amount));
                      CREATE TABLE log (id serial PRIMARY KEY); SELECT ha.table_set_consistency('log', 'eventual')";
const COMMITTING: &str = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'postgres' AND backend_type = 'client backend' AND wait_event_type = 'Extension'";

fn reads(stage: &Stage) -> Result<()> {
    let cluster = synchronous(stage, Plan::nodes(2).with("ha.stale_reads", "allow"), SCHEMA)?;
    let mut sessions = [app(cluster.node(1)?)?, app(cluster.node(2)?)?];
    cluster.expect_all(
        "SELECT ha.consistency(), current_setting('ha.commit_groups')",
        "synchronous | live",
    )?;
    // As an object mapper does it: read on one connection, and save on another.
    for turn in 0..15 {
        let read = sessions[turn % 2].number(READ)?;
        ensure_rows!(read == turn as i64, "turn {turn} reads {read}");
        sessions[1 - turn % 2].exec(&format!("UPDATE counter SET n = {read} + 1"))?;
        expect(&mut sessions[turn % 2], READ, &(read + 1).to_string())?;
    }
    sessions[0].exec("ALTER TABLE counter ADD extra int")?;
    expect(&mut sessions[1], "SELECT count(extra) FROM counter", "0")?;
    sessions[1].exec("CREATE INDEX CONCURRENTLY ON counter (n)")?;

    let one = cluster.node(1)?;
    one.rejects(
        "SELECT ha.table_set_consistency('log', 'synchronous')",
        &["22023"],
        &["only a database"],
    )?;
    one.expect(
        "SET LOCAL ha.commit_groups = local; SHOW ha.commit_groups",
        "local",
    )?;
    one.exec(STRICT)?;
    cluster.sync_all()?;
    cluster.expect_all(
        "SELECT ha.consistency(), current_setting('ha.commit_groups')",
        "strict | local",
    )?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}

fn leases(stage: &Stage) -> Result<()> {
    let cluster = synchronous(
        stage,
        Plan::nodes(3)
            .with("ha.http", "on")
            .with("ha.stale_reads", "allow")
            .with("max_prepared_transactions", "1"),
        SCHEMA,
    )?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    http::wait_status(three, "/current", 200)?;
    one.exec("BEGIN; INSERT INTO receipts VALUES (0, 0); PREPARE TRANSACTION 'p'")?;
    one.exec("COMMIT PREPARED 'p'")?;
    cluster.expect_all("SELECT count(*) FROM receipts", "1")?;

    // Whenever a commit is acknowledged, the group that cannot apply it has lost its lease. That includes a write that
    // only meets the row of an unconfirmed one.
    let mut blocker = app(three)?;
    blocker.exec("BEGIN; INSERT INTO log VALUES (-1)")?;
    one.exec("INSERT INTO log VALUES (-1)")?;
    let insert = "INSERT INTO receipts VALUES (1, 1) ON CONFLICT DO NOTHING";
    let first = Pending::start(app(one)?, insert);
    one.eventually("SELECT count(*) FROM receipts", "2")?;
    one.exec(insert)?;
    three.expect(&format!("SELECT ({CURRENT}), count(*) FROM receipts"), "f | 1")?;
    first.expect("(no rows)")?;
    http::wait_status(three, "/current", 503)?;
    http::wait_for(three, "/metrics", |page| {
        page.body
            .contains("pg_ha_write_set_current{scope=\"n3\",name=\"n3\",write_set=\"default\"} 0")
    })?;
    blocker.exec("ROLLBACK")?;
    three.eventually(CURRENT, "t")?;

    // A group that is cut off from the next holder keeps its lease through the move.
    disable(&cluster, two, three)?;
    two.expect(BUMP, "1")?;
    three.expect(&format!("SELECT ({CURRENT}), ({READ})"), "f | 0")?;
    let (mut stale, mut harmless) = (app(three)?, app(three)?);
    expect(&mut stale, &format!("BEGIN; {READ}"), "0")?;
    expect(&mut harmless, "BEGIN; SELECT count(*) FROM receipts", "2")?;
    enable(two, three)?;
    let error = fails(&mut stale, "UPDATE counter SET n = 0 + 1", "40001")?;
    ensure!(
        error.full_text().contains("no read lease"),
        "{}",
        error.full_text()
    );
    harmless.exec("INSERT INTO receipts VALUES (2, 2); COMMIT")?;
    expect(&mut stale, &format!("ROLLBACK; {READ}"), "1")?;

    // A dead group stops nobody.
    one.expect(BUMP, "2")?;
    three.kill_server()?;
    for (turn, node) in [one, two, one, two].into_iter().enumerate() {
        node.expect(BUMP, &(turn + 3).to_string())?;
    }
    one.expect(READ, "6")?;
    one.expect(COMMITTING, "0")?;
    three.start()?;
    three.eventually(CURRENT, "t")?;
    three.expect(READ, "6")
}

fn bulk(stage: &Stage) -> Result<()> {
    let cluster = synchronous(stage, Plan::nodes(2), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let load = |batch: i32| {
        format!(
            "INSERT INTO log VALUES (-{batch}); INSERT INTO receipts SELECT {batch}, generate_series(1, 50000)"
        )
    };
    // On any machine, this makes the transaction take longer to apply than a lease lasts.
    let mut blocker = app(two)?;
    blocker.exec("BEGIN; INSERT INTO log VALUES (-1)")?;
    let loading = Pending::start(app(one)?, &load(1));
    two.eventually(CURRENT, "f")?;
    one.eventually("SELECT count(*) FROM log", "1")?;
    // Other commits do not wait with it.
    one.expect(BUMP, "1")?;
    wait::holds("the large commit waits", Duration::from_secs(1), || {
        ensure!(!loading.has_ended(), "it is acknowledged");
        Ok(())
    })?;
    blocker.exec("ROLLBACK")?;
    loading.expect("(no rows)")?.exec(BUMP)?;
    expect(
        &mut blocker,
        &format!("SELECT count(*), ({READ}) FROM receipts"),
        "50000 | 2",
    )?;

    // It does not wait for a group that dies.
    blocker.exec("BEGIN; INSERT INTO log VALUES (-2)")?;
    let loading = Pending::start(app(one)?, &load(2));
    one.eventually("SELECT count(*) FROM log", "2")?;
    two.kill_server()?;
    wait::until("the commit is acknowledged", Duration::from_secs(20), || {
        Ok(Probe::when(loading.has_ended(), "it waits"))
    })?;
    loading.expect("(no rows)").map(drop)
}

/// The example of batches and receipts, from the paper on serializable snapshot isolation.
fn isolation(stage: &Stage) -> Result<()> {
    let cluster = synchronous(stage, Plan::nodes(2), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let begin = "BEGIN ISOLATION LEVEL SERIALIZABLE";
    let report = format!(
        "{begin} READ ONLY; SELECT n, (SELECT count(*) FROM receipts WHERE batch = n - 1) FROM counter"
    );
    let mut receipt = app(one)?;
    receipt.exec(&format!(
        "{begin}; INSERT INTO receipts SELECT n, 100 FROM counter"
    ))?;
    app(one)?.exec(&format!("{begin}; {BUMP}; COMMIT"))?;
    // It would show batch 0 as closed and empty.
    let reader = Pending::start(app(two)?, &report);
    two.eventually(WAITING, "1")?;
    receipt.exec("COMMIT")?;
    reader.expect("40001")?;
    expect(&mut app(two)?, &report, "1 | 1")?;

    // Transactions that do not overlap never fail, wherever they run.
    for (turn, level) in ["SERIALIZABLE", "REPEATABLE READ"]
        .into_iter()
        .flat_map(|level| [level; 6])
        .enumerate()
    {
        let mut session = app([one, two][turn % 2])?;
        expect(
            &mut session,
            &format!("BEGIN ISOLATION LEVEL {level}; {READ}"),
            &(turn + 1).to_string(),
        )?;
        session.exec(&format!("{BUMP}; COMMIT"))?;
    }
    one.expect(READ, "13")?;
    one.expect(HOLDER, "n2")
}

fn joined(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    template::use_ready_database(one, &cluster.database)?;
    one.exec(&format!(
        "SELECT ha.cluster_create('n1', {})",
        sql::literal(&one.dsn())
    ))?;
    one.exec(&format!("{SYNCHRONOUS}; {SCHEMA}"))?;
    join(&cluster, 2, 1)?;
    two.expect(
        "SELECT ha.consistency(), current_setting('ha.commit_groups')",
        "synchronous | live",
    )?;
    two.eventually(CURRENT, "t")?;
    one.expect(BUMP, "1")?;
    two.expect(READ, "1")?;
    // A group that leaves does not pass for current.
    one.exec("SELECT ha.node_part('n2')")?;
    one.expect(BUMP, "2")?;
    two.eventually(CURRENT, "f")
}

fn history(stage: &Stage) -> Result<()> {
    let (cluster, regions) = strict_with_standbys(stage, Plan::in_namespaces, SCHEMA)?;
    cluster.node(1)?.exec(SYNCHRONOUS)?;
    History::during(stage, &regions, |history| {
        for round in 0..stage.repetitions(7, 40) {
            let region = if round / 4 % 2 == 0 {
                0
            } else {
                stage.random(1..3) as usize
            };
            history.wait_for_all_regions()?;
            inject(&cluster, &regions, round, region)
                .and_then(|()| regions[0].wait_complete())
                .with_context(|| format!("in round {round}"))?;
        }
        history.wait_for_all_regions()
    })?;
    regions
        .iter()
        .try_for_each(|region| region.primary()?.expect(TROUBLE, "0 | 0 | 0"))
}
