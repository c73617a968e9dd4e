//! Rejoin policy: a server follows if its WAL is part of the group's history. Otherwise it is rewound, and re-cloned if
//! that fails. A re-clone is retried until it succeeds.

pub mod command_line;
pub mod nearby;
pub mod progress;
pub mod shared_wal;
pub mod source;

use pg_ha_model::Timeline;
use pg_ha_model::group::WalEnd;

/// A timeline history, as in PostgreSQL's history file: the end of each earlier timeline, oldest first.
pub type Timelines = Vec<WalEnd>;

/// The fork point of two histories: the earlier end of their last common timeline. Both must include their current
/// timeline, with an unlimited end.
pub fn fork(one: &[WalEnd], other: &[WalEnd]) -> Option<WalEnd> {
    let common = one
        .iter()
        .zip(other)
        .take_while(|(one, other)| one.timeline == other.timeline);
    common.last().map(|(one, other)| *one.min(other))
}

/// Whether WAL that ends at `end` is a part of the history of a server that is on timeline `current`.
pub fn is_in_history(end: WalEnd, current: Timeline, timelines: &[WalEnd]) -> bool {
    if end.timeline == current {
        // The server's known position may be older than the standby's.
        return true;
    }
    timelines
        .iter()
        .any(|past| past.timeline == end.timeline && end.lsn <= past.lsn)
}

/// How a diverged server rejoins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejoinMethod {
    /// pg_rewind, after the diverged WAL is saved.
    Rewind,
    /// A new base backup.
    Clone,
}

/// The method to try after this many failures. `comparable` is false if positions prove nothing: the timeline number
/// belongs to another epoch, or files are incomplete.
pub fn choose_method(failures: u32, comparable: bool) -> RejoinMethod {
    if comparable && failures == 0 {
        RejoinMethod::Rewind
    } else {
        RejoinMethod::Clone
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_ha_model::Lsn;

    fn end(timeline: u32, lsn: u64) -> WalEnd {
        WalEnd {
            timeline: Timeline(timeline),
            lsn: Lsn(lsn),
        }
    }

    #[test]
    fn histories_part_where_the_first_leaves_a_common_timeline() {
        let still_there = u64::MAX;
        let old = [end(1, 100), end(3, still_there)];
        assert_eq!(
            fork(&old, &[end(1, 100), end(3, 150), end(4, still_there)]),
            Some(end(3, 150))
        );
        assert_eq!(fork(&old, &[end(1, 90), end(2, still_there)]), Some(end(1, 90)));
        assert_eq!(fork(&old, &[end(2, still_there)]), None);
    }

    #[test]
    fn a_prefix_is_distinguished_from_a_branch() {
        // 1 up to 100, then 3 up to 150, then 4.
        let past = [end(1, 100), end(3, 150)];
        let part = |end| is_in_history(end, Timeline(4), &past);
        assert!(part(end(1, 100)) && part(end(3, 120)) && part(end(4, 999)));
        assert!(!part(end(1, 101)), "past the fork");
        assert!(!part(end(2, 50)), "a timeline that was given up");
        assert!(!part(end(5, 50)), "a later one");
    }

    #[test]
    fn a_failed_rewind_leads_to_a_clone() {
        assert_eq!(choose_method(0, true), RejoinMethod::Rewind);
        assert_eq!(choose_method(0, false), RejoinMethod::Clone);
        for failures in 1..9 {
            assert_eq!(choose_method(failures, true), RejoinMethod::Clone);
        }
    }
}
