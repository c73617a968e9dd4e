//! Evening out: which survivors lack transactions of a parted group, and where they copy them from.

use std::collections::BTreeSet;

use crate::request::{Description, Inventory};

/// One survivor must copy its tables from another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resync {
    /// Its index among the survivors.
    pub survivor: usize,
    pub source: String,
    /// How far the source has applied the parted group.
    pub lsn: u64,
}

/// The copies that give every survivor all transactions of the parted group that any of them has. Positions also advance
/// while a stream is idle, so a survivor is behind only if it has not reached another's last commit.
pub fn even_out(survivors: &[&Description], uid: &str) -> Vec<Resync> {
    let received = || {
        survivors.iter().enumerate().filter_map(|(index, survivor)| {
            let parted = survivor.parted(uid)?;
            Some((index, parted.applied?, parted.last_commit?))
        })
    };
    let last_commit = received()
        .map(|(_, _, last_commit)| last_commit)
        .max()
        .unwrap_or(0);
    let complete = || received().filter(|(_, applied, _)| *applied >= last_commit);
    let resync = |(survivor, _, _): (usize, u64, u64)| {
        let is_provider = |index: usize| survivors[survivor].provider(survivors[index].name()).is_some();
        let (source, lsn, _) =
            complete().max_by_key(|(index, applied, _)| (is_provider(*index), *applied))?;
        let source = survivors[source].name().to_owned();
        Some(Resync {
            survivor,
            source,
            lsn,
        })
    };
    received()
        .filter(|(_, applied, _)| *applied < last_commit)
        .filter_map(resync)
        .collect()
}

/// The tables that a survivor may replace by the source's, and those that it may not. A copy would lose local rows of a
/// table that the two do not exchange whole and in both directions.
pub fn replaceable(
    (survivor, ours): (&Description, &Inventory),
    (source, theirs): (&Description, &Inventory),
) -> (Vec<String>, Vec<String>) {
    let sent = |contents: &Inventory, from: &Description, to: &Description| -> BTreeSet<String> {
        let sets = to
            .provider(from.name())
            .map_or(&[][..], |provider| &provider.sets);
        let sends_rows = |name: &String| {
            sets.contains(name)
                && contents
                    .sets
                    .iter()
                    .any(|set| set.name == *name && set.actions[0])
        };
        let whole = contents
            .set_tables
            .iter()
            .filter(|table| sends_rows(&table.set) && table.columns.is_none() && table.row_filter.is_none());
        whole.map(|table| table.relation.clone()).collect()
    };
    let (received, returned) = (sent(theirs, source, survivor), sent(ours, survivor, source));
    let all = theirs.set_tables.iter().chain(&ours.set_tables);
    let all: BTreeSet<String> = all.map(|table| table.relation.clone()).collect();
    all.into_iter()
        .partition(|table| received.contains(table) && returned.contains(table))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::group;
    use crate::request::{Parted, Set, SetTable};

    /// Survivors a, b and c with these positions: applied, and the last commit.
    fn copies(positions: [Option<(u64, u64)>; 3]) -> Vec<(usize, String, u64)> {
        let survivor = |(name, position): (&str, Option<(u64, u64)>)| Description {
            parted: vec![Parted {
                applied: position.map(|position| position.0),
                last_commit: position.map(|position| position.1),
                ..Parted::default()
            }],
            ..group(name, &["a", "b", "c"])
        };
        let survivors: Vec<Description> = ["a", "b", "c"].into_iter().zip(positions).map(survivor).collect();
        let found = even_out(&survivors.iter().collect::<Vec<_>>(), "");
        found
            .into_iter()
            .map(|copy| (copy.survivor, copy.source, copy.lsn))
            .collect()
    }

    #[test]
    fn idle_progress_causes_no_copy() {
        assert_eq!(copies([Some((90, 50)), Some((50, 50)), Some((70, 50))]), []);
    }

    #[test]
    fn all_that_are_behind_copy_from_the_furthest() {
        let found = copies([Some((40, 30)), Some((90, 50)), Some((49, 45))]);
        assert_eq!(found, [(0, "b".to_owned(), 90), (2, "b".to_owned(), 90)]);
    }

    #[test]
    fn only_tables_that_are_exchanged_whole_are_replaced() {
        let contents = |tables: &[(&str, &str, Option<&str>)]| Inventory {
            sets: ["default", "audit"]
                .map(|name| Set {
                    name: name.to_owned(),
                    actions: [true; 4],
                })
                .into(),
            set_tables: Vec::from_iter(tables.iter().map(|(relation, set, filter)| SetTable {
                relation: (*relation).to_owned(),
                set: (*set).to_owned(),
                row_filter: filter.map(str::to_owned),
                ..SetTable::default()
            })),
            ..Inventory::default()
        };
        let shared = [
            ("both", "default", None),
            ("unsubscribed", "audit", None),
            ("filtered", "default", Some("x")),
        ];
        let (ours, theirs) = (
            contents(&shared),
            contents(&[&shared[..], &[("one_way", "default", None)]].concat()),
        );
        let (a, b) = (group("a", &["b"]), group("b", &["a"]));
        let (replaced, kept) = replaceable((&a, &ours), (&b, &theirs));
        assert_eq!(replaced, ["both"]);
        assert_eq!(kept, ["filtered", "one_way", "unsubscribed"]);
        assert!(replaceable((&a, &ours), (&group("b", &[]), &theirs)).0.is_empty());
    }

    #[test]
    fn a_group_that_never_subscribed_copies_nothing() {
        assert_eq!(copies([None, Some((90, 50)), None]), []);
    }
}
