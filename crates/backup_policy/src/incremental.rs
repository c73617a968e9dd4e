//! When a member summarizes its WAL, which PostgreSQL's incremental backups need.

use pg_ha_model::{Lsn, Millis};

/// The summarizer sleeps for up to 30 s, and for 10 s after an error.
const STUCK_AFTER: Millis = Millis(120_000);
/// The WAL may end within a page or a record, where the summarizer waits for the rest.
const SLACK: u64 = 8192;

/// Whether the incremental backups of this `server_version_num` restore the right rows. In earlier minor releases, rows
/// return that were deleted before `VACUUM` truncated their table and `COPY` extended it again.
#[must_use]
pub fn is_sound(version: u32) -> bool {
    matches!(
        (version / 10_000, version % 10_000),
        (17, 13..) | (18, 8..) | (19, 1..) | (20.., _)
    )
}

/// The progress of a summarizer. One that is stuck retains all WAL, and makes its server's promotion fail.
#[derive(Debug, Default)]
pub struct Progress {
    /// After an error it reads the same WAL again, which is no progress.
    furthest: Lsn,
    behind_since: Option<Millis>,
}

impl Progress {
    /// Notes how far it has `read`, and returns whether it is stuck before `end`.
    pub fn is_stuck(&mut self, now: Millis, read: Lsn, end: Lsn) -> bool {
        if read > self.furthest || end.0.saturating_sub(read.0) <= SLACK {
            self.furthest = self.furthest.max(read);
            self.behind_since = None;
            return false;
        }
        now.since(*self.behind_since.get_or_insert(now)) >= STUCK_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_major_version_is_sound_from_its_own_minor_release() {
        let faulty = [160_020, 170_012, 180_000, 180_007, 190_000];
        assert_eq!(faulty.map(is_sound), [false; 5]);
        assert_eq!([170_013, 180_008, 190_001, 200_000].map(is_sound), [true; 4]);
    }

    #[test]
    fn a_summarizer_is_stuck_only_if_it_has_work_and_gets_no_further() {
        let mut progress = Progress::default();
        let mut at = |seconds: u64, read, end| progress.is_stuck(Millis(seconds * 1000), Lsn(read), Lsn(end));
        assert!(!at(0, 50_000, 50_100) && !at(500, 50_000, 50_100), "it is idle");
        assert!(
            !at(501, 50_000, 900_000) && !at(600, 60_000, 900_000),
            "it is slow"
        );
        assert!(!at(610, 10_000, 900_000) && !at(720, 60_000, 900_000));
        assert!(at(730, 60_000, 900_000));
    }
}
