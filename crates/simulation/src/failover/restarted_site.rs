//! Histories in which the link is cut, and the east restarts under `isolated_start_delay = -1`. It must acknowledge nothing
//! until an operator forces a promotion, however many of its members return. That member must then become primary.

use pg_ha_failover::start_delay;
use pg_ha_model::group::Command;

use super::sessions::{Call, Stage};
use super::sites::Sites;
use super::{Breakage, STEP, Settings, World, node_id};
use crate::random::Random;

const CRASH_AT: u64 = 6_000;
const RELEASE_AT: u64 = CRASH_AT + 25_000;
const END: u64 = RELEASE_AT + 20_000;

/// Runs the history of a seed. An error describes the violation.
pub fn run(seed: u64) -> Result<(), String> {
    let mut random = Random::new(seed);
    let east = [1, 3, 3][random.below(3)];
    let sites = Sites {
        east,
        witness: "",
        setting: ("failover_scope", "region"),
    };
    let settings = Settings {
        data: east + 1,
        sites: Some(sites),
        ..Settings::without_faults()
    };
    let chosen = node_id(random.below(east));
    let mut world = World::new(random, settings, Breakage::None);
    for id in world.ids() {
        world.with(id, |node, env| node.boot_controller(env));
    }
    while world.now < END {
        world.now += STEP.0;
        if world.now == CRASH_AT / 2 {
            let (key, value) = (start_delay::KEY.to_owned(), Some("-1".to_owned()));
            world.with(chosen, |node, _| {
                node.propose(Command::SetEntry {
                    key,
                    expected: None,
                    value,
                })
            });
        } else if world.now == CRASH_AT {
            for id in (0..east).map(node_id) {
                world.partition(id, node_id(east), u64::MAX);
                world.partition(node_id(east), id, u64::MAX);
                let is_back = id == chosen || world.random.percent(60);
                let until = if is_back {
                    CRASH_AT + 500 + world.random.below(5_000) as u64
                } else {
                    u64::MAX
                };
                world.crash(id, true, until);
            }
        } else if world.now == RELEASE_AT {
            world.call(chosen, Call::Force);
        }
        world.expire_faults();
        world.step();
        world.checks.violation.take().map_or(Ok(()), Err)?;
        let state = world.nodes.get(&chosen).and_then(|node| node.state());
        if let Some(state) = state.filter(|state| !world.checks.is_of(state)) {
            // The checks know one generation, and a forced one may lack commits.
            (world.checks.generation, world.checks.global) = (Some(state.generation()), None);
            world.checks.acks.clear();
            world.checks.read.clear();
            world.nodes.values_mut().for_each(|node| node.check_again());
        }
        let answer = world.nodes.get(&chosen).and_then(|node| node.sessions.first());
        match (
            world.checks.acks.last().filter(|ack| ack.at > CRASH_AT),
            answer.map(|session| &session.stage),
        ) {
            (Some(ack), None) => return Err(format!("the site has acknowledged {ack:?}")),
            (_, Some(Stage::Answered(Err(error)))) => return Err(format!("{error:?}\n{}", world.describe())),
            (Some(ack), Some(Stage::Answered(Ok(_)))) if ack.node == chosen => return Ok(()),
            _ => {}
        }
    }
    Err(format!("{chosen} has not become primary\n{}", world.describe()))
}
