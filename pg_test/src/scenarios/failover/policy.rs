//! Failure story: the group accepts a policy (the number of synchronous copies, the members that may become primary, no
//! automatic failover) and does not follow it.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::primary_loss::LONGER_THAN_A_LEASE;
use crate::faults::fault_run::FaultRun;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_policy",
    "a commit is acknowledged with fewer copies than asked for, or a member becomes primary that \
         never should, or while failover is paused",
    run,
)
.full_only()];

fn run(stage: &Stage) -> Result<()> {
    let fault_run = FaultRun::start(stage, group::plan(3))?;
    sync(&fault_run)?;
    choice(&fault_run)?;
    fault_run.end()
}

/// Sets options of the group.
fn set(fault_run: &FaultRun<'_>, options: &[(&str, &str)]) -> Result<()> {
    let mut session = fault_run.primary()?.session()?;
    for (option, value) in options {
        session.exec(&format!("SELECT ha.config_set('{option}', '{value}')"))?;
    }
    Ok(())
}

/// Sets an option of a member.
fn tag(fault_run: &FaultRun<'_>, node: &str, option: &str, value: &str) -> Result<()> {
    fault_run.primary()?.exec(&format!(
        "SELECT ha.node_set('{node}', '{option}', '{value}', force => true)"
    ))
}

/// Waits until `synchronous_standby_names` has this value, with members given by their numbers.
fn wait_names(primary: &Node, wanted: &str) -> Result<()> {
    let names = "SELECT regexp_replace(current_setting('synchronous_standby_names'), 'pg_ha_(\\d+)_[0-9a-f]{16}', 'n\\1', 'g')";
    wait::until(&format!("commits wait for {wanted:?}"), TIMEOUT, || {
        let seen = sql::show(&primary.rows(names)?);
        Ok(Probe::when(seen == wanted, seen))
    })
}

/// Waits until a member shows these sync states of the standbys.
fn wait_sync_states(node: &Node, wanted: &str) -> Result<()> {
    let states = "SELECT string_agg(node_name || ' ' || sync_state, ', ' ORDER BY node_name) FROM ha.status WHERE role = 'standby'";
    wait::until(&format!("{} reports {wanted:?}", node.name), TIMEOUT, || {
        let seen = sql::show(&node.rows(states)?);
        Ok(Probe::when(seen == wanted, seen))
    })
}

fn sync(fault_run: &FaultRun<'_>) -> Result<()> {
    let (one, two, three) = (
        fault_run.cluster.node(1)?,
        fault_run.cluster.node(2)?,
        fault_run.cluster.node(3)?,
    );
    wait_names(one, "ANY 1 (n2, n3)")?;
    set(
        fault_run,
        &[
            ("sync_policy", "sync"),
            ("sync_count", "2"),
            ("sync_strict", "on"),
        ],
    )?;
    wait_names(one, "FIRST 2 (n2, n3)")?;
    wait_sync_states(two, "n2 sync, n3 sync")?;
    fault_run.writer.wait_for_more(50)?;

    // Strictly: commits wait, and the primary stays what it is.
    three.kill_server()?;
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    wait::until("a commit waits for n3", TIMEOUT, || {
        let seen = sql::show(&one.rows(waits)?);
        Ok(Probe::when(seen != "0", seen))
    })?;
    let before = fault_run.writer.acknowledged();
    wait::holds("nothing is acknowledged without n3", LONGER_THAN_A_LEASE, || {
        let more = fault_run.writer.acknowledged() - before;
        ensure_rows!(more == 0, "{more} rows were acknowledged");
        Ok(())
    })?;
    wait_names(one, "FIRST 2 (n2, n3)")?;
    let state = one.text("SELECT role || ' ' || state FROM ha.status WHERE is_local")?;
    ensure!(state == "primary running", "n1 is {state}");
    three.start()?;
    fault_run.writer.wait_for_more(50)?;

    // Else they go on with what is there, which the group knows.
    set(fault_run, &[("sync_strict", "off")])?;
    fault_run.wait_complete()?;
    three.kill_server()?;
    fault_run.writer.wait_for_more(50)?;
    wait_names(one, "FIRST 1 (n2)")?;
    wait_sync_states(two, "n2 sync, n3 async")?;
    three.start()?;
    wait_names(one, "FIRST 2 (n2, n3)")?;

    // A standby that is excluded from the sync set is no longer waited for.
    set(fault_run, &[("sync_policy", "quorum")])?;
    wait_names(one, "ANY 2 (n2, n3)")?;
    tag(fault_run, "n2", "nosync", "on")?;
    wait_names(one, "ANY 1 (n3)")?;
    wait_sync_states(one, "n2 async, n3 quorum")?;
    fault_run.writer.wait_for_more(50)?;
    tag(fault_run, "n2", "nosync", "off")?;
    wait_names(one, "ANY 2 (n2, n3)")
}

/// Waits for the output of `ha.explain_failover()` on a member.
fn wait_explained(node: &Node, wanted: &[(&str, bool, &str)]) -> Result<()> {
    let wanted: Vec<String> = wanted
        .iter()
        .map(|(name, eligible, reason)| format!("{name} | {} | {reason}", if *eligible { "t" } else { "f" }))
        .collect();
    let wanted = wanted.join("\n");
    wait::until(&format!("{} explains:\n{wanted}\n", node.name), TIMEOUT, || {
        let seen = sql::show(
            &node.rows("SELECT node_name, eligible, reason FROM ha.explain_failover() ORDER BY node_name")?,
        );
        Ok(Probe::when(seen == wanted, seen))
    })
}

