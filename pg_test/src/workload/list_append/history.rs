//! A history of transactions on lists, and its check. Each list is a record of the order of its writers, so the final
//! lists and the reads give all dependencies between the transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::errors::Outcome;

/// The lists by their keys. An item is the id of the transaction that has appended it.
pub(crate) type Lists = BTreeMap<i64, Vec<i64>>;

/// One attempt. No id is used twice, so no write is idempotent.
#[derive(Debug, Clone)]
pub(crate) struct Transaction {
    pub(crate) id: i64,
    /// What it has seen of other transactions.
    pub(crate) reads: Lists,
    /// The keys of the lists to which it has tried to append.
    pub(crate) appends: BTreeSet<i64>,
    pub(crate) outcome: Outcome,
    /// The SQLSTATE and the message, or nothing.
    pub(crate) code: String,
    pub(crate) message: String,
    pub(crate) began: Instant,
    pub(crate) ended: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Anomaly {
    /// An acknowledged transaction is missing.
    LostCommit,
    /// A transaction is there although its client was answered that it has not committed.
    FalseFailure,
    /// A transaction is in only some of its lists.
    PartialCommit,
    /// An item is there twice, or in a list to which it was not appended.
    ForeignItem,
    /// A read is not a prefix of the final list.
    LostRead,
    /// No serial order explains the history.
    Cycle,
    /// A transaction depends on a writer that began only after it was acknowledged.
    RealTime,
}

/// Each kind of anomaly that the history has, with its examples.
pub(crate) type Anomalies = BTreeMap<Anomaly, Vec<String>>;

pub(crate) fn check(history: &[Transaction], lists: &Lists) -> Anomalies {
    let mut found = Anomalies::new();
    let mut add = |anomaly, text| found.entry(anomaly).or_default().push(text);
    let by_id: BTreeMap<i64, &Transaction> = history.iter().map(|one| (one.id, one)).collect();
    let mut stored: BTreeMap<i64, BTreeSet<i64>> = BTreeMap::new();
    for (key, list) in lists {
        for id in list {
            let is_first = stored.entry(*id).or_default().insert(*key);
            if !is_first || !by_id.get(id).is_some_and(|one| one.appends.contains(key)) {
                add(Anomaly::ForeignItem, format!("{id} in list {key}: {list:?}"));
            }
        }
    }
    let mut committed = BTreeMap::new();
    for one in history {
        let keys = stored.remove(&one.id).unwrap_or_default();
        let (id, is_whole) = (one.id, keys.is_superset(&one.appends));
        let text = || {
            format!(
                "{id} is in {keys:?} of the lists {:?} {} {}",
                one.appends, one.code, one.message
            )
        };
        match one.outcome {
            Outcome::Committed if !is_whole => add(Anomaly::LostCommit, text()),
            Outcome::NotCommitted if !keys.is_empty() => add(Anomaly::FalseFailure, text()),
            Outcome::Unknown if !keys.is_empty() && !is_whole => add(Anomaly::PartialCommit, text()),
            _ => {}
        }
        for (key, read) in &one.reads {
            let list = list(lists, *key);
            if !list.starts_with(read) {
                add(
                    Anomaly::LostRead,
                    format!("{id} has read {read:?} of list {key}: {list:?}"),
                );
            }
        }
        if one.outcome == Outcome::Committed || !keys.is_empty() {
            committed.insert(id, one);
        }
    }
    // The dependencies mean nothing unless the lists are sound.
    if found.is_empty() {
        found.extend(check_order(&committed, lists).map(|(anomaly, text)| (anomaly, vec![text])));
    }
    found
}

fn list(lists: &Lists, key: i64) -> &[i64] {
    lists.get(&key).map_or(&[], Vec::as_slice)
}

/// For each transaction, those that must follow it.
fn dependencies(committed: &BTreeMap<i64, &Transaction>, lists: &Lists) -> BTreeMap<i64, BTreeSet<i64>> {
    let mut edges: Vec<(i64, i64)> = Vec::new();
    edges.extend(
        lists
            .values()
            .flat_map(|list| list.windows(2))
            .map(|pair| (pair[0], pair[1])),
    );
    for (id, one) in committed {
        for (key, read) in &one.reads {
            edges.extend(read.last().map(|writer| (*writer, *id)));
            edges.extend(list(lists, *key).get(read.len()).map(|writer| (*id, *writer)));
        }
    }
    let mut later: BTreeMap<i64, BTreeSet<i64>> = BTreeMap::new();
    for (from, to) in edges.into_iter().filter(|(from, to)| from != to) {
        later.entry(from).or_default().insert(to);
    }
    later
}

/// Sorts the transactions topologically, and passes on to each the writer before it that began last. A transaction that
/// only reads may be stale, as on a primary that has just been replaced.
fn check_order(committed: &BTreeMap<i64, &Transaction>, lists: &Lists) -> Option<(Anomaly, String)> {
    let later = dependencies(committed, lists);
    let mut waiting: BTreeMap<i64, usize> = committed.keys().map(|id| (*id, 0)).collect();
    for id in later.values().flatten() {
        *waiting.entry(*id).or_default() += 1;
    }
    let mut ready: Vec<i64> = waiting
        .iter()
        .filter(|(_, count)| **count == 0)
        .map(|(id, _)| *id)
        .collect();
    let mut latest: BTreeMap<i64, Option<(Instant, i64)>> = BTreeMap::new();
    while let Some(id) = ready.pop() {
        waiting.remove(&id);
        let (one, before) = (committed[&id], latest.remove(&id).flatten());
        if let Some((_, writer)) =
            before.filter(|(began, _)| one.outcome == Outcome::Committed && *began > one.ended)
        {
            return Some((
                Anomaly::RealTime,
                format!("{:?} precedes {one:?}", committed[&writer]),
            ));
        }
        let passed = before.max((!one.appends.is_empty()).then_some((one.began, id)));
        for next in later.get(&id).into_iter().flatten() {
            let known = latest.entry(*next).or_default();
            *known = passed.max(*known);
            let count = waiting.entry(*next).or_default();
            *count -= 1;
            ready.extend((*count == 0).then_some(*next));
        }
    }
    let first: Vec<_> = waiting.keys().take(8).map(|id| committed[id]).collect();
    (!first.is_empty()).then(|| (Anomaly::Cycle, format!("the first that have no place: {first:?}")))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Anomaly::{Cycle, FalseFailure, ForeignItem, LostCommit, LostRead, PartialCommit, RealTime};
    use super::Outcome::{Committed, NotCommitted, Unknown};
    use super::*;

    /// Its outcome, the second in which it ran, what it has read of list 0 or 1, and the lists that it appends to.
    type Sketch = (Outcome, u64, Option<(i64, &'static [i64])>, &'static [i64]);

    /// The ids count from 1.
    fn anomalies(sketches: &[Sketch], lists: [&[i64]; 2]) -> Vec<Anomaly> {
        let start = Instant::now();
        let transaction = |(id, &(outcome, second, read, appends)): (i64, &Sketch)| Transaction {
            id,
            reads: read
                .map(|(key, items)| (key, items.to_vec()))
                .into_iter()
                .collect(),
            appends: appends.iter().copied().collect(),
            outcome,
            code: String::new(),
            message: String::new(),
            began: start + Duration::from_secs(second),
            ended: start + Duration::from_millis(second * 1000 + 500),
        };
        let history: Vec<_> = (1..).zip(sketches).map(transaction).collect();
        let lists = (0..).zip(lists.map(<[i64]>::to_vec)).collect();
        check(&history, &lists).into_keys().collect()
    }

    #[test]
    fn each_outcome_is_taken_at_its_word() {
        let both = |outcome, lists| anomalies(&[(outcome, 0, None, &[0, 1])], lists);
        assert_eq!(both(Committed, [&[1], &[1]]), []);
        assert_eq!(both(Committed, [&[1], &[]]), [LostCommit]);
        assert_eq!(both(Committed, [&[1, 1], &[1]]), [ForeignItem]);
        assert_eq!(both(NotCommitted, [&[], &[]]), []);
        assert_eq!(both(NotCommitted, [&[1], &[1]]), [FalseFailure]);
        assert_eq!(both(Unknown, [&[], &[]]), []);
        assert_eq!(both(Unknown, [&[1], &[1]]), []);
        assert_eq!(both(Unknown, [&[], &[1]]), [PartialCommit]);
        assert_eq!(both(Unknown, [&[7], &[]]), [ForeignItem]);
    }

    #[test]
    fn reads_must_fit_one_order() {
        let seen_and_lost: [Sketch; 2] = [(Unknown, 0, None, &[0]), (NotCommitted, 1, Some((0, &[1])), &[])];
        assert_eq!(anomalies(&seen_and_lost, [&[], &[]]), [LostRead]);
        let skew: [Sketch; 2] = [
            (Committed, 0, Some((0, &[])), &[1]),
            (Unknown, 0, Some((1, &[])), &[0]),
        ];
        assert_eq!(anomalies(&skew, [&[2], &[1]]), [Cycle]);
        assert_eq!(anomalies(&skew, [&[], &[1]]), []);
        let stale = |first, appends| {
            [
                (first, 0, None, &[0][..]),
                (Committed, 1, Some((0, &[][..])), appends),
            ]
        };
        assert_eq!(anomalies(&stale(Committed, &[1][..]), [&[1], &[2]]), [RealTime]);
        assert_eq!(anomalies(&stale(Unknown, &[1][..]), [&[1], &[2]]), []);
        assert_eq!(anomalies(&stale(Committed, &[][..]), [&[1], &[]]), []);
    }
}
