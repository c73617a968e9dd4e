//! Admission: checks the sender and addressee of each packet, and handles the membership changes that follow. A server
//! learns from its peers that it is invited, has lost its state, was dropped, or is of a stale generation.

use pg_ha_failover::Input;
use pg_ha_failover::clone_detection::Claim;
use pg_ha_failover::pacing::request_interval;
use pg_ha_failover::returning::{Encounter, encounter};
use pg_ha_model::Millis;
use pg_ha_model::group::{MemberId, RaftRole};

use super::log_throttle::log_once;
use super::transport::generation::GenerationReport;
use super::transport::packet::{Invitation, Packet, RejectReason};
use super::{Controller, LocalMember, now, raft};
use crate::group::membership::{self, Membership};
use crate::group::rejoin::REWIND_SLOT;
use crate::group::{entries, parameters, settings};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::identity::{self, FORMAT, Identity};
use crate::node::state_dir;
use crate::pg::error::SqlResult;
use crate::pg::{self, server, wal};
use crate::shmem::{self, fence};

/// The reason why a packet was rejected. An empty reason marks a transient rejection, which is not logged.
pub(super) struct PacketRejection {
    pub(super) why: String,
    pub(super) verdict: Option<RejectReason>,
}

impl From<String> for PacketRejection {
    fn from(why: String) -> PacketRejection {
        PacketRejection { why, verdict: None }
    }
}

impl From<&str> for PacketRejection {
    fn from(why: &str) -> PacketRejection {
        why.to_owned().into()
    }
}

impl LocalMember {
    /// Whether this server votes only.
    pub(super) fn is_witness(&self) -> bool {
        self.membership.witness.is_some()
    }

    fn encounter(&self, packet: &Packet) -> Encounter {
        let report = packet.generation.as_ref();
        let (theirs, terms) = (
            report.and_then(GenerationReport::generation),
            report.and_then(GenerationReport::terms),
        );
        let known = self.state().zip(packet.sender());
        known.map_or(Encounter::Ordinary, |(state, sender)| {
            encounter(state, sender.node, theirs, terms)
        })
    }

    /// The rejection for a sender that is no longer a member.
    fn check_sender(&self, sender: MemberId) -> Option<PacketRejection> {
        // A member of a stale generation has no authority over others.
        let state = self.state().filter(|_| self.membership.left_behind.is_none())?;
        let known = |id: &MemberId| *id == sender;
        if state.members.get(&sender.node).map(|member| member.id).as_ref() == Some(&sender) {
            return None;
        }
        if let Some(left) = state.detached.iter().find(|member| known(&member.id)) {
            return Some(PacketRejection {
                why: format!(
                    "member \"{0}\" was detached from the group when \"{1}\" was promoted by force; to readmit it, \
                     run SELECT ha.rejoin('{0}')",
                    left.name, self.membership.node_name
                ),
                verdict: Some(RejectReason::LeftBehind),
            });
        }
        let gone = state
            .incarnations
            .get(&sender.node)
            .is_some_and(|last| *last >= sender.incarnation);
        gone.then(|| PacketRejection {
            why: "the group has dropped this member".to_owned(),
            verdict: Some(RejectReason::Removed),
        })
    }
}

impl Controller {
    /// Checks that the packet is for this member. A server without a membership accepts the packet's invitation.
    pub(super) fn admit(&mut self, packet: &Packet) -> Result<(), PacketRejection> {
        let to = packet.addressee().ok_or("the packet has no valid addressee")?;
        if let Some(local) = &self.view.local {
            let name = &local.membership.node_name;
            if local.membership.group != packet.group {
                return Err(format!("this server is member \"{name}\" of another group").into());
            }
            match local.encounter(packet) {
                Encounter::SenderIsStale => return Err(local.reject_stale(packet)),
                Encounter::ReceiverIsStale(terms) if local.me.node == to.node && *name == packet.to_name => {
                    self.consider_return(packet, terms)?;
                    return self.accept_invitation(packet, to);
                }
                Encounter::ReceiverIsStale(_) | Encounter::Ordinary => {}
            }
            if let Some(sender) = packet.sender()
                && let Some(rejection) = local.check_sender(sender)
            {
                if packet.wants_back && rejection.verdict == Some(RejectReason::LeftBehind) {
                    self.readmit(sender.node);
                }
                return Err(rejection);
            }
            if local.me == to {
                return Ok(());
            }
            // The group has renewed this member, so its stored state is obsolete.
            let renewed = packet.invitation.is_some()
                && local.me.node == to.node
                && to.incarnation > local.me.incarnation;
            if !renewed {
                return Err(format!(
                    "this server is member \"{name}\" ({}), not \"{}\" ({to})",
                    local.me, packet.to_name
                )
                .into());
            }
        }
        self.accept_invitation(packet, to)
    }

