//! Failure story: moving shards gives clients errors or loses rows; or a failover leaves a move unfinished, or leaves
//! its replication slot to fill a disk.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use super::REAL_CITUS;
use super::bank::Transfers;
use super::site::{LONG_TIMEOUT, Site};
use crate::harness::wait::{self, Probe};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "shard_rebalance",
        "adding, rebalancing or removing a group gives clients an error or loses rows",
        |stage| Site::run(stage, "c1 a1 b1 d1", |site| rebalance(stage, site)),
    )
    .needs(REAL_CITUS)
    .weight(2)
    .full_only(),
    Scenario::new(
        "shard_interrupted_moves",
        "after a failover of its source, target or coordinator a move never ends, or leaves a slot behind",
        |stage| {
            Site::run(stage, "c1 c2 c3 a1 a2 aw b1 b2 bw", |site| {
                interrupted(stage, site)
            })
        },
    )
    .needs(REAL_CITUS)
    .weight(4)
    .full_only(),
];

fn rebalance(stage: &Stage, site: &Site<'_>) -> Result<()> {
    site.set_up("ca")?;
    let (coordinator, first) = (site.host("c1")?, site.host("a1")?);
    let transfers = Transfers::start(site, 4)?;
    // A new group needs a copy of this one.
    let mut owner = site.owner(coordinator)?.session()?;
    owner.exec("CREATE TABLE currencies AS SELECT generate_series(1, 50) AS id")?;
    owner.exec("ALTER TABLE currencies ADD PRIMARY KEY (id)")?;
    owner.exec("SELECT create_reference_table('currencies')")?;
    site.set_up("b")?;
    transfers.undisturbed_by("adding a group")?;
    // This deadlocks while the new group lacks the reference table.
    owner.exec("CREATE TABLE prices (id int PRIMARY KEY, currency int REFERENCES currencies)")?;

    immovable_tables(site)?;
    transfers.take_longest_gap();
    coordinator.run(&["shard", "rebalance"])?;
    ensure!(site.shards('b', "accounts")? == 2, "the shards are not balanced");
    coordinator.expect(
        "SELECT state, moves_done = moves FROM ha.status_rebalance",
        "finished | t",
    )?;
    transfers.undisturbed_by("the rebalance")?;

    remove_repeatedly(site)?;
    coordinator.expect(
        "SELECT group_name FROM ha.status_shard_groups ORDER BY 1",
        "b1\nc1",
    )?;
    ensure!(site.shards('b', "accounts")? == 4, "not all shards have moved");
    transfers.undisturbed_by("removing a group")?;
    stage.measured(format!("longest pause: {} ms", transfers.take_longest_gap()));
    // The removed group still runs. If this reached the cluster, the audit would fail.
    first.expect("SELECT pg_is_in_recovery()", "f")?;
    ensure!(
        first
            .sql("UPDATE accounts SET balance = 0 RETURNING id")
            .ok()
            .is_none_or(|rows| rows == "(no rows)"),
        "the removed group writes to the cluster"
    );
    first.stop()?;
    transfers.undisturbed_by("stopping the removed group")?;
    ensure_rows!(
        owner.number("SELECT count(*) FROM accounts JOIN currencies USING (id)")? == 50,
        "the reference table lacks rows"
    );

    let last = coordinator.run(&["shard", "remove", "b1", "--yes"]);
    let error = last.err().context("the last shard group was removed")?;
    ensure!(
        format!("{error:#}").contains("last"),
        "it was refused with {error:#}"
    );
    coordinator.expect("SELECT DISTINCT state FROM ha.status_shard_groups", "active")?;
    nothing_left(site, "cb")?;
    stage.measured(transfers.finish(site, "cb")?);
    // The removed group still has the definitions of the distributed tables, which are not its own.
    first.start()?;
    first.set_up(&["shard", "add"], Some(coordinator))?;
    coordinator.run(&["shard", "remove", "a1", "--yes"])?;
    lose_group(site)
}

/// Removes group a1 with a command that is killed, and then repeated.
fn remove_repeatedly(site: &Site<'_>) -> Result<()> {
    const REMOVE: [&str; 4] = ["shard", "remove", "a1", "--if-exists"];
    let (coordinator, leaving) = (site.host("c1")?, site.host("a1")?);
    coordinator.add_secondary(site.host("d1")?, leaving)?;
    let mut first = coordinator.command(&REMOVE).stderr(Stdio::null()).spawn()?;
    let state = "SELECT state FROM ha.status_shard_groups WHERE group_name = 'a1'";
    let draining = coordinator.eventually(state, "draining");
    first.kill()?;
    first.wait()?;
    draining?;
    coordinator.run(&REMOVE)?;
    coordinator.expect(state, "(no rows)")?;
    site.host("b1")?
        .expect("SELECT count(*) FROM pg_dist_node", "2")?;
    leaving.eventually(state, "(no rows)")?;
    for host in [coordinator, leaving] {
        let said = host.run(&REMOVE)?;
        ensure!(said.contains("has no group"), "on {}, it said {said}", host.name);
    }
    let unflagged = coordinator.run(&REMOVE[..3]);
    ensure!(unflagged.is_err(), "a group that has left was removed");
    // A group is added at this address later.
    coordinator.add_secondary(site.host("d1")?, site.host("b1")?)
}

