//! The controller's work for the routers: it starts the local router's agent, describes the topology, and drains all
//! members' routers before this server stops, by the protocol of [`pg_ha_failover::drain`].

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::Ordering::{AcqRel, Acquire};
use std::time::{Duration, Instant};

use pg_ha_failover::drain::{self, Drain, Holds, Progress};
use pg_ha_failover::{PrimaryHealth, ServerRole};
use pg_ha_model::group::{Entries, GroupState, Member, MemberKind, WalEnd};
use pg_ha_model::{Conninfo, Millis, NodeId};
use pg_ha_router_api::message::SOCKET_FILE;
use pg_ha_router_api::status::GroupStatus;
use pg_ha_router_api::topology::{self, Guest, Moved, Role, Topology};
use pgrx::prelude::*;

use super::listeners::Listeners;
use super::log_throttle::log_once;
use super::shards::Shards;
use super::transport::packet::{MemberStatus, RouterReport};
use super::{Controller, View, now, observe, standalone_routers};
use crate::group::clients::{self, Clients};
use crate::group::{address, sharded};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::{peer, state_dir};
use crate::pg::standby_worker::StandbyWorker;
use crate::pg::{self, random, server};
use crate::shmem::layout::{Area, MemberView};
use crate::shmem::router::Handover;
use crate::shmem::{self, fence};

/// Between two starts of the agent.
const START_INTERVAL: Duration = Duration::from_secs(1);
/// A member's share of reads, unless `ha.node_set` has changed it.
const DEFAULT_WEIGHT: u32 = 100;

/// Whether a member streams, and its report.
type StreamAndReport = (bool, Option<RouterReport>);

#[derive(Default)]
pub(super) struct Routers {
    agent: Option<StandbyWorker>,
    started_at: Option<Instant>,
    /// Whether this controller has looked for a router that outlived a restart.
    looked_for_survivor: bool,
    drain: Drain,
    /// What this member tells the others of its router.
    report: Option<RouterReport>,
    shards: Shards,
    pub(super) listeners: Listeners,
    /// The chosen and the confirmed primary, and the members' reports, when the agent was last woken.
    announced: ([Option<NodeId>; 2], Vec<StreamAndReport>),
    /// The last results of [`Routers::digests`].
    progress: u64,
    positions: u64,
    /// When the group was first described. A member that was never heard of counts as silent since then.
    described_at: Option<Instant>,
    /// Since when this server has been a standby with neither a group nor a stream, as after its removal.
    orphaned_at: Option<Instant>,
}

impl Routers {
    /// Asks all routers to begin no more transactions on this server. Returns whether their open ones have ended, or
    /// the time for that is over. Call it in every iteration until the server stops.
    pub(super) fn drain(&mut self, view: &View) -> bool {
        // First, since their backends count themselves and then read this.
        standalone_routers::set_draining(true);
        let timeout = Millis(guc::switchover_drain_timeout().as_millis() as u64);
        let progress = self.drain.ask(
            now(),
            timeout,
            &routers(view, self.report.as_ref()),
            random::number,
        );
        if let Progress::TimedOut(busy) = &progress {
            let message = format!(
                "transactions are still open after \"ha.switchover_drain_timeout\" on the routers of: {}",
                busy.join(", ")
            );
            log!("pg_ha controller: {message}");
            events::record(
                "drain_timeout",
                Severity::Warning,
                &message,
                serde_json::json!({}),
            );
        }
        progress != Progress::Waiting
    }

    /// Whether a switchover may close the fence, as far as the routers are concerned.
    pub(super) fn allow_switchover(&mut self, view: &View) -> bool {
        if view
            .local
            .as_ref()
            .is_some_and(|local| local.core.rules().wants_drain())
        {
            self.drain(view)
        } else {
            self.drain.is_needless(&routers(view, self.report.as_ref()))
        }
    }

    pub(super) fn note_guest(&mut self, guest: Guest) {
        // Switchovers wait for guests, so a group that has no reason for any accepts none.
        if sharded::is_member() || clients::stored().arrived.is_some() {
            self.drain
                .note_guest(now(), guest.group, guest.name, guest.drained);
        }
    }

