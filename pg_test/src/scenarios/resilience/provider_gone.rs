//! Failure story: one node is down for a while, and users of the other nodes are affected, their logs fill up, the
//! cause is not shown, or replication does not resume.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::slots::copy_tree;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::{Node, Stop};
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{
    add_everywhere, disable, enable, local_users_are_fine, slot_name, wait_no_lag, worker_lines,
};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "provider_gone",
        "a provider that is down fills its subscribers' logs, or they do not come back to it",
        down,
    )
    .full_only(),
    Scenario::new(
        "provider_gone_frozen",
        "a provider that is frozen, connections open, is taken for a quiet one",
        frozen,
    )
    .full_only(),
    Scenario::new(
        "provider_gone_slot",
        "a slot dropped by hand is silently made again (rows are lost), or retried for ever",
        slot,
    )
    .full_only(),
    Scenario::new(
        "provider_gone_at_start",
        "a server that starts while its providers are away does not serve its own users",
        at_start,
    )
    .full_only(),
    Scenario::new(
        "provider_gone_back_in_time",
        "a provider that was restored to an earlier state sends new changes, and its subscriber takes \
         them for old ones",
        back_in_time,
    )
    .full_only(),
    Scenario::new(
        "provider_gone_replaced",
        "a subscription gets another provider, and its slot on the one that was away fills that one's \
         disk for ever",
        replaced,
    )
    .full_only(),
];

fn prepare(stage: &Stage) -> Result<Arc<Cluster>> {
    let plan = Plan::nodes(2)
        .with("wal_receiver_timeout", "2s")
        .with("wal_sender_timeout", "2s");
    let cluster = stage.mesh(plan, "CREATE TABLE t (id int PRIMARY KEY, v text)")?;
    add_everywhere(&cluster, "default", &["t"])?;
    cluster.node(1)?.exec("INSERT INTO t VALUES (1, 'before')")?;
    cluster.sync_all()?;
    Ok(cluster)
}

/// While the provider is away: local users are fine, the log stays quiet.
fn expect_quiet_outage(node: &Node, since: u64, time: Duration, most_lines: usize) -> Result<()> {
    let mut count = 0;
    let noise = |lines: &[String]| {
        format!(
            "{} lines from pg_ha's workers:\n{}",
            lines.len(),
            lines.join("\n")
        )
    };
    wait::holds("local users are served and the log stays quiet", time, || {
        count += 1;
        let statement = format!("INSERT INTO t VALUES ({}, 'local')", 1000 + count);
        local_users_are_fine(node, &statement)?;
        let lines = worker_lines(node, since)?;
        ensure!(
            lines.len() <= most_lines,
            "the log of {} is not quiet, {}",
            node.name,
            noise(&lines)
        );
        Ok(())
    })?;
    let lines = worker_lines(node, since)?;
    ensure!(
        !lines.is_empty(),
        "{} lost its provider and its log says nothing",
        node.name
    );
    Ok(())
}

fn down(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(one, two);
    let since = two.log_position();
    one.stop(Stop::Fast)?;
    cluster.wait_status(two, &name, "down")?;
    let error = cluster.status_of(two, &name, "last_error")?.unwrap_or_default();
    ensure!(!error.is_empty(), "{name} is down and last_error is empty");
    // The receiver of n2, and the walsender and receiver that served the other direction: a line or two each.
    let time = Duration::from_secs(if stage.long { 180 } else { 8 });
    expect_quiet_outage(two, since, time, 4)?;

    let back = two.log_position();
    one.start()?;
    cluster.wait_status(two, &name, "replicating")?;
    let lines = worker_lines(two, back)?;
    ensure!(
        !lines.is_empty(),
        "the log of n2 does not say that {name} is back"
    );
    ensure!(
        lines.len() <= 4,
        "coming back is one change of state, the log has:\n{}",
        lines.join("\n")
    );
    let error = cluster.status_of(two, &name, "last_error")?.unwrap_or_default();
    one.exec("INSERT INTO t VALUES (2, 'after')")?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])?;
    wait_no_lag(&cluster)?;
    ensure!(
        error.is_empty(),
        "{name} replicates again and still shows the old error {error:?}"
    );
    Ok(())
}

fn frozen(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(one, two);
    let since = two.log_position();
    one.freeze()?;
    cluster.wait_status(two, &name, "down")?;
    expect_quiet_outage(two, since, Duration::from_secs(4), 6)?;
    one.thaw()?;
    cluster.wait_status(two, &name, "replicating")?;
    one.exec("INSERT INTO t VALUES (2, 'after')")?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])
}

