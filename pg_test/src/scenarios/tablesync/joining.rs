//! Failure story: a node joins two others as docs/guides/subscriptions.md describes, and one of the three lags. The
//! changes in between arrive neither with the copy nor by a stream; or the two nodes assume that all nodes have a
//! delete, while the third keeps counting in the deleted row.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;

use super::row_versions::subscribe_later;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::sql::literal;
use crate::harness::wait;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{change, disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "copies_joining_behind",
        "a new node lacks for good what its provider had not got of a third one",
        behind,
    )
    .full_only(),
    Scenario::new(
        "copies_joining_unheard",
        "a node that only subscribes mixes up the generations of a counter whose delete the others \
         applied long ago",
        unheard,
    )
    .full_only(),
    Scenario::new(
        "copies_joining_passed",
        "a table is copied from a node that lacks what a disabled subscription here has brought, or one \
         without its set has passed",
        passed,
    )
    .full_only(),
    Scenario::new(
        "copies_joining_due_there",
        "a table is replaced by that of a node which leaves its changes out, since it has yet to copy it",
        due_there,
    )
    .full_only(),
    Scenario::new(
        "copies_joining_dropped",
        "the subscription that made a copy is dropped, and the copied changes count again when they \
         arrive from their writer",
        dropped,
    )
    .full_only(),
];

/// Three nodes with `t`, of which the first two subscribe to each other.
fn start(stage: &Stage) -> Result<Arc<Cluster>> {
    let plan = Plan::nodes(3)
        .with("ha.connect_timeout", "2s")
        .with("ha.settle_interval", "100ms");
    let cluster = stage.cluster(plan)?;
    cluster.create_nodes()?;
    cluster.everywhere(
        "CREATE TABLE t (id int PRIMARY KEY, n int);
         SELECT ha.repset_add_table('default', 't'), ha.column_set_merge('t', 'n', 'delta')",
    )?;
    cluster.subscribe(2, 1)?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    Ok(cluster)
}

fn behind(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let (one, two, new) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    disable(&cluster, two, one)?;
    cluster.node(1)?.exec("INSERT INTO t VALUES (1)")?;
    cluster.node(2)?.exec("INSERT INTO t VALUES (2)")?;

    subscribe_later(two, new)?;
    let dsn = literal(&one.dsn());
    cluster.node(3)?.exec(&format!(
        "SELECT ha.sub_create('sub_n3_n1', {dsn}, synchronize_data => true)"
    ))?;
    let error_query = "SELECT last_error LIKE '%not applied the changes of node \"n2\"%\"sub_n3_n2\" delivers%' FROM ha.copied_tables";
    new.eventually(error_query, "t")?;
    new.expect("SELECT count(*) FROM t", "0")?;

    enable(two, one)?;
    new.expect("SELECT ha.sub_wait_for_sync('sub_n3_n1', '60 s')", "t")?;
    enable(two, new)?;
    cluster.node(2)?.exec("INSERT INTO t VALUES (3)")?;
    for (from, to) in [(1, 2), (2, 1), (1, 3), (2, 3)] {
        cluster.sync(from, to)?;
    }
    new.expect("SELECT count(*) FROM t", "3")?;
    compare::identical(&cluster, &["t"])
}

fn unheard(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let (two, new) = (cluster.node(2)?, cluster.node(3)?);
    subscribe_later(two, new)?;
    cluster.subscribe(1, 3)?;
    cluster.node(1)?.exec("INSERT INTO t VALUES (1, 1)")?;
    cluster.sync(1, 2)?;
    cluster
        .node(2)?
        .exec("DELETE FROM t; INSERT INTO t VALUES (1, 10)")?;
    // Meanwhile the two nodes repeatedly send watermarks that cover the delete.
    wait::holds("the new node has the earlier row", Duration::from_secs(2), || {
        [(1, 2), (2, 1), (1, 3)]
            .into_iter()
            .try_for_each(|(from, to)| cluster.sync(from, to))?;
        new.expect("SELECT n FROM t", "1")
    })?;
    cluster.node(1)?.exec("UPDATE t SET n = n + 100")?;
    cluster.sync(1, 3)?;
    enable(two, new)?;
    cluster.sync(2, 3)?;
    new.expect("SELECT n FROM t", "110")
}

