//! `cargo verify`: everything that checks the project, part by part, each timed, with a table at the end.

mod containers;
mod counting;
pub(crate) mod debian;
mod house_rules;
mod imports;
mod packages;
mod parts;
mod pgrx_package;
mod program;
mod regress;
pub(crate) mod release;
mod report;
mod scenarios;
mod simulation;
mod source_text;
mod upgrades;

use crate::arguments::{RegressArguments, VerifyArguments};
use crate::extension::Profile;
use crate::server::{self, Major};
use parts::Run;
use scenarios::Selection;

/// The results of a part: test counts, and a note for the table.
#[derive(Debug, Default, Clone)]
pub(crate) struct Tally {
    pub(crate) passed: usize,
    pub(crate) failed: usize,
    /// Tests that could not run, each with its reason.
    pub(crate) skipped: Vec<String>,
    /// Tests that failed: the name, and in a few lines why.
    pub(crate) failures: Vec<String>,
    pub(crate) note: String,
}

/// How a part ended.
pub(crate) enum PartOutcome {
    Passed(Tally),
    /// With everything a person needs to see.
    Failed(Tally, String),
    /// Could not run, and that is a failure.
    Impossible(String),
    /// Could not run, and that is accepted: an archive that moves, an option that was given.
    Skipped(String),
}

/// How much a run checks. Each tier contains the tiers before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tier {
    Quick,
    Default,
    Full,
}

impl Tier {
    fn of(arguments: &VerifyArguments) -> Self {
        if arguments.full || arguments.long {
            Tier::Full
        } else if arguments.quick {
            Tier::Quick
        } else {
            Tier::Default
        }
    }
}

/// The checks that run on one server version, in addition to the build.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct VersionPlan {
    major: Major,
    lints: bool,
    regression: bool,
    scenarios: Selection<'static>,
}

/// The versions of a run, the main one first.
fn plan(arguments: &VerifyArguments) -> Vec<VersionPlan> {
    let tier = Tier::of(arguments);
    let main = VersionPlan {
        major: arguments.build.pg.unwrap_or(Major::FULL),
        lints: true,
        regression: true,
        scenarios: match tier {
            Tier::Quick => Selection::Smoke,
            Tier::Default => Selection::Default,
            Tier::Full => Selection::All,
        },
    };
    let mut versions = vec![main];
    if arguments.build.pg.is_some() || tier == Tier::Quick {
        return versions;
    }
    versions.push(VersionPlan {
        major: Major::SECOND,
        lints: tier == Tier::Full,
        regression: true,
        scenarios: match tier {
            Tier::Full if arguments.long => Selection::All,
            Tier::Full => Selection::FirstOfEachFamily,
            _ => Selection::Smoke,
        },
    });
    if tier == Tier::Full {
        versions.extend(
            Major::all()
                .filter(|major| major.optional())
                .map(|major| VersionPlan {
                    major,
                    lints: false,
                    regression: false,
                    scenarios: Selection::Named("walkthrough"),
                }),
        );
    }
    versions
}

/// The profile of a version's build. Optimising pays only on a version that runs all scenarios.
fn profile(arguments: &VerifyArguments, major: Major) -> Profile {
    let runs_all = |version: &VersionPlan| version.major == major && version.scenarios == Selection::All;
    match arguments.build.profile() {
        Profile::Test if plan(arguments).iter().any(runs_all) => Profile::Scenarios,
        chosen => chosen,
    }
}

