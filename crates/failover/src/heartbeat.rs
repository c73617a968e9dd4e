//! What a member tells the others of itself.

use pg_ha_model::group::WalEnd;
use pg_ha_model::{Millis, NodeId};

use crate::candidate::Heard;
use crate::controller::Controller;
use crate::event::Action;
use crate::message::{Message, Report, ServerRole, Status, Upstream};
use crate::state_table::{Condition, Duty, Word};

/// For how long the others wait for the position of a standby that still replays what it had when it started.
const REPLAY_PATIENCE: Millis = Millis(30_000);

impl Controller {
    /// Tells all others how this member is: at each heartbeat, and at once when it matters.
    pub(crate) fn tell(&mut self, duty: Duty) {
        let Some(state) = &self.state else { return };
        let condition = self.condition();
        let epoch = state.epoch;
        let end = self.reliable_end();
        // An order that is under way may be one to stream.
        let settled = self.server.done >= self.ticket;
        let report = match duty {
            Duty::Report if settled => Some(Report {
                epoch,
                end,
                drained: self.server.ends_in_shutdown,
            }),
            // It replays for so long that others cannot wait: it grants nothing any more, and where its WAL ends is not known.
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
            // What it needs next is nowhere any more, and it waits to be copied anew: it has nothing to add but its lease.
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
        // This member's own word counts like the others'.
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

/// A server's past may be long; nobody lags behind by more than this many timelines and can still follow.
fn newest(timelines: &[WalEnd]) -> Vec<WalEnd> {
    let excess = timelines.len().saturating_sub(100);
    timelines.get(excess..).unwrap_or_default().to_vec()
}
