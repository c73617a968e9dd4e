//! Requests from sessions. A query is answered at once from local state. A change becomes a plan, which
//! [`pg_ha_failover::request`] steps until the group has applied it.

use std::time::{Duration, Instant};

use pg_ha_failover::request::{
    Goal, Plan, Progress, Reply, RequestError, RequestId, Requests, consent, force, no_member, plan,
};
use pg_ha_failover::{commits, start_delay, strictness};
use pg_ha_model::group::{GroupState, Member, MemberId, MemberKind, REPORTING, RaftRole, SETTINGS};
use pg_ha_model::{NodeId, PgTimestamp};
use serde_json::{Value, json};

use super::{Controller, dsn, now, report, restore};
use crate::group::membership;
use crate::pg;
use crate::shmem::mailbox::request::{MemberFault, NewMember, Request, RequestResult};
use crate::shmem::mailbox::{self, Taken};

/// The time a session gets to send its response to its client before a shutdown.
const RESPONSE_GRACE: Duration = Duration::from_millis(50);
/// The time a session gets to send the response to a request that was answered before the shutdown was decided, such as
/// `ha.rejoin`. It can be longer, because a switchover waits only until the response is sent.
pub(super) const ANSWERED_GRACE: Duration = Duration::from_millis(500);
/// The longest time that a shutdown which keeps no client waiting is put off for a session that has not sent its response.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The sessions that wait for the group, and those that were just answered.
#[derive(Default)]
pub(super) struct Sessions {
    requests: Requests,
    last_answered: Option<Instant>,
    /// The sessions that were answered within [`DELIVERY_TIMEOUT`], and when.
    answered: Vec<(i32, Instant)>,
}

/// What a request comes to.
enum Handling {
    Answer(Value),
    Submit(Plan),
}

impl Sessions {
    /// The process ids of the sessions that wait for a change of primary.
    pub(super) fn awaiting_new_primary(&self) -> Vec<i32> {
        let waiting = self.requests.awaiting_new_primary();
        waiting.filter_map(|id| mailbox::sender(Taken(id.0))).collect()
    }

    /// The time that sessions need to send their responses before the server stops.
    pub(super) fn response_grace(&self) -> Duration {
        if self.requests.is_empty() {
            self.last_answered
                .map_or(Duration::ZERO, |at| ANSWERED_GRACE.saturating_sub(at.elapsed()))
        } else {
            RESPONSE_GRACE
        }
    }

    /// Whether every session has sent its response, so that the rest of [`Self::response_grace`] is not needed.
    pub(super) fn are_delivered(&self) -> bool {
        self.requests.is_empty() && !self.is_delivering()
    }

    /// Whether a session that was just answered may not have sent its response yet.
    pub(super) fn is_delivering(&self) -> bool {
        self.answered
            .iter()
            .any(|(pid, at)| at.elapsed() < DELIVERY_TIMEOUT && !pg::server::is_idle_or_gone(*pid))
    }

    /// Whether a request is pending, so that the controller should poll often.
    pub(super) fn is_waiting(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Answers a session that has waited.
    fn finish(&mut self, id: RequestId, outcome: Result<Reply, RequestError>) {
        self.last_answered = Some(Instant::now());
        self.answered.retain(|(_, at)| at.elapsed() < DELIVERY_TIMEOUT);
        self.answered
            .extend(mailbox::sender(Taken(id.0)).map(|pid| (pid, Instant::now())));
        reply(Taken(id.0), &outcome.map(value_of));
    }
}

impl Controller {
    /// Takes a session's request.
    pub(super) fn handle_session(&mut self, taken: Taken, bytes: &[u8]) {
        let request = serde_json::from_slice(bytes).map_err(|error| {
            RequestError::new("XX000", "could not decode the request").detail(error.to_string())
        });
        match request.and_then(|request| self.dispatch(request)) {
            Ok(Handling::Submit(plan)) => self.submit(RequestId(taken.0), plan),
            Ok(Handling::Answer(value)) => reply(taken, &Ok(value)),
            Err(error) => reply(taken, &Err(error)),
        }
    }

    fn set_reporting(&self, node_id: u32, is_on: bool) -> Result<Handling, RequestError> {
        let local = self.view.local.as_ref().ok_or_else(no_member)?;
        let state = local.state().ok_or_else(no_member)?;
        let Some(target) = member(state, node_id) else {
            // A node of another group.
            return Ok(Handling::Answer(Value::Bool(false)));
        };
        plan::set_reporting(&local.core, target.id.node, is_on).map(Handling::Submit)
    }

