//! The disk guard: gives up a replication slot before its WAL fills the disk, and says how far off that is.
//!
//! A slot goes only if the free space is below the reserve *and* below what the slot retains. So a disk that is full of
//! other things costs no slot that would free little.

use std::collections::VecDeque;

use pg_ha_model::{Lsn, Millis};

/// The size of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// What the server's user can still write.
    pub free: u64,
    /// All of it.
    pub total: u64,
}

/// A slot that retains WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotHold {
    /// The oldest WAL that it needs.
    pub restart: Lsn,
    /// It may be about to advance, as after a checkpoint, so it is given up later.
    pub advances: bool,
}

/// The WAL of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalExtent {
    /// The start of the oldest segment on disk.
    pub oldest: Lsn,
    /// The redo position of the last checkpoint.
    pub redo: Lsn,
    /// From here on it stays after any checkpoint and without any slot, for example for the archiver. At most its end.
    pub needed: Lsn,
}

/// What makes room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relief {
    /// Invalidate the slot with this index.
    GiveUp(usize),
    /// Only a checkpoint removes WAL, and it shows which slots do not advance.
    Checkpoint,
}

/// The rule for one disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskGuard {
    free: u64,
    reserve: u64,
    segment: u64,
}

impl DiskGuard {
    /// Keeps `reserve` bytes free, but no more than a quarter of the disk.
    pub fn new(reserve: u64, space: Space, segment: u64) -> DiskGuard {
        DiskGuard {
            free: space.free,
            reserve: reserve.min(space.total / 4),
            segment,
        }
    }

    /// Whether [`DiskGuard::relief`] can have anything to do.
    pub fn is_low(&self) -> bool {
        self.free < self.reserve
    }

    /// The next step towards more free space, if one is due.
    pub fn relief(&self, wal: WalExtent, slots: &[SlotHold]) -> Option<Relief> {
        let kept = wal.redo.min(wal.needed);
        let oldest = slots.iter().enumerate().min_by_key(|(_, slot)| slot.restart);
        // The next checkpoint removes what an earlier slot has let go of.
        let retained_from = oldest.map_or(kept, |(_, slot)| slot.restart.min(kept));
        let released = retained_from.bytes_since(wal.oldest) / self.segment * self.segment;
        if let Some((index, slot)) = oldest
            && self.threatens(
                self.free.saturating_add(released),
                kept.bytes_since(slot.restart),
                slot.advances,
            )
        {
            return Some(Relief::GiveUp(index));
        }
        // Frequent checkpoints would only add full-page images.
        let is_worthwhile = released + wal.needed.bytes_since(wal.redo) >= self.free / 4;
        (is_worthwhile && self.threatens(self.free, wal.needed.bytes_since(wal.oldest), false))
            .then_some(Relief::Checkpoint)
    }

    /// How much more WAL can be written before a slot that retains `held` bytes is given up. None: the disk is full first.
    pub fn bytes_left(&self, held: u64, advances: bool) -> Option<u64> {
        let (divisor, least) = self.threshold(advances);
        let below_reserve = self.free.saturating_sub(self.reserve / divisor);
        let below_held = self.free.saturating_mul(divisor).saturating_sub(held) / (divisor + 1);
        let left = below_reserve.max(below_held).max(least.saturating_sub(held));
        (left < self.free).then_some(left)
    }

    fn threatens(&self, free: u64, held: u64, advances: bool) -> bool {
        let (divisor, least) = self.threshold(advances);
        held >= least && free < self.reserve.min(held) / divisor
    }

    /// By how much the threshold is divided, and the least WAL for which a slot is given up.
    fn threshold(&self, advances: bool) -> (u64, u64) {
        let least = 2 * self.segment;
        if advances {
            (2, least.max(self.reserve / 4))
        } else {
            (1, least)
        }
    }
}

/// A busy server writes this much between a few looks at the disk.
const LEAST_RESERVE: u64 = 64 << 20;

/// The state of the file that keeps room for a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReserveFile {
    /// It was never made.
    Absent,
    /// A start has needed its room.
    Released,
    /// It has its size.
    Whole,
}

/// The rule for a primary whose archiver fails. It refuses writes before the disk is full, and keeps a file whose room
/// lets it start if one statement fills the disk all the same.
#[derive(Debug, Clone, Copy)]
pub struct Reserve {
    /// The file's size. It is also the free space below which writes are refused.
    pub size: u64,
    free: u64,
    segment: u64,
}

impl Reserve {
    /// The rule for the disk of `pg_wal`.
    pub fn new(space: Space, segment: u64) -> Reserve {
        Reserve {
            size: (4 * segment).max(LEAST_RESERVE).min(space.total / 6),
            free: space.free,
            segment,
        }
    }

    /// Whether a server that starts needs the file's room.
    pub fn is_needed(&self) -> bool {
        self.free < self.size / 2
    }

    /// Whether the free space is so low that the archiver's queue matters.
    pub fn is_low(&self) -> bool {
        self.free < self.size
    }

    /// Whether the file can be made now.
    pub fn should_build(&self, file: ReserveFile) -> bool {
        file != ReserveFile::Whole && self.shortfall(ReserveFile::Released) == 0
    }

    /// The bytes that are missing before a refusal ends.
    pub fn shortfall(&self, file: ReserveFile) -> u64 {
        let for_file = if file == ReserveFile::Released {
            self.size
        } else {
            0
        };
        (for_file + self.size + self.segment).saturating_sub(self.free)
    }

