//! Decisions about the backups of a repository: which one a restore starts from, which are kept, and whether the next
//! one is full.

use pg_ha_model::Lsn;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::time::{self, DAY};
use crate::wal::History;

/// A finished base backup, as its driver lists it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// The driver's name for it.
    pub label: String,
    /// The full backup that an incremental one needs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    pub timeline: u32,
    pub start_lsn: u64,
    pub stop_lsn: u64,
    /// A time at or after its consistent point.
    pub finished_at: i64,
    /// Its size in the repository.
    pub bytes: Option<u64>,
    /// It contains the WAL up to `stop_lsn`, so it can be restored without the archive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_wal: bool,
}

/// Where a recovery stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The end of the archive.
    End,
    Time(i64),
    Lsn(u64),
}

impl Target {
    /// Whether it is at or after a backup's end.
    #[must_use]
    pub fn follows(self, backup: &Backup) -> bool {
        match self {
            Target::End => true,
            Target::Time(time) => backup.finished_at <= time,
            Target::Lsn(lsn) => backup.stop_lsn <= lsn,
        }
    }
}

/// Why no backup leads to a target.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum NoBackup {
    #[error("the repository has no finished backup")]
    Empty,
    #[error("no backup is part of the history of timeline {0}")]
    OtherTimeline(u32),
    #[error("the recovery target is before the oldest backup, which ends at {} (LSN {})", time::format(*.time), Lsn(*.lsn))]
    TooEarly { time: i64, lsn: u64 },
}

/// The backups on a history, newest first. Fails if there is none.
pub fn on_history<'a>(backups: &'a [Backup], history: &History) -> Result<Vec<&'a Backup>, NoBackup> {
    let is_part = |backup: &&Backup| history.contains(backup.timeline, backup.stop_lsn);
    let mut found: Vec<&Backup> = backups.iter().filter(is_part).collect();
    found.sort_by_key(|backup| std::cmp::Reverse((backup.stop_lsn, backup.finished_at)));
    match (backups, &found[..]) {
        ([], _) => Err(NoBackup::Empty),
        (_, []) => Err(NoBackup::OtherTimeline(history.timeline)),
        _ => Ok(found),
    }
}

/// The newest backup from which a recovery along `history` reaches `target`.
pub fn choose<'a>(backups: &'a [Backup], history: &History, target: Target) -> Result<&'a Backup, NoBackup> {
    let candidates = on_history(backups, history)?;
    candidates
        .iter()
        .find(|backup| target.follows(backup))
        .copied()
        .ok_or_else(|| {
            let (time, lsn) = candidates
                .last()
                .map_or((0, 0), |oldest| (oldest.finished_at, oldest.stop_lsn));
            NoBackup::TooEarly { time, lsn }
        })
}

/// The last verification of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    pub at: i64,
    pub has_passed: bool,
}

/// The labels of the backups that verifications speak against. A failure may be the fault of the full backup, so it counts
/// against that and all that build on it, until one of them passes.
#[must_use]
pub fn suspects(backups: &[Backup], verdict: impl Fn(&str) -> Option<Verdict>) -> Vec<String> {
    let full = |backup: &Backup| backup.parent.clone().unwrap_or_else(|| backup.label.clone());
    let has_failed = |verdict: Option<Verdict>| verdict.is_some_and(|it| !it.has_passed);
    let is_suspect = |backup: &&Backup| {
        let chain = backups.iter().filter(|other| full(other) == full(backup));
        let last = chain
            .filter_map(|other| verdict(&other.label))
            .max_by_key(|it| it.at);
        has_failed(last) || has_failed(verdict(&backup.label))
    };
    Vec::from_iter(
        backups
            .iter()
            .filter(is_suspect)
            .map(|backup| backup.label.clone()),
    )
}

/// Whether the newest backup that builds on `full` has half its size, so that a new full one pays.
#[must_use]
pub fn has_outgrown(full: &Backup, backups: &[Backup]) -> bool {
    let later = backups
        .iter()
        .filter(|it| it.parent.as_ref() == Some(&full.label));
    let newest = later.max_by_key(|it| it.finished_at).and_then(|it| it.bytes);
    newest
        .zip(full.bytes)
        .is_some_and(|(newest, full)| newest >= full / 2)
}