    /// Keeps the agent running, and passes on at once what routers wait for. Returns whether more than WAL positions
    /// have changed.
    fn step(&mut self, view: &View, is_stopping: bool, drain_ignores: Vec<i32>) -> bool {
        let Some(area) = shmem::area() else { return false };
        if !area.router.has_agent() {
            self.start_agent(area);
        }
        let is_handing_over = area.router.is_handing_over();
        if is_handing_over && self.drain(view) {
            area.router.advance(Handover::Draining, Handover::Drained);
        }
        self.shards.keep_worker();
        let own_hold = Some(area.shard.hold.load(Acquire)).filter(|number| *number != 0);
        let hold = drain::hold(own_hold, peer_holds(view));
        let held = hold.filter(|_| self.drain(view));
        let own = Holds {
            announced: own_hold,
            held,
        };
        if let Some(number) = drain::complete_hold(own, peer_holds(view))
            && area.shard.held.swap(number, AcqRel) != number
        {
            area.shard.wake_worker();
        }
        self.drain
            .settle(now(), is_handing_over || hold.is_some(), is_stopping);
        standalone_routers::set_draining(self.drain.number().is_some());
        let [port, http_port] = area.router.ports();
        let moved = area.router.moved_databases().count();
        self.report = Some(RouterReport {
            port,
            http_port,
            writable: view.status.role == ServerRole::Primary
                && fence::closed(&area.fence).is_none()
                && self.shards.is_ready(),
            moved: moved > 0,
            more_moved: moved.saturating_sub(1),
            drain: self.drain.number(),
            drain_ignores,
            drained: area.router.drained(),
            hold: own_hold,
            held,
            isolated: sharded::is_isolated(),
            listeners: self.listeners.reported(),
        });
        let state = view.state();
        let peers = view.peer_status.values().map(|peer| &peer.member_status);
        let current = (
            [
                state.and_then(GroupState::primary),
                state.and_then(GroupState::confirmed),
            ],
            peers
                .map(|status| (status.state == "streaming", status.router.clone()))
                .chain([(false, self.report.clone())])
                .collect(),
        );
        let has_news = self.announced != current;
        if has_news {
            self.announced = current;
            area.router.wake_agent();
        }
        let (progress, positions) = self.digests(view, area);
        let has_progress = std::mem::replace(&mut self.progress, progress) != progress;
        if has_progress {
            area.router.note_progress();
        }
        if std::mem::replace(&mut self.positions, positions) != positions {
            area.router.note_new_positions();
        }
        has_news || has_progress
    }

    /// These change with the rest of what the agent tells the router: the second with WAL positions, the first otherwise.
    fn digests(&self, view: &View, area: &Area) -> (u64, u64) {
        let (mut hasher, mut positions) = (DefaultHasher::new(), DefaultHasher::new());
        let applied = view.local.as_ref().map(|local| local.core.consensus().applied());
        (
            applied,
            self.drain.guests().len(),
            shmem::leases::left_in_all().is_some(),
        )
            .hash(&mut hasher);
        let count = view.state().map_or(0, |state| state.members.len());
        area.group.read(|group| {
            for member in group.members.iter().take(count) {
                (
                    member.state.as_str(),
                    member.sync_state.as_str(),
                    member.damaged_pages,
                )
                    .hash(&mut hasher);
                (member.lsn, member.replay_lsn).hash(&mut positions);
            }
        });
        (hasher.finish(), positions.finish())
    }

    fn start_agent(&mut self, area: &Area) {
        // The agent also ends a router that was turned off during a restart.
        let survivor = !std::mem::replace(&mut self.looked_for_survivor, true)
            && state_dir::directory().join(SOCKET_FILE).exists();
        if !(guc::router_is_wanted() && !area.router.is_retired() || survivor)
            || self.agent.as_ref().is_some_and(StandbyWorker::is_alive)
            || self.started_at.is_some_and(|at| at.elapsed() < START_INTERVAL)
        {
            return;
        }
        self.started_at = Some(Instant::now());
        self.agent = StandbyWorker::start("pg_ha router agent", "pg_ha_router_agent_main", 0);
        if self.agent.is_none() {
            log_once("could not start the router's agent: raise \"max_worker_processes\"".to_owned());
        }
    }
}

