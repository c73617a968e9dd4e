//! Histories with one operation, requested as an operator would, and one fault at one of its steps. A *step* is a new
//! entry of the log, an order to a server, a closed fence or a member's start. Beside the checks of every history:
//!
//! - the request is answered, unless its controller ends;
//! - the answer is true: a switchover that is refused does not happen, and one that succeeds ends on its target;
//! - a rebuild ends, and is done only if the data were replaced;
//! - the group recovers.
//!
//! [`takeover`](super::takeover) has the same faults at the steps of a forced promotion.

use pg_ha_failover::request::Reply;
use pg_ha_model::NodeId;
use pg_ha_model::group::{GroupState, StepState};

use super::sessions::{Call, Stage};
use super::sites::Sites;
use super::{BOUND, Breakage, STEP, Settings, World, node_id};
use crate::random::Random;

/// When the operation is requested.
const REQUEST_AT: u64 = 6_000;
/// For how long the group is watched after the answer and the fault.
const AFTERMATH: u64 = 5_000;

/// What the operator asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// A switchover, with or without a target.
    Switchover,
    /// A switchover to the other site.
    RegionSwitch,
    /// A new base backup of a standby.
    Rebuild,
}

impl Operation {
    /// More steps than it takes.
    pub const fn steps(self) -> u64 {
        match self {
            Operation::Switchover => 30,
            Operation::RegionSwitch => 60,
            Operation::Rebuild => 25,
        }
    }
}

/// What happens to a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Strike {
    Crash,
    PowerLoss,
    ControllerExit,
    Pause,
    Isolation,
    Report,
}

impl Strike {
    const ALL: &[Strike] = &[
        Strike::Crash,
        Strike::PowerLoss,
        Strike::ControllerExit,
        Strike::Pause,
        Strike::Isolation,
        Strike::Report,
    ];

    /// Consecutive seeds strike at consecutive steps, and then go on with the next fault.
    pub(super) fn of(seed: u64, steps: u64) -> (u64, Strike) {
        (
            seed % steps,
            Strike::ALL[(seed / steps) as usize % Strike::ALL.len()],
        )
    }
}

/// Runs the history of a seed, and returns whether the operation got as far as the step of its fault. An error describes
/// the violation.
pub fn run(seed: u64, operation: Operation) -> Result<bool, String> {
    let mut random = Random::new(seed);
    let drawn = Settings::draw(&mut random);
    let mut settings = Settings {
        policy: drawn.policy,
        strict: drawn.strict,
        delay: drawn.delay.min(20),
        ..Settings::without_faults()
    };
    if operation == Operation::RegionSwitch {
        settings.data = 6;
        settings.sites = Some(Sites {
            east: 3,
            witness: "",
            setting: ("failover_scope", "region"),
        });
    } else if random.percent(25) {
        (settings.data, settings.witness, settings.strict) = (2, true, false);
    }
    let last = node_id(settings.data - 1);
    let call = match operation {
        Operation::Switchover => Call::Switchover(random.percent(70).then_some(last)),
        Operation::RegionSwitch => Call::Switchover(Some(last)),
        Operation::Rebuild => Call::Restart {
            node: last,
            reinit: true,
        },
    };
    let requester = node_id(random.below(settings.data));
    let members = settings.data + usize::from(settings.witness);
    let victim = [node_id(0), last, requester, node_id(random.below(members))][random.below(4)];
    let (step, strike) = Strike::of(seed, operation.steps());
    let mut history = History {
        world: World::new(random, settings, Breakage::None),
        call,
        requester,
        has_begun: false,
    };
    history.play(step, strike, victim).map_err(|what| {
        let world = &history.world;
        format!(
            "{what}\nat {} ms: {call:?} on {requester}, {strike:?} of {victim} at step {step}, answer {:?}\n{}",
            world.now,
            history.stage(),
            world.describe()
        )
    })
}

struct History {
    world: World,
    call: Call,
    requester: NodeId,
    /// A switchover was in the log.
    has_begun: bool,
}

fn is_switching(state: &GroupState) -> bool {
    state.switchover.is_some() || state.switch_target().is_some()
}

