//! `cargo verify`: everything that checks the project, part by part, each timed, with a table at the end.

mod counting;
pub(crate) mod debian;
mod emulated;
mod house_rules;
mod imports;
mod needs;
mod packages;
mod parts;
mod pgdg;
mod pgrx_package;
mod plan;
mod private_state;
mod program;
mod progress;
mod regress;
pub(crate) mod release;
mod release_numbers;
mod report;
mod run;
mod scenarios;
mod search_paths;
mod shipped;
mod simulation;
mod source_text;
mod spread_types;
pub(crate) mod subjects;
mod upgrades;

use std::hash::{BuildHasher, RandomState};
use std::process::ExitCode;
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use anyhow::Result;
use devkit::{extension, process};

use crate::arguments::{RegressArguments, VerifyArguments};
use plan::Tier;
use progress::Progress;
use run::{Run, whole};
use scenarios::Selection;

/// How long `--long` goes on without `--for`.
const LONG_RUN: Duration = Duration::from_secs(3600);
/// After this time a round of `--long` starts no more scenarios, and the next one draws a new seed.
const LONG_ROUND: Duration = Duration::from_secs(20 * 60);

/// The results of a part: test counts, and a note for its line.
#[derive(Debug, Default, Clone)]
pub(crate) struct Tally {
    pub(crate) passed: usize,
    pub(crate) failed: usize,
    /// The names of the tests that failed.
    pub(crate) failures: Vec<String>,
    /// Whether a failure shows a lost row or a divergence.
    pub(crate) wrong_rows: bool,
    pub(crate) note: String,
}

/// How a part ended.
pub(crate) enum PartOutcome {
    Passed(Tally),
    /// With everything a person needs to see.
    Failed(Tally, String),
    /// With what it lacks.
    Skipped(String),
}

pub(crate) fn run(given: &VerifyArguments) -> Result<ExitCode> {
    // First, so that a mistyped name starts no run that --resume would take up.
    if let Some(name) = given.only.as_deref().filter(|name| !regress::exists(name)) {
        scenarios::require_named(name)?;
    }
    let mut given = given.clone();
    if given.changed {
        given.subject = subjects::changed()?;
        if given.subject.is_empty() {
            say!("No file of a subject differs from main.");
            return Ok(ExitCode::SUCCESS);
        }
        say!("These subjects differ from main: {}", given.subject.join(", "));
    }
    let progress = Progress::open(&given)?;
    if given.resume || given.failed {
        say!("Going on with: cargo verify {}", progress.options.join(" "));
    }
    let mut run = Run::new(given.with_selection(&progress.options)?, progress)?;
    run.has_scenarios = run.includes("scenarios");
    let (arguments, only) = (&run.arguments, run.arguments.only.as_deref());
    let selection = |otherwise| only.map_or(otherwise, Selection::Named);
    if arguments.containers {
        run.scenarios(run.main(), "containers", selection(Selection::Containers));
    } else if let Some(directory) = &arguments.packages {
        run.shipped(directory.as_deref(), selection(Selection::Smoke));
    } else if arguments.rpm.is_some() {
        run.rpm_alone(selection(Selection::Smoke));
    } else if let Some(directory) = &arguments.arm64 {
        run.emulated(directory.as_deref(), selection(Selection::Emulated));
    } else if arguments.long {
        long(&run, selection(Selection::Repeatable));
    } else if only.is_some_and(regress::exists) {
        run.regression(run.main());
    } else if let Some(name) = only {
        run.scenarios(run.main(), "scenarios", Selection::Named(name));
    } else if !arguments.subject.is_empty() {
        of_subjects(&run, &arguments.subject);
    } else {
        tier(&run)?;
    }
    run.finish()
}

