//! Failure story: a member answers but does not advance, while no client writes. The status calls it healthy, and a planned
//! operation stops the primary for it.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::harness::node::Node;
use crate::harness::{group, process};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_stalled_words",
        "the status and the doctor call a member healthy that has no stream, or a stopped process",
        words,
    )
    .full_only(),
    Scenario::new(
        "group_stalled_primary",
        "a restart or a switchover waits for the shutdown of a primary whose checkpointer is stalled",
        stalled_primary,
    )
    .full_only(),
    Scenario::new(
        "group_stalled_by_query",
        "a switchover is canceled because a query holds up its target's replay",
        blocked_by_query,
    )
    .full_only(),
    Scenario::new(
        "group_stalled_walsender",
        "under the policy sync, a stalled walsender keeps its priority and commits wait for it",
        walsender,
    )
    .full_only(),
];

/// Stops a process of a server, and returns its id.
fn stall(node: &Node, title: &str) -> Result<u32> {
    let pid =
        process::child_titled(node.pid()?, title).with_context(|| format!("{} has no {title}", node.name))?;
    process::signal(pid, Signal::SIGSTOP);
    Ok(pid)
}

fn finding(check: &str, found: &str) -> String {
    format!(
        "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND check_name = '{check}' AND found LIKE '{found}'"
    )
}

fn words(stage: &Stage) -> Result<()> {
    const OWN_STATE: &str = "SELECT state FROM ha.status WHERE is_local";
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    for title in ["walreceiver", "startup", "checkpointer"] {
        let pid = stall(two, title)?;
        one.eventually("SELECT state FROM ha.status WHERE node_name = 'n2'", "stalled")?;
        let found = format!("stalled: %its {title} process (PID {pid}) is stopped");
        one.eventually(&finding("member \"n2\"", &found), "1")?;
        let reason =
            format!("SELECT node_name FROM ha.status WHERE last_error LIKE '%(PID {pid}) is stopped'");
        one.expect(&reason, "n2")?;
        two.expect(&finding("local node: state", &found), "1")?;
        one.expect("SELECT node_name FROM ha.explain_failover() WHERE eligible", "n3")?;
        process::signal(pid, Signal::SIGCONT);
        one.eventually("SELECT count(*) FROM ha.explain_failover() WHERE eligible", "2")?;
        group::wait_complete(&cluster)?;
    }

    let controller = stall(two, "pg_ha controller")?;
    two.eventually(OWN_STATE, "stalled")?;
    two.expect(
        "SELECT DISTINCT state FROM ha.status WHERE NOT is_local",
        "unknown",
    )?;
    process::signal(controller, Signal::SIGCONT);
    group::wait_complete(&cluster)?;

    // A walreceiver that waits for its connection has no stream, though PostgreSQL counts it as streaming.
    one.exec("SELECT ha.pause()")?;
    process::signal(one.pid()?, Signal::SIGSTOP);
    let receiver = stall(two, "walreceiver")?;
    process::signal(receiver, Signal::SIGTERM);
    process::signal(receiver, Signal::SIGCONT);
    let connecting = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'walreceiver' AND pid <> {receiver}"
    );
    two.eventually(&connecting, "1")?;
    two.eventually(OWN_STATE, "detached")?;
    process::signal(one.pid()?, Signal::SIGCONT);
    group::wait_complete(&cluster)
}

fn stalled_primary(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3).with("ha.stop_timeout", "0"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO acknowledged VALUES (1)")?;
    let checkpointer = stall(one, "checkpointer")?;
    two.eventually(&finding("member \"n1\"", "stalled: its checkpointer%"), "1")?;
    one.rejects("SELECT ha.restart('n1')", &["55000"], &["checkpointer"])?;
    two.exec("SELECT ha.switchover('n2')")?;
    group::other_primary(&cluster, one)?.exec("INSERT INTO acknowledged VALUES (2)")?;
    process::signal(checkpointer, Signal::SIGCONT);
    group::wait_complete(&cluster)?;
    one.eventually("SELECT count(*) FROM acknowledged", "2")
}

fn blocked_by_query(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3).with("max_standby_streaming_delay", "-1"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut reader = two.session()?;
    reader.exec("BEGIN; SELECT count(*) FROM acknowledged")?;
    one.exec("TRUNCATE acknowledged")?;
    two.eventually(
        "SELECT wait_event_type FROM pg_stat_activity WHERE backend_type = 'startup'",
        "Lock",
    )?;
    // Its stream cannot start again. The other standby confirms the commits, so the query stays.
    let slot = two.text("SELECT slot_name FROM pg_stat_wal_receiver")?;
    one.exec(&format!(
        "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = '{slot}'"
    ))?;
    one.exec("INSERT INTO acknowledged VALUES (1)")?;
    let blames_query = "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND found LIKE '%a query holds up%' \
                         AND hint LIKE '%max_standby_streaming_delay%' AND hint NOT LIKE '%disk%'";
    one.eventually(blames_query, "1")?;
    reader.exec("COMMIT")?;
    group::wait_complete(&cluster)?;
    reader.exec("BEGIN; SELECT count(*) FROM acknowledged")?;
    one.exec("TRUNCATE acknowledged")?;
    two.eventually(
        "SELECT wait_event_type FROM pg_stat_activity WHERE backend_type = 'startup'",
        "Lock",
    )?;
    group::switch_over(one, two)?;
    let new = group::other_primary(&cluster, one)?;
    ensure!(new.number == 2, "{} has become the primary", new.name);
    Ok(())
}

fn walsender(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let one = cluster.node(1)?;
    one.exec("SELECT ha.config_set('sync_policy', 'sync')")?;
    let names = "SELECT regexp_replace(current_setting('synchronous_standby_names'), 'pg_ha_(\\d+)_\\w+', '\\1', 'g')";
    one.eventually(names, "FIRST 1 (2, 3)")?;
    let first = "FROM pg_stat_replication WHERE sync_state = 'sync'";
    one.eventually(&format!("SELECT count(*) {first}"), "1")?;
    let sender = u32::try_from(one.number(&format!("SELECT pid {first}"))?)?;
    process::signal(sender, Signal::SIGSTOP);
    one.exec("INSERT INTO acknowledged VALUES (1)")?;
    one.eventually(names, "ANY 1 (3)")?;
    one.eventually("SELECT node_name FROM ha.explain_failover() WHERE eligible", "n3")?;
    process::signal(sender, Signal::SIGCONT);
    one.eventually(names, "FIRST 1 (2, 3)")?;

    // With both streams stalled the fault may be the primary's, and either standby could take over.
    one.exec("SELECT ha.config_set('sync_strict', 'on')")?;
    let senders = one.rows("SELECT pid FROM pg_stat_replication")?;
    for pid in senders.into_iter().flatten().flatten() {
        process::signal(pid.parse()?, Signal::SIGSTOP);
    }
    one.exec("CHECKPOINT")?;
    one.eventually("SELECT count(*) FROM ha.status WHERE state = 'stalled'", "2")?;
    one.expect(&finding("local node: commits", "all commits wait%"), "1")?;
    one.expect("SELECT count(*) FROM ha.explain_failover() WHERE eligible", "2")?;
    one.kill_server()?;
    group::other_primary(&cluster, one).map(drop)
}
