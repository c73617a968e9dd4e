//! Replicated DDL: every command tag has a class, the lock never has two holders, its holder gives way,
//! and a reply says what it waits for.

use std::time::Duration;

use pg_ha_replication::ddl::ballot::{Attempt, Ballot, Vote, VoteRequest};
use pg_ha_replication::ddl::deadline::{Budget, Verdict, Wait};
use pg_ha_replication::ddl::give_way::{DeadlockWatch, TurnTimeout, Turns};
use pg_ha_replication::ddl::protocol;
use pg_ha_replication::ddl::tags::{self, Class};

/// The union of `tcop/cmdtaglist.h` of PostgreSQL 15 to 19.
const TAGS: &str = include_str!("command_tags.txt");

#[test]
fn every_command_tag_has_a_class() {
    let unclassified: Vec<&str> = TAGS.lines().filter(|tag| tags::class(tag).is_none()).collect();
    assert_eq!(unclassified, [""; 0]);
    assert_eq!(tags::class("SELECT INTO"), Some(Class::Replicated));
    assert_eq!(tags::class("SELECT FOR UPDATE"), Some(Class::Local));
    assert_eq!(tags::class("DROP TABLESPACE"), Some(Class::Local));
    assert_eq!(tags::class("CREATE PROPERTY GRAPH"), None);
}

#[test]
fn the_manual_lists_each_tag_in_its_class() {
    let manual = include_str!("../../../docs/reference/ddl.md");
    let rows = [
        (
            "| replicated |",
            [tags::REPLICATED_OBJECTS, tags::REPLICATED].concat(),
        ),
        ("| local |", [tags::LOCAL_OBJECTS, tags::LOCAL_VERBS].concat()),
    ];
    for (class, words) in rows {
        let listed: String = manual.lines().filter(|line| line.starts_with(class)).collect();
        for word in words {
            assert!(
                listed.contains(&format!("`{word}`")),
                "{word} is missing in {class}"
            );
        }
    }
}

/// A seeded source of numbers below a bound.
fn numbers(seed: u64) -> impl FnMut(usize) -> usize {
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    move |bound| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 11) as usize % bound
    }
}

#[derive(Default)]
struct Group {
    vote: Vote,
    applied: i64,
    ballot: Option<Ballot>,
    /// Its last attempt, and the answers that it has not counted yet.
    previous: Option<String>,
    answers: Vec<(String, Vote)>,
}

/// Requests arrive late or never, attempts are given up, and each group applies the log at its own pace.
#[test]
fn the_lock_has_one_holder_who_knows_all_earlier_ddl() {
    let mut commits = 0;
    for seed in 1..=600_u64 {
        let mut random = numbers(seed);
        let count = 2 + random(4);
        let mut groups: Vec<Group> = (0..count).map(|_| Group::default()).collect();
        let mut log: Vec<Attempt> = Vec::new();
        let mut in_transit: Vec<(usize, usize, VoteRequest)> = Vec::new();
        let mut given_up: Vec<Attempt> = Vec::new();
        for step in 0..2000 {
            let (here, there) = (random(count), random(count));
            let known = |group: &Group| Vote {
                position: group.vote.position.max(group.applied),
                ..group.vote.clone()
            };
            let group = &mut groups[here];
            match (random(16), group.ballot.clone()) {
                (0, None) => {
                    let attempt = Attempt {
                        group: here.to_string(),
                        id: step.to_string(),
                    };
                    let mut ballot = Ballot::new(attempt, count, known(group));
                    if let Some(previous) = group.previous.replace(step.to_string()).filter(|_| step % 2 == 0)
                    {
                        ballot.follow(previous);
                    }
                    (group.ballot, group.answers) = (Some(ballot), Vec::new());
                }
                (1, Some(ballot)) => {
                    given_up.push(ballot.request().attempt.clone());
                    group.ballot = None;
                }
                (2..=4, Some(ballot)) if ballot.is_won() => {
                    assert_eq!(ballot.request().position, log.len() as i64, "seed {seed}");
                    log.push(ballot.request().attempt.clone());
                    (group.applied, group.ballot) = (log.len() as i64, None);
                    commits += 1;
                }
                (2..=8, Some(ballot)) if here != there => {
                    in_transit.push((here, there, ballot.request().clone()))
                }
                (9, _) if (group.applied as usize) < log.len() => {
                    group
                        .vote
                        .holder
                        .take_if(|holder| *holder == log[group.applied as usize]);
                    group.applied += 1;
                }
                (10, _) => drop(group.vote.holder.take_if(|holder| given_up.contains(holder))),
                (11.., _) if !in_transit.is_empty() => {
                    let (from, to, request) = in_transit.swap_remove(random(in_transit.len()));
                    if groups[to].ballot.is_none() {
                        let vote = known(&groups[to]).after(&request);
                        groups[to].vote = vote.clone();
                        // A connection has one request at a time, so an answer to an older one is lost.
                        let Group { ballot, answers, .. } = &mut groups[from];
                        if let Some(ballot) = ballot.as_mut().filter(|b| *b.request() == request) {
                            answers.push((to.to_string(), vote));
                            if random(3) > 0 {
                                ballot.count(std::mem::take(answers));
                            }
                        }
                    }
                }
                _ => {}
            }
            let winners = groups
                .iter()
                .filter(|group| group.ballot.as_ref().is_some_and(Ballot::is_won));
            assert!(winners.count() <= 1, "seed {seed}");
        }
    }
    assert!(commits > 1000, "only {commits} commits");
}

