//! One verification: runs the parts that are due, records their results, and keeps what they share. Servers are made
//! ready once and libraries built once, whichever thread asks first.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Instant;

use anyhow::{Context, Result, anyhow};
use devkit::extension::{self, Profile};
use devkit::layout::RunDirectory;
use devkit::process::{self, ServerUser};
use devkit::server::{self, Major, Prefix, Server};
use devkit::{apt, console};
use testkit::cleanup;
use testkit::results::{Attempt, Outcome, Test, Verdict};

use super::progress::Progress;
use super::report::{self, Counts, Line, Part};
use super::{PartOutcome, Tally, plan};
use crate::arguments::VerifyArguments;

/// Lines of a part's failure that the final report repeats.
const NOTE_LINES: usize = 8;

/// The error of a part whose build has failed. That failure is reported once, as the part `build`.
#[derive(Debug)]
pub(super) struct NotBuilt;

impl std::fmt::Display for NotBuilt {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("the build has failed")
    }
}

impl std::error::Error for NotBuilt {}

pub(super) struct Run {
    pub(super) arguments: VerifyArguments,
    pub(super) progress: Progress,
    /// Whether the scenario runner is built together with the extension, which keeps all cores busy.
    pub(super) has_scenarios: bool,
    started: Instant,
    main: OnceLock<Major>,
    servers: BTreeMap<Major, OnceLock<Result<Server, String>>>,
    installed: BTreeMap<Major, OnceLock<Option<Prefix>>>,
    directory: Mutex<Option<RunDirectory>>,
    seconds: Mutex<BTreeMap<Part, f64>>,
}

/// A part as a whole.
pub(super) fn whole(part: &str, major: Option<Major>) -> Test {
    Test {
        part: part.to_owned(),
        major: major.map(Major::number),
        name: String::new(),
    }
}

/// Whether every test must be able to run. Root on Debian can provide all that they need, as CI does.
pub(super) fn skips_fail() -> bool {
    process::is_root() && apt::is_available()
}

impl Run {
    pub(super) fn new(arguments: VerifyArguments, progress: Progress) -> Result<Self> {
        let main = OnceLock::new();
        if let Some(pg_config) = &arguments.build.server.pg_config {
            let major = server::of_pg_config(pg_config)?.major;
            main.get_or_init(|| major);
        }
        Ok(Self {
            arguments,
            progress,
            has_scenarios: false,
            started: Instant::now(),
            main,
            servers: Major::all().map(|major| (major, OnceLock::new())).collect(),
            installed: Major::all().map(|major| (major, OnceLock::new())).collect(),
            directory: Mutex::default(),
            seconds: Mutex::default(),
        })
    }

    /// The version that runs the most tests.
    pub(super) fn main(&self) -> Major {
        *self
            .main
            .get_or_init(|| server::chosen(self.arguments.build.server.pg))
    }

    pub(super) fn profile(&self, major: Major) -> Profile {
        plan::profile(&self.arguments, major == self.main())
    }

    /// Whether `--parts` selects this part.
    pub(super) fn includes(&self, name: &str) -> bool {
        let selects = |part: &String| match part.as_str() {
            "harness" => name == "pure",
            "walkthrough" => name == "scenarios",
            part => name == part,
        };
        self.arguments
            .parts
            .as_ref()
            .is_none_or(|parts| parts.iter().any(selects))
    }

    /// Whether the test is selected and has no final result, and time is left.
    pub(super) fn is_due(&self, test: &Test) -> bool {
        self.includes(&test.part) && self.progress.due(test).is_some() && !self.progress.is_time_up()
    }

    /// Runs a test if it is selected and due, and time is left. `check` gets its seed.
    pub(super) fn part(&self, test: Test, check: impl FnOnce(u64) -> Result<PartOutcome>) {
        if !self.includes(&test.part) {
            return;
        }
        self.progress.plan(&test);
        if let Some(seed) = self.progress.due(&test).filter(|_| !self.progress.is_time_up()) {
            self.attempt(test, seed, || check(seed));
        }
    }

