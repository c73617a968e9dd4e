//! The files that PostgreSQL archives, their names, and which of them a recovery reads.

use pg_ha_model::Timeline;
use pg_ha_model::group::WalEnd;

use super::Watermark;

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

impl WalFile {
    /// None for the name of any other file.
    pub fn parse(name: &str, segment_size: u64) -> Option<WalFile> {
        let timeline = Timeline(hex(name.get(..8)?)?);
        if name.get(8..)? == ".history" {
            return Some(WalFile::History(timeline));
        }
        let (high, low) = (
            u64::from(hex(name.get(8..16)?)?),
            u64::from(hex(name.get(16..24)?)?),
        );
        let per_id = segments_per_id(segment_size);
        let number = (low < per_id).then(|| high * per_id + low)?;
        Some(match name.get(24..)? {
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
        let per_id = segments_per_id(segment_size);
        let position = |number: u64| format!("{:08X}{:08X}", number / per_id, number % per_id);
        let rest = match self {
            WalFile::History(_) => ".history".to_owned(),
            WalFile::Segment { number, .. } => position(number),
            WalFile::Partial { number, .. } => format!("{}.partial", position(number)),
            WalFile::Backup { number, offset, .. } => format!("{}.{offset:08X}.backup", position(number)),
        };
        format!("{:08X}{rest}", self.timeline().0)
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

/// A server's timelines. They name one file for each segment number: the one that a recovery reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimelineHistory {
    /// The server's timeline.
    pub current: Timeline,
    /// The ends of its ancestors, oldest first.
    pub past: Vec<WalEnd>,
    /// In bytes.
    pub segment_size: u64,
}

impl TimelineHistory {
    /// The segment in which a timeline ends. Its successor has a copy of the part before the fork.
    fn fork_segment(&self, end: &WalEnd) -> u64 {
        end.lsn.0 / self.segment_size.max(1)
    }

    pub(super) fn owner(&self, number: u64) -> Timeline {
        let ancestor = self.past.iter().find(|end| number < self.fork_segment(end));
        ancestor.map_or(self.current, |end| end.timeline)
    }

    /// The file of a segment number.
    pub fn segment(&self, number: u64) -> WalFile {
        let timeline = self.owner(number);
        WalFile::Segment { timeline, number }
    }

    /// The number of a file, if it is a segment of this history.
    pub(super) fn number_of(&self, file: WalFile) -> Option<u64> {
        match file {
            WalFile::Segment { timeline, number } if self.owner(number) == timeline => Some(number),
            _ => None,
        }
    }

    /// The first segment of the current timeline.
    pub(super) fn first_own(&self) -> u64 {
        self.past.last().map_or(0, |end| self.fork_segment(end))
    }

    /// Whether a file is a segment of an earlier timeline that is not part of this history.
    pub(super) fn is_discarded(&self, file: WalFile) -> bool {
        matches!(file, WalFile::Segment { timeline, .. } if timeline < self.current)
            && self.number_of(file).is_none()
    }

    /// Whether a file is the history file of a timeline that this history skips.
    pub fn is_skipped(&self, file: WalFile) -> bool {
        matches!(file, WalFile::History(timeline)
            if timeline < self.current && self.past.iter().all(|end| end.timeline != timeline))
    }

    /// The first segment of this history that a watermark does not cover. None: it is on another branch.
    pub(super) fn locate(&self, watermark: Watermark) -> Option<u64> {
        if watermark.timeline == self.current {
            return Some(watermark.next);
        }
        let end = self.past.iter().find(|end| end.timeline == watermark.timeline)?;
        Some(watermark.next.min(self.fork_segment(end)))
    }
}
