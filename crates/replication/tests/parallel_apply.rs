//! Simulations of parallel apply: writers with row locks against serial apply, and the governor on model machines.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pg_ha_model::{Lsn, NodeId, PgTimestamp};
use pg_ha_replication::apply::parallel::governor::Governor;
use pg_ha_replication::apply::parallel::plan::{Eligibility, RowKey, RunPlan, RunStart};
use pg_ha_replication::apply::parallel::share::{Share, ShareEncoder, Task};
use pg_ha_replication::apply::parallel::turns::{Permission, Turns};
use pg_ha_replication::protocol::codec::{Begin, Encoder, List, OldKind, Seen};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

/// A table with a key and a second unique column.
type Rows = BTreeMap<u8, u8>;

/// A change without a value is a delete. Equal keys can have different spellings, which hides their dependency.
#[derive(Debug, Clone, Copy)]
struct Change {
    key: u8,
    spelling: u8,
    is_insert: bool,
    value: Option<u8>,
}

impl Change {
    fn conflicts(self, rows: &Rows) -> bool {
        rows.contains_key(&self.key) == self.is_insert
            || rows
                .iter()
                .any(|(key, value)| *key != self.key && Some(*value) == self.value)
    }

    fn write(self, rows: &mut Rows) {
        rows.remove(&self.key);
        rows.extend(self.value.map(|value| (self.key, value)));
    }

