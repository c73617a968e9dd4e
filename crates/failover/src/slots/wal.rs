//! The WAL of a slot's copy: whether a member has it, has room for it, and what it fetches next.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use pg_ha_model::group::WalEnd;
use pg_ha_model::wal::SegmentName;
use pg_ha_model::{Lsn, Timeline};

use super::archive::TimelineHistory;
use crate::wal_space::Space;

/// The most segments that are fetched over one connection. The source's shutdown may have to wait for them.
const MAX_RUN: usize = 8;

/// The segments that a server has, up to the one that it replays or writes.
#[derive(Debug, Clone)]
pub struct LocalWal {
    history: TimelineHistory,
    end: Lsn,
    present: BTreeSet<(Timeline, u64)>,
    /// From this segment on, none is missing.
    complete_from: u64,
}

impl LocalWal {
    /// `past` are the ends of the timelines before that of `end`, oldest first.
    pub fn new(files: &[SegmentName], end: WalEnd, past: Vec<WalEnd>, segment_size: u64) -> LocalWal {
        let present = files
            .iter()
            .map(|name| (name.timeline, name.number(segment_size)));
        let mut wal = LocalWal {
            history: TimelineHistory {
                current: end.timeline,
                past,
                segment_size,
            },
            end: end.lsn,
            present: present.collect(),
            complete_from: end.lsn.0 / segment_size,
        };
        while wal.complete_from > 0 && wal.has(wal.complete_from - 1) {
            wal.complete_from -= 1;
        }
        wal
    }

    /// Decoding reads the same file of a segment as recovery does.
    fn has(&self, segment: u64) -> bool {
        self.present.contains(&(self.history.owner(segment), segment))
    }

    /// The segments that decoding from `restart` would not find, newest first.
    fn missing(&self, restart: Lsn) -> impl Iterator<Item = u64> {
        let needed = restart.0 / self.history.segment_size..self.complete_from;
        needed.rev().filter(|segment| !self.has(*segment))
    }

    /// How much WAL a slot at `restart` lacks.
    pub fn missing_bytes(&self, restart: Lsn) -> u64 {
        self.missing(restart).count() as u64 * self.history.segment_size
    }

    /// How much WAL a slot at `restart` needs.
    pub fn needed_bytes(&self, restart: Lsn) -> u64 {
        self.end.bytes_since(restart)
    }

    /// The segments to fetch next for a slot at `restart`. The newest come first, since younger slots need them too.
    pub fn next_run(&self, restart: Lsn) -> Option<SegmentRun> {
        let last = self.missing(restart).next()?;
        let timeline = self.history.owner(last);
        let adjacent = self.missing(restart).zip((0..=last).rev()).take(MAX_RUN);
        let run = adjacent
            .take_while(|(segment, next)| segment == next && self.history.owner(*segment) == timeline);
        let (first, _) = run.last()?;
        Some(SegmentRun {
            timeline,
            numbers: first..last + 1,
        })
    }
}

/// Consecutive segments of one timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentRun {
    /// The timeline in their names.
    pub timeline: Timeline,
    /// Their numbers.
    pub numbers: Range<u64>,
}

impl SegmentRun {
    /// Reads what `Display` writes.
    pub fn parse(text: &str) -> Option<SegmentRun> {
        let (timeline, numbers) = text.split_once(':')?;
        let (first, end) = numbers.split_once('-')?;
        Some(SegmentRun {
            timeline: Timeline(timeline.parse().ok()?),
            numbers: first.parse().ok()?..end.parse().ok()?,
        })
    }
}

impl fmt::Display for SegmentRun {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{}:{}-{}",
            self.timeline.0, self.numbers.start, self.numbers.end
        )
    }
}

/// What keeps a member from retaining a slot's WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WalLimit {
    /// Too little of the disk would stay free.
    Disk,
    /// `max_slot_wal_keep_size`.
    KeepSize,
}

/// A member's room for the WAL of slots.
#[derive(Debug, Clone, Copy)]
pub struct WalRoom {
    /// The disk of `pg_wal`.
    pub space: Space,
    /// The bytes that are to stay free.
    pub reserve: u64,
    /// The most bytes that a slot may retain.
    pub keep_size: Option<u64>,
}

