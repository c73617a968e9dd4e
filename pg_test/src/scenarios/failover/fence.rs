//! Failure story: an isolated primary keeps acknowledging commits that the next primary does not have; or a client's
//! cancel request turns a commit that no standby has into a success.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::signal::Signal;

use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::sql::{self, ServerError, Session};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, process};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_fence",
        "a primary that reaches no quorum keeps acknowledging commits that no other member has",
        fence,
    ),
    Scenario::new(
        "group_fence_reads",
        "a primary that may have been replaced answers with stale rows, or hides its own status",
        reads,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "group_fence_pair_reads",
        "a primary that nobody can replace refuses reads while its standby is down",
        reads_in_pair,
    )
    .full_only(),
    Scenario::new(
        "group_fence_cancel",
        "a cancel request, or synchronous_commit of the session, makes a success of a commit that no \
         standby has",
        cancel,
    )
    .full_only(),
    Scenario::new(
        "group_fence_early_cancel",
        "a cancel request that comes as a commit begins makes a success of one that no standby has",
        early_cancel,
    ),
];

const COMMITTED: &str = "SELECT count(*) FROM acknowledged WHERE id < 0";

fn fence(stage: &Stage) -> Result<()> {
    let plan = group::plan(3).with("max_prepared_transactions", "5");
    let cluster = group::start(stage, plan)?;
    let primary = group::primary(&cluster)?;
    let mut idle = primary.session()?;
    let mut open = primary.session()?;
    let mut preparing = primary.session()?;
    idle.exec("BEGIN; INSERT INTO acknowledged VALUES (-1); PREPARE TRANSACTION 'before'")?;
    open.exec("BEGIN; INSERT INTO acknowledged VALUES (-2)")?;
    preparing.exec("BEGIN; INSERT INTO acknowledged VALUES (-3)")?;

    on_standbys(&cluster, primary, Node::freeze)?;
    wait::until("the primary is fenced", TIMEOUT, || {
        let shown = idle.text("SHOW transaction_read_only")?;
        Ok(Probe::when(
            shown == "on",
            format!("transaction_read_only is {shown}"),
        ))
    })?;
    refused(&mut idle, "INSERT INTO acknowledged VALUES (-4)")?;
    refused(&mut open, "COMMIT")?;
    refused(&mut preparing, "PREPARE TRANSACTION 'during'")?;
    refused(&mut idle, "COMMIT PREPARED 'before'")?;
    refused(&mut idle, "ROLLBACK PREPARED 'before'")?;
    refused(&mut idle, "CREATE TABLE another (id int)")?;
    refused(&mut idle, "DELETE FROM acknowledged WHERE id = -5")?;
    refused(&mut idle, "CREATE TABLE IF NOT EXISTS acknowledged ()")?;
    primary.expect(COMMITTED, "0")?;
    // New sessions see the fence at once.
    let mut late = primary.session()?;
    for setting in ["transaction_read_only", "default_transaction_read_only"] {
        let shown = late.text(&format!("SHOW {setting}"))?;
        ensure!(shown == "on", "a new session shows {setting} as {shown}");
    }
    let state = late.text("SELECT state FROM ha.status WHERE is_local")?;
    ensure!(state == "fenced", "ha.status says {state}");
    // The fence closes when the lease expires; the controller reports it in its next iteration.
    wait::until("ha.events reports the fence", TIMEOUT, || {
        let last = late.text(
            "SELECT concat(kind, ': ', message) FROM ha.events
              WHERE kind IN ('fenced', 'unfenced') ORDER BY at DESC LIMIT 1",
        )?;
        Ok(Probe::when(
            last.starts_with("fenced: ") && last.contains("lease has lapsed"),
            last,
        ))
    })?;

    on_standbys(&cluster, primary, Node::thaw)?;
    group::wait_complete(&cluster)?;
    // Perhaps a standby took over when it woke up; the prepared transaction is wherever the primary is.
    // It may take over while we ask.
    wait::until("the prepared transaction is committed", TIMEOUT, || {
        let primary = group::primary(&cluster)?;
        if primary.number("SELECT count(*) FROM pg_prepared_xacts")? > 0 {
            primary.exec("COMMIT PREPARED 'before'")?;
        }
        let there =
            primary.text("SELECT string_agg(id::text, ',' ORDER BY id) FROM acknowledged WHERE id < 0")?;
        Ok(Probe::when(
            there == "-1",
            format!("rows {there} are there, and -1 alone was committed"),
        ))
    })
}

