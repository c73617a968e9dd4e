//! Expiry: removes the backups that the retention no longer needs. It may run while the archive is stuck, so it looks
//! for the files and the WAL of the backup that it relies on.

use std::collections::BTreeSet;
use std::path::Path;
use std::slice;

use pg_ha_backup_policy::config::STATE_VARIABLE;
use pg_ha_backup_policy::job::Member;
use pg_ha_backup_policy::plan::{Backup, Inventory};
use pg_ha_backup_policy::restore_point::{self, KEEP_FROM_FILE};

use crate::error::{Error, Result};
use crate::files::{self, Temporary};
use crate::store::Store;
use crate::{process, survey, timeline};

/// The time of the newest restore point that all groups of a sharded cluster have archived. However old it is, it must
/// stay restorable.
fn keep_from() -> Result<Option<i64>> {
    let Some(state) = std::env::var_os(STATE_VARIABLE) else {
        return Ok(None);
    };
    let path = Path::new(&state).join(KEEP_FROM_FILE);
    let parse = |text: String| {
        let unreadable = || Error::new(format!("could not read a time from file \"{}\"", path.display()));
        Ok(restore_point::parse_keep_from(&text).ok_or_else(unreadable)? * 1000)
    };
    files::if_exists(fs_err::read_to_string(&path))?
        .map(parse)
        .transpose()
}

/// Whether the WAL that makes a backup consistent is there. `listed` is the result of [`Store::archived`].
fn has_wal(
    store: &dyn Store,
    member: &Member,
    listed: Option<&BTreeSet<String>>,
    backup: &Backup,
) -> Result<bool> {
    if backup.has_wal {
        return Ok(true);
    }
    let size = member.segment_size;
    let (first, last) = (backup.start_lsn / size, backup.stop_lsn.saturating_sub(1) / size);
    let name = |number| member.history.segment(number, size).name(size);
    if let Some(listed) = listed {
        return Ok((first..=last).all(|number| listed.contains(&name(number))));
    }
    let (data, private) = (Path::new(&member.data_directory), Temporary::new()?);
    let fetch = |number: u64| store.fetch(data, &name(number), &private.path().join(number.to_string()));
    Ok(fetch(first)? && (first == last || fetch(last)?))
}

/// `failed` are the labels of the backups that have failed, or have failed verification. Returns the end of the
/// oldest backup that leads to the present, if an earlier one stays only as its full backup.
pub(crate) fn run(
    store: &dyn Store,
    member: &Member,
    retention: i64,
    failed: &[String],
    newest_good: Option<i64>,
    known_since: i64,
    is_urgent: bool,
) -> Result<Option<i64>> {
    let (backups, history) = (&store.list()?, &member.history);
    timeline::require_current(store, backups, history)?;
    let cutoff = process::now().saturating_sub(retention);
    let cutoff = keep_from()?.map_or(cutoff, |point| point.min(cutoff));
    let listed = store.archived()?;
    let mut unusable = [failed, &survey::untrusted(store, backups, known_since)?].concat();
    let is_later = |backup: &&Backup| newest_good.is_some_and(|good| backup.finished_at > good);
    unusable.extend(backups.iter().filter(is_later).map(|backup| backup.label.clone()));
    // Given all backups, a driver may look inside only some.
    let is_whole = |backup: &Backup| -> Result<bool> {
        Ok(store.damaged(slice::from_ref(backup))?.is_empty()
            && has_wal(store, member, listed.as_ref(), backup)?)
    };
    loop {
        let inventory = Inventory {
            backups,
            history,
            unusable: &unusable,
        };
        if let Some(anchor) = inventory.anchor(cutoff)
            && !is_whole(anchor)?
        {
            unusable.push(anchor.label.clone());
            continue;
        }
        // While the archive is stuck, each backup fails and leaves a copy that cannot be restored.
        let mut useless = Vec::new();
        for backup in inventory.superfluous(cutoff) {
            if failed.contains(&backup.label) && !has_wal(store, member, listed.as_ref(), backup)? {
                useless.push(backup);
            }
        }
        store.discard(&useless)?;
        store.expire(&inventory.expired(cutoff))?;
        let Some(anchor) = inventory
            .anchor(cutoff)
            .filter(|anchor| is_urgent && anchor.parent.is_some())
        else {
            return Ok(None);
        };
        let mut earlier: Vec<&Backup> = backups.iter().collect();
        earlier.retain(|backup| backup.parent == anchor.parent && backup.finished_at < anchor.finished_at);
        return Ok(store.trim(anchor, &earlier)?.then_some(anchor.finished_at));
    }
}