impl WalRoom {
    /// Why there is no room for a slot that needs `needed` bytes, of which `missing` are still to be fetched. Half as
    /// much again must stay free as the [disk guard](crate::wal_space) wants, or it would give the copy up at once.
    pub fn limit(&self, needed: u64, missing: u64) -> Option<WalLimit> {
        if self.keep_size.is_some_and(|size| needed > size) {
            return Some(WalLimit::KeepSize);
        }
        let reserve = self.reserve.min(self.space.total / 4).min(needed);
        (self.space.free < missing.saturating_add(reserve + reserve / 2)).then_some(WalLimit::Disk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal_space::{DiskGuard, Relief, SlotHold, WalExtent};

    const SIZE: u64 = 16 << 20;

    fn within(timeline: u32, segment: u64) -> WalEnd {
        WalEnd {
            timeline: Timeline(timeline),
            lsn: Lsn(segment * SIZE + 100),
        }
    }

    fn wal(files: &[(u32, u64)], end: WalEnd, past: &[WalEnd]) -> LocalWal {
        let name = |(timeline, number): &(u32, u64)| SegmentName::new(Timeline(*timeline), *number, SIZE);
        LocalWal::new(&Vec::from_iter(files.iter().map(name)), end, past.to_vec(), SIZE)
    }

    fn next_run(wal: &LocalWal, segment: u64) -> Option<String> {
        Some(wal.next_run(within(0, segment).lsn)?.to_string())
    }

    #[test]
    fn a_slot_needs_every_segment_from_the_right_timeline() {
        let past = [within(1, 5)];
        let complete = wal(&[(1, 3), (1, 4), (2, 5), (2, 6)], within(2, 7), &past);
        assert_eq!(complete.missing_bytes(within(1, 3).lsn), 0);
        assert_eq!(complete.missing_bytes(within(1, 1).lsn), 2 * SIZE);
        assert_eq!(
            complete.missing_bytes(within(2, 9).lsn),
            0,
            "it is not replayed yet"
        );
        let abandoned = wal(&[(1, 3), (1, 4), (1, 5), (2, 6)], within(2, 7), &past);
        assert_eq!(next_run(&abandoned, 3).as_deref(), Some("2:5-6"));
        let at_boundary = WalEnd {
            timeline: Timeline(1),
            lsn: Lsn(5 * SIZE),
        };
        assert_eq!(
            next_run(&wal(&[(1, 4), (2, 5)], within(2, 6), &[at_boundary]), 4),
            None
        );
    }

    #[test]
    fn a_run_ends_at_a_present_segment_a_timeline_or_its_limit() {
        let past = [within(1, 20)];
        let run = |files: &[(u32, u64)], end| next_run(&wal(files, end, &past), 1);
        assert_eq!(run(&[(2, 22)], within(2, 25)).as_deref(), Some("2:23-25"));
        assert_eq!(run(&[], within(2, 22)).as_deref(), Some("2:20-22"));
        assert_eq!(run(&[], within(2, 20)).as_deref(), Some("1:12-20"));
        assert_eq!(SegmentRun::parse("1:12-20").unwrap().to_string(), "1:12-20");
        assert_eq!(SegmentRun::parse("1:12"), None);
    }

    #[test]
    fn what_fits_is_not_given_up_by_the_disk_guard() {
        let reserve = 100 * SIZE;
        let room = |free, keep_size| WalRoom {
            space: Space {
                free,
                total: 10_000 * SIZE,
            },
            reserve,
            keep_size,
        };
        for (free, needed) in [(20, 8), (19, 8), (650, 500), (649, 500)] {
            let fits = room(free * SIZE, None)
                .limit(needed * SIZE, needed * SIZE)
                .is_none();
            assert_eq!(fits, free % 10 == 0);
            let end = Lsn(needed * SIZE);
            let extent = WalExtent {
                oldest: Lsn(0),
                redo: end,
                needed: end,
            };
            let slot = SlotHold {
                restart: Lsn(0),
                advances: false,
            };
            let guard = DiskGuard::new(reserve, room((free - needed) * SIZE, None).space, SIZE);
            assert_ne!(guard.relief(extent, &[slot]), Some(Relief::GiveUp(0)));
        }
        let limited = room(1000 * SIZE, Some(3 * SIZE));
        assert_eq!(limited.limit(3 * SIZE, SIZE), None);
        assert_eq!(limited.limit(4 * SIZE, SIZE), Some(WalLimit::KeepSize));
    }
}
