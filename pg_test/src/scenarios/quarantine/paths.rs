//! Failure story: while a change is quarantined, it also arrives by a second path, or its partition is truncated under
//! another name. After the retry it counts twice, or overrides a later change.

use std::sync::Arc;

use anyhow::Result;

use super::basic::{RETRY_ALL, TABLES, accept_large, refuse_large};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::forwarding::basic::{subscribe, sync_along};
use crate::scenarios::support::{add_everywhere, disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "quarantine_ways",
        "a quarantined change that arrived by two paths is applied twice when it is retried",
        paths,
    )
    .full_only(),
    Scenario::new(
        "quarantine_ways_counted",
        "a change that waits behind a counter's change, or for a missing column, is quarantined by each \
         path and counts twice",
        counted,
    )
    .full_only(),
    Scenario::new(
        "quarantine_ways_overtaken",
        "a counter's delete is quarantined on one path, and its retry removes the next row with that key, \
         which arrived by the other path",
        overtaken,
    )
    .full_only(),
    Scenario::new(
        "quarantine_ways_forwarded",
        "a change that a forwarder quarantined arrives long after its direct copy, and rows without a key \
         are duplicated",
        forwarded,
    )
    .full_only(),
    Scenario::new(
        "quarantine_ways_dead",
        "a forwarder delivers only a transaction's delete, and the quarantined change before it brings \
         the row back",
        tombstone,
    )
    .full_only(),
    Scenario::new(
        "quarantine_ways_dropped",
        "one of two paths is dropped, and the other one repeats its changes, or omits those that it had \
         quarantined",
        dropped,
    )
    .full_only(),
    Scenario::new(
        "quarantine_ways_apart",
        "a subscription with changes in quarantine cannot be dropped, although no other one brings \
         anything that it does",
        disconnected,
    )
    .full_only(),
    Scenario::new(
        "quarantine_ways_not_merged",
        "a forwarder without the rule for a counter comes first, and its useless change stands for the \
         writer's",
        not_merged,
    )
    .full_only(),
    Scenario::new(
        "quarantine_ways_emptied_in_part",
        "one path has truncated one of two tables, the other path quarantines the TRUNCATE, and its retry \
         truncates both",
        partly_truncated,
    )
    .full_only(),
    Scenario::new(
        "quarantine_partition_emptied",
        "the TRUNCATE of a partition overtakes rows that wait under the name of its table, and they \
         stay for good",
        partition_truncated,
    )
    .full_only(),
];

/// The changes of n1 come to n3 from there and through n2.
pub(crate) fn two_paths(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(plan)?;
    cluster.create_nodes()?;
    cluster.everywhere(TABLES)?;
    cluster.everywhere("CREATE TABLE log (v text)")?;
    add_everywhere(&cluster, "default", &["t", "other", "keyless"])?;
    add_everywhere(&cluster, "default_insert_only", &["log"])?;
    cluster.subscribe(1, 2)?;
    cluster.subscribe(1, 3)?;
    subscribe(&cluster, 2, 3, "{n1}")?;
    cluster.wait_replicating()?;
    Ok(cluster)
}

pub(crate) fn sync_both_paths(cluster: &Cluster) -> Result<()> {
    cluster.wait_replicating()?;
    sync_along(cluster, &[1, 2, 3])?;
    cluster.sync(1, 3)
}

fn paths(stage: &Stage) -> Result<()> {
    let cluster = two_paths(stage, Plan::nodes(3))?;
    let (two, three) = (cluster.node(2)?, cluster.node(3)?);
    // The second path delivers it while it is quarantined, after it was retried, and when it could be applied but is
    // not retried yet.
    for moment in 0..3 {
        disable(&cluster, two, three)?;
        let second_path = |now| {
            if now == moment {
                enable(two, three).and_then(|()| sync_both_paths(&cluster))
            } else {
                Ok(())
            }
        };
        refuse_large(three)?;
        let rows = format!(
            "INSERT INTO t VALUES ({moment}, 200); INSERT INTO keyless VALUES ({moment}, 'row');
             INSERT INTO log VALUES ('{moment}')"
        );
        cluster.node(1)?.exec(&rows)?;
        cluster.sync(1, 3)?;
        second_path(0)?;
        accept_large(three)?;
        second_path(2)?;
        three.expect(RETRY_ALL, "t | 1")?;
        second_path(1)?;
        compare::identical(&cluster, &["t", "other", "keyless", "log"])?;
    }
    Ok(())
}

const COUNT: &str = "SELECT ha.column_set_merge('t', 'v', 'delta')";
const RETRY: &str = "SELECT bool_and(ok) FROM ha.exception_retry()";

