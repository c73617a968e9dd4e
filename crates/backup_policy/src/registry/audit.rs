//! The audit: where the repository itself differs from the records. The primary compares them regularly.

use serde::{Deserialize, Serialize};

use super::{Queue, Record, State};
use crate::config::is_first_repo;
use crate::job::Survey;

/// The key of the entry that holds a repository's [`Audit`].
#[must_use]
pub fn entry(repo: u32) -> String {
    if is_first_repo(&repo) {
        "backup.audit".to_owned()
    } else {
        format!("backup.audit.{repo}")
    }
}

/// The result of the last comparison. The default says that the records are right.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Audit {
    /// Why the repository cannot be used at all.
    pub error: Option<String>,
    /// The completed backups whose files are not there.
    pub missing: Vec<i64>,
    /// The backups from which the archive does not lead to the present.
    pub cut_off: Vec<i64>,
    /// The newest file that the archive lacks.
    pub absent_wal: Option<String>,
    /// When the last of these losses was found.
    pub found_at: i64,
    /// The repositories that were added to the location after backups were configured.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub new_repos: Vec<u32>,
    /// See [`Survey::clear_files`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clear_files: Option<String>,
}

impl Audit {
    /// The audit that follows this one. `records` are the repository's from before the survey began, and `repos` those
    /// of the configuration.
    #[must_use]
    pub fn next(&self, repos: &[u32], records: &[Record], survey: Result<Survey, String>, now: i64) -> Audit {
        let (error, survey) = (survey.clone().err(), survey.unwrap_or_default());
        let completed = records.iter().filter(|record| record.state == State::Completed);
        let labels = completed.filter_map(|record| Some((record.id, &record.backup.as_ref()?.label)));
        let (mut missing, mut cut_off) = (Vec::new(), Vec::new());
        for (id, label) in labels {
            if !survey.intact.contains(label) {
                missing.push(id);
            } else if survey.cut_off.contains(label) {
                cut_off.push(id);
            }
        }
        let is_known = |id: &i64| self.missing.contains(id) || self.cut_off.contains(id);
        let lost: Vec<i64> = [&missing[..], &cut_off].concat();
        Audit {
            found_at: match lost.iter().all(is_known) {
                _ if lost.is_empty() => 0,
                true => self.found_at,
                false => now,
            },
            absent_wal: survey.absent_wal.filter(|_| !cut_off.is_empty()),
            new_repos: (survey.repos.into_iter())
                .filter(|repo| !repos.contains(repo))
                .collect(),
            clear_files: survey.clear_files,
            error,
            missing,
            cut_off,
        }
    }

    /// Whether a backup counts as completed, but is not in the repository.
    #[must_use]
    pub fn is_missing(&self, record: &Record) -> bool {
        record.state == State::Completed && self.missing.contains(&record.id)
    }

    /// What the repository has lost, until a backup that began afterwards is there.
    #[must_use]
    pub fn finding(&self, queue: &Queue, records: &[Record]) -> Option<String> {
        let is_whole = |record: &Record| {
            record.is_good() && !self.missing.contains(&record.id) && !self.cut_off.contains(&record.id)
        };
        let is_later = |record: &Record| record.started_at > self.found_at;
        if self.error.is_some() || records.iter().any(|record| is_later(record) && is_whole(record)) {
            return self.error.clone();
        }
        let list = |wanted: &dyn Fn(&Record) -> bool| {
            let found = records.iter().filter(|record| wanted(record));
            let ids: Vec<String> = found.map(|record| record.id.to_string()).collect();
            let noun = if ids.len() == 1 { "backup" } else { "backups" };
            (!ids.is_empty()).then(|| format!("{noun} {}", ids.join(", ")))
        };
        // A gap that a failover has left has a finding of its own.
        let is_cut_off = |record: &Record| {
            record.is_good() && self.cut_off.contains(&record.id) && Some(record.started_at) >= queue.gap_at
        };
        let files = list(&|record| self.is_missing(record)).map(|ids| format!("files of {ids} are missing"));
        let wal = (self.absent_wal.as_ref().zip(list(&is_cut_off)))
            .map(|(name, ids)| format!("the archive lacks \"{name}\", which comes after the start of {ids}"));
        [files, wal]
            .into_iter()
            .flatten()
            .reduce(|first, second| format!("{first}; {second}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::coordinator::tests::config;
    use crate::registry::summary::summarize;
    use crate::registry::summary::tests::record;

    /// Backup N has the label "N0".
    fn survey(intact: &[&str], cut_off: &[&str]) -> Result<Survey, String> {
        let owned = |labels: &[&str]| labels.iter().map(|label| (*label).to_owned()).collect();
        Ok(Survey {
            intact: owned(intact),
            cut_off: owned(cut_off),
            absent_wal: Some("S".to_owned()),
            repos: vec![1],
            clear_files: None,
        })
    }

    #[test]
    fn the_window_and_the_finding_follow_the_repository() {
        let (records, queue) = ([record(1), record(2), record(3)], Queue::default());
        let judge = |survey| {
            let audit = Audit::default().next(&[1], &records, survey, 50);
            let summary = summarize(&config(None), &queue, &records, &audit, Some(100), 200);
            (
                summary.window,
                audit.finding(&queue, &records).unwrap_or_default(),
            )
        };
        assert_eq!(
            judge(survey(&["10", "20", "30"], &[])),
            (Some((10, 99)), String::new())
        );
        assert_eq!(
            judge(survey(&["20", "30"], &["20"])),
            (
                Some((30, 99)),
                "files of backup 1 are missing; the archive lacks \"S\", which comes after the start of backup 2"
                    .to_owned()
            )
        );
        assert_eq!(
            judge(survey(&[], &[])),
            (None, "files of backups 1, 2, 3 are missing".to_owned())
        );
        assert_eq!(
            judge(Err("not mounted".to_owned())),
            (None, "not mounted".to_owned())
        );
    }

    #[test]
    fn a_later_backup_or_the_return_of_the_files_ends_the_finding() {
        let (records, queue) = ([record(1), record(2), record(3)], Queue::default());
        let lost = Audit::default().next(&[1], &records[..2], survey(&["20"], &[]), 22);
        assert!(lost.finding(&queue, &records[..2]).is_some());
        let again = lost.next(&[1], &records, survey(&["20", "30"], &[]), 40);
        assert_eq!((&again, again.finding(&queue, &records)), (&lost, None));
        assert!(
            again
                .next(&[1], &records, survey(&["30"], &[]), 50)
                .finding(&queue, &records)
                .is_some()
        );
        assert_eq!(
            lost.next(&[1], &records, survey(&["10", "20", "30"], &[]), 60),
            Audit::default()
        );
    }
}