    /// Whether writes are refused. `waiting` is the number of segments in the archiver's queue.
    pub fn refuses(&self, file: ReserveFile, waiting: usize, has_refused: bool) -> bool {
        file == ReserveFile::Released
            || has_refused && self.shortfall(file) > 0
            || self.is_low() && waiting >= 2
    }
}

/// The rate at which WAL has been written in the last five minutes.
#[derive(Debug, Default)]
pub struct WalRate {
    samples: VecDeque<(Millis, Lsn)>,
}

impl WalRate {
    const INTERVAL: Millis = Millis(1000);
    const WINDOW: Millis = Millis(300_000);

    /// Takes the end of the WAL, and returns the bytes per second.
    pub fn update(&mut self, now: Millis, end: Lsn) -> u64 {
        if self
            .samples
            .back()
            .is_none_or(|(at, _)| now.since(*at) >= Self::INTERVAL)
        {
            self.samples.retain(|(at, _)| now.since(*at) <= Self::WINDOW);
            self.samples.push_back((now, end));
        }
        let (at, start) = self.samples.front().copied().unwrap_or((now, end));
        end.bytes_since(start).saturating_mul(1000) / now.since(at).max(Self::INTERVAL).0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    /// A reserve of 4000 MB on a disk of 100000 MB.
    fn guard(free: u64) -> DiskGuard {
        let space = Space {
            free: free * MB,
            total: 100_000 * MB,
        };
        DiskGuard::new(4000 * MB, space, 16 * MB)
    }

    /// Positions in megabytes.
    fn relief(free: u64, [oldest, redo, needed]: [u64; 3], slots: &[(u64, bool)]) -> Option<Relief> {
        let [oldest, redo, needed] = [oldest, redo, needed].map(|position| Lsn(position * MB));
        let hold = |(restart, advances): &(u64, bool)| SlotHold {
            restart: Lsn(restart * MB),
            advances: *advances,
        };
        let slots: Vec<SlotHold> = slots.iter().map(hold).collect();
        guard(free).relief(WalExtent { oldest, redo, needed }, &slots)
    }

    #[test]
    fn the_oldest_slot_goes_when_the_reserve_is_reached() {
        let (wal, slots) = ([0, 50_000, 50_500], [(49_000, true), (0, false)]);
        assert_eq!(relief(4000, wal, &slots), None);
        assert_eq!(relief(3999, wal, &slots), Some(Relief::GiveUp(1)));
        assert_eq!(relief(3999, wal, &[(0, true)]), None, "its reader may catch up");
        assert_eq!(relief(1999, wal, &[(0, true)]), Some(Relief::GiveUp(0)));
    }

    #[test]
    fn a_slot_stays_if_its_loss_would_not_help() {
        assert_eq!(
            relief(3000, [0, 100, 200], &[(0, false)]),
            None,
            "it retains little"
        );
        assert_eq!(
            relief(0, [0, 10, 20], &[(0, false)]),
            None,
            "something else has filled the disk"
        );
        assert_eq!(
            relief(100, [0, 50_000, 0], &[(0, false)]),
            None,
            "the archiver needs that WAL too"
        );
        let after_another = relief(3000, [0, 50_000, 50_000], &[(40_000, false)]);
        assert_eq!(after_another, Some(Relief::Checkpoint));
        assert_eq!(
            relief(100, [0, 0, 500], &[(0, false)]),
            Some(Relief::Checkpoint),
            "it may advance then"
        );
    }

    #[test]
    fn the_forecast_is_where_the_slot_goes() {
        for (free, held, advances) in [
            (50_000, 0, false),
            (3000, 100, false),
            (3000, 100, true),
            (9000, 20_000, true),
        ] {
            let left = guard(free).bytes_left(held * MB, advances).unwrap() / MB;
            let goes = |written: u64| {
                let end = held + written;
                relief(free - written, [0, end, end], &[(0, advances)]) == Some(Relief::GiveUp(0))
            };
            assert!(
                !goes(left - 1) && goes(left + 1),
                "{free} {held} {advances}: {left}"
            );
        }
        assert_eq!(guard(10).bytes_left(0, false), None);
    }

    #[test]
    fn the_rate_forgets_the_distant_past() {
        let mut rate = WalRate::default();
        let rates: Vec<u64> = (0..=400)
            .map(|second: u64| rate.update(Millis(second * 1000), Lsn(second.min(100) * 500)))
            .collect();
        assert_eq!((rates[100], rates[400]), (500, 0));
    }

    #[test]
    fn writes_are_refused_for_the_archiver_until_there_is_room_and_a_reserve() {
        let with = |megabytes: u64| {
            let space = Space {
                free: megabytes << 20,
                total: 1 << 40,
            };
            Reserve::new(space, 16 << 20)
        };
        assert!(
            !with(10).refuses(ReserveFile::Whole, 1, false),
            "it is not the archiver"
        );
        assert!(!with(70).refuses(ReserveFile::Whole, 9, false));
        assert!(with(60).refuses(ReserveFile::Whole, 2, false));
        assert!(with(70).refuses(ReserveFile::Whole, 0, true));
        assert!(!with(80).refuses(ReserveFile::Whole, 9, true));
        assert!(with(31).is_needed() && !with(32).is_needed());
        assert!(with(140).refuses(ReserveFile::Released, 0, false));
        assert!(
            !with(140).should_build(ReserveFile::Released) && with(144).should_build(ReserveFile::Released)
        );
    }
}
