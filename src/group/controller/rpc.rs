//! Packet exchange: building, sending and handling the requests and responses between controllers.

use std::time::{Duration, Instant};

use pg_ha_failover::{Action, Message, pacing};
use pg_ha_model::group::MemberId;
use pg_ha_model::{NodeId, PgTimestamp};

use super::join::PacketRejection;
use super::log_throttle::log_once;
use super::requests;
use super::status::ReceivedStatus;
use super::transport::packet::{Packet, RejectReason, VERSION};
use super::{Controller, LocalMember, now, observe};
use crate::group::membership;
use crate::pg;
use crate::shmem::mailbox;
use crate::shmem::mailbox::request::{FROM_PEER, FROM_SESSION, MemberFault, Request, RequestResult};

/// The most bytes of messages in a packet that also carries slot reports.
const MAX_BYTES_WITH_SLOTS: usize = 4 * 1024;

impl Controller {
    /// Queues a failover message for a peer.
    pub(super) fn send(&mut self, to: NodeId, message: &Message) {
        self.outbox.push(to, message);
    }

    /// Whether a peer that takes no connections still sends requests, as it does while it recovers or rejoins. Its Raft
    /// messages must then be kept for the next response.
    pub(super) fn is_polled_by(&self, node: NodeId) -> bool {
        let both = self.peers.get(&node).zip(self.view.peer_status.get(&node));
        both.is_some_and(|(peer, status)| {
            status.at > peer.health_since && status.at.elapsed() < self.heartbeat() * 2
        })
    }

    /// Sends a request to each idle peer that has queued messages or is due for a heartbeat. While the group is steady,
    /// repeated statuses and Raft's heartbeats wait for the next packet.
    pub(super) fn send_pending(&mut self) {
        let Some(local) = &self.view.local else { return };
        let rules = local.rules.view();
        let is_steady = pacing::is_steady(rules) && Instant::now() >= self.fast_poll_until;
        let is_due = |id: &MemberId| {
            let (has_messages, interval) = match is_steady {
                true => (
                    self.outbox.has_urgent_messages(id.node) || local.core.has_urgent_messages(*id),
                    Duration::from_millis(pacing::request_interval(rules, id.node).0),
                ),
                false => (
                    self.outbox.has_messages(id.node) || local.core.has_messages(*id),
                    local.heartbeat(),
                ),
            };
            let last = self.last_request.get(&id.node);
            has_messages || last.is_none_or(|at| at.elapsed() >= interval)
        };
        let idle = self.peers.values().filter(|peer| peer.is_idle());
        let due: Vec<MemberId> = idle.map(|peer| peer.id).filter(is_due).collect();
        for id in due {
            let Some(packet) = self.build_packet(id) else {
                continue;
            };
            let bytes = self.encode(&packet);
            self.last_request.insert(id.node, Instant::now());
            if let Some(peer) = self.peers.get_mut(&id.node) {
                peer.send_request(&bytes);
            }
        }
    }

    /// A packet's bytes. Those for another region are compressed if the group has a setting about regions.
    fn encode(&self, packet: &Packet) -> Vec<u8> {
        let state = self.view.state().filter(|state| state.uses_regions());
        let is_far = state
            .zip(packet.sender().zip(packet.addressee()))
            .is_some_and(|(state, (me, to))| {
                let peer = self.view.peer_status.get(&to.node);
                state.region_of(me.node) != state.region_of(to.node)
                    && peer.is_some_and(|peer| peer.member_status.knows_regions)
            });
        match is_far {
            true => packet.encode_compressed(),
            false => packet.encode(),
        }
    }

    /// Builds a packet with the pending messages and reports for a member.
    fn build_packet(&mut self, to: MemberId) -> Option<Packet> {
        let failover = self.outbox.take(to.node);
        let member_status = observe::member_status(&self.view.status, &mut self.observer);
        let reassembles = self
            .view
            .peer_status
            .get(&to.node)
            .is_some_and(|peer| peer.member_status.reassembles);
        let consensus = self.view.local.as_mut()?.core.take_messages(to, reassembles);
        if consensus.is_none() {
            log_once(format!(
                "node {} cannot catch up: the group's state is too large for pg_ha 0.1.0; upgrade that member",
                self.names.of(to.node)
            ));
        }
        let mut consensus = consensus.unwrap_or_default();
        if let Some(error) = self.version_error(to.node) {
            consensus.clear();
            log_once(error);
        }
        let taken: usize = consensus.iter().chain(&failover).map(Vec::len).sum();
        let (offer, copies, piece) = if taken <= MAX_BYTES_WITH_SLOTS {
            self.slots.reports_for(&self.view, to.node)
        } else {
            Default::default()
        };
        let local = self.view.local.as_ref()?;
        Some(Packet {
            offer,
            copies,
            archive: Some(self.maintenance.archive_report()),
            physical_slots: (taken <= MAX_BYTES_WITH_SLOTS && piece.is_none())
                .then(|| self.maintenance.slot_report())
                .flatten(),
            piece,
            life: self.boot_id,
            ..local.packet_to(to, &consensus, &failover, member_status)
        })
    }

