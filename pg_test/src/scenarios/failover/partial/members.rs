//! The members of a combination's group: how they start, and which of them is at which place.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};

use super::combination::{Combination, During, Fault, Layout, Place, Policy};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::injection::Points;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

/// Many groups run at once, and a status query costs more than their clients' rows.
const QUERY_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug)]
pub(super) struct Members {
    pub(super) cluster: Arc<Cluster>,
    pub(super) combination: Combination,
    /// The injection points of n2, which succeeds n1.
    pub(super) points: Points,
}

impl Members {
    pub(super) fn start(stage: &Stage, combination: Combination) -> Result<Self> {
        Self::start_beside(stage, combination, 0)
    }

    /// Also makes room in the network for so many servers outside the group, which are not started.
    pub(super) fn start_beside(stage: &Stage, combination: Combination, outsiders: usize) -> Result<Self> {
        let points = Points::new(stage, "n2")?;
        let cluster = group::bootstrap(stage, points.attach(plan(combination, outsiders)?, 2))?;
        let members = Self {
            cluster,
            combination,
            points,
        };
        members.form_group()?;
        members.add_second_site()?;
        members.wait_complete(|| members.cluster.node(1))?;
        let uncovered =
            "SELECT count(*) FROM ha.explain_failover() WHERE reason LIKE '%acknowledged commits may be%'";
        for node in members.with_data() {
            wait_for(node, uncovered, "0")?;
        }
        Ok(members)
    }

    fn form_group(&self) -> Result<()> {
        let (cluster, one) = (&self.cluster, self.cluster.node(1)?);
        for standby in self.voters_with_data().skip(1) {
            group::register(one, standby, &cluster.database)?;
        }
        cluster.on_all(|node| match node.number {
            1 | 4.. => Ok(()),
            _ if self.has_data(node) => node.copy_from(one).and_then(|()| node.start()),
            _ => node.on("postgres").exec("CREATE EXTENSION pg_ha"),
        })?;
        if self.combination.layout == Layout::Pair {
            let dsn = literal(&cluster.node(3)?.on("postgres").dsn());
            one.exec(&format!("SELECT ha.witness_create('n3', {dsn})"))?;
        }
        wait_for(
            one,
            "SELECT count(*) >= 2 FROM ha.events WHERE message LIKE 'node % is now a voter%'",
            "t",
        )?;
        one.exec("SELECT ha.node_set('n2', 'priority', '200')")?;
        match self.combination.policy {
            Policy::Quorum => Ok(()),
            Policy::Strict => one.exec("SELECT ha.config_set('sync_strict', 'on')"),
            Policy::Sync => {
                one.exec("SELECT ha.config_set('sync_policy', 'sync')")?;
                let first = "SELECT host(client_addr) FROM pg_stat_replication WHERE sync_state = 'sync'";
                wait_for(one, first, &cluster.node(2)?.address)
            }
        }
    }

    /// The first member to arrive becomes the relay.
    fn add_second_site(&self) -> Result<()> {
        if self.combination.layout != Layout::Sites {
            return Ok(());
        }
        let one = self.cluster.node(1)?;
        one.exec("SELECT ha.node_set(name, 'region', 'east') FROM unnest('{n1,n2,n3}'::name[]) name")?;
        one.exec("SELECT ha.config_set('failover_scope', 'region')")?;
        for (place, upstream) in [(Place::Relay, "n1"), (Place::Cascaded, "n4")] {
            let node = self.at(place)?;
            let (name, dsn) = (&node.name, literal(&node.dsn()));
            one.exec(&format!(
                "SELECT ha.standby_create('{name}', {dsn}, region => 'west')"
            ))?;
            node.copy_from(one)?;
            node.start()?;
            wait_for(
                one,
                "SELECT relay FROM ha.status_regions WHERE region = 'west'",
                "n4",
            )?;
            let stream = format!("SELECT state, upstream FROM ha.status WHERE node_name = '{name}'");
            wait_for(one, &stream, &format!("streaming | {upstream}"))?;
        }
        Ok(())
    }

