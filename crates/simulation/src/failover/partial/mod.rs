//! The oracle for faults that are slow or partial. A history has one [`Case`], whose fault lasts. Beside the safety
//! checks of every history, it is checked that
//!
//! - writes go on while the fault lasts, if the fault allows that at all;
//! - a planned operation pauses writes only briefly for a fault that it could know of;
//! - a standby that does not advance is shown as stalled, or as not eligible;
//! - a switchover that could know of the fault ends on its target, or changes nothing;
//! - the primary changes only if the fault or the operator calls for that;
//! - everything is under way again soon after the fault has ended.

mod case;
mod effects;
mod operator;

use pg_ha_model::NodeId;
use pg_ha_model::group::{GroupState, SyncPolicy};

pub use case::{Activity, Case, Failure, Limit, Place};
pub(super) use effects::Fault;

use super::server::Role;
use super::{Breakage, STEP, World, node_id};
use crate::random::Random;

/// When the fault begins.
const FAULT_AT: u64 = 6_000;
/// After it and the activity have both begun, it lasts for the longest gap and this much.
const FAULT_MARGIN: u64 = 4_000;
/// The longest time without an acknowledged commit.
const LONGEST_GAP: u64 = 20_000;
/// What a planned restart adds to that if it waits for a standby, and if the primary hangs in it.
const STANDBY_WAIT: u64 = 10_000;
const PRIMARY_WAIT: u64 = 120_000;
/// The longest gap for a planned operation that begins when the fault is well known.
const LONGEST_PLANNED_GAP: u64 = 6_000;
/// A fault is known this long after it has begun.
const NOTICED: i64 = 4_000;
/// Everything is under way again this long after the fault's end.
const RECOVERY: u64 = 5_000;
/// The time between two rounds of what is not simulated at every step.
const ROUND: u64 = 100;

/// What a history has shown.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// Its combination.
    pub case: Case,
    /// Whether writes had to go on during the fault.
    pub allows_writes: bool,
    /// The checks that have failed.
    pub violations: Vec<String>,
    /// The longest time without a commit, if writes had to go on.
    pub gap: Option<u64>,
    /// See [`super::Summary::trace`].
    pub trace: u64,
}

/// The known limit that the history of a seed may meet.
pub fn limit_of(seed: u64) -> Option<Limit> {
    Case::draw(&mut Random::new(seed)).limit()
}

/// Runs the history of a seed.
pub fn run(seed: u64) -> Outcome {
    let mut random = Random::new(seed);
    let case = Case::draw(&mut random);
    let world = World::new(random, case.settings.clone(), Breakage::None);
    let mut history = History {
        world,
        has_begun: false,
        outcome: Outcome {
            case,
            allows_writes: false,
            violations: Vec::new(),
            gap: None,
            trace: 0,
        },
    };
    if let Err(unsafety) = history.play() {
        history.outcome.violations.push(unsafety);
    }
    history.outcome.trace = history.world.checks.trace;
    history.outcome
}

struct History {
    world: World,
    has_begun: bool,
    outcome: Outcome,
}

impl History {
    fn activity_at(&self) -> u64 {
        FAULT_AT.saturating_add_signed(self.outcome.case.activity_after)
    }

    fn allowed_gap(&self) -> u64 {
        match self.outcome.case.limit() {
            Some(Limit::RestartWithoutStandby) => LONGEST_GAP + STANDBY_WAIT,
            Some(Limit::HungRestart) => LONGEST_GAP + PRIMARY_WAIT,
            _ => LONGEST_GAP,
        }
    }

    /// Whether the history has met [`Limit::BlockedSuccessor`]: the blocked member is the primary, and the old one lacks
    /// some of its commits.
    fn has_blocked_successor(&self) -> bool {
        let end = |index| {
            let server = self.world.nodes.get(&node_id(index))?.server.as_ref();
            server.map(|server| server.end().lsn)
        };
        self.outcome.case.limit() == Some(Limit::BlockedSuccessor)
            && self
                .state()
                .is_ok_and(|state| state.confirmed() == Some(node_id(1)))
            && end(0) < end(1)
    }