/// What the other members that respond say about holds.
fn peer_holds(view: &View) -> impl Iterator<Item = Holds> {
    let responsive = view
        .peer_status
        .iter()
        .filter(|(node, _)| view.is_responsive(**node));
    let reports = responsive.filter_map(|(_, peer)| peer.member_status.router.as_ref());
    reports.map(|report| Holds {
        announced: report.hold,
        held: report.held,
    })
}

/// `own` is this member's report.
fn routers<'a>(view: &'a View, own: Option<&'a RouterReport>) -> drain::Routers<'a> {
    let Some(local) = &view.local else {
        return drain::Routers {
            of_members: Vec::new(),
            are_standalone_busy: false,
        };
    };
    let members = local.state().into_iter().flat_map(|state| state.members.values());
    let of_members = members.filter_map(|member| {
        let peer = view
            .peer_status
            .get(&member.id.node)
            .filter(|_| view.is_responsive(member.id.node));
        let report = if member.id == local.me {
            own
        } else {
            peer?.member_status.router.as_ref()
        };
        let report = report.filter(|report| report.port.is_some())?;
        Some((member.name.as_str(), report.drained.as_slice()))
    });
    drain::Routers {
        of_members: of_members.collect(),
        are_standalone_busy: standalone_routers::are_busy(),
    }
}

/// For how long this member has heard from no majority. A majority is of no use to its router if only the others reach the
/// primary, so that counts too.
fn cut_off_for(view: &View, state: &GroupState, me: NodeId, start: Instant) -> Duration {
    let silence = |node: NodeId| {
        if node == me {
            Duration::ZERO
        } else {
            view.peer_status
                .get(&node)
                .map_or(start, |peer| peer.at)
                .elapsed()
        }
    };
    let mut silences: Vec<Duration> = state.voters().map(|member| silence(member.id.node)).collect();
    silences.sort_unstable();
    let of_majority = silences.into_iter().nth(state.majority().saturating_sub(1));
    let sees_primary = |node: &NodeId| {
        let status = view.rules().and_then(|rules| rules.peer_status(*node));
        view.is_responsive(*node)
            && status.is_some_and(|(_, status)| status.primary_health == PrimaryHealth::Writing)
    };
    let others_see_it = view.peer_status.keys().any(sees_primary);
    let of_primary = state.confirmed().filter(|_| others_see_it).map(silence);
    of_majority.max(of_primary).unwrap_or_default()
}

impl Controller {
    pub(super) fn maintain_routers(&mut self) {
        let (is_stopping, drain_ignores) = (self.view.is_stopping(), self.sessions.awaiting_new_primary());
        self.routers.listeners.observe(&self.view);
        if let Some(until) = self.routers.listeners.held_lease() {
            self.open_fence(until);
        }
        let has_changed = self.routers.step(&self.view, is_stopping, drain_ignores);
        if self.observer.router != self.routers.report {
            self.observer.router.clone_from(&self.routers.report);
            // Makes a heartbeat due.
            self.with_core(|core| core.announce());
            self.poll_fast();
        }
        if standalone_routers::is_view_due(has_changed) {
            let status = self.group_status();
            standalone_routers::publish(status, self.view.local.as_ref().and_then(|local| local.state()));
        }
    }

    /// This member alone, while it does not know its group's state.
    fn status_without_group(&mut self, own: &MemberStatus) -> GroupStatus {
        let mut group = without_group(own);
        // A member that awaits the group's state may be returning with commits that the group has lost.
        for member in &mut group.topology.members {
            member.noloadbalance |= self.view.local.is_some();
        }
        if own.in_recovery && own.state != "streaming" {
            let since = self.routers.orphaned_at.get_or_insert_with(Instant::now);
            group.cut_off_ms = since.elapsed().as_millis() as u64;
        } else {
            self.routers.orphaned_at = None;
        }
        with_clients(group, clients::stored())
    }

