//! WAL segments and timeline histories as backups store them, in plain numbers. [`pg_ha_model::wal`] parses them.

use pg_ha_model::Timeline;
use pg_ha_model::wal::{self, SegmentName};
use serde::{Deserialize, Serialize};

/// A WAL segment of one timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    pub timeline: u32,
    /// Its position divided by the segment size.
    pub number: u64,
}

/// Whether a file name is that of a complete segment.
#[must_use]
pub fn is_segment_name(name: &str) -> bool {
    SegmentName::parse(name).is_some()
}

/// The timeline in the name of a WAL file.
#[must_use]
pub fn timeline_of(name: &str) -> Option<u32> {
    wal::timeline_of(name).map(|timeline| timeline.0)
}

/// The name of a timeline's history file.
#[must_use]
pub fn history_name(timeline: u32) -> String {
    wal::history_name(Timeline(timeline))
}

impl Segment {
    /// None for the name of any other file.
    #[must_use]
    pub fn parse(name: &str, segment_size: u64) -> Option<Segment> {
        SegmentName::parse(name).map(|name| Segment {
            timeline: name.timeline.0,
            number: name.number(segment_size),
        })
    }

    /// Its name in `pg_wal`.
    #[must_use]
    pub fn name(self, segment_size: u64) -> String {
        SegmentName::new(Timeline(self.timeline), self.number, segment_size).to_string()
    }
}

/// A timeline and its ancestors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub timeline: u32,
    /// Each ancestor and the position at which it ends, oldest first.
    pub past: Vec<(u32, u64)>,
}

impl History {
    /// A step of this many timelines leaves the history before it behind.
    pub const SKIPPED: u32 = 16;

    /// Reads a history file. That of a timeline which was reserved but never used names no ancestors.
    #[must_use]
    pub fn parse(timeline: u32, text: &str) -> History {
        let ends = wal::parse_history(text);
        let past = ends.iter().map(|end| (end.timeline.0, end.lsn.0)).collect();
        History { timeline, past }
    }

    /// Whether the WAL of `timeline` up to `lsn` is part of this history.
    #[must_use]
    pub fn contains(&self, timeline: u32, lsn: u64) -> bool {
        timeline == self.timeline
            || self
                .past
                .iter()
                .any(|&(past, end)| past == timeline && lsn <= end)
    }

    /// Whether `later` is the history of a forced promotion that has left this one behind. Such a promotion skips
    /// timelines, while a failover takes the next one.
    #[must_use]
    pub fn is_superseded_by(&self, later: &History) -> bool {
        let timelines = || {
            later
                .past
                .iter()
                .map(|(timeline, _)| *timeline)
                .chain([later.timeline])
        };
        let mut steps = timelines().zip(timelines().skip(1));
        steps.any(|(from, to)| to > self.timeline && to.saturating_sub(from) >= History::SKIPPED)
    }

    /// The file that a recovery reads for a segment number. A new timeline has a copy of the segment in which it begins.
    #[must_use]
    pub fn segment(&self, number: u64, segment_size: u64) -> Segment {
        let ancestor = self
            .past
            .iter()
            .find(|(_, end)| number < end / segment_size.max(1));
        let timeline = ancestor.map_or(self.timeline, |(timeline, _)| *timeline);
        Segment { timeline, number }
    }

    /// Whether a recovery reads this file.
    #[must_use]
    pub fn reads(&self, segment: Segment, segment_size: u64) -> bool {
        self.segment(segment.number, segment_size) == segment
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_forced_promotion_supersedes_a_history() {
        let (first, failed_over) = (History::parse(1, ""), History::parse(2, "1 0/200"));
        let (forced, next) = (
            History::parse(65, "1 0/100"),
            History::parse(66, "1 0/100\n65 0/300"),
        );
        assert!(first.is_superseded_by(&forced) && failed_over.is_superseded_by(&next));
        assert!(!first.is_superseded_by(&failed_over) && !forced.is_superseded_by(&next));
        assert!(!first.is_superseded_by(&History::parse(40, "# reserved by pg_ha, never used\n")));
    }

    #[test]
    fn a_history_names_one_file_per_segment() {
        let size = 16 << 20;
        let history = History::parse(5, "1\t0/3000100\tno target\n\n3\t1/2000000\tno target\n");
        let name = |number| history.segment(number, size).name(size);
        assert_eq!(name(2), "000000010000000000000002");
        assert_eq!(name(3), "000000030000000000000003");
        assert_eq!(name(258), "000000050000000100000002");
        assert_eq!(Segment::parse(&name(258), size), Some(history.segment(258, size)));
        assert_eq!(Segment::parse("000000050000000100000002.partial", size), None);
        assert!(
            history.contains(1, 0x300_0100) && !history.contains(1, 0x300_0108) && !history.contains(2, 0)
        );
        assert_eq!(History::parse(2, "# reserved by pg_ha, never used\n").past, []);
    }
}
