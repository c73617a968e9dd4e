//! Write gaps: for how long a healthy group of three acknowledges no commit when its primary changes.

use super::sessions::Call;
use super::{Breakage, STEP, Settings, World, node_id};
use crate::random::Random;

/// The time that the group gets to settle, and to recover.
const PERIOD: u64 = 12_000;

/// Why the primary changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// Its server crashes.
    Crash,
    /// It is cut off.
    Partition,
    /// An operator asks for it.
    Switchover,
}

/// Runs the history of a seed, and returns its longest gap in milliseconds. An error describes a violation.
pub fn run(seed: u64, cause: Cause) -> Result<u64, String> {
    let mut random = Random::new(seed);
    let at = PERIOD + random.below(100) as u64 * STEP.0;
    let mut world = World::new(random, Settings::without_faults(), Breakage::None);
    for id in world.ids() {
        world.with(id, |node, env| node.boot_controller(env));
    }
    while world.now < at + PERIOD {
        world.now += STEP.0;
        if world.now == at {
            world.change_primary(cause);
        }
        world.expire_faults();
        world.step();
        world.checks.violation.take().map_or(Ok(()), Err)?;
    }
    Ok(world.checks.longest_gap(at, world.now, |_| true))
}

impl World {
    fn change_primary(&mut self, cause: Cause) {
        let primary = node_id(0);
        match cause {
            Cause::Crash => self.crash(primary, false, u64::MAX),
            Cause::Partition => {
                for other in self.ids() {
                    self.partition(primary, other, u64::MAX);
                    self.partition(other, primary, u64::MAX);
                }
            }
            Cause::Switchover => self.call(primary, Call::Switchover(None)),
        }
    }
}
