//! pg_ha_test: starts real servers, breaks them on purpose, and checks what pg_ha promises.
//!
//! It knows the extension only from outside: SQL, ports and processes.

mod arguments;
mod faults;
mod harness;
mod runner;
#[expect(
    clippy::too_many_lines,
    reason = "a scenario is a script, read from top to bottom"
)]
mod scenarios;
mod workload;

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use clap::Parser;

use crate::arguments::{Command, RunArguments};
use crate::harness::install::Install;
use crate::harness::{cleanup, wait};
use crate::runner::scenario::{Need, Scenario};

fn main() -> ExitCode {
    let outcome = match Command::parse() {
        Command::List => {
            list();
            Ok(true)
        }
        Command::Run(arguments) => run(&arguments),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            print_error(&format!("{error:#}"));
            ExitCode::from(2)
        }
    }
}

fn select(only: &[String]) -> Result<Vec<Scenario>> {
    let all = scenarios::all();
    if only.is_empty() {
        return Ok(all);
    }
    for wanted in only {
        if !all
            .iter()
            .any(|scenario| scenario.name.starts_with(wanted.as_str()))
        {
            bail!("no scenario's name begins with {wanted:?}; see pg_ha_test list");
        }
    }
    // A full name means that scenario alone, even where others begin with it.
    let chosen = |scenario: &Scenario| {
        only.iter().any(|wanted| {
            let exact = all.iter().any(|other| other.name == wanted);
            if exact {
                scenario.name == wanted
            } else {
                scenario.name.starts_with(wanted.as_str())
            }
        })
    };
    Ok(all.iter().copied().filter(chosen).collect())
}

fn run(arguments: &RunArguments) -> Result<bool> {
    let mut chosen = if arguments.brief {
        scenarios::first_of_each()
    } else {
        select(&arguments.only)?
    };
    if arguments.only.is_empty() && !arguments.brief {
        chosen.retain(|scenario| arguments.tier().contains(scenario.tier));
    }
    clean_up_on_signal(arguments.keep)?;
    let install = Arc::new(Install::find(arguments.keep)?);
    if !install.is_packaged() && arguments.only.is_empty() {
        // There is nothing of that kind to be tested with this version.
        let is_of_host = |need: &Need| matches!(need, Need::Debian | Need::BackupTools | Need::Repack);
        chosen.retain(|scenario| !scenario.needs.iter().any(is_of_host));
    }
    let options = runner::Options {
        seed: arguments.seed.unwrap_or_else(|| fastrand::u64(1..1_000_000_000)),
        long: arguments.long,
        jobs: arguments
            .jobs
            .map(usize::from)
            .unwrap_or_else(|| std::thread::available_parallelism().map_or(2, |cores| 2 * cores.get())),
    };
    announce(&install, chosen.len(), options);
    let totals = runner::run(&install, chosen, options);
    conclude(&totals);
    Ok(totals.failed == 0 && !cleanup::interrupted())
}

/// First signal: scenarios notice, stop and clean up. If they don't within seconds, or at the second signal,
/// whatever is registered is removed by force.
fn clean_up_on_signal(keep: bool) -> Result<()> {
    const GRACE: std::time::Duration = std::time::Duration::from_secs(10);
    ctrlc::set_handler(move || {
        if cleanup::interrupted() {
            cleanup::release_everything(keep);
            std::process::exit(130);
        }
        cleanup::interrupt();
        print_error("interrupted: stopping servers and cleaning up");
        std::thread::spawn(move || {
            wait::pause(GRACE);
            cleanup::release_everything(keep);
            std::process::exit(130);
        });
    })
    .context("installing the signal handler")
}

#[expect(clippy::print_stdout, reason = "the run's report is this program's output")]
fn announce(install: &Install, scenarios: usize, options: runner::Options) {
    let extension = if install.has_extension {
        "with pg_ha"
    } else {
        "without pg_ha"
    };
    let other = install
        .other
        .as_ref()
        .map_or_else(String::new, |other| format!(" (and {})", other.major));
    println!(
        "{scenarios} scenarios on PostgreSQL {}{other} {extension}, seed {}, {} at once, in {}",
        install.major,
        options.seed,
        options.jobs,
        install.base.display()
    );
}

#[expect(clippy::print_stdout, reason = "the run's report is this program's output")]
fn conclude(totals: &runner::Totals) {
    for (tier, time) in &totals.slot_time {
        println!("tier {tier}: {:.0} s of job slots", time.as_secs_f64());
    }
    let skipped = if totals.skipped > 0 {
        format!(", {} skipped", totals.skipped)
    } else {
        String::new()
    };
    println!("{} passed, {} failed{skipped}", totals.passed, totals.failed);
}

#[expect(clippy::print_stdout, reason = "the list is this program's output")]
fn list() {
    for scenario in scenarios::all() {
        let needs: Vec<String> = scenario
            .needs
            .iter()
            .map(|need| format!("{need:?}").to_lowercase())
            .collect();
        let needs = if needs.is_empty() {
            String::new()
        } else {
            format!(" [needs {}]", needs.join(", "))
        };
        println!(
            "{} ({}){needs}\n    {}",
            scenario.name, scenario.tier, scenario.story
        );
    }
}

#[expect(clippy::print_stderr, reason = "a tool's errors go to stderr")]
fn print_error(message: &str) {
    eprintln!("{message}");
}