    fn state(&self) -> Result<&GroupState, String> {
        let global = self.world.checks.global.as_ref();
        global
            .map(|(_, state)| state)
            .ok_or_else(|| "the group has no state".to_owned())
    }

    fn play(&mut self) -> Result<(), String> {
        for id in self.world.ids() {
            self.world.with(id, |node, env| node.boot_controller(env));
        }
        self.run_until(FAULT_AT)?;
        self.outcome.allows_writes = self.outcome.case.allows_writes(self.state()?);
        self.begin_fault();
        self.run_until(FAULT_AT.max(self.activity_at()) + self.allowed_gap() + FAULT_MARGIN)?;
        if self.outcome.case.limit() != Some(Limit::SlowMajority) {
            self.check_writes();
            self.check_primary()?;
        }
        self.check_findings()?;
        self.end_fault();
        self.check_recovery()
    }

    fn run_until(&mut self, end: u64) -> Result<(), String> {
        while self.world.now < end {
            self.world.now += STEP.0;
            if self.world.now.is_multiple_of(ROUND) {
                if self.world.now >= self.activity_at() && !std::mem::replace(&mut self.has_begun, true) {
                    self.world.begin_activity(&self.outcome.case);
                }
                self.world.check_members();
                self.world.restart_as_planned();
            }
            self.world.expire_faults();
            self.world.step();
            if let Some(what) = self.world.checks.violation.take() {
                return Err(what);
            }
        }
        Ok(())
    }

    fn begin_fault(&mut self) {
        let (failure, world) = (self.outcome.case.failure, &mut self.world);
        for id in self.outcome.case.affected() {
            let cuts = match failure {
                Failure::Link => vec![(id, node_id(0)), (node_id(0), id)],
                Failure::Isolated => {
                    let others = world.ids().into_iter().filter(|other| *other != id);
                    others.flat_map(|other| [(id, other), (other, id)]).collect()
                }
                _ => Vec::new(),
            };
            world.net.partitions.extend(cuts);
            let Some(node) = world.nodes.get_mut(&id) else {
                continue;
            };
            node.fault = Some(Fault {
                failure,
                since: world.now,
                replayed: node
                    .server
                    .as_ref()
                    .map(|server| server.end().lsn)
                    .unwrap_or_default(),
            });
            match failure {
                Failure::Controller => node.controller_paused_until = u64::MAX,
                Failure::Everything => node.paused_until = u64::MAX,
                _ => {}
            }
        }
    }

    fn end_fault(&mut self) {
        let now = self.world.now;
        self.world.net.partitions.clear();
        for node in self.world.nodes.values_mut() {
            (node.fault, node.paused_until, node.controller_paused_until) = (None, 0, 0);
            if let Some(Role::Rejoining { until, .. }) = node.server.as_mut().map(|server| &mut server.role) {
                *until = now.min(*until);
            }
        }
    }

    fn violated(&mut self, what: String) {
        self.outcome
            .violations
            .push(format!("{what}\n{}", self.world.describe()));
    }

    /// The longest time since `from` without a commit that a new client could have made.
    fn longest_gap(&self, from: u64) -> u64 {
        let is_reachable = |id: NodeId| {
            let blocked = [Failure::Postmaster, Failure::NewConnections, Failure::Port];
            self.world
                .nodes
                .get(&id)
                .is_some_and(|node| !node.fails(&blocked))
        };
        let counts_open_sessions = self.has_blocked_successor();
        self.world.checks.longest_gap(from, self.world.now, |ack| {
            counts_open_sessions || is_reachable(ack.node)
        })
    }

    fn check_writes(&mut self) {
        if !self.outcome.allows_writes {
            return;
        }
        let (gap, planned_gap) = (self.longest_gap(FAULT_AT), self.longest_gap(self.activity_at()));
        self.outcome.gap = Some(gap);
        let case = &self.outcome.case;
        let is_known = case.activity_after >= NOTICED && case.activity != Activity::Nothing;
        // A primary that cannot serve is being replaced at that time, and a slow disk delays every step.
        let is_settled = (case.place != Place::Primary || case.failure.serves())
            && !matches!(case.failure, Failure::SlowDisk(_));
        if gap > self.allowed_gap() {
            self.violated(format!("writes stopped: for {gap} ms"));
        } else if is_known && is_settled && planned_gap > LONGEST_PLANNED_GAP {
            self.violated(format!("a planned operation paused writes: for {planned_gap} ms"));
        }
    }

