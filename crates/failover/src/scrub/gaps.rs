//! Gaps: pages that a member lacks, because a file is short or gone, or has zeros. No checksum shows them, and a query just
//! finds fewer rows. So a member compares its files with another member's.

use std::collections::BTreeSet;
use std::time::Duration;

use pg_ha_model::Lsn;
use serde::{Deserialize, Serialize};

use super::Page;

/// Comparisons take at most this part of the time.
const TIME_SHARE: u32 = 1000;
const LEAST_PAUSE: Duration = Duration::from_secs(60);
/// The same two when the doctor or a switchover asks.
const ASKED_TIME_SHARE: u32 = 10;
const ASKED_LEAST_PAUSE: Duration = Duration::from_secs(2);
/// A database that is being dropped cannot be opened either, but not for this many microseconds.
const LOOKUP_PATIENCE: i64 = 5_000_000;

/// Pages of one file that this member may lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Gap {
    /// The first of them.
    pub first: Page,
    /// How many there are.
    pub count: u32,
}

impl Gap {
    /// The page after its last.
    pub fn end(self) -> Page {
        let block = self.first.block.saturating_add(self.count);
        Page { block, ..self.first }
    }
}

/// The files that are shorter here than there. `listing` has the other member's paths, with their lengths in pages, and
/// `own_length` measures the file that begins with a page. A standby has no pages of an unlogged relation.
pub fn shorter_files(
    listing: &[(String, u32)],
    file_pages: u32,
    mut own_length: impl FnMut(Page) -> u32,
) -> Vec<Gap> {
    let init_forks = listing.iter().filter_map(|(path, _)| path.strip_suffix("_init"));
    let unlogged = BTreeSet::from_iter(init_forks.filter_map(|path| Page::first_of(path, file_pages)));
    let mut gaps = Vec::new();
    for (path, length) in listing {
        let file = Page::first_of(path, file_pages);
        let Some(file) = file.filter(|file| !unlogged.contains(&Page { block: 0, ..*file })) else {
            continue;
        };
        let own = own_length(file);
        if own < *length {
            let block = file.block.saturating_add(own);
            gaps.push(Gap {
                first: Page { block, ..file },
                count: length - own,
            });
        }
    }
    gaps
}

/// Whether a member must have a page, if its WAL had reached `own_position` before it missed the page. `header` is the start
/// of that page on a member that has replayed all of this one's drops and truncations. A page has the LSN 0 or 1 until it
/// is logged.
pub fn is_owed(header: &[u8], own_position: Lsn) -> bool {
    let [high, low, ..] = header.as_chunks::<4>().0 else {
        return false;
    };
    let lsn = u64::from(u32::from_ne_bytes(*high)) << 32 | u64::from(u32::from_ne_bytes(*low));
    (2..=own_position.0).contains(&lsn)
}

/// The time from a comparison that took `cost` to the next. `interval` is `ha.scrub_interval`.
pub fn pause(cost: Duration, interval: Duration, is_asked: bool) -> Duration {
    let pause = if is_asked {
        (cost * ASKED_TIME_SHARE).max(ASKED_LEAST_PAUSE)
    } else {
        (cost * TIME_SHARE).max(LEAST_PAUSE)
    };
    pause.min(interval)
}

/// An attempt to open the database of a gap, whose catalog says whether the relation still exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lookup {
    /// The database.
    pub database: u32,
    /// When the first attempt began (TimestampTz).
    pub since: i64,
    /// The other member's WAL position at that time.
    pub other_position: u64,
}

impl Lookup {
    /// Whether the database should have opened by now, so that its gaps are what keeps it closed.
    pub fn has_failed(self, now: i64, own_position: Lsn) -> bool {
        now.saturating_sub(self.since) >= LOOKUP_PATIENCE && own_position.0 >= self.other_position
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_absent_files_are_gaps_unless_they_are_unlogged() {
        let listing = [
            ("base/5/100", 10),
            ("base/5/100.1", 4),
            ("base/5/101", 3),
            ("base/5/102", 10),
            ("base/5/102.1", 2),
            ("base/5/102_init", 0),
            ("global/1262", 1),
        ];
        let own = |file: Page| match (file.relation, file.block) {
            (100, 0) => 5,
            (101, _) => 7,
            (1262, _) => 1,
            _ => 0,
        };
        let gaps = shorter_files(&listing.map(|(path, length)| (path.to_owned(), length)), 10, own);
        let gaps = gaps
            .iter()
            .map(|gap| (gap.first.relation, gap.first.block, gap.count));
        assert_eq!(Vec::from_iter(gaps), [(100, 5, 5), (100, 10, 4)]);
    }

    #[test]
    fn a_page_is_owed_once_its_last_change_is_replayed() {
        let header = |high: u32, low: u32| [high.to_ne_bytes(), low.to_ne_bytes()].concat();
        let position = Lsn(1 << 32 | 50);
        assert!(is_owed(&header(0, 99), position) && is_owed(&header(1, 50), position));
        for not_owed in [header(1, 51), header(0, 0), header(0, 1), Vec::new()] {
            assert!(!is_owed(&not_owed, position), "{not_owed:?}");
        }
    }

    #[test]
    fn a_database_that_is_being_created_or_dropped_has_not_failed() {
        let lookup = Lookup {
            database: 5,
            since: 0,
            other_position: 100,
        };
        assert!(lookup.has_failed(LOOKUP_PATIENCE, Lsn(100)));
        assert!(!lookup.has_failed(LOOKUP_PATIENCE, Lsn(99)) && !lookup.has_failed(1, Lsn(100)));
    }
}
