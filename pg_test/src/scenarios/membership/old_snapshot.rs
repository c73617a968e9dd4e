//! Guards against a transaction whose snapshot is older than the wake of multi-master, and to which pg_ha therefore looks
//! dormant.

use anyhow::Result;

use super::support::join;
use crate::harness::cluster::Plan;
use crate::harness::template;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "join_beside_old_snapshots",
    "after setval() or DDL under a snapshot from before the wake, two groups draw the same ids or a table lacks triggers",
    old_snapshots,
)
.full_only()];

const SCHEMA: &str = "
    CREATE TABLE fresh (id serial PRIMARY KEY); CREATE TABLE written (id serial PRIMARY KEY);
    CREATE TABLE serialized (id serial PRIMARY KEY); CREATE TABLE dropped (id serial PRIMARY KEY);
    CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY RANGE (id);
    CREATE TABLE parts_0 PARTITION OF parts FOR VALUES FROM (0) TO (10)";

fn old_snapshots(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.retry_max", "1s"))?;
    let one = cluster.node(1)?;
    template::use_ready_database(one, &cluster.database)?;
    cluster.create_node(one)?;
    one.exec("SELECT ha.ddl_start_at(0, 'dormant')")?;
    one.exec(SCHEMA)?;
    one.expect("SELECT ha.cluster_state()", "dormant")?;
    let late = [
        ("REPEATABLE READ", "SELECT setval('fresh_id_seq', 100)"),
        (
            "REPEATABLE READ",
            "SELECT pg_current_xact_id(); SELECT setval('written_id_seq', 100)",
        ),
        ("SERIALIZABLE", "SELECT setval('serialized_id_seq', 100, false)"),
        (
            "REPEATABLE READ",
            "CREATE TABLE parts_1 PARTITION OF parts FOR VALUES FROM (10) TO (20); DROP TABLE dropped",
        ),
    ];
    let mut sessions = Vec::new();
    for (level, statement) in late {
        let mut session = one.session()?;
        session.exec(&format!("BEGIN ISOLATION LEVEL {level}; SELECT 1"))?;
        sessions.push((session, statement));
    }
    join(&cluster, 2, 1)?;
    for (mut session, statement) in sessions {
        session.exec(&format!("{statement}; COMMIT"))?;
    }
    cluster.sync_all()?;
    // Neither group sees the other's draws while they write.
    cluster.everywhere("SELECT ha.sub_disable(subscription_name) FROM ha.subscriptions")?;
    cluster.on_all(|node| node.eventually("SELECT workers FROM ha.status_subscriptions", "0"))?;
    for table in ["fresh", "written", "serialized"] {
        cluster.everywhere(&format!("INSERT INTO {table} SELECT FROM generate_series(1, 20)"))?;
    }
    cluster.everywhere("SELECT ha.sub_enable(subscription_name) FROM ha.subscriptions")?;
    cluster.sync_all()?;
    cluster.expect_all(
        "SELECT (SELECT count(*) FROM fresh), (SELECT count(*) FROM written), (SELECT count(*) FROM serialized)",
        "40 | 40 | 40",
    )?;
    let triggers = |table| {
        format!("ARRAY(SELECT tgname FROM pg_trigger WHERE tgrelid = '{table}'::regclass ORDER BY 1)")
    };
    cluster.expect_all(
        &format!("SELECT {} = {}", triggers("parts_0"), triggers("parts_1")),
        "t",
    )?;
    cluster.expect_all(
        "SELECT count(*) FROM (SELECT relation FROM ha.replication_set_tables UNION ALL SELECT relation FROM ha.sequence_kinds) r
          WHERE NOT EXISTS (SELECT FROM pg_class WHERE oid = relation)",
        "0",
    )
}