/// Three nodes, of which the last one subscribes to both others.
fn joined(stage: &Stage) -> Result<Arc<Cluster>> {
    let cluster = start(stage)?;
    cluster.subscribe(1, 3)?;
    cluster.subscribe(2, 3)?;
    cluster.wait_replicating()?;
    Ok(cluster)
}

const COPIED: &str = "SELECT ha.sub_wait_for_sync('sub_n3_n1', '60 s')";

fn passed(stage: &Stage) -> Result<()> {
    let cluster = joined(stage)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    cluster.everywhere(
        "CREATE TABLE later (id int PRIMARY KEY); SELECT ha.repset_create('more'); SELECT ha.repset_add_table('more', 'later')",
    )?;
    change(
        &cluster,
        one,
        "sub_n1_n2",
        "SELECT ha.sub_add_repset('sub_n1_n2', 'more')",
    )?;
    disable(&cluster, two, one)?;
    cluster
        .node(2)?
        .exec("INSERT INTO t VALUES (1, 1); INSERT INTO later VALUES (1)")?;
    cluster.sync(2, 3)?;
    disable(&cluster, two, three)?;
    cluster
        .node(3)?
        .exec("SELECT ha.sub_add_repset('sub_n3_n2', 'more')")?;
    cluster
        .node(3)?
        .exec("SELECT ha.sub_add_repset('sub_n3_n1', 'more', synchronize_data => true)")?;
    cluster
        .node(3)?
        .exec("SELECT ha.sub_resync_table('sub_n3_n1', 't')")?;
    let waiting =
        "SELECT count(*) FROM ha.copied_tables WHERE last_error LIKE '%has not applied the changes of node%'";
    three.eventually(waiting, "2")?;
    enable(two, one)?;
    three.expect(COPIED, "t")?;
    three.expect("SELECT id FROM t UNION ALL SELECT id FROM later", "1\n1")
}

fn due_there(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE TABLE later (id int PRIMARY KEY)")?;
    cluster
        .node(1)?
        .exec("INSERT INTO later VALUES (1); SELECT ha.repset_add_table('default', 'later')")?;
    cluster
        .node(2)?
        .exec("SELECT ha.repset_add_table('default', 'later', synchronize_data => true)")?;
    one.eventually("SELECT status FROM ha.copied_tables", "failed")?;
    cluster.node(2)?.exec("INSERT INTO later VALUES (2)")?;
    cluster
        .node(2)?
        .exec("SELECT ha.sub_resync_table('sub_n2_n1', 'later')")?;
    let error_query = "SELECT last_error LIKE '%has not yet copied table \"public.later\" from node \"n2\"%' FROM ha.copied_tables";
    two.eventually(error_query, "t")?;
    two.expect("SELECT id FROM later", "2")?;
    // Cancelling explicitly gives up the row.
    cluster
        .node(1)?
        .exec("SELECT ha.sub_cancel_copy('sub_n1_n2', 'later')")?;
    two.eventually("SELECT id FROM later", "1")
}

fn dropped(stage: &Stage) -> Result<()> {
    let cluster = joined(stage)?;
    let (two, three) = (cluster.node(2)?, cluster.node(3)?);
    disable(&cluster, two, three)?;
    cluster.node(2)?.exec("INSERT INTO t VALUES (1, 10)")?;
    cluster.sync(2, 1)?;
    cluster
        .node(3)?
        .exec("SELECT ha.sub_resync_table('sub_n3_n1', 't')")?;
    three.expect(COPIED, "t")?;
    cluster.node(3)?.exec("SELECT ha.sub_drop('sub_n3_n1')")?;
    enable(two, three)?;
    cluster.node(2)?.exec("UPDATE t SET n = n + 1")?;
    cluster.sync(2, 3)?;
    three.expect(
        "SELECT n, (SELECT count(*) FROM ha.copied_tables) FROM t",
        "11 | 0",
    )?;
    cluster.node(3)?.exec("SELECT ha.sub_drop('sub_n3_n2')")?;
    three.expect("SELECT count(*) FROM ha.subscription_tables", "0")
}
