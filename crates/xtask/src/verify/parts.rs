//! The parts of a verification that are one command or one function each.

use std::process::Command;

use devkit::extension::{self, plain_cargo};
use devkit::server::Major;
use devkit::{apt, layout, prerequisites};
use testkit::results::Test;

use super::counting::Counting;
use super::run::{Run, whole};
use super::{
    PartOutcome, Tally, house_rules, packages, private_state, program, regress, release_numbers,
    search_paths, spread_types, subjects, upgrades,
};
use crate::docs;

impl Run {
    pub(super) fn format(&self) {
        self.part(whole("format", None), |_| {
            program::run(
                "format",
                plain_cargo(&["fmt", "--all", "--check", "--", "--color=never"]),
                Counting::Nothing,
            )
        });
    }

    pub(super) fn rules(&self) {
        self.part(whole("rules", None), |_| {
            let repository = layout::repository();
            let mut found = house_rules::scan(&repository)?;
            found.extend(search_paths::check(&repository)?);
            found.extend(private_state::check(&repository)?);
            found.extend(spread_types::check(&repository)?);
            found.extend(subjects::check(&repository)?);
            found.extend(packages::check(&repository)?);
            found.extend(upgrades::check(&repository)?);
            found.extend(release_numbers::check(&repository)?);
            found.extend(docs::check_pages(&repository)?);
            found.extend(docs::site::unlisted_pages(&repository)?);
            Ok(outcome_of(&found))
        });
    }

    /// Advisories are left out: they need a database from the network.
    pub(super) fn dependencies(&self) {
        self.part(whole("dependencies", None), |_| {
            let prefix = match prerequisites::from_conda_forge("cargo-deny=0.19") {
                Ok(prefix) => prefix,
                Err(error) => return Ok(PartOutcome::Skipped(format!("{error:#}"))),
            };
            let mut command = Command::new(prefix.join("bin/cargo-deny"));
            command
                .args(["--locked", "--workspace", "check", "licenses", "bans", "sources"])
                .current_dir(layout::repository());
            program::run("dependencies", command, Counting::Nothing)
        });
    }

    /// The forge's workflows, the shell commands in them, and the extension's shell script.
    pub(super) fn workflows(&self) {
        self.part(whole("workflows", None), |_| {
            let tools = prerequisites::from_conda_forge("actionlint=1.7")
                .and_then(|actionlint| Ok((actionlint, prerequisites::from_conda_forge("shellcheck")?)));
            let (actionlint, shellcheck) = match tools {
                Ok(prefixes) => prefixes,
                Err(error) => return Ok(PartOutcome::Skipped(format!("{error:#}"))),
            };
            let mut command = Command::new("sh");
            command
                .args(["-c", r#""$1" -no-color -shellcheck "$2" && "$2" "$3""#, "sh"])
                .arg(actionlint.join("bin/actionlint"))
                .arg(shellcheck.join("bin/shellcheck"))
                .arg("src/group/restart/watch_shutdown.sh")
                .current_dir(layout::repository());
            program::run("workflows", command, Counting::Nothing)
        });
    }

    /// The unit tests of all crates. The simulation's can be left to its own part, which optimises them.
    pub(super) fn pure(&self, with_simulation: bool) {
        self.part(whole("pure", None), |_| {
            let mut command = plain_cargo(&["test", "--locked", "--workspace", "--no-fail-fast"]);
            if !with_simulation {
                command.args(["--exclude", "pg_ha_simulation"]);
            }
            prerequisites::ensure_for_building()?;
            program::run("pure", command, Counting::Libtest)
        });
    }

    /// On the main version all code is checked; a program only together with its tests, which include all of it. On
    /// another version only the extension differs, and it is checked as it ships, without injection points.
    pub(super) fn lints(&self, major: Major) {
        self.server_part(whole("lints", Some(major)), major, |server| {
            let mut command = extension::cargo(server, &["clippy", "--workspace", "--lib"]);
            if major == self.main() {
                command.arg("--tests").args(extension::INJECTION_POINTS);
            }
            command.args(["--", "-D", "warnings"]);
            program::run(&format!("lints-pg{major}"), command, Counting::Nothing)
        });
    }

    pub(super) fn build(&self, major: Major) {
        let test = whole("build", Some(major));
        if !self.includes(&test.part) {
            return;
        }
        self.progress.plan(&test);
        if self.is_due(&test) {
            match self.server(major) {
                // It records its own result.
                Ok(server) => drop(self.installed(&server)),
                Err(error) => self.part(test, |_| self.without_server(major, error)),
            }
        }
    }

    /// The reference pages against the catalog and the settings of a running server.
    pub(super) fn docs(&self, major: Major) {
        self.server_part(whole("docs", Some(major)), major, |server| {
            Ok(outcome_of(&docs::check_reference(
                &self.installed(server)?,
                &self.directory()?,
            )?))
        });
    }

    /// The instructions and pages of code of a release build, against their budgets.
    pub(super) fn budgets(&self, major: Major) {
        self.server_part(whole("budgets", Some(major)), major, |server| {
            if !apt::is_available() || apt::install(&["valgrind"]).is_err() {
                return Ok(PartOutcome::Skipped("needs Debian's valgrind".to_owned()));
            }
            let mut command = plain_cargo(&["bench-peers", "--parts", "budgets", "--pg-config"]);
            command.arg(&server.pg_config);
            program::run("budgets", command, Counting::Nothing)
        });
    }

    pub(super) fn site(&self) {
        self.part(whole("site", None), |_| {
            if !apt::is_available() || apt::install(docs::site::PACKAGES).is_err() {
                return Ok(PartOutcome::Skipped(
                    "needs Debian's mkdocs and mkdocs-material".to_owned(),
                ));
            }
            docs::site::build().map(|_| outcome_of(&[]))
        });
    }

    /// All SQL regression files, or the one that `--only` names.
    pub(super) fn regression(&self, major: Major) {
        let only = self.arguments.only.as_deref();
        let test = Test {
            name: only.unwrap_or_default().to_owned(),
            ..whole("regression", Some(major))
        };
        self.server_part(test, major, |server| {
            regress::run(
                &self.installed(server)?,
                &self.directory()?,
                only,
                self.arguments.accept,
            )
        });
    }
}

fn outcome_of(found: &[String]) -> PartOutcome {
    if found.is_empty() {
        PartOutcome::Passed(Tally::default())
    } else {
        PartOutcome::Failed(Tally::default(), found.join("\n"))
    }
}
