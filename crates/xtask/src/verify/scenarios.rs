//! The scenario part: runs `pg_ha_test` against a private copy of the server.

use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

use anyhow::Result;
use testkit::application;

use super::counting::Counting;
use super::parts::Run;
use super::{PartOutcome, release};
use crate::server::Major;
use crate::{extension, layout, prerequisites, process};

/// Which scenarios to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection<'a> {
    Smoke,
    Default,
    FirstOfEachFamily,
    All,
    /// One scenario, or all with this prefix.
    Named(&'a str),
}

impl Run {
    pub(super) fn scenarios(&mut self, major: Major, selection: Selection<'_>) -> Result<PartOutcome> {
        prerequisites::ensure_for_scenarios()?;
        if selection == Selection::All
            || matches!(selection, Selection::Named(name) if name.starts_with("http"))
        {
            prerequisites::install(prerequisites::HTTP_TOOLS)?;
            prerequisites::install(&["tcpdump"])?;
        }
        if selection == Selection::All
            || matches!(selection, Selection::Named(name) if name.starts_with("router_d"))
        {
            prerequisites::install(prerequisites::DRIVERS)?;
        }
        let prefix = self.installed(major)?;
        let mut command = pg_ha_test("run")?;
        match selection {
            Selection::Smoke => command.arg("--quick"),
            Selection::Default => &mut command,
            Selection::FirstOfEachFamily => command.arg("--brief"),
            Selection::All => command.arg("--full"),
            Selection::Named(name) => command.args(["--only", name]),
        };
        if self.arguments.long {
            command.arg("--long");
        }
        command
            .env("PG_HA_INSTALL", &prefix.root)
            .env("PG_HA_PG_MAJOR", major.to_string());
        // Before the other version's build replaces the library.
        if prerequisites::offered_by_host(major) && full_only_need(selection, "packages")? {
            command.env("PG_HA_DEBIAN", self.debian(major)?);
        }
        if let Some(other) = partner(major)
            && mixes_versions(selection)?
        {
            command.env("PG_HA_INSTALL_OTHER", self.installed(other)?.root);
        }
        if full_only_need(selection, "python")? && !application::is_available() {
            prerequisites::install(&[application::PACKAGE])?;
        }
        if full_only_need(selection, "nodejs")? && !application::has_node() {
            command.env("PG_HA_NODE", prerequisites::node()?);
        }
        if full_only_need(selection, "webapplications")? {
            prerequisites::install(application::WEB_PACKAGES)?;
        }
        if full_only_need(selection, "backuptools")? {
            prerequisites::install(&["pgbackrest", "barman"])?;
        }
        if full_only_need(selection, "s3server")? {
            command.env("PG_HA_WEED", prerequisites::s3_server()?);
        }
        for (version, _) in release::RELEASES {
            if full_only_need(selection, &format!("release({version:?})"))? {
                let server = self.server(major).map_err(anyhow::Error::msg)?;
                command.env("PG_HA_RELEASES", release::files(&server, version)?);
            }
        }
        self.counted(&format!("scenarios-pg{major}"), major, command)
    }

    /// Runs `pg_ha_test run` as a part.
    pub(super) fn counted(&self, part: &str, major: Major, mut command: Command) -> Result<PartOutcome> {
        if let Some(seed) = self.arguments.seed {
            command.arg("--seed").arg(seed.to_string());
        }
        if let Some(jobs) = self.arguments.jobs {
            command.arg("--jobs").arg(jobs.to_string());
        }
        Ok(judge_skips(
            self.logged(part, command, Counting::Scenarios)?,
            major,
        ))
    }
}

/// Whether a skipped scenario lacks only Citus, which the project does not install.
pub(super) fn lacks_citus(skipped: &str) -> bool {
    skipped.ends_with(testkit::NEEDS_CITUS)
}

/// A skipped scenario does not count as verified.
fn judge_skips(outcome: PartOutcome, major: Major) -> PartOutcome {
    let PartOutcome::Passed(tally) = outcome else {
        return outcome;
    };
    let others: Vec<&str> = tally
        .skipped
        .iter()
        .map(String::as_str)
        .filter(|skipped| !lacks_citus(skipped))
        .collect();
    let (skipped, only_citus) = (others.join("\n"), others.is_empty() && !tally.skipped.is_empty());
    if tally.passed == 0 && !only_citus {
        PartOutcome::Failed(tally, format!("no scenario ran\n{skipped}"))
    } else if !skipped.is_empty() && !major.optional() {
        PartOutcome::Failed(tally, format!("these scenarios could not run:\n{skipped}"))
    } else {
        PartOutcome::Passed(tally)
    }
}

pub(super) fn pg_ha_test(command: &str) -> Result<Command> {
    static RUNNER: OnceLock<PathBuf> = OnceLock::new();
    let path = match RUNNER.get() {
        Some(path) => path,
        None => {
            let path = extension::build_runner()?;
            RUNNER.get_or_init(|| path)
        }
    };
    let mut runner = Command::new(path);
    runner.arg(command).current_dir(layout::repository());
    Ok(runner)
}

/// The second version in scenarios that mix versions.
fn partner(major: Major) -> Option<Major> {
    match major {
        Major::FULL => Some(Major::SECOND),
        Major::SECOND => Some(Major::FULL),
        _ => None,
    }
}

/// Whether a selected scenario needs the second version, which is not built otherwise.
fn mixes_versions(selection: Selection<'_>) -> Result<bool> {
    Ok(match selection {
        Selection::Smoke => false,
        Selection::Named(name) => needs(
            &process::trimmed_output(&mut pg_ha_test("list")?)?,
            name,
            "otherversion",
        ),
        _ => true,
    })
}

/// Whether a selected scenario has a need that only the full tier has, and that is not built otherwise.
fn full_only_need(selection: Selection<'_>, need: &str) -> Result<bool> {
    Ok(match selection {
        Selection::All => true,
        Selection::Named(name) => needs(&process::trimmed_output(&mut pg_ha_test("list")?)?, name, need),
        _ => false,
    })
}

/// `list` is the output of `pg_ha_test list`. A full name selects only that scenario.
fn needs(list: &str, name: &str, need: &str) -> bool {
    let exact = format!("{name} ");
    let start = if list.lines().any(|line| line.starts_with(&exact)) {
        &exact
    } else {
        name
    };
    list.lines()
        .any(|line| line.starts_with(start) && line.contains(need))
}

#[cfg(test)]
mod tests {
    use super::super::Tally;
    use super::*;

    #[test]
    fn only_a_skip_for_lack_of_citus_passes() {
        let passes = |passed, reasons: &[&str]| {
            let tally = Tally {
                passed,
                skipped: reasons.iter().map(|reason| format!("name: {reason}")).collect(),
                ..Tally::default()
            };
            matches!(
                judge_skips(PartOutcome::Passed(tally), Major::FULL),
                PartOutcome::Passed(_)
            )
        };
        assert!(passes(1, &[]));
        assert!(passes(1, &[testkit::NEEDS_CITUS]));
        assert!(passes(0, &[testkit::NEEDS_CITUS]));
        assert!(!passes(0, &[]));
        assert!(!passes(1, &["needs root"]));
        assert!(!passes(1, &[testkit::NEEDS_CITUS, "needs root"]));
    }

    #[test]
    fn the_second_version_is_built_only_for_scenarios_that_need_it() {
        let list =
            "types_every (default)\n    story\ntypes_every_version (default) [needs otherversion]\n    story";
        assert!(needs(list, "types", "otherversion"));
        assert!(needs(list, "types_every_version", "otherversion"));
        assert!(!needs(list, "types_every", "otherversion"));
    }
}
