//! The stop of a recovery: the record before which replay must end, where PostgreSQL would end too late.
//!
//! PostgreSQL stops at the first commit or abort after a target time, and after the first record at a target position.
//! By then it has replayed the work of later transactions, and some of that does not wait for a commit: `DROP DATABASE`,
//! `DROP TABLESPACE`, `setval()` and `PREPARE TRANSACTION`.

use serde::{Deserialize, Serialize};

use crate::plan::Target;
use crate::scan::{Record, Scanner};

/// The longest page header. A position at a page's start stands for the record behind it.
const PAGE_HEADER: u64 = 40;

/// The result of a [`Search`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stop {
    /// PostgreSQL finds the target by itself, and replays nothing behind this position.
    Regular(u64),
    /// Replay must end before the record at this position.
    Before(u64),
}

/// Reads the segments of a recovery before the server does.
#[derive(Debug, Serialize, Deserialize)]
pub struct Search {
    target: Target,
    /// The backup's end. No recovery can stop earlier.
    from: u64,
    next_segment: u64,
    scanner: Scanner,
    /// The first irreversible record since the last end of a transaction.
    undecided: Option<u64>,
    pub stop: Option<Stop>,
}

impl Search {
    /// For a backup that ends at `from`.
    #[must_use]
    pub fn new(target: Target, from: u64, segment_size: u64) -> Search {
        let (first, stop) = match target {
            Target::End => (from, Some(Stop::Regular(u64::MAX))),
            Target::Time(_) => (from, None),
            Target::Lsn(lsn) => (lsn, None),
        };
        Search {
            target,
            from,
            next_segment: first / segment_size.max(1),
            scanner: Scanner::default(),
            undecided: None,
            stop,
        }
    }

    /// The number of the segment that must be fed before the server may have segment `requested`.
    #[must_use]
    pub fn wants(&self, requested: u64) -> Option<u64> {
        let is_needed = self.next_segment <= requested || self.undecided.is_some();
        (self.stop.is_none() && is_needed).then_some(self.next_segment)
    }

    /// Takes the segment that [`Search::wants`] has named.
    pub fn feed(&mut self, segment: &[u8]) {
        self.next_segment += 1;
        for (lsn, record) in self.scanner.feed(segment) {
            self.read(lsn, &record);
        }
    }

    fn read(&mut self, lsn: u64, record: &Record) {
        if self.stop.is_some() || lsn < self.from {
            return;
        }
        match (self.target, record) {
            (Target::Lsn(target), Record::Irreversible) if (target..=target + PAGE_HEADER).contains(&lsn) => {
                self.stop = Some(Stop::Before(lsn));
            }
            (Target::Lsn(target), _) if lsn >= target => self.stop = Some(Stop::Regular(target)),
            (Target::Time(_), Record::Irreversible) => self.undecided = self.undecided.or(Some(lsn)),
            (Target::Time(target), Record::Commit(time) | Record::Abort(time) | Record::Prepare(time)) => {
                let undecided = self.undecided.take();
                let before = undecided.or(matches!(record, Record::Prepare(_)).then_some(lsn));
                self.stop = (*time > target).then(|| before.map_or(Stop::Regular(lsn), Stop::Before));
            }
            _ => {}
        }
    }

    /// Whether a record of this position and time is at or before the target.
    #[must_use]
    pub fn reaches(&self, lsn: u64, time: i64) -> bool {
        match self.target {
            Target::End => true,
            Target::Time(target) => time <= target,
            Target::Lsn(target) => lsn <= target,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Record::{Abort, Commit, Irreversible, Prepare};
    use super::*;

    /// The records are at 100, 200 and so on, and the backup ends at 150.
    fn search(target: Target, records: &[Record]) -> Search {
        let mut search = Search::new(target, 150, 1000);
        for (index, record) in (1..).zip(records) {
            search.read(index * 100, record);
        }
        search
    }

    #[test]
    fn work_of_a_later_transaction_is_not_replayed() {
        let stop = |records: &[Record]| search(Target::Time(10), records).stop;
        let before = |lsn| Some(Stop::Before(lsn));
        assert_eq!(
            stop(&[Commit(1), Commit(10), Irreversible, Irreversible, Commit(11)]),
            before(300)
        );
        assert_eq!(
            stop(&[Commit(1), Irreversible, Abort(11), Commit(9)]),
            before(200)
        );
        assert_eq!(stop(&[Commit(1), Prepare(11), Commit(12)]), before(200));
        let regular = |lsn| Some(Stop::Regular(lsn));
        assert_eq!(
            stop(&[Commit(1), Irreversible, Commit(10), Commit(11)]),
            regular(400)
        );
        assert_eq!(
            stop(&[Commit(1), Irreversible, Prepare(10), Commit(11)]),
            regular(400)
        );
        assert_eq!(stop(&[Irreversible, Commit(11)]), regular(200));
    }

    #[test]
    fn the_server_waits_until_an_irreversible_record_is_decided() {
        let mut open = search(Target::Time(10), &[Commit(1), Irreversible]);
        open.feed(&[]);
        assert_eq!((open.stop, open.wants(0)), (None, Some(1)));
        open.read(1100, &Commit(5));
        assert_eq!((open.wants(0), open.wants(1)), (None, Some(1)));
    }

    #[test]
    fn a_position_stands_for_the_moment_before_an_irreversible_record() {
        let stop = |lsn| search(Target::Lsn(lsn), &[Commit(1), Commit(2), Irreversible]).stop;
        assert_eq!(stop(300), Some(Stop::Before(300)));
        assert_eq!(stop(276), Some(Stop::Before(300)));
        assert_eq!(stop(240), Some(Stop::Regular(240)));
        assert_eq!(stop(200), Some(Stop::Regular(200)));
    }
}
