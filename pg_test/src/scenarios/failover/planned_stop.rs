//! Failure story: hosts are patched and rebooted, all within a moment. Two members are away at once, a client gets an
//! error, a stop waits for a member that is dead, or a server starts again after a shutdown request.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::rolling_restart::run_plan;
use crate::harness::cleanup::{self, Registration, Resource};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, process};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::router::standalone::{Pgbench, ROLE, audit, with_passwords};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_stop_pgbench",
        "a client of pg_ha router gets an error when each member, or all at once, are stopped as planned",
        three_members,
    )
    .full_only(),
    Scenario::new(
        "group_stop_witness",
        "a client of pg_ha router gets an error when two members and their witness are stopped as planned",
        with_witness,
    )
    .full_only(),
    Scenario::new(
        "group_stop_undelayed",
        "a planned stop waits for a dead member, in a paused group, without a majority, or beyond a turn's timeout",
        undelayed,
    )
    .full_only(),
    Scenario::new(
        "group_stop_waiting",
        "a member that waits for its turn cannot take over, stops after its command was ended, or is overtaken by a restart",
        waiting,
    )
    .full_only(),
    Scenario::new(
        "group_stop_wins",
        "a server that is stopped just after ha.switchover() starts again",
        stop_wins,
    )
    .full_only(),
    Scenario::new(
        "group_stop_turns",
        "two planned stops overlap, the primary's is a failover, or a stop during a switchover ends in a restart",
        turns,
    ),
];

/// A run of `pg_ha stop --planned`.
struct PlannedStop<'a> {
    node: &'a Node,
    child: Child,
    log: PathBuf,
    _registration: Registration,
}

