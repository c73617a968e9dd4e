//! The controller's task that brings the group's parameters into this member's `postgresql.auto.conf`.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::View;
use super::log_throttle::log_once;
use super::transport::packet::LimitsReport;
use crate::group::parameters::check::{self, ChangeCheck};
use crate::group::parameters::{self, Changes};
use crate::group::{recovery_settings, start_fence};
use crate::node::events::{self, Severity};
use crate::pg::thread;

/// Between two comparisons with the file, which `ALTER SYSTEM` may have changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Between two trials of changes that have failed their check.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The state of the task.
#[derive(Default)]
pub(super) struct ParameterTask {
    /// When the file was last compared, and the applied index of the log at that time.
    checked: Option<(Instant, u64)>,
    trial: Option<(Changes, JoinHandle<Result<(), String>>)>,
    rejected: Option<(Changes, Instant)>,
}

impl ParameterTask {
    /// Whether changes are about to be written.
    pub(super) fn is_busy(&self) -> bool {
        self.trial.is_some()
    }

    /// Returns whether it has begun a trial. `limits` is what this member reports to the others.
    pub(super) fn step(&mut self, view: &View, limits: &mut Option<LimitsReport>) -> bool {
        let Some(local) = view.local.as_ref().filter(|local| !local.is_witness()) else {
            return false;
        };
        let applied = local.core.consensus().applied();
        if let Some((changes, trial)) = self.trial.take_if(|(_, trial)| trial.is_finished()) {
            self.checked = None;
            let outcome = trial
                .join()
                .unwrap_or_else(|_| Err("the trial failed".to_owned()));
            self.finish_trial(changes, outcome);
        }
        let is_recent = |(at, index): (Instant, u64)| index == applied && at.elapsed() < CHECK_INTERVAL;
        if self.is_busy() || self.checked.is_some_and(is_recent) {
            return false;
        }
        self.checked = Some((Instant::now(), applied));
        if let Err(error) = start_fence::maintain() {
            log_once(error.to_string());
        }
        let changes = parameters::unapplied();
        if changes.is_empty() {
            let (running, next) = recovery_settings::limits();
            *limits = Some(LimitsReport {
                applied,
                running,
                next,
            });
            if let Err(error) = parameters::record_written(&changes) {
                log_once(error.to_string());
            }
            return false;
        }
        let rejected = self.rejected.as_ref();
        if rejected.is_some_and(|(same, at)| *same == changes && at.elapsed() < RETRY_INTERVAL) {
            return false;
        }
        // This member's own files may differ from those of the member that checked the change.
        let members = local.state().into_iter().flat_map(|state| state.members.values());
        let dsns: Vec<&str> = members.map(|member| member.dsn.as_str()).collect();
        let trial = ChangeCheck::new(
            &parameters::borrowed(&changes),
            check::known_needs(dsns.into_iter()),
        );
        match thread::spawn(move || trial.run()) {
            Ok(running) => self.trial = Some((changes, running)),
            Err(error) => log_once(format!("could not try the group's parameters: {error}")),
        }
        true
    }

    fn finish_trial(&mut self, changes: Changes, outcome: Result<(), String>) {
        let names: Vec<&str> = changes.keys().map(String::as_str).collect();
        let names = names.join(", ");
        let applied = outcome.and_then(|()| parameters::apply(&changes).map_err(|report| report.to_string()));
        let (kind, severity, message) = match applied {
            Ok(false) => return,
            Ok(true) => {
                self.rejected = None;
                let message = format!("applied the group's setting of {names}");
                ("parameters_applied", Severity::Info, message)
            }
            Err(error) => {
                let before = self.rejected.replace((changes.clone(), Instant::now()));
                if before.is_some_and(|(same, _)| same == changes) {
                    return;
                }
                let message = format!("could not apply the group's setting of {names}: {error}");
                ("parameters_rejected", Severity::Error, message)
            }
        };
        pgrx::log!("pg_ha controller: {message}");
        events::record(kind, severity, &message, serde_json::json!({}));
    }
}
