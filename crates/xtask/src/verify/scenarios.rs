//! The parts with scenarios: chooses those that are due, and has `pg_ha_test` run them against a private copy of the
//! server. The runner appends their results to the results file itself.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use devkit::console::{self, Step};
use devkit::server::{Major, Prefix, Server};
use devkit::{extension, layout, process};
use serde::Deserialize;
use testkit::cleanup;
use testkit::results::{Test, Verdict};

use super::run::{Run, whole};
use super::{PartOutcome, needs, program, subjects};

/// Which scenarios to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection<'a> {
    Smoke,
    Default,
    FirstOfEachFamily,
    All,
    /// All that need no other software than the server.
    Repeatable,
    Containers,
    /// The smoke tests, one failover, and those with a peer on another processor.
    Emulated,
    /// A list with commas. Each item is a scenario, or else a prefix.
    Named(&'a str),
    /// Those of these subjects, in all tiers.
    OfSubjects(&'a [String]),
}

/// A line of `pg_ha_test list --json`.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Scenario {
    name: String,
    /// Its source file, which decides on its subjects.
    file: String,
    tier: String,
    /// The first of its family.
    brief: bool,
    pub(super) needs: Vec<String>,
}

impl Selection<'_> {
    fn apply(self, mut all: Vec<Scenario>) -> Vec<Scenario> {
        let known: Vec<String> = all.iter().map(|scenario| scenario.name.clone()).collect();
        all.retain(|scenario| {
            let tier = scenario.tier.as_str();
            let is_in_full = ["smoke", "default", "full"].contains(&tier);
            match self {
                Selection::Smoke => tier == "smoke",
                Selection::Default => ["smoke", "default"].contains(&tier),
                Selection::FirstOfEachFamily => scenario.brief,
                Selection::All => is_in_full,
                Selection::Repeatable => {
                    is_in_full && scenario.needs.iter().all(|need| needs::is_basic(need))
                }
                Selection::Containers => tier == "containers",
                Selection::Emulated => {
                    tier == "smoke"
                        || scenario.name == "group_failover_once"
                        || scenario.needs.iter().any(|need| need == "OtherProcessor")
                }
                Selection::OfSubjects(names) => names.iter().any(|name| match name.as_str() {
                    subjects::CORE => ["smoke", "default"].contains(&tier),
                    name => tier != "named" && subjects::of_file(&scenario.file).contains(name),
                }),
                Selection::Named(list) => list.split(',').any(|item| {
                    let is_prefix = !known.iter().any(|name| name == item);
                    scenario.name == item || is_prefix && scenario.name.starts_with(item)
                }),
            }
        });
        all
    }
}

/// The server that scenarios run against.
pub(super) struct Testbed {
    /// Its programs, as the runner sees them.
    pub(super) bin: PathBuf,
    /// A command that prepares the runner's surroundings, and then executes its further arguments.
    pub(super) wrapper: Option<Command>,
}

impl From<Prefix> for Testbed {
    fn from(prefix: Prefix) -> Self {
        Self {
            bin: prefix.bin,
            wrapper: None,
        }
    }
}

pub(super) type Installer<'a> = &'a dyn Fn(&Server) -> Result<Testbed>;

/// Scenarios that one process of the runner gets.
struct Batch<'a> {
    part: &'a Test,
    scenarios: Vec<Scenario>,
    seed: u64,
    time: Option<Duration>,
}

impl Run {
    pub(super) fn scenarios(&self, major: Major, part: &str, selection: Selection<'_>) {
        let has_points = self.profile(major).has_injection_points();
        self.scenarios_on(major, part, selection, has_points, &|server| {
            self.installed(server).map(Testbed::from)
        });
    }

    /// Runs the selected scenarios that are due. `install` is called only if there is one.
    pub(super) fn scenarios_on(
        &self,
        major: Major,
        part: &str,
        selection: Selection<'_>,
        has_injection_points: bool,
        install: Installer<'_>,
    ) {
        if !self.includes(part) {
            return;
        }
        let part = whole(part, Some(major));
        // Until they are listed, the scenarios count as one test that has not run.
        self.progress.plan(&part);
        self.guarded(major, &part, |server| {
            let chosen = chosen(server, selection, has_injection_points)?;
            let tests: Vec<Test> = chosen.iter().map(|scenario| test_of(&part, scenario)).collect();
            self.progress.refine(&part, &tests);
            self.run_due(server, &part, chosen, install)
        });
    }

