//! Stale data: detects servers that may lack commits that they acknowledged, because their data was restored from a
//! snapshot or backup, or cloned from a peer. Their reports must not count.
//!
//! A member records that state and clears it when it has caught up. If its state directory was restored too, it has no
//! such record. But a standby never has more WAL than its primary has flushed, so a starting primary that finds a
//! standby ahead of it has stale data.

use pg_ha_model::Millis;
use pg_ha_model::group::{GroupState, Member, MemberKind, PrimaryState, WalEnd};

use crate::health::STATUS_HEARTBEATS;
use crate::message::ServerRole;
use crate::outbox::Outbox;
use crate::state_table::Condition;
use crate::view::MemberView;

/// The result of comparing a primary's WAL position with those of its standbys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum DataCheck {
    /// Too few members have sent their positions.
    #[default]
    Unchecked,
    /// A majority has, since this time. Others may be about to.
    InProgress(Millis),
    /// No reachable member is ahead.
    Passed,
    /// A member is ahead.
    Stale,
}

impl DataCheck {
    /// Compares this primary with its standbys. Call it just after observing the server, so that the local position is
    /// newer than any that was received.
    pub(crate) fn step(&mut self, view: &MemberView, outbox: &mut Outbox) {
        let Some(state) = &view.state else { return };
        if view.condition() != Condition::Primary {
            *self = DataCheck::Unchecked;
            return;
        }
        if matches!(state.primary_state, PrimaryState::Chosen { .. }) {
            // On a timeline that has just begun here, standbys have only what this server has sent.
            *self = DataCheck::Passed;
            return;
        }
        let own = view.server.end;
        let further = state
            .members
            .values()
            .filter(|member| member.id.node != view.me)
            .filter_map(|member| Some((member, reported_end(view, member)?)))
            .find(|(_, end)| end.timeline == own.timeline && end.lsn > own.lsn.max(view.server.segment));
        let heard = match *self {
            DataCheck::Unchecked | DataCheck::InProgress(_) => self.await_positions(view, state),
            proof => proof,
        };
        let Some((member, end)) = further else {
            *self = heard;
            return;
        };
        let found = format!(
            "this primary has stale data: member \"{}\" has WAL up to {end}, which this server does not have",
            member.name
        );
        if *self == DataCheck::Passed {
            // It has accepted commits since, which are as valid as the standby's.
            *self = heard;
            outbox.log_once(format!(
                "{found}. Acknowledged commits may exist only on that member. To keep them, stop this server and all \
                 members except that one, and call ha.promote(force => true) there. To keep this server's data, \
                 re-create that member from a base backup."
            ));
        } else {
            *self = DataCheck::Stale;
            outbox.log_once(format!(
                "{found}. This server has accepted no commit since it started. It will become a standby and be \
                 re-cloned from the new primary."
            ));
        }
    }

    /// Waits briefly for all positions, since the member that is ahead may respond last. Absent members are not waited
    /// for: a primary must be able to restart while a standby is down.
    fn await_positions(&self, view: &MemberView, state: &GroupState) -> DataCheck {
        let is_other = |member: &&Member| member.id.node != view.me;
        let heard = |member: &&Member| view.peers.contains_key(&member.id.node);
        let present = 1 + state.voters().filter(is_other).filter(heard).count();
        if present < state.majority() {
            return DataCheck::Unchecked;
        }
        let since = match *self {
            DataCheck::InProgress(since) => since,
            _ => view.now,
        };
        let all = state
            .voters()
            .filter(is_other)
            .filter(|member| member.kind == MemberKind::Data)
            .all(|member| reported_end(view, member).is_some());
        if all || view.now.since(since) >= Millis(view.heartbeat().0 * STATUS_HEARTBEATS) {
            DataCheck::Passed
        } else {
            DataCheck::InProgress(since)
        }
    }
}

/// The end of a member's WAL according to its last status, if that is reliable.
fn reported_end(view: &MemberView, member: &Member) -> Option<WalEnd> {
    view.peers.get(&member.id.node)?.status.end
}

/// Whether a server that started incomplete has caught up. Everything that it can have acknowledged was flushed on
/// the primary before the primary first announced its position.
pub fn is_complete(view: &MemberView) -> bool {
    let own = view.server.end;
    match view.server.role {
        // The group has confirmed it as it is.
        ServerRole::Primary => view.fence.opened.is_some(),
        ServerRole::Standby => {
            view.is_comparable()
                && view.first_primary_end.is_some_and(|known| {
                    known.lsn.is_valid()
                        && (own.timeline, own.lsn) >= (known.timeline, known.lsn)
                        && own.timeline == view.primary_end.timeline
                })
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
