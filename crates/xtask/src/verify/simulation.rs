//! The simulation part: seeded histories of tables and of groups. It needs no server and runs in parallel with the
//! builds.

use std::thread::{self, JoinHandle};
use std::time::Instant;

use anyhow::{Result, anyhow};

use super::counting::Counting;
use super::{PartOutcome, Tally, program};
use crate::arguments::VerifyArguments;
use crate::extension::plain_cargo;

/// A few seconds' worth.
const HISTORIES: u64 = 10_000;
/// A few minutes' worth.
const LONG_HISTORIES: u64 = 1_000_000;
/// Groups under faults, each for half a minute of simulated time: about a minute's worth.
const FAILOVERS: u64 = 1_500;
/// Half an hour's worth.
const LONG_FAILOVERS: u64 = 100_000;

pub(super) struct Simulation(JoinHandle<Result<PartOutcome>>);

/// `--long` simulates many more histories; `--seed` replays one of each kind.
pub(super) fn start(arguments: &VerifyArguments) -> Simulation {
    let (long, seed) = (arguments.long, arguments.seed);
    Simulation(thread::spawn(move || run(long, seed)))
}

impl Simulation {
    pub(super) fn finish(self) -> Result<PartOutcome> {
        self.0
            .join()
            .map_err(|_| anyhow!("the simulation's thread panicked"))?
    }
}

fn run(long: bool, seed: Option<u64>) -> Result<PartOutcome> {
    let started = Instant::now();
    let mut command = plain_cargo(&["test", "--locked", "--profile", "simulation"]);
    command.args(["--package", "pg_ha_simulation", "--", "--nocapture"]);
    let (histories, failovers) = if long {
        (LONG_HISTORIES, LONG_FAILOVERS)
    } else {
        (HISTORIES, FAILOVERS)
    };
    command
        .env("PG_HA_HISTORIES", histories.to_string())
        .env("PG_HA_FAILOVERS", failovers.to_string());
    let mut note = format!("{histories} histories, {failovers} groups under faults");
    if let Some(seed) = seed {
        command.env("PG_HA_SEED", seed.to_string());
        note = format!("seed {seed}");
    }
    Ok(
        match program::run("simulation", command, Counting::Libtest, long)? {
            PartOutcome::Passed(tally) => {
                let note = format!("{note}; {} s in the background", started.elapsed().as_secs());
                PartOutcome::Passed(Tally { note, ..tally })
            }
            other => other,
        },
    )
}
