//! Guards against two winners of the DDL lock, rows that overtake their DDL, and freezes that outlive their origin.

use std::thread;

use anyhow::{Result, anyhow, ensure};

use super::support::{all_equal, run, three};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Stop;
use crate::harness::sql;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::replication::mesh;
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "ddl_group_down",
        "DDL diverges or stops writes when a group fails",
        group_down,
    )
    .full_only(),
    Scenario::new(
        "ddl_origin_parted",
        "DDL of a lost node stays on one survivor",
        origin_parted,
    )
    .full_only(),
    Scenario::new(
        "ddl_failover",
        "a failover loses a vote, or leaves the lock taken",
        failover,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "ddl_replay_fails",
        "a replay that keeps failing keeps its table frozen",
        replay_fails,
    )
    .full_only(),
    Scenario::new("ddl_race", "conflicting DDL succeeds on two nodes", race).full_only(),
    Scenario::new(
        "ddl_missing_subscription",
        "a group gets nothing from one of the others, and the doctor is content",
        missing_subscription,
    )
    .full_only(),
    Scenario::new(
        "ddl_holder_cut_off",
        "a freeze outlives the link to its origin",
        holder_cut_off,
    )
    .needs(&[Need::Root])
    .full_only(),
];

const SCHEMA: &str = "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1), (2, 2)";

fn missing_subscription(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(3), SCHEMA)?;
    let (two, third) = (cluster.node(2)?, cluster.node(3)?);
    let findings = "SELECT check_name, found FROM ha.doctor() WHERE NOT ok AND check_name LIKE '%providers'";
    third.expect(findings, "(no rows)")?;
    let name = Cluster::subscription_name(two, third);
    third.exec(&format!("SELECT ha.sub_drop('{name}')"))?;
    two.exec("INSERT INTO t VALUES (3, 3); DELETE FROM t WHERE id = 1")?;
    third.expect(
        findings,
        "node n1: providers | no subscription here to group \"n2\"",
    )?;

    // As the hint says.
    cluster.subscribe(2, 3)?;
    cluster.wait_replicating()?;
    third.expect(findings, "(no rows)")?;
    third.exec("SELECT ha.table_repair('t', 'n2', dry_run => false)")?;
    third.expect("TABLE t ORDER BY id", "2 | 2\n3 | 3")?;
    run(&cluster, 2, "ALTER TABLE t ADD w int")?;
    all_equal(&cluster)
}

fn group_down(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(3), SCHEMA)?;
    let (one, two, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);

    // Rows of node 2 reach node 3 before their table does.
    disable(&cluster, one, third)?;
    run(&cluster, 1, "CREATE TABLE ahead (id int PRIMARY KEY)")?;
    cluster.sync(1, 2)?;
    two.exec("INSERT INTO ahead VALUES (1)")?;
    let waiting = "SELECT count(*) FROM ha.status_subscriptions WHERE current_action LIKE 'waiting for DDL%'";
    third.eventually(waiting, "1")?;
    third.exec("SELECT ha.ddl_catch_up('n2')")?;
    third.eventually("TABLE ahead", "1")?;
    enable(one, third)?;
    cluster.sync_all()?;

    // The holder of the lock dies in its transaction.
    let mut holder = third.session()?;
    holder.exec("BEGIN; ALTER TABLE t ADD lost int")?;
    third.kill_server()?;
    two.exec("INSERT INTO t VALUES (3, 3)")?;
    let create = "SET LOCAL ha.ddl_lock_timeout = '300ms'; CREATE TABLE meanwhile (id int PRIMARY KEY)";
    one.rejects(create, &["55P03"], &["n3", "holds the DDL lock"])?;
    third.start()?;
    run(&cluster, 1, "COMMENT ON TABLE t IS 'the lock is free again'")?;
    cluster.sync_all()?;

    // A majority runs DDL that needs no freeze. Node 3 has changes that nobody else has yet.
    disable(&cluster, third, one)?;
    disable(&cluster, third, two)?;
    third.exec("INSERT INTO t VALUES (5, 5); UPDATE t SET v = 0 WHERE id = 2")?;
    third.stop(Stop::Fast)?;
    run(
        &cluster,
        1,
        "ALTER TABLE t ADD tag text NOT NULL DEFAULT 'old', ADD extra int; ALTER TABLE t ALTER tag DROP DEFAULT",
    )?;
    one.rejects(
        "ALTER TABLE t ADD r float8 DEFAULT random()",
        &["0A000"],
        &["constant default"],
    )?;
    one.exec("UPDATE t SET tag = 'lost', extra = 1 WHERE id = 1")?;
    run(
        &cluster,
        1,
        "CREATE TABLE meanwhile (id int PRIMARY KEY REFERENCES t); INSERT INTO meanwhile VALUES (1)",
    )?;
    run(
        &cluster,
        2,
        "CREATE INDEX ON t (v); ALTER TABLE meanwhile ALTER id SET DEFAULT 2; GRANT SELECT ON t TO PUBLIC",
    )?;
    one.rejects("ALTER TABLE t ALTER v SET NOT NULL", &["08006"], &["n3"])?;
    cluster.sync(2, 1)?;
    two.kill_server()?;
    one.rejects("CREATE TABLE alone ()", &["55P03"], &["1 of 3", "n2", "n3"])?;
    one.exec("CREATE TEMP TABLE local (); DROP TABLE local; INSERT INTO t VALUES (4, 4, 'new')")?;
    two.start()?;
    // It changes a row later than node 1 did, and still without the columns.
    one.stop(Stop::Fast)?;
    third.start()?;
    third.exec("UPDATE t SET v = 0 WHERE id = 1")?;
    one.start()?;
    enable(third, one)?;
    enable(third, two)?;
    all_equal(&cluster)?;
    third.expect(
        "SELECT string_agg(tag, ' ' ORDER BY t.id) FROM t, meanwhile",
        "old old old new old",
    )
}

