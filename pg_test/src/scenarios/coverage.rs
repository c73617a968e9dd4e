//! The default tier's scenario for each subcommand of `pg_ha`. `self_check_list` compares the table with the command's
//! help, and a scenario in it passes only if its subcommands have succeeded.

use anyhow::{Context, Result, ensure};

use crate::harness::subcommands;
use crate::runner::scenario::{Scenario, Stage};

/// Each scenario with its subcommands.
const COVERED: &[(&str, &str)] = &[
    ("command_access_damaged", "init standby allow config doctor"),
    (
        "command_maintenance",
        "witness status restart history events reinit part",
    ),
    (
        "command_one_server",
        "pause resume database tls rotate-password uninstall",
    ),
    ("command_run_plain", "run"),
    ("command_service", "service"),
    ("command_small_sites", "stop promote start rejoin"),
    ("command_up_one", "up"),
    ("command_upgrade_plain", "join diff repair upgrade"),
    ("import_plain", "import"),
    ("in_place_pair", "upgrade"),
    ("router_standalone_logins", "router"),
    ("router_standalone_waiting", "clients"),
    ("shard_commands", "shard restore-point"),
    ("tutorials_failover", "switchover"),
    ("tutorials_restore", "backup restore"),
];

pub(super) fn subcommands_of(scenario: &str) -> Vec<&'static str> {
    let rows = COVERED.iter().filter(|(name, _)| *name == scenario);
    rows.flat_map(|(_, subcommands)| subcommands.split(' ')).collect()
}

pub(super) fn scenario_names() -> impl Iterator<Item = &'static str> {
    COVERED.iter().map(|(name, _)| *name)
}

/// Adds the check to a scenario of the table.
pub(super) fn with_check(scenario: Scenario) -> Scenario {
    if subcommands_of(scenario.name).is_empty() {
        return scenario;
    }
    Scenario {
        run: run_and_check,
        ..scenario
    }
}

fn run_and_check(stage: &Stage) -> Result<()> {
    let declared = super::families()
        .flatten()
        .find(|scenario| scenario.name == stage.name)
        .context("no family has this scenario")?;
    // Those of the thread's earlier scenarios.
    subcommands::take();
    (declared.run)(stage)?;
    let succeeded = subcommands::take();
    for subcommand in subcommands_of(stage.name) {
        ensure!(
            succeeded.contains(subcommand),
            "it must cover \"pg_ha {subcommand}\", but harness::subcommands has recorded only {succeeded:?}"
        );
    }
    Ok(())
}
