//! Forced promotion. `ha.promote(force => true)` starts a new generation in which this member is the only voter. Under
//! `failover_scope = region` the other members are asked first, and stay members. See [`super::returning`] for the rest.

mod explain;

use pg_ha_consensus::{bootstrap_records, force};
use pg_ha_failover::force_promote::needs_force;
use pg_ha_failover::{Objection, Refusal, ServerRole, TakeoverProgress};
use pg_ha_model::group::GroupState;
use pg_ha_model::{Epoch, Timeline};

use super::requests::{self, Goal, no_member};
use super::{Controller, LocalMember, raft};
use crate::group::{membership, restart, settings};
use crate::node::events::{self, Severity};
use crate::pg::error::sentence;
use crate::shmem::mailbox::request::{Request, RequestError};
use crate::shmem::mailbox::{self, Taken};

fn refused(message: &str) -> RequestError {
    RequestError::new("55000", message)
}

fn takeover_error(refusal: Refusal, state: &GroupState) -> RequestError {
    let (cause, advice) = refusal.describe(state);
    let message = match refusal {
        Refusal::Objects(_, Objection::HearsPrimary | Objection::HasQuorum) => {
            "cannot force a promotion while the group has a quorum"
        }
        _ => "cannot promote this server now",
    };
    refused(message).detail(cause).hint(advice)
}

impl Controller {
    /// Handles the requests that act on this server, not only on the Raft log.
    pub(super) fn handle_local_request(&mut self, taken: Taken, request: Request) {
        let handled = match request {
            Request::Promote { node_name, .. } => self.promote_by_force(taken, node_name.as_deref()),
            Request::Rejoin { node_name } => self
                .rejoin(node_name.as_deref())
                .map(|(command, goal)| self.requests.wait_for(taken, command, goal)),
            Request::ExplainPromotion => return requests::reply(taken, &self.explain_promotion()),
            _ => return,
        };
        if let Err(error) = handled {
            requests::reply(taken, &Err(error));
        }
    }

    fn promote_by_force(&mut self, taken: Taken, name: Option<&str>) -> Result<(), RequestError> {
        let own = &self
            .view
            .local
            .as_ref()
            .ok_or_else(no_member)?
            .membership
            .node_name;
        if let Some(other) = name.filter(|name| *name != own.as_str()) {
            return Err(refused("cannot force the promotion of another member")
                .detail(format!("This server is node \"{own}\"."))
                .hint(format!(
                    "Connect to node \"{other}\" and call ha.promote() there."
                )));
        }
        if let Some(obstacle) = self.obstacles_to_force()?.into_iter().next() {
            return Err(obstacle);
        }
        let local = self.view.local.as_mut().ok_or_else(no_member)?;
        if !local.rules.view().takes_over_by_region() {
            return self.start_generation(taken);
        }
        local.rules.begin_takeover();
        self.takeover = Some(taken);
        self.poll_fast();
        Ok(())
    }

    /// Why this member cannot be promoted by force now.
    fn obstacles_to_force(&self) -> Result<Vec<RequestError>, RequestError> {
        let local = self.view.local.as_ref().ok_or_else(no_member)?;
        let (state, view) = (local.state().ok_or_else(no_member)?, local.rules.view());
        let obstacle = if local.is_witness() {
            refused("cannot promote a witness")
                .detail("A witness has no data.")
                .hint("Call ha.promote() on a member with data.")
        } else if self.takeover.is_some() {
            let me = local.me.node;
            takeover_error(Refusal::Objects(me, Objection::Rival(me)), state)
        } else if view.takes_over_by_region() {
            let refusals = local.rules.takeover_plan().refusals.into_iter();
            return Ok(refusals.map(|refusal| takeover_error(refusal, state)).collect());
        } else if let Some(why) = &local.membership.left_behind {
            refused("cannot promote this member").detail(sentence(why)).hint(
                "If the new generation is lost as well, make this server a group of its own: stop it, remove its state \
                 directory, start it, and promote it with pg_promote().",
            )
        } else if !needs_force(view) {
            refused("cannot force a promotion while the group has a quorum")
                .detail("A majority of the members is reachable, including those that have all commits.")
                .hint("Omit \"force\". If the other members have only just failed, wait a few seconds.")
        } else if !matches!(self.view.status.role, ServerRole::Standby | ServerRole::Primary) {
            refused("cannot promote this server now")
                .detail("It has not reached a consistent state yet, or is being restarted.")
                .hint("Try again in a moment.")
        } else {
            return Ok(Vec::new());
        };
        Ok(vec![obstacle])
    }

