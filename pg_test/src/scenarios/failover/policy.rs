//! Failure story: the group accepts a policy (the number of synchronous copies, the members that may become primary, no
//! automatic failover) and does not follow it.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::primary_loss::LONGER_THAN_A_LEASE;
use crate::faults::fault_run::Trial;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, PATIENCE, Probe};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_policy",
    "a commit is acknowledged with fewer copies than asked for, or a member becomes primary that \
         never should, or while failover is paused",
    run,
)];

fn run(stage: &Stage) -> Result<()> {
    let trial = Trial::start(stage, group::plan(3))?;
    sync(&trial)?;
    choice(&trial)?;
    trial.end()
}

/// Sets options of the group.
fn set(trial: &Trial<'_>, options: &[(&str, &str)]) -> Result<()> {
    let mut session = trial.primary()?.session(&trial.cluster.database)?;
    for (option, value) in options {
        session.exec(&format!("SELECT ha.config_set('{option}', '{value}')"))?;
    }
    Ok(())
}

/// Sets an option of a member.
fn tag(trial: &Trial<'_>, node: &str, option: &str, value: &str) -> Result<()> {
    trial.primary()?.exec(
        &trial.cluster.database,
        &format!("SELECT ha.node_set('{node}', '{option}', '{value}')"),
    )
}

/// Waits until `synchronous_standby_names` has this value, with members given by their numbers.
fn wait_names(trial: &Trial<'_>, primary: &Node, wanted: &str) -> Result<()> {
    let names = "SELECT regexp_replace(current_setting('synchronous_standby_names'), 'pg_ha_(\\d+)_[0-9a-f]{16}', 'n\\1', 'g')";
    wait::until(&format!("commits wait for {wanted:?}"), PATIENCE, || {
        let seen = sql::show(&primary.rows(&trial.cluster.database, names)?);
        Ok(Probe::when(seen == wanted, seen))
    })
}

/// Waits until a member shows these sync states of the standbys.
fn wait_sync_states(trial: &Trial<'_>, node: &Node, wanted: &str) -> Result<()> {
    let states = "SELECT string_agg(node_name || ' ' || sync_state, ', ' ORDER BY node_name) FROM ha.status WHERE role = 'standby'";
    wait::until(&format!("{} reports {wanted:?}", node.name), PATIENCE, || {
        let seen = sql::show(&node.rows(&trial.cluster.database, states)?);
        Ok(Probe::when(seen == wanted, seen))
    })
}

fn sync(trial: &Trial<'_>) -> Result<()> {
    let (one, two, three) = (
        trial.cluster.node(1)?,
        trial.cluster.node(2)?,
        trial.cluster.node(3)?,
    );
    wait_names(trial, one, "ANY 1 (n2, n3)")?;
    set(
        trial,
        &[
            ("sync_policy", "sync"),
            ("sync_count", "2"),
            ("sync_strict", "on"),
        ],
    )?;
    wait_names(trial, one, "FIRST 2 (n2, n3)")?;
    wait_sync_states(trial, two, "n2 sync, n3 sync")?;
    trial.writer.wait_for_more(50)?;

    // Strictly: commits wait, and the primary stays what it is.
    three.kill_server()?;
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    wait::until("a commit waits for n3", PATIENCE, || {
        let seen = sql::show(&one.rows(&trial.cluster.database, waits)?);
        Ok(Probe::when(seen != "0", seen))
    })?;
    let before = trial.writer.acknowledged();
    wait::holds("nothing is acknowledged without n3", LONGER_THAN_A_LEASE, || {
        let more = trial.writer.acknowledged() - before;
        ensure!(more == 0, "{more} rows were acknowledged");
        Ok(())
    })?;
    wait_names(trial, one, "FIRST 2 (n2, n3)")?;
    let state = one.text(
        &trial.cluster.database,
        "SELECT role || ' ' || state FROM ha.status WHERE is_local",
    )?;
    ensure!(state == "primary running", "n1 is {state}");
    three.start()?;
    trial.writer.wait_for_more(50)?;

    // Else they go on with what is there, which the group knows.
    set(trial, &[("sync_strict", "off")])?;
    trial.wait_whole()?;
    three.kill_server()?;
    trial.writer.wait_for_more(50)?;
    wait_names(trial, one, "FIRST 1 (n2)")?;
    wait_sync_states(trial, two, "n2 sync, n3 async")?;
    three.start()?;
    wait_names(trial, one, "FIRST 2 (n2, n3)")?;

    // A standby that is excluded from the sync set is no longer waited for.
    set(trial, &[("sync_policy", "quorum")])?;
    wait_names(trial, one, "ANY 2 (n2, n3)")?;
    tag(trial, "n2", "nosync", "on")?;
    wait_names(trial, one, "ANY 1 (n3)")?;
    wait_sync_states(trial, one, "n2 async, n3 quorum")?;
    trial.writer.wait_for_more(50)?;
    tag(trial, "n2", "nosync", "off")?;
    wait_names(trial, one, "ANY 2 (n2, n3)")
}

/// Waits for the output of `ha.explain_failover()` on a member.
fn wait_explained(trial: &Trial<'_>, node: &Node, wanted: &[(&str, bool, &str)]) -> Result<()> {
    let database = trial.cluster.database.as_str();
    let wanted: Vec<String> = wanted
        .iter()
        .map(|(name, eligible, reason)| format!("{name} | {} | {reason}", if *eligible { "t" } else { "f" }))
        .collect();
    let wanted = wanted.join("\n");
    wait::until(&format!("{} explains:\n{wanted}\n", node.name), PATIENCE, || {
        let seen = sql::show(&node.rows(
            database,
            "SELECT node_name, eligible, reason FROM ha.explain_failover() ORDER BY node_name",
        )?);
        Ok(Probe::when(seen == wanted, seen))
    })
}