    /// Handles the mailbox: requests from other controllers and from users' sessions.
    pub(super) fn handle_mailbox(&mut self, actions: &mut Vec<Action>) {
        for (taken, content) in mailbox::take() {
            match content.split_first() {
                Some((&FROM_PEER, bytes)) => {
                    let answer = self.handle_request(bytes, actions);
                    mailbox::respond(taken, &self.encode(&answer));
                }
                Some((&FROM_SESSION, bytes)) => {
                    let core = self.view.local.as_ref().map(|local| &local.core);
                    match self.requests.take(taken, bytes, core) {
                        Some(Request::GroupStatus) => {
                            requests::reply(taken, &Ok(serde_json::json!(self.group_status())))
                        }
                        Some(Request::Guest(guest)) => {
                            self.routers.note_guest(guest);
                            requests::reply(taken, &Ok(serde_json::json!(self.group_status().topology)))
                        }
                        Some(Request::Members) => requests::reply(taken, &self.member_infos()),
                        Some(Request::Explain(faults)) => requests::reply(taken, &self.candidates(faults)),
                        Some(Request::RepairDsn { node_id, dsn }) => {
                            requests::reply(taken, &self.repair_dsn(node_id, dsn));
                        }
                        Some(Request::SetEntry { key, expected, value }) => {
                            self.set_entry(taken, key, expected, value);
                        }
                        Some(Request::SetSetting { name, value }) => self.set_setting(taken, name, value),
                        Some(Request::PlanRestart {
                            node_name,
                            reinit,
                            patient,
                        }) => {
                            requests::reply(taken, &self.plan_restart(node_name.as_deref(), reinit, patient));
                        }
                        Some(request) => self.handle_local_request(taken, request),
                        None => {}
                    }
                }
                _ => mailbox::respond(taken, &[]),
            }
        }
    }

