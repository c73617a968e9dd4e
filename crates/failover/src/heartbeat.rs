//! Heartbeats: builds this member's status and sends it to its peers.

use pg_ha_model::group::WalEnd;
use pg_ha_model::{Millis, NodeId};

use crate::candidate::Heard;
use crate::controller::Controller;
use crate::event::Action;
use crate::message::{Message, Report, ServerRole, Status, Upstream};
use crate::state_table::{Condition, Duty, Word};

/// How long the others wait for the position of a standby that is still replaying the WAL it started with.
const REPLAY_PATIENCE: Millis = Millis(30_000);

impl Controller {
    /// Sends this member's status to all others: at each heartbeat, and at once after a relevant change.
    pub(crate) fn tell(&mut self, duty: Duty) {
        let Some(state) = &self.state else { return };
        let condition = self.condition();
        let epoch = state.epoch;
        let end = self.reliable_end();
        // An outstanding order might restart streaming.
        let settled = self.server.done >= self.ticket;
        let report = match duty {
            Duty::Report if settled => Some(Report {
                epoch,
                end,
                drained: self.server.ends_in_shutdown,
            }),
            // Replay takes too long to wait for. The report has no position, but shows that no lease is granted.
            Duty::Cut
                if settled
                    && self.server.role == ServerRole::Recovering
                    && self.server.upstream == Upstream::Nobody
                    && self.now.since(self.since) > REPLAY_PATIENCE =>
            {
                Some(Report {
                    epoch,
                    end: None,
                    drained: false,
                })
            }
            // The WAL that it needs is gone and it awaits a re-clone. The report counts only for the lease.
            Duty::Cut
                if settled
                    && condition == Condition::Diverged
                    && self.server.upstream == Upstream::Nobody
                    && self.word() == Word::Vacant =>
            {
                Some(Report {
                    epoch,
                    end: None,
                    drained: false,
                })
            }
            Duty::Vote if self.word() == Word::Vacant => Some(Report {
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
            sight: self.sight(),
            primary_end: self.primary_end,
            upstream: match self.server.upstream {
                Upstream::Node(node) if self.server.role != ServerRole::Primary => Some(node),
                _ => None,
            },
            timelines: newest(&self.server.timelines),
            copies: self.server.role == ServerRole::Standby && self.server.copies,
            streams: self.server.streams,
        };
        let due = self.last_status.as_ref().is_none_or(|(at, last)| {
            let news = |status: &Status| {
                (
                    status.epoch,
                    status.condition,
                    status.report.map(|report| (report.epoch, report.end)),
                    status.drained,
                    status.sight,
                    status.upstream,
                    status.copies,
                )
            };
            self.now.since(*at) >= self.heartbeat() || news(last) != news(&status)
        });
        // This member's own status counts like any other.
        self.heard.insert(
            self.me,
            Heard {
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
