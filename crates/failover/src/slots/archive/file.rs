//! A server's timeline history, which decides the archived files that a recovery reads.

use pg_ha_model::Timeline;
use pg_ha_model::group::WalEnd;
use pg_ha_model::wal::WalFile;

use super::Watermark;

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

    pub(crate) fn owner(&self, number: u64) -> Timeline {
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

    /// The segment of the previous timeline, if that began and ended in one.
    pub fn only_segment_of_parent(&self) -> Option<WalFile> {
        let [.., grandparent, parent] = self.past.as_slice() else {
            return None;
        };
        let number = self.fork_segment(parent);
        (number == self.fork_segment(grandparent)).then_some(WalFile::Segment {
            timeline: parent.timeline,
            number,
        })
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