fn counted(stage: &Stage) -> Result<()> {
    for behaviour in ["quarantine_transaction", "quarantine_row"] {
        let cluster = two_paths(stage, Plan::nodes(3).with("ha.exception_behaviour", behaviour))?;
        let three = cluster.node(3)?;
        cluster.everywhere(COUNT)?;
        refuse_large(three)?;
        cluster.node(1)?.exec("INSERT INTO t VALUES (1, 200)")?;
        cluster.node(1)?.exec("UPDATE t SET v = v + 1")?;
        cluster
            .node(1)?
            .exec("UPDATE t SET id = 2, v = v + 10; UPDATE t SET v = v + 100")?;
        sync_both_paths(&cluster)?;
        accept_large(three)?;
        three.expect(RETRY, "t")?;
        three.expect("SELECT id, v FROM t", "2 | 311")?;

        // One path delivers the change before the table is fixed, the other one after.
        let add = "ALTER TABLE t ADD more int";
        disable(&cluster, cluster.node(2)?, three)?;
        [1, 2]
            .iter()
            .try_for_each(|node| cluster.node(*node)?.exec(add))?;
        cluster.node(1)?.exec("UPDATE t SET v = v + 1000, more = 1")?;
        cluster.sync(1, 3)?;
        cluster.node(3)?.exec(add)?;
        enable(cluster.node(2)?, three)?;
        sync_both_paths(&cluster)?;
        three.expect(RETRY, "t")?;
        three.expect("SELECT id, v, more FROM t", "2 | 1311 | 1")?;
        stage.release(&cluster);
    }
    Ok(())
}

fn overtaken(stage: &Stage) -> Result<()> {
    let cluster = two_paths(
        stage,
        Plan::nodes(3).with("ha.exception_behaviour", "quarantine_row"),
    )?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    cluster.everywhere(COUNT)?;
    cluster.node(1)?.exec("INSERT INTO t VALUES (1, 5)")?;
    sync_both_paths(&cluster)?;
    cluster.node(3)?.exec(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'not now'; END $$;
         CREATE TRIGGER refuse BEFORE DELETE ON t FOR EACH ROW EXECUTE FUNCTION refuse();
         ALTER TABLE t ENABLE REPLICA TRIGGER refuse",
    )?;
    disable(&cluster, one, three)?;
    cluster.node(1)?.exec("DELETE FROM t")?;
    sync_along(&cluster, &[1, 2, 3])?;
    disable(&cluster, two, three)?;
    cluster.node(1)?.exec("INSERT INTO t VALUES (1, 7)")?;
    enable(one, three)?;
    cluster.sync(1, 3)?;
    let waits = "SELECT operation, subscription_name, waits_for FROM ha.exceptions ORDER BY exception_id";
    three.expect(waits, "DELETE | sub_n3_n2 | NULL\nINSERT | sub_n3_n1 | 1")?;
    three.expect("SELECT ok FROM ha.exception_retry(2)", "f")?;
    cluster.node(3)?.exec("DROP TRIGGER refuse ON t")?;
    three.expect(RETRY_ALL, "t | 2")?;
    enable(two, three)?;
    cluster.node(1)?.exec("UPDATE t SET v = v + 1")?;
    sync_both_paths(&cluster)?;
    three.expect("SELECT id, v FROM t", "1 | 8")
}

fn forwarded(stage: &Stage) -> Result<()> {
    let cluster = two_paths(stage, Plan::nodes(3).with("ha.settle_interval", "100ms"))?;
    let (two, three) = (cluster.node(2)?, cluster.node(3)?);
    refuse_large(two)?;
    for id in 1..=2 {
        cluster.node(1)?.exec(&format!(
            "INSERT INTO t VALUES ({id}, 200); INSERT INTO log VALUES ('{id}')"
        ))?;
    }
    cluster.node(1)?.exec("INSERT INTO other VALUES (1)")?;
    sync_both_paths(&cluster)?;
    accept_large(two)?;
    // The later one first, so that the other one's position is raised.
    two.expect("SELECT ok FROM ha.exception_retry(3)", "t")?;
    two.expect(RETRY_ALL, "t | 1")?;
    sync_both_paths(&cluster)?;
    compare::identical(&cluster, &["t", "log"])?;
    three.eventually("SELECT count(*) FROM ha.applied_changes", "0")
}

fn tombstone(stage: &Stage) -> Result<()> {
    let cluster = two_paths(
        stage,
        Plan::nodes(3).with("ha.exception_behaviour", "quarantine_row"),
    )?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    cluster.everywhere(COUNT)?;
    cluster.node(1)?.exec("INSERT INTO t VALUES (1, 5)")?;
    sync_both_paths(&cluster)?;
    refuse_large(three)?;
    disable(&cluster, one, three)?;
    disable(&cluster, two, three)?;
    // It waits, and so will all changes of its row.
    cluster.node(1)?.exec("UPDATE t SET v = v + 200")?;
    cluster.sync(1, 2)?;
    // So n2 omits the next update, which belongs to a row generation that has ended there.
    cluster.node(2)?.exec("DELETE FROM t")?;
    cluster.node(1)?.exec("UPDATE t SET v = v + 1; DELETE FROM t")?;
    enable(two, three)?;
    sync_along(&cluster, &[1, 2, 3])?;
    enable(one, three)?;
    sync_both_paths(&cluster)?;
    accept_large(three)?;
    three.expect(RETRY, "t")?;
    three.expect("SELECT count(*) FROM t", "0")
}

