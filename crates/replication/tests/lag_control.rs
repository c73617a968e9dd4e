//! A simulation of lag control: sessions that commit as fast as they may, and a subscriber of limited capacity.

use std::time::Duration;

use pg_ha_model::{Lsn, PgTimestamp};
use pg_ha_replication::apply::lag::{LagHistory, PeerReport};

const MILLISECONDS: i64 = 120_000;
const MAX_DELAY: i64 = 1000;
const COMMIT_BYTES: u64 = 500;

/// Each session commits every 10 ms, and the subscriber applies one commit a millisecond.
struct Setup {
    sessions: usize,
    max_lag: i64,
    /// The commits that the subscriber lacks at the start.
    backlog: usize,
    /// From this time on, it applies nothing, and reports nothing.
    stalls_at: i64,
    silent_at: i64,
}

const HEALTHY: Setup = Setup {
    sessions: 20,
    max_lag: 2000,
    backlog: 0,
    stalls_at: i64::MAX,
    silent_at: i64::MAX,
};

#[derive(Debug, Default)]
struct Outcome {
    worst_lag: i64,
    commits: usize,
    /// The first and the last time at which a commit waited.
    delays: Option<(i64, i64)>,
}

fn simulate(setup: &Setup) -> Outcome {
    let position = |commits: usize| Lsn(1 + commits as u64 * COMMIT_BYTES);
    let time = |now: i64| PgTimestamp((1_000_000 + now) * 1000);
    let (mut history, mut outcome) = (LagHistory::default(), Outcome::default());
    let (mut committed_at, mut applied) = (vec![0; setup.backlog], 0);
    let mut report = PeerReport {
        applied: position(0),
        sent_at: time(0),
    };
    // When each next acts, and the commit that it waits with.
    let mut sessions: Vec<(i64, Option<usize>)> = vec![(0, None); setup.sessions];
    for now in 0..MILLISECONDS {
        if let Some(at) = committed_at.get(applied).filter(|_| now < setup.stalls_at) {
            outcome.worst_lag = outcome.worst_lag.max(now - at);
            applied += 1;
        }
        if now % 200 == 0 && now < setup.silent_at {
            report = PeerReport {
                applied: position(applied),
                sent_at: time(now),
            };
        }
        for session in sessions.iter_mut().filter(|session| session.0 <= now) {
            let commit = session.1.unwrap_or_else(|| {
                committed_at.push(now);
                committed_at.len()
            });
            let max_lag = Duration::from_millis(setup.max_lag.unsigned_abs());
            let limit = history.observe(time(now), position(commit), report, max_lag);
            *session = (now + 10, None);
            if limit.is_some_and(|limit| position(commit) > limit)
                && now < committed_at[commit - 1] + MAX_DELAY
            {
                *session = (now + 20, Some(commit));
                outcome.delays.get_or_insert((now, now)).1 = now;
            }
        }
    }
    Outcome {
        commits: committed_at.len() - setup.backlog,
        ..outcome
    }
}

#[test]
fn writers_above_the_capacity_get_all_of_it_within_twice_the_lag() {
    for (sessions, max_lag) in [(12, 1000), (20, 1000), (20, 2000), (20, 20_000), (30, 5000)] {
        let outcome = simulate(&Setup {
            sessions,
            max_lag,
            ..HEALTHY
        });
        assert!(
            outcome.worst_lag < 2 * max_lag && outcome.commits >= 119_000,
            "{sessions} {max_lag} {outcome:?}"
        );
    }
}

#[test]
fn writers_below_the_capacity_never_wait() {
    assert_eq!(
        simulate(&Setup {
            sessions: 9,
            ..HEALTHY
        })
        .delays,
        None
    );
}

#[test]
fn a_subscriber_that_dies_delays_nobody() {
    let dies = Setup {
        stalls_at: 30_000,
        silent_at: 30_000,
        ..HEALTHY
    };
    assert_eq!(simulate(&Setup { sessions: 9, ..dies }).delays, None);
    let was_behind = simulate(&dies);
    assert!(
        was_behind.delays.is_some_and(|(_, last)| last <= 32_500),
        "{was_behind:?}"
    );
}

#[test]
fn a_stalled_subscriber_slows_commits_but_does_not_stop_them() {
    let outcome = simulate(&Setup {
        sessions: 5,
        stalls_at: 0,
        ..HEALTHY
    });
    assert!(
        outcome.delays.is_some_and(|(first, _)| first >= 2000),
        "{outcome:?}"
    );
    assert!((1500..1800).contains(&outcome.commits), "{outcome:?}");
}

#[test]
fn writers_keep_half_of_the_capacity_after_an_outage() {
    let outcome = simulate(&Setup {
        backlog: 200_000,
        ..HEALTHY
    });
    assert!((45_000..80_000).contains(&outcome.commits), "{outcome:?}");
}