    /// Runs a test that needs a version of the server, on the conditions of [`Self::part`].
    pub(super) fn server_part(
        &self,
        test: Test,
        major: Major,
        check: impl FnOnce(&Server) -> Result<PartOutcome>,
    ) {
        self.part(test, |_| match self.server(major) {
            Ok(server) => check(&server),
            Err(error) => self.without_server(major, error),
        });
    }

    /// The outcome of a test whose server is unavailable. Only the main version is indispensable.
    pub(super) fn without_server(&self, major: Major, error: anyhow::Error) -> Result<PartOutcome> {
        if major == self.main() {
            Err(error)
        } else {
            Ok(PartOutcome::Skipped(format!("{error:#}")))
        }
    }

    /// Runs a test now, and records and prints its result.
    pub(super) fn attempt(&self, test: Test, seed: u64, check: impl FnOnce() -> Result<PartOutcome>) {
        self.progress.plan(&test);
        let started = Instant::now();
        let outcome = match check() {
            Err(error) if error.is::<NotBuilt>() => return,
            Err(error) => PartOutcome::Failed(Tally::default(), format!("{error:#}")),
            Ok(outcome) => outcome,
        };
        if cleanup::interrupted() {
            return;
        }
        let seconds = self.add_time(&test, started);
        let (mark, text, outcome, tally) = match outcome {
            PartOutcome::Passed(tally) => (
                console::green("ok     "),
                tally.note.clone(),
                Outcome::Passed,
                tally,
            ),
            PartOutcome::Failed(tally, text) => (console::red("FAILED "), text, Outcome::Failed, tally),
            PartOutcome::Skipped(why) => (
                console::yellow("skipped"),
                why,
                Outcome::Skipped,
                Tally::default(),
            ),
        };
        let details = match (outcome, text.as_str()) {
            (_, "") => String::new(),
            (Outcome::Failed, _) => format!("\n{text}\n"),
            _ => format!(": {text}"),
        };
        let time = console::dim(&format!("{seconds:.1} s"));
        console::say_above_progress(&format!("{mark} {} {time}{details}", report::named(&test)));
        let lines: Vec<&str> = text.lines().collect();
        let attempt = Attempt {
            test,
            outcome: if tally.wrong_rows {
                Outcome::WrongRows
            } else {
                outcome
            },
            commit: self.progress.commit.clone(),
            seed,
            seconds: (seconds * 10.0).round() / 10.0,
            passed: tally.passed,
            failed: tally.failed,
            note: if tally.failures.is_empty() {
                lines[lines.len().saturating_sub(NOTE_LINES)..].join("\n")
            } else {
                tally.failures.join("\n")
            },
        };
        if let Err(error) = self.progress.record(attempt) {
            say!("{error:#}");
        }
    }

    /// Counts the time since `started` for the test's part, and returns it in seconds.
    pub(super) fn add_time(&self, test: &Test, started: Instant) -> f64 {
        let seconds = started.elapsed().as_secs_f64();
        let mut all = self.seconds.lock().unwrap_or_else(PoisonError::into_inner);
        *all.entry((test.part.clone(), test.major)).or_default() += seconds;
        seconds
    }

    pub(super) fn server(&self, major: Major) -> Result<Server> {
        let prepare = || match &self.arguments.build.server.pg_config {
            Some(pg_config) if major == self.main() => server::prepare_given(pg_config),
            _ => server::prepare(major),
        };
        let cell = self.servers.get(&major).context("unknown version")?;
        let server = cell.get_or_init(|| prepare().map_err(|error| format!("{error:#}")));
        server.clone().map_err(|why| anyhow!(why))
    }

