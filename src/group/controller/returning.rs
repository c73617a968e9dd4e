//! The return of a member of a stale generation: it learns of the forced promotion, lists its lost commits, and is
//! readmitted, by itself after a takeover or by `ha.rejoin`.

use std::io;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pg_ha_failover::Input;
use pg_ha_failover::returning::{Divergence, divergence, may_return, own_history};
use pg_ha_model::NodeId;
use pg_ha_model::group::{Command, Generation, MemberId, RaftRole, Readmission, WalEnd};
use serde_json::json;

use super::join::PacketRejection;
use super::log_throttle::log_once;
use super::requests::{Goal, no_member};
use super::transport::generation::GenerationReport;
use super::transport::packet::{Packet, RejectReason};
use super::{Controller, LocalMember, now};
use crate::group::lost_commits::{self, Summary};
use crate::group::membership;
use crate::node::events::{self, Severity};
use crate::pg::error::quoted_list;
use crate::pg::thread;
use crate::shmem::mailbox::request::RequestError;

/// Between two attempts to list the lost commits.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The listing of this member's lost commits.
#[derive(Default)]
pub(super) struct Listing {
    /// The latest generation that was heard, and its timelines as its primary last sent them.
    latest: Option<Generation>,
    history: Option<Vec<WalEnd>>,
    listed: Option<Summary>,
    running: Option<JoinHandle<io::Result<Summary>>>,
    failed_at: Option<Instant>,
}

impl Listing {
    fn divergence(&self, local: &LocalMember) -> Option<Divergence> {
        divergence(local.rules.view(), self.history.as_ref()?)
    }

    /// The list, unless the WAL or the fork has changed since.
    fn current(&self, local: &LocalMember) -> Option<Summary> {
        self.listed
            .filter(|summary| Some(summary.wal) == self.divergence(local))
    }

    /// Starts or finishes a listing that is due.
    pub(super) fn step(&mut self, local: Option<&LocalMember>) {
        if let Some(thread) = self.running.take_if(|thread| thread.is_finished()) {
            let outcome = thread
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("the thread failed")));
            self.finish(outcome);
        }
        let Some(local) = local.filter(|local| local.membership.left_behind.is_some()) else {
            (self.latest, self.history, self.listed) = (None, None, None);
            return;
        };
        let is_due = self.running.is_none()
            && self.current(local).is_none()
            && self.failed_at.is_none_or(|at| at.elapsed() >= RETRY_DELAY);
        let Some(wal) = self.divergence(local).filter(|_| is_due) else {
            return;
        };
        // The WAL may be gone by now.
        self.listed = lost_commits::summary().filter(|stored| stored.wal == wal);
        if self.listed.is_none() {
            match thread::spawn(lost_commits::lister(wal, &own_history(local.rules.view()))) {
                Ok(thread) => self.running = Some(thread),
                Err(error) => self.finish(Err(error)),
            }
        }
    }

    fn finish(&mut self, outcome: io::Result<Summary>) {
        let summary = match outcome {
            Ok(summary) => *self.listed.insert(summary),
            Err(error) => {
                self.failed_at = Some(Instant::now());
                return log_once(format!("could not list the lost commits: {error}"));
            }
        };
        if summary.may_have_commits() {
            let message = format!(
                "this server has {} after {} that the new primary lacks; see ha.lost_commits",
                summary.describe(),
                summary.wal.fork
            );
            pgrx::log!("pg_ha controller: {message}");
            let details = json!({"commits": summary.commits, "complete": summary.is_complete});
            events::record("lost_commits", Severity::Warning, &message, details);
        }
    }
}

impl LocalMember {
    /// Fails if a forced promotion has left this member or the named one behind. Neither hears the other then, and the
    /// stale one may have the only copy of some commits.
    pub(super) fn require_returned(&self, action: &str, name: Option<&str>) -> Result<(), RequestError> {
        let state = self.state().ok_or_else(no_member)?;
        let returning = state
            .members
            .values()
            .filter(|member| state.readmission(member.id.node).is_some());
        let mut left_behind = returning
            .chain(&state.detached)
            .map(|member| member.name.as_str());
        let stale = match self.membership.left_behind {
            Some(_) => Some(self.membership.node_name.as_str()),
            None => left_behind.find(|other| Some(*other) == name),
        };
        let Some(stale) = stale else { return Ok(()) };
        Err(RequestError::new("55000", format!("cannot {action}"))
            .detail(format!(
                "A forced promotion has left member \"{stale}\" behind, and it may have commits that the new primary lacks."
            ))
            .hint(format!(
                "See ha.lost_commits there, and copy the rows that you need. Then \"pg_ha rejoin {stale}\" discards those \
                 commits and makes it a standby. If its data is gone, set it up again with \"pg_ha standby\"."
            )))
    }

    /// The rejection for a sender that has missed a takeover.
    pub(super) fn reject_stale(&self, packet: &Packet) -> PacketRejection {
        // An invitation needs it.
        if let Some(sender) = packet.sender().filter(|_| !packet.from_uid.is_empty())
            && self
                .state()
                .is_some_and(|state| state.readmission(sender.node).is_some())
            && membership::uid_of(sender.node).is_none()
            && let Err(error) = membership::store_uid(u32::from(sender.node.get()), &packet.from_uid)
        {
            log_once(error.to_string());
        }
        PacketRejection {
            why: missed_takeover(
                &packet.from_name,
                self.state().map_or(0, |state| state.epoch.generation),
            ),
            verdict: Some(RejectReason::LeftBehind),
        }
    }
}

fn missed_takeover(name: &str, generation: u32) -> String {
    format!(
        "a forced promotion has started generation {generation}, and member \"{name}\" has not returned since"
    )
}

