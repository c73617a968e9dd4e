//! Restore points of the whole cluster: when one counts, and when a new one would add nothing.

use std::collections::BTreeMap;

use pg_ha_model::Millis;
use serde::{Deserialize, Serialize};

/// A point that is not archived after this time never will be.
const MAX_PENDING: Millis = Millis(86_400_000);

/// What one group's backups can restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Archive {
    /// The last WAL segment before the first that is not archived.
    pub archived_through: Option<String>,
    /// The end of the oldest good backup, in milliseconds since 1970.
    pub recoverable_from: Option<i64>,
}

/// Whether a point can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Not yet, or it is not known.
    Pending,
    /// In all groups.
    Archived,
    /// Not any more.
    Lost,
}

/// The state of a point made at `created_at`, whose records are in these WAL `segments`. Both maps are by group uid. A
/// group without an entry in `archives` has left the cluster, so a point counts only if it `was_archived` before.
pub fn state(
    created_at: i64,
    was_archived: bool,
    segments: &BTreeMap<String, String>,
    archives: &BTreeMap<String, Archive>,
    now: i64,
) -> State {
    // A failover changes the first eight digits, the timeline.
    let number = |segment: &str| segment.get(8..).map(str::to_owned);
    let mut is_archived = true;
    for (uid, segment) in segments {
        let archive = match archives.get(uid) {
            Some(archive) => archive,
            None if was_archived => continue,
            None => return State::Lost,
        };
        if archive.recoverable_from.is_some_and(|from| from > created_at) {
            return State::Lost;
        }
        is_archived &= archive.recoverable_from.is_some()
            && archive.archived_through.as_deref().and_then(number) >= number(segment);
    }
    match is_archived {
        true => State::Archived,
        false if now.saturating_sub(created_at) > MAX_PENDING.0.cast_signed() => State::Lost,
        false => State::Pending,
    }
}

/// The advice for a copy that stopped at the label `point`, while its coordinator stopped at `wanted`.
pub fn mismatch_hint(point: &str, wanted: &str) -> String {
    let again = format!("Restore this group again, with --target-name {wanted}.");
    if point < wanted {
        format!("{again} Only if its archive ends before that, restore all groups to {point}.")
    } else {
        again
    }
}

/// Each group's next transaction id after the last point, by group uid. `None`: a transaction was under way.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NextXids(pub BTreeMap<String, Option<u64>>);

impl NextXids {
    /// Whether no group has written since, given their next ids now.
    pub fn is_unchanged(&self, now: &NextXids) -> bool {
        self == now && self.0.values().all(Option::is_some)
    }

    /// Leaves a transaction of pg_ha's own out of account.
    pub fn skip(&mut self, uid: &str, xid: u64) {
        if let Some(next) = self.0.get_mut(uid).filter(|next| **next == Some(xid)) {
            *next = xid.checked_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state_with(second: (Option<&str>, Option<i64>), now: i64) -> State {
        let archive = |(through, from): (Option<&str>, Option<i64>)| Archive {
            archived_through: through.map(str::to_owned),
            recoverable_from: from,
        };
        let segments = ["a", "b", "gone"].map(|uid| (uid.to_owned(), "000000020000000000000005".to_owned()));
        let archives = [
            (
                "a".to_owned(),
                archive((Some("000000020000000000000005"), Some(10))),
            ),
            ("b".to_owned(), archive(second)),
        ];
        state(100, true, &segments.into(), &archives.into(), now)
    }

    #[test]
    fn a_point_counts_once_every_group_can_restore_it() {
        let (before, after) = (Some("000000030000000000000004"), Some("000000030000000000000006"));
        assert_eq!(state_with((after, Some(100)), 200), State::Archived);
        assert_eq!(state_with((before, Some(10)), 200), State::Pending);
        assert_eq!(state_with((None, Some(10)), 200), State::Pending);
        assert_eq!(state_with((after, None), 200), State::Pending);
        assert_eq!(state_with((after, Some(101)), 200), State::Lost);
        assert_eq!(
            state_with((before, Some(10)), 101 + MAX_PENDING.0.cast_signed()),
            State::Lost
        );
    }

    #[test]
    fn a_point_is_lost_with_a_group_that_had_not_archived_it() {
        let segments = [("gone".to_owned(), "000000020000000000000005".to_owned())].into();
        assert_eq!(state(100, false, &segments, &BTreeMap::new(), 200), State::Lost);
        assert_eq!(
            state(100, true, &segments, &BTreeMap::new(), 200),
            State::Archived
        );
    }

    #[test]
    fn a_copy_at_another_point_is_restored_again_before_all_others_are() {
        assert_eq!(
            mismatch_hint("b", "a"),
            "Restore this group again, with --target-name a."
        );
        let hint = mismatch_hint("a", "b");
        assert!(
            hint.contains("--target-name b.") && hint.ends_with("all groups to a."),
            "{hint}"
        );
    }

    #[test]
    fn only_own_transactions_leave_a_cluster_unchanged() {
        let ids = |next: Option<u64>| NextXids([("a".to_owned(), next)].into());
        let mut last = ids(Some(7));
        last.skip("a", 7);
        assert!(last.is_unchanged(&ids(Some(8))));
        last.skip("a", 9);
        assert!(!last.is_unchanged(&ids(Some(10))));
        assert!(!ids(None).is_unchanged(&ids(None)));
    }
}
