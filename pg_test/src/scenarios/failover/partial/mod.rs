//! Failure story: a process hangs, a disk freezes or a link half works. Every member still answers, so nothing is done
//! and nothing is reported, while writes stand still for as long as the fault lasts.
//!
//! This is the fault oracle; see docs/internals/verification.md. A scenario's name says which combination it runs.

mod checks;
mod clients;
mod combination;
mod expectation;
mod fault;
pub(super) mod list_append;
mod members;
mod observer;
mod operation;

use anyhow::{Context, Result};

use self::combination::{Combination, During};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    central("partial_walreceiver_standby_sync"),
    central("partial_startup_standby_late_switchover"),
    central("partial_isolated_primary"),
    central("partial_firewall_primary"),
    // One process stops.
    variant("partial_walreceiver_both"),
    variant("partial_walreceiver_both_strict"),
    variant("partial_walreceiver_standby"),
    variant("partial_walreceiver_other_sync"),
    variant("partial_walreceiver_standby_pair"),
    variant("partial_walsender_standby_sync"),
    variant("partial_walsender_both"),
    variant("partial_startup_standby"),
    variant("partial_startup_both_sync"),
    variant("partial_checkpointer_primary"),
    variant("partial_archiver_primary"),
    variant("partial_postmaster_primary"),
    variant("partial_postmaster_standby_sync"),
    variant("partial_controller_primary"),
    variant("partial_controller_standby_sync"),
    variant("partial_controller_both"),
    variant("partial_controller_witness_pair"),
    variant("partial_router_primary"),
    // A disk hangs or is slow.
    variant("partial_frozen_disk_primary").needs(DISK),
    variant("partial_frozen_disk_standby_sync").needs(DISK),
    variant("partial_frozen_disk_both").needs(DISK),
    variant("partial_frozen_disk_witness_pair").needs(DISK),
    variant("partial_slow_disk_primary").needs(DISK),
    variant("partial_slow_disk_standby_sync").needs(DISK),
    // Packets vanish.
    variant("partial_link_standby_sync"),
    variant("partial_link_standby_pair"),
    variant("partial_link_witness_pair"),
    variant("partial_inbound_primary"),
    variant("partial_outbound_primary_strict"),
    variant("partial_outbound_other"),
    variant("partial_isolated_primary_pair"),
    variant("partial_isolated_standby_strict"),
    variant("partial_no_connects_primary"),
    variant("partial_firewall_primary_sync_pair"),
    variant("partial_firewall_standby_sync"),
    // During a switchover.
    variant("partial_startup_standby_switchover"),
    variant("partial_walreceiver_other_switchover"),
    variant("partial_walreceiver_standby_late_switchover"),
    variant("partial_walsender_other_late_switchover"),
    variant("partial_checkpointer_primary_switchover"),
    variant("partial_archiver_primary_switchover"),
    variant("partial_controller_standby_switchover"),
    variant("partial_router_other_switchover"),
    variant("partial_frozen_disk_other_late_switchover").needs(DISK),
    variant("partial_firewall_standby_late_switchover"),
    variant("partial_no_connects_standby_switchover"),
    // During a restart of the primary.
    variant("partial_walreceiver_other_restart"),
    variant("partial_walsender_standby_restart_sync"),
    variant("partial_archiver_primary_restart"),
    variant("partial_link_standby_restart"),
    variant("partial_no_connects_primary_restart"),
    // While a member is rebuilt.
    variant("partial_pg_basebackup_other_reinit"),
    variant("partial_isolated_primary_reinit"),
    variant("partial_walreceiver_standby_reinit"),
    variant("partial_pg_rewind_other_rewind"),
    variant("partial_controller_primary_rewind"),
    variant("partial_link_other_rewind"),
    // During a backup.
    variant("partial_archiver_primary_backup"),
    variant("partial_isolated_primary_backup"),
    // During a promotion.
    variant("partial_startup_primary_promotion").needs(POINTS),
    variant("partial_controller_primary_promotion").needs(POINTS),
    variant("partial_checkpointer_primary_promotion").needs(POINTS),
    variant("partial_isolated_primary_promotion").needs(POINTS),
    variant("partial_startup_standby_promotion").needs(POINTS),
    // At a second site.
    variant("partial_link_remote_sites"),
    variant("partial_link_remote_switchover_sites"),
    variant("partial_walreceiver_relay_sites"),
    variant("partial_walsender_relay_late_switchover_sites"),
    variant("partial_startup_cascaded_sites"),
    Scenario::new("partial_drawn", STORY, run_drawn)
        .needs(DISK)
        .full_only(),
];

const STORY: &str = "a slow or partial fault stops writes, leaves clients waiting, or goes unreported";
const DISK: &[Need] = &[Need::Root, Need::LoopDevice];
const POINTS: &[Need] = &[Need::Root, Need::InjectionPoints];

/// A combination for the default tier.
const fn central(name: &'static str) -> Scenario {
    Scenario::new(name, STORY, run_named).needs(&[Need::Root])
}

const fn variant(name: &'static str) -> Scenario {
    central(name).full_only()
}

fn run_named(stage: &Stage) -> Result<()> {
    let combination = Combination::named(stage.name).context("no valid combination has this name")?;
    checks::run(stage, combination)
}

/// The seed picks from the whole product.
fn run_drawn(stage: &Stage) -> Result<()> {
    let mut all = Combination::all();
    if !stage.install.has_injection_points() {
        all.retain(|combination| combination.during != During::Promotion);
    }
    stage.shuffle(&mut all);
    for combination in all.into_iter().take(stage.repetitions(1, 12)) {
        checks::run(stage, combination).with_context(|| combination.name())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_combination_has_a_name_of_its_own() {
        let all = Combination::all();
        let names: BTreeSet<String> = all.iter().map(|combination| combination.name()).collect();
        assert_eq!(names.len(), all.len());
    }

    #[test]
    fn the_scenarios_are_valid_and_cover_every_entry_of_the_lists() {
        let mut listed = Vec::new();
        for scenario in SCENARIOS
            .iter()
            .filter(|scenario| scenario.name != "partial_drawn")
        {
            let combination = Combination::named(scenario.name).expect(scenario.name);
            let needs = |need| scenario.needs.contains(&need);
            assert_eq!(
                needs(Need::LoopDevice),
                combination.has_disk_fault(),
                "{}",
                scenario.name
            );
            let is_promotion = combination.during == During::Promotion;
            assert_eq!(needs(Need::InjectionPoints), is_promotion, "{}", scenario.name);
            listed.push(combination);
        }
        assert!(listed.len() >= 60);
        let words = |combinations: &[Combination]| -> BTreeSet<&str> {
            let of = |c: &Combination| {
                [
                    c.fault.word(),
                    c.place.word(),
                    c.during.word(),
                    c.policy.word(),
                    c.layout.word(),
                ]
            };
            combinations.iter().flat_map(of).collect()
        };
        assert_eq!(words(&listed), words(&Combination::all()));
    }
}
