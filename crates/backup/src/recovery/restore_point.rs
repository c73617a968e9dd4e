//! The search for a [restore point](pg_ha_backup_policy::restore_point) of a sharded cluster in one group's archive.

use fs_err as fs;
use pg_ha_backup_policy::plan;
use pg_ha_backup_policy::restore_point::choice::{Choice, NoPoint, Point, Wanted};
use pg_ha_backup_policy::restore_point::label;
use pg_ha_backup_policy::scan::Scanner;
use pg_ha_backup_policy::time;
use pg_ha_backup_policy::wal::Segment;

use super::server::Control;
use super::{Recovery, Source};
use crate::error::{Error, Result};
use crate::files::Temporary;
use crate::process;
use crate::timeline::no_backup;

/// Ends the hint of a refusal.
pub(crate) const THIS_GROUP_ONLY: &str =
    "With --this-group-only, any target is restored, as a copy that cannot be attached to the other groups.";

impl Recovery<'_> {
    /// Reads the WAL until the choice is final. Some drivers fetch it only for a backup that is unpacked.
    pub(super) fn search_points(&self, source: &Source, wanted: &Wanted) -> Result<Choice> {
        self.progress
            .step("looking for a restore point of the sharded cluster");
        let (data, history) = (&self.destination.data, &source.history);
        let (size, private) = (Control::read(data)?.segment_size, Temporary::new()?);
        let newest = source
            .newest
            .as_deref()
            .and_then(|name| Segment::parse(name, size));
        let path = private.path().join("segment");
        let (mut choice, mut end, mut highest) = (Choice::new(wanted.clone()), u64::MAX, 0);
        for backup in plan::on_history(&source.backups, history).map_err(no_backup)? {
            let (stretch, mut scanner) = (backup.stop_lsn..end, Scanner::default());
            for number in stretch.start / size..stretch.end.div_ceil(size) {
                process::check_interrupt()?;
                let segment = history.segment(number, size).name(size);
                self.progress.update(|| format!("reading WAL segment {segment}"));
                if !self.store.fetch(data, &segment, &path)? {
                    if number < highest || self.archive_goes_on(history, size, number, newest)? {
                        choice.gap(stretch.start.max(number * size), segment);
                    }
                    break;
                }
                highest = highest.max(number);
                let records = scanner.feed(&fs::read(&path)?);
                let mut within = records.iter().filter(|(lsn, _)| stretch.contains(lsn));
                if !within.all(|(lsn, record)| choice.read(*lsn, record)) {
                    break;
                }
            }
            if choice.is_final() {
                break;
            }
            end = stretch.start;
        }
        Ok(choice)
    }

    /// The chosen point, or an error that names the points which this group has instead.
    pub(super) fn require_point(&self, source: &Source, wanted: &Wanted, choice: &Choice) -> Result<Point> {
        let reason = match choice.result() {
            Ok(point) => return Ok(point),
            Err(reason) => reason,
        };
        // The search for a label or a time ends as soon as it has passed it.
        let last = match wanted {
            Wanted::Label(_) | Wanted::Time(_) => {
                self.search_points(source, &Wanted::Last)?.points().next_back()
            }
            Wanted::Last | Wanted::Name(_) => choice.points().next_back(),
        };
        Err(explain(wanted, &reason, last))
    }
}

fn explain(wanted: &Wanted, reason: &NoPoint, last: Option<Point>) -> Error {
    let name = |point: &Point| label(point.millis);
    let missing = match wanted {
        Wanted::Last => "the last restore point".to_owned(),
        Wanted::Time(time) => format!("a restore point up to {}", time::format(*time)),
        Wanted::Label(millis) => format!("restore point {}", label(*millis)),
        Wanted::Name(name) => format!("restore point \"{name}\""),
    };
    let Some(last) = last else {
        let problem = match reason {
            NoPoint::Gap { segment, .. } => {
                format!("lacks segment {segment}, and has no restore point before it")
            }
            _ => "has no restore point of the cluster after its oldest backup".to_owned(),
        };
        return Error::new(format!(
            "the data are sharded, but this group's archive {problem}"
        ))
        .hint(format!(
            "If the cluster still runs, make one with \"pg_ha restore-point\". {THIS_GROUP_ONLY}"
        ));
    };
    let lacks = format!("this group's archive does not have {missing}");
    let (problem, instead) = match reason {
        NoPoint::TooEarly { first } => {
            let first = first.unwrap_or(last);
            (
                format!("{lacks}; its first point after a backup is {}", name(&first)),
                first,
            )
        }
        NoPoint::Absent { before } => (lacks, *before),
        NoPoint::UnknownName => (lacks, last),
        NoPoint::Gap { segment, before } => (
            format!("could not find {missing}, because WAL segment {segment} is missing from the archive"),
            before.unwrap_or(last),
        ),
        NoPoint::Unlabeled { before } => (
            format!("{missing} marks only this group of a sharded cluster"),
            before.unwrap_or(last),
        ),
    };
    Error::new(format!("{problem}; its last point is {}", name(&last))).hint(format!(
        "Restore all groups to one point, for example with --target-name {}. {THIS_GROUP_ONLY}",
        name(&instead)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_last_point_and_one_to_take_instead() {
        let point = |millis| Point { lsn: 0, millis };
        let absent = NoPoint::Absent { before: point(1) };
        let error = explain(&Wanted::Label(2), &absent, Some(point(3)));
        assert_eq!(
            error.message,
            "this group's archive does not have restore point pg_ha_19700101T000000.002Z; its last point is \
             pg_ha_19700101T000000.003Z"
        );
        assert!(
            error
                .hint
                .unwrap()
                .contains("--target-name pg_ha_19700101T000000.001Z")
        );
        let none = explain(&Wanted::Last, &NoPoint::TooEarly { first: None }, None);
        assert!(none.hint.unwrap().contains("--this-group-only"));
    }
}
