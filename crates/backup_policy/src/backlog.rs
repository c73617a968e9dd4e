//! The backlog: WAL that waits in `pg_wal` for some repositories of a location, and is in the others already.
//!
//! PostgreSQL repeats a file until `archive_command` succeeds, which it does once all repositories have the file. The
//! command therefore sends the later files to the working repositories by itself, and notes them here.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::wal::History;

/// The file of the state directory that holds the [`Backlog`], as JSON. It is absent while there is none.
pub const FILE: &str = "archive-backlog";

/// What `archive_command` has sent ahead of the archiver.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    pub location: String,
    /// The repositories that have refused WAL.
    pub behind: Vec<u32>,
    /// The waiting files that all others have.
    pub sent: BTreeSet<String>,
}

impl Backlog {
    /// The number of the first segment that the working repositories lack, if all have those before `next`.
    #[must_use]
    pub fn next_ahead(&self, mut next: u64, history: &History, segment_size: u64) -> u64 {
        while self
            .sent
            .contains(&history.segment(next, segment_size).name(segment_size))
        {
            next += 1;
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_working_repositories_are_ahead_up_to_the_first_hole() {
        let names = [
            "000000010000000000000002",
            "000000020000000000000003",
            "000000020000000000000005",
        ];
        let backlog = Backlog {
            sent: names.map(str::to_owned).into(),
            ..Backlog::default()
        };
        let ahead = |next, history: &History| backlog.next_ahead(next, history, 16 << 20);
        let (first, second) = (History::parse(1, ""), History::parse(2, "1 0/3000100"));
        assert_eq!(
            (ahead(1, &second), ahead(2, &second), ahead(2, &first)),
            (1, 4, 3)
        );
    }
}
