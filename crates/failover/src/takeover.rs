//! Takeover: what a forced promotion does before it starts a generation.
//!
//! The *claimant* sends its claim to all members, at each heartbeat. A member objects, or *supports* that one claim: it
//! detaches and answers with the end of its WAL. The claimant fetches from the most advanced supporter. Nothing of this is
//! stored, and support ends a lease after the last claim, so an interrupted takeover leaves no trace.

pub(crate) mod message;

use std::collections::BTreeMap;

use pg_ha_model::group::{GroupState, WalEnd};
use pg_ha_model::{Lsn, Millis, NodeId};

use crate::candidate::member_names;

use crate::event::Action;
use crate::force_promote::needs_force;
use crate::health::PrimaryHealth;
use crate::lease::with_margin;
use crate::message::{Message, ServerRole};
use crate::outbox::Outbox;
use crate::rejoin::is_in_history;
use crate::state_table::TargetAction;
use crate::view::MemberView;
use message::{Answer, Objection, TakeoverMessage};

/// How long a claimant waits for a member to answer or to detach, and for a fetch that stands still.
const STEP_TIMEOUT: Millis = Millis(10_000);

/// This member's part in a takeover.
#[derive(Debug, Default)]
pub(crate) struct Takeover {
    claim: Option<Claim>,
    /// The claimant that this member supports, and until when.
    support: Option<(NodeId, Millis)>,
}

#[derive(Debug, Default)]
struct Claim {
    since: Millis,
    last_sent: Option<Millis>,
    /// Each member's last answer, and when the claim was sent that it answers.
    answers: BTreeMap<NodeId, (Millis, Answer)>,
    /// What this server has received and replayed, and when that last changed.
    progress: (WalEnd, Lsn, Millis),
    /// The claimant to which this one has yielded.
    yielded_to: Option<NodeId>,
}

/// Why a takeover does not begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// A member objects. It may be this one.
    Objects(NodeId, Objection),
    /// This member has later WAL, which the claimant cannot fetch.
    CannotFetch(NodeId),
    /// This member sends its status, but does not answer the claim.
    NoAnswer(NodeId),
    /// The claimant's own server is not a primary or a detached standby.
    ServerNotReady,
}

impl Refusal {
    /// The cause, and what to do about it.
    pub fn describe(self, state: &GroupState) -> (String, String) {
        const RETRY: &str = "Try again in a few seconds.";
        let name = |node| member_names(state, &[node]);
        let (cause, advice) = match self {
            Refusal::Objects(by, Objection::HearsPrimary) => (
                format!("Member {} hears a working primary.", name(by)),
                "Use ha.switchover() while the primary works. If it has only just failed, wait a few seconds.",
            ),
            Refusal::Objects(by, Objection::HasQuorum) => (
                format!("Member {} reaches a majority of the voters, which can do without force.", name(by)),
                "See ha.status on that member. If the voters have only just failed, wait a few seconds.",
            ),
            Refusal::Objects(by, Objection::Starting) => (
                format!("Member {} has only just started, and may still hear of a primary.", name(by)),
                RETRY,
            ),
            Refusal::Objects(by, Objection::LaterGeneration) => (
                format!("Member {} hears a later generation of the group, which a forced promotion has started.", name(by)),
                "See ha.doctor() on that member. If the later generation needs force too, call ha.promote() on one of \
                 its members.",
            ),
            Refusal::Objects(_, Objection::Rival(rival)) => (
                format!("Member {} is being promoted by force.", name(rival)),
                "Wait for that promotion, and see ha.status on that member.",
            ),
            Refusal::CannotFetch(from) => (
                format!("Member {} has later WAL, which this server cannot fetch.", name(from)),
                "Call ha.promote() on that member. To give up its WAL instead, stop it first.",
            ),
            Refusal::NoAnswer(node) => (
                format!("Member {} is running, but has not answered.", name(node)),
                "Check the connection to that member, or stop it.",
            ),
            Refusal::ServerNotReady => (
                "This server has not reached a consistent state, is being restarted, or cannot stop streaming.".to_owned(),
                RETRY,
            ),
        };
        (cause, advice.to_owned())
    }
}