    /// Waits until the primary sees all members at work and its commits wait for a standby, and returns it.
    pub(super) fn wait_complete<'a>(&self, find_primary: impl Fn() -> Result<&'a Node>) -> Result<&'a Node> {
        wait::poll("the group is complete", TIMEOUT, QUERY_INTERVAL, || {
            let primary = find_primary()?;
            let rows = primary.rows("SELECT node_name, role, state, sync_state FROM ha.status ORDER BY 1")?;
            let seen = sql::show(&rows);
            let count = |words: &str| seen.matches(words).count();
            let working =
                count("primary | running") + count("standby | streaming") + count("witness | running");
            let synchronous = count("streaming | quorum") + count("streaming | sync");
            let wanted = match self.combination.policy {
                Policy::Sync => 1,
                Policy::Quorum | Policy::Strict => self.voters_with_data().count() - 1,
            };
            Ok(if working == size(self.combination) && synchronous >= wanted {
                Probe::Ready(primary)
            } else {
                Probe::NotYet(seen)
            })
        })
    }

    pub(super) fn at(&self, place: Place) -> Result<&Node> {
        self.cluster.node(number(self.combination, place)?)
    }

    pub(super) fn place_of(&self, node: &Node) -> Option<Place> {
        let is_there = |place: &Place| self.at(*place).is_ok_and(|found| found.number == node.number);
        let layout = self.combination.layout;
        layout
            .members()
            .iter()
            .chain(layout.learners())
            .copied()
            .find(is_there)
    }

    pub(super) fn named(&self, name: &str) -> Result<&Node> {
        let node = self.cluster.nodes.iter().find(|node| node.name == name);
        node.with_context(|| format!("the group has no member {name:?}"))
    }

    pub(super) fn with_data(&self) -> impl Iterator<Item = &Node> {
        let members = self.cluster.nodes.iter().take(size(self.combination));
        members.filter(|node| self.has_data(node))
    }

    pub(super) fn outsiders(&self) -> impl Iterator<Item = &Node> {
        self.cluster.nodes.iter().skip(size(self.combination))
    }

    fn voters_with_data(&self) -> impl Iterator<Item = &Node> {
        self.with_data().filter(|node| node.number <= 3)
    }

    fn has_data(&self, node: &Node) -> bool {
        self.place_of(node) != Some(Place::Witness)
    }
}

/// Waits until the query gives this value.
pub(super) fn wait_for(node: &Node, query: &str, wanted: &str) -> Result<()> {
    let what = format!("{query} gives {wanted} on {}", node.name);
    wait::poll(&what, TIMEOUT, QUERY_INTERVAL, || {
        let seen = sql::show(&node.rows(query)?);
        Ok(Probe::when(seen == wanted, seen))
    })
}

/// The number of the member that is at this place when the fault begins.
fn number(combination: Combination, place: Place) -> Result<usize> {
    let numbers = match combination.during {
        // n1 has crashed before.
        During::Rewind | During::Promotion => [2, 3, 1],
        _ => [1, 2, 3],
    };
    let learners = combination.layout.learners().iter().copied().zip(4..);
    let mut places = combination
        .layout
        .members()
        .into_iter()
        .zip(numbers)
        .chain(learners);
    let found = places.find_map(|(other, number)| (other == place).then_some(number));
    found.with_context(|| format!("no single member is at {place:?}"))
}

fn size(combination: Combination) -> usize {
    3 + combination.layout.learners().len()
}

fn plan(combination: Combination, outsiders: usize) -> Result<Plan> {
    let count = size(combination) + outsiders;
    let mut plan = group::plan(count)
        .in_namespaces()
        .with("ha.router", "transaction");
    for number in 1..=count {
        plan = plan.node(number, |spec| spec.has_own_session = true);
    }
    if combination.during == During::Backup {
        plan = plan.with("archive_mode", "on");
    } else if combination.fault == Fault::Archiver {
        plan = plan.with("archive_mode", "on").with("archive_command", "true");
    }
    if combination.layout == Layout::Pair {
        plan = plan.node(3, |spec| {
            spec.later = false;
            let of_data_members = ["ha.node_name", "ha.router", "archive_mode"];
            spec.settings
                .retain(|(name, _)| !of_data_members.contains(&name.as_str()));
        });
    }
    if combination.has_disk_fault() {
        for place in combination.faulty() {
            plan = plan.node(number(combination, place)?, |spec| spec.can_hang = true);
        }
    }
    Ok(plan)
}