fn tier(run: &Run) -> Result<()> {
    let (tier, main) = (Tier::of(&run.arguments), run.main());
    let versions = plan::versions(&run.arguments, main);
    if run.has_scenarios {
        if !process::is_root() {
            say!(
                "You are not root. The scenarios that need it are skipped, and listed at the end: those that cut \
                 networks, fill or hang disks, or install packages."
            );
        }
        extension::fetch_crates_in_background();
        // All questions come first. What is declined, a part reports when it needs it.
        let _declined = needs::install_for_tier(run, tier, &versions);
        // Without it nearly every part would fail, each with the same message.
        run.server(main)?;
    }
    // With --parts, its list decides.
    let has = |smallest: Tier| tier >= smallest || run.arguments.parts.is_some();
    let linted = || {
        versions
            .iter()
            .filter(|version| version.lints)
            .map(|version| version.major)
    };
    thread::scope(|scope| {
        in_background(scope, run, || {
            run.format();
            run.rules();
            for major in linted()
                .skip(1)
                .filter(|major| run.is_due(&whole("lints", Some(*major))))
            {
                // The download overlaps the build. Its failure is reported by the part.
                let _fetched = run.server(major);
            }
            if has(Tier::Default) {
                run.simulation();
            }
        });
        run.build(main);
        in_background(scope, run, || {
            // The unit tests are last, because their build can use all cores.
            linted().for_each(|major| run.lints(major));
            run.pure(false);
        });
        if has(Tier::Default) {
            run.docs(main);
        }
        if has(Tier::Full) {
            run.dependencies();
            run.workflows();
            run.site();
        }
        for version in &versions {
            run.build(version.major);
            run.regression(version.major);
            run.scenarios(version.major, "scenarios", version.scenarios);
        }
    });
    if has(Tier::Full) {
        run.rpm(Selection::Smoke);
        run.pgrx_package(main);
        run.shipped(None, Selection::Smoke);
        run.budgets(main);
    }
    Ok(())
}

/// The checks that take seconds, and all tests of these subjects.
fn of_subjects(run: &Run, names: &[String]) {
    let main = run.main();
    run.format();
    run.rules();
    run.build(main);
    run.docs(main);
    run.regression(main);
    if subjects::reach(names, "crates/") {
        run.pure(false);
    }
    if subjects::reach(names, "crates/simulation/") {
        run.simulation();
    }
    run.scenarios(main, "scenarios", Selection::OfSubjects(names));
}

/// Does work for cargo alone in the processor time that builds and servers leave over. With `--for` it is done at once,
/// because it would otherwise go on long after the time is up.
fn in_background<'scope>(scope: &'scope Scope<'scope, '_>, run: &Run, work: impl FnOnce() + Send + 'scope) {
    match run.progress.time_left() {
        None => drop(scope.spawn(work)),
        Some(_) => work(),
    }
}

/// Repeats earlier failures, then runs rounds with new seeds until the time is over.
fn long(run: &Run, selection: Selection<'_>) {
    const PART: &str = "long scenarios";
    let main = run.main();
    let simulates = run.arguments.only.is_none() && run.includes("simulation");
    if simulates {
        run.repeat_new_histories();
    }
    let scenarios = whole(PART, Some(main));
    run.repeat_failures(main, &scenarios);
    let started = Instant::now();
    let time_left = || {
        run.progress
            .time_left()
            .unwrap_or(LONG_RUN.saturating_sub(started.elapsed()))
    };
    let mut given = run.arguments.seed;
    while !run.arguments.failed && !time_left().is_zero() && (simulates || run.has_scenarios) {
        let seed = given.unwrap_or_else(|| RandomState::new().hash_one(()) % 1_000_000_000);
        let ran = (!simulates || run.new_histories(seed))
            && (!run.has_scenarios
                || run.round(main, &scenarios, selection, seed, time_left().min(LONG_ROUND)));
        // A given seed is a replay.
        if !ran || given.take().is_some() {
            break;
        }
    }
}

fn alone(arguments: VerifyArguments, part: impl FnOnce(&Run)) -> Result<ExitCode> {
    let run = Run::new(arguments, Progress::unrecorded())?;
    part(&run);
    run.finish()
}

/// `cargo pure`.
pub(crate) fn pure_alone() -> Result<ExitCode> {
    alone(VerifyArguments::default(), |run| run.pure(true))
}

/// `cargo xtask rules`.
pub(crate) fn rules_alone() -> Result<ExitCode> {
    alone(VerifyArguments::default(), Run::rules)
}

/// `cargo xtask regress`.
pub(crate) fn regress_alone(arguments: RegressArguments) -> Result<ExitCode> {
    let RegressArguments { build, only, accept } = arguments;
    let arguments = VerifyArguments {
        build,
        only,
        accept,
        ..VerifyArguments::default()
    };
    alone(arguments, |run| run.regression(run.main()))
}
