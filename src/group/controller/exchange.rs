//! This server as a member: [`MemberLoop`] with its log file and its connections. That needs no running server, and is
//! what the controller and the [voter](super::voter) have in common.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_ha_failover::Probe;
use pg_ha_failover::member::{Identity, MemberLoop, Options, Output, Stale};
use pg_ha_failover::packet::{self, Rejection, Response};
use pg_ha_model::group::{GroupState, MemberId, MemberKind};
use pg_ha_model::{Millis, NodeId, TooOld};

use super::applied_events::MemberNames;
use super::dsn::Repairs;
use super::log_throttle::log_once;
use super::now;
use super::raft::{self, RaftError};
use super::transport::packet::{Invitation, MemberStatus, Packet, VERSION, to_hex};
use super::transport::{Peer, PeerHealth};
use crate::group::membership::{self, Membership};
use crate::node::identity;
use crate::pg::{self, random};

/// This server as a member of its group.
pub(super) struct LocalMember {
    pub(super) membership: Membership,
    pub(super) me: MemberId,
    pub(super) group_name: String,
    /// This member's uid in the catalog.
    node_uid: String,
    pub(super) core: MemberLoop,
    /// Its log file has records.
    pub(super) has_records: bool,
    /// The members whose last packet was of a release that is too old. They count as silent, and get no messages.
    pub(super) too_old: BTreeMap<MemberId, TooOld>,
}

impl LocalMember {
    /// Starts from this member's log file. `boot_id` is that of this process.
    pub(super) fn start(
        membership: Membership,
        me: MemberId,
        boot_id: u64,
    ) -> Result<LocalMember, RaftError> {
        // A witness is no node of its own database, and has no identity.
        let (group_name, node_uid) = identity::on_disk().ok().flatten().map_or_else(
            || (membership.group_name.clone(), membership.node_uid.clone()),
            |identity| (identity.group_name, identity.node_uid),
        );
        let identity = Identity {
            id: me,
            name: membership.node_name.clone(),
            is_witness: membership.witness.is_some(),
            boot_id,
            instance: random::number(),
            stale: membership.left_behind.clone().map(|why| Stale {
                why,
                superseded_by: membership.superseded_by,
            }),
        };
        let mut options = Options::default();
        options.raft.group = Some(membership.group);
        let records = raft::load()?;
        let mut local = LocalMember {
            membership,
            me,
            group_name,
            node_uid,
            has_records: !records.is_empty(),
            too_old: BTreeMap::new(),
            core: MemberLoop::start(now(), identity, options, records)?,
        };
        local.flush()?;
        Ok(local)
    }

    pub(super) fn state(&self) -> Option<&GroupState> {
        self.core.state()
    }

    /// Whether the group has other members. True while its state is unknown.
    pub(super) fn has_others(&self) -> bool {
        self.state().is_none_or(|state| state.members.len() > 1)
    }

    /// Refuses a request or a response of a release that is too old, and notes that of its member.
    pub(super) fn check_release(&mut self, packet: &Packet) -> Result<(), Rejection> {
        let sender = MemberId::from_u64(packet.from).filter(|_| packet.group == self.membership.group);
        let member = sender.and_then(|id| {
            self.state()?
                .members
                .get(&id.node)
                .filter(|member| member.id == id)
        });
        if let Some(id) = member.map(|member| member.id) {
            match packet.require_release() {
                Ok(()) => self.too_old.remove(&id),
                Err(error) => self.too_old.insert(id, error),
            };
        }
        reject_too_old(packet)
    }

    /// Whether this server votes only.
    pub(super) fn is_witness(&self) -> bool {
        self.membership.witness.is_some()
    }