/// The backups of a repository, and what the group knows about them.
#[derive(Debug, Clone, Copy)]
pub struct Inventory<'a> {
    pub backups: &'a [Backup],
    pub history: &'a History,
    /// The labels of backups that have failed, or have failed verification.
    pub unusable: &'a [String],
}

impl<'a> Inventory<'a> {
    /// Newest first.
    fn good(&self) -> impl Iterator<Item = &'a Backup> {
        let usable = |label: &String| !self.unusable.contains(label);
        let all = on_history(self.backups, self.history).unwrap_or_default();
        all.into_iter()
            .filter(move |backup| usable(&backup.label) && backup.parent.as_ref().is_none_or(usable))
    }

    /// The backup from which a restore to `cutoff` would start.
    #[must_use]
    pub fn anchor(&self, cutoff: i64) -> Option<&'a Backup> {
        self.good().find(|backup| backup.finished_at <= cutoff)
    }

    /// The unusable backups between the anchor and `cutoff` that no other needs. A restore starts from the anchor instead.
    #[must_use]
    pub fn superfluous(&self, cutoff: i64) -> Vec<&'a Backup> {
        let Some(anchor) = self.anchor(cutoff) else {
            return Vec::new();
        };
        let is_needed = |full: &Backup| {
            let mut all = self.backups.iter();
            all.any(|backup| backup.parent.as_ref() == Some(&full.label))
        };
        let mut found: Vec<&Backup> = self.backups.iter().collect();
        found.retain(|backup| {
            (anchor.finished_at..=cutoff).contains(&backup.finished_at)
                && self.unusable.contains(&backup.label)
                && !is_needed(backup)
        });
        found
    }

    /// The backups that may go, newest first, if every time from `cutoff` on must stay recoverable. The newest good
    /// backup before that time stays, with its full backup and all later ones.
    #[must_use]
    pub fn expired(&self, cutoff: i64) -> Vec<&'a Backup> {
        let anchor = self.anchor(cutoff);
        let label = anchor.map(|anchor| anchor.parent.as_ref().unwrap_or(&anchor.label));
        let Some(full) = self.backups.iter().find(|backup| Some(&backup.label) == label) else {
            return Vec::new();
        };
        let is_older = |backup: &Backup| backup.finished_at < full.finished_at;
        let is_needed = |old: &Backup| {
            let mut kept = self.backups.iter().filter(|backup| !is_older(backup));
            kept.any(|backup| backup.parent.as_ref() == Some(&old.label))
        };
        let mut expired: Vec<&Backup> = self.backups.iter().collect();
        expired.retain(|backup| is_older(backup) && !is_needed(backup));
        expired.sort_by_key(|backup| std::cmp::Reverse(backup.finished_at));
        expired
    }

    /// The full backup on which the next backup builds; None if that must be full itself. A full backup serves for
    /// half the retention, and at most a week, since it cannot expire before those that need it.
    #[must_use]
    pub fn parent(&self, now: i64, retention: i64) -> Option<&'a Backup> {
        let newest = self.backups.iter().max_by_key(|backup| backup.finished_at)?;
        let label = newest.parent.as_ref().unwrap_or(&newest.label);
        let full = self.good().find(|backup| backup.label == *label)?;
        // A failed verification of an incremental backup may be the fault of its full backup.
        let is_trusted = self.good().any(|backup| backup == newest);
        (is_trusted && now - full.finished_at < (retention / 2).min(7 * DAY)).then_some(full)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A backup that ends at position and time `at`.
    pub(crate) fn backup(timeline: u32, at: u64, parent: Option<u64>) -> Backup {
        Backup {
            label: at.to_string(),
            parent: parent.map(|parent| parent.to_string()),
            timeline,
            start_lsn: at - 1,
            stop_lsn: at,
            finished_at: at.cast_signed(),
            bytes: None,
            has_wal: false,
        }
    }

    fn forked() -> History {
        History {
            timeline: 3,
            past: vec![(1, 25)],
        }
    }

    #[test]
    fn a_restore_starts_from_the_newest_backup_on_its_history() {
        let backups = [
            backup(1, 10, None),
            backup(1, 20, None),
            backup(1, 30, None),
            backup(3, 40, None),
        ];
        let chosen = |target| choose(&backups, &forked(), target).map(|backup| backup.stop_lsn);
        assert_eq!(chosen(Target::End), Ok(40));
        assert_eq!(chosen(Target::Time(39)), Ok(20));
        assert_eq!(chosen(Target::Lsn(10)), Ok(10));
        assert_eq!(
            chosen(Target::Time(9)),
            Err(NoBackup::TooEarly { time: 10, lsn: 10 })
        );
        assert_eq!(
            choose(&backups[2..3], &forked(), Target::End),
            Err(NoBackup::OtherTimeline(3))
        );
        assert_eq!(choose(&[], &forked(), Target::End), Err(NoBackup::Empty));
    }

    #[test]
    fn retention_keeps_the_window_and_the_last_good_backup() {
        let backups = [
            backup(1, 10, None),
            backup(1, 20, None),
            backup(1, 22, Some(20)),
            backup(1, 30, None),
            backup(3, 40, None),
        ];
        let expired = |cutoff, unusable: &[&str]| {
            let inventory = Inventory {
                backups: &backups,
                history: &forked(),
                unusable: &unusable
                    .iter()
                    .map(|label| (*label).to_owned())
                    .collect::<Vec<_>>(),
            };
            inventory
                .expired(cutoff)
                .iter()
                .map(|backup| backup.stop_lsn)
                .collect::<Vec<_>>()
        };
        assert_eq!(expired(19, &[]), [0; 0]);
        assert_eq!(expired(39, &[]), [10]);
        assert_eq!(expired(1000, &[]), [30, 22, 20, 10]);
        assert_eq!(expired(1000, &["40"]), [10]);
        assert_eq!(expired(1000, &["40", "20"]), [0; 0]);
    }

    #[test]
    fn a_failed_backup_is_superfluous_only_behind_a_good_one() {
        let backups = [backup(1, 10, None), backup(1, 20, None), backup(1, 22, None)];
        let superfluous = |cutoff, unusable: &[&str]| {
            let unusable = &Vec::from_iter(unusable.iter().map(|label| (*label).to_owned()));
            let inventory = Inventory {
                backups: &backups,
                history: &forked(),
                unusable,
            };
            Vec::from_iter(inventory.superfluous(cutoff).iter().map(|backup| backup.stop_lsn))
        };
        assert_eq!(superfluous(21, &["20", "22"]), [20]);
        assert_eq!(superfluous(99, &["20", "22"]), [20, 22]);
        assert_eq!(superfluous(99, &["10", "20", "22"]), [0; 0]);
    }

    #[test]
    fn a_failed_verification_counts_against_its_chain_until_one_passes() {
        let backups = [
            backup(1, 5, None),
            backup(1, 10, None),
            backup(1, 20, Some(10)),
            backup(1, 30, Some(10)),
        ];
        let suspects = |verdicts: &[(&str, i64, bool)]| {
            suspects(&backups, |label| {
                let &(_, at, has_passed) = verdicts.iter().find(|it| it.0 == label)?;
                Some(Verdict { at, has_passed })
            })
        };
        assert_eq!(suspects(&[]), [""; 0]);
        assert_eq!(suspects(&[("10", 1, true), ("20", 2, false)]), ["10", "20", "30"]);
        assert_eq!(suspects(&[("20", 2, false), ("30", 3, true)]), ["20"]);
        assert_eq!(suspects(&[("20", 2, false), ("5", 3, true)]), ["10", "20", "30"]);
    }

    #[test]
    fn a_difference_of_half_the_size_asks_for_a_full_backup() {
        let sized = |at, parent, bytes| Backup {
            bytes: Some(bytes),
            ..backup(1, at, parent)
        };
        let backups = [
            sized(10, None, 100),
            sized(20, Some(10), 49),
            sized(30, Some(10), 50),
        ];
        assert_eq!(
            [1, 2, 3].map(|count| has_outgrown(&backups[0], &backups[..count])),
            [false, false, true]
        );
    }

    #[test]
    fn only_a_recent_and_trusted_full_backup_is_a_parent() {
        let backups = [backup(1, 10, None), backup(1, 20, Some(10))];
        let parent = |now, unusable: &[String]| {
            let inventory = Inventory {
                backups: &backups,
                history: &forked(),
                unusable,
            };
            inventory.parent(now, 100).map(|backup| backup.stop_lsn)
        };
        assert_eq!(parent(59, &[]), Some(10));
        assert_eq!(parent(60, &[]), None);
        assert_eq!(parent(30, &["10".to_owned()]), None);
        assert_eq!(parent(30, &["20".to_owned()]), None);
    }
}
