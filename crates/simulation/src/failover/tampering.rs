//! Faults that deceive PostgreSQL's own wait for standbys: an edited `synchronous_standby_names`, and a foreign standby
//! that streams with a member's name and slot. Only the backend's verification of the commit stands against them.

use pg_ha_failover::stream_owner::{self, MemberReply, Owner, Stream};
use pg_ha_model::{Millis, NodeId};

use super::World;
use super::breakage::Breakage;
use super::server::{Role, Server};

/// The faults that are active on a primary.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tampering {
    /// PostgreSQL waits for no standby until then.
    edited_until: u64,
    foreign: Option<ForeignStandby>,
}

/// A copy of a member. It has all of the primary's WAL at once, and never takes part in a failover.
#[derive(Debug, Clone, Copy)]
struct ForeignStandby {
    member: NodeId,
    stream: Stream,
    /// The member's last reply to the primary.
    reply: MemberReply,
    owner: Owner,
}

impl Tampering {
    /// Whether a foreign standby holds this member's slot.
    pub(super) fn occupies(&self, member: NodeId) -> bool {
        self.foreign.is_some_and(|foreign| foreign.member == member)
    }
}

impl Server {
    /// Whether a commit passes both PostgreSQL's wait and the backend's verification. `has` returns whether a member's
    /// own stream has confirmed it.
    pub(super) fn confirms(&self, has: impl Fn(NodeId) -> bool, now: u64, broken: Breakage) -> bool {
        let (rule, tampering) = (&self.effective, &self.tampering);
        let released =
            now < tampering.edited_until || rule.satisfied_by(|node| has(node) || tampering.occupies(node));
        let trusted = tampering
            .foreign
            .is_some_and(|foreign| foreign.owner == Owner::Member);
        let verified = rule.satisfied_by(|node| has(node) || trusted && tampering.occupies(node));
        released && (verified || broken == Breakage::NoCommitVerification)
    }
}

impl World {
    /// Deceives the primary while its standbys are slow. It dies soon after, in half of the cases.
    pub(super) fn tamper(&mut self) {
        let now = self.now;
        let Some(primary) = self
            .checks
            .global
            .as_ref()
            .and_then(|(_, state)| state.confirmed())
        else {
            return;
        };
        let mut standbys = self.ids();
        standbys.retain(|id| *id != primary && self.nodes.get(id).is_some_and(|node| node.server.is_some()));
        for id in &standbys {
            if let Some(node) = self.nodes.get_mut(id) {
                node.slow_until = now + 3_000;
            }
        }
        let copied = self.random.choose(&standbys).copied();
        let copied = copied.filter(|_| self.random.percent(50));
        // A base backup sends no run id, and the clone of a machine sends its own.
        let run_id = self.random.percent(50).then_some(u32::MAX);
        let Some(server) = self.nodes.get_mut(&primary).and_then(|node| node.server.as_mut()) else {
            return;
        };
        if let Some(member) = copied {
            server.tampering.foreign = Some(ForeignStandby {
                member,
                stream: Stream {
                    run_id,
                    since: Millis(now),
                    verified: false,
                },
                reply: reply_of(member, now),
                owner: Owner::Unknown,
            });
            self.summary.foreign_standbys += 1;
            // The member's restart frees the slot.
            let back = now + 200 + self.random.below(2_000) as u64;
            self.crash(member, false, back);
        } else {
            server.tampering.edited_until = now + 3_000;
            self.summary.edited_settings += 1;
        }
        if self.random.percent(50) {
            let at = now + 300 + self.random.below(1_500) as u64;
            self.crash_later(at, primary, at + 6_000);
        }
    }

    /// The primary's controller checks the foreign standby's stream, and terminates it once it knows.
    pub(super) fn verify_streams(&mut self, id: NodeId) {
        let now = self.now;
        let Some(node) = self.nodes.get(&id) else { return };
        let Some(mut foreign) = node.server.as_ref().and_then(|server| server.tampering.foreign) else {
            return;
        };
        if node.core.is_some() && node.controller_paused_until <= now {
            let member = self.nodes.get(&foreign.member);
            if member.is_some_and(|member| member.runs(now)) && self.net.connects(id, foreign.member) {
                foreign.reply = reply_of(foreign.member, now);
            }
            foreign.owner = match self.broken {
                Breakage::NameProvesMember if foreign.reply.at == foreign.stream.since => Owner::Member,
                _ => stream_owner::owner(foreign.stream, Some(foreign.reply)),
            };
        }
        if let Some(server) = self.nodes.get_mut(&id).and_then(|node| node.server.as_mut()) {
            let stays = server.role == Role::Primary && foreign.owner != Owner::Foreign;
            server.tampering.foreign = stays.then_some(foreign);
        }
    }
}

fn reply_of(member: NodeId, now: u64) -> MemberReply {
    MemberReply {
        run_id: member.get().into(),
        at: Millis(now),
    }
}