    /// Rejects a second server that claims to be the same member.
    pub(super) fn check_not_duplicate(&mut self, packet: &Packet) -> Result<(), PacketRejection> {
        let Some(sender) = packet.sender().filter(|_| packet.life != 0) else {
            return Ok(());
        };
        let Some(interval) = self
            .view
            .rules()
            .map(|rules| request_interval(rules, sender.node))
        else {
            return Ok(());
        };
        let recent = Millis(interval.0.saturating_mul(2));
        match self.view
            .clone_detectors
            .entry(sender)
            .or_default()
            .check_claim(packet.life, now(), recent)
        {
            Claim::Member => Ok(()),
            // The sender will retry.
            Claim::Unclear => Err("".into()),
            Claim::Duplicate => Err(format!(
                "two servers claim to be member \"{}\"; stop the one that is a copy, remove its state directory \
                 (ha.state_directory), and register it as a new member",
                packet.from_name
            )
            .into()),
        }
    }

    /// Checks that this server could be the member that the packet is addressed to.
    fn check_addressee(&self, packet: &Packet) -> Result<(), PacketRejection> {
        let own = server::system_identifier().to_string();
        let is_groups = packet.system_identifier == own;
        if packet.to_witness && is_groups {
            return Err("this server has the group's data, but a witness must be a separate cluster".into());
        }
        if !packet.to_witness && !is_groups {
            return Err(format!(
                "this server does not have the group's data: its system identifier is {own}, the group's is {}",
                packet.system_identifier
            )
            .into());
        }
        match guc::node_name() {
            Some(name) if crate::pg::encoding::is_spelling_of(&name, &packet.to_name) => {}
            Some(name) => {
                return Err(format!(
                    "ha.node_name is \"{name}\" on this server, not \"{}\"",
                    packet.to_name
                )
                .into());
            }
            None if packet.to_witness => {}
            None => return Err("ha.node_name is not set on this server".into()),
        }
        if packet.to_witness {
            if server::in_recovery() {
                return Err("this server is a standby, but a witness must be a separate cluster".into());
            }
            if !matches!(identity::on_disk(), Ok(None)) {
                return Err("this server is a node with data of its own".into());
            }
        } else if !server::in_recovery() {
            return Err(
                "this server is not a standby; it must be a base backup that was never started as a primary"
                    .into(),
            );
        }
        // It may have a membership that is not loaded yet.
        if self.view.local.is_none() && !matches!(membership::load(), Ok(None)) {
            return Err("this server is starting".into());
        }
        Ok(())
    }

    fn accept_invitation(&mut self, packet: &Packet, to: MemberId) -> Result<(), PacketRejection> {
        self.check_addressee(packet)?;
        let Some(invitation) = &packet.invitation else {
            return Err(PacketRejection {
                why: "this server has no membership state".to_owned(),
                verdict: Some(RejectReason::Stateless),
            });
        };
        let mut membership = Membership::new(
            packet.group,
            to,
            packet.to_name.clone(),
            packet.system_identifier.clone(),
        );
        membership.several = true;
        membership.node_uid.clone_from(&invitation.node_uid);
        membership.group_name.clone_from(&invitation.group_name);
        let written = if packet.to_witness {
            membership.witness = Some(server::system_identifier().to_string());
            membership::remove_files()
        } else {
            let identity = Identity {
                format: FORMAT,
                node_name: packet.to_name.clone(),
                node_id: i32::from(to.node.get()),
                node_uid: invitation.node_uid.clone(),
                group_id: invitation.group_id,
                group_name: invitation.group_name.clone(),
                database: invitation.database.clone(),
                database_oid: invitation.database_oid,
                system_identifier: packet.system_identifier.clone(),
                created_at: pg::time_text(pg::now()),
                regained: false,
            };
            membership::remove_files().and_then(|()| identity::replace(&identity))
        };
        written
            .and_then(|()| membership::save(&membership))
            .map_err(|error| error.to_string())?;
        let core = raft::RaftDriver::start(to, packet.group).map_err(|error| error.to_string())?;
        let local = LocalMember::new(membership, to, core);
        pgrx::log!(
            "pg_ha controller: this server has joined the group as member \"{}\" ({to})",
            packet.to_name
        );
        events::record_for(
            Some(packet.to_name.clone()),
            "joined",
            Severity::Info,
            &format!(
                "this server has joined the group as member \"{}\"",
                packet.to_name
            ),
            serde_json::json!({"incarnation": to.incarnation}),
        );
        self.forget_peers();
        self.activate(local);
        Ok(())
    }

