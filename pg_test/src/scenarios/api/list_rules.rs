//! Failure story: a subcommand breaks and `cargo verify` passes, because only `--full` runs it.
//!
//! These rules for the list of scenarios are no unit tests: one that reads the list has all scenarios compiled again.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use testkit::account::OTHER_USER;
use testkit::command::run;

use crate::runner::scenario::{Need, Scenario, Stage, Tier};
use crate::scenarios::{SUBJECTS, all, coverage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "self_check_list",
    "the default tier runs no scenario for a subcommand, or runs the command only as postgres; two scenarios share a name",
    rules,
)
.smoke()];

/// Root on Debian has these, so `cargo verify` neither skips such a scenario there nor leaves it out.
const ALWAYS_MET: [Need; 3] = [Need::Root, Need::Compiler, Need::Debian];

fn rules(stage: &Stage) -> Result<()> {
    let mut scenarios = all();
    let mut names = BTreeSet::new();
    for scenario in &scenarios {
        ensure!(names.insert(scenario.name), "{} is listed twice", scenario.name);
    }
    let declared: usize = SUBJECTS.concat().iter().map(|family| family.len()).sum();
    ensure!(scenarios.len() == declared, "a family is never started");
    scenarios.retain(|scenario| Tier::Default.contains(scenario.tier));
    for scenario in &scenarios {
        let is_at_a_shell = scenario.name.starts_with("tutorials_") || scenario.name.starts_with("command_");
        ensure!(
            !is_at_a_shell || scenario.user == Some(OTHER_USER),
            "{} does not run as {OTHER_USER}",
            scenario.name
        );
    }
    each_subcommand_is_covered(stage, &scenarios)
}

fn each_subcommand_is_covered(stage: &Stage, default_tier: &[Scenario]) -> Result<()> {
    let help = run(stage.install.command("pg_ha", None).arg("--help"))?;
    let subcommands = subcommands_in(&help);
    let mut covered = BTreeSet::new();
    for name in coverage::scenario_names() {
        let scenario = default_tier.iter().find(|scenario| scenario.name == name);
        let scenario = scenario.with_context(|| format!("{name} is not in the default tier"))?;
        ensure!(
            scenario.needs.iter().all(|need| ALWAYS_MET.contains(need)),
            "{name} may have no other needs than {ALWAYS_MET:?}"
        );
        covered.extend(coverage::subcommands_of(name));
    }
    ensure!(
        covered.is_subset(&subcommands),
        "pg_ha --help does not list {:?}",
        covered.difference(&subcommands).collect::<Vec<_>>()
    );
    ensure!(
        subcommands.is_subset(&covered),
        "the default tier has no scenario for {:?}; add a short one, and list it in scenarios/coverage.rs",
        subcommands.difference(&covered).collect::<Vec<_>>()
    );
    Ok(())
}

/// The overview lists each subcommand before its options, indented by two spaces. `help` is clap's own.
fn subcommands_in(help: &str) -> BTreeSet<&str> {
    help.lines()
        .take_while(|line| *line != "Options:")
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .filter(|name| !name.is_empty() && *name != "help")
        .collect()
}