/// 25006, with what is the matter and what to do.
fn refused(session: &mut Session, statement: &str) -> Result<()> {
    let error = session
        .exec(statement)
        .err()
        .ok_or_else(|| anyhow!("a fenced server accepted {statement}"))?;
    let server_error: ServerError = sql::server_error(&error).context(error.to_string())?;
    ensure!(
        server_error.sqlstate == "25006" && !server_error.detail.is_empty() && !server_error.hint.is_empty(),
        "{statement} was refused by {server_error}"
    );
    ensure!(
        server_error.detail.contains("lease has lapsed"),
        "{statement} was refused for another reason: {server_error}"
    );
    Ok(())
}

/// Gives a scenario time to look while the lease runs on.
fn lengthen_lease(primary: &Node) -> Result<()> {
    primary.exec("SELECT ha.config_set('lease_duration', '20s')")?;
    wait::until("the primary has the longer lease", TIMEOUT, || {
        let left =
            primary.text("SELECT extract(epoch FROM lease_remaining)::int FROM ha.status WHERE is_local")?;
        Ok(Probe::when(left.parse::<u32>()? > 15, left))
    })
}

fn cancel(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let primary = group::primary(&cluster)?;
    lengthen_lease(primary)?;
    let mut session = primary.session()?;
    session.exec("SET synchronous_commit = local")?;
    let backend = session.text("SELECT pg_backend_pid()")?;
    on_standbys(&cluster, primary, Node::freeze)?;
    let writing = thread::spawn(move || session.exec("INSERT INTO acknowledged VALUES (-1)"));
    let waiting = format!("SELECT coalesce(wait_event, '') FROM pg_stat_activity WHERE pid = {backend}");
    wait::until("the commit waits for a standby", TIMEOUT, || {
        let event = primary.text(&waiting)?;
        Ok(Probe::when(event == "SyncRep", event))
    })?;
    primary.exec(&format!("SELECT pg_cancel_backend({backend})"))?;
    wait::holds(
        "the cancelled commit is not answered",
        Duration::from_secs(2),
        || {
            ensure!(!writing.is_finished(), "it was answered");
            let event = primary.text(&waiting)?;
            ensure!(event == "SyncRep", "it waits for {event:?} now");
            Ok(())
        },
    )?;
    on_standbys(&cluster, primary, Node::thaw)?;
    writing
        .join()
        .map_err(|_| anyhow!("the session panicked"))?
        .context("the commit, once a standby has it")?;
    for node in &cluster.nodes {
        wait::until(&format!("{} has the row", node.name), TIMEOUT, || {
            let rows = node.number(COMMITTED)?;
            Ok(Probe::when(rows == 1, rows.to_string()))
        })?;
    }
    Ok(())
}

/// The server does not check for interrupts between the end of a deferred trigger and the commit.
fn early_cancel(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let primary = group::primary(&cluster)?;
    let mut session = primary.session()?;
    session.exec(
        "CREATE FUNCTION cancel_itself() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
           RETURN CASE WHEN pg_cancel_backend(pg_backend_pid()) THEN NEW END; \
         END $$; \
         CREATE CONSTRAINT TRIGGER late AFTER INSERT ON acknowledged DEFERRABLE INITIALLY DEFERRED \
           FOR EACH ROW WHEN (NEW.id < 0) EXECUTE FUNCTION cancel_itself()",
    )?;
    let error = session
        .exec("INSERT INTO acknowledged VALUES (-1)")
        .err()
        .ok_or_else(|| anyhow!("the cancelled commit was acknowledged without a standby"))?;
    let server_error = sql::server_error(&error).context(error.to_string())?;
    ensure!(
        server_error.sqlstate == "57014",
        "it was refused by {server_error}"
    );
    ensure_rows!(session.number(COMMITTED)? == 0, "the cancelled row is there");
    // The session is as good as before.
    session.exec("DROP TRIGGER late ON acknowledged; INSERT INTO acknowledged VALUES (-1)")?;
    ensure_rows!(session.number(COMMITTED)? == 1, "the row is missing");
    Ok(())
}

