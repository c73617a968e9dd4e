//! A group under faults: members with clocks that drift, disks that lose or tear what was not flushed, a network that
//! loses, repeats, reorders and is cut one way, processes that are paused or die, servers with WAL, timelines, streaming
//! and synchronous commit, settings that are edited, and foreign standbys with a member's name.
//! Each member runs the loop and the requests of `pg_ha_failover`, as in the extension.
//!
//! [`run`] makes a history from a seed. At every step it is checked that
//!
//! - no commit is acknowledged in an epoch after one was in a later epoch;
//! - a new primary has every commit that was acknowledged under a sync policy, or could be read on an open primary;
//! - no member reports its WAL position while it can still receive WAL;
//! - no durable vote is lost, and members agree on the committed log;
//! - no two epochs share a timeline;
//! - commits wait only under sync rules that are in the log;
//! - no witness counts as a copy of the data;
//! - while a primary may commit, a majority knows that its lease is running.
//!
//! When the faults end, the group must have a primary that accepts commits, with all standbys streaming, in a bounded
//! time. [`partial`] has histories in which one fault lasts, and the group must go on meanwhile. [`sites`] has histories
//! on two sites, [`takeover`] those with a forced promotion, and [`steps`] a fault at each step of an operation.
//! [`turns`] has planned stops, [`slots`] logical slots, and [`restore`] a restore of the whole group.

mod breakage;
mod check;
mod disk;
pub mod drain;
mod faults;
pub mod gaps;
mod impairments;
mod links;
mod network;
mod node;
mod orders;
pub mod partial;
mod reports;
pub mod restarted_site;
mod restarts;
pub mod restore;
mod server;
mod sessions;
mod settings;
pub mod sites;
pub mod slots;
pub mod steps;
pub mod takeover;
mod tampering;
pub mod turns;

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_consensus::{Bootstrap, apply, bootstrap, bootstrap_records};
use pg_ha_failover::Upstream;
use pg_ha_failover::strictness;
use pg_ha_model::group::{Command, GroupState, Member, MemberId, MemberKind, RaftRole, SyncPolicy, WalEnd};
use pg_ha_model::{Lsn, Millis, NodeId, PgTimestamp, Timeline};

pub use breakage::Breakage;
pub use settings::Settings;

use crate::random::Random;
use check::{Ack, Checks};
use disk::Disk;
use faults::Faults;
use links::Port;
use network::{Network, Packet, Payload};
use node::{Environment, Node};
use server::{Commit, Rec, Role, Server};

/// The true time in one step.
const STEP: Millis = Millis(10);
/// The group must have recovered within this time after the last fault.
const BOUND: Millis = Millis(150_000);

/// The counters of a history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    /// Commits that were acknowledged.
    pub acknowledged: usize,
    /// Changes of epoch.
    pub epochs: usize,
    /// Confirmed primaries.
    pub primaries: usize,
    /// Planned changes that ended with the last record on a standby.
    pub clean: usize,
    /// Members that crashed.
    pub crashes: usize,
    /// Records that were torn by a crash.
    pub torn: usize,
    /// Members that lost their records for good.
    pub lost: usize,
    /// Servers that were rewound or cloned.
    pub rejoined: usize,
    /// Commits that the second fence check left unacknowledged.
    pub second_check: usize,
    /// Foreign standbys that took a member's slot.
    pub foreign_standbys: usize,
    /// Edits of `synchronous_standby_names` on a primary.
    pub edited_settings: usize,
    /// Primaries that could not serve, and were replaced while they ran.
    pub handovers: usize,
    /// Switches of regions that ended in the other region.
    pub switches: usize,
    /// The switches that did not.
    pub abandoned_switches: usize,
    /// Milliseconds from the end of the faults until everything was as it should.
    pub recovery: u64,
    /// A digest of all that the members did, and when. A change that keeps the behaviour keeps it.
    pub trace: u64,
}

