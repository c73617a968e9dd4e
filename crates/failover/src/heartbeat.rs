//! Heartbeats: builds this member's status and sends it to its peers.

use pg_ha_model::group::WalEnd;
use pg_ha_model::{Millis, NodeId};

use crate::candidate::PeerStatus;
use crate::controller::Controller;
use crate::event::Action;
use crate::message::{Message, Report, ServerRole, Status, Upstream};
use crate::state_table::{AssignedRole, Condition, TargetAction};

/// How long the others wait for the position of a standby that is still replaying the WAL it started with.
const REPLAY_TIMEOUT: Millis = Millis(30_000);

impl Controller {
    /// Sends this member's status to all others: at each heartbeat, and at once after a relevant change.
    pub(crate) fn send_status(&mut self, target: TargetAction) {
        let Some(state) = &self.state else { return };
        let condition = self.condition();
        let epoch = state.epoch;
        let end = self.reliable_end();
        // An outstanding order might restart streaming.
        let orders_done = self.server.done >= self.ticket;
        let report = match target {
            TargetAction::Report if orders_done => Some(Report {
                epoch,
                end,
                drained: self.server.ends_in_shutdown,
            }),
            // Replay takes too long to wait for. The report has no position, but shows that no lease is granted.
            TargetAction::Detach
                if orders_done
                    && self.server.role == ServerRole::Recovering
                    && self.server.upstream == Upstream::Detached
                    && self.now.since(self.since) > REPLAY_TIMEOUT =>
            {
                Some(Report {
                    epoch,
                    end: None,
                    drained: false,
                })
            }
            // The WAL that it needs is gone and it awaits a re-clone. The report counts only for the lease.
            TargetAction::Detach
                if orders_done
                    && condition == Condition::Diverged
                    && self.server.upstream == Upstream::Detached
                    && self.assigned_role() == AssignedRole::Vacant =>
            {
                Some(Report {
                    epoch,
                    end: None,
                    drained: false,
                })
            }
            TargetAction::Vote if self.assigned_role() == AssignedRole::Vacant => Some(Report {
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
            drained: self.server.role == ServerRole::Standby && self.server.ends_in_shutdown,
            replayed: self.server.replayed,
            report,
            lease_left: self.lease_left(),
            primary_health: self.primary_health(),
            primary_end: self.primary_end,
            upstream: match self.server.upstream {
                Upstream::Node(node) if self.server.role != ServerRole::Primary => Some(node),
                _ => None,
            },
            timelines: newest(&self.server.timelines),
            has_slot_copies: self.server.role == ServerRole::Standby && self.server.has_slot_copies,
            streams: self.server.streams,
        };
        let due = self.last_status.as_ref().is_none_or(|(at, last)| {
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
            self.now.since(*at) >= self.heartbeat() || news(last) != news(&status)
        });
        // This member's own status counts like any other.
        self.peers.insert(
            self.me,
            PeerStatus {
                at: self.now,
                status: status.clone(),
                refused: false,
            },
        );
        if !due {
            return;
        }
        self.last_status = Some((self.now, status.clone()));
        let others: Vec<NodeId> = state
            .members
            .keys()
            .copied()
            .filter(|node| *node != self.me)
            .collect();
        for to in others {
            self.actions.push(Action::Send {
                to,
                message: Message::Status(Box::new(status.clone())),
            });
        }
    }
}

/// Limits the timeline history in a status. No standby that lags by more timelines can still follow.
fn newest(timelines: &[WalEnd]) -> Vec<WalEnd> {
    let excess = timelines.len().saturating_sub(100);
    timelines.get(excess..).unwrap_or_default().to_vec()
}
