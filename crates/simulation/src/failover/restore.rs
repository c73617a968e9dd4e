//! Histories with a restore of the whole group, and one fault at one of its [steps](super::steps). In some another member
//! cancels it at that step, in some a member is down throughout, and in some the owner does not wait for the primary.
//! Beside the checks of every history:
//!
//! - no acknowledged commit lies beyond the position that the primary has sealed;
//! - after a finished restore, no server with the abandoned history is a primary of a later epoch, and all get the copy's;
//! - after a canceled one, no commit is lost.

use pg_ha_model::group::{Command, GroupState, RestoreAttempt, RestoreCommand, Restored};
use pg_ha_model::{NodeId, Timeline};

use super::server::{Rec, Role};
use super::steps::Strike;
use super::{BOUND, Breakage, STEP, Settings, World, node_id};
use crate::random::Random;

/// More steps than a restore takes.
pub const STEPS: u64 = 50;

const REQUEST_AT: u64 = 6_000;
/// For how long the group is watched after the restore and the fault.
const AFTERMATH: u64 = 5_000;
/// The copy's timeline is this far beyond the group's.
const MARGIN: u32 = 8;

struct History {
    world: World,
    /// The member that has the copy.
    member: NodeId,
    /// The copy's first own record, and its position.
    fork: (Rec, usize),
    /// The owner gives the archive's end up, and so does not wait for the primary's seal.
    is_forced: bool,
    /// The member that cancels, from the step of the fault on.
    canceler: Option<NodeId>,
}

/// Runs the history of a seed, and returns whether the restore got as far as the step of its fault. An error describes the
/// violation.
pub fn run(seed: u64) -> Result<bool, String> {
    let mut random = Random::new(seed);
    let drawn = Settings::draw(&mut random);
    let mut settings = Settings {
        policy: drawn.policy,
        strict: drawn.strict,
        delay: drawn.delay.min(20),
        twice: drawn.twice,
        ..Settings::without_faults()
    };
    if random.percent(25) {
        settings.data = 2;
        settings.witness = true;
        settings.strict = false;
    }
    let members = settings.data + usize::from(settings.witness);
    let member = node_id(random.below(settings.data));
    let victim = [node_id(0), member, node_id(random.below(members))][random.below(3)];
    let absent = Some(node_id(2)).filter(|node| *node != member && random.percent(25));
    let canceler = random.percent(25).then(|| node_id(random.below(members)));
    let is_forced = random.percent(30);
    let (step, strike) = Strike::of(seed, STEPS);
    let mut world = World::new(random, settings, Breakage::None);
    let fork = prepare(&mut world, member)?;
    let mut history = History {
        world,
        member,
        fork,
        is_forced,
        canceler: None,
    };
    if let Some(absent) = absent {
        let until = history.world.now + 25_000;
        history.world.strike_member(Strike::Crash, absent, until);
    }
    history.play(step, strike, victim, canceler).map_err(|what| {
        format!(
            "{what}\nat {} ms: restore on {member}, forced {is_forced}, canceled by {canceler:?}, without {absent:?}, \
             {strike:?} of {victim} at step {step}\n{}",
            history.world.now,
            history.world.describe()
        )
    })
}

fn step(world: &mut World) -> Result<(), String> {
    world.now += STEP.0;
    if world.now > BOUND.0 {
        return Err("the restore has not ended, or the group has not recovered".to_owned());
    }
    world.expire_faults();
    world.step();
    world.checks.violation.take().map_or(Ok(()), Err)
}

/// Lets the group work, and gives the member a copy with half of the commits.
fn prepare(world: &mut World, member: NodeId) -> Result<(Rec, usize), String> {
    for id in world.ids() {
        world.with(id, |node, env| node.boot_controller(env));
    }
    while world.now < REQUEST_AT || !world.has_recovered(0) {
        step(world)?;
    }
    world.next_id += 1;
    let server = world.nodes.get_mut(&member).and_then(|node| node.server.as_mut());
    let server = server.ok_or("the member has no data")?;
    let own = Rec {
        timeline: server.timeline() + MARGIN,
        id: world.next_id,
        shutdown: true,
    };
    let mut copy = server.wal.clone();
    copy.truncate(copy.len() / 2);
    copy.push(own);
    let position = copy.len();
    server.copy = Some(copy);
    Ok((own, position))
}

