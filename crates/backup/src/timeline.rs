//! The timeline that a repository leads to.

use std::collections::BTreeSet;

use pg_ha_backup_policy::plan::{Backup, NoBackup};
use pg_ha_backup_policy::wal::{self, History};

use crate::error::{Error, Result};
use crate::store::Store;

/// The error for a target that no backup leads to.
pub(crate) fn no_backup(reason: NoBackup) -> Error {
    let error = Error::new(reason.to_string());
    match reason {
        NoBackup::Empty => error.hint("A backup counts once the WAL up to its end is archived."),
        NoBackup::OtherTimeline(_) => error.hint("Choose another timeline with --target-timeline."),
        NoBackup::TooEarly { .. } => error.hint("Choose a later target."),
    }
}

/// The wanted timeline, or else the newest one that has WAL or a backup. PostgreSQL's `latest` would also take a
/// timeline that was reserved and never used.
pub(crate) fn history(
    store: &dyn Store,
    backups: &[Backup],
    wanted: Option<u32>,
    newest: Option<&str>,
) -> Result<History> {
    let load = |timeline| {
        Ok::<_, Error>(
            store
                .history(timeline)?
                .map(|text| History::parse(timeline, &text)),
        )
    };
    let known = backups
        .iter()
        .map(|backup| backup.timeline)
        .chain(newest.and_then(wal::timeline_of));
    let timeline = wanted.or(known.max()).ok_or_else(|| no_backup(NoBackup::Empty))?;
    let mut history = match if timeline > 1 { load(timeline)? } else { None } {
        Some(history) => history,
        // Archiving may have begun on this timeline.
        None if backups.is_empty() || backups.iter().any(|backup| backup.timeline == timeline) => {
            History::parse(timeline, "")
        }
        None => {
            let message = format!(
                "history file \"{}\" is missing from the archive",
                wal::history_name(timeline)
            );
            return Err(Error::new(message).hint("To restore an earlier timeline, pass --target-timeline."));
        }
    };
    if wanted.is_none() && newest.is_none() {
        let mut next = timeline + 1;
        while let Some(later) = load(next)? {
            if !later.past.is_empty() {
                history = later;
            }
            next += 1;
        }
    }
    Ok(history)
}

/// Fails if the repository has the timeline of a forced promotion, or of a restore of the group, that has left
/// the history `own` behind. The group of
/// that history is cut off and does not know, and its retention would remove what the new generation needs.
pub(crate) fn require_current(store: &dyn Store, backups: &[Backup], own: &History) -> Result<()> {
    let newest = store.newest_segment()?;
    let known = backups.iter().map(|backup| backup.timeline);
    let mut pending: BTreeSet<u32> = known
        .chain(newest.as_deref().and_then(wal::timeline_of))
        .collect();
    pending.retain(|timeline| *timeline > own.timeline);
    pending.insert(own.timeline.saturating_add(1));
    while let Some(timeline) = pending.pop_first() {
        let Some(text) = store.history(timeline)? else {
            continue;
        };
        if own.is_superseded_by(&History::parse(timeline, &text)) {
            let message = format!(
                "cannot change the backups from timeline {}: a restore or a forced promotion has started timeline {timeline}",
                own.timeline
            );
            let hint = "Another server has taken the group over. Stop writing to this one; see ha.history on the others.";
            return Err(Error::new(message).hint(hint));
        }
        pending.extend(timeline.checked_add(1));
    }
    Ok(())
}