    /// The group, for the router.
    pub(super) fn group_status(&mut self) -> GroupStatus {
        self.publish_status();
        let described_at = *self.routers.described_at.get_or_insert_with(Instant::now);
        let own = observe::member_status(&self.view.status, &mut self.observer);
        let known = self
            .view
            .local
            .as_ref()
            .and_then(|local| Some((local, local.state()?)));
        let (Some((local, state)), Some(area)) = (known, shmem::area()) else {
            return self.status_without_group(&own);
        };
        self.routers.orphaned_at = None;
        let views = area.group.read(|group| group.members);
        let mut group = GroupStatus::default();
        let mut primary = None;
        let clients = clients::of(&state.entries);
        let moved = clients.moved_databases().len();
        for (member, view) in state.members.values().zip(&views) {
            let id = u32::from(member.id.node.get());
            let is_local = member.id == local.me;
            let peer = self.view.peer_status.get(&member.id.node);
            let status = if is_local {
                Some(&own)
            } else {
                peer.map(|peer| &peer.member_status)
            };
            let report = status.and_then(|status| status.router.as_ref());
            let mut conninfo = Conninfo::parse(&self.repairs.dsn_of(member)).unwrap_or_default();
            let mut described = describe(member, view, &conninfo, report);
            let weight = state.entries.get(&Entries::member_key(member.id.node, "weight"));
            described.weight = weight
                .and_then(|weight| weight.parse().ok())
                .unwrap_or(DEFAULT_WEIGHT);
            described.noloadbalance |=
                state.is_delayed(member.id.node) || report.is_some_and(|report| report.isolated);
            // Members apply a move at different moments, and until this one agrees with the primary, its
            // router could send a write to a closed gate.
            let writable = report.is_none_or(|report| {
                report.writable && usize::from(report.moved) + report.more_moved == moved
            });
            // A failing primary that keeps its lease has no better successor.
            let runs = matches!(described.state.as_str(), "running" | "failing");
            // The primary of a stale generation may not know yet that it is one.
            let is_current = local.membership.left_behind.is_none();
            // Its members have rows that the group has lost, and are no majority of it however many they are.
            described.noloadbalance |= !is_current;
            described.noloadbalance |= described.role == Role::Standby
                && status.is_some_and(|status| {
                    local.core.view().may_have_lost_commits(WalEnd {
                        timeline: status.timeline(),
                        lsn: status.lsn(),
                    })
                });
            described.reachable &= is_current || is_local;
            if state.is_reporting(member.id.node) {
                described.takes_own_reads = is_local && !described.noloadbalance;
                described.noloadbalance = true;
            }
            if state.confirmed() == Some(member.id.node) && runs && writable && is_current {
                primary = Some(id);
            }
            if !is_local && peer::set_keepalives(&mut conninfo).is_ok() {
                group
                    .dsns
                    .insert(id, with_root_certificate(&conninfo.to_conninfo()));
            }
            group.topology.members.push(described);
        }
        group.topology = Topology {
            group: local.group_name.clone(),
            epoch: (state.epoch.generation, state.epoch.number),
            restored: super::restore::timeline(state),
            local: local.me.node.get().into(),
            primary,
            paused: state.paused,
            home_region: state
                .home_region()
                .filter(|_| state.failover_scope() == pg_ha_model::group::FailoverScope::Region)
                .map(str::to_owned),
            guests: self.routers.drain.guests().cloned().collect(),
            ..group.topology
        };
        group.topology.assess_standbys();
        if local.membership.left_behind.is_some() {
            // Longer than any limit.
            group.cut_off_ms = u32::MAX.into();
        } else if primary.is_none() {
            group.cut_off_ms = cut_off_for(&self.view, state, local.me.node, described_at).as_millis() as u64;
        }
        group.schedule = state.schedule.map(|schedule| {
            let target = schedule.target.and_then(|node| state.members.get(&node));
            (
                pg::unix_time(schedule.at.0),
                target.map(|member| member.name.clone()),
            )
        });
        with_clients(group, clients)
    }
}

