//! The parts of a verification, and what they share: servers made ready once, libraries built once.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use anyhow::{Context, Result};

use super::counting::Counting;
use super::report::{self, Line};
use super::{PartOutcome, Tally, house_rules, packages, profile, program, regress, upgrades};
use crate::arguments::VerifyArguments;
use crate::extension::{self, plain_cargo};
use crate::layout::{self, RunDirectory};
use crate::prerequisites;
use crate::process::ServerUser;
use crate::server::{self, Major, Prefix, Server};
use crate::{console, docs};

pub(crate) struct Run {
    pub(super) arguments: VerifyArguments,
    lines: Vec<Line>,
    servers: BTreeMap<Major, std::result::Result<Server, String>>,
    fetching: BTreeMap<Major, JoinHandle<Result<Server>>>,
    installed: BTreeMap<Major, std::result::Result<Prefix, String>>,
    directory: Option<RunDirectory>,
}

impl Run {
    pub(crate) fn new(arguments: VerifyArguments) -> Self {
        Self {
            arguments,
            lines: Vec::new(),
            servers: BTreeMap::new(),
            fetching: BTreeMap::new(),
            installed: BTreeMap::new(),
            directory: None,
        }
    }

    /// Whether `--parts` selects this part.
    pub(super) fn includes(&self, name: &str) -> bool {
        self.arguments
            .parts
            .as_ref()
            .is_none_or(|parts| parts.iter().any(|part| part == name))
    }

    /// Installs the system packages for these versions, then fetches all but the first version in the background.
    pub(super) fn fetch_in_background(&mut self, majors: &[Major]) {
        // After a failure, each part tries again and reports what it lacks.
        if prerequisites::ensure_for_verify(majors).is_ok() {
            for &major in majors.iter().skip(1) {
                self.fetching
                    .insert(major, thread::spawn(move || server::prepare(major)));
            }
        }
    }

    pub(crate) fn part(&mut self, name: &str, check: impl FnOnce(&mut Self) -> Result<PartOutcome>) {
        self.timed(name, None, check);
    }

    /// A part that needs a version of the server.
    pub(crate) fn server_part(
        &mut self,
        name: &str,
        major: Major,
        check: impl FnOnce(&mut Self, Major) -> Result<PartOutcome>,
    ) {
        self.timed(name, Some(major), |run| match run.server(major) {
            Ok(_) => check(run, major),
            Err(why) if major.optional() && run.arguments.build.pg.is_none() => Ok(PartOutcome::Skipped(why)),
            Err(why) => Ok(PartOutcome::Impossible(why)),
        });
    }

    fn timed(
        &mut self,
        name: &str,
        major: Option<Major>,
        check: impl FnOnce(&mut Self) -> Result<PartOutcome>,
    ) {
        if !self.includes(name) {
            return;
        }
        let started = Instant::now();
        let outcome =
            check(self).unwrap_or_else(|error| PartOutcome::Failed(Tally::default(), format!("{error:#}")));
        let seconds = started.elapsed().as_secs_f64();
        let version = major.map_or_else(String::new, |major| {
            self.servers
                .get(&major)
                .and_then(|server| server.as_ref().ok())
                .map_or_else(|| major.to_string(), |server| server.version.clone())
        });
        let line = Line {
            part: name.to_owned(),
            major,
            version,
            outcome,
            seconds,
        };
        let (mark, text) = match &line.outcome {
            PartOutcome::Passed(tally) => (console::green("ok     "), tally.note.clone()),
            PartOutcome::Failed(_, output) => (console::red("FAILED "), format!("\n{output}\n")),
            PartOutcome::Impossible(why) => (console::red("FAILED "), format!("could not run: {why}")),
            PartOutcome::Skipped(why) => (
                console::yellow("skipped"),
                why.lines().next().unwrap_or("").to_owned(),
            ),
        };
        let named = report::named(&line);
        let time = console::dim(&format!("{seconds:.1} s"));
        say!(
            "{mark} {named} {time}{}{text}",
            if text.is_empty() || text.starts_with('\n') {
                ""
            } else {
                ": "
            }
        );
        self.lines.push(line);
    }

    pub(crate) fn finish(mut self) -> bool {
        // Before the table: what cannot be removed should be seen above it.
        self.directory = None;
        report::print(&self.lines)
    }

    pub(super) fn server(&mut self, major: Major) -> std::result::Result<Server, String> {
        let mut prepare = || match self.fetching.remove(&major).map(JoinHandle::join) {
            Some(Ok(fetched)) => fetched,
            Some(Err(_)) | None => server::prepare(major),
        };
        self.servers
            .entry(major)
            .or_insert_with(|| prepare().map_err(|error| format!("{error:#}")))
            .clone()
    }

    /// The run directory, made when first needed: user `postgres` may only exist by then.
    pub(super) fn directory(&mut self) -> Result<PathBuf> {
        if self.directory.is_none() {
            self.directory = Some(RunDirectory::create("verify", &ServerUser::find()?)?);
        }
        self.directory
            .as_ref()
            .map(|directory| directory.path.clone())
            .context("no run directory")
    }

