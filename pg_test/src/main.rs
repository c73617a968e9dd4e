//! pg_ha_test: starts real servers, breaks them on purpose, and checks what pg_ha promises.
//!
//! It knows the extension only from outside: SQL, ports and processes.

#[macro_use]
mod harness;

mod arguments;
mod faults;
mod runner;
#[expect(
    clippy::too_many_lines,
    reason = "a scenario is a script, read from top to bottom"
)]
mod scenarios;
mod workload;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Parser;

use crate::arguments::{Command, RunArguments};
use crate::harness::install::Install;
use crate::harness::{cleanup, wait};
use crate::runner::results::Recorder;
use crate::runner::scenario::Scenario;

fn main() -> ExitCode {
    let outcome = match Command::parse() {
        Command::List { json } => {
            list(json);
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
    if arguments.record.results.is_some() {
        // Even kill -9 of `cargo verify` leaves no server behind.
        nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGINT)?;
    }
    let install = Arc::new(Install::find(arguments.keep)?);
    let options = runner::Options {
        seed: arguments.seed.unwrap_or_else(|| fastrand::u64(1..1_000_000_000)),
        long: arguments.long,
        jobs: arguments
            .jobs
            .map(usize::from)
            .unwrap_or_else(|| std::thread::available_parallelism().map_or(2, |cores| 2 * cores.get())),
        deadline: arguments
            .seconds
            .and_then(|seconds| Instant::now().checked_add(Duration::from_secs(seconds))),
    };
    announce(&install, chosen.len(), options);
    let totals = runner::run(&install, chosen, options, &Recorder(arguments.record.clone()));
    totals.print();
    Ok(totals.failed == 0 && !cleanup::interrupted())
}

/// First signal: scenarios notice, stop and clean up. If they don't within seconds, or at the second signal,
/// whatever is registered is removed by force.
fn clean_up_on_signal(keep: bool) -> Result<()> {
    const GRACE: Duration = Duration::from_secs(10);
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

#[expect(clippy::print_stdout, reason = "the list is this program's output")]
fn list(json: bool) {
    let brief = scenarios::first_of_each();
    for scenario in scenarios::all() {
        let (name, tier) = (scenario.name, scenario.tier.to_string());
        let needs = scenario.needs.iter().map(|need| format!("{need:?}"));
        let needs: Vec<String> = needs.collect();
        if json {
            let is_brief = brief.iter().any(|first| first.name == name);
            let line = serde_json::json!({"name": name, "file": scenario.file, "tier": tier, "brief": is_brief, "needs": needs});
            println!("{line}");
        } else if needs.is_empty() {
            println!("{name} ({tier})\n    {}", scenario.story);
        } else {
            let needs = needs.join(", ").to_lowercase();
            println!("{name} ({tier}) [needs {needs}]\n    {}", scenario.story);
        }
    }
}

/// Does not panic if nobody reads the output any more: the clean-up must go on.
fn print_error(message: &str) {
    use std::io::Write;
    let _closed = writeln!(std::io::stderr(), "{message}");
}
