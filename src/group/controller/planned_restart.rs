//! Planned restarts: makes the plan for `ha.restart()` and `ha.reinit()`, and performs this member's steps as
//! [`pg_ha_failover::restart`] directs.

use std::os::unix::fs::MetadataExt;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_failover::request::{no_member, plan};
use pg_ha_failover::restart::{self as policy, Limits, RestartAction, RestartFacts};
use pg_ha_model::group::{GroupState, RestartPlan, StepState};
use pg_ha_model::{Lsn, Millis, NodeId, PgTimestamp};
use serde_json::json;

use super::{Controller, View};
use crate::group::run_id;
use crate::group::trial::Trial;
use crate::node::events::{self, Severity};
use crate::pg::{self, server, thread, wal};
use crate::shmem::mailbox::request::RequestResult;

/// How long the primary waits for its checkpoint. Clients continue meanwhile.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of this member's current step.
#[derive(Default)]
pub(super) struct RestartTask {
    /// The plan and the number of its finished steps.
    step: Option<(PgTimestamp, usize)>,
    facts: RestartFacts,
    preparation: Option<Preparation>,
    stopped: bool,
}

struct Preparation {
    since: Instant,
    trial: Option<JoinHandle<Result<(), String>>>,
    /// On the primary: the position that the checkpoint must reach.
    checkpoint: Lsn,
}

/// A number that changes when a base backup replaces the data, since that is made beside the old data.
fn data_id() -> u64 {
    std::fs::metadata(server::data_directory().join("global/pg_control")).map_or(0, |found| found.ino())
}

impl RestartTask {
    /// This member's next action in the plan, and whether the plan takes new base backups.
    fn step(&mut self, view: &View) -> Option<(RestartAction, bool)> {
        let local = view.local.as_ref()?;
        let plan = local
            .state()?
            .restart_plan()
            .filter(|plan| plan.current().is_some())?;
        let done = plan.steps.iter().filter(|step| step.state == StepState::Done);
        let step = Some((plan.requested_at, done.count()));
        if self.step != step {
            *self = RestartTask {
                step,
                facts: RestartFacts {
                    run: run_id::get(),
                    data: data_id(),
                    ..RestartFacts::default()
                },
                ..RestartTask::default()
            };
        }
        Some((
            policy::restart_action(local.core.view(), &self.facts)?,
            plan.reinit,
        ))
    }
}

impl Controller {
    /// Answers a session with the plan that it is to store, and a description. Null: it should ask again, because a
    /// member has not read its configuration since the last change.
    pub(super) fn plan_restart(&self, name: Option<&str>, reinit: bool, patient: bool) -> RequestResult {
        let local = self.view.local.as_ref().ok_or_else(no_member)?;
        let limits = |node: NodeId| {
            let report = match self.view.peer_status.get(&node) {
                Some(peer) => peer.member_status.limits,
                None => self.observer.limits,
            };
            let report = report.filter(|report| report.applied >= local.core.consensus().applied())?;
            Some(Limits {
                running: report.running,
                next: report.next,
            })
        };
        let request = plan::Restart {
            name,
            reinit,
            patient,
            at: PgTimestamp(pg::now()),
        };
        let planned = plan::restart(&local.core, request, limits)?;
        let last = local
            .state()
            .and_then(|state| state.entries.get(RestartPlan::KEY));
        Ok(json!(planned.map(|(plan, message)| (
            last,
            plan.to_string(),
            message
        ))))
    }

    /// Performs this member's part of the plan.
    pub(super) fn maintain_restart(&mut self) {
        let Some((action, reinit)) = self.restart.step(&self.view) else {
            return;
        };
        self.poll_fast();
        match action {
            RestartAction::Prepare => self.restart.facts.prepared = self.prepare_restart(),
            RestartAction::Drain => self.restart.facts.drained = self.routers.drain(&self.view),
            RestartAction::Stop => self.stop_as_planned(reinit),
            RestartAction::Update(next) => self.propose_entry(RestartPlan::KEY, Some(next.to_string())),
        }
    }

    /// Tries the start, runs a checkpoint on the primary, and hands over the Raft leadership. `None`: not finished.
    fn prepare_restart(&mut self) -> Option<Result<(), String>> {
        let would_fail = |error| Some(Err(format!("its server would not start again: {error}")));
        if self.parameters.is_busy() {
            return None;
        }
        let Some(preparation) = &mut self.restart.preparation else {
            let trial = Trial::new(&[]);
            let trial = match thread::spawn(move || trial.run()) {
                Ok(running) => Some(running),
                Err(error) => return Some(Err(format!("could not start a thread: {error}"))),
            };
            let mut checkpoint = Lsn(0);
            if self.view.status.role == ServerRole::Primary {
                checkpoint = self.view.status.end.lsn;
                wal::request_checkpoint();
                self.observer.await_checkpoint();
            }
            let since = Instant::now();
            self.restart.preparation = Some(Preparation {
                since,
                trial,
                checkpoint,
            });
            return None;
        };
        if let Some(trial) = preparation.trial.take_if(|trial| trial.is_finished())
            && let Err(error) = trial
                .join()
                .unwrap_or_else(|_| Err("the trial failed".to_owned()))
        {
            return would_fail(error);
        }
        let waited = preparation.since.elapsed();
        if preparation.trial.is_some()
            || self.view.status.checkpoint < preparation.checkpoint && waited < CHECKPOINT_TIMEOUT
        {
            return None;
        }
        match policy::next_leader(self.view.rules()?, Millis(waited.as_millis() as u64)) {
            Some(node) => {
                self.with_core(|core| core.transfer_leadership(node));
                None
            }
            None => Some(Ok(())),
        }
    }

    fn stop_as_planned(&mut self, reinit: bool) {
        if !self.routers.drain(&self.view) || self.view.is_stopping() {
            return;
        }
        if std::mem::replace(&mut self.restart.stopped, true) {
            self.restart.facts.stop_error =
                Some("\"ha.restart_command\" failed; see its ha.events".to_owned());
            return;
        }
        let message = if reinit {
            "restarting to take a new base backup, as requested"
        } else {
            "restarting as requested"
        };
        pgrx::log!("pg_ha controller: {message}");
        events::record("restart", Severity::Info, message, json!({}));
        let primary = self.view.state().and_then(GroupState::confirmed);
        let stopped = match primary.filter(|_| reinit) {
            Some(source) => self.restart_to_rejoin(true, source),
            None => self.restart_server(&self.responsive_senders()),
        };
        self.restart.facts.stop_error = stopped.err().map(|report| report.to_string());
    }
}