impl Controller {
    /// Marks this member as of a stale generation. It must neither vote nor commit until it is readmitted.
    pub(super) fn mark_stale_generation(&mut self, why: &str) {
        let Some(local) = &mut self.view.local else { return };
        if local.membership.left_behind.is_none() {
            local.membership.left_behind = Some(why.to_owned());
            if let Err(error) = lost_commits::remove().and(membership::save(&local.membership)) {
                log_once(error.to_string());
            }
            events::record("left_behind", Severity::Warning, why, json!({}));
        }
        let actions = local.rules.step(now(), Input::Superseded);
        self.perform(actions);
    }

    /// Takes the report of a later generation, on a member that is marked as stale.
    pub(super) fn hear_later_generation(&mut self, report: &GenerationReport) {
        let Some(local) = &mut self.view.local else { return };
        local.rules.hear_later_generation(now());
        let (generation, timeline) = local.membership.superseded_by.unwrap_or_default();
        let latest = Some((generation.max(report.number), timeline.max(report.last_timeline)));
        if std::mem::replace(&mut local.membership.superseded_by, latest) != latest
            && let Err(error) = membership::save(&local.membership)
        {
            log_once(error.to_string());
        }
        let (listing, history) = (&mut self.listing, report.history());
        if report.generation() > listing.latest || report.generation() == listing.latest && history.is_some()
        {
            (listing.latest, listing.history) = (report.generation(), history);
        }
    }

    /// Decides on a packet in which a later generation asks this member to return. An error says why it does not yet.
    pub(super) fn consider_return(
        &mut self,
        packet: &Packet,
        terms: Readmission,
    ) -> Result<(), PacketRejection> {
        if let Some(report) = &packet.generation {
            self.mark_stale_generation(&missed_takeover(&packet.to_name, report.number));
            self.hear_later_generation(report);
        }
        let local = self.view.local.as_ref().ok_or("")?;
        let terms = if local.wants_rejoin {
            Readmission::Ordered
        } else {
            terms
        };
        // Another generation may have another fork.
        let inviter = packet.generation.as_ref().and_then(GenerationReport::generation);
        let listed = self
            .listing
            .current(local)
            .filter(|_| inviter == self.listing.latest);
        let has_commits = listed.map(|summary| summary.may_have_commits());
        if may_return(local.rules.view(), terms, has_commits) {
            // A witness cannot invite.
            return packet.invitation.as_ref().map(drop).ok_or("".into());
        }
        let name = &local.membership.node_name;
        Err(match listed {
            None => format!("member \"{name}\" has not listed its lost commits yet"),
            Some(summary) => format!(
                "member \"{name}\" keeps {} that the new primary lacks, {}",
                summary.describe(),
                lost_commits::AWAITS_REJOIN
            ),
        }
        .into())
    }

    /// Readmits a member of a stale generation. Can be called on that member or in the new generation.
    pub(super) fn rejoin(&mut self, name: Option<&str>) -> Result<(Option<Command>, Goal), RequestError> {
        let local = self.view.local.as_mut().ok_or_else(no_member)?;
        let own = local.membership.node_name.clone();
        let name = name.unwrap_or(&own).to_owned();
        if name == own && local.membership.left_behind.is_some() {
            local.wants_rejoin = true;
            let goal = Goal::Returned {
                node: local.me.node,
                after: Some(local.state().ok_or_else(no_member)?.generation()),
            };
            self.poll_fast();
            return Ok((None, goal));
        }
        let state = local.state().ok_or_else(no_member)?;
        if let Some(left) = state.detached.iter().find(|member| member.name == name) {
            let command = readmit_command(local, left.id.node).ok_or_else(no_member)?;
            return Ok((Some(command), Goal::Readmitted { from: left.id }));
        }
        let Some(member) = state.members.values().find(|member| member.name == name) else {
            let detached = match state.detached.is_empty() {
                true => "none".to_owned(),
                false => quoted_list(state.detached.iter().map(|member| member.name.as_str())),
            };
            return Err(
                RequestError::new("42704", format!("node \"{name}\" is not a member of the group"))
                    .detail(format!("Members of a stale generation: {detached}."))
                    .hint("Register a new member with ha.standby_create()."),
            );
        };
        let (id, node) = (member.id, member.id.node);
        if local.membership.left_behind.is_some() {
            return Err(
                RequestError::new("55000", "cannot readmit another member from here")
                    .detail("A forced promotion has detached this server from its group.")
                    .hint(format!(
                        "Call ha.rejoin() on node \"{name}\" itself, or on the new primary."
                    )),
            );
        }
        if state.readmission(node).is_some() {
            let command = state.set_readmission(node, Some(Readmission::Ordered));
            return Ok((Some(command), Goal::Returned { node, after: None }));
        }
        if name == own {
            // Retry at once whatever is waiting for a delay.
            self.maintenance.try_now();
        }
        let from = MemberId { incarnation: 0, ..id };
        Ok((None, Goal::Readmitted { from }))
    }

    /// Proposes to readmit a detached member, at its request.
    pub(super) fn readmit(&mut self, node: NodeId) {
        let Some(local) = &mut self.view.local else { return };
        if let Some(command) = readmit_command(local, node)
            && let Err(error) = local.core.propose(&command)
        {
            self.handle_raft_error(&error);
        }
    }
}

/// The command that readmits a detached member, as a learner with a new incarnation.
fn readmit_command(local: &LocalMember, node: NodeId) -> Option<Command> {
    let state = local.state()?;
    let mut member = state
        .detached
        .iter()
        .find(|member| member.id.node == node)?
        .clone();
    let last = state.incarnations.get(&node).copied().unwrap_or(0);
    member.id.incarnation = last.max(member.id.incarnation).saturating_add(1);
    member.raft_role = RaftRole::Learner;
    Some(Command::AddLearner(member))
}