    /// The run directory, made when first needed: user `postgres` may only exist by then.
    pub(super) fn directory(&self) -> Result<PathBuf> {
        let mut directory = self.directory.lock().unwrap_or_else(PoisonError::into_inner);
        let directory = match &*directory {
            Some(directory) => directory,
            None => directory.insert(RunDirectory::create("verify", &ServerUser::find()?)?),
        };
        Ok(directory.path.clone())
    }

    /// A private copy of the server with the extension installed. Building it is the part `build`. Only for the main
    /// thread, since all versions share the library's file.
    pub(super) fn installed(&self, server: &Server) -> Result<Prefix> {
        let build = || {
            let mut prefix = None;
            self.attempt(whole("build", Some(server.major)), self.progress.seed, || {
                let root = self.directory()?.join(format!("pg{}", server.major));
                let library = extension::build_with(server, self.profile(server.major), self.has_scenarios)?;
                prefix = Some(extension::private_copy(server, &library, &root)?);
                Ok(PartOutcome::Passed(Tally {
                    note: format!("{}, {}", server.version, server.origin),
                    ..Tally::default()
                }))
            });
            prefix
        };
        let cell = self.installed.get(&server.major).context("unknown version")?;
        Ok(cell.get_or_init(build).clone().ok_or(NotBuilt)?)
    }

    /// Prints the report.
    pub(super) fn finish(mut self) -> Result<ExitCode> {
        // Before the table: what cannot be removed should be seen above it.
        self.directory = Mutex::default();
        devkit::interrupt::yield_to_handler();
        let lines = self.lines();
        anyhow::ensure!(
            !lines.is_empty(),
            "these options select no test; the final table of a run names its parts"
        );
        let seconds = self.seconds.lock().unwrap_or_else(PoisonError::into_inner);
        say!("");
        for (index, text) in report::table(&lines, &seconds).iter().enumerate() {
            match index {
                0 => say!("{}", console::bold(text)),
                _ if text.contains("FAILED") => say!("{}", console::red(text)),
                _ => say!("{text}"),
            }
        }
        say!("{}", report::exceptions(&lines));
        let counts = Counts::of(&lines);
        if self.progress.file.is_some() {
            let listing = extension::log("results")?;
            std::fs::write(&listing, report::listing(&lines))?;
            say!(
                "The checkout is at {}. {} has each test with its commit.",
                self.progress.commit,
                listing.display()
            );
            let command = [
                &["cargo".to_owned(), "verify".to_owned()],
                self.progress.options.as_slice(),
            ]
            .concat()
            .join(" ");
            match counts.exit_code() {
                ExitCode::SUCCESS => self.progress.complete()?,
                _ => say!(
                    "`{command} --resume` runs what has not passed; with --failed instead, only the failures."
                ),
            }
        }
        say!("{:.0} s in all", self.started.elapsed().as_secs_f64());
        if let Some(line) = report::flaky_line(&lines) {
            say!("{}", console::yellow(&line));
        }
        say!("{}", counts.closing_line());
        Ok(counts.exit_code())
    }

    fn lines(&self) -> Vec<Line> {
        let skips_fail = skips_fail();
        let line = |test: Test| {
            let result = self.progress.verdict(&test);
            // Further versions come from archives that move, and the project does not install Citus.
            let is_required = |attempt: &Attempt| {
                let is_tested = |major| {
                    [self.main(), self.main().partner()]
                        .map(Major::number)
                        .contains(&major)
                };
                skips_fail
                    && test.major.is_none_or(is_tested)
                    && ![testkit::NEEDS_CITUS, testkit::OTHER_VERSIONS_ONLY].contains(&attempt.note.as_str())
            };
            Line {
                is_required: match &result {
                    Some((Verdict::Skipped, attempt)) => is_required(attempt),
                    Some((Verdict::Flaky, _)) => self.arguments.full && !report::is_known_as_flaky(&test),
                    _ => false,
                },
                test,
                result,
            }
        };
        self.progress.planned().into_iter().map(line).collect()
    }
}
