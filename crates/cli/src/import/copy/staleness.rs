//! Staleness: whether a database's copy can still become equal to the source.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::import::record::History;

/// The source and the group, as they were when the copy was made, or as they are.
pub(crate) struct Snapshot<'a> {
    pub(crate) history: History,
    pub(crate) entries: &'a BTreeSet<u64>,
    /// The published tables and their signatures.
    pub(crate) tables: &'a BTreeMap<String, String>,
    pub(crate) has_slot: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Staleness {
    LostCommits,
    LostSlot,
    /// The copy can be realigned after this one and all that follow.
    ChangedSchema,
    ReplacedTables(Vec<String>),
    NewObjects,
    /// The subscription can never go on with these.
    StoppedTables(Vec<String>),
}

/// The tables that no longer have their signatures.
pub(crate) fn replaced_tables(
    then: &BTreeMap<String, String>,
    now: &BTreeMap<String, String>,
) -> Vec<String> {
    let replaced = then
        .iter()
        .filter(|(name, signature)| now.get(*name) != Some(*signature));
    replaced.map(|(name, _)| name.clone()).collect()
}

pub(crate) fn judge(then: &Snapshot<'_>, now: &Snapshot<'_>) -> Option<Staleness> {
    let replaced = replaced_tables(then.tables, now.tables);
    if then.history.may_have_lost_commits(now.history) {
        Some(Staleness::LostCommits)
    } else if then.has_slot && !now.has_slot {
        Some(Staleness::LostSlot)
    } else if !then.entries.is_subset(now.entries) {
        Some(Staleness::ChangedSchema)
    } else if !replaced.is_empty() {
        Some(Staleness::ReplacedTables(replaced))
    } else {
        (then.entries != now.entries).then_some(Staleness::NewObjects)
    }
}

impl Staleness {
    pub(crate) fn has_lost_rows(&self) -> bool {
        matches!(self, Staleness::LostCommits | Staleness::LostSlot)
    }

    pub(crate) fn cure(&self) -> &'static str {
        if self.has_lost_rows() {
            "\"pg_ha import\" copies the database again."
        } else if matches!(self, Staleness::StoppedTables(_)) {
            "\"pg_ha import\" copies these tables again."
        } else {
            "\"pg_ha import\" carries that over."
        }
    }
}

impl fmt::Display for Staleness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Staleness::LostCommits => f.write_str("a failover of the group may have lost copied rows"),
            Staleness::LostSlot => f.write_str("the source has lost the replication slot"),
            Staleness::ChangedSchema => f.write_str("the source's schema has changed"),
            Staleness::NewObjects => f.write_str("the source's schema has changed: it has new objects"),
            Staleness::StoppedTables(names) => write!(
                f,
                "these tables were truncated with RESTART IDENTITY, or their copy has lost its slot: {}",
                names.join(", ")
            ),
            Staleness::ReplacedTables(names) => write!(
                f,
                "these tables were replaced, rewritten, taken out of the publication or found to differ: {}",
                names.join(", ")
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_forced_promotion_or_an_asynchronous_failover_loses_commits() {
        let at = |generation, epoch, is_async| History {
            generation,
            epoch,
            is_async,
        };
        for (then, now, is_lost) in [
            (at(1, 1, false), at(1, 2, false), false),
            (at(1, 1, true), at(1, 1, true), false),
            (at(1, 1, true), at(1, 2, false), true),
            (at(1, 1, false), at(1, 2, true), true),
            (at(1, 1, false), at(2, 1, false), true),
        ] {
            assert_eq!(then.may_have_lost_commits(now), is_lost, "{then:?} {now:?}");
        }
    }

    #[test]
    fn new_objects_count_only_if_all_else_holds() {
        let tables = |signature: &str| BTreeMap::from([("t".to_owned(), signature.to_owned())]);
        let verdict = |entries: &[u64], now: BTreeMap<String, String>, has_slot| {
            let (history, old) = (History::default(), BTreeSet::from([1, 2]));
            let new: BTreeSet<u64> = entries.iter().copied().collect();
            judge(
                &Snapshot {
                    history,
                    entries: &old,
                    tables: &tables("a"),
                    has_slot: true,
                },
                &Snapshot {
                    history,
                    entries: &new,
                    tables: &now,
                    has_slot,
                },
            )
        };
        let replaced = || Some(Staleness::ReplacedTables(vec!["t".to_owned()]));
        assert_eq!(verdict(&[1, 2], tables("a"), true), None);
        assert_eq!(
            verdict(&[1, 2, 3], tables("a"), true),
            Some(Staleness::NewObjects)
        );
        assert_eq!(
            verdict(&[1, 3], tables("a"), true),
            Some(Staleness::ChangedSchema)
        );
        assert_eq!(verdict(&[1, 2, 3], tables("b"), true), replaced());
        assert_eq!(verdict(&[1, 2], BTreeMap::new(), true), replaced());
        assert_eq!(verdict(&[1, 2, 3], tables("a"), false), Some(Staleness::LostSlot));
    }
}
