//! Packet exchange: adds the controller's reports to what the member loop sends, and takes them from what it receives.

use std::time::Instant;

use pg_ha_failover::member::AWAITS_REJOIN;
use pg_ha_failover::member::MAX_BYTES_WITH_SLOTS;
use pg_ha_failover::packet::{self, Rejection};
use pg_ha_model::group::MemberId;
use pg_ha_model::{Lsn, NodeId, PgTimestamp};

use super::exchange::reject_too_old;
use super::log_throttle::log_once;
use super::slot_sync::snapshots;
use super::status::ReceivedStatus;
use super::surveys::SurveyMessage;
use super::transport::packet::{Packet, from_hex};
use super::{Controller, now, observe};
use crate::group::membership;
use crate::pg;
use crate::shmem::mailbox;
use crate::shmem::mailbox::request::{FROM_PEER, FROM_SESSION};

impl Controller {
    /// Sends the requests that are due.
    pub(super) fn send_pending(&mut self) {
        let Some(local) = &mut self.view.local else { return };
        let due = local.due_peers(&self.peers).into_iter();
        let requests: Vec<packet::Packet> = due.map(|id| local.core.request_to(now(), id)).collect();
        for contents in requests {
            let to = contents.to.node;
            let survey = self.surveys.question(&self.view, to);
            if let Some(bytes) = self.encode(contents, survey)
                && let Some(peer) = self.peers.get_mut(&to)
            {
                peer.send_request(&bytes);
            }
        }
    }

    /// A packet with this member's reports. One for another region is compressed if the group has a setting about regions.
    fn encode(&mut self, contents: packet::Packet, survey: Option<SurveyMessage>) -> Option<Vec<u8>> {
        let (me, to) = (contents.from.node, contents.to.node);
        let taken: usize = contents
            .consensus
            .iter()
            .chain(&contents.failover)
            .map(Vec::len)
            .sum();
        let slots = self.view.local.as_mut()?.core.slots_mut();
        let asked = contents
            .slots
            .copies
            .as_ref()
            .and_then(|_| slots.take_snapshot_request(to));
        let piece = asked.map(snapshots::chunk);
        let member_status = observe::member_status(&self.view.status, &mut self.observer);
        let local = self.view.local.as_ref()?;
        let mut packet = Packet {
            // The member asks again after a packet that has no room for a new survey.
            survey: survey.filter(|survey| {
                !matches!(survey, SurveyMessage::New(..)) || taken <= MAX_BYTES_WITH_SLOTS && piece.is_none()
            }),
            archive: Some(self.maintenance.archive_report()),
            physical_slots: (taken <= MAX_BYTES_WITH_SLOTS && piece.is_none())
                .then(|| self.maintenance.slot_report())
                .flatten(),
            piece,
            ..local.wrap(contents, member_status)
        };
        self.surveys.add_for_previous_release(&self.view, to, &mut packet);
        let is_far = local
            .state()
            .is_some_and(|state| state.uses_regions() && state.region_of(me) != state.region_of(to));
        Some(if is_far {
            packet.encode_compressed()
        } else {
            packet.encode()
        })
    }

    /// Handles the mailbox: requests from other controllers and from users' sessions.
    pub(super) fn handle_mailbox(&mut self) {
        for (taken, content) in mailbox::take() {
            match content.split_first() {
                Some((&FROM_PEER, bytes)) => {
                    let response = self.handle_request(bytes);
                    mailbox::respond(
                        taken,
                        &response.unwrap_or_else(|why| Packet::rejecting(why).encode()),
                    );
                }
                Some((&FROM_SESSION, bytes)) => self.handle_session(taken, bytes),
                _ => mailbox::respond(taken, &[]),
            }
        }
    }

    /// Handles a request from another controller and returns the response.
    fn handle_request(&mut self, bytes: &[u8]) -> Result<Vec<u8>, Rejection> {
        let packet =
            Packet::decode(bytes).map_err(|error| format!("could not decode the packet: {error}"))?;
        match &mut self.view.local {
            Some(local) => local.check_release(&packet)?,
            None => reject_too_old(&packet)?,
        }
        let (contents, report) = packet.contents()?;
        self.admit(&packet, &contents)
            .inspect_err(|Rejection { why, .. }| {
                if !why.is_empty() {
                    log_once(format!("rejected a packet from \"{}\": {why}", packet.from_name));
                }
            })?;
        let from = contents.from;
        self.receive_reports(from.node, &packet);
        self.with_core(|core| core.receive(now(), contents, report));
        let response = self.view.local.as_mut().map(|local| local.core.packet_to(from));
        let survey = self.surveys.answer(&self.view, &packet);
        response
            .and_then(|contents| self.encode(contents, survey))
            .ok_or_else(|| "this server is not a member".into())
    }

    /// Handles a response from a peer's controller.
    pub(super) fn handle_response(&mut self, id: MemberId, bytes: &[u8]) {
        let local = self.view.local.as_mut();
        match local.and_then(|local| local.receive_response(id, bytes, &self.names)) {
            Some(Packet {
                refused: Some(why),
                awaits_rejoin,
                ..
            }) => {
                if let Some(peer) = self.peers.get_mut(&id.node) {
                    // A member of `Release::PREVIOUS` says it only in words.
                    peer.awaits_rejoin = awaits_rejoin || why.ends_with(AWAITS_REJOIN);
                    peer.last_error = Some(why);
                }
            }
            Some(packet) => self.receive_reports(id.node, &packet),
            None => {}
        }
        self.drive();
    }

    fn receive_reports(&mut self, from: NodeId, packet: &Packet) {
        self.store_uid(from, &packet.from_uid);
        let seen = pg::now();
        let mut clock = self
            .view
            .peer_status
            .get(&from)
            .map(|peer| peer.clock)
            .unwrap_or_default();
        let clock_ahead =
            (packet.sent_at != 0).then(|| clock.read(PgTimestamp(seen), PgTimestamp(packet.sent_at)));
        let status = ReceivedStatus {
            member_status: packet.vitals.clone(),
            at: Instant::now(),
            seen,
            clock,
            clock_ahead,
            node_uid: packet.from_uid.clone(),
        };
        self.view.peer_status.insert(from, status);
        self.maintenance.receive_reports(from, packet);
        self.surveys.receive(from, packet);
        if let (Some(local), Some(piece)) = (&mut self.view.local, &packet.piece) {
            let bytes = from_hex(&piece.bytes).unwrap_or_default();
            let slots = local.core.slots_mut();
            slots.receive_snapshot(Lsn(piece.lsn), piece.offset, piece.length, &bytes);
        }
    }

    /// Stores a member's catalog uid, in case it has to be invited again.
    fn store_uid(&mut self, node: NodeId, uid: &str) {
        let changed = self
            .view
            .peer_status
            .get(&node)
            .is_none_or(|peer| peer.node_uid != uid);
        if changed
            && !uid.is_empty()
            && let Err(error) = membership::store_uid(u32::from(node.get()), uid)
        {
            log_once(error.to_string());
        }
    }
}