/// How far a claim has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakeoverProgress {
    /// Members have yet to answer, or WAL is being fetched.
    Waiting,
    /// The claim has failed.
    Refused(Refusal),
    /// The new generation must start now.
    Ready,
}

/// What a takeover would do, by the members' last statuses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TakeoverPlan {
    /// The other members that respond.
    pub reachable: Vec<NodeId>,
    /// The one that has the most WAL, if that is more than this member has.
    pub source: Option<(NodeId, WalEnd)>,
    /// Why it would be refused now.
    pub refusals: Vec<Refusal>,
}

impl Takeover {
    /// Begins a claim, unless there is one.
    pub(crate) fn begin(&mut self, view: &MemberView) {
        self.claim.get_or_insert_with(|| Claim {
            since: view.now,
            progress: (view.server.end, view.server.replayed, view.now),
            ..Claim::default()
        });
    }

    /// Withdraws the claim.
    pub(crate) fn end(&mut self) {
        self.claim = None;
    }
    /// The dry run of a takeover by this member.
    pub(crate) fn plan(&self, view: &MemberView) -> TakeoverPlan {
        // A member that has just died is waited for until its lease ends, and then has given nothing.
        let is_alive = |node: &NodeId| view.peers.get(node).is_some_and(|peer| !peer.refused);
        let reachable: Vec<NodeId> = view.reachable().filter(is_alive).collect();
        let statuses = || {
            let nodes = reachable.iter();
            nodes.filter_map(|node| Some((*node, &view.peers.get(node)?.status)))
        };
        let source = most_advanced(
            view,
            statuses().filter_map(|(node, status)| Some((node, status.end?))),
        );
        let own = self
            .objection(view, view.me)
            .map(|why| Refusal::Objects(view.me, why));
        let others = statuses()
            .filter(|(_, status)| status.primary_health == PrimaryHealth::Writing)
            .map(|(node, _)| Refusal::Objects(node, Objection::HearsPrimary));
        let refusals = own.into_iter().chain(others).take(1);
        let is_ready = matches!(view.server.role, ServerRole::Standby | ServerRole::Primary);
        let unfetchable = source.filter(|source| is_ready && !can_fetch(view, *source));
        TakeoverPlan {
            refusals: refusals
                .chain((!is_ready).then_some(Refusal::ServerNotReady))
                .chain(unfetchable.map(|(node, _)| Refusal::CannotFetch(node)))
                .collect(),
            source,
            reachable,
        }
    }

    /// How far this member's claim has come. None without a claim.
    pub(crate) fn progress(&self, view: &MemberView) -> Option<TakeoverProgress> {
        let claim = self.claim.as_ref()?;
        Some(match self.check_claim(view, claim) {
            Ok(true) => TakeoverProgress::Ready,
            Ok(false) => TakeoverProgress::Waiting,
            Err(refusal) => TakeoverProgress::Refused(refusal),
        })
    }

