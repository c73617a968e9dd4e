//! The token policy: decides for one group when to ask for a token, admit writers, and hand it over.

use pg_ha_model::Millis;

use super::token::{GroupId, Token};

/// The time between two requests. A restart or failover of the holder forgets them.
pub const REQUEST_INTERVAL: Millis = Millis(500);

/// The least time for which a group keeps a token that another wants. It keeps it for one round trip, if that is longer.
const MIN_TENURE: Millis = Millis(10);

/// The longest round trip that counts for the tenure.
const MAX_TENURE: Millis = Millis(250);

/// How much longer a token stays for sessions that were waiting and have not run yet.
const ADMISSION_GRACE: Millis = Millis(100);

/// The longest time from its arrival for which a token stays for the retries of failed transactions.
const RETRY_WINDOW: Millis = Millis(2000);

/// How long new writers are held back while earlier ones finish, at the first attempt.
const FIRST_DRAIN: Millis = Millis(200);

/// How long new writers are held back once a writer that outlasted the first attempt has ended. Each attempt that fails
/// lets new long writers in, so there are no steps between the two.
const LATER_DRAIN: Millis = Millis(6400);

/// The time between two looks at writers that must finish.
const FAST_POLL: Millis = Millis(1);

/// The time between two looks at writers that have outlasted an attempt, or at a token that cannot move yet.
const SLOW_POLL: Millis = Millis(20);

/// What a group knows at one moment. Times are in milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct Facts {
    pub now: u64,
    pub here: GroupId,
    pub token: Token,
    /// This group has applied every write that it has received.
    pub is_complete: bool,
    /// A session waits for the token.
    pub is_awaited: bool,
    /// A token that was handed over now would arrive soon.
    pub can_receive: bool,
    /// The group that is next, if the token can leave.
    pub successor: Option<GroupId>,
    /// All writers that outlasted the last attempt are still running.
    pub has_long_writer: bool,
    /// No writer runs, and the move waits for other groups to confirm the last write.
    pub is_confirming: bool,
    /// A transaction has failed because the token was away, and its retry is expected by then.
    pub retry_by: u64,
    pub round_trip: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Request,
    Withdraw,
    /// Hand the token over if no writer runs.
    HandOver(GroupId),
    /// Remember the running writers, for [`Facts::has_long_writer`].
    NoteWriters,
}

/// The outcome of a step. Perform the action after [`TokenPolicy::is_open`] has been published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    pub action: Option<Action>,
    /// When the next step is due, unless the facts change earlier.
    pub again_in: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// The token is elsewhere, or cannot be used.
    Closed {
        asked_at: Option<u64>,
    },
    Open {
        until: u64,
    },
    Draining {
        until: u64,
    },
}

/// One group's state machine for one token. It needs no state from before a restart.
#[derive(Debug, Clone)]
pub struct TokenPolicy {
    number: i64,
    phase: Phase,
    arrived_at: u64,
    /// An attempt to drain has been made for the present requests.
    has_tried: bool,
}

impl Default for TokenPolicy {
    fn default() -> TokenPolicy {
        TokenPolicy {
            number: 0,
            phase: Phase::Closed { asked_at: None },
            arrived_at: 0,
            has_tried: false,
        }
    }
}

