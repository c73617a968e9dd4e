//! Shared WAL: the segments that a rewind need not copy.
//!
//! pg_rewind copies every file of its source's `pg_wal`. Two kinds are of no use: the segments before the fork that the
//! target has too, and those that the source has recycled or preallocated for later.

use std::fmt;

use pg_ha_model::Timeline;
use pg_ha_model::group::WalEnd;
use pg_ha_model::wal::SegmentName;

use crate::diverged_wal::Segment;

/// Consecutive segments of one timeline that the target of a rewind has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnSegments {
    timeline: Timeline,
    /// The number of the first, and the number after the last.
    first: u64,
    end: u64,
}

impl OwnSegments {
    /// The newest run of segments of `timeline` that has no gap.
    pub fn newest(found: &[Segment], timeline: Timeline) -> OwnSegments {
        let own = found.iter().filter(|segment| segment.timeline == timeline);
        let numbers: Vec<u64> = own.map(|segment| segment.start.0 / segment.size).collect();
        let end = numbers.iter().max().map_or(0, |last| last + 1);
        let first = (0..end)
            .rev()
            .take_while(|number| numbers.contains(number))
            .last();
        OwnSegments {
            timeline,
            first: first.unwrap_or(end),
            end,
        }
    }

    /// Reads what `Display` writes.
    pub fn parse(text: &str) -> Option<OwnSegments> {
        let (timeline, numbers) = text.split_once(':')?;
        let (first, end) = numbers.split_once('-')?;
        Some(OwnSegments {
            timeline: Timeline(timeline.parse().ok()?),
            first: first.parse().ok()?,
            end: end.parse().ok()?,
        })
    }

    /// Whether this segment is one of them, and is the same in a history that leaves a timeline at `fork`.
    pub fn shares(self, name: SegmentName, fork: WalEnd, segment_size: u64) -> bool {
        let number = name.number(segment_size);
        name.timeline == self.timeline
            && fork.timeline == self.timeline
            && (self.first..self.end).contains(&number)
            && number < fork.lsn.0 / segment_size
    }

    /// Whether the target needs this file of the source's `pg_wal`. The source's earlier timelines have ended at `past`,
    /// and its WAL ends at `end`.
    pub fn needs(self, file: &str, past: &[WalEnd], end: WalEnd, segment_size: u64) -> bool {
        SegmentName::parse(file).is_none_or(|name| {
            let is_unused = name.number(segment_size) > end.lsn.0 / segment_size;
            !is_unused && !past.iter().any(|fork| self.shares(name, *fork, segment_size))
        })
    }
}

impl fmt::Display for OwnSegments {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}-{}", self.timeline.0, self.first, self.end)
    }
}

#[cfg(test)]
mod tests {
    use pg_ha_model::Lsn;

    use super::*;

    const SIZE: u64 = 16 << 20;

    fn own(timeline: u32, segments: &[(u32, u64)]) -> OwnSegments {
        let segment = |&(timeline, number): &(u32, u64)| Segment {
            start: Lsn(number * SIZE),
            timeline: Timeline(timeline),
            size: SIZE,
        };
        OwnSegments::newest(&Vec::from_iter(segments.iter().map(segment)), Timeline(timeline))
    }

    fn within(timeline: u32, segment: u64) -> WalEnd {
        WalEnd {
            timeline: Timeline(timeline),
            lsn: Lsn(segment * SIZE + 100),
        }
    }

    #[test]
    fn only_the_segments_after_the_last_gap_count() {
        let found = own(2, &[(2, 7), (2, 3), (1, 4), (2, 5), (2, 6), (3, 8)]);
        assert_eq!(found.to_string(), "2:5-8");
        assert_eq!(OwnSegments::parse("2:5-8"), Some(found));
        assert_eq!(own(2, &[(1, 4)]).to_string(), "2:0-0");
        for bad in ["", "2", "2:5", "x:5-8", "2:5-"] {
            assert_eq!(OwnSegments::parse(bad), None);
        }
    }

    #[test]
    fn a_target_needs_what_it_lacks_and_everything_from_the_fork_to_the_end() {
        let target = own(2, &[(2, 5), (2, 6), (2, 7), (2, 8)]);
        let needs = |past: &[WalEnd], timeline, number| {
            let name = SegmentName::new(Timeline(timeline), number, SIZE).to_string();
            target.needs(&name, past, within(3, 9), SIZE)
        };
        let past = [within(1, 2), within(2, 7)];
        let needed = |timeline| Vec::from_iter((3..12).filter(|number| needs(&past, timeline, *number)));
        assert_eq!(needed(2), [3, 4, 7, 8, 9]);
        assert_eq!(needed(3), [3, 4, 5, 6, 7, 8, 9]);
        assert!(
            needs(&[within(1, 7)], 2, 5),
            "the target's timeline was abandoned"
        );
        for other in [
            "00000003.history",
            "000000020000000000000006.partial",
            "archive_status",
        ] {
            assert!(target.needs(other, &past, within(3, 9), SIZE));
        }
    }
}
