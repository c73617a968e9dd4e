//! Awaited backups: a file has asked for them while `archive_mode` was off. They begin when the primary has restarted.

use std::time::Duration;

use pg_ha_config::document::NO_SCHEDULE;
use pg_ha_config::value;
use serde_json::json;

use super::commands::{self, NewConfig};
use crate::group::backup_launcher::{AWAITED_ENTRY, AwaitedOptions, are_due, awaited};
use crate::node::entries;
use crate::node::events::{self, Severity};
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, latch};
use crate::shmem::{self, fence};

const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// How long a session waits for backups that are about to begin.
const PATIENCE: Duration = Duration::from_secs(20);

/// Adds options to those that are awaited.
pub(crate) fn add(options: AwaitedOptions) -> SqlResult<()> {
    let mut all = awaited().unwrap_or_default();
    all.extend(options);
    entries::set(AWAITED_ENTRY, Some(&json!(all).to_string()))
}

/// Returns whether any were awaited.
pub(super) fn forget() -> SqlResult<bool> {
    if awaited().is_none() {
        return Ok(false);
    }
    entries::set(AWAITED_ENTRY, None).map(|()| true)
}

/// Gives the worker time to begin them, just after the restart.
pub(crate) fn await_beginning() {
    latch::poll(PATIENCE, || !are_due());
}

fn new_config(options: &AwaitedOptions) -> NewConfig {
    let given = |name: &str| options.get(name).cloned().flatten();
    let or_unchanged = |name: &str| {
        options
            .get(name)
            .cloned()
            .unwrap_or(Some(commands::UNCHANGED.to_owned()))
    };
    let schedule = |name: &str| or_unchanged(name).filter(|text| text != NO_SCHEDULE);
    let micros = given("retention").and_then(|text| value::micros(&text));
    NewConfig {
        driver: given("driver"),
        location: given("location"),
        schedule: schedule("schedule"),
        retention: micros.map(|micros| Duration::from_micros(micros.unsigned_abs())),
        verify_schedule: schedule("verify_schedule"),
        key_file: or_unchanged("key_file"),
    }
}

/// The backup worker's attempts to begin them.
#[derive(Default)]
pub(super) struct Starter {
    failure: Option<(String, std::time::Instant)>,
}

impl Starter {
    /// Returns whether they are still due.
    pub(super) fn step(&mut self) -> bool {
        let Some(options) = awaited().filter(|_| are_due()) else {
            return false;
        };
        let may_commit = shmem::area().is_some_and(|area| fence::closed(&area.fence).is_none());
        if !may_commit
            || self
                .failure
                .as_ref()
                .is_some_and(|(_, at)| at.elapsed() < RETRY_INTERVAL)
        {
            return true;
        }
        let Err(report) = bgworker::read(|| commands::configure(new_config(&options))) else {
            self.failure = None;
            return false;
        };
        let message = format!("could not begin the backups: {}", report.message());
        if self.failure.as_ref().is_none_or(|(last, _)| *last != message) {
            report.log_as("pg_ha could not begin the backups");
            events::record("backup_failed", Severity::Error, &message, json!({}));
        }
        self.failure = Some((message, std::time::Instant::now()));
        true
    }
}
