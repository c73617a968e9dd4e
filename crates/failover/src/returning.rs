//! The return of members that have missed a takeover: a starting voter waits for news of one, and a member of a stale
//! generation rewinds only if that destroys no last copy of a commit.

use std::cmp::Reverse;

use pg_ha_model::group::{FailoverScope, Generation, GroupState, MemberKind, RaftRole, Readmission, WalEnd};
use pg_ha_model::{Lsn, Millis, NodeId};

use crate::controller::Controller;
use crate::event::Action;
use crate::health::HealthMonitor;
use crate::message::{Message, ServerRole};
use crate::outbox::Outbox;
use crate::rejoin::{self, is_in_history};
use crate::view::MemberView;

/// How long a starting voter waits for another region.
const START_DELAY: Millis = Millis(10_000);

/// What this member knows of takeovers that it or others have missed.
#[derive(Debug)]
pub(crate) struct Returning {
    started: Millis,
    /// This member has not heard another region since it started.
    is_waiting: bool,
    /// When a later generation was last heard.
    superseded_at: Option<Millis>,
    /// When this leader last recorded members as returned.
    recorded_at: Millis,
}

impl Returning {
    pub(crate) fn new(now: Millis) -> Returning {
        Returning {
            started: now,
            is_waiting: true,
            superseded_at: None,
            recorded_at: Millis(0),
        }
    }
}

/// What a packet means for its receiver, by the generations of both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encounter {
    /// Nothing that a takeover has to do with.
    Ordinary,
    /// The sender has missed a takeover, and must learn of it.
    SenderIsStale,
    /// The receiver has missed one, and is asked to return on these terms.
    ReceiverIsStale(Readmission),
}

/// Judges a packet from `sender` to a member with the state `own`. `theirs` is the sender's generation, unless that is the
/// first, and `terms` is what its log says of the receiver.
pub fn encounter(
    own: &GroupState,
    sender: NodeId,
    theirs: Option<Generation>,
    terms: Option<Readmission>,
) -> Encounter {
    let generation = own.generation();
    // The stale generation may have gone on, and added members.
    let is_new = own.failover_scope() == FailoverScope::Region && !own.incarnations.contains_key(&sender);
    let is_awaited = own.readmission(sender).is_some() || is_new;
    match terms {
        Some(terms) if theirs > Some(generation) => Encounter::ReceiverIsStale(terms),
        _ if generation.number > 1 && theirs < Some(generation) && is_awaited => Encounter::SenderIsStale,
        _ => Encounter::Ordinary,
    }
}

/// The WAL that a member has and a later generation lacks. It is empty if the fork is its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Divergence {
    /// Where the two histories part.
    pub fork: WalEnd,
    /// Where the member's WAL ends.
    pub end: WalEnd,
}

impl Controller {
    /// Notes that this member has just started its generation, so that no other can have replaced it yet.
    pub fn skip_start_delay(&mut self) {
        self.view.returning.is_waiting = false;
    }

    /// Notes that a member of a later generation has just been heard.
    pub fn hear_later_generation(&mut self, now: Millis) {
        self.view.returning.superseded_at = Some(now);
    }
}

impl MemberView {
    /// Whether this voter has just started, and its region may have been replaced while it was down. It then grants no
    /// lease, and suspects no primary for lacking one.
    pub(crate) fn awaits_other_region(&self) -> bool {
        let Some(state) = self.state.as_ref().filter(|_| self.returning.is_waiting) else {
            return false;
        };
        let own = state.members.get(&self.me);
        self.takes_over_by_region()
            && own.is_some_and(|own| own.raft_role == RaftRole::Voter)
            && state
                .members
                .keys()
                .any(|node| self.could_have_taken_over(state, *node))
    }

    fn could_have_taken_over(&self, state: &GroupState, node: NodeId) -> bool {
        let member = state.members.get(&node);
        member.is_some_and(|member| member.kind == MemberKind::Data)
            && state.region_of(node) != state.region_of(self.me)
    }

    /// Whether this member may not have heard all running members yet.
    pub(crate) fn is_starting(&self) -> bool {
        self.now.since(self.returning.started) < self.lease() || self.awaits_other_region()
    }

    pub(crate) fn hears_later_generation(&self) -> bool {
        let heard = self.returning.superseded_at;
        heard.is_some_and(|at| self.now.since(at) < self.lease())
    }

