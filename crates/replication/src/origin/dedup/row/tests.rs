use proptest::prelude::*;

use super::*;
use crate::protocol::codec::{Decoder, Encoder, Message};

/// A change of a table `(v, id)`: the key that it leaves and the one that it comes to.
type Step = (Option<u8>, Option<u8>);

/// One path's view of that table, which has merge columns.
#[derive(Debug, Clone, Copy)]
struct Way {
    whole_rows: bool,
    /// A changed key comes as a delete and an insert.
    splits: bool,
    /// What its rows have in `v`.
    value: u8,
}

const DIRECT: Way = Way {
    whole_rows: false,
    splits: false,
    value: 0,
};

impl Way {
    fn marks(self, merges: bool) -> Marks {
        let shape = Shape::new("public", "t", [("v", false), ("id", !self.whole_rows)]);
        let sent = if self.whole_rows { vec![0, 1] } else { vec![1] };
        Marks::new(&shape, sent, vec![1], merges)
    }

    fn meet(self, arrival: &mut Arrival, merges: bool, (from, to): Step, passage: Passage) -> Left {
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
        let row = Row {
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
        arrival.meet_row(&self.marks(merges), 0, row, passage)
    }

    /// Delivers changes; returns the halves that remain to be applied, each a key and whether it is deleted.
    fn bring(self, arrival: &mut Arrival, steps: &[Step]) -> Vec<(u8, bool)> {
        let mut applied = Vec::new();
        for &(from, to) in steps {
            let parts = match (from, to) {
                (Some(old), Some(new)) if self.splits && old != new => vec![(from, None), (None, to)],
                _ => vec![(from, to)],
            };
            for part in parts {
                let left = self.meet(arrival, true, part, Passage::default());
                match (left.verdict, left.part) {
                    (Verdict::Skip, _) => {}
                    (_, Part::Whole) => applied.extend(halves(part)),
                    (_, Part::Arrival) => applied.extend(halves((None, part.1))),
                    (_, Part::Departure) => applied.extend(halves((part.0, None))),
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

fn way() -> impl Strategy<Value = Way> {
    any::<(bool, bool, u8)>().prop_map(|(whole_rows, splits, value)| Way {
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
    fn each_half_counts_once(steps in prop::collection::vec(step(), 1..10), first in way(), second in way(), keys in 0..5u8) {
        let passes = |key: Option<u8>| key.filter(|key| *key < keys);
        let narrow: Vec<Step> = steps
            .iter()
            .map(|(from, to)| (passes(*from), passes(*to)))
            .filter(|step| *step != (None, None))
            .collect();
        let mut arrival = Arrival::first();
        let mut applied = first.bring(&mut arrival, &narrow);
        applied.extend(second.bring(&mut Arrival::late(arrival.applied().iter().copied()), &steps));
        let mut wanted: Vec<_> = steps.iter().copied().flat_map(halves).collect();
        // Stable: the changes of one key keep their order.
        wanted.sort_by_key(|(key, _)| *key);
        applied.sort_by_key(|(key, _)| *key);
        prop_assert_eq!(applied, wanted);
    }

    #[test]
    fn whole_rows_are_known_by_the_key_here(step in step(), values in any::<(u8, u8)>()) {
        let [one, other] = [values.0, values.1].map(|value| Way { whole_rows: true, splits: false, value });
        let mut arrival = Arrival::first();
        one.meet(&mut arrival, false, step, Passage::default());
        let mut again = Arrival::late(arrival.applied().iter().copied());
        let verdict = other.meet(&mut again, false, step, Passage::default()).verdict;
        prop_assert!(matches!(verdict, Verdict::Skip | Verdict::Remains), "{verdict:?}");
    }
}

#[test]
fn what_is_in_doubt_is_left_to_other_ways() {
    let untold = Passage {
        forwarded: true,
        ..Passage::default()
    };
    let told = Passage { told: true, ..untold };
    let detained = Passage {
        detained: true,
        ..told
    };
    let (insert, update) = ((None, Some(1)), (Some(1), Some(1)));
    for (merges, step, passage, doubt) in [
        (true, update, untold, Some(Doubt::NotMerged)),
        (true, update, detained, Some(Doubt::MayCountTwice)),
        (true, update, told, None),
        (true, update, Passage::default(), None),
        (true, insert, untold, None),
        (false, update, untold, None),
        (false, update, detained, None),
    ] {
        let mut arrival = Arrival::first();
        let case = format!("{step:?} {passage:?}, merges: {merges}");
        assert_eq!(
            DIRECT.meet(&mut arrival, merges, step, passage).doubt,
            doubt,
            "{case}"
        );
        assert_eq!(arrival.applied().is_empty(), doubt.is_some(), "{case}");
        // Once another path has delivered the change, there is no hazard.
        DIRECT.meet(&mut arrival, merges, step, Passage::default());
        let mut late = Arrival::late(arrival.applied().iter().copied());
        assert_eq!(
            DIRECT.meet(&mut late, merges, step, passage),
            Left::whole(Verdict::Skip),
            "{case}"
        );
    }
}