    /// Runs the scenarios of this part that have failed in this run.
    pub(super) fn repeat_failures(&self, major: Major, part: &Test) {
        let tried = self.progress.tried(part);
        self.progress.refine(part, &tried);
        let has_failed = |test: &Test| matches!(self.progress.verdict(test), Some((Verdict::Failed, _)));
        if tried.iter().any(has_failed) {
            self.guarded(major, part, |server| {
                let mut failed = list()?;
                failed.retain(|scenario| has_failed(&test_of(part, scenario)));
                self.run_due(server, part, failed, &|server| {
                    self.installed(server).map(Testbed::from)
                })
            });
        }
    }

    /// One round of `--long`: as many scenarios as fit into the time. False if none could run.
    pub(super) fn round(
        &self,
        major: Major,
        part: &Test,
        selection: Selection<'_>,
        seed: u64,
        time: Duration,
    ) -> bool {
        let ran = self.guarded(major, part, |server| {
            let batch = Batch {
                part,
                scenarios: chosen(server, selection, self.profile(major).has_injection_points())?,
                seed,
                time: Some(time),
            };
            self.run_batch(server, &batch, &|server| {
                self.installed(server).map(Testbed::from)
            })
        });
        let tried = self.progress.tried(part);
        tried.iter().for_each(|test| self.progress.plan(test));
        let is_skipped = |test| matches!(self.progress.verdict(test), Some((Verdict::Skipped, _)));
        ran && !tried.iter().all(is_skipped)
    }

    /// Does `work` with the server. If either fails, that is recorded as a result of the part as a whole.
    fn guarded(&self, major: Major, part: &Test, work: impl FnOnce(&Server) -> Result<()>) -> bool {
        // Listing the scenarios would take a first build, for which the time is up.
        if self.progress.is_time_up() && !extension::runner().exists() {
            return false;
        }
        let outcome: Result<PartOutcome> = match self.server(major).map(|server| work(&server)) {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => Err(error),
            Err(error) => self.without_server(major, error),
        };
        self.attempt(part.clone(), self.progress.seed, || outcome);
        false
    }

    fn run_due(
        &self,
        server: &Server,
        part: &Test,
        chosen: Vec<Scenario>,
        install: Installer<'_>,
    ) -> Result<()> {
        let mut by_seed: BTreeMap<u64, Vec<Scenario>> = BTreeMap::new();
        for scenario in chosen {
            if let Some(seed) = self.progress.due(&test_of(part, &scenario)) {
                by_seed.entry(seed).or_default().push(scenario);
            }
        }
        for (seed, scenarios) in by_seed {
            let batch = Batch {
                part,
                scenarios,
                seed,
                time: None,
            };
            if !self.progress.is_time_up() {
                self.run_batch(server, &batch, install)?;
            }
        }
        Ok(())
    }

    fn run_batch(&self, server: &Server, batch: &Batch<'_>, install: Installer<'_>) -> Result<()> {
        let mut command = pg_ha_test("run")?;
        let needs = needs::of(&batch.scenarios);
        // Before the server is copied, since a package may add to it.
        needs::install(&needs, server);
        let mut wrapper = None;
        if batch
            .scenarios
            .iter()
            .any(|scenario| scenario.tier != "containers")
        {
            let testbed = install(server)?;
            command.env("PG_HA_INSTALL", testbed.bin);
            wrapper = testbed.wrapper;
        }
        needs::provide(self, &needs, server, &mut command)?;
        let (part, progress) = (batch.part, &self.progress);
        command.args(["--part", &part.part, "--commit", &progress.commit]);
        command.args([
            format!("--major={}", server.major),
            format!("--seed={}", batch.seed),
        ]);
        if let Some(file) = &progress.file {
            command.arg("--results").arg(&file.0);
        }
        if let Some(time) = batch.time.into_iter().chain(progress.time_left()).min() {
            command.arg(format!("--for={}", time.as_secs()));
        }
        command.args(self.arguments.jobs.map(|jobs| format!("--jobs={jobs}")));
        command.args(self.arguments.long.then_some("--long"));
        command.args(
            batch
                .scenarios
                .iter()
                .map(|scenario| format!("--only={}", scenario.name)),
        );
        if let Some(wrapper) = wrapper {
            command = process::wrapped(wrapper, &command);
        }

        let name = format!("{}-pg{}", part.part.replace(' ', "-"), server.major);
        // The log of a run is kept through its slices, with the output of both attempts at a scenario.
        let log = if progress.tried(part).is_empty() {
            extension::log(&name)?
        } else {
            extension::continued_log(&name)?
        };
        let (started, mut step) = (Instant::now(), Step::begin(&name));
        let mut has_ended = false;
        process::logged(command, &log, program::TIMEOUT, &mut |line| {
            if let Some(line) = line {
                has_ended |= line.starts_with("scenarios: ");
                console::say_above_progress(&format!("    {line}"));
            }
            step.progress("");
        })?;
        step.erase();
        self.add_time(part, started);
        progress.reload();
        ensure!(
            has_ended || cleanup::interrupted(),
            "the scenario runner did not get to its end:\n{}",
            process::tail(&log, 10)
        );
        Ok(())
    }
}

