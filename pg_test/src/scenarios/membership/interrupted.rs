//! Failure story: a server crashes or fails over in the middle of a join, or the join is canceled, and it stays half done:
//! with slots that retain WAL, or with a node that takes writes and sends them nowhere.

use std::sync::Arc;

use anyhow::Result;

use super::support::{
    await_hold, bank, books_agree, call, has_peers, hold_before, join, prepare_holds, wait_ready, writer,
};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::region::{self, Region};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "join_canceled",
        "a canceled join leaves slots, subscriptions, tables or roles behind, or blocks the next join",
        canceled,
    )
    .full_only(),
    Scenario::new(
        "join_joiner_killed",
        "the new node is killed at each step, and the join does not resume or takes writes too early",
        |stage| killed(stage, 3),
    )
    .full_only(),
    Scenario::new(
        "join_source_killed",
        "the source is killed at each step",
        |stage| killed(stage, 1),
    )
    .full_only(),
    Scenario::new(
        "join_peer_killed",
        "a third node is killed at each step",
        |stage| killed(stage, 2),
    )
    .full_only(),
    Scenario::new(
        "join_failovers",
        "the join does not follow the source, a third group or the new group to their next primaries",
        failovers,
    )
    .weight(3)
    .full_only(),
    Scenario::new(
        "join_member_lost",
        "a join can be neither finished nor canceled after a member is lost, or after a slot is",
        member_lost,
    )
    .full_only(),
];

const STEPS: [&str; 11] = [
    "roles",
    "slots",
    "structure",
    "copy",
    "catch up",
    "analyze",
    "compare",
    "subscribe",
    "sequences",
    "verify",
    "release",
];

fn refuses_writes(node: &Node) -> Result<()> {
    node.rejects("CREATE TABLE early ()", &["25006"], &["joining"])
        .map(drop)
}

/// Starts the join of a node, and stops it before a step.
fn begin(cluster: &Cluster, number: usize, step: &str) -> Result<()> {
    let node = cluster.node(number)?;
    hold_before(node, step)?;
    node.exec(&call(cluster, number, 1)?)?;
    await_hold(node, step)
}

/// Nodes 1 and 2 are a cluster, and node 3 is about to join.
fn pair(stage: &Stage) -> Result<Arc<Cluster>> {
    let cluster = bank(stage, Plan::nodes(3))?;
    join(&cluster, 2, 1)?;
    prepare_holds(&cluster, cluster.node(3)?)?;
    Ok(cluster)
}

/// The node is as it was before `ha.node_join()`.
fn is_empty(node: &Node) -> Result<()> {
    let remains = "SELECT (SELECT count(*) FROM ha.nodes) + (SELECT count(*) FROM ha.status_join)
                        + (SELECT count(*) FROM pg_replication_slots) + (SELECT count(*) FROM pg_replication_origin)
                        + (SELECT count(*) FROM pg_class WHERE relnamespace = 'public'::regnamespace)
                        + (SELECT count(*) FROM pg_roles WHERE rolname = 'teller')";
    node.expect(remains, "0")
}

fn canceled(stage: &Stage) -> Result<()> {
    let cluster = pair(stage)?;
    let (one, new) = (cluster.node(1)?, cluster.node(3)?);
    one.exec("CREATE ROLE teller; GRANT SELECT ON pgbench_tellers TO teller")?;
    new.expect("SELECT ha.node_join_cancel()", "f")?;
    let steps: &[&str] = if stage.long {
        &STEPS
    } else {
        &["roles", "catch up", "release"]
    };
    for step in steps {
        begin(&cluster, 3, step)?;
        refuses_writes(new)?;
        new.expect("SELECT ha.wait_for_join('0')", "f")?;
        one.expect("SELECT node_name, state FROM ha.status_join", "n3 | joining")?;
        let finding = "SELECT found FROM ha.doctor() WHERE check_name LIKE '%n3%membership' AND NOT ok";
        one.expect(finding, "joining")?;
        one.rejects("SELECT ha.node_part('n2')", &["55006"], &["n3"])?;
        new.expect("SELECT ha.node_join_cancel()", "t")?;
        is_empty(new)?;
        for number in [1, 2] {
            has_peers(cluster.node(number)?, 1)?;
            cluster
                .node(number)?
                .expect("SELECT count(*) FROM ha.parted_nodes", "0")?;
        }
    }
    begin(&cluster, 3, "release")?;
    new.rejects("DELETE FROM pgbench_tellers", &["25006"], &["ha.wait_for_join"])?;
    let progress =
        "SELECT tables_done, tables_total, percent = 100, bytes > 0, current_setting('transaction_read_only')
                      FROM ha.status_join";
    // The large objects are the fifth.
    new.expect(progress, "5 | 5 | t | t | on")?;
    hold_before(new, "")?;
    wait_ready(new)?;
    new.expect("SELECT ha.node_join_cancel()", "f")?;
    let written = writer(stage, &cluster, 3, Some(5))?.finish()?;
    books_agree(&cluster, &[1, 2, 3], &[(3, &written)])
}

