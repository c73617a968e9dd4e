//! The return of members that have missed a takeover: a starting voter waits for news of one, and a member of a stale
//! generation rewinds only if that destroys no last copy of a commit.

use std::cmp::Reverse;

use pg_ha_model::group::{
    Command, FailoverScope, Generation, GroupState, Member, RaftRole, Readmission, WalEnd,
};
use pg_ha_model::{Lsn, Millis, NodeId};

use crate::commits::{WAIT_ADVICE, describe_wait};
use crate::event::Action;

use crate::message::{Message, ServerRole};
use crate::outbox::Outbox;
use crate::rejoin::{self, is_in_history};
use crate::start_delay;
use crate::takeover::message::TakeoverMessage;
use crate::view::{MemberView, StartWait};

/// Ends a starting voter's wait for another region, and as leader records the members that have returned.
#[derive(Debug, Default)]
pub(crate) struct Returning {
    pub(crate) wait: StartWait,
    /// When this leader last recorded members as returned.
    recorded_at: Millis,
    /// Until when this member repeats an operator's release, and when it last sent it.
    release: Option<(Millis, Option<Millis>)>,
    has_logged_wait: bool,
}

impl Returning {
    /// Ends the wait if another region answers, or if this region works already.
    pub(crate) fn hear(&mut self, view: &MemberView, from: NodeId, message: &Message) {
        let Some(state) = &view.state else { return };
        let is_news = match message {
            Message::Status(_) => view.could_have_taken_over(state, from),
            Message::Renew { holding, .. } => *holding,
            // An operator is forcing a promotion.
            Message::Takeover(TakeoverMessage::Release | TakeoverMessage::Claim { .. }) => {
                return self.give_up();
            }
            Message::Grant { .. } | Message::Takeover(TakeoverMessage::Answer { .. }) => false,
        };
        if is_news {
            self.wait = StartWait::Ended;
        }
    }

    /// Ends the wait of this member and of all that it reaches, because an operator says so.
    pub(crate) fn release(&mut self, view: &MemberView) {
        self.give_up();
        self.release = Some((view.now.saturating_add(view.lease()), None));
    }

    fn give_up(&mut self) {
        if self.wait == StartWait::Waiting {
            self.wait = StartWait::GivenUp;
        }
    }

    pub(crate) fn step(&mut self, view: &MemberView, outbox: &mut Outbox) {
        let Some(state) = &view.state else { return };
        let waited = view.now.since(view.started);
        if !view.awaits_other_region() || view.fence.opened.is_some() || has_restarted_as_planned(view, state)
        {
            self.wait = StartWait::Ended;
        } else if start_delay::of(state).is_some_and(|delay| waited >= delay) {
            self.give_up();
        } else if waited >= view.lease() && !std::mem::replace(&mut self.has_logged_wait, true) {
            outbox.push(Action::Log(format!("{}. {WAIT_ADVICE}", describe_wait(state))));
        }
        if let Some((until, sent)) = &mut self.release
            && view.now < *until
            && sent.is_none_or(|at| view.now.since(at) >= view.heartbeat())
        {
            *sent = Some(view.now);
            for to in view.reachable() {
                outbox.push(Action::Send {
                    to,
                    message: Message::Takeover(TakeoverMessage::Release),
                });
            }
        }
        if view.leading && !view.removed && view.now.since(self.recorded_at) >= view.heartbeat() {
            self.recorded_at = view.now;
            for node in view.reachable().filter(|node| state.readmission(*node).is_some()) {
                outbox.push(Action::Propose(state.set_readmission(node, None)));
            }
        }
    }
}

/// Whether this server was a primary, and has just restarted for a switchover or for its own forced promotion. Its successor
/// may need its vote for a lease.
fn has_restarted_as_planned(view: &MemberView, state: &GroupState) -> bool {
    let is_fenced = state
        .switchover
        .is_some_and(|switchover| switchover.fenced.is_some());
    let is_first = state
        .history
        .last()
        .is_none_or(|row| row.epoch.generation < state.epoch.generation);
    is_fenced && state.confirmed() == Some(view.me)
        || is_first && state.founder.node == view.me && view.server.ends_in_shutdown
}

