//! Joining and leaving: the membership changes that follow when a server is invited, has lost its state, or was dropped.

use pg_ha_failover::member::Admission;
use pg_ha_failover::packet::{self, Rejection};
use pg_ha_model::group::MemberId;

use super::log_throttle::log_once;

use super::transport::packet::Packet;
use super::{Controller, LocalMember, now};
use crate::group::membership::{self, Membership};
use crate::group::rejoin::REWIND_SLOT;
use crate::group::slot_sync::wal::BRIDGE_SLOT;
use crate::group::{parameters, settings};
use crate::guc;
use crate::node::entries;
use crate::node::events::{self, Severity};
use crate::node::identity::{self, FORMAT, Identity};
use crate::node::state_dir;
use crate::pg::error::SqlResult;
use crate::pg::{self, server, wal};
use crate::shmem::{self, fence};

impl Controller {
    /// Checks that the packet is for this member. A server without a membership accepts the packet's invitation.
    pub(super) fn admit(&mut self, packet: &Packet, contents: &packet::Packet) -> Result<(), Rejection> {
        if let Some(local) = &mut self.view.local {
            if local.membership.group != packet.group {
                let name = &local.membership.node_name;
                return Err(format!("this server is member \"{name}\" of another group").into());
            }
            let admission = local.core.admit(now(), contents);
            let sender = contents.from.node;
            // The invitation for a member that has missed a takeover needs its uid.
            if admission.is_err()
                && !packet.from_uid.is_empty()
                && local
                    .state()
                    .is_some_and(|state| state.readmission(sender).is_some())
                && membership::uid_of(sender).is_none()
                && let Err(error) = membership::store_uid(u32::from(sender.get()), &packet.from_uid)
            {
                log_once(error.to_string());
            }
            self.drive();
            if admission? == Admission::Member {
                return Ok(());
            }
        }
        self.accept_invitation(packet, contents.to)
    }

    /// Checks that this server could be the member that the packet is addressed to.
    fn check_addressee(&self, packet: &Packet) -> Result<(), Rejection> {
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

    fn accept_invitation(&mut self, packet: &Packet, to: MemberId) -> Result<(), Rejection> {
        self.check_addressee(packet)?;
        let invitation = packet.invitation.as_ref().ok_or_else(Rejection::stateless)?;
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
        let local = LocalMember::start(membership, to, self.boot_id).map_err(|error| error.to_string())?;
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

    /// Leaves the group that has dropped this member; the server can be invited again. A server that runs as a primary
    /// becomes a standby first, because it must not continue on its own.
    pub(super) fn leave_group(&mut self) {
        let Some(local) = &mut self.view.local else { return };
        if !local.is_witness() && !server::in_recovery() {
            return local.core.supersede(now());
        }
        // A primary that recovers from a crash is in recovery too. The group repeats its answer when that has ended.
        if !local.is_witness() && !wal::is_standby() {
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
            .and(entries::forget())
            .and(crate::group::databases::publish(std::iter::empty()))
        {
            log_once(error.to_string());
        }
        if let Err(error) = crate::group::start_fence::maintain() {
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
            .chain([REWIND_SLOT, BRIDGE_SLOT])
        {
            if let Err(error) = wal::drop_slot(slot) {
                log_once(format!("could not drop replication slot \"{slot}\": {error}"));
            }
        }
        if let Some(area) = shmem::area() {
            fence::open(&area.fence);
            area.router.set_retired(false);
            area.group.write(|view| view.count = 0);
        }
    }
}
