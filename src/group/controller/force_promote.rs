//! Forced promotion and its aftermath. `ha.promote(force => true)` starts a new generation with this member alone;
//! `ha.rejoin` readmits the members of the stale generation.

use pg_ha_consensus::{bootstrap_records, force};
use pg_ha_failover::{Input, Loss, ServerRole};
use pg_ha_model::group::{Command, Member, MemberId, MemberKind, RaftRole};
use pg_ha_model::{Epoch, NodeId};

use super::log_throttle::log_once;
use super::requests::{self, Goal, no_member};
use super::{Controller, LocalMember, now, raft};
use crate::group::{membership, restart, settings};
use crate::node::events::{self, Severity};
use crate::shmem::mailbox::Taken;
use crate::shmem::mailbox::request::{Request, RequestError};

impl Controller {
    /// Handles the requests that act on this server, not only on the Raft log.
    pub(super) fn handle_local_request(&mut self, taken: Taken, request: Request) {
        let begun = match request {
            Request::Promote { node_name, .. } => self.promote_by_force(node_name.as_deref()),
            Request::Rejoin { node_name } => self.rejoin(node_name.as_deref()),
            _ => return,
        };
        match begun {
            Ok((command, goal)) => self.requests.wait_for(taken, command, goal),
            Err(refused) => requests::reply(taken, &Err(refused)),
        }
    }

    fn promote_by_force(&mut self, name: Option<&str>) -> Result<(Option<Command>, Goal), RequestError> {
        let local = self.view.local.as_mut().ok_or_else(no_member)?;
        let state = local.state().ok_or_else(no_member)?.clone();
        let own = local.membership.node_name.clone();
        let refused = |message: &str| RequestError::new("55000", message);
        if let Some(other) = name.filter(|name| *name != own) {
            return Err(refused("cannot force the promotion of another member")
                .detail(format!("This server is node \"{own}\"."))
                .hint(format!(
                    "Connect to node \"{other}\" and call ha.promote() there."
                )));
        }
        if local.is_witness() {
            return Err(refused("cannot promote a witness")
                .detail("A witness has no data.")
                .hint("Call ha.promote() on a member with data."));
        }
        if let Some(why) = &local.membership.left_behind {
            return Err(refused("cannot promote this member").detail(sentence(why)).hint(
                "If the new generation is lost as well, make this server a group of its own: stop it, remove its state \
                 directory, start it, and promote it with pg_promote().",
            ));
        }
        if !local.rules.view().needs_force() {
            return Err(refused("cannot force a promotion while the group has a quorum")
                .detail("A majority of the members is reachable, including those that have all commits.")
                .hint("Omit \"force\". If the other members have only just failed, wait a few seconds."));
        }
        if !matches!(self.view.status.role, ServerRole::Standby | ServerRole::Primary) {
            return Err(refused("cannot promote this server now")
                .detail("It has not reached a consistent state yet, or is being restarted.")
                .hint("Try again in a moment."));
        }
        let unapplied = local.core.consensus().unapplied_states();
        let unapplied =
            unapplied.map_err(|error| refused("cannot promote this member").detail(format!("{error}.")))?;
        let mut others: Vec<Member> = state.members.values().cloned().collect();
        others.retain(|member| member.id != local.me && member.kind != MemberKind::Witness);
        let lost = describe_loss(local.rules.loss(&unapplied), &others);
        let next = force(
            &state,
            local.me.node,
            self.view.status.end,
            "promoted by force, without a quorum",
        )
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
        let membership = local.membership.as_incarnation(next.founder);
        membership::save(&membership).map_err(|error| failed(error.to_string()))?;
        let core = raft::RaftDriver::start(next.founder, membership.group)
            .map_err(|error| failed(error.to_string()))?;
        let generation = next.epoch.generation;
        let message =
            format!("node \"{own}\" was promoted by force and starts generation {generation}. {lost}");
        pgrx::log!("pg_ha controller: {message}");
        events::record(
            "forced_promotion",
            Severity::Warning,
            &message,
            serde_json::json!({"generation": generation}),
        );
        let local = LocalMember::new(membership, next.founder, core);
        self.standby_names = super::sync_standby_names::SyncStandbyNames::default();
        self.activate(local);
        Ok((
            None,
            Goal::NewEpoch {
                after: Epoch {
                    number: next.epoch.number.saturating_sub(1),
                    ..next.epoch
                },
                note: format!(" (generation {generation}). {lost}"),
            },
        ))
    }