impl History {
    fn state(&self) -> Result<&GroupState, String> {
        let global = self.world.checks.global.as_ref();
        Ok(&global.ok_or("the group has no state")?.1)
    }

    fn play(
        &mut self,
        at: u64,
        strike: Strike,
        victim: NodeId,
        canceler: Option<NodeId>,
    ) -> Result<bool, String> {
        let due = self.world.checks.steps + at;
        let mut has_struck = false;
        let mut busy_until = self.world.now;
        loop {
            if !has_struck && self.world.checks.steps >= due {
                has_struck = true;
                self.canceler = canceler;
                busy_until = self.world.now + 200 + self.world.random.below(8_000) as u64;
                self.world.strike_member(strike, victim, busy_until);
            }
            if self.world.now.is_multiple_of(100) {
                self.run_commands();
            }
            step(&mut self.world)?;
            self.check()?;
            let state = self.state()?;
            let last = RestoreAttempt::last(state);
            if last.number == 0 || last.is_open() {
                busy_until = busy_until.max(self.world.now);
            }
            if self.world.now > busy_until + AFTERMATH && self.world.has_recovered(busy_until) {
                return self.check_end().map(|()| has_struck);
            }
        }
    }

    /// The commands propose by what their own members know. That may be outdated.
    fn run_commands(&mut self) {
        let number = 1;
        if let Some(node) = self.canceler.and_then(|id| self.world.nodes.get_mut(&id)) {
            node.propose(Command::Restore(RestoreCommand::Cancel { number }));
        }
        let Some(node) = self.world.nodes.get_mut(&self.member) else {
            return;
        };
        let Some(state) = node.state() else { return };
        let command = match RestoreAttempt::last(state) {
            RestoreAttempt { number: 0, .. } => RestoreCommand::Prepare { number },
            last if last.sealed().is_some() || last.stops_writes() && self.is_forced => {
                RestoreCommand::Finish {
                    number,
                    timeline: Timeline(self.fork.0.timeline),
                }
            }
            // It stands for a late duplicate too.
            _ => RestoreCommand::Begin {
                number,
                node: self.member,
            },
        };
        node.propose(Command::Restore(command));
    }

    fn check(&self) -> Result<(), String> {
        let state = self.state()?;
        let sealed = RestoreAttempt::last(state).sealed();
        if let Some((sealed, ack)) = sealed.zip(self.world.checks.acks.last())
            && ack.epoch == state.epoch
            && ack.position as u64 > sealed.lsn.0
        {
            return Err(format!("{ack:?} lies beyond the seal at {sealed}"));
        }
        let (own, position) = self.fork;
        let promoted = self.world.nodes.values().find(|node| {
            node.server.as_ref().is_some_and(|server| {
                server.role == Role::Primary
                    && server.timeline() > own.timeline
                    && !server.has(own.id, position)
            })
        });
        promoted.map_or(Ok(()), |node| {
            Err(format!("{} was promoted with the abandoned history", node.id))
        })
    }

    fn check_end(&self) -> Result<(), String> {
        let is_finished = Restored::of(self.state()?).is_some();
        if !is_finished && self.canceler.is_none() {
            return Err("the restore has ended without being finished or canceled".to_owned());
        }
        let (own, position) = self.fork;
        let wrong = self.world.nodes.values().find(|node| {
            (node.server.as_ref()).is_some_and(|server| server.has(own.id, position) != is_finished)
        });
        wrong.map_or(Ok(()), |node| Err(format!("{} has the wrong history", node.id)))
    }
}
