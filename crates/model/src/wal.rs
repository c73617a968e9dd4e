//! WAL file names and timeline history files, as PostgreSQL writes them.

use std::fmt;

use crate::Timeline;
use crate::group::WalEnd;

fn hex(digits: &str) -> Option<u32> {
    let valid = digits.len() == 8
        && digits
            .bytes()
            .all(|digit| matches!(digit, b'0'..=b'9' | b'A'..=b'F'));
    u32::from_str_radix(digits, 16).ok().filter(|_| valid)
}

fn segments_per_id(segment_size: u64) -> u64 {
    ((1 << 32) / segment_size.max(1)).max(1)
}

/// The timeline with which the name of any WAL file begins.
pub fn timeline_of(name: &str) -> Option<Timeline> {
    hex(name.get(..8)?).map(Timeline)
}

/// The name of a timeline's history file.
pub fn history_name(timeline: Timeline) -> String {
    format!("{:08X}.history", timeline.0)
}

/// The timeline of a history file. None for the name of any other file.
pub fn parse_history_name(name: &str) -> Option<Timeline> {
    hex(name.strip_suffix(".history")?).map(Timeline)
}

/// Parses a timeline history file: the end of each earlier timeline, oldest first. Other lines are skipped.
pub fn parse_history(text: &str) -> Vec<WalEnd> {
    text.lines()
        .filter_map(|line| {
            let line = line.split('#').next()?;
            let mut words = line.split_whitespace();
            Some(WalEnd {
                timeline: Timeline(words.next()?.parse().ok()?),
                lsn: words.next()?.parse().ok()?,
            })
        })
        .collect()
}

/// The history file of a timeline that was skipped. PostgreSQL finds the newest timeline by counting up.
pub const RESERVED_HISTORY: &str = "# reserved by pg_ha, never used\n";

/// The name of a complete segment. The position that it stands for depends on the segment size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentName {
    pub timeline: Timeline,
    /// The upper 32 bits of its position.
    high: u64,
    /// Its number among the segments that share those bits.
    low: u64,
}

impl SegmentName {
    /// The name of the segment that begins at `number * segment_size`.
    pub fn new(timeline: Timeline, number: u64, segment_size: u64) -> SegmentName {
        let per_id = segments_per_id(segment_size);
        SegmentName {
            timeline,
            high: number / per_id,
            low: number % per_id,
        }
    }

    /// Parses a file name. None for that of any other file.
    pub fn parse(name: &str) -> Option<SegmentName> {
        Some(SegmentName {
            timeline: timeline_of(name)?,
            high: hex(name.get(8..16)?)?.into(),
            low: hex(name.get(16..)?)?.into(),
        })
    }

    /// Its position divided by the segment size.
    pub fn number(self, segment_size: u64) -> u64 {
        self.high * segments_per_id(segment_size) + self.low
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:08X}{:08X}{:08X}", self.timeline.0, self.high, self.low)
    }
}

/// A file in `pg_wal` that the archiver handles. History files sort first, as they do for the archiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WalFile {
    /// A timeline history file.
    History(Timeline),
    /// A WAL segment.
    Segment {
        /// Its timeline.
        timeline: Timeline,
        /// Its position divided by the segment size.
        number: u64,
    },
    /// The last, incomplete segment of a timeline. Recovery does not read it.
    Partial {
        /// Its timeline.
        timeline: Timeline,
        /// Its position divided by the segment size.
        number: u64,
    },
    /// A backup history file. Recovery does not read it.
    Backup {
        /// The timeline on which the backup started.
        timeline: Timeline,
        /// The segment in which it started.
        number: u64,
        /// The position within that segment.
        offset: u32,
    },
}

