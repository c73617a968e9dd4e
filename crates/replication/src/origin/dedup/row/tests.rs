use proptest::prelude::*;

use super::*;
use crate::protocol::codec::{Decoder, Encoder, Message};

/// A change of a table `(v, id)`: the key that it leaves and the one that it comes to.
type Step = (Option<u8>, Option<u8>);

/// One path's view of that table, which has merge columns.
#[derive(Debug, Clone, Copy)]
struct TestPath {
    whole_rows: bool,
    /// A changed key comes as a delete and an insert.
    splits: bool,
    /// The value of `v` in its rows.
    value: u8,
}

const DIRECT: TestPath = TestPath {
    whole_rows: false,
    splits: false,
    value: 0,
};

impl TestPath {
    fn dedup_table(self, merges: bool) -> DedupTable {
        let shape = TableShape::new("public", "t", [("v", false), ("id", !self.whole_rows)]);
        let sent = if self.whole_rows { vec![0, 1] } else { vec![1] };
        DedupTable::new(&shape, sent, vec![1], merges)
    }

    fn check(
        self,
        state: &mut DedupState,
        merges: bool,
        (from, to): Step,
        path_info: PathInfo,
    ) -> DedupResult {
        let mut encoder = Encoder::new();
        let mut row = |id: Option<u8>, whole: bool| {
            encoder.start_insert(1, 1 + u16::from(whole));
            if whole {
                encoder.plain(&[self.value]);
            }
            encoder.plain(&[id.unwrap_or_default()]);
            encoder.finish_message().unwrap();
        };
        row(from, self.whole_rows);
        row(to, true);
        let mut decoder = Decoder::new(encoder.as_bytes());
        let [old, new] = [(); 2].map(|()| match decoder.next() {
            Ok(Some(Message::Insert(insert))) => insert.new,
            _ => panic!("no insert"),
        });
        let kind = if self.whole_rows {
            OldKind::Full
        } else {
            OldKind::Key
        };
        let row = ChangedRow {
            relation: 1,
            operation: match (from, to) {
                (None, _) => Operation::Insert,
                (_, None) => Operation::Delete,
                _ => Operation::Update,
            },
            old: from
                .filter(|_| self.whole_rows || from != to)
                .map(|_| (kind, &old)),
            new: to.map(|_| &new),
        };
        state.check_row(&self.dedup_table(merges), 0, row, path_info)
    }

    /// Delivers changes; returns the halves that remain to be applied, each a key and whether it is deleted.
    fn deliver(self, state: &mut DedupState, steps: &[Step]) -> Vec<(u8, bool)> {
        let mut applied = Vec::new();
        for &(from, to) in steps {
            let parts = match (from, to) {
                (Some(old), Some(new)) if self.splits && old != new => vec![(from, None), (None, to)],
                _ => vec![(from, to)],
            };
            for part in parts {
                let result = self.check(state, true, part, PathInfo::default());
                match (result.action, result.part) {
                    (DedupAction::Skip, _) => {}
                    (_, KeyChangePart::Whole) => applied.extend(halves(part)),
                    (_, KeyChangePart::NewKey) => applied.extend(halves((None, part.1))),
                    (_, KeyChangePart::OldKey) => applied.extend(halves((part.0, None))),
                }
            }
        }
        applied
    }
}

fn halves((from, to): Step) -> impl Iterator<Item = (u8, bool)> {
    let leaves = from.filter(|_| from != to).map(|key| (key, true));
    leaves.into_iter().chain(to.map(|key| (key, false)))
}

fn any_path() -> impl Strategy<Value = TestPath> {
    any::<(bool, bool, u8)>().prop_map(|(whole_rows, splits, value)| TestPath {
        whole_rows,
        splits,
        value,
    })
}

fn step() -> impl Strategy<Value = Step> {
    let key = || prop::option::weighted(0.75, 0..4u8);
    (key(), key()).prop_filter("no change", |step| *step != (None, None))
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// The first path filters by key, which may turn a key change into a delete or insert. The second has no filter.
    #[test]
    fn each_half_counts_once(steps in prop::collection::vec(step(), 1..10), first in any_path(), second in any_path(), keys in 0..5u8) {
        let passes = |key: Option<u8>| key.filter(|key| *key < keys);
        let narrow: Vec<Step> = steps
            .iter()
            .map(|(from, to)| (passes(*from), passes(*to)))
            .filter(|step| *step != (None, None))
            .collect();
        let mut state = DedupState::first();
        let mut applied = first.deliver(&mut state, &narrow);
        applied.extend(second.deliver(&mut DedupState::late(state.applied().iter().copied()), &steps));
        let mut wanted: Vec<_> = steps.iter().copied().flat_map(halves).collect();
        // Stable: the changes of one key keep their order.
        wanted.sort_by_key(|(key, _)| *key);
        applied.sort_by_key(|(key, _)| *key);
        prop_assert_eq!(applied, wanted);
    }

    #[test]
    fn whole_rows_are_known_by_the_key_here(step in step(), values in any::<(u8, u8)>()) {
        let [one, other] = [values.0, values.1].map(|value| TestPath { whole_rows: true, splits: false, value });
        let mut state = DedupState::first();
        one.check(&mut state, false, step, PathInfo::default());
        let mut again = DedupState::late(state.applied().iter().copied());
        let action = other.check(&mut again, false, step, PathInfo::default()).action;
        prop_assert!(matches!(action, DedupAction::Skip | DedupAction::RecheckDelete), "{action:?}");
    }
}

#[test]
fn hazardous_changes_are_left_to_other_paths() {
    let without_pre_image = PathInfo {
        forwarded: true,
        ..PathInfo::default()
    };
    let with_pre_image = PathInfo {
        has_pre_image: true,
        ..without_pre_image
    };
    let quarantined = PathInfo {
        quarantined_upstream: true,
        ..with_pre_image
    };
    let (insert, update) = ((None, Some(1)), (Some(1), Some(1)));
    for (merges, step, path_info, hazard) in [
        (true, update, without_pre_image, Some(MergeHazard::NotMerged)),
        (true, update, quarantined, Some(MergeHazard::MayCountTwice)),
        (true, update, with_pre_image, None),
        (true, update, PathInfo::default(), None),
        (true, insert, without_pre_image, None),
        (false, update, without_pre_image, None),
        (false, update, quarantined, None),
    ] {
        let mut state = DedupState::first();
        let case = format!("{step:?} {path_info:?}, merges: {merges}");
        assert_eq!(
            DIRECT.check(&mut state, merges, step, path_info).hazard,
            hazard,
            "{case}"
        );
        assert_eq!(state.applied().is_empty(), hazard.is_some(), "{case}");
        // Once another path has delivered the change, there is no hazard.
        DIRECT.check(&mut state, merges, step, PathInfo::default());
        let mut late = DedupState::late(state.applied().iter().copied());
        assert_eq!(
            DIRECT.check(&mut late, merges, step, path_info),
            DedupResult::whole(DedupAction::Skip),
            "{case}"
        );
    }
}
