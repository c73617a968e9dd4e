//! Failure story: under a fault, a router answers that a transaction has committed, or that it has not, and the
//! opposite is true; or it reads what the group then loses.
//!
//! A scenario's name is `list_append_`, perhaps `two_groups_`, and a combination of the fault oracle. The fault is in the
//! first group, and all members' routers have clients.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::clients::Clients;
use super::combination::{Combination, During, Layout};
use super::fault::Stopped;
use super::members::Members;
use super::{DISK, POINTS, operation};
use crate::faults::in_namespace;
use crate::harness::node::Node;
use crate::harness::region::Region;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, process, template};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::workload::client;
use crate::workload::list_append::{self, Anomaly, ListAppend};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario("list_append_crashes", crashes),
    scenario("list_append_two_groups_crashes", crashes),
    named("list_append_isolated_primary"),
    named("list_append_outbound_primary_strict"),
    named("list_append_firewall_primary"),
    named("list_append_controller_primary"),
    named("list_append_frozen_disk_primary").needs(DISK),
    named("list_append_walreceiver_both"),
    named("list_append_router_other_switchover"),
    named("list_append_link_standby_restart"),
    named("list_append_isolated_primary_promotion").needs(POINTS),
    named("list_append_two_groups_isolated_primary"),
    named("list_append_two_groups_postmaster_primary"),
    named("list_append_two_groups_walreceiver_other_switchover"),
    named("list_append_two_groups_controller_primary_rewind"),
    scenario("list_append_drawn", drawn).needs(DISK),
    scenario("list_append_two_groups_drawn", drawn).needs(DISK),
    Scenario::new(
        "list_append_async",
        "the list-append test misses the commits that a failover under async loses",
        fails_under_async,
    )
    .needs(&[Need::Root])
    .full_only(),
];

/// A fault outlasts the allowances of 10 s, and then goes on until a client has written, within a limit.
const SHORTEST_FAULT: Duration = Duration::from_secs(12);
const LONGEST_FAULT: Duration = Duration::from_secs(30);

const fn scenario(name: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    let story = "an answer through a router is untrue, or the history of its clients has no serial order";
    Scenario::new(name, story, run).needs(&[Need::Root]).full_only()
}

const fn named(name: &'static str) -> Scenario {
    scenario(name, |stage| {
        let words = stage.name.replace("two_groups_", "").replace("list_append_", "");
        Run::start(stage, combination(&words)?, |_| Ok(()))?
            .under_fault()?
            .check(stage)
    })
}

fn combination(words: &str) -> Result<Combination> {
    Combination::named(&format!("partial_{words}")).context("no valid combination has this name")
}

fn has_two_groups(stage: &Stage) -> bool {
    stage.name.contains("two_groups")
}

/// The seed picks from all combinations of the oracle.
fn drawn(stage: &Stage) -> Result<()> {
    let mut all = Combination::all();
    all.retain(|one| one.during != During::Promotion || stage.install.has_injection_points());
    all.retain(|one| one.layout == Layout::Trio || !has_two_groups(stage));
    stage.shuffle(&mut all);
    for one in all.into_iter().take(stage.repetitions(1, 12)) {
        stage.measured(one.name());
        let run = || Run::start(stage, one, |_| Ok(()))?.under_fault()?.check(stage);
        run().with_context(|| one.name())?;
    }
    Ok(())
}

/// The primary is killed with its commits under way. With two groups, they take turns.
fn crashes(stage: &Stage) -> Result<()> {
    let run = Run::start(stage, combination("isolated_primary")?, |_| Ok(()))?;
    let groups = [[1, 2, 3], [4, 5, 6]].map(|members| Region::of(&run.members.cluster, members.to_vec()));
    let groups = &groups[..if has_two_groups(stage) { 2 } else { 1 }];
    for (round, group) in groups.iter().cycle().take(stage.repetitions(3, 12)).enumerate() {
        let old = group.primary()?;
        // Commits wait in the first two cases. They reach the standbys after the crash, or never.
        let mut receivers = Vec::new();
        if round % 3 == 0 {
            for standby in group
                .nodes()?
                .into_iter()
                .filter(|node| node.number != old.number)
            {
                receivers.push(Stopped::titled(standby, "postgres: walreceiver")?);
            }
        } else if round % 3 == 1 {
            let senders = old.rows("SELECT pid FROM pg_stat_replication")?;
            for pid in senders.into_iter().flatten().flatten() {
                process::signal(pid.parse()?, Signal::SIGSTOP);
            }
        }
        wait::let_run(Duration::from_millis(stage.random(200..500)))?;
        old.kill_server()?;
        drop(receivers);
        group.primary_except(Some(old))?;
        old.launch()?;
        group.wait_complete()?;
        run.clients.wait_writing()?;
    }
    run.check(stage)
}

