//! When a member probes another's port.
//!
//! A firewall may ban an address that opens more than five connections in 30 s, as `ufw limit` does. A member that it
//! bans would find the port blocked. So probes are seldom unless there is a suspicion, and never that frequent.

use std::collections::VecDeque;

use pg_ha_model::{Millis, NodeId};

use crate::message::Upstream;
use crate::view::MemberView;

/// Between two probes without a suspicion. The members take turns, so together they probe more often.
const INTERVAL: Millis = Millis(10_000);
/// At most so many probes begin within the window.
const MAX_PROBES: usize = 5;
const WINDOW: Millis = Millis(30_000);
/// A failed probe is repeated so many times, after this pause.
const RETRIES: u32 = 2;
const RETRY_PAUSE: Millis = Millis(1_000);
/// A stream takes a moment to start.
const STREAM_GRACE: Millis = Millis(300);
/// A request without a response for this long is a suspicion.
pub const UNANSWERED_AFTER: Millis = Millis(1_000);
/// A probe that has taken this long counts as failed until it succeeds.
pub const OVERDUE: Millis = Millis(500);

/// The state of the control connection to the member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Connection {
    /// It answers, or its state says nothing of the port.
    Working,
    /// A request or an attempt to connect gets no answer.
    Unanswered,
    /// The attempts to connect are answered, and stand in for probes. The port takes them, or refuses.
    Retrying(bool),
}

/// One member's probes of another.
#[derive(Debug, Default)]
pub struct PortCheck {
    result: Option<bool>,
    /// When the probes within the window began, oldest first.
    started: VecDeque<Millis>,
    /// The number of the interval that has had its probe.
    turn: Option<u64>,
    /// The probes since the last one that failed first.
    retries: u32,
    connection: Option<Connection>,
    lacks_stream_since: Option<Millis>,
    /// The suspicions at the last step, and whether a new one awaits its probe.
    suspicions: [bool; 3],
    is_suspected: bool,
}

impl PortCheck {
    /// Whether the port could be reached, as far as this member knows.
    pub fn result(&self) -> Option<bool> {
        self.result
    }

    /// Takes a probe's result.
    pub fn note(&mut self, has_connected: bool) {
        self.result = Some(has_connected);
        if has_connected {
            self.retries = 0;
        }
    }

    /// Whether a probe of `node` must begin now. `is_running`: the last one has not ended.
    pub fn step(
        &mut self,
        view: &MemberView,
        node: NodeId,
        connection: Connection,
        is_running: bool,
    ) -> bool {
        let now = view.now;
        let before = self.connection.replace(connection);
        let is_upstream = view.server.upstream == Upstream::Node(node);
        let lacks_stream = is_upstream && !view.server.streams;
        let has_new_stream = is_upstream && view.server.streams && self.lacks_stream_since.is_some();
        self.lacks_stream_since = self.lacks_stream_since.or(Some(now)).filter(|_| lacks_stream);
        match connection {
            Connection::Retrying(is_open) => {
                // A server that stops says so on the old connection, which proves nothing about new ones.
                let is_new_attempt = before != Some(Connection::Working) && before != Some(connection);
                if !is_open || is_new_attempt {
                    self.note(is_open);
                }
                return false;
            }
            // A connection was made, or the failures were those of a link that has come back.
            Connection::Working if before != Some(connection) || has_new_stream => self.note(true),
            Connection::Working | Connection::Unanswered => {}
        }
        let mut probes = view.ports.probes.iter();
        let suspicions = [
            connection == Connection::Unanswered,
            self.lacks_stream_since
                .is_some_and(|since| now.since(since) >= STREAM_GRACE),
            probes.any(|probe| probe.to == node && probe.from != view.me && !probe.has_connected),
        ];
        let earlier = std::mem::replace(&mut self.suspicions, suspicions);
        self.is_suspected |= suspicions.iter().zip(earlier).any(|(is, was)| *is && !was);
        self.is_suspected &= suspicions.contains(&true);

        self.started.retain(|at| now.since(*at) < WINDOW);
        let turn = turn(view, node);
        let pause = self.started.back().map_or(WINDOW, |at| now.since(*at));
        let is_turn = *self.turn.get_or_insert(turn) != turn;
        let is_retry = self.result == Some(false) && self.retries < RETRIES;
        if is_running
            || pause < RETRY_PAUSE
            || self.started.len() >= MAX_PROBES
            || !(is_turn || is_retry || self.is_suspected)
        {
            return false;
        }
        self.retries += u32::from(is_retry);
        (self.turn, self.is_suspected) = (Some(turn), false);
        self.started.push_back(now);
        true
    }
}

