//! Failure story: a node joins two others in the order that the README tells, and one of the three lags behind. What lies
//! between comes neither with the copy nor by a stream; or the two take a delete for known to all, and the third counts on.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;

use super::copies_versions::subscribe_later;
use super::forwarding::write;
use super::quarantine::{await_value, expect};
use super::support::{disable, enable};
use crate::cluster::{Cluster, Plan};
use crate::compare;
use crate::scenario::{Scenario, Stage, scenario};
use crate::sql::literal;
use crate::wait;

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario(
        "copies_joining_behind",
        "a new node lacks for good what its provider had not got of a third one",
        behind,
    ),
    scenario(
        "copies_joining_unheard",
        "a node that only subscribes mixes up the lives of a counter whose delete the others have long had",
        unheard,
    ),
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
    write(&cluster, 1, "INSERT INTO t VALUES (1)")?;
    write(&cluster, 2, "INSERT INTO t VALUES (2)")?;

    subscribe_later(&cluster, two, new)?;
    let dsn = literal(&one.dsn(&cluster.database));
    write(
        &cluster,
        3,
        &format!("SELECT ha.sub_create('sub_n3_n1', {dsn}, synchronize_data => true)"),
    )?;
    let told = "SELECT last_error LIKE '%not applied the changes of node \"n2\"%\"sub_n3_n2\" begins%' FROM ha.copied_tables";
    await_value(new, &cluster, told, "t")?;
    expect(new, &cluster, "SELECT count(*) FROM t", "0")?;

    enable(&cluster, two, one)?;
    expect(
        new,
        &cluster,
        "SELECT ha.sub_wait_for_sync('sub_n3_n1', '60 s')",
        "t",
    )?;
    enable(&cluster, two, new)?;
    write(&cluster, 2, "INSERT INTO t VALUES (3)")?;
    for (from, to) in [(1, 2), (2, 1), (1, 3), (2, 3)] {
        cluster.sync(from, to)?;
    }
    expect(new, &cluster, "SELECT count(*) FROM t", "3")?;
    compare::identical(&cluster, &["t"])
}

fn unheard(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let (two, new) = (cluster.node(2)?, cluster.node(3)?);
    subscribe_later(&cluster, two, new)?;
    cluster.subscribe(1, 3)?;
    write(&cluster, 1, "INSERT INTO t VALUES (1, 1)")?;
    cluster.sync(1, 2)?;
    write(&cluster, 2, "DELETE FROM t; INSERT INTO t VALUES (1, 10)")?;
    // Meanwhile the two tell each other many times that they have the delete.
    wait::holds("the new node has the earlier row", Duration::from_secs(2), || {
        [(1, 2), (2, 1), (1, 3)]
            .into_iter()
            .try_for_each(|(from, to)| cluster.sync(from, to))?;
        expect(new, &cluster, "SELECT n FROM t", "1")
    })?;
    write(&cluster, 1, "UPDATE t SET n = n + 100")?;
    cluster.sync(1, 3)?;
    enable(&cluster, two, new)?;
    cluster.sync(2, 3)?;
    expect(new, &cluster, "SELECT n FROM t", "110")
}
