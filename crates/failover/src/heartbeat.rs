//! Heartbeats: builds this member's status and sends it to its peers.

use pg_ha_model::group::{GroupState, WalEnd};
use pg_ha_model::{Millis, NodeId};

use crate::event::Action;
use crate::health::PrimaryHealth;
use crate::message::{Message, PositionReport, ServerRole, Status, Upstream};
use crate::outbox::Outbox;
use crate::state_table::{AssignedRole, Condition, TargetAction};
use crate::view::MemberView;

/// How long the others wait for the position of a standby that is still replaying the WAL it started with.
const REPLAY_TIMEOUT: Millis = Millis(30_000);

#[derive(Debug, Default)]
pub(crate) struct Heartbeat {
    last_status: Option<(Millis, Status)>,
}

impl Heartbeat {
    /// Sends this member's status to all others: at each heartbeat, and at once after a relevant change. Returns it.
    pub(crate) fn step(
        &mut self,
        view: &MemberView,
        target: TargetAction,
        lease_left: Millis,
        outbox: &mut Outbox,
    ) -> Option<Status> {
        let state = view.state.as_ref()?;
        let condition = view.condition();
        let epoch = state.epoch;
        let end = view.reliable_end();
        // An outstanding order might restart streaming.
        let orders_done = !outbox.is_pending(view);
        let report = match target {
            TargetAction::Report if orders_done => Some(PositionReport {
                epoch,
                end,
                drained: view.server.ends_in_shutdown,
            }),
            // Replay takes too long to wait for. The report has no position, but shows that no lease is granted.
            TargetAction::Detach
                if orders_done
                    && view.server.role == ServerRole::Recovering
                    && view.server.upstream == Upstream::Detached
                    && view.now.since(view.since) > REPLAY_TIMEOUT =>
            {
                Some(PositionReport {
                    epoch,
                    end: None,
                    drained: false,
                })
            }
            // The WAL that it needs is gone and it awaits a re-clone. The report counts only for the lease.
            TargetAction::Detach
                if orders_done
                    && condition == Condition::Diverged
                    && view.server.upstream == Upstream::Detached
                    && view.assigned_role() == AssignedRole::Vacant =>
            {
                Some(PositionReport {
                    epoch,
                    end: None,
                    drained: false,
                })
            }
            TargetAction::Vote if view.assigned_role() == AssignedRole::Vacant => Some(PositionReport {
                epoch,
                end: None,
                drained: false,
            }),
            _ => None,
        };
        let status = Status {
            epoch,
            condition,
            end,
            drained: view.server.role == ServerRole::Standby && view.server.ends_in_shutdown,
            replayed: view.server.replayed,
            report,
            lease_left,
            primary_health: match view.primary_health() {
                // A chosen member does not write yet. The leader may see it confirmed before the next status arrives.
                PrimaryHealth::Gone if state.confirmed().is_none() => PrimaryHealth::Unclear,
                health => health,
            },
            primary_end: view.primary_end,
            upstream: match view.server.upstream {
                Upstream::Node(node) if view.server.role != ServerRole::Primary => Some(node),
                _ => None,
            },
            timelines: newest(&view.server.timelines),
            has_slot_copies: view.server.role == ServerRole::Standby && view.server.has_slot_copies,
            streams: view.server.streams,
        };
        let due = self
            .last_status
            .as_ref()
            .is_none_or(|(at, last)| view.now.since(*at) >= view.heartbeat() || status.has_news_since(last));
        if due {
            self.last_status = Some((view.now, status.clone()));
            for to in state
                .members
                .keys()
                .copied()
                .filter(|node| *node != view.me && sends_status_to(view, state, *node))
            {
                let message = Message::Status(Box::new(status.clone()));
                outbox.push(Action::Send { to, message });
            }
        }
        Some(status)
    }
}

impl Status {
    /// Whether the others must hear of this status at once, because it differs from the last in more than positions.
    pub fn has_news_since(&self, last: &Status) -> bool {
        let news = |status: &Status| {
            (
                status.epoch,
                status.condition,
                status.report.map(|report| (report.epoch, report.end)),
                status.drained,
                status.primary_health,
                status.upstream,
                status.has_slot_copies,
            )
        };
        news(self) != news(last)
    }
}

/// Limits the timeline history in a status. No standby that lags by more timelines can still follow.
fn newest(timelines: &[WalEnd]) -> Vec<WalEnd> {
    let excess = timelines.len().saturating_sub(100);
    timelines.get(excess..).unwrap_or_default().to_vec()
}

/// Whether a member gets this one's status. A stale member keeps it from other regions, where it would pass for news
/// that no takeover has happened.
fn sends_status_to(view: &MemberView, state: &GroupState, node: NodeId) -> bool {
    !(view.removed && view.takes_over_by_region()) || state.region_of(node) == state.region_of(view.me)
}

#[cfg(test)]
mod tests {
    use pg_ha_model::Timeline;
    use pg_ha_model::group::{PrimaryState, SyncPolicy, SyncRule};

    use super::*;
    use crate::candidate::tests::{member, node, with_view};

    #[test]
    fn a_slow_promotion_is_not_reported_as_a_lost_primary() {
        let reported = |primary_state| {
            let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
            with_view(&group, primary_state, &[], |group| {
                let mut view = MemberView::new(node(2), Millis(0));
                (view.state, view.now) = (Some(group.state.clone()), Millis(5000));
                let outbox = &mut Outbox::default();
                let status = Heartbeat::default().step(&view, TargetAction::Wait, Millis(0), outbox);
                status.unwrap().primary_health
            })
        };
        let (node, timeline, other) = (node(3), Timeline(2), node(2));
        let chosen = PrimaryState::Chosen {
            node,
            timeline,
            at_least: WalEnd::default(),
            source: None,
            rule: SyncRule::of(SyncPolicy::Quorum, node, &[other], 1),
        };
        assert_eq!(reported(chosen), PrimaryHealth::Unclear);
        assert_eq!(
            reported(PrimaryState::Confirmed { node, timeline }),
            PrimaryHealth::Gone
        );
    }
}