fn origin_parted(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(3), SCHEMA)?;
    let (lost, two, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    disable(&cluster, lost, third)?;
    run(
        &cluster,
        1,
        "CREATE TABLE last (id int PRIMARY KEY); INSERT INTO last VALUES (1)",
    )?;
    cluster.sync(1, 2)?;
    lost.kill_server()?;
    run(&cluster, 2, "INSERT INTO last VALUES (2)")?;
    run(&cluster, 2, "SELECT ha.node_part('n1', force => true)")?;
    run(&cluster, 3, "ALTER TABLE last RENAME id TO n")?;
    for node in [two, third] {
        node.eventually("SELECT sum(n) FROM last", "3")?;
    }
    Ok(())
}

fn failover(stage: &Stage) -> Result<()> {
    let cluster = mesh::start(stage)?;
    let (two, third) = (cluster.node(2)?, cluster.node(3)?);
    run(&cluster, 1, SCHEMA)?;
    // The first group has voted for node 2, and is frozen, when its primary dies.
    let mut holder = two.session()?;
    holder.exec("BEGIN; ALTER TABLE t RENAME v TO lost")?;
    let promoted = mesh::fail_over(&cluster)?;
    promoted.eventually("SELECT holder FROM ha.ddl_vote", "n2")?;
    promoted.exec("INSERT INTO t (id, v) VALUES (3, 3)")?;
    let rival = "SET LOCAL ha.ddl_lock_timeout = '300ms'; CREATE TABLE rival ()";
    promoted.rejects(rival, &["55P03"], &["n2"])?;
    let state = holder
        .exec("COMMIT")
        .err()
        .as_ref()
        .and_then(sql::server_error)
        .map(|error| error.sqlstate);
    ensure!(
        state.as_deref() == Some("40001"),
        "the commit without its freeze ended with {state:?}"
    );
    holder.exec("ALTER TABLE t RENAME v TO w")?;
    promoted.exec("ALTER TABLE t ALTER w SET NOT NULL")?;
    mesh::wait_equal(&cluster, &[promoted, two, third])
}

fn replay_fails(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(3), SCHEMA)?;
    let two = cluster.node(2)?;
    run(
        &cluster,
        2,
        "SET ha.replicate_ddl = off; ALTER TABLE t ADD CONSTRAINT taken CHECK (true)",
    )?;
    run(
        &cluster,
        1,
        "SET ha.try_ddl = off; SET ha.ddl_lock_timeout = '3s'; ALTER TABLE t ADD CONSTRAINT taken CHECK (v > 0)",
    )?;
    two.exec("INSERT INTO t VALUES (3, 3)")?;
    let next = "SET LOCAL ha.ddl_lock_timeout = '1s'; DROP TABLE t";
    cluster
        .node(1)?
        .rejects(next, &["55P03"], &["n2", "to be applied"])?;
    run(
        &cluster,
        2,
        "SET ha.replicate_ddl = off; ALTER TABLE t DROP CONSTRAINT taken",
    )?;
    two.eventually(
        "SELECT state FROM ha.ddl_history WHERE command_tag = 'ALTER TABLE'",
        "unfrozen",
    )?;
    two.eventually("SELECT severity FROM ha.events WHERE kind = 'ddl'", "warning")
}

fn race(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(3), SCHEMA)?;
    let rounds = stage.repetitions(30, 200);
    // Each node tries to create each table. It returns the number of those that it created.
    let compete = |number: usize| -> Result<usize> {
        let mut session = cluster.node(number)?.session()?;
        let mut won = 0;
        for round in 0..rounds {
            let statement = match round % 3 {
                0 => format!("ALTER TABLE t ADD c{round} int DEFAULT {number}"),
                _ => format!("CREATE TABLE t{round} AS SELECT {number} AS winner"),
            };
            match session.exec(&statement) {
                Ok(()) => won += 1,
                Err(error)
                    if sql::server_error(&error).is_some_and(|it| it.message.contains("already exists")) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(won)
    };
    let won = thread::scope(|scope| {
        let sessions = [1, 2, 3].map(|number| scope.spawn(move || compete(number)));
        let ended = sessions
            .into_iter()
            .map(|session| session.join().map_err(|_| anyhow!("a session panicked"))?);
        ended.sum::<Result<usize>>()
    })?;
    ensure!(won == rounds, "{won} statements succeeded in {rounds} rounds");
    all_equal(&cluster)
}

fn holder_cut_off(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(3).in_namespaces(), SCHEMA)?;
    let mut holder = cluster.node(1)?.session()?;
    // Short timeouts only where they must expire: on a busy machine, a working link can be as slow.
    holder.exec("BEGIN; SET LOCAL ha.ddl_lock_timeout = '6s'; ALTER TABLE t ALTER v SET NOT NULL")?;
    holder.exec("SET LOCAL ha.connect_timeout = '1s'")?;
    cluster.network()?.isolate(1)?;
    run(&cluster, 2, "INSERT INTO t VALUES (3, NULL)")?;
    let state = holder
        .exec("COMMIT")
        .err()
        .as_ref()
        .and_then(sql::server_error)
        .map(|error| error.sqlstate);
    ensure!(
        state.as_deref() == Some("40001"),
        "the commit without its freeze ended with {state:?}"
    );
    cluster.network()?.heal()?;
    all_equal(&cluster)
}