    pub(super) fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.core.heartbeat().0)
    }

    /// The loop's next output, after the writes that come before it.
    pub(super) fn poll(&mut self) -> Result<Option<Output>, RaftError> {
        loop {
            match self.core.poll(now()) {
                None if self.core.pending_write().is_some() => self.flush()?,
                output => return Ok(output),
            }
        }
    }

    fn flush(&mut self) -> Result<(), RaftError> {
        while let Some(persist) = self.core.pending_write() {
            raft::write(persist, self.has_records)?;
            self.has_records = true;
            self.core.written();
        }
        Ok(())
    }

    /// Keeps one connection for each other member in the group's state.
    pub(super) fn update_peers(&self, peers: &mut BTreeMap<NodeId, Peer>, repairs: &Repairs) {
        let Some(state) = self.state() else { return };
        let wanted: BTreeMap<NodeId, (MemberId, String)> = state
            .members
            .values()
            .filter(|member| member.id.node != self.me.node && !member.dsn.is_empty())
            .map(|member| (member.id.node, (member.id, repairs.dsn_of(member))))
            .collect();
        for node in peers.keys() {
            let mut known = state.members.values().chain(&state.detached);
            if known.all(|member| member.id.node != *node)
                && let Err(error) = membership::forget_uid(*node)
            {
                log_once(error.to_string());
            }
        }
        peers.retain(|node, peer| {
            wanted
                .get(node)
                .is_some_and(|(id, dsn)| peer.id == *id && peer.dsn == *dsn)
        });
        for (node, (id, dsn)) in wanted {
            peers.entry(node).or_insert_with(|| Peer::new(id, &dsn));
        }
    }

    /// The peers to which a request is due.
    pub(super) fn due_peers(&self, peers: &BTreeMap<NodeId, Peer>) -> Vec<MemberId> {
        let idle = peers.values().filter(|peer| peer.is_idle());
        self.core.due_peers(now(), idle.map(|peer| peer.id))
    }

    /// Tells the loop how the connection to a peer has failed.
    pub(super) fn connection_failed(&mut self, peer: &Peer, health: PeerHealth) {
        let probe = match health {
            PeerHealth::Refused => Some(Probe::Refused),
            PeerHealth::Silent => Some(Probe::Silent),
            PeerHealth::Starting => Some(Probe::Starting),
            PeerHealth::Accepting | PeerHealth::Rejected | PeerHealth::Failing | PeerHealth::Unknown => None,
        };
        let age = Millis(u64::try_from(peer.health_since.elapsed().as_millis()).unwrap_or(u64::MAX));
        self.core
            .connection_failed(now(), peer.id, probe, now().since(age));
    }

    /// Passes a peer's response to the loop. Returns the packet, unless the loop ignores it.
    pub(super) fn receive_response(
        &mut self,
        from: MemberId,
        bytes: &[u8],
        names: &MemberNames,
    ) -> Option<Packet> {
        if bytes.is_empty() {
            // Its controller was restarted meanwhile.
            return None;
        }
        let packet = Packet::decode(bytes)
            .inspect_err(|error| {
                log_once(format!(
                    "could not decode the response of node {}: {error}",
                    names.of(from.node)
                ))
            })
            .ok()?;
        self.check_release(&packet).ok()?;
        let response = match packet.contents() {
            Ok((contents, report)) => Response::Accepted(Box::new(contents), report),
            Err(rejection) => Response::Rejected(rejection),
        };
        self.core
            .receive_response(now(), from, response)
            .then_some(packet)
    }

    /// The control packet for what the loop sends, without snapshots and the reports on physical slots and the archive.
    pub(super) fn wrap(&self, mut contents: packet::Packet, status: MemberStatus) -> Packet {
        let to = contents.to;
        if self.too_old.contains_key(&to) {
            // It might misread them. The empty packet finds out when it is upgraded.
            contents.consensus.clear();
            contents.failover.clear();
        }
        let receiver = self.state().and_then(|state| state.members.get(&to.node));
        Packet {
            version: VERSION,
            group: self.membership.group,
            system_identifier: self.membership.system_identifier.clone(),
            from: contents.from.to_u64(),
            from_name: contents.from_name,
            from_uid: self.node_uid.clone(),
            to: to.to_u64(),
            to_name: contents.to_name,
            to_witness: receiver.is_some_and(|member| member.kind == MemberKind::Witness),
            invitation: contents.invites.then(|| invitation(to.node)).flatten(),
            consensus: contents.consensus.iter().map(|bytes| to_hex(bytes)).collect(),
            failover: contents.failover.iter().map(|bytes| to_hex(bytes)).collect(),
            vitals: status,
            life: contents.boot_id,
            offer: contents.slots.offer,
            copies: contents.slots.copies,
            wants_back: contents.wants_back,
            generation: contents.generation,
            sent_at: pg::now(),
            ..Packet::default()
        }
    }
}

/// Refuses a packet of a release that is too old. Its sender has only the rejection's text to show, so that has the cure.
pub(super) fn reject_too_old(packet: &Packet) -> Result<(), Rejection> {
    packet.require_release().map_err(|error| {
        let why = format!("{error}. {}", TooOld::hint());
        log_once(why.clone());
        why.into()
    })
}

fn invitation(node: NodeId) -> Option<Invitation> {
    let identity = identity::on_disk().ok().flatten()?;
    Some(Invitation {
        group_id: identity.group_id,
        group_name: identity.group_name,
        database: identity.database,
        database_oid: identity.database_oid,
        node_uid: membership::uid_of(node)?,
    })
}