    /// Whether a member gets this one's status. A stale member keeps it from other regions, where it would pass for news
    /// that no takeover has happened.
    pub(crate) fn sends_status_to(&self, state: &GroupState, node: NodeId) -> bool {
        !(self.removed && self.takes_over_by_region()) || state.region_of(node) == state.region_of(self.me)
    }

    /// Ends the wait after a start if another region answers, or if this region works already.
    pub(crate) fn note_sign_of_life(&mut self, from: NodeId, message: &Message) {
        if let Some(state) = self.state.as_ref().filter(|_| self.returning.is_waiting) {
            self.returning.is_waiting = match message {
                Message::Status(_) => !self.could_have_taken_over(state, from),
                Message::Renew { holding, .. } => !holding,
                _ => true,
            };
        }
    }

    /// Ends the wait after a start when it is due, and as leader records the members that have returned.
    pub(crate) fn step_returning(&mut self, outbox: &mut Outbox) {
        let Some(state) = &self.state else { return };
        if !self.awaits_other_region() || self.fence.opened.is_some() {
            self.returning.is_waiting = false;
        } else if self.now.since(self.returning.started) >= START_DELAY {
            self.returning.is_waiting = false;
            // The primary could not have had a lease until now.
            self.watch = HealthMonitor::new(self.now);
        }
        if self.leading && !self.removed && self.now.since(self.returning.recorded_at) >= self.heartbeat() {
            self.returning.recorded_at = self.now;
            for node in self.reachable().filter(|node| state.readmission(*node).is_some()) {
                outbox.push(Action::Propose(state.set_readmission(node, None)));
            }
        }
    }

    /// On a confirmed primary: its timelines with their ends, the current one without an end.
    pub fn confirmed_history(&self) -> Option<Vec<WalEnd>> {
        let is_confirmed = self.state.as_ref()?.confirmed() == Some(self.me) && !self.removed;
        let current = WalEnd {
            lsn: Lsn(u64::MAX),
            ..self.server.end
        };
        (is_confirmed && self.server.role == ServerRole::Primary)
            .then(|| [self.server.timelines.as_slice(), &[current]].concat())
    }

    /// This server's WAL, with the end of each timeline.
    pub fn own_history(&self) -> Vec<WalEnd> {
        [self.server.timelines.as_slice(), &[self.server.end]].concat()
    }

    /// How this stale member's WAL differs from the `history` of a later generation. None while it may still grow.
    pub fn divergence(&self, history: &[WalEnd]) -> Option<Divergence> {
        let is_final = match self.takes_over_by_region() {
            true => self.is_detached(),
            false => self.server.role == ServerRole::Standby,
        };
        // A long history arrives without its oldest timelines.
        let mut own = self.own_history();
        own.retain(|end| {
            history
                .first()
                .is_some_and(|first| end.timeline >= first.timeline)
        });
        is_final.then(|| Divergence {
            fork: rejoin::fork(&own, history).unwrap_or_default(),
            end: self.server.end,
        })
    }

    /// Another member of this stale generation that keeps all of this member's WAL. Of two with the same WAL, the one
    /// that is not delayed keeps it, and then the one with the lower id. So the last one never finds a keeper.
    pub fn keeper(&self) -> Option<NodeId> {
        let (state, own) = (self.state.as_ref()?, self.server.end);
        let rank = |node: NodeId, end: WalEnd| (end, !state.is_delayed(node), Reverse(node));
        self.reachable().find(|node| {
            let status = self.peers.get(node).map(|peer| &peer.status);
            status.is_some_and(|status| {
                status.end.is_some_and(|end| {
                    rank(*node, end) > rank(self.me, own)
                        && is_in_history(own, end.timeline, &status.timelines)
                })
            })
        })
    }

    /// Whether this stale member accepts its readmission. `has_lost_commits` is None until its WAL has been examined.
    pub fn may_return(&self, terms: Readmission, has_lost_commits: Option<bool>) -> bool {
        match self.server.role {
            ServerRole::Absent => true,
            // It must restart as a standby first.
            ServerRole::Primary | ServerRole::Down | ServerRole::Stopping => false,
            _ if terms == Readmission::Ordered => true,
            _ => has_lost_commits.is_some_and(|has_any| !has_any || self.keeper().is_some()),
        }
    }
}
