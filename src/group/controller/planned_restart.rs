//! Planned restarts: makes the plan for `ha.restart()` and `ha.reinit()`, and performs this member's steps as
//! [`pg_ha_failover::restart`] directs.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_failover::rejoin::nearby::nearby_source;
use pg_ha_failover::restart::{self as policy, Limits, RestartAction, RestartFacts};
use pg_ha_model::group::{GroupState, MemberKind, RestartPlan, StepState};
use pg_ha_model::{Lsn, NodeId, PgTimestamp};
use serde_json::{Value, json};

use super::{Controller, LocalMember, View, requests};
use crate::group::run_id;
use crate::group::trial::Trial;
use crate::node::events::{self, Severity};
use crate::pg::error::sentence;
use crate::pg::{self, server, thread, wal};
use crate::shmem::mailbox::request::{RequestError, RequestResult};

/// How long the primary waits for its checkpoint. Clients continue meanwhile.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a leader tries to hand over before it stops.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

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

fn name(state: &GroupState, node: NodeId) -> String {
    let member = state.members.get(&node);
    format!("\"{}\"", member.map_or("", |member| member.name.as_str()))
}

fn names(state: &GroupState, nodes: &[NodeId]) -> String {
    let all: Vec<String> = nodes.iter().map(|node| name(state, *node)).collect();
    all.join(", ")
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
            policy::restart_action(local.rules.view(), &self.facts)?,
            plan.reinit,
        ))
    }
}

impl Controller {
    /// Answers a session with the plan that it is to store, and a description. Null: it should ask again, because a
    /// member has not read its configuration since the last change.
    pub(super) fn plan_restart(&self, node_name: Option<&str>, reinit: bool, patient: bool) -> RequestResult {
        let local = self.view.local.as_ref().ok_or_else(requests::no_member)?;
        let state = local.state().ok_or_else(requests::no_member)?;
        let verb = if reinit { "reinitialize" } else { "restart" };
        let action = node_name.map_or(format!("{verb} the group"), |name| {
            format!("{verb} member \"{name}\"")
        });
        local.require_returned(&action, node_name)?;
        let only = node_name.map(|name| requests::find(name, state)).transpose()?;
        self.check_versions()?;
        let refuse = |detail: &str, hint: &str| {
            Err(RequestError::new("55000", format!("cannot {action}"))
                .detail(sentence(detail))
                .hint(hint))
        };
        if state.restart_plan().is_some_and(|plan| plan.current().is_some()) {
            return refuse(
                "Another restart is in progress",
                "See ha.status_restart. Wait, or call ha.restart_cancel().",
            );
        }
        let Some(primary) = state.confirmed() else {
            return refuse(
                "The group is choosing a primary",
                "Wait until ha.status shows a primary.",
            );
        };
        let has_data = |node: &NodeId| {
            state
                .members
                .get(node)
                .is_some_and(|member| member.kind == MemberKind::Data)
        };
        if reinit && only.is_none_or(|node| node == primary || !has_data(&node)) {
            return refuse(
                "It is not a standby",
                "Name a standby. To replace the primary's data, switch over first.",
            );
        }
        // A standby that was registered but never started has nothing to restart.
        let exists = |node: &NodeId| {
            local.rules.view().is_up(*node) || state.voters().any(|voter| voter.id.node == *node)
        };
        let members: Vec<NodeId> = match only {
            Some(node) => vec![node],
            None => state.members.keys().copied().filter(exists).collect(),
        };
        if let Some(why) = members
            .iter()
            .find_map(|node| policy::can_spare(local.rules.view(), *node, reinit).err())
        {
            return match patient {
                true => Ok(Value::Null),
                false => refuse(
                    &why,
                    "See ha.status and ha.doctor(). A member whose server is down must be started first.",
                ),
            };
        }
        let (limits, unsettled) = self.member_limits(local, state);
        let matters = |node: &NodeId| members.contains(node) || members.contains(&primary);
        if !reinit && unsettled.iter().any(matters) {
            let detail = format!(
                "The group's parameters are not applied on {}",
                names(state, &unsettled)
            );
            return match patient {
                true => Ok(Value::Null),
                false => refuse(
                    &detail,
                    "See the event parameters_rejected in ha.events on that member.",
                ),
            };
        }
        let too_low = policy::too_low(primary, &limits);
        if only == Some(primary) && !too_low.is_empty() {
            let detail = format!(
                "The primary would have a higher max_connections, or a related limit, than {}",
                names(state, &too_low)
            );
            return refuse(
                &detail,
                "Restart the standbys first, or call ha.restart() without a name.",
            );
        }
        let order = match only {
            Some(_) => members,
            None => policy::order(primary, &members, &limits),
        };
        let nearby = only.and_then(|node| nearby_source(self.view.rules()?, node, |_| true));
        let message = announcement(state, &order, reinit.then_some(nearby.unwrap_or(primary)));
        let plan = RestartPlan::new(PgTimestamp(pg::now()), state.epoch.number, reinit, &order);
        Ok(json!([
            state.entries.get(RestartPlan::KEY),
            plan.to_string(),
            message
        ]))
    }

    /// The limits of the running members with data, and the members that have not applied all of the log to their
    /// configuration files.
    fn member_limits(
        &self,
        local: &LocalMember,
        state: &GroupState,
    ) -> (BTreeMap<NodeId, Limits>, Vec<NodeId>) {
        let (mut limits, mut unsettled) = (BTreeMap::new(), Vec::new());
        for (node, member) in &state.members {
            if member.kind != MemberKind::Data || !local.rules.view().is_up(*node) {
                continue;
            }
            let report = match self.view.peer_status.get(node) {
                Some(peer) => peer.member_status.limits,
                None => self.observer.limits,
            };
            match report.filter(|report| report.applied >= local.core.consensus().applied()) {
                Some(report) => {
                    let (running, next) = (report.running, report.next);
                    limits.insert(*node, Limits { running, next });
                }
                None => unsettled.push(*node),
            }
        }
        (limits, unsettled)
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
        let local = self.view.local.as_mut()?;
        let state = local.state()?;
        let successor = state.voters().map(|voter| voter.id.node).find(|node| {
            *node != local.me.node && Some(*node) != state.primary() && local.rules.view().is_up(*node)
        });
        match successor.filter(|_| local.core.consensus().is_leader() && waited < TRANSFER_TIMEOUT) {
            Some(node) => {
                if let Err(error) = local.core.transfer_leadership(node) {
                    self.handle_raft_error(&error);
                }
                None
            }
            None => Some(Ok(())),
        }
    }

    fn stop_as_planned(&mut self, reinit: bool) {
        if !self.routers.drain(&self.view) || self.is_stopping() {
            return;
        }
        if std::mem::replace(&mut self.restart.stopped, true) {
            self.restart.facts.stop_error =
                Some("\"ha.restart_command\" failed; see its ha.events".to_owned());
            return;
        }
        let message = match reinit {
            true => "restarting to take a new base backup, as requested",
            false => "restarting as requested",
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

/// The description of a plan for the caller. `source`: the member that they are to be copied from, if they are.
fn announcement(state: &GroupState, order: &[NodeId], source: Option<NodeId>) -> String {
    let mut message = match source {
        Some(source) => format!(
            "{} will take a new base backup of {}",
            names(state, order),
            name(state, source)
        ),
        None => format!("restarting {}", names(state, order)),
    };
    if state.voters().count() == 2 {
        message.push_str("; a group of two voters accepts no commits while either is down");
    }
    message.push_str("; see ha.status_restart for the progress");
    message
}
