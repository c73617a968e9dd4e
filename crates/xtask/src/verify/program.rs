//! Running a program as a part of a verification, with its output in a log file.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use devkit::console::{self, Step};
use devkit::{extension, process};

use super::counting::{self, Counting};
use super::{PartOutcome, Tally};

/// Longer than any part takes, even beside all scenarios; a part that hangs must not hang the run.
pub(super) const TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// Runs `command` with its output in `target/logs/<part>.log`. In the background it gets the lowest priority.
pub(super) fn run(part: &str, command: Command, counting: Counting) -> Result<PartOutcome> {
    let command = if console::in_background() {
        process::with_low_priority(&command)
    } else {
        command
    };
    let log = extension::log(part)?;
    let mut step = Step::begin(part);
    let mut tally = Tally::default();
    let succeeded = process::logged(command, &log, TIMEOUT, &mut |line| {
        if let (Some(line), Counting::Libtest) = (line, counting) {
            counting::count_libtest(line, &mut tally);
        }
        step.progress(line.unwrap_or_default());
    })?;
    step.erase();
    if succeeded && tally.failed == 0 {
        return Ok(PartOutcome::Passed(tally));
    }
    let output = format!("{}\n(full output in {})", process::tail(&log, 200), log.display());
    Ok(PartOutcome::Failed(tally, output))
}
