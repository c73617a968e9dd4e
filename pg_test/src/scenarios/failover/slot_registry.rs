//! Failure story: a standby is promoted that has not heard the latest about the logical slots. A dropped slot is back, a
//! new one is gone without a word, or VACUUM removes the catalog rows of another standby's copy.

use anyhow::{Result, ensure};

use super::slot_sync::{create_slot, read_on, wait_copied, wait_following};
use crate::harness::group;
use crate::harness::node::{Node, Stop};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_slots_missed",
        "after a failover a slot that was just dropped is back, or one that was just created has vanished",
        missed,
    )
    .full_only(),
    Scenario::new(
        "group_slots_two_failovers",
        "the first of two new primaries removes the catalog rows that the second one's copy needs",
        two_failovers,
    )
    .full_only(),
];

const SLOTS: &str = "SELECT string_agg(slot_name || ' ' || (wal_status <> 'lost'), ', ' ORDER BY slot_name) \
                     FROM pg_replication_slots WHERE slot_type = 'logical'";

/// Runs a replication command.
fn replicate(node: &Node, action: &str, slot: &str) -> Result<bool> {
    let mut command = node.client("pg_recvlogical");
    Ok(command
        .args([action, "--slot", slot, "--dbname", &node.database])
        .output()?
        .status
        .success())
}

fn missed(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let first = cluster.node(1)?;
    let second = cluster.node(2)?;
    let third = cluster.node(3)?;
    for slot in ["kept", "dropped", "reused"] {
        create_slot(&cluster, slot)?;
        wait_copied(&cluster, slot)?;
    }
    first.exec("SELECT ha.node_set('n2', 'priority', '0')")?;
    third.stop(Stop::Fast)?;
    first.exec("SELECT pg_drop_replication_slot('reused')")?;
    create_slot(&cluster, "reused")?;
    first.exec("SELECT pg_copy_logical_replication_slot('kept', 'copied')")?;
    ensure!(
        replicate(first, "--create-slot", "created")?,
        "the slot was not created"
    );
    ensure!(
        replicate(first, "--drop-slot", "dropped")?,
        "the slot was not dropped"
    );
    first.kill_server()?;
    third.start()?;
    third.eventually("SELECT pg_is_in_recovery()", "f")?;
    const AFTERWARDS: &str = "copied false, created false, kept true, reused false";
    third.eventually(SLOTS, AFTERWARDS)?;

    // Without a majority no slot is created.
    second.stop(Stop::Fast)?;
    let create = "SELECT pg_create_logical_replication_slot('alone', 'pgoutput')";
    third.rejects(create, &["55000"], &["could not create replication slot"])?;
    ensure!(
        !replicate(third, "--create-slot", "alone")?,
        "the slot was created"
    );
    third.expect(SLOTS, AFTERWARDS)
}

fn two_failovers(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let first = cluster.node(1)?;
    let second = cluster.node(2)?;
    let third = cluster.node(3)?;
    first.exec("CREATE TABLE changed (a int)")?;
    create_slot(&cluster, "feed")?;
    wait_copied(&cluster, "feed")?;
    let needed =
        third.number("SELECT catalog_xmin::text FROM pg_replication_slots WHERE slot_name = 'feed'")?;
    third.stop(Stop::Fast)?;
    first.exec("INSERT INTO changed VALUES (1)")?;
    first.exec("DROP TABLE changed")?;
    read_on(&cluster, "feed")?;
    wait_following(&cluster, second, "feed")?;

    // The next primary has never heard of the absent standby's copy, and retains nothing for it.
    second.stop(Stop::Fast)?;
    std::fs::remove_dir_all(second.data().join("pg_replslot/ha_rewind"))?;
    second.start()?;
    let retains = format!(
        "SELECT catalog_xmin::text::bigint <= {needed} FROM pg_replication_slots WHERE slot_name = 'ha_rewind'"
    );
    second.eventually(&retains, "t")?;
    first.eventually(
        "SELECT copied_to @> '{n2}' FROM ha.status_slots WHERE slot_name = 'feed'",
        "t",
    )?;
    group::switch_over(first, second)?;
    second.eventually(
        "SELECT count(*) FROM pg_stat_replication WHERE sync_state <> 'async'",
        "1",
    )?;
    second.exec("SELECT ha.node_set('n1', 'priority', '0')")?;
    second.exec("VACUUM pg_class, pg_attribute")?;
    second.exec("INSERT INTO acknowledged VALUES (1)")?;
    second.kill_server()?;
    third.start()?;
    third.eventually("SELECT pg_is_in_recovery()", "f")?;
    third.eventually(
        "SELECT count(*) FROM pg_logical_slot_peek_changes('feed', NULL, NULL) WHERE data LIKE '%changed: INSERT%'",
        "1",
    )
}