/// A DSN as this member's router gives it to libpq.
fn with_root_certificate(dsn: &str) -> String {
    let completed = Conninfo::parse(dsn).and_then(|mut conninfo| {
        pg::root_certificate::add_to(&mut conninfo).map(|()| conninfo.to_conninfo())
    });
    completed.unwrap_or_else(|_| dsn.to_owned())
}

fn with_clients(mut group: GroupStatus, clients: Clients) -> GroupStatus {
    if let Some(destination) = clients.moved {
        let mut databases = destination.databases.into_iter().map(|(name, _)| name);
        group.topology.moved = Some(Box::new(Moved {
            database: databases.next().unwrap_or_default(),
            more: databases.collect(),
            has_all: false,
            to: Topology {
                group: destination.group,
                ..Topology::default()
            },
        }));
        let dsns = destination.dsns.iter();
        group.moved_dsns = dsns.map(|(id, dsn)| (*id, with_root_certificate(dsn))).collect();
    }
    group.topology.arrival_lsn = clients.arrived.map_or(0, |(_, lsn)| lsn);
    group
}

fn describe(
    member: &Member,
    view: &MemberView,
    dsn: &Conninfo,
    report: Option<&RouterReport>,
) -> topology::Member {
    let mut described = topology::Member {
        id: view.node_id,
        name: member.name.clone(),
        region: member.region.clone(),
        port: if view.is_local { server::port() } else { 5432 },
        role: match (member.kind, view.role.as_str()) {
            (MemberKind::Witness, _) => Role::Witness,
            (MemberKind::Data, "primary") => Role::Primary,
            (MemberKind::Data, _) => Role::Standby,
        },
        state: view.state.as_str().to_owned(),
        sync_state: view.sync_state.as_str().to_owned(),
        reachable: !matches!(view.state.as_str(), "unknown" | "unreachable") && view.last_seen != 0,
        timeline: view.timeline,
        lsn: view.lsn,
        replay_lsn: view.replay_lsn,
        lag_ms: u64::try_from(view.replay_lag).ok().map(|lag| lag / 1000),
        noloadbalance: member.noloadbalance,
        damaged_pages: view.damaged_pages,
        nofailover: member.nofailover,
        nosync: member.nosync,
        priority: member.priority,
        router_port: report.and_then(|report| report.port),
        http_port: report.and_then(|report| report.http_port),
        drain: report.and_then(|report| report.drain),
        drain_ignores: report
            .map(|report| report.drain_ignores.clone())
            .unwrap_or_default(),
        ..topology::Member::default()
    };
    address::set(&mut described, dsn);
    described
}

/// The topology of a server that is in no group.
fn without_group(own: &MemberStatus) -> GroupStatus {
    let report = own.router.clone().unwrap_or_default();
    let cluster_name = server::setting("cluster_name").filter(|name| !name.is_empty());
    let name = guc::node_name()
        .or(cluster_name)
        .unwrap_or_else(|| "local".to_owned());
    let member = topology::Member {
        name: name.clone(),
        port: server::port(),
        role: if own.in_recovery {
            Role::Standby
        } else {
            Role::Primary
        },
        state: own.state.clone(),
        reachable: true,
        timeline: own.timeline,
        lsn: own.lsn,
        replay_lsn: own.replayed,
        weight: DEFAULT_WEIGHT,
        router_port: report.port,
        http_port: report.http_port,
        ..topology::Member::default()
    };
    let mut topology = Topology {
        group: name,
        primary: report.writable.then_some(member.id),
        members: vec![member],
        ..Topology::default()
    };
    topology.assess_standbys();
    GroupStatus {
        topology,
        ..GroupStatus::default()
    }
}