/// Checks that the reported positions of the members are correct.
fn check_positions(node: &Node) -> Result<()> {
    let sql = "SELECT e.* FROM ha.explain_failover() e LEFT JOIN ha.nodes n USING (node_name)
                WHERE (e.timeline = (SELECT max(timeline) FROM ha.history) AND e.flush_lsn > '0/1000000'
                       AND e.flush_lsn <= (SELECT max(lsn) FROM ha.status) + 16000000
                       AND e.bytes_behind BETWEEN 0 AND 16000000 AND e.priority = n.priority) IS NOT TRUE";
    let odd = node.rows(sql)?;
    ensure!(odd.is_empty(), "{} explains: {}", node.name, sql::show(&odd));
    Ok(())
}

/// Waits until a member has recorded why there is no failover.
fn wait_event(nodes: &[&Node], words: &str) -> Result<()> {
    let sql = format!(
        "SELECT count(*) FROM ha.events WHERE kind = 'failover' AND message LIKE {}",
        literal(&format!("%{words}%"))
    );
    wait::until(&format!("a member reports: {words}"), TIMEOUT, || {
        for node in nodes {
            if node.number(&sql)? > 0 {
                return Ok(Probe::Ready(()));
            }
        }
        Ok(Probe::NotYet("no member does".to_owned()))
    })
}

const ELIGIBLE: &str = "it could become primary";
const IS_PRIMARY: &str = "it is the primary";

/// Checks that no standby is promoted, for longer than a failover takes.
fn expect_no_promotion(standbys: &[&Node]) -> Result<()> {
    wait::holds("no standby is promoted", Duration::from_secs(3), || {
        for node in standbys {
            let shown = node.text("SHOW transaction_read_only")?;
            ensure!(shown == "on", "{} is primary", node.name);
        }
        Ok(())
    })
}

/// While the group may not replace a primary that is gone, a person can; and may give it its place back.
fn by_hand(fault_run: &FaultRun<'_>, primary: &Node, next: &Node) -> Result<()> {
    primary.exec("SELECT ha.pause()")?;
    primary.kill_server()?;
    let answer = next.text("SELECT ha.promote()")?;
    ensure!(
        next.text("SHOW transaction_read_only")? == "off",
        "ha.promote() said {answer:?}, and {} is read-only",
        next.name
    );
    next.exec("SELECT ha.resume()")?;
    primary.start()?;
    fault_run.wait_complete()?;
    // Asked there, the answer comes from a server that goes on.
    primary.exec("SELECT ha.promote()")?;
    group::other_primary(&fault_run.cluster, next)?;
    fault_run.wait_complete()
}

/// Commits have two copies meanwhile, where there are two standbys.
fn choice(fault_run: &FaultRun<'_>) -> Result<()> {
    let (one, two, three) = (
        fault_run.cluster.node(1)?,
        fault_run.cluster.node(2)?,
        fault_run.cluster.node(3)?,
    );
    wait_explained(
        one,
        &[
            ("n1", false, IS_PRIMARY),
            ("n2", true, ELIGIBLE),
            ("n3", true, ELIGIBLE),
        ],
    )?;
    // It would be the first, but for the tag.
    tag(fault_run, "n2", "priority", "200")?;
    tag(fault_run, "n2", "nofailover", "on")?;
    let tagged = ("n2", false, "its tag nofailover is set");
    for node in [one, three] {
        wait_explained(node, &[("n1", false, IS_PRIMARY), tagged, ("n3", true, ELIGIBLE)])?;
        check_positions(node)?;
    }

    let answers = one.rows("SELECT ha.pause(), ha.pause()")?;
    ensure!(
        sql::show(&answers) == "t | f",
        "ha.pause() twice: {}",
        sql::show(&answers)
    );
    fault_run.writer.wait_for_more(50)?;
    one.kill_server()?;
    // This is said where the failover would have begun.
    wait_event(&[two, three], "automatic failover is paused")?;
    expect_no_promotion(&[two, three])?;
    let paused = ("n3", false, "automatic failover is paused");
    wait_explained(three, &[("n1", false, IS_PRIMARY), tagged, paused])?;
    three.exec("SELECT ha.resume()")?;
    let next = group::other_primary(&fault_run.cluster, one)?;
    ensure!(next.name == "n3", "{} took over in spite of its tag", next.name);
    one.start()?;
    fault_run.wait_complete()?;

    tag(fault_run, "n2", "nofailover", "off")?;
    wait_explained(
        one,
        &[
            ("n1", true, ELIGIBLE),
            ("n2", true, ELIGIBLE),
            ("n3", false, IS_PRIMARY),
        ],
    )?;
    three.kill_server()?;
    let next = group::other_primary(&fault_run.cluster, three)?;
    ensure!(
        next.name == "n2",
        "{} took over, n2 has the higher priority",
        next.name
    );
    three.start()?;
    fault_run.wait_complete()?;
    by_hand(fault_run, two, one)?;

    // No eligible member is left.
    tag(fault_run, "n1", "priority", "0")?;
    tag(fault_run, "n3", "nofailover", "on")?;
    let all = [
        ("n1", false, "its priority is 0"),
        ("n2", false, IS_PRIMARY),
        ("n3", false, "its tag nofailover is set"),
    ];
    wait_explained(three, &all)?;
    check_positions(two)?;
    two.kill_server()?;
    wait_event(&[one, three], "no reachable member is eligible to become primary")?;
    expect_no_promotion(&[one, three])?;
    two.start()?;
    fault_run.wait_complete()?;
    fault_run.writer.wait_for_more(50)?;
    fault_run.check_history(two, 5)
}
