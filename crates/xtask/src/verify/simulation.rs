//! The simulation part: seeded histories of tables and of groups. It needs no server.

use anyhow::Result;
use devkit::extension::plain_cargo;
use testkit::results::{Test, Verdict};

use super::counting::Counting;
use super::plan::Tier;
use super::run::{Run, whole};
use super::{PartOutcome, Tally, program};

/// A few seconds' worth.
const HISTORIES: u64 = 10_000;
/// Groups under faults, each for half a minute of simulated time: a few minutes' worth.
const FAILOVERS: u64 = 1_500;
/// The number of groups under faults in the default tier.
const FIRST_FAILOVERS: u64 = 100;
/// Groups with one lasting fault: in all, and in the default tier.
const PARTIAL_FAULTS: u64 = 5_000;
const FIRST_PARTIAL_FAULTS: u64 = 200;
/// Groups on two sites: in all, and in the default tier.
const TWO_SITES: u64 = 600;
const FIRST_TWO_SITES: u64 = 50;
/// Faults at each step of an operation: in all, and in the default tier.
const STEP_FAULTS: u64 = 12;
const FIRST_STEP_FAULTS: u64 = 1;

/// The part of `--long`, in which a seed stands for a range of histories that no other run has.
const NEW_HISTORIES: &str = "long simulation";
/// The tests whose histories depend on the seeds.
const SEEDED_TESTS: [&str; 7] = [
    "all_nodes_converge",
    "a_newcomer_converges",
    "groups_keep_their_promises",
    "groups_go_on",
    "two_sites_keep",
    "slots_survive",
    "a_fault_at_each_step",
];

/// Which histories are simulated.
#[derive(Clone, Copy)]
enum Seeds {
    /// The first ones, and the searches that show that broken rules are noticed.
    Fixed,
    /// Fewer of the first ones, and no searches.
    First,
    Replay(u64),
    From(u64),
}

impl Run {
    /// With `--parts`, `--seed` replays one history of each kind.
    pub(super) fn simulation(&self) {
        let (name, seeds) = match self.arguments.seed.filter(|_| self.arguments.parts.is_some()) {
            Some(seed) => (format!("seed {seed}"), Seeds::Replay(seed)),
            None if Tier::of(&self.arguments) == Tier::Full => ("with broken rules".to_owned(), Seeds::Fixed),
            None => (String::new(), Seeds::First),
        };
        let test = Test {
            name,
            ..whole("simulation", None)
        };
        self.part(test, |_| simulate(seeds));
    }

    /// One round of `--long`. True if it has passed.
    pub(super) fn new_histories(&self, seed: u64) -> bool {
        let test = Test {
            name: format!("seed {seed}"),
            ..whole(NEW_HISTORIES, None)
        };
        self.attempt(test.clone(), seed, || {
            simulate(Seeds::From(seed.saturating_mul(HISTORIES)))
        });
        matches!(
            self.progress.verdict(&test),
            Some((Verdict::Passed | Verdict::Flaky, _))
        )
    }

    /// Repeats the rounds of this run that have failed.
    pub(super) fn repeat_new_histories(&self) {
        for test in self.progress.tried(&whole(NEW_HISTORIES, None)) {
            self.progress.plan(&test);
            if let Some(seed) = self.progress.due(&test) {
                self.new_histories(seed);
            }
        }
    }
}

fn simulate(seeds: Seeds) -> Result<PartOutcome> {
    let (failovers, partial, two_sites, step_faults) = match seeds {
        Seeds::First => (
            FIRST_FAILOVERS,
            FIRST_PARTIAL_FAULTS,
            FIRST_TWO_SITES,
            FIRST_STEP_FAULTS,
        ),
        _ => (FAILOVERS, PARTIAL_FAULTS, TWO_SITES, STEP_FAULTS),
    };
    let mut command = plain_cargo(&["test", "--locked", "--profile", "simulation"]);
    command
        .args(["--package", "pg_ha_simulation", "--", "--nocapture"])
        .env("PG_HA_HISTORIES", HISTORIES.to_string())
        .env("PG_HA_FAILOVERS", failovers.to_string())
        .env("PG_HA_SLOTS", failovers.to_string())
        .env("PG_HA_PARTIAL_FAULTS", partial.to_string())
        .env("PG_HA_TWO_SITES", two_sites.to_string())
        .env("PG_HA_STEP_FAULTS", step_faults.to_string());
    let mut note = format!(
        "{HISTORIES} histories, {failovers} groups under faults, {partial} with a lasting fault, {two_sites} on two sites"
    );
    match seeds {
        Seeds::Fixed => &mut command,
        Seeds::First => command.args(["--skip", "broken_rules_are_found_out"]),
        Seeds::From(first) => command
            .args(SEEDED_TESTS)
            .env("PG_HA_FIRST_SEED", first.to_string()),
        Seeds::Replay(seed) => {
            note.clear();
            command.args(SEEDED_TESTS).env("PG_HA_SEED", seed.to_string())
        }
    };
    Ok(match program::run("simulation", command, Counting::Libtest)? {
        PartOutcome::Passed(tally) => PartOutcome::Passed(Tally { note, ..tally }),
        // A history is deterministic, and its checks are about lost and diverging rows.
        PartOutcome::Failed(tally, text) => {
            let wrong_rows = tally.failed > 0;
            PartOutcome::Failed(Tally { wrong_rows, ..tally }, text)
        }
        skipped => skipped,
    })
}