    /// A standby that has no working stream, or does not replay, is stalled or not eligible in the primary's eyes.
    fn check_findings(&mut self) -> Result<(), String> {
        let primary = self.state()?.confirmed().and_then(|id| self.world.nodes.get(&id));
        let primary = primary.filter(|node| node.open(self.world.now).is_some());
        let Some((server, controller)) =
            primary.and_then(|node| node.server.as_ref().zip(node.core.as_ref()))
        else {
            return Ok(());
        };
        let is_stuck = |id: NodeId| {
            self.world.nodes.get(&id).is_some_and(|node| {
                let replayed = node
                    .replay_stands_at()
                    .or(node.server.as_ref().map(|server| server.end().lsn));
                // Ten seconds' worth of commits, or any if commits wait for it.
                let most = if server.commits.len() > 250 { 0 } else { 250 };
                !matches!(node.fault.map(|fault| fault.failure), Some(Failure::SlowDisk(_)))
                    && replayed.is_some_and(|replayed| server.end().lsn.bytes_since(replayed) > most)
            })
        };
        let rows = controller.view().explain();
        let mut unnoticed = rows
            .iter()
            .filter(|row| row.eligible && controller.view().stall(row.node).is_none());
        if let Some(row) = unnoticed.find(|row| is_stuck(row.node)) {
            self.violated(format!("a stalled standby counts as fit: {}", row.node));
        }
        Ok(())
    }

    fn check_primary(&mut self) -> Result<(), String> {
        let (case, state) = (&self.outcome.case, self.state()?);
        let has_changed = state.epoch.number > 1;
        let is_disturbed = match case.failure {
            Failure::Link => case.place == Place::AllStandbys,
            Failure::Checkpointer => false,
            _ => case.place == Place::Primary,
        };
        let may_change = is_disturbed
            || match case.activity {
                Activity::Nothing | Activity::Rebuild => false,
                // The fault may keep the primary from coming back.
                Activity::Restart => case.place == Place::Primary && case.activity_after < NOTICED,
                Activity::AnySwitchover => true,
                Activity::Switchover => {
                    let is_on_target = state.confirmed().is_none_or(|primary| primary == node_id(1));
                    // A slow disk works now and then, so the target may fail only after the fence has closed.
                    let may_fall_back =
                        matches!(case.failure, Failure::SlowDisk(_)) && case.affected().contains(&node_id(1));
                    is_on_target || may_fall_back || case.activity_after < NOTICED
                }
            };
        if has_changed && !may_change {
            self.violated("a needless change of primary".to_owned());
        }
        Ok(())
    }

    fn check_recovery(&mut self) -> Result<(), String> {
        let ended = self.world.now;
        while self.world.now < ended + RECOVERY {
            self.run_until(self.world.now + ROUND)?;
            let (world, state) = (&self.world, self.state()?);
            let is_under_way = |id: &NodeId, node: &super::Node| {
                let needs_stream = state.confirmed() != Some(*id);
                node.server
                    .as_ref()
                    .filter(|_| needs_stream)
                    .is_none_or(|server| {
                        let is_rebuilt =
                            matches!(server.role, Role::Rejoining { .. }) || server.rejoin_failures > 0;
                        is_rebuilt || server.connected == state.confirmed()
                    })
            };
            // Under `sync_strict` commits may have to wait for a member that is being rebuilt.
            let waits = state.settings.sync_strict && state.settings.sync_policy != SyncPolicy::Async;
            let writes = world.checks.acks.last().is_some_and(|ack| ack.at > ended);
            if state.primary().is_some()
                && (writes || waits)
                && world.nodes.iter().all(|(id, node)| is_under_way(id, node))
            {
                return Ok(());
            }
        }
        self.violated("no recovery after the fault's end".to_owned());
        Ok(())
    }
}