    fn dispatch(&mut self, request: Request) -> Result<Handling, RequestError> {
        use Handling::{Answer, Submit};
        let core = self
            .view
            .local
            .as_ref()
            .map(|local| &local.core)
            .ok_or_else(no_member);
        let state = self.view.state().ok_or_else(no_member);
        let is_forcing = self.sessions.requests.is_forcing();
        Ok(match request {
            Request::AddMember(new) => {
                membership::store_uid(new.node_id, &new.node_uid).map_err(|error| {
                    RequestError::new("58030", "could not record the new member").detail(error.to_string())
                })?;
                Submit(plan::add_member(new_member(&new, state?)?))
            }
            Request::RemoveMember { node_id } => Submit(plan::remove_member(core?, node_id)?),
            Request::SetMember {
                node_id,
                option,
                value,
            } if option == REPORTING => self.set_reporting(node_id, value == "true")?,
            Request::SetMember {
                node_id,
                option,
                value,
            } => set_member(state?, node_id, &option, &value)?,
            Request::SetPaused(paused) => Submit(plan::set_paused(state?, paused)),
            Request::SetSetting { name, value } => Submit(plan::set_setting(core?, name, value)?),
            Request::SetEntry { key, expected, value } => {
                let plan = plan::set_entry(core?, key, expected, value)?;
                // The session reads the file next.
                self.mirror_entries();
                Submit(plan)
            }
            Request::Promote {
                node_name,
                force: true,
            } => Submit(force::plan(core?, node_name.as_deref(), is_forcing)?),
            Request::Promote {
                node_name: target,
                force: false,
            }
            | Request::Switchover { target, at: None } => {
                Submit(plan::switchover(state?, target.as_deref())?)
            }
            // That is a time of infinity.
            Request::Switchover {
                at: Some(i64::MAX), ..
            } => Submit(plan::cancel_switchover(state?)),
            Request::Switchover { target, at: Some(at) } => {
                Submit(plan::schedule(state?, target.as_deref(), PgTimestamp(at))?)
            }
            Request::Rejoin { node_name } => {
                let core = core?;
                let plan = plan::rejoin(core, node_name.as_deref())?;
                if matches!(&plan, Plan::Await(Goal::Readmitted { from }) if from.node == core.id().node) {
                    // Retry at once whatever is waiting for a delay.
                    self.maintenance.try_now();
                }
                Submit(plan)
            }
            Request::PlanRestart {
                node_name,
                reinit,
                patient,
            } => Answer(self.plan_restart(node_name.as_deref(), reinit, patient)?),
            Request::RepairDsn { node_id, dsn } => Answer(self.repair_dsn(node_id, dsn)?),
            Request::Restore(step) => Submit(restore::plan(core?, step)?),
            Request::RestoreStanding => Answer(json!(restore::standing(&self.view)?)),
            Request::ExplainPromotion => Answer(json!(force::explain(core?, is_forcing)?)),
            Request::ExplainSwitchover(target) => {
                Answer(json!(plan::explain_switchover(core?, target.as_deref())))
            }
            Request::ExplainOptions(options) => Answer(json!(
                state
                    .ok()
                    .and_then(|state| consent::lost_failover(state, &options))
            )),
            Request::ExplainRejoin(name) => {
                let member = consent::rewound_by_rejoin(core?, name.as_deref());
                Answer(json!(member.map(|member| (&member.name, &member.dsn))))
            }
            Request::Explain(faults) => Answer(self.candidates(faults)?),
            Request::ExplainCommits => Answer(json!(commits::notice(core?.view()))),
            Request::Settings => Answer(settings(state?)),
            Request::History => Answer(history(state?)),
            Request::Members => Answer(self.member_infos()?),
            Request::Report => {
                self.publish_status();
                Answer(json!(report::build(&self.view, &mut self.surveys, true)))
            }
            Request::GroupStatus => {
                let mut status = self.group_status();
                status.report = report::build(&self.view, &mut self.surveys, false);
                Answer(json!(status))
            }
            Request::Guest(guest) => {
                self.routers.note_guest(guest);
                Answer(json!(self.group_status().topology))
            }
        })
    }

    fn submit(&mut self, id: RequestId, plan: Plan) {
        let outcome = match &mut self.view.local {
            Some(local) => self
                .sessions
                .requests
                .submit(now(), &mut local.core, id, plan)
                .map(Ok),
            None => Some(Err(no_member())),
        };
        if let Some(outcome) = outcome {
            reply(Taken(id.0), &outcome.map(value_of));
        }
    }