    /// Rows of `ha.explain_failover`.
    fn candidates(&self, faults: Vec<(u32, MemberFault)>) -> RequestResult {
        let local = self.view.local.as_ref().filter(|local| local.state().is_some());
        let local = local.ok_or_else(requests::no_member)?;
        let impairments = faults
            .into_iter()
            .filter_map(|(node, fault)| Some((NodeId::new(node).ok()?, fault.into())));
        let name = |node: NodeId| {
            local
                .state()
                .and_then(|state| state.members.get(&node))
                .map_or_else(|| node.to_string(), |member| member.name.clone())
        };
        Ok(local
            .rules
            .view()
            .explain_with(impairments.collect())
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

    /// Handles a request from another controller and returns the response.
    fn handle_request(&mut self, bytes: &[u8], actions: &mut Vec<Action>) -> Packet {
        let packet = match Packet::decode(bytes) {
            Ok(packet) => packet,
            Err(error) => return rejection_packet(format!("could not decode the packet: {error}"), None),
        };
        let admitted = self
            .admit(&packet)
            .and_then(|()| self.check_not_duplicate(&packet));
        if let Err(PacketRejection { why, verdict }) = admitted {
            // Transient rejections are not logged.
            if !why.is_empty() {
                log_once(format!("rejected a packet from \"{}\": {why}", packet.from_name));
            }
            let local = self
                .view
                .local
                .as_ref()
                .filter(|_| verdict == Some(RejectReason::LeftBehind));
            return Packet {
                generation: local.and_then(|local| local.generation_report(None)),
                ..rejection_packet(why, verdict)
            };
        }
        self.receive_packet(&packet, actions);
        self.process_applied(actions);
        let Some(from) = packet.sender() else {
            return rejection_packet("the packet has no valid sender".to_owned(), None);
        };
        // The rules' replies to the sender, such as a lease grant, go into this response.
        let mut kept = Vec::new();
        for action in actions.drain(..) {
            match action {
                Action::Send { to, message } if to == from.node => self.send(to, &message),
                other => kept.push(other),
            }
        }
        *actions = kept;
        self.build_packet(from)
            .unwrap_or_else(|| rejection_packet("this server is not a member".to_owned(), None))
    }

    /// Handles a response from a peer's controller.
    pub(super) fn handle_response(&mut self, id: MemberId, bytes: &[u8], actions: &mut Vec<Action>) {
        if bytes.is_empty() {
            // Its controller was restarted meanwhile.
            return;
        }
        // An earlier response of the same round may have removed that member or this one. Its uid must stay forgotten.
        if self.peers.get(&id.node).is_none_or(|peer| peer.id != id) {
            return;
        }
        match Packet::decode(bytes) {
            Ok(Packet {
                refused: Some(why), ..
            }) if why.is_empty() => {}
            Ok(Packet {
                refused: Some(why),
                verdict,
                generation,
                ..
            }) => {
                log_once(format!(
                    "node {} rejected a request: {why}",
                    self.names.of(id.node)
                ));
                if let Some(peer) = self.peers.get_mut(&id.node) {
                    peer.last_error = Some(why.clone());
                }
                if let Some(verdict) = verdict {
                    self.handle_rejection(id, verdict, &why);
                }
                if let Some(report) = &generation {
                    self.hear_later_generation(report);
                }
            }
            Ok(packet) if packet.sender() == Some(id) => {
                self.view
                    .clone_detectors
                    .entry(id)
                    .or_default()
                    .record_response(packet.life, now());
                self.receive_packet(&packet, actions);
                self.process_applied(actions);
            }
            Ok(packet) => log_once(format!(
                "the DSN of node {} leads to \"{}\"",
                self.names.of(id.node),
                packet.from_name
            )),
            Err(error) => log_once(format!(
                "could not decode the response of node {}: {error}",
                self.names.of(id.node)
            )),
        }
    }

    fn receive_packet(&mut self, packet: &Packet, actions: &mut Vec<Action>) {
        let Some(from) = packet.sender() else { return };
        self.store_uid(from.node, &packet.from_uid);
        let seen = pg::now();
        let mut clock = self
            .view
            .peer_status
            .get(&from.node)
            .map(|peer| peer.clock)
            .unwrap_or_default();
        let clock_ahead =
            (packet.sent_at != 0).then(|| clock.read(PgTimestamp(seen), PgTimestamp(packet.sent_at)));
        self.view.peer_status.insert(
            from.node,
            ReceivedStatus {
                member_status: packet.vitals.clone(),
                at: Instant::now(),
                seen,
                clock,
                clock_ahead,
                node_uid: packet.from_uid.clone(),
            },
        );
        self.maintenance.receive_reports(from.node, packet);
        self.slots.receive_reports(
            &self.view,
            from.node,
            packet.offer.as_ref(),
            packet.copies.as_ref(),
            packet.piece.as_ref(),
        );
        let Some(local) = &mut self.view.local else { return };
        for error in local.receive_consensus(from.node, packet, actions) {
            self.handle_raft_error(&error);
        }
        // Apply Raft entries first: the failover messages may refer to them.
        self.process_applied(actions);
        if let Some(local) = &mut self.view.local {
            local.receive_failover(from.node, packet, actions);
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

    /// Answers sessions that wait for the group.
    pub(super) fn advance_requests(&mut self) {
        for command in self.repairs.step(&self.view) {
            if let Some(Err(error)) = self.view.local.as_mut().map(|local| local.core.propose(&command)) {
                self.handle_raft_error(&error);
            }
        }
        let leaving = self.is_stopping();
        let Some(LocalMember { core, rules, .. }) = &mut self.view.local else {
            return;
        };
        let answered = self.requests.advance_all(core, rules, leaving);
        if answered.is_empty() {
            return;
        }
        // Update `ha.status` first, so that it agrees with the response.
        let mut actions = Vec::new();
        self.process_applied(&mut actions);
        self.perform(actions);
        self.publish_status();
        for (taken, outcome) in answered {
            requests::reply(taken, &outcome);
        }
    }
}

fn rejection_packet(why: String, verdict: Option<RejectReason>) -> Packet {
    Packet {
        version: VERSION,
        refused: Some(why),
        verdict,
        ..Packet::default()
    }
}
