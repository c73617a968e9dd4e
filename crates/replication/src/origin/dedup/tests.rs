use std::collections::BTreeMap;

use pg_ha_model::{NodeId, PgTimestamp};
use proptest::prelude::*;

use super::*;
use crate::conflict::types::LocalRow;
use crate::conflict::{self, CausalKnowledge, LocalRowState, Outcome, RowVersion, TableRules, WriteAction};
use crate::protocol::codec::{Decoder, Encoder, Message};

fn version(timestamp: i64, origin: u32) -> Version {
    Version {
        timestamp: PgTimestamp(timestamp),
        origin: NodeId::new(origin).unwrap(),
    }
}

fn change(digest: u64, keyed: bool, operation: Operation) -> ChangeDigest {
    ChangeDigest {
        digest,
        relation: 1,
        keyed,
        kind: DigestKind::Row(operation),
    }
}

/// The digest of an insert of these columns.
fn inserted(columns: &[(&str, bool, &[u8])]) -> u64 {
    let mut encoder = Encoder::new();
    encoder.start_insert(1, columns.len() as u16);
    for (_, _, value) in columns {
        encoder.plain(value);
    }
    encoder.finish_message().unwrap();
    let mut decoder = Decoder::new(encoder.as_bytes());
    let Ok(Some(Message::Insert(insert))) = decoder.next() else {
        panic!("no insert")
    };
    let shape = TableShape::new("public", "t", columns.iter().map(|(name, key, _)| (*name, *key)));
    shape.row(Operation::Insert, None, Some(&insert.new))
}

#[test]
fn a_change_is_known_by_its_key() {
    let one = inserted(&[("id", true, b"1"), ("v", false, b"x")]);
    assert_eq!(one, inserted(&[("id", true, b"1"), ("v", false, b"other")]));
    assert_eq!(
        one,
        inserted(&[("v", false, b"x"), ("more", false, b"y"), ("id", true, b"1")])
    );
    assert_ne!(one, inserted(&[("id", true, b"2"), ("v", false, b"x")]));
    // Without a key by all of it.
    let all = inserted(&[("id", false, b"1"), ("v", false, b"x")]);
    assert_ne!(all, inserted(&[("id", false, b"1"), ("v", false, b"other")]));
    assert_eq!(all, inserted(&[("v", false, b"x"), ("id", false, b"1")]));
    // Values do not run into one another, nor do they change places.
    assert_ne!(
        inserted(&[("a", true, b"12"), ("b", true, b"3")]),
        inserted(&[("a", true, b"1"), ("b", true, b"23")])
    );
    assert_ne!(
        inserted(&[("a", true, b"1"), ("b", true, b"2")]),
        inserted(&[("a", true, b"2"), ("b", true, b"1")])
    );
    // On disk, so it no longer changes.
    assert_eq!(one, 8_978_437_251_911_202_632);
}

#[test]
fn first_delivery_is_applied_and_recorded() {
    let mut state = DedupState::first();
    assert_eq!(
        state.check_duplicate(change(7, true, Operation::Insert)),
        DedupAction::Apply
    );
    assert_eq!(
        state.check_duplicate(change(7, true, Operation::Insert)),
        DedupAction::Apply
    );
    assert_eq!(state.applied(), [7, 7]);
}

#[test]
fn each_recorded_digest_skips_one_change() {
    let mut state = DedupState::late([7, 7]);
    let update = change(7, false, Operation::Update);
    assert_eq!(state.check_duplicate(update), DedupAction::Skip);
    assert_eq!(state.check_duplicate(update), DedupAction::Skip);
    assert_eq!(state.check_duplicate(update), DedupAction::Late);
    assert_eq!(state.applied(), [7]);
}