    /// Ends the takeover that a session waits for, once its claim has succeeded or failed.
    pub(super) fn advance_takeover(&mut self) {
        let Some(taken) = self.takeover else { return };
        self.poll_fast();
        let progress = self
            .view
            .local
            .as_ref()
            .and_then(|local| local.rules.takeover_progress());
        let ended = match progress.zip(self.view.state()) {
            _ if !mailbox::is_awaited(taken) => {
                Err(RequestError::new("57014", "the session stopped waiting"))
            }
            Some((TakeoverProgress::Waiting, _)) => return,
            Some((TakeoverProgress::Refused(refusal), state)) => Err(takeover_error(refusal, state)),
            Some((TakeoverProgress::Ready, _)) => self.start_generation(taken),
            None => Err(refused("cannot promote this server now")
                .detail("Its membership has changed meanwhile.")
                .hint("See ha.status.")),
        };
        self.takeover = None;
        if let Some(local) = &mut self.view.local {
            local.rules.end_takeover();
        }
        if let Err(error) = ended {
            requests::reply(taken, &Err(error));
        }
    }

    /// Replaces this member's log with that of a new generation. The session is answered once this member is primary.
    fn start_generation(&mut self, taken: Taken) -> Result<(), RequestError> {
        let local = self.view.local.as_ref().ok_or_else(no_member)?;
        let mut state = local.state().ok_or_else(no_member)?.clone();
        let outcome = explain::outcome(local)?;
        if let Some((generation, timeline)) = local.membership.superseded_by {
            // That generation is lost too. Should it return, it must find itself superseded.
            state.epoch.generation = state.epoch.generation.max(generation);
            state.last_timeline = state.last_timeline.max(Timeline(timeline));
        }
        let reason = "promoted by force, without a quorum";
        let next = force(&state, local.me.node, self.view.status.end, reason)
            .map_err(|error| refused("cannot promote this member").detail(format!("{error}.")))?;
        let failed =
            |error: String| RequestError::new("58030", "could not store the new generation").detail(error);
        // No standby is left to wait for.
        settings::set_synchronous_standby_names("").map_err(|report| failed(report.message().to_owned()))?;
        restart::reload();
        let records: Vec<Vec<u8>> = bootstrap_records(&next)
            .iter()
            .map(pg_ha_consensus::Record::encode)
            .collect();
        // The log is authoritative: after a crash between these two writes, the next start corrects the membership.
        membership::replace_log(&records).map_err(|error| failed(error.to_string()))?;
        let membership = local.membership.as_founder(next.founder);
        membership::save(&membership).map_err(|error| failed(error.to_string()))?;
        let core = raft::RaftDriver::start(next.founder, membership.group)
            .map_err(|error| failed(error.to_string()))?;
        let (own, generation) = (&membership.node_name, next.epoch.generation);
        let message =
            format!("node \"{own}\" was promoted by force and starts generation {generation}. {outcome}");
        pgrx::log!("pg_ha controller: {message}");
        events::record(
            "forced_promotion",
            Severity::Warning,
            &message,
            serde_json::json!({"generation": generation}),
        );
        let mut local = LocalMember::new(membership, next.founder, core);
        local.rules.skip_start_delay();
        self.standby_names = super::sync_standby_names::SyncStandbyNames::default();
        self.forget_peers();
        self.activate(local);
        let goal = Goal::NewEpoch {
            after: Epoch {
                number: next.epoch.number.saturating_sub(1),
                ..next.epoch
            },
            note: format!(" (generation {generation}). {outcome}"),
        };
        self.requests.wait_for(taken, None, goal);
        Ok(())
    }
}