    /// Its key, and the unique values that it takes or frees.
    fn locks(self, rows: &Rows) -> Vec<(bool, u8)> {
        let values = self.value.into_iter().chain(rows.get(&self.key).copied());
        values
            .map(|value| (false, value))
            .chain([(true, self.key)])
            .collect()
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Node {
    rows: Rows,
    /// The transactions that have met a conflict, and all in the order of their commits.
    conflicts: Vec<usize>,
    commits: Vec<usize>,
}

impl Node {
    fn apply_next(&mut self, stream: &[Vec<Change>]) {
        let number = self.commits.len();
        for change in &stream[number] {
            if change.conflicts(&self.rows) {
                self.conflicts.push(number)
            } else {
                change.write(&mut self.rows)
            }
        }
        self.commits.push(number);
    }
}

fn node(id: u32) -> NodeId {
    NodeId::new(id).unwrap()
}

/// Every third transaction advances the version vector to its own number.
fn seen_by(number: usize) -> PgTimestamp {
    PgTimestamp((number - number % 3) as i64)
}

fn frame(number: usize, changes: &[Change]) -> Vec<u8> {
    let end = Lsn(number as u64 + 1);
    let seen = [Seen {
        origin: node(2),
        lsn: end,
        timestamp: seen_by(number),
    }];
    let begin = Begin {
        xid: 3,
        commit_lsn: end,
        end_lsn: end,
        commit_ts: PgTimestamp(1),
        origin: node(1),
        origin_lsn: end,
        lane: 0,
        via: List::from(&[][..]),
        seen: List::from(&seen[..usize::from(number.is_multiple_of(3))]),
    };
    let mut out = Encoder::new();
    out.begin(&begin).unwrap();
    for change in changes {
        match change.value {
            Some(_) if change.is_insert => out.start_insert(7, 2),
            Some(_) => {
                out.start_update(7, None);
                out.start_new_tuple(2);
            }
            None => out.start_delete(7, OldKind::Key, 1),
        }
        change.value.inspect(|value| out.plain(&[*value]));
        out.plain(&[change.key, change.spelling]);
        out.finish_message().unwrap();
    }
    out.commit(&begin.commit(end)).unwrap();
    out.as_bytes().to_vec()
}

struct OneTable(RowKey);

impl Eligibility for OneTable {
    fn key(&mut self, _relation: u32) -> Option<RowKey> {
        Some(self.0.clone())
    }

    fn allows(&mut self, _prefix: &str) -> bool {
        false
    }
}

fn keyed() -> OneTable {
    OneTable(RowKey::Columns {
        in_row: vec![1],
        in_identity: vec![0],
    })
}

fn start(applied: usize) -> RunStart {
    RunStart {
        provider: node(1),
        progress: Lsn(applied as u64),
        seen: vec![(node(2), seen_by(applied.saturating_sub(1)))],
    }
}

#[derive(Default)]
struct Writer<'a> {
    tasks: VecDeque<Task<'a>>,
    seen: Option<PgTimestamp>,
    written: Vec<Change>,
    locks: Vec<(bool, u8)>,
}

/// One run with a random schedule, in which lock waits time out at random. Returns whether it was stopped.
fn run(here: &mut Node, stream: &[Vec<Change>], count: usize, random: &mut impl FnMut() -> usize) -> bool {
    let first = here.commits.len();
    let frames: Vec<Vec<u8>> = (first..stream.len())
        .map(|number| frame(number, &stream[number]))
        .collect();
    let frames: Vec<&[u8]> = frames.iter().map(Vec::as_slice).collect();
    let plan = RunPlan::new(&frames, start(first), 1 + random() % 30, &mut keyed());
    let mut shares: Vec<_> = (0..count)
        .map(|_| ShareEncoder::new(PgTimestamp(0), &[]))
        .collect();
    plan.deal(&frames, &mut shares);
    let tasks = shares
        .iter()
        .map(|share| Share::decode(share.as_bytes()).unwrap().tasks.into());
    let mut writers: Vec<_> = tasks
        .map(|tasks| Writer {
            tasks,
            ..Writer::default()
        })
        .collect();
    let turns = Turns::default();
    turns.begin(plan.transactions.len() as u32);
    for step in 0.. {
        assert!(step < 100_000, "the run does not end");
        writers.retain(|writer| !writer.tasks.is_empty());
        let Some(chosen) = random().checked_rem(writers.len()) else {
            break;
        };
        let mut writer = writers.swap_remove(chosen);
        let task = &writer.tasks[0];
        let number = first + task.number as usize;
        writer.seen = writer.seen.max(task.seen().map(|(_, time)| time).max());
        assert_eq!(
            (writer.seen, task.frame),
            (Some(seen_by(number)), frames[number - first])
        );
        let mut visible = here.rows.clone();
        writer
            .written
            .iter()
            .for_each(|change| change.write(&mut visible));
        let awaited = task.waits().nth(writer.written.len()).unwrap_or(task.number);
        match (
            turns.permission(task.number, awaited),
            stream[number].get(writer.written.len()),
        ) {
            (Permission::RollBack, _) => continue,
            (Permission::Wait(_), _) => {}
            (Permission::Proceed, None) => {
                here.rows = visible;
                here.commits.push(number);
                turns.pass();
                writer.tasks.pop_front();
                (writer.written, writer.locks) = Default::default();
            }
            (Permission::Proceed, Some(change)) => {
                let locks = change.locks(&visible);
                let is_blocked = writers
                    .iter()
                    .flat_map(|other| &other.locks)
                    .any(|lock| locks.contains(lock));
                if !is_blocked && !change.conflicts(&visible) {
                    writer.written.push(*change);
                    writer.locks.extend(locks);
                } else if !is_blocked || random().is_multiple_of(8) {
                    turns.stop_at(task.number);
                }
            }
        }
        writers.push(writer);
    }
    assert_eq!(first + turns.committed() as usize, here.commits.len());
    here.commits.len() < first + plan.transactions.len()
}

/// Applies the whole stream, and returns how many runs were stopped.
fn in_parallel(here: &mut Node, stream: &[Vec<Change>], writers: usize, mut seed: u64) -> usize {
    let mut random = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize
    };
    let mut stops = 0;
    while here.commits.len() < stream.len() {
        if run(here, stream, writers, &mut random) {
            here.apply_next(stream);
            stops += 1;
        }
    }
    stops
}

/// Transactions that a provider can have committed. With `hidden`, some dependencies cannot be seen from the keys.
fn streams(hidden: bool) -> impl Strategy<Value = Vec<Vec<Change>>> {
    let wish = (
        0..12u8,
        0..=u8::from(hidden),
        proptest::option::weighted(0.7, 0..20u8),
    );
    vec(vec(wish, 1..4), 1..60).prop_map(move |wishes| {
        let mut rows = Rows::new();
        let mut commit = |(key, spelling, value): (u8, u8, Option<u8>)| {
            let value = value.map(|value| if hidden { value } else { key });
            let change = Change {
                key,
                spelling,
                is_insert: value.is_some() && !rows.contains_key(&key),
                value,
            };
            (!change.conflicts(&rows))
                .then(|| change.write(&mut rows))
                .map(|()| change)
        };
        let all = wishes
            .into_iter()
            .map(|wishes| wishes.into_iter().filter_map(&mut commit).collect::<Vec<_>>());
        all.filter(|changes| !changes.is_empty()).collect()
    })
}