fn on_standbys(cluster: &Cluster, primary: &Node, work: impl Fn(&Node) -> Result<()>) -> Result<()> {
    cluster
        .nodes
        .iter()
        .filter(|node| node.number != primary.number)
        .try_for_each(work)
}

fn await_fence(session: &mut Session) -> Result<()> {
    wait::until("the primary is fenced", TIMEOUT, || {
        let shown = session.text("SHOW transaction_read_only")?;
        Ok(Probe::when(shown == "on", shown))
    })
}

/// Neither member of a pair can replace the other.
fn reads_in_pair(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let primary = cluster.node(1)?;
    cluster.node(2)?.kill_server()?;
    let mut session = primary.session()?;
    await_fence(&mut session)?;
    session.exec("SELECT count(*) FROM acknowledged")?;
    primary.restart()?;
    primary.session()?.exec("SELECT count(*) FROM acknowledged")
}

fn reads(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let primary = group::primary(&cluster)?;
    let mut session = primary.session()?;
    session.exec("PREPARE question AS SELECT count(*) FROM acknowledged")?;
    session.exec("SELECT lo_create(7); CREATE VIEW own_name AS SELECT current_user")?;
    // A short fence only delays a read.
    let controller = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha controller'";
    let controller = session.text(controller)?.parse()?;
    session.exec("SELECT ha.pause()")?;
    process::signal(controller, Signal::SIGSTOP);
    await_fence(&mut session)?;
    let pid = session.number("SELECT pg_backend_pid()")?;
    thread::scope(|scope| {
        let read = scope.spawn(|| session.exec("EXECUTE question"));
        let state = format!("SELECT state FROM pg_stat_activity WHERE pid = {pid}");
        let waits = wait::until("the read waits", TIMEOUT / 20, || {
            Ok(Probe::when(primary.text(&state)? == "active", "it does not"))
        });
        process::signal(controller, Signal::SIGCONT);
        waits.and(read.join().ok().context("the session panicked")?)
    })?;

    on_standbys(&cluster, primary, Node::freeze)?;
    await_fence(&mut session)?;
    for question in [
        "SELECT count(*) FROM acknowledged",
        "EXECUTE question",
        "COPY acknowledged TO '/dev/null'",
        "SELECT lo_get(7)",
    ] {
        refused(&mut session, question)?;
    }
    ensure!(session.number("SELECT count(*) FROM pg_class, own_name")? > 0);
    ensure!(session.number("SELECT count(*) FROM ha.doctor() WHERE NOT ok")? > 0);
    let cause = session.text("SELECT found FROM ha.doctor() WHERE check_name = 'local node: commits'")?;
    ensure!(cause.contains("lease has lapsed"), "the doctor says {cause}");
    let refusals = "SELECT count(*) FROM ha.doctor() WHERE found LIKE '%cannot read%'";
    ensure!(session.number(refusals)? == 0, "the doctor is fenced");
    let state = session.text("SELECT state FROM ha.status WHERE is_local")?;
    ensure!(state == "fenced", "ha.status says {state}");
    // A session can allow reads explicitly.
    session.exec("SET ha.fence_reads = off")?;
    session.exec("EXECUTE question")?;
    on_standbys(&cluster, primary, Node::thaw)?;
    group::wait_complete(&cluster)?;
    // A standby may take over as it wakes up, and the old primary restarts then.
    for node in &cluster.nodes {
        wait::until(&format!("{} can be read", node.name), TIMEOUT, || {
            node.exec("SELECT count(*) FROM acknowledged")?;
            Ok(Probe::Ready(()))
        })?;
    }
    Ok(())
}