#[test]
fn changes_after_a_gap_are_reapplied() {
    // A path without deletes delivered only the insert; this one deletes first and inserts again.
    let mut state = DedupState::late([2]);
    assert_eq!(
        state.check_duplicate(change(1, true, Operation::Delete)),
        DedupAction::Late
    );
    assert_eq!(
        state.check_duplicate(change(2, true, Operation::Insert)),
        DedupAction::Reapply
    );
    assert_eq!(state.applied(), [1]);
}

#[test]
fn only_later_changes_of_the_same_origin_supersede() {
    let here = |timestamp, origin| {
        LocalLookup::Present(LocalRow {
            version: version(timestamp, origin),
        })
    };
    let remote = version(10, 5);
    assert!(is_superseded(DedupAction::Late, remote, here(11, 5)));
    assert!(
        !is_superseded(DedupAction::Late, remote, here(10, 5)),
        "the same transaction"
    );
    assert!(!is_superseded(DedupAction::Late, remote, here(9, 5)));
    assert!(
        !is_superseded(DedupAction::Late, remote, here(11, 6)),
        "a conflict, to be judged as any"
    );
    assert!(
        !is_superseded(DedupAction::Apply, remote, here(11, 5)),
        "a clock stepped back"
    );
    assert!(
        is_superseded(DedupAction::RecheckDelete, remote, here(10, 5)),
        "it wrote the row after its delete"
    );
    assert!(!is_superseded(DedupAction::RecheckDelete, remote, here(9, 5)));
    assert!(!is_superseded(DedupAction::Late, remote, LocalLookup::Missing));
    assert!(!is_superseded(
        DedupAction::Late,
        remote,
        LocalLookup::SameTransaction
    ));
}

/// One origin knows all of its own.
const KNOWN: CausalKnowledge = CausalKnowledge {
    saw_row: true,
    saw_tombstone: true,
    row_saw: true,
    tombstone_saw: true,
    complete: true,
    certain: true,
    cluster_watermark: PgTimestamp::BEGIN,
    force_pruned: PgTimestamp::BEGIN,
    skipped_until: PgTimestamp::BEGIN,
};

/// A change to one of a few rows of a keyed table: the new value, or none to delete it.
type Step = (u8, Option<u8>);

/// A table here: for each row the value and its version.
type Table = BTreeMap<u8, (u8, i64)>;

/// When each row was deleted last.
type Tombstones = BTreeMap<u8, i64>;

/// Applies one path's delivery of a transaction; returns how many rows it wrote.
fn deliver(
    (table, tombstones): (&mut Table, &mut Tombstones),
    recorded: &mut BTreeMap<i64, Vec<u64>>,
    late: bool,
    at: i64,
    steps: &[(u8, Step)],
) -> usize {
    let mut state = if late {
        DedupState::late(recorded.get(&at).cloned().unwrap_or_default())
    } else {
        DedupState::first()
    };
    let mut written = 0;
    for (kind, (row, value)) in steps {
        let operation = match (kind, value) {
            (_, None) => Operation::Delete,
            (0, _) => Operation::Insert,
            _ => Operation::Update,
        };
        let digest = u64::from(*row) << 8 | operation as u64;
        let action = state.check_duplicate(change(digest, true, operation));
        if action == DedupAction::Skip {
            continue;
        }
        let remote = version(at, 5);
        let local = match table.get(row) {
            None => LocalLookup::Missing,
            Some((_, time)) => LocalLookup::Present(LocalRow {
                version: version(*time, 5),
            }),
        };
        if is_superseded(action, remote, local) {
            continue;
        }
        let change = conflict::RemoteChange {
            kind: match operation {
                Operation::Insert => conflict::ChangeKind::Insert,
                Operation::Update => conflict::ChangeKind::Update,
                Operation::Delete => conflict::ChangeKind::Delete,
            },
            version: remote,
            row_version: RowVersion::Known(remote),
            step: 0,
            after: None,
            applied_watermark: PgTimestamp::BEGIN,
            incomplete: false,
        };
        let local_state = LocalRowState {
            row: table
                .get(row)
                .map(|(_, time)| RowVersion::Known(version(*time, 5))),
            tombstone: tombstones.get(row).map(|time| conflict::Tombstone {
                version: version(*time, 5),
                step: 0,
            }),
        };
        let Outcome::Execute(plan) = conflict::resolve(&change, &local_state, &TableRules::default(), &KNOWN)
        else {
            panic!("{change:?} on {local_state:?}");
        };
        match plan.write {
            WriteAction::Nothing => {}
            WriteAction::Delete => {
                table.remove(row);
                written += 1;
            }
            WriteAction::Insert | WriteAction::Update => {
                table.insert(*row, (value.unwrap_or_default(), at));
                written += 1;
            }
        }
        if let Some(tombstone) = plan.tombstone {
            tombstones.insert(*row, tombstone.version.timestamp.0);
        }
    }
    recorded.entry(at).or_default().extend(state.applied());
    written
}