const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// A report keeps the table for a while. After it, each freeze must drain a steady lag.
#[test]
fn a_statement_gives_way_to_a_report_and_outlasts_a_lag() {
    let mut turns_taken = 0;
    for seed in 1..=2000 {
        let mut random = numbers(seed);
        let [report, lag] = [20_000, 9_000].map(|most| Duration::from_millis(random(most) as u64));
        let (mut turns, mut now, mut lagged_turns) = (Turns::default(), Duration::ZERO, 0);
        loop {
            let limit = turns.timeout(Duration::MAX).limit();
            let mut budget = Budget::by_kind(Duration::from_secs(30), Duration::MAX).with_turn_timeout(limit);
            let (began, drained_at) = (now, now.max(report) + lag);
            let mut verdict = Verdict::Continue;
            while verdict != Verdict::Stop && now < drained_at {
                let wait = if now < report { Wait::Lock } else { Wait::Progress };
                now += LOOK_INTERVAL / (1 + random(10) as u32);
                verdict = budget.check(wait, now - began);
                let has_held_others_up =
                    wait == Wait::Lock && now - began > Duration::from_secs(2) + LOOK_INTERVAL;
                assert!(!has_held_others_up, "seed {seed}");
            }
            turns_taken += 1;
            let TurnTimeout::Exhausted(wait) = TurnTimeout::after(budget.gave_way()) else {
                assert!(now >= drained_at, "seed {seed}: the statement has timed out");
                break;
            };
            turns.gave_way(wait);
            lagged_turns += u32::from(wait == Wait::Progress);
            assert!(lagged_turns <= 4, "seed {seed}: the lag starves the statement");
        }
    }
    assert!(turns_taken > 10_000, "only {turns_taken} turns");
}

#[test]
fn only_a_lasting_wait_for_a_firm_holder_is_a_deadlock() {
    let mut deadlocks = 0;
    for seed in 1..=2000 {
        let (mut random, mut watch, mut in_a_row) = (numbers(seed), DeadlockWatch::default(), 0);
        for look in 0..20 {
            let (blocks_applier, holder_gives_way) = (random(8) > 0, random(8) == 0);
            in_a_row = if blocks_applier && !holder_gives_way {
                in_a_row + 1
            } else {
                0
            };
            let is_deadlock = watch.is_deadlock(LOOK_INTERVAL * look, blocks_applier, holder_gives_way);
            assert_eq!(is_deadlock, in_a_row > 5, "seed {seed}");
            deadlocks += u32::from(is_deadlock);
        }
    }
    assert!(deadlocks > 1000, "only {deadlocks} deadlocks");
}

type Reply = protocol::Reply<()>;

#[test]
fn the_kind_of_a_wait_reaches_the_sender() {
    for wait in [Wait::Lock, Wait::Progress, Wait::Stall] {
        let sent = serde_json::to_string(&Reply::pending(wait, "x")).unwrap();
        assert_eq!(
            serde_json::from_str::<Reply>(&sent).unwrap().awaited(),
            Some((wait, "x"))
        );
    }
}
