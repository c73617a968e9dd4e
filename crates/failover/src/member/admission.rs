//! Admission: which packets a member accepts, and what it learns from a rejection. This is how a server finds out that
//! it is invited, was dropped, or is of a stale generation.

use pg_ha_model::Millis;
use pg_ha_model::group::{Generation, MemberId, Readmission, WalEnd};

use super::{MemberLoop, Output};
use crate::clone_detection::Claim;
use crate::event::Input;
use crate::pacing::request_interval;
use crate::packet::{GenerationReport, Packet, RejectReason, Rejection, Response};
use crate::returning::{Divergence, Encounter, divergence, encounter, may_return, readmit_command};

/// Ends the message with which a member refuses to return because it alone has lost commits.
pub const AWAITS_REJOIN: &str = "until ha.rejoin() is called";

/// What to do with a request that is not rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// Pass it to [`MemberLoop::receive`].
    Member,
    /// This member's log is obsolete. Replace this loop by an empty one for the addressee, and pass it to that.
    Invited,
}

/// What a member of a stale generation stores. It neither votes nor commits until it is readmitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stale {
    /// The message with which a later generation first rejected it.
    pub why: String,
    /// The highest generation and timeline that it has heard of.
    pub superseded_by: Option<(u32, u32)>,
}

/// What a driver has found in the WAL that a later generation lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostCommits {
    /// The WAL that it has examined.
    pub wal: Divergence,
    /// For messages: "3 commits". None if there are certainly none.
    pub count: Option<String>,
}

/// How far a stale member's return has come.
pub(super) struct Return {
    stale: Stale,
    /// The latest generation that was heard, and its timelines as its primary last sent them.
    latest: Option<Generation>,
    history: Option<Vec<WalEnd>>,
    lost: Option<LostCommits>,
    /// `ha.rejoin` was called on this member.
    is_ordered: bool,
}

impl Return {
    pub(super) fn new(stale: Stale) -> Return {
        Return {
            stale,
            latest: None,
            history: None,
            lost: None,
            is_ordered: false,
        }
    }

    pub(super) fn is_ordered(&self) -> bool {
        self.is_ordered
    }
}

fn missed_takeover(name: &str, generation: u32) -> String {
    format!(
        "a forced promotion has started generation {generation}, and member \"{name}\" has not returned since"
    )
}

impl MemberLoop {
    /// Set if this member is of a stale generation.
    pub fn stale(&self) -> Option<&Stale> {
        self.returning.as_ref().map(|returning| &returning.stale)
    }

    /// The WAL that the driver must examine before this stale member can return by itself.
    pub fn divergence(&self) -> Option<Divergence> {
        divergence(self.view(), self.returning.as_ref()?.history.as_ref()?)
    }

    /// Takes the result. It counts for as long as the divergence stays the same.
    pub fn note_lost_commits(&mut self, lost: LostCommits) {
        if let Some(returning) = &mut self.returning {
            returning.lost = Some(lost);
        }
    }

    /// Makes this stale member return, whatever commits that discards.
    pub(crate) fn order_return(&mut self) {
        if let Some(returning) = &mut self.returning {
            returning.is_ordered = true;
        }
    }

    /// Checks the sender and the addressee of a request from a member of this group.
    pub fn admit(&mut self, now: Millis, packet: &Packet) -> Result<Admission, Rejection> {
        let report = packet.generation.as_ref();
        let (theirs, terms) = (
            report.and_then(GenerationReport::generation),
            report.and_then(GenerationReport::terms),
        );
        let is_own_node = self.id.node == packet.to.node;
        match self.state().map(|state| {
            (
                encounter(state, packet.from.node, theirs, terms),
                state.epoch.generation,
            )
        }) {
            Some((Encounter::SenderIsStale, generation)) => {
                return Err(self.left_behind(missed_takeover(&packet.from_name, generation)));
            }
            Some((Encounter::ReceiverIsStale(terms), _)) if is_own_node && self.name == packet.to_name => {
                return self
                    .consider_return(now, packet, terms)
                    .map(|()| Admission::Invited);
            }
            _ => {}
        }
        self.check_sender(packet)?;
        if self.id == packet.to {
            self.check_not_duplicate(now, packet).map(|()| Admission::Member)
        } else if packet.invites && is_own_node && packet.to.incarnation > self.id.incarnation {
            // The group has renewed this member.
            Ok(Admission::Invited)
        } else {
            Err(format!(
                "this server is member \"{}\" ({}), not \"{}\" ({})",
                self.name, self.id, packet.to_name, packet.to
            )
            .into())
        }
    }

    /// Takes the response to a request that was sent to `from`. Returns false if it is ignored.
    pub fn receive_response(&mut self, now: Millis, from: MemberId, response: Response) -> bool {
        // The member may have been removed or renewed since the request was sent.
        let member = self.state().and_then(|state| state.members.get(&from.node));
        let Some(name) = member
            .filter(|member| member.id == from)
            .map(|member| &member.name)
        else {
            return false;
        };
        match response {
            Response::Accepted(packet, report) if packet.from == from => {
                self.clones
                    .entry(from)
                    .or_default()
                    .record_response(packet.boot_id, now);
                self.receive(now, *packet, report);
            }
            Response::Accepted(packet, _) => {
                let warning = format!("the DSN of node \"{name}\" leads to \"{}\"", packet.from_name);
                self.outputs.push_back(Output::Warning(warning));
                return false;
            }
            Response::Rejected(rejection) if rejection.why.is_empty() => return false,
            Response::Rejected(Rejection {
                why,
                reason,
                generation,
                ..
            }) => {
                let warning = format!("node \"{name}\" rejected a request: {why}");
                self.outputs.push_back(Output::Warning(warning));
                match reason {
                    Some(RejectReason::Stateless) => self.step_rules(now, Input::Stateless(from)),
                    Some(RejectReason::Removed) => self.outputs.push_back(Output::Dropped(why)),
                    Some(RejectReason::LeftBehind) => self.become_stale(now, why, generation.as_ref()),
                    None => {}
                }
            }
        }
        true
    }