pub(crate) fn run(arguments: &VerifyArguments) -> bool {
    let mut run = Run::new(arguments.clone());
    if arguments.containers {
        let major = arguments.build.pg.unwrap_or(Major::FULL);
        run.server_part("containers", major, Run::containers);
        return run.finish();
    }
    if let Some(name) = &arguments.only {
        // A replay: one scenario or one regression file, on one version.
        let major = arguments.build.pg.unwrap_or(Major::FULL);
        if regress::exists(name) {
            run.server_part("regression", major, Run::regression);
        } else {
            run.server_part("scenarios", major, |run, major| {
                run.scenarios(major, Selection::Named(name))
            });
        }
        return run.finish();
    }
    let tier = Tier::of(arguments);
    let versions = plan(arguments);
    run.part("format", Run::format);
    run.part("rules", Run::rules);
    if tier == Tier::Full {
        run.part("dependencies", Run::dependencies);
    }

    // Most of a first build of pgrx uses one core. Downloads and the simulation, which has its own build directory,
    // use the other one meanwhile.
    if arguments.parts.is_none() {
        run.fetch_in_background(&versions.iter().map(|version| version.major).collect::<Vec<_>>());
    }
    let simulation = (tier > Tier::Quick && run.includes("simulation")).then(|| simulation::start(arguments));

    // The fast checks of all versions come before any scenario, so that a failure shows early.
    for (index, version) in versions.iter().enumerate() {
        run.server_part("build", version.major, Run::build);
        if version.lints {
            run.server_part("lints", version.major, Run::lints);
        }
        if version.regression {
            run.server_part("regression", version.major, Run::regression);
        }
        if index == 0 {
            if tier > Tier::Quick {
                run.server_part("docs", version.major, Run::docs);
            }
            run.part("pure", Run::pure_except_simulation);
        }
    }
    if tier > Tier::Quick {
        run.part("site", Run::site);
        run.part("harness", Run::harness);
    }
    if let Some(simulation) = simulation {
        run.part("simulation", |_| simulation.finish());
    }
    for version in &versions {
        let name = match version.scenarios {
            Selection::Named(name) => name,
            _ => "scenarios",
        };
        run.server_part(name, version.major, |run, major| {
            run.scenarios(major, version.scenarios)
        });
    }
    if tier == Tier::Full {
        run.server_part("package", arguments.build.pg.unwrap_or(Major::FULL), Run::package);
    }
    run.finish()
}

/// `cargo pure`.
pub(crate) fn pure_alone() -> bool {
    let mut run = Run::new(VerifyArguments::default());
    run.part("pure", Run::pure);
    run.finish()
}

/// `cargo xtask rules`.
pub(crate) fn rules_alone() -> bool {
    let mut run = Run::new(VerifyArguments::default());
    run.part("rules", Run::rules);
    run.finish()
}

/// `cargo xtask regress`.
pub(crate) fn regress_alone(arguments: RegressArguments) -> bool {
    let RegressArguments { build, only, accept } = arguments;
    let mut run = Run::new(VerifyArguments {
        build,
        only,
        accept,
        ..VerifyArguments::default()
    });
    run.server_part("regression", server::chosen(build.pg), Run::regression);
    run.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(change: impl FnOnce(&mut VerifyArguments)) -> Vec<(u16, Selection<'static>)> {
        let mut arguments = VerifyArguments::default();
        change(&mut arguments);
        plan(&arguments)
            .iter()
            .map(|version| (version.major.number(), version.scenarios))
            .collect()
    }

    #[test]
    fn only_versions_that_run_all_scenarios_are_optimised() {
        let mut arguments = VerifyArguments::default();
        let profiles =
            |arguments: &VerifyArguments| [Major::FULL, Major::SECOND].map(|major| profile(arguments, major));
        assert_eq!(profiles(&arguments), [Profile::Test; 2]);
        arguments.full = true;
        assert_eq!(profiles(&arguments), [Profile::Scenarios, Profile::Test]);
        arguments.long = true;
        assert_eq!(profiles(&arguments), [Profile::Scenarios; 2]);
    }

    #[test]
    fn tiers_choose_versions_and_scenarios() {
        use Selection::{All, Default, FirstOfEachFamily, Named, Smoke};
        let walkthrough = Named("walkthrough");
        assert_eq!(planned(|a| a.quick = true), [(15, Smoke)]);
        assert_eq!(planned(|_| {}), [(15, Default), (17, Smoke)]);
        assert_eq!(
            planned(|a| a.full = true),
            [
                (15, All),
                (17, FirstOfEachFamily),
                (16, walkthrough),
                (18, walkthrough)
            ]
        );
        assert_eq!(
            planned(|a| a.long = true),
            [(15, All), (17, All), (16, walkthrough), (18, walkthrough)]
        );
        assert_eq!(
            planned(|a| (a.full, a.build.pg) = (true, Some(Major::SECOND))),
            [(17, All)]
        );
    }
}