    /// Acts on the reason with which a peer rejected this server's request.
    pub(super) fn handle_rejection(&mut self, from: MemberId, verdict: RejectReason, why: &str) {
        match verdict {
            RejectReason::Stateless => {
                if let Some(local) = &mut self.view.local {
                    let actions = local.rules.step(now(), Input::Stateless(from));
                    self.perform(actions);
                }
            }
            RejectReason::Removed => self.leave_group(),
            RejectReason::LeftBehind => self.mark_stale_generation(why),
        }
    }

    /// Leaves the group that has dropped this member; the server can be invited again. A server that runs as a primary
    /// becomes a standby first, because it must not continue on its own.
    fn leave_group(&mut self) {
        let Some(local) = &mut self.view.local else { return };
        if !local.is_witness() && !server::in_recovery() {
            let actions = local.rules.step(now(), Input::Superseded);
            self.perform(actions);
            return;
        }
        let name = local.membership.node_name.clone();
        let removed = if local.is_witness() {
            membership::remove_files()
        } else {
            identity::remove_now().and_then(|()| membership::remove_files())
        };
        if let Err(error) = removed.and_then(|()| membership::forget_uids()) {
            log_once(error.to_string());
            return;
        }
        self.view.peer_status.clear();
        pgrx::log!("pg_ha controller: this server, member \"{name}\", was dropped from the group");
        events::record_for(
            Some(name),
            "left",
            Severity::Warning,
            "the group has dropped this member",
            serde_json::json!({}),
        );
        self.end_membership();
    }

    /// Discards this member's damaged or incomplete state. The member never votes again in this incarnation: its group
    /// renews it, and a group of one is bootstrapped again.
    pub(super) fn lose_state(&mut self, why: &str) -> SqlResult<Option<LocalMember>> {
        pgrx::log!("pg_ha controller: this server has lost its membership state: {why}");
        events::record("state_lost", Severity::Warning, why, serde_json::json!({}));
        self.lost_state = true;
        self.view.local = None;
        self.peers.clear();
        membership::remove_files().map_err(state_dir::Error::into_brief_report)?;
        self.without_membership()
    }

    /// Handles a former member without a membership. The primary of a larger group must not continue on its own, unless
    /// the administrator has promoted it manually.
    pub(super) fn without_membership(&mut self) -> SqlResult<Option<LocalMember>> {
        let was_member = wal::slot_reader(REWIND_SLOT).is_some();
        if !was_member || server::in_recovery() || self.observer.stopping {
            return Ok(None);
        }
        if shmem::area().is_some_and(|area| fence::is_open(&area.fence)) {
            self.end_membership();
            return Ok(None);
        }
        // Startup finds the rewind slot and makes the server a standby.
        pgrx::log!("pg_ha controller: restarting as a standby because this server has lost its membership");
        self.restart_server(&[]).map(|()| None)
    }

    /// Ends the membership, and releases the settings and slots that were kept for the group.
    pub(super) fn end_membership(&mut self) {
        self.view.local = None;
        self.peers.clear();
        self.observer.witness = false;
        if let Err(error) = settings::release()
            .and(parameters::release())
            .and(entries::remove_file())
            .and(crate::group::databases::publish(std::iter::empty()))
        {
            log_once(error.to_string());
        }
        crate::group::clients::publish(&Default::default());
        self.slots.drop_copies();
        if let Err(error) = self.maintenance.release_wal() {
            log_once(format!("could not drop a physical slot: {error}"));
        }
        for slot in wal::standby_slots()
            .iter()
            .map(String::as_str)
            .chain([REWIND_SLOT])
        {
            if let Err(error) = wal::drop_slot(slot) {
                log_once(format!("could not drop replication slot \"{slot}\": {error}"));
            }
        }
        if let Some(area) = shmem::area() {
            fence::open(&area.fence);
            area.group.write(|view| view.count = 0);
        }
    }

    /// The invitation for a learner, which may have no state yet.
    pub(super) fn invitation(local: &LocalMember, to: MemberId) -> Option<Invitation> {
        let state = local.state()?;
        let member = state.members.get(&to.node)?;
        if member.raft_role != RaftRole::Learner || state.has_held_log(member.id) {
            return None;
        }
        let identity = identity::on_disk().ok().flatten()?;
        Some(Invitation {
            group_id: identity.group_id,
            group_name: identity.group_name,
            database: identity.database,
            database_oid: identity.database_oid,
            node_uid: membership::uid_of(to.node)?,
        })
    }
}