impl TokenPolicy {
    /// Whether new writers are admitted.
    pub fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open { .. })
    }

    pub fn step(&mut self, facts: &Facts) -> Step {
        let has_moved = std::mem::replace(&mut self.number, facts.token.number) != facts.token.number;
        if has_moved && !matches!(self.phase, Phase::Closed { .. }) {
            *self = TokenPolicy {
                number: self.number,
                ..TokenPolicy::default()
            };
        }
        let (action, again_in) = match (facts.token.holder == facts.here, facts.is_complete) {
            (false, _) => self.ask(facts),
            (true, true) => self.hold(facts),
            (true, false) => {
                self.phase = Phase::Closed { asked_at: None };
                (
                    facts.successor.map(Action::HandOver),
                    facts.successor.map(|_| SLOW_POLL.0),
                )
            }
        };
        Step { action, again_in }
    }

    fn ask(&mut self, facts: &Facts) -> (Option<Action>, Option<u64>) {
        let before = match self.phase {
            Phase::Closed { asked_at } => asked_at,
            _ => None,
        };
        let is_wanted = facts.is_awaited && facts.is_complete && facts.can_receive;
        let (action, asked_at) = match before {
            _ if !is_wanted => (before.map(|_| Action::Withdraw), None),
            Some(at) if facts.now < at + REQUEST_INTERVAL.0 => (None, before),
            _ => (Some(Action::Request), Some(facts.now)),
        };
        self.phase = Phase::Closed { asked_at };
        let next = asked_at.map(|at| at + REQUEST_INTERVAL.0 - facts.now);
        (action, next.or(facts.is_awaited.then_some(SLOW_POLL.0)))
    }

    fn hold(&mut self, facts: &Facts) -> (Option<Action>, Option<u64>) {
        let now = facts.now;
        let retry_by = facts.retry_by.min(self.arrived_at + RETRY_WINDOW.0);
        match (self.phase, facts.successor) {
            (Phase::Closed { .. }, _) => {
                self.arrived_at = now;
                self.phase = Phase::Open {
                    until: now + facts.round_trip.clamp(MIN_TENURE.0, MAX_TENURE.0),
                };
                self.hold(facts)
            }
            (Phase::Open { .. }, None) => {
                self.has_tried = false;
                (None, None)
            }
            (_, Some(_)) if now < retry_by => {
                if !self.is_open() {
                    (self.phase, self.has_tried) = (Phase::Open { until: now }, false);
                }
                (None, Some(retry_by - now))
            }
            (Phase::Open { until }, Some(_)) if now < until => (None, Some(until - now)),
            (Phase::Open { until }, Some(_)) if facts.is_awaited && now < until + ADMISSION_GRACE.0 => {
                (None, Some(FAST_POLL.0))
            }
            (Phase::Open { .. }, Some(_)) if facts.has_long_writer => (None, Some(SLOW_POLL.0)),
            (Phase::Open { .. }, Some(_)) => {
                let has_tried = std::mem::replace(&mut self.has_tried, true);
                self.phase = Phase::Draining {
                    until: now + if has_tried { LATER_DRAIN.0 } else { FIRST_DRAIN.0 },
                };
                self.hold(facts)
            }
            (Phase::Draining { .. }, None) => {
                self.phase = Phase::Open { until: now };
                (None, None)
            }
            (Phase::Draining { until }, Some(next)) if now < until || facts.is_confirming => {
                (Some(Action::HandOver(next)), Some(FAST_POLL.0))
            }
            (Phase::Draining { .. }, Some(_)) => {
                self.phase = Phase::Open {
                    until: now + MIN_TENURE.0,
                };
                (Some(Action::NoteWriters), Some(SLOW_POLL.0))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted_by_another(now: u64) -> Facts {
        Facts {
            now,
            here: 1,
            token: Token::new(1),
            is_complete: true,
            is_awaited: false,
            can_receive: true,
            successor: Some(2),
            has_long_writer: false,
            is_confirming: false,
            retry_by: 0,
            round_trip: 80,
        }
    }

    #[test]
    fn a_token_stays_for_a_round_trip() {
        let mut policy = TokenPolicy::default();
        assert_eq!(policy.step(&wanted_by_another(0)).again_in, Some(80));
        assert!(policy.is_open());
        assert_eq!(
            policy.step(&wanted_by_another(80)).action,
            Some(Action::HandOver(2))
        );
        assert!(!policy.is_open());
    }

    #[test]
    fn one_long_transaction_stalls_its_group_once() {
        let mut policy = TokenPolicy::default();
        let closed = (0..10_000).filter(|now| {
            policy.step(&Facts {
                has_long_writer: *now > 280,
                ..wanted_by_another(*now)
            });
            !policy.is_open()
        });
        assert_eq!(closed.count(), 200);
        assert_eq!(
            policy.step(&wanted_by_another(10_000)).action,
            Some(Action::HandOver(2))
        );
    }

    /// When the token leaves two workers whose jobs take `length` each, and whose current jobs end at these times.
    fn leaves_workers(length: u64, mut ends: [u64; 2]) -> Option<u64> {
        let (mut policy, mut noted) = (TokenPolicy::default(), Vec::<u64>::new());
        (0..20_000_u64).find(|now| {
            let has_long_writer = !noted.is_empty() && noted.iter().all(|end| end > now);
            let action = policy
                .step(&Facts {
                    has_long_writer,
                    ..wanted_by_another(*now)
                })
                .action;
            if action == Some(Action::NoteWriters) {
                noted = ends.into_iter().filter(|end| end > now).collect();
            }
            for end in ends.iter_mut().filter(|end| **end <= *now && policy.is_open()) {
                *end = now + length;
            }
            action == Some(Action::HandOver(2)) && ends.iter().all(|end| end <= now)
        })
    }

    #[test]
    fn overlapping_long_writers_do_not_keep_the_token() {
        assert_eq!(leaves_workers(4000, [2000, 4000]), Some(4000));
        for (first, second) in (1..40).flat_map(|first| (first..40).map(move |second| (first, second))) {
            let left_at = leaves_workers(4000, [first * 100, second * 100]);
            // A job that ends within the tenure and the first attempt is followed by one more.
            let last_end = if first * 100 <= 280 { 4280 } else { second * 100 };
            assert!(
                left_at.is_some_and(|at| at <= last_end),
                "{first}, {second}: {left_at:?}"
            );
        }
    }

    #[test]
    fn a_token_stays_for_retries_but_not_forever() {
        let leaves_at = |retry_by: fn(u64) -> u64| {
            let mut policy = TokenPolicy::default();
            (0..10_000_u64).find(|now| {
                let facts = Facts {
                    retry_by: retry_by(*now),
                    ..wanted_by_another(*now)
                };
                policy.step(&facts).action.is_some()
            })
        };
        assert_eq!(leaves_at(|_| 300), Some(300));
        assert_eq!(leaves_at(|now| now + 300), Some(RETRY_WINDOW.0));
    }

    #[test]
    fn a_group_that_lacks_writes_neither_asks_nor_writes() {
        let mut policy = TokenPolicy::default();
        let lacking = Facts {
            is_complete: false,
            is_awaited: true,
            ..wanted_by_another(0)
        };
        assert_eq!(policy.step(&lacking).action, Some(Action::HandOver(2)));
        assert!(!policy.is_open());
        let token = lacking.token.handed_to(2);
        assert_eq!(policy.step(&Facts { token, ..lacking }).action, None);
    }
}
