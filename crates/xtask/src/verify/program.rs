//! Running a program as a part of a verification, with its output in a log file.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use super::PartOutcome;
use super::counting::{Counter, Counting};
use crate::console::{self, Step};
use crate::{extension, process};

/// Longer than any part takes; a part that hangs must not hang the run.
const TIMEOUT: Duration = Duration::from_secs(3 * 3600);
/// The same with `--long`, whose scenarios take hours on a small machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(12 * 3600);

/// Runs `command` with its output in `target/logs/<part>.log`.
pub(super) fn run(part: &str, command: Command, counting: Counting, long: bool) -> Result<PartOutcome> {
    let log = extension::log(part)?;
    let mut step = Step::begin(part);
    let mut counter = Counter::new(counting);
    let timeout = if long { LONG_TIMEOUT } else { TIMEOUT };
    let succeeded = process::logged(command, &log, timeout, &mut |line| {
        if let Some(line) = line {
            counter.count(line);
            // Durations are what tiers are tuned by.
            let has_duration = ["ok ", "FAILED ", "tier "]
                .iter()
                .any(|start| line.starts_with(start));
            if matches!(counting, Counting::Scenarios) && has_duration {
                console::say_above_progress(&console::dim(&format!("    {line}")));
            }
        }
        step.progress(line.unwrap_or_default());
    })?;
    step.erase();
    let (tally, stories) = counter.finish();
    if succeeded && tally.failed == 0 {
        return Ok(PartOutcome::Passed(tally));
    }
    // A failure may be far above the end of the log.
    let output = if stories.is_empty() {
        process::tail(&log, 200)
    } else {
        stories.join("\n")
    };
    Ok(PartOutcome::Failed(
        tally,
        format!("{output}\n(full output in {})", log.display()),
    ))
}
