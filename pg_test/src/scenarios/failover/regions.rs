//! Failure story: two regions replicate to each other, one of them loses its primary, and from then on the regions differ:
//! the promoted standby knows nothing of the subscriptions, applies again what was applied, or takes back its own changes.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;

use crate::faults::Clock;
use crate::harness::group;
use crate::harness::process;
use crate::harness::region::{self, Region, Writer};
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "regions_subscriber_fails_over",
        "the region that subscribes loses its primary, and the promoted standby does not go on where it \
         was",
        subscriber_fails_over,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "regions_copy_beyond",
        "a table was copied from a primary that was ahead of its standbys, and the copy keeps rows that \
         the group has lost",
        copy_beyond,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "regions_new_string",
        "the first member of a provider's group is gone, and the subscription's password can no longer be \
         changed",
        new_string,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "regions_fenced",
        "the subscribing region cannot commit for a while, and changes that arrive meanwhile are \
         quarantined or lost",
        fenced,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "regions_both_fail_over",
        "two regions that both write lose their primaries one after the other, and changes are lost or \
         applied twice",
        both_fail_over,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "regions_clock",
        "the promoted standby's clock is behind, and what is written there loses against the older rows \
         that it was made from",
        clock,
    )
    .needs(&[Need::Compiler])
    .weight(2)
    .full_only(),
];

/// Both regions have all that was acknowledged, once, and are equal.
fn check(regions: &[Region], acknowledged: &BTreeSet<i64>) -> Result<()> {
    for here in regions {
        for from in regions {
            if here.first_member()?.number != from.first_member()?.number {
                here.sync(from)?;
            }
        }
    }
    for region in regions {
        region.check(acknowledged)?;
    }
    let sums = regions.iter().map(Region::sum).collect::<Result<Vec<_>>>()?;
    ensure_rows!(
        sums.windows(2).all(|pair| pair[0] == pair[1]),
        "the regions differ: {sums:?}"
    );
    Ok(())
}

fn switch_over(region: &Region) -> Result<()> {
    let old = region.primary()?;
    let nodes = region.nodes()?;
    let Some(target) = nodes.iter().find(|node| node.number != old.number) else {
        return Ok(());
    };
    // It waits there until the target has copies of the slots that the other region reads from.
    group::switch_over(old, target)?;
    region.primary_except(Some(old))?;
    region.wait_complete()
}

fn subscriber_fails_over(stage: &Stage) -> Result<()> {
    let regions = region::start(stage, &[3, 1])?;
    let [group, single] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    group.subscribe(single)?;
    let writer = Writer::start(single, 1)?;
    writer.wait_for_more(100)?;
    switch_over(group)?;
    writer.wait_for_more(100)?;
    let old = group.primary()?;
    old.kill_server()?;
    group.primary_except(Some(old))?;
    writer.wait_for_more(100)?;
    old.start()?;
    group.wait_complete()?;
    let acknowledged = writer.finish()?;
    group.sync(single)?;
    group.check(&acknowledged)?;
    // All nodes treat the promoted server's writes as its group's, and a new subscriber receives them.
    single.subscribe(group)?;
    let writer = Writer::start(group, 2)?;
    writer.wait_for_more(50)?;
    let own = writer.finish()?;
    who_is_primary(single, group)?;
    check(&regions, &acknowledged.union(&own).copied().collect())
}

fn copy_beyond(stage: &Stage) -> Result<()> {
    let regions = region::start(stage, &[3, 1])?;
    let [group, single] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    let (old, here) = (group.primary()?, single.primary()?);
    old.exec("SELECT ha.config_set('sync_policy', 'async')")?;
    single.subscribe(group)?;
    old.exec("INSERT INTO written VALUES (1, 'all')")?;
    single.sync(group)?;
    group.wait_copied()?;
    // From now on no standby gets anything.
    let mut standbys = group.nodes()?;
    standbys.retain(|node| node.number != old.number);
    let mut receivers = Vec::new();
    for node in &standbys {
        let receiver = process::child_titled(node.pid()?, "walreceiver").context("no walreceiver")?;
        process::signal(receiver, Signal::SIGSTOP);
        receivers.push(receiver);
    }
    old.exec("INSERT INTO written VALUES (2, 'old')")?;
    here.exec(&format!(
        "SELECT ha.sub_resync_table('from_{}', 'written')",
        group.first_member()?.name
    ))?;
    let rows = "SELECT id FROM written ORDER BY id";
    wait::until("the copy holds what the standbys lack", TIMEOUT, || {
        let seen = sql::show(&here.rows(rows)?);
        Ok(Probe::when(seen == "1\n2", seen))
    })?;
    old.kill_server()?;
    for receiver in receivers {
        process::signal(receiver, Signal::SIGTERM);
        process::signal(receiver, Signal::SIGCONT);
    }
    let new = group.primary_except(Some(old))?;
    new.exec("INSERT INTO written VALUES (3, 'new')")?;
    for (who, node) in [("the new primary", new), ("the subscriber", here)] {
        wait::until(&format!("{who} has what there is"), TIMEOUT, || {
            let seen = sql::show(&node.rows(rows)?);
            Ok(Probe::when(seen == "1\n3", seen))
        })?;
    }
    Ok(())
}

