//! The scrub: a member reads all its data pages at an even pace, and remembers those that are damaged.

pub mod gaps;

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The most that is read at once while the pause can still shrink.
const SLICE_BYTES: u128 = 16 << 20;
/// A pass has at least this many slices, unless they would be closer than [`LEAST_PAUSE`].
const LEAST_SLICES: u32 = 100;
const LEAST_PAUSE: Duration = Duration::from_secs(10);
/// The server looks at the clock about this often.
const GRANULARITY: Duration = Duration::from_secs(2);
/// One page marks a member, so further ones need not be kept.
pub const MAX_MARKS: usize = 100;

const DEFAULT_TABLESPACE: u32 = 1663;
const GLOBAL_TABLESPACE: u32 = 1664;

/// A page of a relation's main fork. PostgreSQL repairs the other forks by itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Page {
    /// The OID of the tablespace.
    pub tablespace: u32,
    /// The OID of the database; 0 for a shared catalog.
    pub database: u32,
    /// The relation's file node.
    pub relation: u32,
    /// Counted over all of the relation's files.
    pub block: u32,
}

impl Page {
    /// The first page of the file at this path within the data directory, if it belongs to a main fork.
    pub fn first_of(path: &str, file_pages: u32) -> Option<Page> {
        let parts: Vec<&str> = path.trim_start_matches("./").split('/').collect();
        let (tablespace, database, file) = match parts.as_slice() {
            ["global", file] => (GLOBAL_TABLESPACE, 0, file),
            ["base", database, file] => (DEFAULT_TABLESPACE, database.parse().ok()?, file),
            ["pg_tblspc", tablespace, _, database, file] => {
                (tablespace.parse().ok()?, database.parse().ok()?, file)
            }
            _ => return None,
        };
        let (relation, segment) = file.split_once('.').unwrap_or((file, "0"));
        Some(Page {
            tablespace,
            database,
            relation: relation.parse().ok()?,
            block: segment.parse::<u32>().ok()?.checked_mul(file_pages)?,
        })
    }

    /// The page that a server's message about a checksum failure seems to name, in any language. It is only a reason to
    /// read that page. A query's message has the last of its blocks before the path, and a base backup's after it.
    pub fn suspected_by(message: &str, file_pages: u32) -> Option<Page> {
        let is_separator = |c: char| !(c.is_ascii_alphanumeric() || "_/.".contains(c));
        let words: Vec<&str> = message
            .split(is_separator)
            .flat_map(|word| word.split(".."))
            .collect();
        let (position, first) = (words.iter().enumerate())
            .find_map(|(position, word)| Some((position, Page::first_of(word, file_pages)?)))?;
        let (before, after) = words.split_at(position);
        let number = |word: &&str| word.parse::<u32>().ok();
        let block = (before.iter().filter_map(number).max()).or_else(|| after.iter().find_map(number))?;
        Some(Page {
            block: if block < first.block {
                first.block.checked_add(block)?
            } else {
                block
            },
            ..first
        })
    }
}

/// A page whose damage a second read has confirmed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The page.
    pub page: Page,
    /// The table or index, for people. None until it has been looked up.
    pub object: Option<String>,
    /// If pages are missing: how many from `page` on may be. 0: the page fails its checksum.
    #[serde(default)]
    pub missing: u32,
}

impl Mark {
    /// The pages that may be missing, if the mark is for such.
    pub fn gap(&self) -> Option<gaps::Gap> {
        (self.missing > 0).then_some(gaps::Gap {
            first: self.page,
            count: self.missing,
        })
    }

    /// Whether the mark is for this page too.
    pub fn covers(&self, page: Page) -> bool {
        let block = self.page.block.saturating_add(self.missing.saturating_sub(1));
        (self.page..=Page { block, ..self.page }).contains(&page)
    }
}