/// The number of the present interval. Each member's begins at another time, if their clocks agree.
fn turn(view: &MemberView, node: NodeId) -> u64 {
    let probers = || {
        view.state
            .iter()
            .flat_map(|state| state.members.keys())
            .filter(|other| **other != node)
    };
    let rank = probers().filter(|other| **other < view.me).count() as u64;
    let offset = INTERVAL.0 * rank / (probers().count() as u64).max(1);
    (view.wall.0.unsigned_abs() / 1000 + offset) / INTERVAL.0
}

#[cfg(test)]
mod tests {
    use pg_ha_model::PgTimestamp;

    use super::*;
    use crate::blocked_port::PortProbe;
    use crate::candidate::tests::node;
    use crate::readiness::tests::two_sites;

    /// When a member probes n1 within two minutes. `happens` gets the time, and returns the state of the connection and
    /// what a probe would find.
    fn probes(me: u32, mut happens: impl FnMut(u64, &mut MemberView) -> (Connection, bool)) -> Vec<u64> {
        let (mut view, mut check) = (two_sites(me), PortCheck::default());
        let is_probed = |at: &u64| {
            (view.now, view.wall) = (Millis(*at), PgTimestamp(*at as i64 * 1000));
            let (connection, is_open) = happens(*at, &mut view);
            let is_due = check.step(&view, node(1), connection, false);
            if is_due {
                check.note(is_open);
            }
            is_due
        };
        (0..120_000).step_by(100).filter(is_probed).collect()
    }

    #[test]
    fn the_members_of_a_healthy_group_take_turns() {
        let first = |me| probes(me, |_, _| (Connection::Working, true))[..2].to_vec();
        assert_eq!(
            [2, 3, 6].map(first),
            [[10_000, 20_000], [8_000, 18_000], [2_000, 12_000]]
        );
    }

    #[test]
    fn a_suspicion_is_checked_at_once_and_a_failure_twice_more() {
        let silent = probes(2, |at, _| {
            if at < 3_000 {
                (Connection::Working, true)
            } else {
                (Connection::Unanswered, false)
            }
        });
        assert_eq!(silent[..4], [3_000, 4_000, 5_000, 10_000]);
        let hearsay = probes(2, |at, view| {
            view.ports.probes = vec![PortProbe {
                from: node(3),
                to: node(1),
                has_connected: at < 4_000,
            }];
            (Connection::Working, true)
        });
        assert_eq!(hearsay[..2], [4_000, 10_000]);
        let without_stream = probes(2, |at, view| {
            (view.server.upstream, view.server.streams) = (Upstream::Node(node(1)), at < 5_000);
            (Connection::Working, true)
        });
        assert_eq!(without_stream[..2], [5_300, 10_000]);
        assert!(probes(2, |_, _| (Connection::Retrying(false), false)).is_empty());
    }

    #[test]
    fn the_end_of_an_old_connection_does_not_open_a_port() {
        let (view, mut check) = (two_sites(2), PortCheck::default());
        check.step(&view, node(1), Connection::Working, false);
        check.note(false);
        let mut result_after = |connection| {
            check.step(&view, node(1), connection, false);
            check.result()
        };
        assert_eq!(result_after(Connection::Retrying(true)), Some(false));
        assert_eq!(result_after(Connection::Retrying(true)), Some(false));
        assert_eq!(result_after(Connection::Retrying(false)), Some(false));
        assert_eq!(result_after(Connection::Retrying(true)), Some(true));
    }

    #[test]
    fn no_fault_makes_more_than_five_probes_in_thirty_seconds() {
        for period in [200, 700, 1_300, 5_000] {
            let times = probes(2, |at, view| {
                let is_bad = (at / period).is_multiple_of(2);
                view.wall = PgTimestamp(at as i64 * 1_000_000);
                (
                    if is_bad {
                        Connection::Unanswered
                    } else {
                        Connection::Working
                    },
                    !is_bad,
                )
            });
            assert!(times.windows(6).all(|six| six[5] - six[0] >= 30_000), "{times:?}");
        }
    }
}
