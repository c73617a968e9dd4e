//! The choice among a location and its [successors](succession), which upgrades in place have begun.

use std::path::Path;

use pg_ha_backup_policy::scan::{Record, Scanner};
use pg_ha_backup_policy::succession::{self, Span};
use pg_ha_backup_policy::wal;

use crate::driver;
use crate::error::{Context, Result};
use crate::files;
use crate::store::Store;

fn last_commit(store: &dyn Store) -> Result<Option<i64>> {
    let names = store.archived()?.unwrap_or_default();
    for name in names.iter().rev().filter(|name| wal::is_segment_name(name)) {
        let records = Scanner::default().feed(&store.content(name)?.unwrap_or_default());
        let times = records.into_iter().filter_map(|(_, record)| match record {
            Record::Commit(time) => Some(time),
            _ => None,
        });
        if let Some(time) = times.max() {
            return Ok(Some(time));
        }
    }
    Ok(None)
}

/// The location that has the backup `label`, or else the one that was in use at `time`, or last.
pub(crate) fn run(
    given: &str,
    time: Option<i64>,
    label: Option<&str>,
    key_file: Option<&str>,
) -> Result<String> {
    let mut locations = succession::later(given, |directory| {
        files::names(Path::new(directory)).unwrap_or_default()
    });
    if locations.is_empty() {
        return Ok(given.to_owned());
    }
    locations.insert(0, given.to_owned());
    let mut spans = Vec::new();
    let mut labeled = None;
    for (index, location) in locations.iter().enumerate() {
        // The old version's backups may have been removed.
        if driver::of_directory(Path::new(location)).is_none() {
            spans.push(Span::default());
            continue;
        }
        let unreadable = || format!("could not read location \"{location}\"");
        let store = driver::open(&driver::recognize(location, None, None, key_file)?)?;
        let backups = store.list().context(unreadable)?;
        if backups.iter().any(|backup| Some(backup.label.as_str()) == label) {
            labeled = Some(index);
        }
        let ends = backups.iter().map(|backup| backup.finished_at);
        spans.push(Span {
            first: ends.clone().min(),
            last: ends.max().max(last_commit(&*store).context(unreadable)?),
        });
    }
    let index = labeled.unwrap_or_else(|| succession::choose(&spans, time));
    let chosen = locations.swap_remove(index);
    if index > 0 {
        eprintln!("using location \"{chosen}\", which an upgrade in place has begun");
    }
    Ok(chosen)
}