/// Checks that the reported positions of the members are correct.
fn sensible(trial: &Trial<'_>, node: &Node) -> Result<()> {
    let sql = "SELECT e.* FROM ha.explain_failover() e LEFT JOIN ha.nodes n USING (node_name)
                WHERE (e.timeline = (SELECT max(timeline) FROM ha.history) AND e.flush_lsn > '0/1000000'
                       AND e.flush_lsn <= (SELECT max(lsn) FROM ha.status) + 16000000
                       AND e.bytes_behind BETWEEN 0 AND 16000000 AND e.priority = n.priority) IS NOT TRUE";
    let odd = node.rows(&trial.cluster.database, sql)?;
    ensure!(odd.is_empty(), "{} explains: {}", node.name, sql::show(&odd));
    Ok(())
}

/// Waits until a member has recorded why there is no failover.
fn wait_noted(trial: &Trial<'_>, nodes: &[&Node], words: &str) -> Result<()> {
    let sql = format!(
        "SELECT count(*) FROM ha.events WHERE kind = 'failover' AND message LIKE {}",
        literal(&format!("%{words}%"))
    );
    wait::until(&format!("a member reports: {words}"), PATIENCE, || {
        for node in nodes {
            if node.number(&trial.cluster.database, &sql)? > 0 {
                return Ok(Probe::Ready(()));
            }
        }
        Ok(Probe::NotYet("no member does".to_owned()))
    })
}

const COULD: &str = "it could become primary";
const IS: &str = "it is the primary";

/// Checks that no standby is promoted, for longer than a failover takes.
fn nobody_takes_over(trial: &Trial<'_>, standbys: &[&Node]) -> Result<()> {
    wait::holds("no standby is promoted", Duration::from_secs(3), || {
        for node in standbys {
            let shown = node.text(&trial.cluster.database, "SHOW transaction_read_only")?;
            ensure!(shown == "on", "{} is primary", node.name);
        }
        Ok(())
    })
}

/// While the group may not replace a primary that is gone, a person can; and may give it its place back.
fn by_hand(trial: &Trial<'_>, primary: &Node, next: &Node) -> Result<()> {
    let database = trial.cluster.database.as_str();
    primary.exec(database, "SELECT ha.pause()")?;
    primary.kill_server()?;
    let answer = next.text(database, "SELECT ha.promote()")?;
    ensure!(
        next.text(database, "SHOW transaction_read_only")? == "off",
        "ha.promote() said {answer:?}, and {} is read-only",
        next.name
    );
    next.exec(database, "SELECT ha.resume()")?;
    primary.start()?;
    trial.wait_whole()?;
    // Asked there, the answer comes from a server that goes on.
    primary.exec(database, "SELECT ha.promote()")?;
    group::other_primary(&trial.cluster, next)?;
    trial.wait_whole()
}

/// Commits have two copies meanwhile, where there are two standbys.
fn choice(trial: &Trial<'_>) -> Result<()> {
    let database = trial.cluster.database.as_str();
    let (one, two, three) = (
        trial.cluster.node(1)?,
        trial.cluster.node(2)?,
        trial.cluster.node(3)?,
    );
    wait_explained(
        trial,
        one,
        &[("n1", false, IS), ("n2", true, COULD), ("n3", true, COULD)],
    )?;
    // It would be the first, but for the tag.
    tag(trial, "n2", "priority", "200")?;
    tag(trial, "n2", "nofailover", "on")?;
    let tagged = ("n2", false, "its tag nofailover is set");
    for node in [one, three] {
        wait_explained(trial, node, &[("n1", false, IS), tagged, ("n3", true, COULD)])?;
        sensible(trial, node)?;
    }

    let answers = one.rows(database, "SELECT ha.pause(), ha.pause()")?;
    ensure!(
        sql::show(&answers) == "t | f",
        "ha.pause() twice: {}",
        sql::show(&answers)
    );
    trial.writer.wait_for_more(50)?;
    one.kill_server()?;
    // This is said where the failover would have begun.
    wait_noted(trial, &[two, three], "automatic failover is paused")?;
    nobody_takes_over(trial, &[two, three])?;
    let paused = ("n3", false, "automatic failover is paused");
    wait_explained(trial, three, &[("n1", false, IS), tagged, paused])?;
    three.exec(database, "SELECT ha.resume()")?;
    let next = group::other_primary(&trial.cluster, one)?;
    ensure!(next.name == "n3", "{} took over in spite of its tag", next.name);
    one.start()?;
    trial.wait_whole()?;

    tag(trial, "n2", "nofailover", "off")?;
    wait_explained(
        trial,
        one,
        &[("n1", true, COULD), ("n2", true, COULD), ("n3", false, IS)],
    )?;
    three.kill_server()?;
    let next = group::other_primary(&trial.cluster, three)?;
    ensure!(
        next.name == "n2",
        "{} took over, n2 has the higher priority",
        next.name
    );
    three.start()?;
    trial.wait_whole()?;
    by_hand(trial, two, one)?;

    // No eligible member is left.
    tag(trial, "n1", "priority", "0")?;
    tag(trial, "n3", "nofailover", "on")?;
    let all = [
        ("n1", false, "its priority is 0"),
        ("n2", false, IS),
        ("n3", false, "its tag nofailover is set"),
    ];
    wait_explained(trial, three, &all)?;
    sensible(trial, two)?;
    two.kill_server()?;
    wait_noted(
        trial,
        &[one, three],
        "no reachable member is eligible to become primary",
    )?;
    nobody_takes_over(trial, &[one, three])?;
    two.start()?;
    trial.wait_whole()?;
    trial.writer.wait_for_more(50)?;
    trial.told(two, 5)
}