impl Summary {
    /// Together with another one; the longest recovery of both.
    pub fn add(&mut self, other: &Summary) {
        self.acknowledged += other.acknowledged;
        self.epochs += other.epochs;
        self.primaries += other.primaries;
        self.clean += other.clean;
        self.crashes += other.crashes;
        self.torn += other.torn;
        self.lost += other.lost;
        self.rejoined += other.rejoined;
        self.second_check += other.second_check;
        self.foreign_standbys += other.foreign_standbys;
        self.edited_settings += other.edited_settings;
        self.handovers += other.handovers;
        self.switches += other.switches;
        self.abandoned_switches += other.abandoned_switches;
        self.recovery = self.recovery.max(other.recovery);
        self.trace = self.trace.wrapping_add(other.trace);
    }
}

/// A history.
pub struct World {
    now: u64,
    random: Random,
    settings: Settings,
    broken: Breakage,
    /// Boxed, because each is taken out and put back at every step.
    nodes: BTreeMap<NodeId, Box<Node>>,
    net: Network,
    checks: Checks,
    faults: Faults,
    sites: sites::SiteWatch,
    next_id: u64,
    summary: Summary,
    streams: BTreeSet<(NodeId, NodeId)>,
    /// How each member looked at the start of this step, also those of other generations.
    ports: BTreeMap<NodeId, Port>,
}

/// Runs the history of a seed. An error describes the violation and its time.
pub fn run(seed: u64, broken: Breakage) -> Result<Summary, String> {
    let mut random = Random::new(seed);
    let settings = Settings::draw(&mut random);
    play(World::new(random, settings, broken))
}

fn play(mut world: World) -> Result<Summary, String> {
    let description = format!("{:?}", world.settings);
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| world.play()));
    let ended = match result {
        Ok(ended) => ended,
        Err(panic) => Err(match panic.downcast_ref::<String>() {
            Some(text) => format!("panic: {text}"),
            None => "panic".to_owned(),
        }),
    };
    match ended {
        Ok(()) => Ok(Summary {
            trace: world.checks.trace,
            ..world.summary
        }),
        Err(what) => Err(format!("{what}\nat {} ms in {description}", world.now)),
    }
}

fn node_id(index: usize) -> NodeId {
    NodeId::new(index as u32 + 1).unwrap_or(NodeId::MAX)
}

fn member(index: usize, kind: MemberKind, settings: &Settings) -> Member {
    Member {
        id: MemberId {
            node: node_id(index),
            incarnation: 1,
        },
        name: format!("n{}", index + 1),
        kind,
        raft_role: RaftRole::Learner,
        dsn: String::new(),
        region: settings
            .sites
            .map_or("", |sites| sites.region(index, kind))
            .to_owned(),
        priority: 100,
        nofailover: false,
        noloadbalance: false,
        nosync: false,
    }
}

/// A group whose members are all there already.
fn group(settings: &Settings) -> Result<GroupState, String> {
    let wal = WalEnd {
        timeline: Timeline(1),
        lsn: Lsn(1),
    };
    let mut state = bootstrap(Bootstrap {
        group: 1,
        generation: 1,
        member: member(0, MemberKind::Data, settings),
        wal,
        at: PgTimestamp(0),
        reason: "founded".to_owned(),
    })
    .map_err(|error| error.to_string())?;
    let mut commands = vec![
        ("sync_policy", settings.policy.as_str().to_owned()),
        ("sync_count", settings.count.to_string()),
        (
            "sync_strict",
            if settings.strict { "on" } else { "off" }.to_owned(),
        ),
    ]
    .into_iter()
    .map(|(name, value)| Command::SetSetting {
        name: name.to_owned(),
        value,
    })
    .collect::<Vec<_>>();
    commands.push(Command::SetEntry {
        key: strictness::KEY.to_owned(),
        expected: None,
        value: Some(strictness::AUTO.to_owned()),
    });
    for index in 1..settings.data + usize::from(settings.witness) {
        let kind = if index < settings.data {
            MemberKind::Data
        } else {
            MemberKind::Witness
        };
        let member = member(index, kind, settings);
        commands.push(Command::AddLearner(member.clone()));
        commands.push(Command::PromoteLearner(member.id));
    }
    commands.extend(settings.sites.map(|sites| Command::SetSetting {
        name: sites.setting.0.to_owned(),
        value: sites.setting.1.to_owned(),
    }));
    for command in commands {
        apply(&mut state, &command).map_err(|error| error.to_string())?;
    }
    Ok(state)
}