    fn check_claim(&self, view: &MemberView, claim: &Claim) -> Result<bool, Refusal> {
        let is_late = view.now.since(claim.since) > STEP_TIMEOUT;
        let is_stuck = view.now.since(claim.progress.2) > STEP_TIMEOUT;
        let mut is_complete = true;
        match claim
            .yielded_to
            .map(Objection::Rival)
            .or(self.objection(view, view.me))
        {
            Some(objection) if may_pass(view, objection) && !is_late => is_complete = false,
            Some(objection) => return Err(Refusal::Objects(view.me, objection)),
            None => {}
        }
        // An objection stays when its member falls silent: that may have joined a rival's generation.
        for (node, (_, answer)) in &claim.answers {
            match *answer {
                // That one yields when it hears of this claim.
                Answer::Objects(Objection::Rival(rival)) if rival < view.me && !is_late => {
                    is_complete = false
                }
                Answer::Objects(objection) if may_pass(view, objection) && !is_late => is_complete = false,
                Answer::Objects(objection) => return Err(Refusal::Objects(*node, objection)),
                Answer::Detaching | Answer::Detached(_) => {}
            }
        }
        for node in view.reachable() {
            let answer = claim.answers.get(&node);
            match answer.filter(|(sent, _)| view.now.since(*sent) < view.lease()) {
                Some((_, Answer::Detached(_))) => {}
                Some(_) if is_late && is_stuck && is_ahead(view, node) => {
                    return Err(Refusal::CannotFetch(node));
                }
                Some(_) if is_ahead(view, node) => is_complete = false,
                // It may be replaying for long. It keeps its WAL, and lists its commits later.
                Some(_) => is_complete &= is_late,
                None if is_late && answer.is_none() => return Err(Refusal::NoAnswer(node)),
                None => is_complete = false,
            }
        }
        if let Some(source) = self.claim_source(view) {
            if is_stuck || !can_fetch(view, source) {
                return Err(Refusal::CannotFetch(source.0));
            }
            return Ok(false);
        }
        let is_still = view.server.role == ServerRole::Primary || view.is_detached();
        if !is_still && is_stuck {
            return Err(Refusal::ServerNotReady);
        }
        Ok(is_complete && is_still)
    }

    /// This member's own reason against a takeover by `claimant`.
    fn objection(&self, view: &MemberView, claimant: NodeId) -> Option<Objection> {
        let supported = self.supported(view).filter(|node| *node != claimant);
        if view
            .later_generation_at
            .is_some_and(|at| view.now.since(at) < view.lease())
        {
            Some(Objection::LaterGeneration)
        } else if let Some(rival) = supported {
            Some(Objection::Rival(rival))
        } else if view.now.since(view.started) < view.lease() {
            Some(Objection::Starting)
        } else if view.primary_health() != PrimaryHealth::Gone && view.primary().is_some() {
            Some(Objection::HearsPrimary)
        } else {
            // The votes of a stale generation are void.
            (!view.removed && !needs_force(view)).then_some(Objection::HasQuorum)
        }
    }

    fn supported(&self, view: &MemberView) -> Option<NodeId> {
        let (claimant, until) = self.support?;
        (view.now < until).then_some(claimant)
    }

    /// The supporter that has WAL which this claimant lacks.
    fn claim_source(&self, view: &MemberView) -> Option<(NodeId, WalEnd)> {
        let claim = self.claim.as_ref()?;
        let end_of = |node: NodeId| match claim.answers.get(&node)? {
            (_, Answer::Detached(end)) => Some((node, (*end)?)),
            _ => None,
        };
        most_advanced(view, view.reachable().filter_map(end_of))
    }

    /// The member from which this claimant fetches WAL.
    pub(crate) fn source(&self, view: &MemberView) -> Option<NodeId> {
        let source = self.claim_source(view).filter(|source| can_fetch(view, *source));
        source.map(|(node, _)| node)
    }

    /// What a standby does instead of what the log says: while it claims or supports a takeover, and after it has missed
    /// one. Its WAL must then stay as it is.
    pub(crate) fn target(&self, view: &MemberView) -> Option<TargetAction> {
        let takes_part = self.claim.is_some()
            || self.supported(view).is_some()
            || view.removed && view.takes_over_by_region();
        let is_standby = matches!(view.server.role, ServerRole::Standby | ServerRole::Recovering);
        (takes_part && is_standby).then(|| match self.source(view) {
            Some(_) => TargetAction::Follow,
            None => TargetAction::Detach,
        })
    }