    /// Whether a member that waits for its snapshot must ignore a packet. Two generations with one number invite it as the
    /// same incarnation, and the one that it has just left would rely on the entries that it acknowledged there.
    pub(super) fn is_from_earlier_inviter(&mut self, packet: &Packet) -> bool {
        let theirs = packet.generation.as_ref().and_then(GenerationReport::generation);
        if self.state().is_some() || theirs.is_none() {
            return false;
        }
        self.inviter = self.inviter.max(theirs);
        theirs < self.inviter
    }

    fn left_behind(&self, why: String) -> Rejection {
        Rejection {
            why,
            reason: Some(RejectReason::LeftBehind),
            generation: self
                .state()
                .and_then(|state| GenerationReport::new(state, self.view(), None)),
            awaits_rejoin: false,
        }
    }

    /// Rejects a sender that is no longer a member. A detached one that asks for it is readmitted.
    fn check_sender(&mut self, packet: &Packet) -> Result<(), Rejection> {
        let sender = packet.from;
        // A member of a stale generation has no authority over others.
        let Some(state) = self.state().filter(|_| self.returning.is_none()) else {
            return Ok(());
        };
        if state
            .members
            .get(&sender.node)
            .is_some_and(|member| member.id == sender)
        {
            return Ok(());
        }
        let left = state.left_behind().find(|member| member.id == sender);
        if let Some(left) = left {
            let founder = state.members.get(&state.founder.node);
            let rejection = self.left_behind(format!(
                "member \"{0}\" was detached from the group when \"{1}\" was promoted by force; see its \
                 ha.lost_commits, and then readmit it with SELECT ha.rejoin('{0}', discard => true)",
                left.name,
                founder.map_or("another member", |founder| &founder.name)
            ));
            if packet.wants_back {
                let command = readmit_command(state, left);
                self.propose(command);
            }
            return Err(rejection);
        }
        match state.incarnations.get(&sender.node) {
            Some(last) if *last >= sender.incarnation => Err(Rejection {
                reason: Some(RejectReason::Removed),
                .."the group has dropped this member".into()
            }),
            _ => Ok(()),
        }
    }

    /// Rejects a second server that claims to be the same member.
    fn check_not_duplicate(&mut self, now: Millis, packet: &Packet) -> Result<(), Rejection> {
        if packet.boot_id == 0 {
            return Ok(());
        }
        let recent = Millis(
            request_interval(self.view(), packet.from.node)
                .0
                .saturating_mul(2),
        );
        match self.clones.entry(packet.from).or_default().check_claim(packet.boot_id, now, recent) {
            Claim::Member => Ok(()),
            // The sender will retry.
            Claim::Unclear => Err(Rejection::default()),
            Claim::Duplicate => Err(format!(
                "two servers claim to be member \"{}\"; stop the one that is a copy, remove its state directory \
                 (ha.state_directory), and register it as a new member",
                packet.from_name
            )
            .into()),
        }
    }

    /// Marks this member as of a stale generation, and notes what it has heard of the later one.
    fn become_stale(&mut self, now: Millis, why: String, report: Option<&GenerationReport>) {
        let before = self.stale().cloned();
        let returning = self.returning.get_or_insert_with(|| {
            Return::new(Stale {
                why,
                superseded_by: None,
            })
        });
        if let Some(report) = report {
            let (generation, timeline) = returning.stale.superseded_by.unwrap_or_default();
            returning.stale.superseded_by =
                Some((generation.max(report.number), timeline.max(report.last_timeline)));
            let (theirs, history) = (report.generation(), report.history());
            if theirs > returning.latest || theirs == returning.latest && history.is_some() {
                (returning.latest, returning.history) = (theirs, history);
            }
            self.rules.hear_later_generation(now);
        }
        if before.as_ref() != Some(&returning.stale) {
            self.outputs.push_back(Output::Stale(returning.stale.clone()));
        }
        self.supersede(now);
    }

    /// Decides on a packet in which a later generation asks this member to return. An error says why it does not yet.
    fn consider_return(&mut self, now: Millis, packet: &Packet, terms: Readmission) -> Result<(), Rejection> {
        let report = packet.generation.as_ref().ok_or("")?;
        self.become_stale(now, missed_takeover(&packet.to_name, report.number), Some(report));
        let returning = self.returning.as_ref().ok_or("")?;
        let terms = if returning.is_ordered {
            Readmission::Ordered
        } else {
            terms
        };
        // Another generation may have another fork.
        let is_current = |lost: &&LostCommits| {
            Some(lost.wal) == self.divergence() && report.generation() == returning.latest
        };
        let count = returning.lost.as_ref().filter(is_current).map(|lost| &lost.count);
        if may_return(self.view(), terms, count.map(Option::is_some)) {
            return packet.invites.then_some(()).ok_or_else(Rejection::default);
        }
        let name = &self.name;
        let Some(count) = count else {
            return Err(format!("member \"{name}\" has not listed its lost commits yet").into());
        };
        let count = count.as_deref().unwrap_or("0 commits");
        Err(Rejection {
            awaits_rejoin: true,
            ..format!("member \"{name}\" keeps {count} that the new primary lacks, {AWAITS_REJOIN}").into()
        })
    }
}