/// Transactions of one origin, each step with the operation it really is.
fn history(raw: &[Vec<Step>]) -> (Vec<Vec<(u8, Step)>>, Table) {
    let mut table = Table::new();
    let mut transactions = Vec::new();
    for (at, steps) in (1..).zip(raw) {
        let mut real = Vec::new();
        for (row, value) in steps {
            let exists = table.contains_key(row);
            match value {
                Some(value) => {
                    table.insert(*row, (*value, at));
                    real.push((u8::from(exists), (*row, Some(*value))));
                }
                None if exists => {
                    table.remove(row);
                    real.push((2, (*row, None)));
                }
                None => {}
            }
        }
        transactions.push(real);
    }
    (transactions, table)
}

fn steps() -> impl Strategy<Value = Vec<Vec<Step>>> {
    let step = (0..4u8, prop::option::weighted(0.7, any::<u8>()));
    prop::collection::vec(prop::collection::vec(step, 1..4), 1..12)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Two paths, one of which delivers only some rows (as a filter by key does), in any interleaving: the table ends
    /// up as at the origin, and if both deliver everything, each change is written once.
    #[test]
    fn two_paths_make_one_history(raw in steps(), choices in prop::collection::vec(any::<bool>(), 30), rows in 0..5u8) {
        let (transactions, wanted) = history(&raw);
        let narrow: Vec<Vec<(u8, Step)>> = transactions
            .iter()
            .map(|steps| steps.iter().filter(|(_, (row, _))| *row < rows).copied().collect())
            .collect();
        let (mut table, mut tombstones) = (Table::new(), Tombstones::new());
        let (mut recorded, mut written) = (BTreeMap::new(), 0);
        let mut next = [0usize, 0];
        let mut choices = choices.into_iter().cycle();
        while next.iter().any(|next| *next < transactions.len()) {
            let mut path = usize::from(choices.next().unwrap_or_default());
            if next[path] == transactions.len() {
                path = 1 - path;
            }
            let at = next[path] as i64 + 1;
            let late = next[1 - path] > next[path];
            let delivered = if path == 0 { &transactions } else { &narrow };
            written += deliver((&mut table, &mut tombstones), &mut recorded, late, at, &delivered[next[path]]);
            next[path] += 1;
        }
        prop_assert_eq!(&table, &wanted);
        if rows >= 4 {
            prop_assert_eq!(written, transactions.iter().map(Vec::len).sum::<usize>());
        }
    }
}

#[test]
fn omitted_delta_is_not_confused_with_the_next_generation() {
    // UPDATE, DELETE, INSERT of one key; the forwarder knew that the first generation had ended.
    let mut forwarded = DedupState::first();
    for deletes in [true, false] {
        assert_eq!(forwarded.check_merged(1, 42, deletes), DedupAction::Apply);
    }
    let mut direct = DedupState::late(forwarded.applied().iter().copied());
    let verdicts = [false, true, false].map(|deletes| direct.check_merged(7, 42, deletes));
    assert_eq!(
        verdicts,
        [DedupAction::Late, DedupAction::Skip, DedupAction::Skip]
    );
}