    /// Answers a claim, or notes an answer.
    pub(crate) fn receive(
        &mut self,
        view: &MemberView,
        from: NodeId,
        message: TakeoverMessage,
        outbox: &mut Outbox,
    ) {
        match message {
            TakeoverMessage::Claim { sent } => {
                let answer = self.answer_claim(view, from, outbox);
                let message = Message::Takeover(TakeoverMessage::Answer { sent, answer });
                outbox.push(Action::Send { to: from, message });
            }
            TakeoverMessage::Release => {}
            TakeoverMessage::Answer { sent, answer } => {
                if let Some(claim) = &mut self.claim
                    && (claim.since..=view.now).contains(&sent)
                    && claim.answers.get(&from).is_none_or(|(last, _)| *last <= sent)
                {
                    claim.answers.insert(from, (sent, answer));
                }
            }
        }
    }

    fn answer_claim(&mut self, view: &MemberView, claimant: NodeId, outbox: &Outbox) -> Answer {
        if let Some(objection) = self.objection(view, claimant) {
            return Answer::Objects(objection);
        }
        if let Some(own) = self.claim.as_mut().filter(|own| own.yielded_to.is_none()) {
            if claimant < view.me {
                return Answer::Objects(Objection::Rival(view.me));
            }
            own.yielded_to = Some(claimant);
        }
        let duration = with_margin(view.lease()).saturating_add(view.heartbeat());
        self.support = Some((claimant, view.now.saturating_add(duration)));
        match view.server.role {
            ServerRole::Absent | ServerRole::Rejoining => Answer::Detached(None),
            // It has no lease, or it would have objected.
            ServerRole::Primary => Answer::Detached(view.reliable_end()),
            _ if view.is_detached() && !outbox.is_pending(view) => Answer::Detached(view.reliable_end()),
            _ => Answer::Detaching,
        }
    }

    /// Repeats this member's claim, and notes its progress.
    pub(crate) fn step(&mut self, view: &MemberView, outbox: &mut Outbox) {
        let heartbeat = view.heartbeat();
        let now = view.now;
        let (Some(claim), Some(state)) = (&mut self.claim, &view.state) else {
            return;
        };
        let (end, replayed, _) = claim.progress;
        if (end, replayed) != (view.server.end, view.server.replayed) {
            claim.progress = (view.server.end, view.server.replayed, now);
        }
        if claim.yielded_to.is_none() && claim.last_sent.is_none_or(|last| now.since(last) >= heartbeat) {
            claim.last_sent = Some(now);
            for to in state.members.keys().copied().filter(|node| *node != view.me) {
                let message = Message::Takeover(TakeoverMessage::Claim { sent: now });
                outbox.push(Action::Send { to, message });
            }
        }
    }
}

/// Whether a claimant waits for an objection to end. A single member that is forced has found that the group needs it, and the
/// others may only be slower to see that. A takeover by a region is not even begun before that.
fn may_pass(view: &MemberView, objection: Objection) -> bool {
    !view.takes_over_by_region()
        && matches!(
            objection,
            Objection::Starting | Objection::HearsPrimary | Objection::HasQuorum
        )
}

fn is_ahead(view: &MemberView, node: NodeId) -> bool {
    view.peers
        .get(&node)
        .is_some_and(|peer| peer.status.end > Some(view.server.end))
}

fn most_advanced(
    view: &MemberView,
    ends: impl Iterator<Item = (NodeId, WalEnd)>,
) -> Option<(NodeId, WalEnd)> {
    ends.filter(|(_, end)| *end > view.server.end)
        .max_by_key(|(_, end)| *end)
}

fn can_fetch(view: &MemberView, (source, end): (NodeId, WalEnd)) -> bool {
    let peer = view.peers.get(&source);
    view.server.role == ServerRole::Standby
        && view.server.comparable
        && peer.is_some_and(|peer| is_in_history(view.server.end, end.timeline, &peer.status.timelines))
}
