//! Timeline history of a provider, used to check that its WAL contains everything that a subscriber has applied.
//!
//! A group's new primary continues from the end of its own WAL. Whatever the old primary wrote after that fork is lost,
//! and later LSNs refer to different records. A subscriber therefore stores the history of the server that it applied
//! from, and compares it with the history of the server that it connects to.

use std::fmt;
use std::str::FromStr;

use pg_ha_model::{Lsn, Timeline, wal};
use thiserror::Error;

/// The timelines of a server's WAL, the oldest first. Written as `1@0/3000000,2@0/5000028,7`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimelineHistory {
    /// Earlier timelines and their switch points.
    past: Vec<(Timeline, Lsn)>,
    current: Timeline,
}

/// The text is not a timeline history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("invalid timeline history (expected a form such as \"1@0/3000000,2\")")]
pub struct ParseTimelineHistoryError;

impl TimelineHistory {
    /// Parses a timeline history file: a timeline and its switch point on each line. A server on its first timeline has
    /// no such file.
    pub fn from_history_file(current: Timeline, text: &str) -> TimelineHistory {
        let ends = wal::parse_history(text);
        let past = ends.iter().map(|end| (end.timeline, end.lsn)).collect();
        TimelineHistory { past, current }
    }

    /// The timeline that is written now.
    pub fn current(&self) -> Timeline {
        self.current
    }

    /// The earlier timelines, each with the LSN at which it ends.
    pub fn past(&self) -> &[(Timeline, Lsn)] {
        &self.past
    }

    /// The LSN up to which both have the same WAL; None if the histories are identical.
    pub fn fork(&self, other: &TimelineHistory) -> Option<Lsn> {
        let mut ours = self.steps();
        let mut theirs = other.steps();
        loop {
            match (ours.next(), theirs.next()) {
                (Some((a, left_a)), Some((b, left_b))) if a == b => match (left_a, left_b) {
                    (Some(a), Some(b)) if a == b => {}
                    (None, None) => return None,
                    (a, b) => return a.into_iter().chain(b).min(),
                },
                // They start on different timelines, or switched to different timelines at the same LSN.
                _ => return Some(self.last_common_switch(other)),
            }
        }
    }

    /// The last switch point that both histories share.
    fn last_common_switch(&self, other: &TimelineHistory) -> Lsn {
        self.past
            .iter()
            .zip(&other.past)
            .take_while(|(a, b)| a == b)
            .last()
            .map_or(Lsn::INVALID, |(step, _)| step.1)
    }

    fn steps(&self) -> impl Iterator<Item = (Timeline, Option<Lsn>)> {
        let past = self.past.iter().map(|(timeline, end)| (*timeline, Some(*end)));
        past.chain([(self.current, None)])
    }
}

impl fmt::Display for TimelineHistory {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (timeline, end) in &self.past {
            write!(out, "{timeline}@{end},")?;
        }
        write!(out, "{}", self.current)
    }
}

impl FromStr for TimelineHistory {
    type Err = ParseTimelineHistoryError;

    fn from_str(text: &str) -> Result<TimelineHistory, ParseTimelineHistoryError> {
        let number = |text: &str| text.parse().map(Timeline).map_err(|_| ParseTimelineHistoryError);
        let (past, current) = match text.rsplit_once(',') {
            Some((past, current)) => (past.split(',').collect(), current),
            None => (Vec::new(), text),
        };
        let past = past
            .into_iter()
            .map(|step| {
                let (timeline, end) = step.split_once('@').ok_or(ParseTimelineHistoryError)?;
                Ok((
                    number(timeline)?,
                    end.parse().map_err(|_| ParseTimelineHistoryError)?,
                ))
            })
            .collect::<Result<_, _>>()?;
        let current = number(current)?;
        Ok(TimelineHistory { past, current })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn history(text: &str) -> TimelineHistory {
        text.parse().unwrap()
    }

    #[test]
    fn a_history_file_is_read() {
        let file = "1\t0/3000028\tno recovery target specified\n\n2\t0/5000000\tafter #2\n";
        assert_eq!(
            TimelineHistory::from_history_file(Timeline(7), file).to_string(),
            "1@0/3000028,2@0/5000000,7"
        );
        assert_eq!(
            TimelineHistory::from_history_file(Timeline(1), "").to_string(),
            "1"
        );
    }

    #[test]
    fn fork_point_of_two_histories() {
        for (ours, theirs, fork) in [
            ("1", "1", None),
            ("1@0/30,2", "1@0/30,2", None),
            // The provider's group has another primary since.
            ("1", "1@0/30,2", Some(0x30)),
            ("1@0/30,2", "1@0/30,2@0/50,5", Some(0x50)),
            ("1", "1@0/30,2@0/50,5", Some(0x30)),
            // An old primary that does not know it yet.
            ("1@0/30,2", "1", Some(0x30)),
            // An abandoned timeline: the next primary forked from the one before it.
            ("1@0/30,2", "1@0/20,3", Some(0x20)),
            ("1@0/30,2", "1@0/40,3", Some(0x30)),
            ("1@0/30,2", "1@0/30,3", Some(0x30)),
            ("1@0/30,2@0/50,3", "1@0/30,4", Some(0x30)),
            // Nothing in common.
            ("1", "2", Some(0)),
            ("1@0/30,2", "4@0/30,2", Some(0)),
        ] {
            let (ours, theirs) = (history(ours), history(theirs));
            assert_eq!(ours.fork(&theirs), fork.map(Lsn), "{ours} and {theirs}");
            assert_eq!(theirs.fork(&ours), fork.map(Lsn), "{theirs} and {ours}");
        }
    }

    #[test]
    fn other_texts_are_refused() {
        for text in [
            "",
            "x",
            "1@0/30",
            "1@0/30,",
            "1,2",
            "1@x,2",
            "@0/1,2",
            "1@0/30,2,",
        ] {
            assert_eq!(
                text.parse::<TimelineHistory>(),
                Err(ParseTimelineHistoryError),
                "{text}"
            );
        }
    }

    fn any_history() -> impl Strategy<Value = TimelineHistory> {
        let step = (1..4u32, 1..5u64).prop_map(|(timeline, end)| (Timeline(timeline), Lsn(end)));
        (prop::collection::vec(step, 0..4), 1..4u32).prop_map(|(past, current)| TimelineHistory {
            past,
            current: Timeline(current),
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn text_form_round_trips(history in any_history()) {
            prop_assert_eq!(history.to_string().parse(), Ok(history));
        }

        #[test]
        fn child_timeline_forks_at_its_switch_point(history in any_history(), end in 10..20u64) {
            let mut next = history.clone();
            next.past.push((history.current, Lsn(end)));
            next.current = Timeline(9);
            prop_assert_eq!(history.fork(&next), Some(Lsn(end)));
            prop_assert_eq!(next.fork(&history), Some(Lsn(end)));
            prop_assert_eq!(next.fork(&next.clone()), None);
        }

        #[test]
        fn parsing_never_panics(text: String) {
            let _ = text.parse::<TimelineHistory>();
            let _ = TimelineHistory::from_history_file(Timeline(1), &text);
        }
    }
}
