//! Servers that may lack what they have once acknowledged: their data were set back to an earlier time by a snapshot or a
//! backup, or copied from somebody. What they report must not count.
//!
//! A member notes that, and forgets it when it has everything again. Where its records were set back together with its
//! data it knows nothing of it. But a standby never has more than its primary has written to disk: a primary that starts
//! and finds one that has was set back.

use pg_ha_model::Millis;
use pg_ha_model::group::{GroupState, Member, MemberKind, Reign, WalEnd};

use crate::controller::Controller;
use crate::leader::NEWS;
use crate::message::ServerRole;
use crate::state_table::Condition;

/// Whether a primary has all that it ever had, as far as its standbys can tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Proof {
    /// Too few have told how far they are.
    #[default]
    Missing,
    /// A majority has, since then; others may be about to.
    Begun(Millis),
    /// Nobody who is there has more.
    Given,
    /// Somebody has.
    Refuted,
}

impl Controller {
    /// Compares this primary with its standbys. To be called when the server was just observed: so its position is newer
    /// than any that was heard.
    pub(crate) fn prove(&mut self) {
        let Some(state) = &self.state else { return };
        if self.condition() != Condition::Rightful {
            self.proof = Proof::Missing;
            return;
        }
        if matches!(state.reign, Reign::Chosen { .. }) {
            // Of a timeline that has just begun here, others have what this server has sent.
            self.proof = Proof::Given;
            return;
        }
        let own = self.server.end;
        let further = state
            .members
            .values()
            .filter(|member| member.id.node != self.me)
            .filter_map(|member| Some((member, self.told_end(member)?)))
            .find(|(_, end)| end.timeline == own.timeline && end.lsn > own.lsn.max(self.server.segment));
        let heard = match self.proof {
            Proof::Missing | Proof::Begun(_) => self.hear_out(state),
            proof => proof,
        };
        let Some((member, end)) = further else {
            self.proof = heard;
            return;
        };
        let found = format!(
            "\"{}\" has WAL up to {end} that this primary has never written: the data here were set back to an earlier time",
            member.name
        );
        if self.proof == Proof::Given {
            // It has accepted commits since, which are as good as those.
            self.proof = heard;
            self.note(format!(
                "{found}, and acknowledged commits may be there alone. To go on with those, stop this server and all \
                 other members but that one, and call ha.promote(force => true) there; to go on with what is here, make that \
                 member anew from a base backup"
            ));
        } else {
            self.proof = Proof::Refuted;
            self.note(format!(
                "{found}. This server has accepted no commit since it started; it becomes a standby, and is copied anew from \
                 whom the group chooses"
            ));
        }
    }

    /// Where a member's WAL ends, as far as it has told and can tell.
    fn told_end(&self, member: &Member) -> Option<WalEnd> {
        self.heard.get(&member.id.node)?.status.end
    }

    /// Who has more may be the last to speak. Who is gone is not waited for: a primary that restarts while a standby is away
    /// must be able to go on.
    fn hear_out(&self, state: &GroupState) -> Proof {
        let is_other = |member: &&Member| member.id.node != self.me;
        let heard = |member: &&Member| self.heard.contains_key(&member.id.node);
        let there = 1 + state.voters().filter(is_other).filter(heard).count();
        if there < state.majority() {
            return Proof::Missing;
        }
        let since = match self.proof {
            Proof::Begun(since) => since,
            _ => self.now,
        };
        let all = state
            .voters()
            .filter(is_other)
            .filter(|member| member.kind == MemberKind::Data)
            .all(|member| self.told_end(member).is_some());
        if all || self.now.since(since) >= Millis(self.heartbeat().0 * NEWS) {
            Proof::Given
        } else {
            Proof::Begun(since)
        }
    }

    /// Whether this server is a primary whose data were set back. When it ends, that has to be noted: it has written WAL of
    /// its own under the number of a timeline that others have more of.
    pub fn is_set_back(&self) -> bool {
        self.proof == Proof::Refuted
    }

    /// Whether nobody else is left whose data count, after a forced promotion for instance.
    fn is_alone(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.members.len() < 2)
    }

    /// Whether positions of this standby prove anything.
    pub(crate) fn is_comparable(&self) -> bool {
        if self.is_alone() || self.server.role == ServerRole::Primary {
            return true;
        }
        // Another primary may still have what this one has no more.
        let reigning = self.state.as_ref().and_then(GroupState::confirmed);
        let is_stuck = self
            .server
            .wal_gone
            .is_some_and(|from| reigning.is_none_or(|now| now == from));
        self.server.comparable && !is_stuck
    }

    /// Where this server's WAL ends, if it has everything up to there that it has ever acknowledged.
    pub(crate) fn reliable_end(&self) -> Option<WalEnd> {
        let counts = match self.server.role {
            ServerRole::Primary => true,
            ServerRole::Standby => self.is_comparable() && (!self.server.incomplete || self.is_alone()),
            _ => false,
        };
        counts.then_some(self.server.end)
    }

    /// Whether a server that was incomplete when it started has everything again. All that it can have acknowledged was on
    /// the primary's disk before the latter first told how far it is.
    pub fn is_complete(&self) -> bool {
        let own = self.server.end;
        match self.server.role {
            // The group has confirmed it as it is.
            ServerRole::Primary => self.opened.is_some(),
            ServerRole::Standby => {
                self.is_comparable()
                    && self.first_primary_end.is_some_and(|known| {
                        known.lsn.is_valid()
                            && (own.timeline, own.lsn) >= (known.timeline, known.lsn)
                            && own.timeline == self.primary_end.timeline
                    })
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests;
