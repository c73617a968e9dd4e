//! The controller's task that brings the group's access rules into this member's `pg_hba.conf`.

use std::time::{Duration, Instant};

use pg_ha_config::access::{ENTRY, Rule, file, rules};

use super::View;
use super::late_rules::LateRules;
use crate::group::{access, restart};
use crate::node::events::{self, Severity};
use crate::pg::hba;

/// Between two comparisons with the file, which anything may have changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Lines that something else has changed are put back so often within [`RESTORE_PERIOD`].
const MAX_RESTORES: usize = 2;
const RESTORE_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// The state of the task.
#[derive(Default)]
pub(super) struct AccessTask {
    checked: Option<Instant>,
    /// The group's entry at that time.
    entry: Option<String>,
    /// The file has had these rules, so a difference is the work of something else.
    is_settled: bool,
    /// The file as the last comparison found it, if it differed. Its writer may not have been done.
    foreign: Option<String>,
    restores: Vec<Instant>,
    failure: Option<String>,
    /// The checksum of the file's marked lines, for the other members.
    pub(super) checksum: Option<u32>,
    late: LateRules,
}

impl AccessTask {
    /// A member that `takes_over` writes the rules at once, and also against a tool.
    pub(super) fn step(&mut self, view: &View, takes_over: bool) {
        self.late.step(view, self.checksum);
        // A new member replays the log from its beginning, whose rules are older than its file.
        let state = view.local.as_ref().and_then(|local| {
            let state = local.state()?;
            (state.members.get(&local.me.node)?.id == local.me).then_some(state)
        });
        let entry = state.and_then(|state| state.entries.get(ENTRY));
        if entry != self.entry.as_deref() {
            *self = AccessTask {
                entry: entry.map(str::to_owned),
                late: std::mem::take(&mut self.late),
                ..AccessTask::default()
            };
        }
        if !takes_over && self.checked.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) {
            return;
        }
        self.checked = Some(Instant::now());
        let text = access::read_file();
        self.checksum = text
            .as_ref()
            .ok()
            .map(|text| rules::checksum(&file::marked(text)));
        let Some(wanted) = entry.map(file::all_rules) else {
            return;
        };
        let text = text.map_err(|error| format!("it could not be read: {error}"));
        let failure = text
            .and_then(|text| self.reconcile(view, text, &wanted, takes_over))
            .err();
        if let Some(why) = failure.as_ref().filter(|_| failure != self.failure) {
            let message = format!("pg_hba.conf does not have the group's access rules, because {why}");
            report("access_rules_failed", Severity::Error, &message);
        }
        self.failure = failure;
    }

    /// The error is a clause for a message.
    fn reconcile(
        &mut self,
        view: &View,
        text: String,
        wanted: &[Rule],
        takes_over: bool,
    ) -> Result<(), String> {
        let edits = file::edits(&text, wanted);
        if edits.is_empty() {
            self.is_settled = true;
            self.foreign = None;
            return Ok(());
        }
        if self.is_settled && !takes_over {
            self.restores.retain(|at| at.elapsed() < RESTORE_PERIOD);
            if self.restores.len() >= MAX_RESTORES {
                return Err("something keeps changing its lines that end in \"# pg_ha\"".to_owned());
            }
            if self.foreign.replace(text.clone()).as_ref() != Some(&text) {
                return Ok(());
            }
        }
        let new = edits.applied_to(&text);
        hba::check(&new).map_err(|error| format!("the server would not load it: {}", error.message))?;
        if !access::replace_file(&access::path(), &text, &new)
            .map_err(|error| format!("it could not be written: {error}"))?
        {
            self.checked = None;
            return Ok(());
        }
        if !self.is_settled {
            self.late.note_change(view);
        }
        restart::reload();
        self.checksum = Some(rules::checksum(wanted));
        self.foreign = None;
        if std::mem::replace(&mut self.is_settled, true) {
            self.restores.push(Instant::now());
            let message = "put the group's access rules back into pg_hba.conf, where something had changed them; \
                           change them with \"pg_ha allow\" or \"pg_ha config apply\"";
            report("access_rules_restored", Severity::Warning, message);
        } else {
            report(
                "access_rules_applied",
                Severity::Info,
                "wrote the group's access rules into pg_hba.conf",
            );
        }
        Ok(())
    }
}

fn report(kind: &str, severity: Severity, message: &str) {
    pgrx::log!("pg_ha controller: {message}");
    events::record(kind, severity, message, serde_json::json!({}));
}