impl WalFile {
    /// Parses a file name. None for that of any other file.
    pub fn parse(name: &str, segment_size: u64) -> Option<WalFile> {
        if let Some(timeline) = parse_history_name(name) {
            return Some(WalFile::History(timeline));
        }
        let (segment, suffix) = name.split_at_checked(24)?;
        let segment = SegmentName::parse(segment).filter(|name| name.low < segments_per_id(segment_size))?;
        let (timeline, number) = (segment.timeline, segment.number(segment_size));
        Some(match suffix {
            "" => WalFile::Segment { timeline, number },
            ".partial" => WalFile::Partial { timeline, number },
            rest => WalFile::Backup {
                timeline,
                number,
                offset: hex(rest.strip_prefix('.')?.strip_suffix(".backup")?)?,
            },
        })
    }

    /// Its name in `pg_wal` and in the archive.
    pub fn name(self, segment_size: u64) -> String {
        let segment = |number| SegmentName::new(self.timeline(), number, segment_size);
        match self {
            WalFile::History(timeline) => history_name(timeline),
            WalFile::Segment { number, .. } => segment(number).to_string(),
            WalFile::Partial { number, .. } => format!("{}.partial", segment(number)),
            WalFile::Backup { number, offset, .. } => format!("{}.{offset:08X}.backup", segment(number)),
        }
    }

    /// The timeline in its name.
    pub fn timeline(self) -> Timeline {
        match self {
            WalFile::History(timeline)
            | WalFile::Segment { timeline, .. }
            | WalFile::Partial { timeline, .. }
            | WalFile::Backup { timeline, .. } => timeline,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Lsn;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    #[test]
    fn names_are_those_of_postgresql() {
        let (timeline, number) = (Timeline(10), 258);
        for (name, file) in [
            ("0000000A.history", WalFile::History(timeline)),
            ("0000000A0000000100000002", WalFile::Segment { timeline, number }),
            (
                "0000000A0000000100000002.partial",
                WalFile::Partial { timeline, number },
            ),
            (
                "0000000A0000000100000002.00000028.backup",
                WalFile::Backup {
                    timeline,
                    number,
                    offset: 40,
                },
            ),
        ] {
            assert_eq!(WalFile::parse(name, 16 << 20), Some(file));
        }
        for name in [
            "",
            "A.history",
            "0000000a.history",
            "0000000A0000000100000100",
            "archive_status",
        ] {
            assert_eq!(WalFile::parse(name, 16 << 20), None, "{name}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            failure_persistence: None,
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn every_file_is_found_by_its_name(timeline: u32, lsn: u64, offset: u32, bits in 20_u32..=30) {
            let (timeline, number, size) = (Timeline(timeline), lsn >> bits, 1 << bits);
            for file in [
                WalFile::History(timeline),
                WalFile::Segment { timeline, number },
                WalFile::Partial { timeline, number },
                WalFile::Backup { timeline, number, offset },
            ] {
                let (name, is_segment) = (file.name(size), matches!(file, WalFile::Segment { .. }));
                prop_assert_eq!(WalFile::parse(&name, size), Some(file));
                prop_assert_eq!(timeline_of(&name), Some(timeline));
                prop_assert_eq!(SegmentName::parse(&name).is_some(), is_segment);
            }
        }

        #[test]
        fn a_name_that_parses_is_written_the_same(
            name in "[0-9A-Fa+é]{8}(0{6}[0-9A-F]{2}0{5}[01][0-9A-F]{2})?(|\\.history|\\.partial|\\.[0-9A-F]{8}\\.backup|\\.x)",
            bits in 20_u32..=30,
        ) {
            if let Some(file) = WalFile::parse(&name, 1 << bits) {
                prop_assert_eq!(file.name(1 << bits), name);
            }
        }

        #[test]
        fn histories_are_read_with_comments_and_blank_lines(ends: Vec<(u32, u64)>, reason in "[ -~é]{0,20}") {
            let end = |(timeline, lsn)| WalEnd { timeline: Timeline(timeline), lsn: Lsn(lsn) };
            let ends: Vec<WalEnd> = ends.into_iter().map(end).collect();
            let lines = |end: &WalEnd| format!("{}\t{}\t{reason}\n\n# 9\t0/1\n", end.timeline, end.lsn);
            prop_assert_eq!(parse_history(&ends.iter().map(lines).collect::<String>()), ends);
        }
    }
}
