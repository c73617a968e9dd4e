//! The scenarios as tests named `<tier>::<scenario>`, for `cargo nextest` and `cargo test`.
//!
//! They start servers and take minutes, so `cargo test` runs them only with `--ignored`.

use std::fs::File;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use libtest_mimic::{Arguments, Completion, Trial};
use testkit::command::trimmed_output;

const RUNNER: &str = env!("CARGO_BIN_EXE_pg_ha_test");

fn main() -> Result<ExitCode> {
    let is_nextest = std::env::var_os("NEXTEST").is_some();
    let list = trimmed_output(Command::new(RUNNER).arg("list"))?;
    let trials = list.lines().filter_map(|line| {
        let (name, rest) = line.split_once(" (").filter(|_| !line.starts_with(' '))?;
        let (name, (tier, _)) = (name.to_owned(), rest.split_once(')')?);
        let trial = Trial::ignorable_test(format!("{tier}::{name}"), move || {
            run(&name).map_err(|error| format!("{error:#}").into())
        });
        Some(trial.with_ignored_flag(!is_nextest))
    });
    Ok(libtest_mimic::run(&Arguments::from_args(), trials.collect()).exit_code())
}

fn run(name: &str) -> Result<Completion> {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let install = match std::env::var("PG_HA_INSTALL") {
        Ok(prefix) => prefix,
        Err(_) => stage(&repository)?,
    };
    let mut runner = Command::new(RUNNER);
    runner.args(["run", "--only", name]).env("PG_HA_INSTALL", install);
    let output = runner.current_dir(repository).output()?;
    let report = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    if report.contains(testkit::NEEDS_CITUS) {
        return Ok(Completion::ignored_with(testkit::NEEDS_CITUS));
    }
    // A scenario that lacks a prerequisite has proved nothing.
    ensure!(
        output.status.success() && report.contains("\n1 passed"),
        "{report}"
    );
    Ok(Completion::Completed)
}

/// Builds the extension and installs it into a copy of the server, one test at a time. Returns the copy's prefix.
fn stage(repository: &Path) -> Result<String> {
    let lock = File::create(Path::new(env!("CARGO_TARGET_TMPDIR")).join("stage.lock"))?;
    lock.lock()?;
    let output = trimmed_output(
        Command::new(env!("CARGO"))
            .args(["xtask", "stage"])
            .current_dir(repository),
    )?;
    Ok(output
        .lines()
        .last()
        .context("cargo xtask stage named no prefix")?
        .to_owned())
}