    /// Steps the pending requests, and answers those that have ended.
    pub(super) fn advance_requests(&mut self) {
        let (is_stopping, mut finished) = (self.view.is_stopping(), Vec::new());
        while let Some(local) = &mut self.view.local {
            let is_awaited = |id: RequestId| mailbox::is_awaited(Taken(id.0));
            let steps = self
                .sessions
                .requests
                .step(now(), &mut local.core, is_stopping, is_awaited);
            let has_more = local.core.pending_write().is_some() || !steps.is_empty();
            self.drive();
            for step in steps {
                match step {
                    Progress::Finished(id, outcome) => finished.push((id, outcome)),
                    Progress::StartGeneration(id, generation) => match self.start_generation(&generation) {
                        Ok(()) => self.submit(id, generation.plan()),
                        Err(error) => finished.push((id, Err(error))),
                    },
                }
            }
            if !has_more {
                break;
            }
        }
        if finished.is_empty() {
            return;
        }
        // Update `ha.status` first, so that it agrees with the response.
        self.with_core(|core| core.settle());
        self.publish_status();
        for (id, outcome) in finished {
            self.sessions.finish(id, outcome);
        }
    }

    /// Rows of `ha.explain_failover`.
    fn candidates(&self, faults: Vec<(u32, MemberFault)>) -> RequestResult {
        let local = self.view.local.as_ref().filter(|local| local.state().is_some());
        let local = local.ok_or_else(no_member)?;
        let impairments = faults
            .into_iter()
            .filter_map(|(node, fault)| Some((NodeId::new(node).ok()?, fault.into())));
        let name = |node: NodeId| {
            local
                .state()
                .and_then(|state| state.members.get(&node))
                .map_or_else(|| node.to_string(), |member| member.name.clone())
        };
        let mut rows = local.core.view().explain_with(impairments.collect());
        pg_ha_failover::stop::explain_wait(local.core.view(), &mut rows);
        Ok(rows
            .into_iter()
            .map(|row| {
                serde_json::json!({
                    "node_name": name(row.node),
                    "eligible": row.eligible,
                    "reason": row.reason,
                    "timeline": row.timeline.map(|timeline| timeline.0),
                    "flush_lsn": row.flush.map(|lsn| lsn.0),
                    "bytes_behind": row.bytes_behind,
                    "priority": row.priority,
                })
            })
            .collect())
    }
}

fn member(state: &GroupState, node_id: u32) -> Option<&Member> {
    state.members.get(&NodeId::new(node_id).ok()?)
}

fn set_member(state: &GroupState, node_id: u32, option: &str, value: &str) -> Result<Handling, RequestError> {
    let Some(member) = member(state, node_id) else {
        // A node of another group.
        return Ok(Handling::Answer(Value::Bool(false)));
    };
    if option == "dsn" {
        dsn::check_length(state, member, value)?;
    }
    plan::set_member(state, member.id.node, option, value).map(Handling::Submit)
}

fn settings(state: &GroupState) -> Value {
    let values = SETTINGS.map(|info| {
        if info.name == strictness::SETTING.name {
            (strictness::SETTING, Some(strictness::shown(state).to_owned()))
        } else {
            (info, state.settings.get(info.name))
        }
    });
    let delay = (start_delay::SETTING, Some(start_delay::shown(state).to_owned()));
    let rows = values.into_iter().chain([delay]);
    rows.map(|(info, value)| json!((info.name, value, info.default, info.description)))
        .collect()
}

fn history(state: &GroupState) -> Value {
    state
        .history
        .iter()
        .map(|row| {
            json!({
                "epoch": row.epoch.number,
                "generation": row.epoch.generation,
                "node_name": row.node_name,
                "timeline": row.timeline.0,
                "start_lsn": row.start.0,
                "started_at": row.started_at.0,
                "reason": row.reason,
            })
        })
        .collect()
}

fn new_member(new: &NewMember, state: &GroupState) -> Result<Member, RequestError> {
    let node = NodeId::new(new.node_id).map_err(|error| RequestError::new("22023", error.to_string()))?;
    let incarnation = state
        .incarnations
        .get(&node)
        .copied()
        .unwrap_or(0)
        .saturating_add(1);
    let member = Member {
        id: MemberId { node, incarnation },
        name: new.node_name.clone(),
        kind: if new.witness {
            MemberKind::Witness
        } else {
            MemberKind::Data
        },
        raft_role: RaftRole::Learner,
        dsn: new.dsn.clone(),
        region: new.region.clone(),
        priority: new.priority,
        nofailover: false,
        noloadbalance: false,
        nosync: false,
    };
    dsn::check_length(state, &member, &member.dsn)?;
    Ok(member)
}

fn value_of(reply: Reply) -> Value {
    match reply {
        Reply::Flag(flag) => Value::Bool(flag),
        Reply::Message(message) => Value::String(message),
        Reply::Scheduled { to, at } => json!(format!(
            "switchover to {to} is scheduled for {}",
            pg::time_text(at.0)
        )),
    }
}

/// Sends a session its response.
fn reply(taken: Taken, outcome: &RequestResult) {
    mailbox::respond(taken, &serde_json::to_vec(outcome).unwrap_or_default());
}
