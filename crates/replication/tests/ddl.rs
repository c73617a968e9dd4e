//! Replicated DDL: every command tag has a class, and the lock never has two holders.

use pg_ha_replication::ddl::ballot::{Attempt, Ballot, Vote, VoteRequest};
use pg_ha_replication::ddl::tags::{self, Class};

/// The union of `tcop/cmdtaglist.h` of PostgreSQL 15 to 18.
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
        let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let mut random = |bound: usize| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 11) as usize % bound
        };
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