/// What a packet means for its receiver, by the generations of both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encounter {
    /// Nothing that a takeover has to do with.
    Ordinary,
    /// The sender has missed a takeover, and must learn of it.
    SenderIsStale,
    /// The receiver has missed one, and is asked to return on these terms.
    ReceiverIsStale(Readmission),
}

/// Judges a packet from `sender` to a member with the state `own`. `theirs` is the sender's generation, unless that is the
/// first, and `terms` is what its log says of the receiver.
pub(crate) fn encounter(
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

/// On a confirmed primary: its timelines with their ends, the current one without an end.
pub(crate) fn confirmed_history(view: &MemberView) -> Option<Vec<WalEnd>> {
    let is_confirmed = view.state.as_ref()?.confirmed() == Some(view.me) && !view.removed;
    let current = WalEnd {
        lsn: Lsn(u64::MAX),
        ..view.server.end
    };
    (is_confirmed && view.server.role == ServerRole::Primary)
        .then(|| [view.server.timelines.as_slice(), &[current]].concat())
}

/// This server's WAL, with the end of each timeline.
pub fn own_history(view: &MemberView) -> Vec<WalEnd> {
    [view.server.timelines.as_slice(), &[view.server.end]].concat()
}

/// How this stale member's WAL differs from the `history` of a later generation. None while it may still grow.
pub(crate) fn divergence(view: &MemberView, history: &[WalEnd]) -> Option<Divergence> {
    let is_final = if view.takes_over_by_region() {
        view.is_detached()
    } else {
        view.server.role == ServerRole::Standby
    };
    // A long history arrives without its oldest timelines.
    let mut own = own_history(view);
    own.retain(|end| {
        history
            .first()
            .is_some_and(|first| end.timeline >= first.timeline)
    });
    is_final.then(|| Divergence {
        fork: rejoin::fork(&own, history).unwrap_or_default(),
        end: view.server.end,
    })
}

/// Another member of this stale generation that keeps all of this member's WAL. Of two with the same WAL, the one
/// that is not delayed keeps it, and then the one with the lower id. So the last one never finds a keeper.
pub(crate) fn keeper(view: &MemberView) -> Option<NodeId> {
    let (state, own) = (view.state.as_ref()?, view.server.end);
    let rank = |node: NodeId, end: WalEnd| (end, !state.is_delayed(node), Reverse(node));
    view.reachable().find(|node| {
        let status = view.peers.get(node).map(|peer| &peer.status);
        status.is_some_and(|status| {
            status.end.is_some_and(|end| {
                rank(*node, end) > rank(view.me, own) && is_in_history(own, end.timeline, &status.timelines)
            })
        })
    })
}

/// Whether this stale member accepts its readmission. `has_lost_commits` is None until its WAL has been examined.
pub(crate) fn may_return(view: &MemberView, terms: Readmission, has_lost_commits: Option<bool>) -> bool {
    match view.server.role {
        ServerRole::Absent => true,
        // It must restart as a standby first.
        ServerRole::Primary | ServerRole::Down | ServerRole::Stopping => false,
        _ if terms == Readmission::Ordered => true,
        _ => has_lost_commits.is_some_and(|has_any| !has_any || keeper(view).is_some()),
    }
}

/// The command that readmits a detached member, as a learner with a new incarnation.
pub(crate) fn readmit_command(state: &GroupState, detached: &Member) -> Command {
    let mut member = detached.clone();
    let last = state.incarnations.get(&member.id.node).copied().unwrap_or(0);
    member.id.incarnation = last.max(member.id.incarnation).saturating_add(1);
    member.raft_role = RaftRole::Learner;
    Command::AddLearner(member)
}