fn dropped(stage: &Stage) -> Result<()> {
    let cluster = two_paths(stage, Plan::nodes(3).with("ha.settle_interval", "100ms"))?;
    let (two, three) = (cluster.node(2)?, cluster.node(3)?);
    cluster.everywhere(COUNT)?;
    refuse_large(three)?;
    disable(&cluster, two, three)?;
    cluster
        .node(1)?
        .exec("INSERT INTO t VALUES (1, 10); INSERT INTO log VALUES ('once')")?;
    cluster.node(1)?.exec("UPDATE t SET v = v + 200")?;
    cluster.sync(1, 3)?;
    let drop = "SELECT ha.sub_drop('sub_n3_n1')";
    three.rejects(drop, &["55006"], &["in quarantine", "ha.exception_retry"])?;
    accept_large(three)?;
    three.expect(RETRY, "t")?;
    cluster.node(3)?.exec(drop)?;
    enable(two, three)?;
    cluster.node(1)?.exec("UPDATE t SET v = v + 1")?;
    sync_along(&cluster, &[1, 2, 3])?;
    compare::identical(&cluster, &["t", "log"])?;
    three.eventually("SELECT count(*) FROM ha.applied_changes", "0")
}

fn disconnected(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(4))?;
    cluster.create_nodes()?;
    cluster.everywhere(TABLES)?;
    add_everywhere(&cluster, "default", &["t"])?;
    cluster.subscribe(1, 2)?;
    subscribe(&cluster, 2, 3, "{n1}")?;
    cluster.subscribe(4, 3)?;
    cluster.wait_replicating()?;
    let three = cluster.node(3)?;
    refuse_large(three)?;
    cluster.node(4)?.exec("INSERT INTO t VALUES (1, 200)")?;
    cluster.sync(4, 3)?;
    three.expect("SELECT count(*) FROM ha.exceptions", "1")?;
    three.expect("SELECT ha.sub_drop('sub_n3_n4')", "t")
}

fn not_merged(stage: &Stage) -> Result<()> {
    let cluster = two_paths(stage, Plan::nodes(3))?;
    let (one, three) = (cluster.node(1)?, cluster.node(3)?);
    [1, 3]
        .iter()
        .try_for_each(|node| cluster.node(*node)?.exec(COUNT))?;
    cluster.node(1)?.exec("INSERT INTO t VALUES (1, 10)")?;
    sync_both_paths(&cluster)?;
    disable(&cluster, one, three)?;
    cluster
        .node(1)?
        .exec("UPDATE t SET v = v + 1; INSERT INTO log VALUES ('beside')")?;
    sync_along(&cluster, &[1, 2, 3])?;
    enable(one, three)?;
    sync_both_paths(&cluster)?;
    let discard = "SELECT ha.exception_discard(exception_id) FROM ha.exceptions WHERE message LIKE '%lacks the old values of its delta columns%'";
    three.expect(discard, "t")?;
    three.expect(RETRY, "t")?;
    compare::identical(&cluster, &["t", "log"])
}

fn partly_truncated(stage: &Stage) -> Result<()> {
    let cluster = two_paths(stage, Plan::nodes(3))?;
    let (one, three) = (cluster.node(1)?, cluster.node(3)?);
    cluster
        .node(2)?
        .exec("SELECT ha.repset_remove_table('default', 't')")?;
    refuse_large(three)?;
    cluster
        .node(1)?
        .exec("INSERT INTO t VALUES (1, 200); INSERT INTO log VALUES ('before')")?;
    sync_both_paths(&cluster)?;
    disable(&cluster, one, three)?;
    cluster
        .node(1)?
        .exec("TRUNCATE t, log; INSERT INTO log VALUES ('after')")?;
    sync_along(&cluster, &[1, 2, 3])?;
    enable(one, three)?;
    sync_both_paths(&cluster)?;
    accept_large(three)?;
    three.expect(RETRY, "t")?;
    compare::identical(&cluster, &["t", "log"])
}

fn partition_truncated(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, v int) PARTITION BY RANGE (id);
        CREATE TABLE t_all PARTITION OF t DEFAULT;
        CREATE TABLE log (id int) PARTITION BY RANGE (id);
        CREATE TABLE log_all PARTITION OF log DEFAULT";
    let cluster = stage.mesh(Plan::nodes(2), schema)?;
    add_everywhere(&cluster, "default", &["t"])?;
    add_everywhere(&cluster, "default_insert_only", &["log"])?;
    let two = cluster.node(2)?;
    cluster
        .node(2)?
        .exec("ALTER TABLE t ADD CONSTRAINT small CHECK (v < 100)")?;
    cluster
        .node(1)?
        .exec("INSERT INTO t VALUES (1, 200); INSERT INTO log VALUES (1)")?;
    cluster.node(1)?.exec("TRUNCATE t_all, log_all")?;
    cluster
        .node(1)?
        .exec("INSERT INTO t VALUES (2, 2); INSERT INTO log VALUES (2)")?;
    cluster.sync(1, 2)?;
    accept_large(two)?;
    two.expect(RETRY, "t")?;
    two.expect("SELECT id FROM t UNION ALL SELECT id FROM log", "2\n2")
}