proptest! {
    #[test]
    fn rows_conflicts_and_commit_order_are_those_of_serial_apply(
        stream in streams(true), local in btree_map(0..12u8, 0..20u8, 0..2), writers in 2..9usize, seed: u64,
    ) {
        let mut serial = Node { rows: local, ..Node::default() };
        let mut parallel = serial.clone();
        stream.iter().for_each(|_| serial.apply_next(&stream));
        in_parallel(&mut parallel, &stream, writers, seed);
        prop_assert_eq!(parallel, serial);
    }

    #[test]
    fn dependencies_between_keys_never_stop_a_run(stream in streams(false), writers in 2..9usize, seed: u64) {
        prop_assert_eq!(in_parallel(&mut Node::default(), &stream, writers, seed), 0);
    }

    #[test]
    fn a_share_has_no_more_than_its_bytes(bytes in vec(prop_oneof![9 => Just(0u8), 1 => 0..20u8], 0..64)) {
        let tasks = Share::decode(&bytes).map(|share| share.tasks).unwrap_or_default();
        let size = |task: &Task<'_>| 16 + 10 * task.seen().count() + 4 * task.waits().count() + task.frame.len();
        prop_assert!(tasks.iter().map(size).sum::<usize>() <= bytes.len());
    }
}

#[test]
fn a_plan_ends_at_what_writers_cannot_apply() {
    let insert = Change {
        key: 1,
        spelling: 0,
        is_insert: true,
        value: Some(1),
    };
    let (one, two) = (
        frame(0, &[insert]),
        frame(
            1,
            &[Change {
                is_insert: false,
                ..insert
            }],
        ),
    );
    let planned = |frames: &[&[u8]], applied, mut table| {
        RunPlan::new(frames, start(applied), 9, &mut table)
            .transactions
            .len()
    };
    let (changes, commit) = two.split_at(two.len() - 37);
    assert_eq!(planned(&[&one, changes, commit], 0, keyed()), 2, "several frames");
    assert_eq!(planned(&[&one, changes], 0, keyed()), 1, "not all has arrived");
    assert_eq!(
        planned(&[&one, &two], 0, OneTable(RowKey::None)),
        1,
        "an update without a key"
    );
    assert_eq!(planned(&[&one, &two], 1, keyed()), 0, "applied before");
    assert_eq!(planned(&[&two, &one], 0, keyed()), 1, "out of order");
    assert_eq!(planned(&[&one, &frame(1, &[])], 0, keyed()), 1, "no change");
}

/// The mean speed over ten seconds, on a machine with these speeds for 1, 2, 4 and 8 writers.
fn governed(governor: &mut Governor, speeds: [usize; 4]) -> usize {
    let step = |_| {
        let speed = speeds[governor.writers().ilog2() as usize];
        governor.record(speed, Duration::from_millis(10), 8);
        speed
    };
    (0..1000).map(step).sum::<usize>() / 1000
}

#[test]
fn the_governor_comes_close_to_the_best_number() {
    for speeds in [[100, 190, 370, 700], [100, 170, 90, 60], [100, 20, 10, 10]] {
        let mean = governed(&mut Governor::default(), speeds);
        assert!(
            mean * 100 >= 95 * speeds.iter().max().unwrap(),
            "{mean} of {speeds:?}"
        );
    }
}

#[test]
fn the_governor_follows_a_change_of_the_work() {
    let mut governor = Governor::default();
    governed(&mut governor, [100, 190, 370, 700]);
    assert!(governed(&mut governor, [100, 50, 40, 30]) >= 75);
    assert!(governed(&mut governor, [100, 190, 370, 700]) >= 500);
}

#[test]
fn short_bursts_stay_serial() {
    let mut governor = Governor::default();
    for _ in 0..100 {
        governor.record(1000, Duration::from_millis(40), 8);
        assert_eq!(governor.writers(), 1);
        governor.interrupt();
    }
}

#[test]
fn the_first_run_of_a_new_writer_does_not_count() {
    let (mut governor, mut started) = (Governor::default(), 1);
    for _ in 0..40 {
        let writers = governor.writers();
        if writers > started {
            started = writers;
            governor.warm_up();
            governor.record(100, Duration::from_millis(80), 8);
        }
        governor.record(100 * writers, Duration::from_millis(10), 8);
    }
    assert_eq!(governor.writers(), 8);
}