/// What a member keeps in its state directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// Where the pass goes on.
    pub next: Page,
    /// When the last slice began, and when the size was measured (TimestampTz).
    pub sliced_at: i64,
    /// See `sliced_at`.
    pub measured_at: i64,
    /// The size of all main forks.
    pub total_bytes: u64,
    /// The damaged pages.
    pub marks: Vec<Mark>,
    /// Pages of zeros that the pass has found, until they are compared with another member's.
    pub zeros: Vec<gaps::Gap>,
    /// The gap whose relation is being looked up. It stays if the database cannot be opened.
    pub lookup: Option<gaps::Lookup>,
}

/// The pace at which `total_bytes` are read once in `interval`, which is not zero.
#[derive(Debug, Clone, Copy)]
pub struct Pace {
    /// The size of all main forks.
    pub total_bytes: u64,
    /// `ha.scrub_interval`.
    pub interval: Duration,
}

impl Pace {
    /// The time from one slice to the next.
    pub fn pause(self) -> Duration {
        let least = LEAST_PAUSE.min(self.interval / 10);
        let for_slice = self.interval.as_millis() * SLICE_BYTES / u128::from(self.total_bytes.max(1));
        let for_slice = Duration::from_millis(u64::try_from(for_slice).unwrap_or(u64::MAX));
        for_slice.min(self.interval / LEAST_SLICES).max(least)
    }

    /// The bytes of a slice that begins this long after the last. The time that a server was down is not made up for.
    pub fn slice(self, elapsed: Duration) -> u64 {
        let owed = elapsed.min(2 * self.pause() + GRANULARITY).min(self.interval);
        let bytes = u128::from(self.total_bytes) * owed.as_millis() / self.interval.as_millis().max(1);
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    /// Whether the size has to be measured again, this long after the last time.
    pub fn is_size_outdated(self, elapsed: Duration) -> bool {
        elapsed >= self.interval / LEAST_SLICES
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FILE_PAGES: u32 = 131_072;

    fn suspect(message: &str) -> Option<[u32; 4]> {
        let page = Page::suspected_by(message, FILE_PAGES)?;
        Some([page.tablespace, page.database, page.relation, page.block])
    }

    #[test]
    fn the_messages_of_all_versions_name_their_page() {
        for (message, wanted) in [
            (
                "invalid page in block 7 of relation base/5/16384",
                [1663, 5, 16384, 7],
            ),
            (
                "ungültige Seite in Block 0 von Relation »global/1262«",
                [1664, 0, 1262, 0],
            ),
            (
                "2 invalid pages among blocks 8..23 of relation \"pg_tblspc/9/PG_18_202506291/5/77\"",
                [9, 5, 77, 23],
            ),
            (
                "checksum verification failed in file \"./base/5/77.1\", block 3: calculated 9999 but expected A1",
                [1663, 5, 77, FILE_PAGES + 3],
            ),
        ] {
            assert_eq!(suspect(message), Some(wanted), "{message}");
        }
        for path in ["base/5/77_fsm", "base/5/t3_77", "base/../77", "/etc/5/77"] {
            assert_eq!(
                suspect(&format!("invalid page in block 7 of relation {path}")),
                None
            );
        }
    }

    proptest! {
        #[test]
        fn any_message_can_be_read(message in "(base|global|/|\\.|[0-9]{1,11}| |ä){0,12}") {
            let has_path = message.contains("base/") || message.contains("global/");
            prop_assert!(suspect(&message).is_none() || has_path);
        }

        #[test]
        fn a_pass_takes_its_interval(total_bytes in 1_u64 << 24..1 << 45, seconds in 60_u64..3_000_000) {
            let interval = Duration::from_secs(seconds);
            let pace = Pace { total_bytes, interval };
            let period = pace.pause() + Duration::from_secs(1);
            let pass = total_bytes as f64 / pace.slice(period) as f64 * period.as_secs_f64();
            prop_assert!((pass / interval.as_secs_f64() - 1.0).abs() < 0.02, "{pass}");
            prop_assert!(pace.slice(interval) <= 3 * pace.slice(period), "no burst after a stop");
        }
    }
}
