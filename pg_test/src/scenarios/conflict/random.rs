//! Failure story: each pair of operations converges, and yet some row differs after a day of writes on all nodes while
//! connections break, servers crash and a clock is wrong.

mod differences;
mod round;
mod sites;
mod work;

use anyhow::{Result, anyhow};

use crate::runner::scenario::{Need, Scenario, Stage};
use sites::Sites;

pub(crate) const SCENARIOS: &[Scenario] = &[
    random(
        "converges_random",
        "random writes on three nodes through partitions, crashes, a wrong clock and VACUUM FREEZE end \
         differently",
        |stage| run(stage, Setup { counting: 0, ..PLAIN }),
    )
    .full_only(),
    random(
        "converges_random_counters",
        "counters that all nodes update, delete and reinsert through the same faults end differently",
        |stage| {
            run(
                stage,
                Setup {
                    counting: 100,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_pair",
        "both end differently on two nodes, which keep less conflict metadata than three",
        |stage| {
            run(
                stage,
                Setup {
                    topology: Topology::Mesh(2),
                    sessions: 2,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_line",
        "both end differently on two nodes that are connected only through a third one",
        |stage| {
            run(
                stage,
                Setup {
                    topology: LINE,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_ring",
        "both end differently where each node subscribes only to its predecessor in a ring",
        |stage| {
            run(
                stage,
                Setup {
                    topology: RING,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_all_ways",
        "both end differently where each change comes from its writer and from the third node",
        |stage| {
            run(
                stage,
                Setup {
                    topology: ALL_PATHS,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_partitioned",
        "both end differently where rows move between partitions, and single partitions are truncated",
        |stage| {
            run(
                stage,
                Setup {
                    partitioned: true,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_partitioned_line",
        "the same, where changes are forwarded",
        |stage| {
            run(
                stage,
                Setup {
                    partitioned: true,
                    topology: LINE,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_unfinished",
        "both end differently where transactions come in progress or prepared, with parts that are \
         rolled back",
        |stage| {
            run(
                stage,
                Setup {
                    unfinished: true,
                    triggers: false,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_unfinished_line",
        "the same, where changes are forwarded",
        |stage| {
            run(
                stage,
                Setup {
                    unfinished: true,
                    triggers: false,
                    topology: LINE,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_whole_rows",
        "both end differently where old rows are sent whole",
        |stage| {
            run(
                stage,
                Setup {
                    whole_rows: true,
                    triggers: false,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_copied",
        "both end differently where a node resynchronizes a table while all nodes keep writing",
        |stage| {
            run(
                stage,
                Setup {
                    copies: true,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_copied_line",
        "the same, from a node that forwards",
        |stage| {
            run(
                stage,
                Setup {
                    copies: true,
                    topology: LINE,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_copied_partitions",
        "the same, of partitioned tables",
        |stage| {
            run(
                stage,
                Setup {
                    copies: true,
                    partitioned: true,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_refused",
        "both end differently where a node quarantines changes and retries them later",
        |stage| {
            run(
                stage,
                Setup {
                    rejections: true,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_refused_line",
        "the same, with a node that forwards",
        |stage| {
            run(
                stage,
                Setup {
                    rejections: true,
                    topology: LINE,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_refused_all_ways",
        "the same, where each change arrives by two paths",
        |stage| {
            run(
                stage,
                Setup {
                    rejections: true,
                    topology: ALL_PATHS,
                    counting: 80,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_joining",
        "both end differently where the third node joins while two write",
        |stage| {
            (0..stage.repetitions(1, 20)).try_for_each(|_| play(stage, Setup { joins: true, ..PLAIN }, 1))
        },
    )
    .full_only(),
    random(
        "converges_random_regions",
        "both end differently where one of the three is a group that changes its primary",
        |stage| {
            run(
                stage,
                Setup {
                    standbys: true,
                    ..PLAIN
                },
            )
        },
    )
    .full_only(),
    random(
        "converges_random_mixed",
        "each of these converges, and some combinations of them do not",
        mixed,
    ),
];

const fn random(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    Scenario::new(name, story, run)
        .needs(&[Need::Root, Need::Compiler])
        .weight(2)
}

/// Makes a commit wait until the local clock has passed the changes from a clock that was ahead.
const TOLERATE_SKEW: &str = "SET ha.max_clock_skew = '10s'";

/// The subscriptions between the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Topology {
    /// Each of so many nodes to each other one.
    Mesh(usize),
    /// Three nodes with these subscriptions (provider, subscriber), which forward everything.
    Forwarded(&'static [(usize, usize)]),
}

const LINE: Topology = Topology::Forwarded(&[(1, 2), (2, 3), (3, 2), (2, 1)]);
const RING: Topology = Topology::Forwarded(&[(1, 2), (2, 3), (3, 1)]);
const ALL_PATHS: Topology = Topology::Forwarded(&[(1, 2), (2, 3), (3, 1), (1, 3), (3, 2), (2, 1)]);

/// The shape of the cluster, tables and transactions, and the events other than faults.
#[derive(Debug, Clone, Copy)]
struct Setup {
    topology: Topology,
    /// That write on each node at once.
    sessions: usize,
    /// Percent of the statements that are about few counters.
    counting: u64,
    partitioned: bool,
    /// REPLICA IDENTITY FULL.
    whole_rows: bool,
    /// Transactions are sent before they commit: in progress, or prepared.
    unfinished: bool,
    /// A trigger logs the changes of each counter. With triggers nothing is prepared, and no row is updated without a
    /// lock.
    triggers: bool,
    /// In each round one node resynchronizes a table.
    copies: bool,
    /// In each round one node refuses the changes of a key for a while.
    rejections: bool,
    /// Tombstones and row versions are pruned as soon as all nodes have applied them.
    short_retention: bool,
    /// The last node joins in the first round, with a copy, while the others write.
    joins: bool,
    /// The first node has two standbys.
    standbys: bool,
}

const PLAIN: Setup = Setup {
    topology: Topology::Mesh(3),
    sessions: 1,
    counting: 35,
    partitioned: false,
    whole_rows: false,
    unfinished: false,
    triggers: true,
    copies: false,
    rejections: false,
    short_retention: false,
    joins: false,
    standbys: false,
};

fn run(stage: &Stage, setup: Setup) -> Result<()> {
    // A group that has changed its primary several times lets the next change wait.
    let rounds = if setup.standbys {
        stage.repetitions(2, 12)
    } else {
        stage.repetitions(3, 60)
    };
    play(stage, setup, rounds)
}

fn mixed(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 12) {
        let one_in = |count| stage.random(0..count) == 0;
        let all = [
            Topology::Mesh(2),
            Topology::Mesh(3),
            Topology::Mesh(3),
            Topology::Mesh(4),
            LINE,
            RING,
            ALL_PATHS,
        ];
        let topology = *stage.pick(&all).ok_or_else(|| anyhow!("nothing to pick"))?;
        // A copy is not forwarded, so the copying node must be at the end of a path.
        let copies = one_in(3) && ![RING, ALL_PATHS].contains(&topology);
        let joins = one_in(3) && matches!(topology, Topology::Mesh(_));
        let setup = Setup {
            topology,
            sessions: if one_in(2) { 1 } else { 2 },
            counting: stage.random(0..100),
            partitioned: one_in(3),
            whole_rows: one_in(5),
            unfinished: one_in(3),
            triggers: one_in(2),
            copies,
            rejections: one_in(3),
            // Copied rows keep their versions for the retention window.
            short_retention: one_in(2) && !copies && !joins,
            joins,
            standbys: one_in(6),
        };
        play(stage, setup, stage.repetitions(3, 6)).map_err(|error| anyhow!("{setup:?}\n{error:#}"))?;
    }
    Ok(())
}

fn play(stage: &Stage, setup: Setup, rounds: usize) -> Result<()> {
    let sites = Sites::start(stage, setup)?;
    for number in 0..rounds {
        let round = round::Round::draw(stage, setup, number)?;
        let ended = round.play(&sites);
        // The cause comes first, because a run's summary has only the first lines.
        ended.map_err(|error| {
            let differences = differences::differences(&sites.cluster);
            anyhow!("round {number}: {round}\n{error:#}\n{differences}")
        })?;
    }
    stage.release(&sites.cluster);
    Ok(())
}