impl<'a> PlannedStop<'a> {
    fn begin(stage: &Stage, node: &'a Node, options: &[&str]) -> Result<PlannedStop<'a>> {
        let log = node.directory.join(format!("stop{}.log", options.concat()));
        let file = File::create(&log)?;
        let mut command = node.install.command("pg_ha", None);
        command
            .args(["stop", "--planned", "-D"])
            .arg(node.install.inside(&node.data()));
        let child = command
            .args(options)
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()?;
        Ok(PlannedStop {
            node,
            _registration: cleanup::register(stage.name, Resource::Process(child.id())),
            child,
            log,
        })
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    fn await_output(&self, words: &str) -> Result<()> {
        wait::until(
            &format!("the stop of {} prints {words:?}", self.node.name),
            TIMEOUT,
            || {
                let output = self.output();
                Ok(Probe::when(output.contains(words), output))
            },
        )
    }

    /// Whether the command has succeeded, and its output.
    fn await_exit(&mut self) -> Result<(bool, String)> {
        let status = wait::until(&format!("the stop of {} ends", self.node.name), TIMEOUT, || {
            Ok(self
                .child
                .try_wait()?
                .map_or_else(|| Probe::NotYet(self.output()), Probe::Ready))
        })?;
        Ok((status.success(), self.output()))
    }

    /// The command must succeed, and leave the server down. Returns its output.
    fn finish(mut self) -> Result<String> {
        let (has_succeeded, output) = self.await_exit()?;
        ensure!(
            has_succeeded,
            "the stop of {} has failed: {output}",
            self.node.name
        );
        let status = self.node.exit_status()?;
        ensure!(
            status.as_deref() == Some(CLEAN_EXIT),
            "{} is {status:?} after: {output}",
            self.node.name
        );
        Ok(output)
    }

    /// Like [`Self::finish`], and no step may have been left out.
    fn finish_fully(self) -> Result<()> {
        let output = self.finish()?;
        ensure!(!output.contains("warning"), "{output}");
        Ok(())
    }
}

impl Drop for PlannedStop<'_> {
    fn drop(&mut self) {
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

const CLEAN_EXIT: &str = "exit status: 0";
const PRIMARIES: &str = "SELECT count(*) FROM ha.history";
const FAILOVERS: &str =
    "SELECT count(*) FROM ha.history WHERE epoch > 1 AND reason <> 'planned change of primary'";

fn waits_for(node: &Node) -> String {
    format!("waiting until \"{}\" is back", node.name)
}

/// Waits until a dry run has this outcome, and prints these words.
fn await_dry_run(stage: &Stage, node: &Node, can_be_spared: bool, words: &str) -> Result<()> {
    wait::until(
        &format!("the dry run on {} says {words:?}", node.name),
        TIMEOUT,
        || {
            let (has_succeeded, output) = PlannedStop::begin(stage, node, &["--dry-run"])?.await_exit()?;
            Ok(Probe::when(
                has_succeeded == can_be_spared && output.contains(words),
                output,
            ))
        },
    )
}

fn await_clean_exit(node: &Node) -> Result<()> {
    let status = wait::until(&format!("{} stays down", node.name), TIMEOUT, || {
        Ok(node
            .exit_status()?
            .map_or_else(|| Probe::NotYet(node.log_tail(5)), Probe::Ready))
    })?;
    ensure!(status == CLEAN_EXIT, "{} has ended with {status}", node.name);
    Ok(())
}

/// Sends a signal while the primary shuts down for a switchover. A stopped session holds that shutdown up.
fn stop_during_switchover(cluster: &Cluster, signal: Signal) -> Result<()> {
    let primary = group::primary(cluster)?;
    let mut session = primary.session()?;
    let backend = session.text("SELECT pg_backend_pid()")?.parse()?;
    let position = primary.log_position();
    process::signal(backend, Signal::SIGSTOP);
    group::switch_over(primary, cluster.node(primary.number % 3 + 1)?)?;
    wait::until_fast("the primary shuts down", TIMEOUT, || {
        let log = primary.log_since(position)?;
        Ok(Probe::when(log.contains("received fast shutdown request"), log))
    })?;
    process::signal(primary.pid()?, signal);
    process::signal(backend, Signal::SIGCONT);
    await_clean_exit(primary)
}

fn turns(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    PlannedStop::begin(stage, three, &[])?.finish_fully()?;
    one.expect("SELECT sync_state FROM ha.status WHERE node_name = 'n3'", "async")?;
    let (has_succeeded, output) = PlannedStop::begin(stage, three, &[])?.await_exit()?;
    ensure!(has_succeeded && output.contains("not running"), "{output}");
    await_dry_run(stage, two, false, "has the group's turn")?;

    let first = PlannedStop::begin(stage, one, &[])?;
    first.await_output(&waits_for(three))?;
    let second = PlannedStop::begin(stage, two, &[])?;
    one.eventually(
        "SELECT progress FROM ha.status WHERE node_name = 'n2'",
        &format!("planned stop: {}, whose turn it is", waits_for(three)),
    )?;
    three.start()?;
    second.finish_fully()?;
    first.await_output(&waits_for(two))?;
    two.start()?;
    first.finish_fully()?;
    one.start()?;
    group::wait_complete(&cluster)?;
    two.expect(PRIMARIES, "2")?;
    two.expect(FAILOVERS, "0")?;

    stop_during_switchover(&cluster, Signal::SIGINT)
}

fn stop_wins(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGQUIT] {
        let old = group::primary(&cluster)?;
        stop_during_switchover(&cluster, signal).with_context(|| signal.to_string())?;
        old.start()?;
        group::wait_complete(&cluster)?;
    }
    // These meet the time before the shutdown, its end, the new process and its start.
    for delay in [0, 10, 30, 60, 100, 150, 250, 500] {
        let old = group::primary(&cluster)?;
        group::switch_over(old, cluster.node(old.number % 3 + 1)?)?;
        wait::pause(Duration::from_millis(delay));
        process::signal(old.pid()?, Signal::SIGINT);
        await_clean_exit(old).with_context(|| format!("after {delay} ms"))?;
        group::other_primary(&cluster, old)?;
        old.start()?;
        group::wait_complete(&cluster)?;
    }
    Ok(())
}

fn undelayed(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let at_once = |node, options: &[&str]| {
        let output = PlannedStop::begin(stage, node, options)?.finish()?;
        ensure!(!output.contains("waiting until"), "{output}");
        Ok(output)
    };
    let start_all = || {
        let mut stopped = cluster.nodes.iter().filter(|node| !node.is_running());
        stopped.try_for_each(Node::start)?;
        group::wait_complete(&cluster)
    };

    three.kill_server()?;
    await_dry_run(stage, one, false, "no response from \"n3\"")?;
    await_dry_run(stage, two, false, "no response from \"n3\"")?;
    at_once(two, &[])?;
    let output = at_once(one, &[])?;
    ensure!(output.contains("without a turn: a majority"), "{output}");
    start_all()?;

    let primary = group::primary(&cluster)?;
    let others: Vec<&Node> = cluster
        .nodes
        .iter()
        .filter(|node| node.number != primary.number)
        .collect();
    let primaries = primary.text(PRIMARIES)?;
    PlannedStop::begin(stage, others[0], &[])?.finish()?;
    primary.exec("SELECT ha.pause()")?;
    others[1].eventually("SELECT count(*) FROM ha.events WHERE kind = 'paused'", "1")?;
    at_once(primary, &[])?;
    at_once(others[1], &[])?;
    start_all()?;
    primary.expect(PRIMARIES, &primaries)?;
    primary.exec("SELECT ha.resume()")?;

    PlannedStop::begin(stage, others[0], &[])?.finish()?;
    at_once(others[1], &["--no-turn"])?;
    start_all()?;

    PlannedStop::begin(stage, others[0], &["--turn-timeout", "3"])?.finish()?;
    await_dry_run(stage, others[1], false, "no response from")?;
    at_once(others[1], &[])?;
    start_all()
}

fn waiting(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(5))?;
    let (one, two, five) = (cluster.node(1)?, cluster.node(2)?, cluster.node(5)?);
    let progress =
        "SELECT count(*) FROM ha.status WHERE node_name = 'n2' AND progress LIKE '%whose turn it is'";
    one.exec("SELECT ha.node_set('n2', 'priority', '200')")?;
    PlannedStop::begin(stage, five, &[])?.finish_fully()?;

    let withdrawn = PlannedStop::begin(stage, two, &[])?;
    one.eventually(progress, "1")?;
    let status = one
        .install
        .command("pg_ha", None)
        .args(["status", "-d", &one.dsn()])
        .output()?;
    let status = String::from_utf8_lossy(&status.stdout);
    ensure!(
        status.contains(&format!("planned stop: {}", waits_for(five))),
        "{status}"
    );
    drop(withdrawn);
    one.eventually(progress, "0")?;

    one.exec("SELECT ha.restart('n3')")?;
    one.eventually(
        "SELECT detail FROM ha.status_restart",
        &format!("{}, whose turn it is", waits_for(five)),
    )?;
    one.exec("SELECT ha.restart_cancel()")?;

    let stop = PlannedStop::begin(stage, two, &[])?;
    stop.await_output(&waits_for(five))?;
    one.kill_server()?;
    ensure!(
        group::other_primary(&cluster, one)?.number == 2,
        "n2 has not taken over"
    );
    one.start()?;
    five.start()?;
    stop.finish_fully()?;
    two.start()?;
    group::wait_complete(&cluster)?;
    run_plan(group::primary(&cluster)?, "ha.restart('n2')", "n2 done")
}

/// Every role but `postgres` needs its password. A loaded machine must not cut a drain short.
fn routed_group(stage: &Stage, size: usize) -> Result<std::sync::Arc<Cluster>> {
    let plan = group::plan(size).with("ha.switchover_drain_timeout", "60s");
    let cluster = group::start(stage, with_passwords(plan, size))?;
    cluster.node(1)?.exec(ROLE)?;
    cluster.on_all(|node| node.eventually("SELECT count(*) FROM pg_roles WHERE rolname = 'app'", "1"))?;
    Ok(cluster)
}

fn three_members(stage: &Stage) -> Result<()> {
    under_load(stage, &*routed_group(stage, 3)?, None)
}

fn with_witness(stage: &Stage) -> Result<()> {
    let cluster = routed_group(stage, 2)?;
    let apart = stage.cluster(Plan::nodes(1))?;
    let witness = apart.node(1)?;
    witness.on("postgres").exec("CREATE EXTENSION pg_ha")?;
    let (primary, dsn) = (cluster.node(1)?, witness.on("postgres").dsn());
    primary.exec(&format!("SELECT ha.witness_create('w', {})", literal(&dsn)))?;
    primary.eventually("SELECT count(*) FROM ha.status WHERE votes", "3")?;
    under_load(stage, &cluster, Some(witness))
}

/// Stops each member and starts it again, and then all at once, while pgbench runs without retries.
fn under_load(stage: &Stage, cluster: &Cluster, witness: Option<&Node>) -> Result<()> {
    let router = StandaloneRouter::start(stage, None, &addresses(&cluster.nodes), &[])?;
    let members: Vec<&Node> = cluster.nodes.iter().chain(witness).collect();
    let steps = || {
        Pgbench::initialize(&router)?;
        let mut pgbench = Pgbench::start(stage, &router, &["-c4", "-R50"])?;
        pgbench.await_progress(cluster.node(1)?)?;
        for node in &members {
            PlannedStop::begin(stage, node, &[])?.finish_fully()?;
            pgbench.await_progress(group::primary(cluster)?)?;
            node.start()?;
        }
        for _ in 0..stage.repetitions(3, 12) {
            stop_all(stage, &members)?;
            pgbench.await_progress(group::primary(cluster)?)?;
        }
        let (transactions, _) = pgbench.finish()?;
        let primary = group::primary(cluster)?;
        primary.expect(FAILOVERS, "0")?;
        let pause = "SELECT (extract(epoch FROM max(gap)) * 1000)::int \
                       FROM (SELECT mtime - lag(mtime) OVER (ORDER BY mtime) FROM pgbench_history) gaps (gap)";
        stage.measured(format!("longest pause: {} ms", primary.number(pause)?));
        audit(primary, transactions)
    };
    steps().map_err(|error| router.explain(error))
}

/// Asks all members to stop at the same moment, and starts each as soon as it is down.
fn stop_all(stage: &Stage, members: &[&Node]) -> Result<()> {
    let stops = members.iter().map(|node| PlannedStop::begin(stage, node, &[]));
    let mut stops = stops.collect::<Result<Vec<_>>>()?;
    while !stops.is_empty() {
        let ended = wait::until("the next member has stopped", TIMEOUT, || {
            for (index, stop) in stops.iter_mut().enumerate() {
                if stop.child.try_wait()?.is_some() {
                    return Ok(Probe::Ready(index));
                }
            }
            Ok(Probe::NotYet(stops.iter().map(PlannedStop::output).collect()))
        })?;
        let stop = stops.remove(ended);
        let node = stop.node;
        stop.finish_fully()?;
        for other in members.iter().filter(|other| other.port != node.port) {
            ensure!(
                other.exit_status()?.is_none(),
                "{} is away with {}",
                other.name,
                node.name
            );
        }
        node.start()?;
    }
    Ok(())
}