impl History {
    fn state(&self) -> Result<&GroupState, String> {
        Ok(&self
            .world
            .checks
            .global
            .as_ref()
            .ok_or("the group has no state")?
            .1)
    }

    fn stage(&self) -> Option<&Stage> {
        Some(&self.world.nodes.get(&self.requester)?.sessions.first()?.stage)
    }

    fn play(&mut self, step: u64, strike: Strike, victim: NodeId) -> Result<bool, String> {
        for id in self.world.ids() {
            self.world.with(id, |node, env| node.boot_controller(env));
        }
        while self.world.now < REQUEST_AT || !self.world.has_recovered(0) {
            self.step()?;
        }
        self.world.call(self.requester, self.call);
        let (due, mut has_struck, mut busy_until) = (self.world.checks.steps + step, false, self.world.now);
        loop {
            if !has_struck && self.world.checks.steps >= due {
                has_struck = true;
                busy_until = self.world.now + 200 + self.world.random.below(8_000) as u64;
                self.world.strike_member(strike, victim, busy_until);
            }
            self.step()?;
            self.check_answer()?;
            let state = self.state()?;
            let is_rebuilding = state.restart_plan().is_some_and(|plan| plan.current().is_some());
            if is_rebuilding || matches!(self.stage(), Some(Stage::New | Stage::Waiting)) {
                busy_until = busy_until.max(self.world.now);
            }
            if self.world.now > busy_until + AFTERMATH && self.world.has_recovered(busy_until) {
                return self.check_rebuild().map(|()| has_struck);
            }
        }
    }

    fn step(&mut self) -> Result<(), String> {
        let world = &mut self.world;
        world.now += STEP.0;
        if world.now > BOUND.0 {
            return Err("the operation has not ended, or the group has not recovered".to_owned());
        }
        world.expire_faults();
        if world.now.is_multiple_of(50) {
            world.restart_as_planned();
        }
        world.step();
        world.checks.violation.take().map_or(Ok(()), Err)
    }

    fn check_answer(&mut self) -> Result<(), String> {
        let Call::Switchover(target) = self.call else {
            return Ok(());
        };
        self.has_begun |= is_switching(self.state()?);
        let (state, Some(Stage::Answered(answer))) = (self.state()?, self.stage()) else {
            return Ok(());
        };
        let is_true = match answer {
            Ok(Reply::Message(text)) if text.contains("has begun") => self.has_begun,
            Ok(Reply::Message(text)) => state.history.iter().skip(1).any(|row| {
                text.starts_with(&format!("node \"{}\" is primary", row.node_name))
                    && target.is_none_or(|target| target == row.node)
            }),
            Ok(_) => false,
            // These leave the outcome open, or say that the primary has changed.
            Err(error) if error.sqlstate == "57014" || error.message.contains("did not become") => true,
            Err(_) => !is_switching(state) && !state.history.iter().any(|row| row.reason.contains("planned")),
        };
        is_true
            .then_some(())
            .ok_or_else(|| "the answer is not true".to_owned())
    }

    fn check_rebuild(&self) -> Result<(), String> {
        let plan = self.state()?.restart_plan();
        let is_replaced = |node| {
            self.world
                .nodes
                .get(&node)
                .and_then(|node| node.server.as_ref())
                .is_some_and(|server| server.clones > 0)
        };
        match plan
            .iter()
            .flat_map(|plan| &plan.steps)
            .find(|step| step.state == StepState::Done && !is_replaced(step.node))
        {
            Some(step) => Err(format!("{} counts as rebuilt, and has its old data", step.node)),
            None => Ok(()),
        }
    }
}

impl World {
    /// A fault of one member, which lasts until this time.
    pub(super) fn strike_member(&mut self, strike: Strike, id: NodeId, until: u64) {
        match strike {
            Strike::Crash | Strike::PowerLoss => self.crash(id, strike == Strike::PowerLoss, until),
            Strike::ControllerExit => self.end_controller(id, until),
            Strike::Report => self.begin_report(id),
            Strike::Pause => {
                if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.up()) {
                    node.paused_until = until;
                }
            }
            Strike::Isolation => {
                for other in self.ids() {
                    self.partition(id, other, until);
                    self.partition(other, id, until);
                }
            }
        }
    }
}
