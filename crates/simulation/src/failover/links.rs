//! A member's connections to the others. Each carries one request at a time, and its failures are probes of the peer.

use std::collections::BTreeMap;

use pg_ha_failover::packet::{self, Response};
use pg_ha_failover::port_check::{Connection, OVERDUE, PortCheck, UNANSWERED_AFTER};
use pg_ha_failover::{Message, Probe};
use pg_ha_model::group::MemberId;
use pg_ha_model::{Millis, NodeId};

use super::breakage::Breakage;
use super::network::{Exchange, Packet, Payload};
use super::node::{Environment, Node, Task};
use super::partial::Failure;
use super::server::Role;

/// How long a response may take before the connection is closed.
const RESPONSE_TIMEOUT: u64 = 3_000;
/// After this time and a round trip, TCP has made up for a lost packet. Here the loop sends its next request instead.
const RETRANSMISSION: u64 = 250;
/// Between two attempts to connect, if the peer refuses and if it is silent.
const REFUSED_PAUSE: u64 = 100;
const SILENT_PAUSE: u64 = 1_000;

/// How a member looks from outside.
#[derive(Debug, Clone, Copy)]
pub(super) struct Port {
    state: Probe,
    boot_id: Option<u64>,
    takes_connections: bool,
    is_responsive: bool,
}

/// The connection to one member.
#[derive(Debug)]
pub(super) struct Link {
    to: MemberId,
    state: LinkState,
    /// What the last attempt has shown, and since when all have.
    health: (Option<Probe>, Millis),
    check: PortCheck,
    /// When the running probe of the port will count as failed.
    probe_fails_at: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
enum LinkState {
    /// Until the next attempt.
    Down(u64),
    /// Connected to the process with this boot id.
    Idle(u64),
    Waiting(Exchange),
}

impl Node {
    pub(super) fn port(&self, now: u64) -> Port {
        let state = match self.server.as_ref().map(|server| server.role) {
            _ if self.fails(&[Failure::Port]) || self.up() && !self.runs(now) => Probe::Silent,
            _ if !self.up() || self.orphaned_until.is_some() => Probe::Refused,
            Some(Role::Rejoining { .. }) => Probe::Refused,
            Some(Role::Down { .. }) => Probe::Starting,
            _ if self.boot_id.is_none() => Probe::Starting,
            _ => Probe::Accepting,
        };
        Port {
            state,
            boot_id: self.boot_id,
            takes_connections: !self.fails(&[Failure::Postmaster, Failure::NewConnections]),
            is_responsive: self.is_responsive(now),
        }
    }

    /// Keeps one link for each other member, and adds what has happened to them to the round.
    pub(super) fn step_links(&mut self, env: &Environment<'_>) {
        let (now, clock) = (env.now, Millis(self.clock(env.now)));
        let Some(state) = self.core.as_ref().and_then(|core| core.state()) else {
            return;
        };
        self.links
            .retain(|node, link| state.members.get(node).is_some_and(|member| member.id == link.to));
        for to in state
            .members
            .values()
            .map(|member| member.id)
            .filter(|to| to.node != self.id)
        {
            let new = || Link {
                to,
                state: LinkState::Down(now),
                health: (None, clock),
                check: PortCheck::default(),
                probe_fails_at: None,
            };
            let link = self.links.entry(to.node).or_insert_with(new);
            let Some(port) = env.ports.get(&to.node) else {
                continue;
            };
            let seen = if env.net.connects(self.id, to.node) {
                port.state
            } else {
                Probe::Silent
            };
            let (probe, pause) = match link.state {
                LinkState::Down(until) if now < until => continue,
                LinkState::Down(_) => match (seen, port.boot_id) {
                    _ if seen == Probe::Silent || !port.takes_connections => {
                        (Some(Probe::Silent), SILENT_PAUSE)
                    }
                    (Probe::Accepting, Some(boot_id)) => {
                        (link.state, link.health) = (LinkState::Idle(boot_id), (Some(seen), clock));
                        self.round.push_back(Task::Connected(to));
                        continue;
                    }
                    _ => (Some(seen), REFUSED_PAUSE),
                },
                LinkState::Idle(receiver) | LinkState::Waiting(Exchange { receiver, .. })
                    if seen != Probe::Silent
                        && (seen != Probe::Accepting || port.boot_id != Some(receiver)) =>
                {
                    (
                        Some(if seen == Probe::Refused {
                            seen
                        } else {
                            Probe::Starting
                        }),
                        0,
                    )
                }
                LinkState::Waiting(exchange) if now - exchange.sent >= RESPONSE_TIMEOUT => {
                    (Some(seen).filter(|seen| *seen == Probe::Silent), 0)
                }
                LinkState::Waiting(exchange) => {
                    let is_lost = seen == Probe::Accepting && port.is_responsive;
                    if is_lost && now - exchange.sent >= RETRANSMISSION + 2 * env.net.delay {
                        link.state = LinkState::Idle(exchange.receiver);
                    }
                    continue;
                }
                LinkState::Idle(_) => continue,
            };
            link.state = LinkState::Down(now + pause);
            if link.health.0 != probe {
                link.health = (probe, clock);
            }
            self.round.push_back(Task::Failed(to, probe, link.health.1));
        }
    }

