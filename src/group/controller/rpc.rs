//! Packet exchange: building, sending and handling the requests and responses between controllers.

use std::collections::VecDeque;
use std::time::Instant;

use pg_ha_consensus::Fault;
use pg_ha_failover::{Action, Input, Message};
use pg_ha_model::group::{MemberId, MemberKind};
use pg_ha_model::{NodeId, PgTimestamp};

use super::join::Refusal;
use super::requests;
use super::status::Heard;
use super::transport::packet::{Packet, VERSION, Verdict, from_hex, to_hex};
use super::{Controller, Part, now, observe, raft};
use crate::group::membership;
use crate::pg;
use crate::shmem::mailbox;
use crate::shmem::mailbox::request::{FROM_PEER, FROM_SESSION, MemberFault, Outcome, Request};

/// The most failover messages queued for one peer; the oldest are dropped.
const MAX_WAITING: usize = 64;
/// Most bytes of those messages in a packet. The newest are sent, since they supersede the older ones.
const MAX_FAILOVER_BYTES: usize = 4 * 1024;
/// The most bytes of messages in a packet that also carries slot reports.
const MAX_BESIDE_SLOTS: usize = 4 * 1024;

impl Controller {
    /// Queues a failover message for a peer.
    pub(super) fn send(&mut self, to: NodeId, message: &Message) {
        let waiting: &mut VecDeque<Vec<u8>> = self.outbox.entry(to).or_default();
        if waiting.len() >= MAX_WAITING {
            waiting.pop_front();
        }
        waiting.push_back(message.encode());
    }

    /// Sends a request to each idle peer that has queued messages or is due for a heartbeat.
    pub(super) fn speak(&mut self) {
        let pause = self.heartbeat();
        let due: Vec<MemberId> = self
            .peers
            .values()
            .filter(|peer| peer.is_idle())
            .map(|peer| peer.id)
            .filter(|id| {
                self.has_something(*id) || self.asked.get(&id.node).is_none_or(|at| at.elapsed() >= pause)
            })
            .collect();
        for id in due {
            let Some(packet) = self.packet(id) else { continue };
            let bytes = packet.encode();
            self.asked.insert(id.node, Instant::now());
            if let Some(peer) = self.peers.get_mut(&id.node) {
                peer.ask(&bytes);
            }
        }
    }

    fn has_something(&self, id: MemberId) -> bool {
        let rules = self
            .outbox
            .get(&id.node)
            .is_some_and(|waiting| !waiting.is_empty());
        rules || self.part.as_ref().is_some_and(|part| part.core.has_messages(id))
    }

    /// Builds a packet with the pending messages and reports for a member.
    fn packet(&mut self, to: MemberId) -> Option<Packet> {
        let mut failover: Vec<Vec<u8>> = self
            .outbox
            .get_mut(&to.node)
            .map(|waiting| waiting.drain(..).collect())
            .unwrap_or_default();
        while failover.len() > 1 && failover.iter().map(Vec::len).sum::<usize>() > MAX_FAILOVER_BYTES {
            failover.remove(0);
        }
        let vitals = observe::vitals(&self.status, &mut self.observer);
        let reassembles = self
            .heard
            .get(&to.node)
            .is_some_and(|heard| heard.vitals.reassembles);
        let consensus = self.part.as_mut()?.core.take_messages(to, reassembles);
        if consensus.is_none() {
            self.complain(format!(
                "node {} cannot catch up: the group's state is too large for pg_ha 0.1.0; upgrade that member",
                to.node
            ));
        }
        let consensus = consensus.unwrap_or_default();
        let taken: usize = consensus.iter().chain(&failover).map(Vec::len).sum();
        let (offer, copies, piece) = if taken <= MAX_BESIDE_SLOTS {
            self.slot_news(to.node)
        } else {
            Default::default()
        };
        let part = self.part.as_ref()?;
        let state = part.core.state();
        let receiver = state.and_then(|state| state.members.get(&to.node));
        let invitation = Controller::invitation(part, to);
        Some(Packet {
            version: VERSION,
            group: part.membership.group,
            system_identifier: part.membership.system_identifier.clone(),
            from: part.me.to_u64(),
            from_name: part.membership.node_name.clone(),
            from_uid: part.node_uid.clone(),
            to: to.to_u64(),
            to_name: receiver.map(|member| member.name.clone()).unwrap_or_default(),
            to_witness: receiver.is_some_and(|member| member.kind == MemberKind::Witness),
            invitation,
            consensus: consensus.iter().map(|bytes| to_hex(bytes)).collect(),
            failover: failover.iter().map(|bytes| to_hex(bytes)).collect(),
            vitals,
            offer,
            copies,
            archive: Some(self.upkeep.archive_report()),
            physical_slots: (taken <= MAX_BESIDE_SLOTS && piece.is_none())
                .then(|| self.upkeep.slot_report())
                .flatten(),
            piece,
            refused: None,
            verdict: None,
            wants_back: part.wants_back,
            sent_at: pg::now(),
            life: self.life,
        })
    }