    /// A private copy of the server with the extension installed, built once per run.
    pub(super) fn installed(&mut self, major: Major) -> Result<Prefix> {
        let server = self.server(major).map_err(anyhow::Error::msg)?;
        if !self.installed.contains_key(&major) {
            let root = self.directory()?.join(format!("pg{major}"));
            let prefix = extension::build(&server, profile(&self.arguments, major))
                .and_then(|library| extension::private_copy(&server, &library, &root));
            self.installed
                .insert(major, prefix.map_err(|error| format!("{error:#}")));
        }
        let known = self.installed.get(&major).context("just inserted")?;
        known
            .clone()
            .map_err(|_| anyhow::anyhow!("the build failed, see above"))
    }

    /// Runs a program as one part, its output in a log.
    pub(super) fn logged(&self, part: &str, command: Command, counting: Counting) -> Result<PartOutcome> {
        program::run(part, command, counting, self.arguments.long)
    }

    pub(crate) fn format(&mut self) -> Result<PartOutcome> {
        self.logged(
            "format",
            plain_cargo(&["fmt", "--all", "--check"]),
            Counting::Nothing,
        )
    }

    pub(crate) fn rules(&mut self) -> Result<PartOutcome> {
        let repository = layout::repository();
        let mut found = house_rules::scan(&repository)?;
        found.extend(packages::check(&repository)?);
        found.extend(upgrades::check(&repository)?);
        found.extend(docs::check_pages(&repository)?);
        Ok(outcome_of(&found))
    }

    /// Advisories are left out: they need a database from the network.
    pub(crate) fn dependencies(&mut self) -> Result<PartOutcome> {
        let mut command =
            Command::new(prerequisites::from_conda_forge("cargo-deny=0.19")?.join("bin/cargo-deny"));
        command
            .args(["--locked", "--workspace", "check", "licenses", "bans", "sources"])
            .current_dir(layout::repository());
        self.logged("dependencies", command, Counting::Nothing)
    }

    /// Tests of the crates that need no server: the pure ones, and this tool's own.
    pub(crate) fn pure(&mut self) -> Result<PartOutcome> {
        self.pure_except("")
    }

    /// The same without the simulation's, which a part of its own runs, optimised.
    pub(crate) fn pure_except_simulation(&mut self) -> Result<PartOutcome> {
        self.pure_except("pg_ha_simulation")
    }

    fn pure_except(&mut self, left_out: &str) -> Result<PartOutcome> {
        let mut names = packages::pure(&layout::repository())?;
        names.retain(|name| name != left_out);
        let mut words = vec!["test", "--locked", "--package", "xtask"];
        for name in &names {
            words.extend(["--package", name.as_str()]);
        }
        self.logged("pure", plain_cargo(&words), Counting::Libtest)
    }

    /// Unit tests of the scenario harness. Built alone, so that it shares its dependencies with the scenario runs.
    pub(crate) fn harness(&mut self) -> Result<PartOutcome> {
        let command = plain_cargo(&["test", "--locked", "--package", "pg_ha_test"]);
        self.logged("harness", command, Counting::Libtest)
    }

    pub(crate) fn lints(&mut self, major: Major) -> Result<PartOutcome> {
        const DENY: [&str; 3] = ["--", "-D", "warnings"];
        let server = self.server(major).map_err(anyhow::Error::msg)?;
        // The extension alone: with the workspace's features unified, bindgen would be built and run again.
        let mut command = extension::cargo(&server, &["clippy", "--all-targets", "--package", "pg_ha"]);
        command.args(DENY);
        let outcome = self.logged(&format!("lints-pg{major}"), command, Counting::Nothing)?;
        // Only the extension differs from version to version.
        if !matches!(outcome, PartOutcome::Passed(_))
            || major != self.arguments.build.pg.unwrap_or(Major::FULL)
        {
            return Ok(outcome);
        }
        let mut command = plain_cargo(&[
            "clippy",
            "--locked",
            "--all-targets",
            "--workspace",
            "--exclude",
            "pg_ha",
        ]);
        command.args(DENY);
        self.logged("lints-workspace", command, Counting::Nothing)
    }

    pub(crate) fn build(&mut self, major: Major) -> Result<PartOutcome> {
        self.installed(major)?;
        let origin = self
            .server(major)
            .map_or_else(|_| String::new(), |server| server.origin);
        Ok(PartOutcome::Passed(Tally {
            note: origin,
            ..Tally::default()
        }))
    }

    /// The reference pages against the catalog and the settings of a running server.
    pub(crate) fn docs(&mut self, major: Major) -> Result<PartOutcome> {
        let prefix = self.installed(major)?;
        Ok(outcome_of(&docs::check_reference(&prefix, &self.directory()?)?))
    }

    pub(crate) fn site(&mut self) -> Result<PartOutcome> {
        docs::site::build().map(|_| outcome_of(&[]))
    }

    pub(crate) fn regression(&mut self, major: Major) -> Result<PartOutcome> {
        let prefix = self.installed(major)?;
        let directory = self.directory()?;
        regress::run(
            &prefix,
            &directory,
            self.arguments.only.as_deref(),
            self.arguments.accept,
        )
    }
}

pub(super) fn outcome_of(found: &[String]) -> PartOutcome {
    if found.is_empty() {
        PartOutcome::Passed(Tally::default())
    } else {
        PartOutcome::Failed(Tally::default(), found.join("\n"))
    }
}