fn new_string(stage: &Stage) -> Result<()> {
    let regions = region::start(stage, &[3, 1])?;
    let [group, single] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    single.subscribe(group)?;
    single.sync(group)?;
    group.wait_copied()?;
    let first_member = group.first_member()?;
    first_member.kill_server()?;
    let primary = group.primary_except(Some(first_member))?;
    single.sync(group)?;
    // Any member will do, the primary or not.
    for member in group
        .nodes()?
        .into_iter()
        .filter(|node| node.number != first_member.number)
    {
        let name = &member.name;
        let dsn = literal(&format!("{} application_name=by_{name}", member.dsn()));
        single
            .primary()?
            .exec(&format!("SELECT ha.node_set('{name}', 'dsn', {dsn})"))?;
        let streams =
            format!("SELECT count(*) FROM pg_stat_replication WHERE application_name = 'by_{name}'");
        wait::until("the subscription connects by its new string", TIMEOUT, || {
            let seen = primary.text(&streams)?;
            Ok(Probe::when(seen == "1", seen))
        })?;
    }
    single.sync(group)
}

fn fenced(stage: &Stage) -> Result<()> {
    let regions = region::start(stage, &[3, 1])?;
    let [group, single] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    group.subscribe(single)?;
    let writer = Writer::start(single, 1)?;
    writer.wait_for_more(100)?;
    let primary = group.primary()?;
    let mut standbys = group.nodes()?;
    standbys.retain(|node| node.number != primary.number);
    standbys.iter().try_for_each(|node| node.freeze())?;
    let question =
        "SELECT (SELECT state FROM ha.status WHERE is_local), retries FROM ha.status_subscriptions";
    wait::until("changes that arrive are refused", TIMEOUT, || {
        let seen = sql::show(&primary.rows(question)?);
        Ok(Probe::when(
            seen.starts_with("fenced | ") && !seen.ends_with(" 0"),
            seen,
        ))
    })?;
    writer.wait_for_more(100)?;
    standbys.iter().try_for_each(|node| node.thaw())?;
    let acknowledged = writer.finish()?;
    group.wait_complete()?;
    group.sync(single)?;
    group.check(&acknowledged)?;
    let quarantined = group.primary()?.number("SELECT count(*) FROM ha.exceptions")?;
    ensure!(quarantined == 0, "{quarantined} changes were quarantined");
    Ok(())
}

/// `ha.status` in another region shows the primary, whichever member bootstrapped the group.
fn who_is_primary(here: &Region, there: &Region) -> Result<()> {
    let (observer, primary) = (here.primary()?, there.primary()?);
    let question = format!(
        "SELECT string_agg(node_name, ' ') FROM ha.status WHERE role = 'primary' AND node_name <> {}",
        literal(&observer.name)
    );
    wait::until(
        &format!("{} takes {} for the primary", observer.name, primary.name),
        TIMEOUT,
        || {
            let seen = observer.text(&question)?;
            Ok(Probe::when(seen == primary.name, seen))
        },
    )
}

fn both_fail_over(stage: &Stage) -> Result<()> {
    let regions = region::start(stage, &[3, 3])?;
    let [east, west] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    east.subscribe(west)?;
    west.subscribe(east)?;
    let writers = [Writer::start(east, 1)?, Writer::start(west, 2)?];
    let write = |count| writers.iter().try_for_each(|writer| writer.wait_for_more(count));
    write(50)?;
    // A slot that has no copies yet does not outlive its primary.
    east.wait_copied()?;
    west.wait_copied()?;
    for _ in 0..stage.repetitions(1, 5) {
        for region in [east, west] {
            let old = region.primary()?;
            old.kill_server()?;
            region.primary_except(Some(old))?;
            write(50)?;
            old.start()?;
            region.wait_complete()?;
        }
        switch_over(west)?;
        write(50)?;
    }
    let mut acknowledged = BTreeSet::new();
    for writer in writers {
        acknowledged.extend(writer.finish()?);
    }
    stage.measured(format!("{} transactions acknowledged", acknowledged.len()));
    check(&regions, &acknowledged)
}

/// Both standbys are behind by more than a failover takes.
fn clock(stage: &Stage) -> Result<()> {
    let clock = Clock::off_by(&stage.install, -7.0)?;
    let behind = clock.environment();
    let regions = region::start_as(stage, &[3, 1], |plan| {
        let plan = plan.with("ha.max_clock_skew", "20s");
        [2, 3].into_iter().fold(plan, |plan, number| {
            plan.node(number, |spec| spec.environment.clone_from(&behind))
        })
    })?;
    let [group, single] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    group.subscribe(single)?;
    single.subscribe(group)?;
    let old = group.primary()?;
    old.exec("INSERT INTO written VALUES (1, 'first'), (2, 'first')")?;
    single.sync(group)?;
    group.wait_copied()?;
    // One row is last written elsewhere, the other by the primary that fails.
    single
        .primary()?
        .exec("UPDATE written SET region = 'single' WHERE id = 1")?;
    old.exec("UPDATE written SET region = 'old' WHERE id = 2")?;
    group.sync(single)?;
    single.sync(group)?;
    old.kill_server()?;
    let new = group.primary_except(Some(old))?;
    let begun = Instant::now();
    new.exec("UPDATE written SET region = region || ', new'")?;
    stage.measured(format!(
        "the first commit after the failover waited for {} ms",
        begun.elapsed().as_millis()
    ));
    single.sync(group)?;
    for region in [group, single] {
        let rows = region
            .primary()?
            .rows("SELECT id, region FROM written ORDER BY id")?;
        let seen = sql::show(&rows);
        ensure!(
            seen == "1 | single, new\n2 | old, new",
            "{} has:\n{seen}",
            region.primary()?.name
        );
    }
    Ok(())
}