fn test_of(part: &Test, scenario: &Scenario) -> Test {
    Test {
        name: scenario.name.clone(),
        ..part.clone()
    }
}

/// The selected scenarios, without those that have nothing to test on this server or build. A scenario that is asked
/// for by name stays, and says what it lacks.
fn chosen(server: &Server, selection: Selection<'_>, has_injection_points: bool) -> Result<Vec<Scenario>> {
    let mut chosen = selection.apply(list()?);
    let applies = |need: &String| match need.as_str() {
        "InjectionPoints" => has_injection_points,
        "OtherProcessor" => selection == Selection::Emulated,
        "Suites" => server.is_packaged() || testkit::given_suites().is_some(),
        "From15To17" | "From15To18" => server.major.number() == 15,
        need => server.is_packaged() || !needs::is_of_host_packages(need),
    };
    chosen.retain(|scenario| {
        selection == Selection::Named(&scenario.name) || scenario.needs.iter().all(applies)
    });
    Ok(chosen)
}

/// Fails unless each item of `--only` selects a scenario.
pub(super) fn require_named(items: &str) -> Result<()> {
    let all = list()?;
    for name in items.split(',') {
        ensure!(
            !name.is_empty() && all.iter().any(|scenario| scenario.name.starts_with(name)),
            "{name:?} is no regression file, and no scenario's name begins with it; target/debug/pg_ha_test list names them"
        );
    }
    Ok(())
}

fn list() -> Result<Vec<Scenario>> {
    let lines = process::trimmed_output(pg_ha_test("list")?.arg("--json"))?;
    Ok(lines
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<_, _>>()?)
}

/// The runner's program, or why it could not be built.
static RUNNER: OnceLock<Result<PathBuf, String>> = OnceLock::new();

/// A command of the runner, which is built when it is first needed.
pub(super) fn pg_ha_test(command: &str) -> Result<Command> {
    let path = RUNNER.get_or_init(|| extension::build_runner().map_err(|error| format!("{error:#}")));
    let mut runner = Command::new(path.as_ref().map_err(|why| anyhow!("{why}"))?);
    runner.arg(command).current_dir(layout::repository());
    Ok(runner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(selection: Selection<'_>) -> String {
        let scenario = |name: &str, tier: &str, need: &str| Scenario {
            name: name.to_owned(),
            file: format!(
                "pg_test/src/scenarios/{}/mod.rs",
                if need == "Root" { "ddl" } else { "router" }
            ),
            tier: tier.to_owned(),
            brief: name == "types",
            needs: vec![need.to_owned()],
        };
        let all = vec![
            scenario("types", "smoke", "Root"),
            scenario("types_all", "default", "Root"),
            scenario("wagtail", "full", "Python"),
            scenario("image", "containers", "Image"),
            scenario("drawn", "named", "Root"),
        ];
        let names: Vec<String> = selection
            .apply(all)
            .into_iter()
            .map(|scenario| scenario.name)
            .collect();
        names.join(" ")
    }

    #[test]
    fn each_tier_contains_the_one_before() {
        assert_eq!(selected(Selection::Smoke), "types");
        assert_eq!(selected(Selection::Default), "types types_all");
        assert_eq!(selected(Selection::All), "types types_all wagtail");
        assert_eq!(selected(Selection::Repeatable), "types types_all");
        assert_eq!(selected(Selection::Containers), "image");
    }

    #[test]
    fn a_subject_has_the_scenarios_of_its_files_in_all_tiers() {
        let of = |name: &str| selected(Selection::OfSubjects(&[name.to_owned()]));
        assert_eq!(of("ddl"), "types types_all");
        assert_eq!(of("router"), "wagtail image");
        assert_eq!(of("core"), selected(Selection::Default));
    }

    #[test]
    fn a_full_name_selects_only_that_scenario() {
        assert_eq!(selected(Selection::Named("typ")), "types types_all");
        assert_eq!(selected(Selection::Named("types")), "types");
        assert_eq!(selected(Selection::Named("types,ima")), "types image");
        assert_eq!(selected(Selection::Named("drawn")), "drawn");
    }
}