impl World {
    fn new(mut random: Random, settings: Settings, broken: Breakage) -> World {
        let net = Network::new(settings.loss, settings.twice, settings.delay);
        let mut nodes = BTreeMap::new();
        let mut checks = Checks::default();
        match group(&settings) {
            Ok(state) => {
                for member in state.members.values() {
                    let first = Rec {
                        timeline: 1,
                        id: 0,
                        shutdown: false,
                    };
                    let server = (member.kind == MemberKind::Data)
                        .then(|| Server::new(vec![first], state.primary(), member.id.node));
                    let disk = Disk::of(&bootstrap_records(&state));
                    let mut node = Node::new(member.id, disk, server, settings.compact_after);
                    node.rate = random.between(-settings.drift, settings.drift);
                    node.offset = random.below(1_000_000) as u64;
                    nodes.insert(member.id.node, Box::new(node));
                }
            }
            Err(why) => checks.violated(why),
        }
        World {
            now: 0,
            random,
            broken,
            nodes,
            net,
            checks,
            faults: Faults::default(),
            sites: sites::SiteWatch::default(),
            next_id: 0,
            summary: Summary::default(),
            streams: BTreeSet::new(),
            ports: BTreeMap::new(),
            settings,
        }
    }

    /// Runs `act` on a member, with access to the rest of the world.
    fn with<T>(&mut self, id: NodeId, act: impl FnOnce(&mut Node, &mut Environment<'_>) -> T) -> Option<T> {
        let mut node = self.nodes.remove(&id)?;
        let mut env = Environment {
            now: self.now,
            random: &mut self.random,
            net: &mut self.net,
            checks: &mut self.checks,
            broken: self.broken,
            streams: &self.streams,
            ports: &self.ports,
            next_id: &mut self.next_id,
        };
        let result = act(&mut node, &mut env);
        self.nodes.insert(id, node);
        Some(result)
    }

    fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    fn play(&mut self) -> Result<(), String> {
        for id in self.ids() {
            self.with(id, |node, env| node.boot_controller(env));
        }
        let calm_from = 3_000 + self.settings.faults_for;
        let mut healed = false;
        while self.now < calm_from + BOUND.0 {
            self.now += STEP.0;
            if self.now < calm_from {
                if self.now > 3_000 {
                    self.inject_faults();
                }
            } else if !healed {
                self.heal();
                healed = true;
            }
            if healed {
                self.revert_operator_changes();
            }
            self.expire_faults();
            self.impair_at_random(calm_from);
            self.step();
            self.step_sites(self.now <= 3_000 || self.now >= calm_from);
            if let Some(what) = self.checks.violation.take() {
                return Err(what);
            }
            if healed && self.now > calm_from + 1_000 && self.has_recovered(calm_from) {
                self.summary.recovery = self.now - calm_from;
                self.summarize();
                return self.check_handover();
            }
        }
        Err(format!(
            "no recovery: {} ms after the last fault the group is\n{}",
            BOUND.0,
            self.describe()
        ))
    }

    fn step(&mut self) {
        self.ports
            .extend(self.nodes.iter().map(|(id, node)| (*id, node.port(self.now))));
        self.streams = self
            .nodes
            .iter()
            .filter_map(|(id, node)| Some((*id, node.server.as_ref()?.connected?)))
            .collect();
        loop {
            let (now, nodes) = (self.now, &self.nodes);
            let listens = |id: NodeId| nodes.get(&id).is_some_and(|node| node.runs(now));
            let Some(packet) = self.net.arrived(now, listens) else {
                break;
            };

            self.with(packet.to, |node, env| node.receive(packet, env));
        }
        for id in self.ids() {
            let now = self.now;
            if !self.nodes.get(&id).is_some_and(|node| node.runs(now)) {
                continue;
            }
            self.with(id, |node, env| {
                node.follow_server(env);
                node.iterate(env);
                node.serve(env);
            });
            self.check_lease(id);
            self.verify_streams(id);
            self.watch_report(id);
            self.pass_time(id);
            self.work(id);
            self.stream(id);
        }
    }

    /// As long as a primary may commit, every majority includes a voter that would have the others wait for it. Of two voters
    /// that may be the primary alone: it grants itself a last lease when it learns of the second, which may have learned first.
    fn check_lease(&mut self, id: NodeId) {
        let now = self.now;
        let Some(node) = self.nodes.get(&id) else { return };
        let (Some(open), Some(state)) = (node.open_for(now).filter(|open| *open > 0), node.state()) else {
            return;
        };
        if self.settings.jumps || node.core.is_none() {
            return;
        }
        let vouching = state
            .voters()
            .filter_map(|member| self.nodes.get(&member.id.node))
            .filter(|voter| {
                voter.granted_for(now).is_none_or(|left| left >= open) || sites::lacks_move(voter, node)
            })
            .count();
        if state.voters().count() - vouching >= state.majority() {
            self.checks.violated(format!(
                "a lease is unknown to a majority: {id} may commit for {open} ms more, {vouching} voters know of it"
            ));
        }
    }

    /// Advances a server's own activities: starting, stopping, rejoining and flushing.
    fn pass_time(&mut self, id: NodeId) {
        let now = self.now;
        let source = match self.nodes.get(&id).and_then(|node| node.server.as_ref()) {
            Some(Server {
                role: Role::Rejoining { until, source, .. },
                ..
            }) if *until <= now => Some(*source),
            _ => None,
        };
        let copy = source.and_then(|source| {
            let node = self.nodes.get(&source).filter(|node| node.runs(now))?;
            let server = node
                .server
                .as_ref()
                .filter(|server| server.role == Role::Primary)?;
            self.net
                .connects(id, source)
                .then(|| server.wal.get(..server.flushed).map(<[Rec]>::to_vec))?
        });
        let fails = self.random.percent(15);
        let half = self.random.percent(50);
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let flushes = self.random.percent(60) && node.disk_works(now);
        let can_stop = !node.blocks_shutdown();
        let Some(server) = &mut node.server else { return };
        if let Some((rule, at)) = &server.written
            && *at <= now
        {
            server.effective = rule.clone();
            server.written = None;
        }
        if server.lingering.is_some_and(|(_, until)| until <= now) {
            server.lingering = None;
        }
        match server.role {
            Role::Down { until, primary } if until <= now => {
                server.role = if primary { Role::Primary } else { Role::Standby };
            }
            Role::Stopping { until, .. } if until <= now && can_stop => {
                server.role = Role::Standby;
                server.flushed = server.wal.len();
                server.upstream = Upstream::Detached;
                server.names = None;
                server.flush_of.clear();
            }
            Role::Rejoining { until, clone, .. } if until <= now => {
                server.role = Role::Standby;
                match copy.filter(|_| !fails && (clone || server.comparable)) {
                    Some(wal) => {
                        server.wal = wal;
                        server.flushed = server.wal.len();
                        server.comparable = true;
                        server.rejoin_failures = 0;
                        server.clones += u64::from(clone);
                        self.summary.rejoined += 1;
                    }
                    None => {
                        server.rejoin_failures += 1;
                        server.comparable &= half && !clone;
                    }
                }
            }
            Role::Primary if flushes => server.flushed = server.wal.len(),
            Role::Standby if server.connected.is_none() => server.flushed = server.wal.len(),
            _ => {}
        }
    }

    /// Clients write wherever a server lets them.
    fn work(&mut self, id: NodeId) {
        let writes = self.random.percent(25);
        let stalls = self.random.percent(2);
        let stalled = self.random.below(5_000) as u64;
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let open = match self.broken {
            Breakage::NoFence => node.fence.map(|(epoch, _)| epoch),
            _ => node.open(now),
        };
        let streams = &self.streams;
        let Some(server) = &mut node.server else { return };
        if server.role != Role::Primary {
            return;
        }
        if let Some(epoch) = open.filter(|_| writes) {
            self.next_id += 1;
            server.wal.push(Rec {
                timeline: server.timeline(),
                id: self.next_id,
                shutdown: false,
            });
            server.commits.push(Commit {
                id: self.next_id,
                position: server.wal.len(),
                epoch,
                stalled_until: if stalls { now + stalled } else { now },
            });
        }
        let commits = std::mem::take(&mut server.commits);
        for commit in commits {
            let rule = &server.effective;
            let has = |standby: NodeId| {
                streams.contains(&(standby, id))
                    && server
                        .flush_of
                        .get(&standby)
                        .is_some_and(|flushed| *flushed >= commit.position)
            };
            let confirmed = server.confirms(has, now, self.broken);
            if commit.stalled_until > now || commit.position > server.flushed || !confirmed {
                server.commits.push(commit);
                continue;
            }
            let second = open.is_some() || self.broken == Breakage::NoSecondCheck;
            if !second {
                self.summary.second_check += 1;
                continue;
            }
            self.summary.acknowledged += 1;
            self.checks.acknowledged(Ack {
                id: commit.id,
                position: commit.position,
                epoch: commit.epoch,
                node: id,
                at: now,
                rule: rule.clone(),
            });
        }
    }

    /// A standby's walreceiver.
    fn stream(&mut self, id: NodeId) {
        let (now, flushes) = (self.now, self.random.percent(60));
        let slow = self.nodes.get(&id).is_some_and(|node| node.slow_until > now);
        let moves = self.random.percent(if slow { 3 } else { 70 });
        let most = if slow { 1 } else { 1 + self.random.below(20) };
        let Some(node) = self.nodes.get(&id).filter(|_| !self.stream_hangs(id)) else {
            return;
        };
        let Some(server) = &node.server else { return };
        let wanted = match (server.lingering, server.upstream_in_force(now)) {
            (Some((upstream, _)), _) => Some(upstream),
            (None, Upstream::Node(upstream)) => Some(upstream),
            _ => None,
        };
        let running = server.role == Role::Standby && server.comparable;
        let found = wanted.filter(|_| running).and_then(|upstream| {
            let other = self.nodes.get(&upstream).filter(|node| node.runs(now))?;
            if server.connected != Some(upstream) && !node.can_connect_to(other) {
                return None;
            }
            let sender = other
                .server
                .as_ref()
                .filter(|sender| sender.sends() && !sender.tampering.occupies(id))?;
            // A connection over which nothing comes back is given up before long.
            if !self.net.connects(id, upstream) || !server.is_prefix_of(sender) {
                return None;
            }
            let end = sender.flushed.min(server.wal.len() + most);
            let new = sender.wal.get(server.wal.len()..end).map(<[Rec]>::to_vec);
            Some((upstream, new.unwrap_or_default()))
        });
        let Some(server) = self.nodes.get_mut(&id).and_then(|node| node.server.as_mut()) else {
            return;
        };
        let Some((upstream, new)) = found else {
            if let Some(upstream) = server.connected.take() {
                // What was received is kept.
                server.flushed = server.wal.len();
                if let Some(sender) = self
                    .nodes
                    .get_mut(&upstream)
                    .and_then(|node| node.server.as_mut())
                {
                    sender.flush_of.remove(&id);
                }
            }
            return;
        };
        if server.lingering.is_none() {
            server.connected = Some(upstream);
        }
        if moves {
            server.wal.extend(new);
        }
        if flushes && server.role == Role::Standby {
            server.flushed = server.wal.len();
            let packet = Packet {
                from: id,
                to: upstream,
                payload: Payload::Flushed(server.flushed),
            };
            self.net.send(now, packet, &mut self.random);
        }
    }

    /// Whether the group has fully recovered.
    fn has_recovered(&self, since: u64) -> bool {
        let Some((_, state)) = &self.checks.global else {
            return false;
        };
        let Some(primary) = state.confirmed() else {
            return false;
        };
        let Some(node) = self.nodes.get(&primary) else {
            return false;
        };
        let Some(server) = &node.server else { return false };
        let wrote = self
            .checks
            .acks
            .last()
            .is_some_and(|ack| ack.node == primary && ack.at > since && self.now - ack.at < 1_000);
        let is_alone = state.voters().filter(|member| member.data_voter()).count() == 1;
        wrote
            && self.has_steady_sites(state)
            && self.nodes.values().all(|node| !node.stateless)
            && node.open(self.now).is_some()
            && state.coverage.len() == 1
            && state.switchover.is_none()
            && self.nodes.iter().all(|(id, other)| {
                *id == primary
                    || other.server.as_ref().is_none_or(|standby| {
                        let relay = state.region_of(*id).and_then(|region| state.relay_of(region));
                        standby
                            .connected
                            .is_some_and(|from| from == primary || Some(from) == relay)
                            && standby.wal.len() + 100 > server.wal.len()
                    })
            })
            && state
                .coverage
                .iter()
                .all(|rule| state.settings.sync_policy == SyncPolicy::Async || rule.required >= 1 || is_alone)
    }

    fn summarize(&mut self) {
        if let Some((_, state)) = &self.checks.global {
            self.summary.epochs = state.epoch.number as usize - 1;
            self.summary.primaries = state.history.len();
            self.summary.clean = self.checks.clean;
        }
    }

    fn describe(&self) -> String {
        let mut lines: Vec<String> = Vec::new();
        if let Some((index, state)) = &self.checks.global {
            lines.push(format!(
                "log {index}: epoch {} {:?}\n  coverage {:?}\n  switchover {:?} paused {} {:?}\n  voters {:?} {:?}",
                state.epoch,
                state.primary_state,
                state.coverage,
                state.switchover,
                state.paused,
                state.settings,
                state.voters().map(|member| member.id.to_string()).collect::<Vec<_>>(),
                state.entries
            ));
        }
        for node in self.nodes.values() {
            let server = node.server.as_ref().map(|server| {
                format!(
                    "{:?} {} of {} up {:?} conn {:?} comparable {} names {:?} orders {:?}/{:?} done {}",
                    server.role,
                    server.end(),
                    server.wal.len(),
                    server.upstream,
                    server.connected,
                    server.comparable,
                    server.names,
                    server.orders,
                    server.current,
                    server.done
                )
            });
            let policy = node.core.as_ref().map(|controller| {
                format!(
                    "{:?} x {:?} = {:?}, fence {:?}, primary health {:?}",
                    controller.view().condition(),
                    controller.view().assigned_role(),
                    controller.view().target_action(),
                    controller.view().fence_state(),
                    controller.view().primary_health()
                )
            });
            let raft = node.core.as_ref().map(|core| {
                let consensus = core.consensus();
                format!(
                    "term {} leader {:?} leads {} applied {}",
                    consensus.term(),
                    consensus.leader(),
                    consensus.is_leader(),
                    consensus.applied()
                )
            });
            lines.push(format!(
                "{} up {}: {}\n    {}\n    {}",
                node.id,
                node.up(),
                raft.unwrap_or_default(),
                policy.unwrap_or_default(),
                server.unwrap_or_default()
            ));
        }
        lines.join("\n")
    }
}
