//! Failure story: a provider forwards changes from another replication system as its own, and large or prepared
//! transactions are lost.

use anyhow::{Result, ensure};

use super::basic::{scenario, subscribe};
use crate::harness::cluster::Plan;
use crate::harness::sql::literal;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario(
        "forwarding_others",
        "what a provider got by native replication is not sent on where it is large or was prepared",
        others,
    )
    .full_only(),
    scenario(
        "forwarding_sync_event",
        "who waits for a change that a third node forwards waits for ever, or not long enough",
        sync_event,
    )
    .full_only(),
];

fn others(stage: &Stage) -> Result<()> {
    // n1 is a server like any other, without a node; n2 subscribes to it natively.
    let plan = Plan::nodes(3)
        .with("max_prepared_transactions", "20")
        .with("logical_decoding_work_mem", "64kB");
    let cluster = stage.cluster(plan)?;
    cluster.create_database()?;
    let (first, second, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    for node in [second, third] {
        node.exec("CREATE EXTENSION pg_ha")?;
        cluster.create_node(node)?;
    }
    cluster.everywhere("CREATE TABLE t (id int PRIMARY KEY, v text)")?;
    first.exec("CREATE PUBLICATION p FOR TABLE t")?;
    second.exec("SELECT ha.repset_add_table('default', 't')")?;
    let name = subscribe(&cluster, 2, 3, "{all}")?;
    cluster.wait_status(third, &name, "replicating")?;
    third.exec(&format!(
        "SELECT ha.sub_alter_options('{name}', '{{\"two_phase\": true}}')"
    ))?;
    second.eventually("SELECT two_phase AND active FROM pg_replication_slots", "t")?;
    second.exec(&format!(
        "CREATE SUBSCRIPTION s CONNECTION {} PUBLICATION p WITH (copy_data = false, two_phase = true)",
        literal(&first.dsn())
    ))?;
    second.eventually("SELECT subtwophasestate FROM pg_subscription", "e")?;

    let count = "SELECT count(*) FROM t";
    first.exec("INSERT INTO t VALUES (1, 'small')")?;
    third.eventually(count, "1")?;
    first.exec("INSERT INTO t SELECT g, repeat('large', 20) FROM generate_series(2, 5000) g")?;
    second.eventually(count, "5000")?;
    third.eventually(count, "5000")?;

    let mut session = first.session()?;
    session.exec("BEGIN; INSERT INTO t VALUES (5001, 'prepared'); PREPARE TRANSACTION 'a'")?;
    session.exec("BEGIN; INSERT INTO t VALUES (5002, 'gone'); PREPARE TRANSACTION 'b'")?;
    second.eventually("SELECT count(*) FROM pg_prepared_xacts", "2")?;
    session.exec("ROLLBACK PREPARED 'b'")?;
    session.exec("COMMIT PREPARED 'a'")?;
    let tail = "SELECT id FROM t WHERE id > 5000";
    second.eventually(tail, "5001")?;
    third.eventually(tail, "5001")?;
    second.exec("INSERT INTO t VALUES (6000, 'of n2')")?;
    cluster.sync(2, 3)?;
    third.eventually("SELECT id FROM t WHERE id > 5000 ORDER BY id", "5001\n6000")
}

fn sync_event(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(4))?;
    cluster.create_nodes()?;
    cluster.everywhere("CREATE TABLE t (id int PRIMARY KEY); SELECT ha.repset_add_table('default', 't')")?;
    let (first, second, last) = (cluster.node(1)?, cluster.node(2)?, cluster.node(4)?);
    // n1 -> n2 -> n3 -> n4, and back from n4 to n3.
    cluster.subscribe(1, 2)?;
    subscribe(&cluster, 2, 3, "{all}")?;
    subscribe(&cluster, 3, 4, "{all}")?;
    cluster.wait_replicating()?;
    let waits =
        |lsn: &str, time: &str| last.text(&format!("SELECT ha.wait_for_sync_event('n1', '{lsn}', '{time}')"));
    for id in 1..=5 {
        first.exec(&format!("INSERT INTO t VALUES ({id})"))?;
        let lsn = first.text("SELECT ha.sync_event()")?;
        ensure!(waits(&lsn, "60 s")? == "t", "it did not come in a minute");
        let there = last.number(&format!("SELECT count(*) FROM t WHERE id = {id}"))?;
        ensure_rows!(there == 1, "n4 did not wait for row {id}");
    }
    // Held up two nodes before.
    disable(&cluster, first, second)?;
    first.exec("INSERT INTO t VALUES (10)")?;
    let lsn = first.text("SELECT ha.sync_event()")?;
    ensure!(
        waits(&lsn, "1500 ms")? == "f",
        "what n2 has not got yet is said to be on n4"
    );
    enable(first, second)?;
    ensure!(waits(&lsn, "60 s")? == "t");
    ensure!(last.number("SELECT count(*) FROM t WHERE id = 10")? == 1);
    let checked = last.rows(
        "SELECT found, wanted FROM ha.doctor() WHERE check_name IN ('max_replication_slots', 'max_active_replication_origins')
          AND wanted = 'at least 3'",
    )?;
    ensure!(
        !checked.is_empty(),
        "ha.doctor does not count the paths of n1, n2 and n3"
    );

    // An origin that no node receives from: the two nodes that ask each other must not do so for ever.
    subscribe(&cluster, 4, 3, "{all}")?;
    cluster.wait_replicating()?;
    second.exec("SELECT ha.sub_drop('sub_n2_n1')")?;
    let call = format!("SELECT ha.wait_for_sync_event('n1', '{lsn}', '60 s')");
    last.rejects(&call, &["42704"], &["n1", "forward"])?;
    Ok(())
}