    /// Readmits a member of a stale generation. Can be called on that member or in the new generation.
    fn rejoin(&mut self, name: Option<&str>) -> Result<(Option<Command>, Goal), RequestError> {
        let local = self.view.local.as_mut().ok_or_else(no_member)?;
        let own = local.membership.node_name.clone();
        let name = name.unwrap_or(&own).to_owned();
        if name == own && local.membership.left_behind.is_some() {
            local.wants_rejoin = true;
            self.poll_fast();
            let local = self.view.local.as_ref().ok_or_else(no_member)?;
            return Ok((None, Goal::Readmitted { from: local.me }));
        }
        let state = local.state().ok_or_else(no_member)?;
        if let Some(left) = state.detached.iter().find(|member| member.name == name) {
            let command = readmit_command(local, left.id.node).ok_or_else(no_member)?;
            return Ok((Some(command), Goal::Readmitted { from: left.id }));
        }
        let Some(member) = state.members.values().find(|member| member.name == name) else {
            return Err(
                RequestError::new("42704", format!("node \"{name}\" is not a member of the group"))
                    .detail(format!(
                        "Members of a stale generation: {}.",
                        quoted_names(&state.detached)
                    ))
                    .hint("Register a new member with ha.standby_create()."),
            );
        };
        let id = member.id;
        if name == own {
            // Retry at once whatever is waiting for a delay.
            self.maintenance.try_now();
        }
        Ok((
            None,
            Goal::Readmitted {
                from: MemberId { incarnation: 0, ..id },
            },
        ))
    }

    /// Proposes to readmit a member of a stale generation, at its request.
    pub(super) fn readmit(&mut self, node: NodeId) {
        let Some(local) = &mut self.view.local else { return };
        if let Some(command) = readmit_command(local, node)
            && let Err(error) = local.core.propose(&command)
        {
            self.handle_raft_error(&error);
        }
    }

    /// Marks this member as of a stale generation. It must neither vote nor commit until it is readmitted.
    pub(super) fn mark_stale_generation(&mut self, why: &str) {
        let Some(local) = &mut self.view.local else { return };
        if local.membership.left_behind.is_none() {
            local.membership.left_behind = Some(why.to_owned());
            if let Err(error) = membership::save(&local.membership) {
                log_once(error.to_string());
            }
            events::record("left_behind", Severity::Warning, why, serde_json::json!({}));
        }
        let Some(local) = &mut self.view.local else { return };
        let actions = local.rules.step(now(), Input::Superseded);
        self.perform(actions);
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

fn quoted_names(members: &[Member]) -> String {
    if members.is_empty() {
        return "none".to_owned();
    }
    let names: Vec<String> = members
        .iter()
        .map(|member| format!("\"{}\"", member.name))
        .collect();
    names.join(", ")
}

/// `others` are the other members with data.
fn describe_loss(loss: Loss, others: &[Member]) -> String {
    match loss {
        Loss::Nothing => {
            "This server has every acknowledged commit, unless another member was promoted by force too."
                .to_owned()
        }
        Loss::Possible { here, primary } => {
            let known = match loss.known_bytes() {
                0 => "the primary may have written more".to_owned(),
                bytes => {
                    format!(
                        "the primary last reported {primary}, {bytes} bytes ahead, and may have written more"
                    )
                }
            };
            let holders = match others {
                [] => String::new(),
                _ => format!(" Any later commits are only on: {}.", quoted_names(others)),
            };
            format!("Acknowledged commits may be lost: this server has WAL up to {here}; {known}.{holders}")
        }
    }
}

/// Formats text as a DETAIL: with a capital letter and a full stop.
fn sentence(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().map(|first| first.to_uppercase().to_string());
    format!("{}{}.", first.unwrap_or_default(), letters.as_str())
}
