//! The claim: the check before each write that a repository is this group's, or can become so.

use std::path::Path;

use fs_err as fs;
use pg_ha_backup_policy::job::{Member, OwnWal};
use pg_ha_backup_policy::wal::Segment;

use crate::error::Result;
use crate::files::Temporary;
use crate::owner::{Owner, foreign};
use crate::store::Store;
use crate::timeline;

/// Fails unless the repository is that of the member's group. One that names no owner becomes the group's, unless its
/// contents are another's.
pub(crate) fn require(store: &dyn Store, location: &str, member: &Member) -> Result<()> {
    if let Some(owner) = store.owner()? {
        return owner.admit(location, member);
    }
    if let Some(own) = member.own_wal {
        require_own_contents(store, location, member, own)?;
    }
    let claimed = store.claim(&Owner::of(member), member);
    // Another group may have been faster.
    store
        .owner()?
        .map_or(claimed, |owner| owner.admit(location, member))
}

/// For a repository that was written without pg_ha, or by release 0.2.0.
fn require_own_contents(store: &dyn Store, location: &str, member: &Member, own: OwnWal) -> Result<()> {
    let (backups, newest, size) = (store.list()?, store.newest_segment()?, member.segment_size);
    if backups.is_empty() && newest.is_none() {
        return Ok(());
    }
    let history = timeline::history(store, &backups, None, newest.as_deref())?;
    let segment = newest.and_then(|name| Segment::parse(&name, size));
    let ends = backups.iter().map(|backup| (backup.timeline, backup.stop_lsn));
    let ends = ends.chain(segment.map(|segment| (segment.timeline, segment.number * size)));
    let archived = ends.filter(|(timeline, _)| *timeline == history.timeline).max();
    if !own.covers(&member.history, &history, archived.map_or(0, |(_, lsn)| lsn)) {
        let timeline = history.timeline;
        let owner = format!("another group: this one has not written its WAL of timeline {timeline}");
        return Err(foreign(location, &owner));
    }
    let Some(backup) = backups.iter().max_by_key(|backup| backup.finished_at) else {
        return Ok(());
    };
    let private = Temporary::new()?;
    let (name, path) = (
        history.segment(backup.start_lsn / size, size).name(size),
        private.path().join("segment"),
    );
    let is_archived = store.fetch(Path::new(&member.data_directory), &name, &path)?;
    if is_archived && fs::read(path)?.get(24..32) != Some(&member.system_identifier.to_ne_bytes()) {
        Err(foreign(location, "another cluster"))
    } else {
        Ok(())
    }
}