    /// Handles the mailbox: requests from other controllers and from users' sessions.
    pub(super) fn take_mail(&mut self, actions: &mut Vec<Action>) {
        for (taken, content) in mailbox::take() {
            match content.split_first() {
                Some((&FROM_PEER, bytes)) => {
                    let answer = self.take_question(bytes, actions);
                    mailbox::answer(taken, &answer.encode());
                }
                Some((&FROM_SESSION, bytes)) => {
                    let core = self.part.as_ref().map(|part| &part.core);
                    match self.requests.take(taken, bytes, core) {
                        Some(Request::Members) => requests::reply(taken, &self.member_infos()),
                        Some(Request::Explain(faults)) => requests::reply(taken, &self.candidates(faults)),
                        Some(Request::RepairDsn { node_id, dsn }) => {
                            requests::reply(taken, &self.repair_dsn(node_id, dsn));
                        }
                        Some(request) => self.take_own_request(taken, request),
                        None => {}
                    }
                }
                _ => mailbox::answer(taken, &[]),
            }
        }
    }

    /// Rows of `ha.explain_failover`.
    fn candidates(&self, faults: Vec<(u32, MemberFault)>) -> Outcome {
        let part = self.part.as_ref().filter(|part| part.state().is_some());
        let part = part.ok_or_else(requests::no_member)?;
        let impairments = faults
            .into_iter()
            .filter_map(|(node, fault)| Some((NodeId::new(node).ok()?, fault.into())));
        let name = |node: NodeId| {
            part.state()
                .and_then(|state| state.members.get(&node))
                .map_or_else(|| node.to_string(), |member| member.name.clone())
        };
        Ok(part
            .rules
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
    fn take_question(&mut self, bytes: &[u8], actions: &mut Vec<Action>) -> Packet {
        let packet = match Packet::decode(bytes) {
            Ok(packet) => packet,
            Err(error) => return refusal(format!("could not decode the packet: {error}"), None),
        };
        let welcome = self.welcome(&packet).and_then(|()| self.is_one(&packet));
        if let Err(Refusal { why, verdict }) = welcome {
            // Transient rejections are not logged.
            if !why.is_empty() {
                self.complain(format!("rejected a packet from \"{}\": {why}", packet.from_name));
            }
            return refusal(why, verdict);
        }
        self.take_in(&packet, actions);
        self.take_decisions(actions);
        let Some(from) = packet.sender() else {
            return refusal("the packet has no valid sender".to_owned(), None);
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
        self.packet(from)
            .unwrap_or_else(|| refusal("this server is not a member".to_owned(), None))
    }

    /// Handles a response from a peer's controller.
    pub(super) fn take_answer(&mut self, id: MemberId, bytes: &[u8], actions: &mut Vec<Action>) {
        if bytes.is_empty() {
            // Its controller was restarted meanwhile.
            return;
        }
        match Packet::decode(bytes) {
            Ok(Packet {
                refused: Some(why), ..
            }) if why.is_empty() => {}
            Ok(Packet {
                refused: Some(why),
                verdict,
                ..
            }) => {
                self.complain(format!("node {} rejected a request: {why}", id.node));
                if let Some(peer) = self.peers.get_mut(&id.node) {
                    peer.last_error = Some(why.clone());
                }
                if let Some(verdict) = verdict {
                    self.heed(id, verdict, &why);
                }
            }
            Ok(packet) if packet.sender() == Some(id) => {
                self.lives.entry(id).or_default().answered(packet.life, now());
                self.take_in(&packet, actions);
                self.take_decisions(actions);
            }
            Ok(packet) => self.complain(format!(
                "the DSN of node {} leads to \"{}\"",
                id.node, packet.from_name
            )),
            Err(error) => self.complain(format!(
                "could not decode the response of node {}: {error}",
                id.node
            )),
        }
    }

    fn take_in(&mut self, packet: &Packet, actions: &mut Vec<Action>) {
        let Some(from) = packet.sender() else { return };
        self.know_uid(from.node, &packet.from_uid);
        let seen = pg::now();
        let mut clock = self
            .heard
            .get(&from.node)
            .map(|heard| heard.clock)
            .unwrap_or_default();
        let clock_ahead =
            (packet.sent_at != 0).then(|| clock.read(PgTimestamp(seen), PgTimestamp(packet.sent_at)));
        self.heard.insert(
            from.node,
            Heard {
                vitals: packet.vitals.clone(),
                at: Instant::now(),
                seen,
                clock,
                clock_ahead,
                node_uid: packet.from_uid.clone(),
            },
        );
        self.upkeep.receive_reports(from.node, packet);
        self.take_slot_news(
            from.node,
            packet.offer.as_ref(),
            packet.copies.as_ref(),
            packet.piece.as_ref(),
        );
        for text in &packet.consensus {
            let Some(bytes) = from_hex(text) else { continue };
            let received = self.part.as_mut().map(|part| part.core.receive(from.node, bytes));
            if let Some(Err(error)) = received {
                if matches!(
                    &error,
                    raft::Error::Fault(Fault::OtherGeneration { found, ours, .. }) if found > ours
                ) && let Some(part) = &mut self.part
                {
                    actions.extend(part.rules.step(now(), Input::Superseded));
                }
                self.broken(&error);
            }
        }
        // Apply Raft entries first: the failover messages may refer to them.
        self.take_decisions(actions);
        for text in &packet.failover {
            let message = from_hex(text).map(|bytes| Message::decode(&bytes));
            if let (Some(Ok(message)), Some(part)) = (message, &mut self.part) {
                let input = Input::Message {
                    from: from.node,
                    message,
                };
                actions.extend(part.rules.step(now(), input));
            }
        }
    }

    /// Stores a member's catalog uid, in case it has to be invited again.
    fn know_uid(&mut self, node: NodeId, uid: &str) {
        let is_news = self.heard.get(&node).is_none_or(|heard| heard.node_uid != uid);
        if is_news
            && !uid.is_empty()
            && let Err(error) = membership::remember_uid(u32::from(node.get()), uid)
        {
            self.complain(error.to_string());
        }
    }

    /// Answers sessions that wait for the group.
    pub(super) fn pursue_requests(&mut self) {
        self.pursue_repairs();
        let leaving = self.is_stopping();
        let Some(Part { core, rules, .. }) = &mut self.part else {
            return;
        };
        let answered = self.requests.pursue(core, rules, leaving);
        if answered.is_empty() {
            return;
        }
        // Update `ha.status` first, so that it agrees with the response.
        let mut actions = Vec::new();
        self.take_decisions(&mut actions);
        self.perform(actions);
        self.show();
        for (taken, outcome) in answered {
            requests::reply(taken, &outcome);
        }
    }
}

fn refusal(why: String, verdict: Option<Verdict>) -> Packet {
    Packet {
        version: VERSION,
        group: 0,
        system_identifier: String::new(),
        from: 0,
        from_name: String::new(),
        from_uid: String::new(),
        to: 0,
        to_name: String::new(),
        to_witness: false,
        invitation: None,
        consensus: Vec::new(),
        failover: Vec::new(),
        vitals: super::transport::packet::Vitals::default(),
        offer: None,
        copies: None,
        piece: None,
        archive: None,
        physical_slots: None,
        refused: Some(why),
        verdict,
        wants_back: false,
        sent_at: 0,
        life: 0,
    }
}