fn killed(stage: &Stage, victim: usize) -> Result<()> {
    let cluster = pair(stage)?;
    cluster.node(1)?.exec("SELECT ha.set_schema_mode('automatic')")?;
    let (new, victim) = (cluster.node(3)?, cluster.node(victim)?);
    let (one, two) = (
        writer(stage, &cluster, 1, Some(3000))?,
        writer(stage, &cluster, 2, Some(3000))?,
    );
    begin(&cluster, 3, STEPS[0])?;
    for (step, next) in STEPS.iter().zip(STEPS.iter().skip(1).chain(&[""])) {
        await_hold(new, step)?;
        hold_before(new, next)?;
        victim.kill_server()?;
        victim.start()?;
        if !next.is_empty() {
            refuses_writes(new)?;
        }
    }
    wait_ready(new)?;
    let own = writer(stage, &cluster, 3, Some(10))?.finish()?;
    books_agree(
        &cluster,
        &[1, 2, 3],
        &[(1, &one.stop()?), (2, &two.stop()?), (3, &own)],
    )?;
    new.exec("CREATE TABLE later ()")?;
    cluster.on_all(|node| node.eventually("SELECT to_regclass('later')", "later"))?;
    cluster.on_all(|node| has_peers(node, 2))
}

/// Kills a group's primary, and lets it return as a standby.
fn fail_over(region: &Region) -> Result<()> {
    let old = region.primary()?;
    old.kill_server()?;
    region.primary_except(Some(old))?;
    old.start()
}

/// Gives node `first`, which has joined or is joining, the next two nodes as standbys.
fn add_standbys(cluster: &Cluster, first: usize) -> Result<()> {
    let primary = cluster.node(first)?;
    for number in [first + 1, first + 2] {
        let standby = cluster.node(number)?;
        group::register(primary, standby, &cluster.database)?;
        standby.copy_from(primary)?;
        standby.start()?;
    }
    let streaming = "SELECT count(*) FROM ha.status WHERE state = 'streaming' AND sync_state = 'quorum'";
    primary.eventually(streaming, "2")
}

fn failovers(stage: &Stage) -> Result<()> {
    let mut plan = group::plan(9)
        .with("ha.retry_max", "1s")
        .with("ha.max_clock_skew", "5s");
    for first in [4, 7] {
        plan = plan.node(first, |spec| spec.later = false);
    }
    let cluster = stage.cluster(plan)?;
    let [source, third, new] = [1, 4, 7].map(|first| Region::of(&cluster, (first..first + 3).collect()));
    source.bootstrap()?;
    join(&cluster, 4, 1)?;
    add_standbys(&cluster, 4)?;
    let writers = [
        region::Writer::start(&source, 1)?,
        region::Writer::start(&third, 2)?,
    ];
    let (joiner, successors) = (cluster.node(7)?, [cluster.node(8)?, cluster.node(9)?]);
    prepare_holds(&cluster, joiner)?;
    begin(&cluster, 7, "structure")?;
    add_standbys(&cluster, 7)?;
    // At once, so that the standbys may lack the newest slot.
    hold_before(joiner, "catch up")?;
    joiner.eventually("SELECT step FROM ha.status_join", "copy")?;
    fail_over(&source)?;
    hold_before(joiner, "subscribe")?;
    await_hold(joiner, "subscribe")?;
    fail_over(&third)?;
    hold_before(joiner, "sequences")?;
    await_hold(joiner, "sequences")?;
    joiner.kill_server()?;
    let promoted = wait::until("a standby of n7 takes over", TIMEOUT, || {
        let found = successors
            .iter()
            .find(|node| hold_before(node, "release").is_ok());
        Ok(found.map_or(Probe::NotYet("none".to_owned()), Probe::Ready))
    })?;
    refuses_writes(promoted)?;
    joiner.start()?;
    hold_before(promoted, "")?;
    wait_ready(promoted)?;
    let own = region::Writer::start(&new, 3)?;
    own.wait_for_more(10)?;
    let mut ids = own.finish()?;
    for writer in writers {
        writer.wait_for_more(10)?;
        ids.extend(writer.finish()?);
    }
    let regions = [&source, &third, &new];
    for (index, region) in regions.iter().enumerate() {
        region.sync(regions[(index + 1) % 3])?;
        region.sync(regions[(index + 2) % 3])?;
        region.check(&ids)?;
        ensure_rows!(region.sum()? == source.sum()?, "the groups have different rows");
    }
    Ok(())
}

fn member_lost(stage: &Stage) -> Result<()> {
    let cluster = pair(stage)?;
    let (one, two, new) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);

    // A slot is gone, as after a failover to a standby that had not copied it yet: the copy starts again.
    begin(&cluster, 3, "catch up")?;
    let written = writer(stage, &cluster, 2, Some(10))?.finish()?;
    two.exec("SELECT pg_drop_replication_slot(slot_name) FROM ha.status_slots WHERE subscriber = 'n3'")?;
    hold_before(new, "release")?;
    await_hold(new, "release")?;
    books_agree(&cluster, &[1, 2, 3], &[(2, &written)])?;

    two.kill_server()?;
    new.rejects("SELECT ha.node_join_cancel()", &["08001"], &["n2", "force"])?;
    one.exec("SELECT ha.node_part('n2', force => true)")?;
    new.eventually("SELECT count(*) FROM ha.nodes", "0")?;
    is_empty(new)?;
    has_peers(one, 0)?;

    // Now the new node is the one that is lost.
    begin(&cluster, 3, "release")?;
    new.kill_server()?;
    one.rejects("SELECT ha.node_part('n3')", &["55006"], &["force"])?;
    one.exec("SELECT ha.node_part('n3', force => true)")?;
    has_peers(one, 0)
}