/// A move that could never end is refused.
fn immovable_tables(site: &Site<'_>) -> Result<()> {
    let coordinator = site.host("c1")?;
    coordinator.sql("CREATE ROLE team")?;
    for (definition, reason) in [
        ("CREATE TABLE stuck (id int)", "without a replica identity"),
        (
            "CREATE TABLE stuck (id int, body json[]); ALTER TABLE stuck REPLICA IDENTITY FULL",
            "cannot be compared",
        ),
        ("CREATE UNLOGGED TABLE stuck (id int PRIMARY KEY)", "unlogged"),
        (
            "CREATE TABLE stuck (id int PRIMARY KEY); ALTER TABLE stuck OWNER TO team",
            "needs LOGIN",
        ),
    ] {
        coordinator.sql(definition)?;
        coordinator.sql("SELECT create_distributed_table('stuck', 'id', shard_count => 2)")?;
        let refused = coordinator.run(&["shard", "rebalance"]);
        let error = format!("{:#}", refused.err().context(definition)?);
        ensure!(
            error.contains(reason) && error.contains("stuck"),
            "{definition}: {error}"
        );
        coordinator.sql("DROP TABLE stuck")?;
    }
    Ok(())
}

/// A dead group is removed only by force, and the doctor then names the tables that lack shards.
fn lose_group(site: &Site<'_>) -> Result<()> {
    site.take_backups();
    site.set_up("d")?;
    let coordinator = site.host("c1")?;
    coordinator.eventually(
        "SELECT ok, found LIKE '%b1%', found LIKE '%d1%' FROM ha.doctor() WHERE check_name = 'shard backups'",
        "f | t | f",
    )?;
    coordinator.sql("CREATE TABLE damaged (id int PRIMARY KEY)")?;
    coordinator.sql("SELECT create_distributed_table('damaged', 'id', shard_count => 2)")?;
    site.host("d1")?.kill()?;
    let state = "SELECT state FROM ha.status_shard_groups WHERE group_name = 'd1'";
    coordinator.eventually(state, "unreachable")?;
    let refused = coordinator.run(&["shard", "remove", "d1", "--yes"]);
    let error = format!("{:#}", refused.err().context("a dead group was removed")?);
    ensure!(error.contains("is unreachable"), "it was refused with {error}");
    coordinator.run(&["shard", "remove", "d1", "--force", "--yes"])?;
    let finding = "SELECT ok, found LIKE '%damaged%' FROM ha.doctor() WHERE check_name = 'shard placements'";
    coordinator.expect(finding, "f | t")?;
    for copy in [
        "damaged TO STDOUT",
        "damaged (id) TO STDOUT (FORMAT csv)",
        "damaged TO '/dev/null'",
    ] {
        let outcome = coordinator.sql(&format!("COPY {copy}"));
        let error = format!("{:#}", outcome.err().context("COPY has left rows out")?);
        ensure!(error.contains("has lost shards"), "COPY {copy} gives {error}");
    }
    coordinator.sql("DROP TABLE damaged")?;
    coordinator.expect(finding, "t | f")
}

/// No member keeps anything of a move.
fn nothing_left(site: &Site<'_>, groups: &str) -> Result<()> {
    let left = "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' \
                UNION ALL SELECT subname FROM pg_subscription UNION ALL SELECT pubname FROM pg_publication \
                UNION ALL SELECT object_name FROM pg_dist_cleanup";
    let mut members = groups.chars().flat_map(|group| site.data_members(group));
    members.try_for_each(|host| host.eventually(left, "(no rows)"))
}

fn interrupted(stage: &Stage, site: &Site<'_>) -> Result<()> {
    site.set_up("cab")?;
    let transfers = Transfers::start(site, 4)?;
    for (source, target, victim) in [('a', 'b', 'a'), ('b', 'a', 'a'), ('a', 'b', 'c')] {
        let (coordinator, old) = (site.primary('c')?, site.primary(victim)?);
        let mut watching = site.primary(target)?.session()?;
        coordinator.sql(&format!(
            "SELECT citus_set_node_property(nodename, nodeport, 'shouldhaveshards', group_name = '{target}1') \
             FROM pg_dist_node JOIN ha.status_shard_groups ON citus_node_id = nodeid WHERE role = 'shard'"
        ))?;
        coordinator.expect("SELECT ha.shard_rebalance() IS NOT NULL", "t")?;
        // The slot and the publication are made before it.
        wait::until_fast("the target has subscribed", LONG_TIMEOUT, || {
            let found = watching.number("SELECT count(*) FROM pg_subscription")?;
            Ok(Probe::when(found > 0, "it has not"))
        })?;
        old.kill()?;
        let what = format!("{} was killed in a move from {source} to {target}", old.name);
        let since = std::time::Instant::now();
        site.successor(old)?;
        old.start()?;
        site.await_complete(victim)?;
        site.primary('c')?
            .expect("SELECT ha.wait_for_rebalance('110 s')", "t")
            .with_context(|| what.clone())?;
        stage.measured(format!("{what}: done after {} s", since.elapsed().as_secs()));
        ensure!(
            site.shards(target, "accounts")? == 4,
            "{what}, and not all shards have moved"
        );
        transfers.await_all()?;
        nothing_left(site, "cab").context(what)?;
    }
    stage.measured(transfers.finish(site, "cab")?);
    Ok(())
}