    /// Probes a member's port if that is due.
    pub(super) fn probe_port(&mut self, to: NodeId, would_connect: bool, now: u64) {
        let (true, Some(core), Some(link)) = (self.is_responsive(now), &self.core, self.links.get_mut(&to))
        else {
            return;
        };
        if link.probe_fails_at.take_if(|at| *at <= now).is_some() {
            link.check.note(false);
        }
        let connection = match (link.state, link.health.0) {
            (LinkState::Waiting(exchange), _) if now - exchange.sent >= UNANSWERED_AFTER.0 => {
                Connection::Unanswered
            }
            (_, Some(Probe::Silent)) => Connection::Unanswered,
            (_, Some(probe @ (Probe::Refused | Probe::Starting))) => {
                Connection::Retrying(probe == Probe::Starting)
            }
            (_, Some(Probe::Accepting) | None) => Connection::Working,
        };
        if link
            .check
            .step(core.view(), to, connection, link.probe_fails_at.is_some())
        {
            if would_connect {
                link.check.note(true)
            } else {
                link.probe_fails_at = Some(now + OVERDUE.0)
            }
        }
    }

    /// The results of its probes.
    pub(super) fn port_probes(&self) -> BTreeMap<NodeId, bool> {
        self.links
            .iter()
            .filter_map(|(node, link)| Some((*node, link.check.result()?)))
            .collect()
    }

    /// Sends the requests that are due.
    pub(super) fn send_requests(&mut self, env: &mut Environment<'_>) {
        let now = Millis(self.clock(env.now));
        let Some(core) = &mut self.core else { return };
        let idle = self
            .links
            .values()
            .filter(|link| matches!(link.state, LinkState::Idle(_)));
        let due = core.due_peers(now, idle.map(|link| link.to)).into_iter();
        let requests: Vec<packet::Packet> = due.map(|to| core.request_to(now, to)).collect();
        for request in requests {
            let to = request.to.node;
            if let Some(link) = self.links.get_mut(&to)
                && let LinkState::Idle(receiver) = link.state
            {
                let exchange = Exchange {
                    sender: self.starts,
                    addressee: link.to,
                    receiver,
                    sent: env.now,
                };
                link.state = LinkState::Waiting(exchange);
                let payload = Payload::Request(exchange, self.seal(request, env), self.peer_report());
                self.send(to, payload, env);
            }
        }
    }

    /// Unlike TCP, the network may also deliver a response late or twice.
    pub(super) fn handle_response(
        &mut self,
        now: Millis,
        from: NodeId,
        exchange: Exchange,
        response: Response,
    ) {
        let (Some(link), Some(core)) = (self.links.get_mut(&from), &mut self.core) else {
            return;
        };
        if exchange.sender != self.starts || exchange.addressee != link.to {
            return;
        }
        if matches!(link.state, LinkState::Waiting(awaited) if awaited == exchange) {
            link.state = LinkState::Idle(exchange.receiver);
        }
        core.receive_response(now, link.to, response);
    }

    /// A packet as it leaves this member.
    pub(super) fn seal(&self, mut packet: packet::Packet, env: &mut Environment<'_>) -> Box<packet::Packet> {
        for bytes in packet
            .failover
            .iter_mut()
            .filter(|_| env.broken == Breakage::NoLeaseWait)
        {
            if let Ok(Message::Status(mut status)) = Message::decode(bytes) {
                status.lease_left = Millis(0);
                *bytes = Message::Status(status).encode();
            }
        }
        env.checks
            .trace(env.now, self.id, (packet.to, &packet.consensus, &packet.failover));
        Box::new(packet)
    }

    pub(super) fn send(&self, to: NodeId, payload: Payload, env: &mut Environment<'_>) {
        let packet = Packet {
            from: self.id,
            to,
            payload,
        };
        env.net.send(env.now, packet, env.random);
    }
}