fn slot(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(one, two);
    let slot = slot_name(two, &name)?;
    disable(&cluster, one, two)?;
    one.exec(&format!("SELECT pg_drop_replication_slot('{slot}')"))?;
    one.exec("INSERT INTO t VALUES (2, 'while there is no slot')")?;
    let since = two.log_position();
    enable(one, two)?;
    cluster.wait_failed(two, &name, &[&slot])?;
    expect_quiet_outage(two, since, Duration::from_secs(5), 3)?;
    let slots = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{slot}'");
    let count = one.number(&slots)?;
    ensure_rows!(
        count == 0,
        "the slot {slot} was silently re-created: the changes in between are lost"
    );
    let status = cluster.status_of(two, &name, "status")?;
    ensure!(
        status.as_deref() == Some("failed"),
        "{name} has no slot and its status is {status:?}"
    );
    // The other direction does not suffer.
    two.exec("INSERT INTO t VALUES (3, 'other direction')")?;
    cluster.sync(2, 1)?;
    // Recovery is possible.
    two.exec(&format!("SELECT ha.sub_drop('{name}')"))?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    one.exec("INSERT INTO t VALUES (4, 'new slot')")?;
    cluster.sync(1, 2)?;
    wait::until("the row sent through the new slot is there", TIMEOUT, || {
        let count = two.number("SELECT count(*) FROM t WHERE id = 4")?;
        Ok(Probe::when(count == 1, format!("{count} rows")))
    })
}

fn at_start(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(one, two);
    two.stop(Stop::Fast)?;
    one.stop(Stop::Fast)?;
    let since = two.log_position();
    two.start()?;
    cluster.wait_status(two, &name, "down")?;
    expect_quiet_outage(two, since, Duration::from_secs(3), 6)?;
    one.start()?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])
}

fn back_in_time(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    cluster.everywhere("CREATE TABLE t (id int PRIMARY KEY, v text)")?;
    add_everywhere(&cluster, "default", &["t"])?;
    let name = cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 'before')")?;
    cluster.sync(1, 2)?;

    let saved = one.directory.join("saved");
    one.stop(Stop::Fast)?;
    copy_tree(&one.data(), &saved)?;
    one.start()?;
    // Far enough that the restored server does not get there by starting.
    one.exec(
        "INSERT INTO t SELECT g, repeat('lost', 100) FROM generate_series(2, 20000) g; SELECT pg_switch_wal()",
    )?;
    one.exec("INSERT INTO t VALUES (0, 'lost')")?;
    cluster.sync(1, 2)?;
    one.stop(Stop::Fast)?;
    std::fs::remove_dir_all(one.data())?;
    copy_tree(&saved, &one.data())?;
    let since = two.log_position();
    one.start()?;

    cluster.wait_failed(
        two,
        &name,
        &[
            "but the provider's WAL ends at",
            "restored to an earlier state",
            "Re-create the subscription",
        ],
    )?;
    one.exec("INSERT INTO t VALUES (30000, 'new')")?;
    wait::holds(
        "nothing is applied, and the log stays quiet",
        Duration::from_secs(3),
        || {
            let new = two.number("SELECT count(*) FROM t WHERE id = 30000")?;
            ensure!(new == 0, "the new change was applied");
            let lines = worker_lines(two, since)?;
            ensure!(lines.len() <= 6, "it logs too much:\n{}", lines.join("\n"));
            Ok(())
        },
    )?;
    // Follow the advice in the error.
    two.exec(&format!("SELECT ha.sub_drop('{name}')"))?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    two.exec(&format!("SELECT ha.sub_resync_table('{name}', 't')"))?;
    ensure!(two.text(&format!("SELECT ha.sub_wait_for_sync('{name}', '60 s')"))? == "t");
    one.exec("INSERT INTO t VALUES (30001, 'newer')")?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["t"])
}

fn replaced(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    cluster.create_nodes()?;
    cluster.everywhere("CREATE TABLE t (id int PRIMARY KEY, v text)")?;
    add_everywhere(&cluster, "default", &["t"])?;
    let name = cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let slot = slot_name(two, &name)?;
    one.stop(Stop::Fast)?;
    two.exec(&format!("SELECT ha.sub_drop('{name}')"))?;
    two.exec(&format!(
        "SELECT ha.sub_create('{name}', {})",
        literal(&three.dsn())
    ))?;
    cluster.wait_status(two, &name, "replicating")?;
    let now = slot_name(two, &name)?;
    ensure!(
        now == slot,
        "the slots are called {slot} and {now}: this shows nothing"
    );
    one.start()?;
    let slots = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{slot}'");
    wait::until("the old provider has lost the slot", TIMEOUT, || {
        let count = one.number(&slots)?;
        Ok(Probe::when(count == 0, format!("{count} slots")))
    })?;
    three.exec("INSERT INTO t VALUES (1, 'of the new one')")?;
    cluster.sync(3, 2)?;
    let count = two.number("SELECT count(*) FROM t")?;
    ensure_rows!(count == 1, "{count} rows came from the new provider");
    Ok(())
}