/// The primary that is cut off acknowledges commits until its lease ends.
fn fails_under_async(stage: &Stage) -> Result<()> {
    let run = Run::start(stage, combination("isolated_primary")?, |primary| {
        primary.exec("SELECT ha.config_set('sync_policy', 'async')")?;
        primary.eventually("SHOW synchronous_standby_names", "")
    })?;
    let Run { members, clients } = run.under_fault()?;
    let anomalies = clients.anomalies(stage, &servers(&members))?;
    let lost = anomalies.get(&Anomaly::LostCommit).map_or(0, Vec::len);
    stage.measured(format!("{lost} acknowledged commits were lost"));
    // Lost commits also make the reads of them wrong. Anything else is a fault under async too.
    let is_expected = |anomaly| matches!(anomaly, &Anomaly::LostCommit | &Anomaly::LostRead);
    ensure!(
        lost > 0 && anomalies.keys().all(is_expected),
        "the test has found {anomalies:?}"
    );
    Ok(())
}

/// The members with data of all groups.
fn servers(members: &Members) -> Vec<&Node> {
    members.with_data().chain(members.outsiders()).collect()
}

struct Run {
    members: Members,
    clients: ListAppend,
}

impl Run {
    /// Returns when each client has written. `prepare` gets the first group's primary.
    fn start(stage: &Stage, combination: Combination, prepare: fn(&Node) -> Result<()>) -> Result<Run> {
        let members = Members::start_beside(stage, combination, if has_two_groups(stage) { 3 } else { 0 })?;
        let first = members.cluster.node(1)?;
        if has_two_groups(stage) {
            add_second_group(&members)?;
        }
        first.exec("CREATE ROLE app LOGIN; GRANT ALL ON SCHEMA public TO app")?;
        first
            .session()?
            .exec(&format!("SET SESSION AUTHORIZATION app; {}", list_append::SCHEMA))?;
        if has_two_groups(stage) {
            first.exec("SELECT ha.set_consistency('synchronous')")?;
            for primary in [first, members.cluster.node(4)?] {
                primary.eventually("SELECT bool_and(is_current) FROM ha.status_write_sets", "t")?;
            }
        }
        prepare(first)?;
        let (mut clients, seed) = (ListAppend::default(), stage.random(0..u64::MAX));
        let per_router = if has_two_groups(stage) { 1 } else { 2 };
        in_namespace(members.cluster.network()?.add_clients()?, || {
            let groups: [Vec<&Node>; 2] = [members.with_data().collect(), members.outsiders().collect()];
            for mut routers in groups {
                for _ in 0..routers.len() * per_router {
                    clients.add_client(seed, &routers, Node::router_port)?;
                    routers.rotate_left(1);
                }
            }
            Ok(())
        })?;
        clients.wait_writing()?;
        Ok(Run { members, clients })
    }

    /// Brings the combination's fault about, ends it, and waits until all clients write again.
    fn under_fault(self) -> Result<Run> {
        // The operations follow the group's progress by the oracle's own clients.
        let (fault, mut request) = operation::begin_fault(&self.members, &Clients::start(&self.members)?)?;
        let began = Instant::now();
        while began.elapsed() < LONGEST_FAULT && self.clients.writers_since(began + SHORTEST_FAULT) == 0 {
            wait::let_run(Duration::from_millis(100))?;
        }
        fault.end(&self.members)?;
        if let Some(request) = &mut request {
            wait::until("the command ends", TIMEOUT * 2, || {
                Ok(Probe::when(request.has_ended(&self.members)?, request.describe()))
            })?;
        }
        self.clients.wait_writing()?;
        Ok(self)
    }

    fn check(self, stage: &Stage) -> Result<()> {
        self.clients.check(stage, &servers(&self.members))?;
        stage.release(&self.members.cluster);
        Ok(())
    }
}

/// Makes a group of n4 to n6, and one cluster of both groups.
fn add_second_group(members: &Members) -> Result<()> {
    let cluster = &members.cluster;
    let founder = cluster.node(4)?;
    founder.start()?;
    template::use_ready_database(founder, &cluster.database)?;
    cluster.create_node(founder)?;
    founder.exec(client::TABLE)?;
    for standby in members.outsiders().skip(1) {
        group::register(founder, standby, &cluster.database)?;
        standby.copy_from(founder)?;
        standby.start()?;
    }
    let groups = [[1, 2, 3], [4, 5, 6]].map(|members| Region::of(cluster, members.to_vec()));
    groups[1].wait_complete()?;
    cluster.subscribe(1, 4)?;
    cluster.subscribe(4, 1)?;
    groups.iter().try_for_each(Region::wait_copied)?;
    cluster.node(1)?.exec("SELECT ha.set_schema_mode('automatic')")
}
