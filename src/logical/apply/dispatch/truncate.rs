//! TRUNCATE in the dispatcher: decides for each table whether to truncate it or to delete only its older rows.

use std::collections::HashSet;

use pg_ha_model::Lsn;
use pg_ha_replication::conflict::RowVersion;
use pg_ha_replication::conflict::types::{Conflict, ConflictType, Resolution, Version};
use pg_ha_replication::origin::dedup::Verdict;
use pg_ha_replication::protocol::codec::Truncate;

use super::two_phase::{being_copied, can_wait};
use super::{Apply, Failure};
use crate::guc;
use crate::logical::apply::conflict::{parked_rows as conflict_parked_rows, row_versions};
use crate::logical::apply::exec;
use crate::logical::apply::exec::relay::as_truncate;
use crate::logical::apply::exec::target::Target;
use crate::logical::apply::exec::truncate::delete_rows::{self, EmptyError, Noted};
use crate::logical::apply::exec::truncate::scan::{self, StandingRow};
use crate::logical::apply::resolve::Met;
use crate::logical::catalog::{parked_rows, tombstones};
use crate::pg::bgworker;
use crate::shmem::tombstone_hints;

/// The recorded row versions that matter for a TRUNCATE with this version.
fn noted(target: &Target, version: Version) -> Result<Noted, EmptyError> {
    let key = row_versions::key_expression(target);
    Ok(delete_rows::noted(&target.name, key.as_ref(), version)?)
}

impl Apply {
    pub(super) fn truncate(&mut self, truncate: &Truncate<'_>) -> Result<(), Failure> {
        self.count_passed();
        let Some(open) = self.transaction.open.as_ref().filter(|open| !open.skip) else {
            return Ok(());
        };
        // Tables whose copy covers this TRUNCATE keep their rows. The server would then refuse to truncate the tables
        // that they reference.
        let all = truncate.relations.iter().count();
        let (end_lsn, tentative, time) = (open.end_lsn, open.tentative, open.version.timestamp);
        let position = Lsn(open.origin_lsn);
        self.tables.close();
        let version = open.version;
        let (mut ids, mut late, mut lives) = (Vec::with_capacity(all), Vec::new(), Vec::new());
        for id in truncate.relations.iter() {
            if self.tables.may_truncate(id, end_lsn)? {
                self.tables.resolve(id)?;
                let merges = !self.tables.target(id)?.merges.is_empty();
                match self.meet_truncate(id)? {
                    Verdict::Skip => {}
                    // Keep the rows of later transactions that another path delivered: they are not applied again. The
                    // later changes of this transaction are, if the table has a key.
                    Verdict::Late | Verdict::Again | Verdict::Remains if !merges => late.push(id),
                    verdict => {
                        let target = self.tables.target(id)?;
                        exec::lock_to_truncate(target);
                        // The previous holder of the lock may have copied the table.
                        self.tables.resolve(id)?;
                        let target = self.tables.target(id)?;
                        if target.came.has(version.origin, position) {
                            continue;
                        }
                        if merges {
                            // It ends every row generation whose end its writer had not seen, however new the row is.
                            let root =
                                row_versions::key_expression(target).map_or(target.oid, |key| key.relation);
                            // A path that filters out TRUNCATE has numbered the steps differently.
                            let step = match verdict {
                                Verdict::Apply => exec::step_of_truncate(target.oid),
                                _ => 0,
                            };
                            let mut later = bgworker::with_latest_snapshot(|| {
                                tombstones::later_lives(root, version, step)
                            })?;
                            let keys: HashSet<Vec<u8>> = later.keys.iter().cloned().collect();
                            self.note_emptied(id, |row, here| {
                                // Its writer's later change has arrived by a path that filters out TRUNCATE.
                                if verdict != Verdict::Apply && matches!(here, RowVersion::Known(here) if here.origin == version.origin && here > version) {
                                    later.keys.extend(row.key().map(|key| key.exact));
                                    return true;
                                }
                                if later.tables.contains(&row.table()) {
                                    return true;
                                }
                                let key = (!keys.is_empty()).then(|| row.key()).flatten();
                                let key = key.filter(|key| key.all().any(|digest| keys.contains(digest)));
                                // The DELETE that follows computes exact digests.
                                later.keys.extend(key.iter().map(|key| key.exact.clone()).filter(|key| !keys.contains(key)));
                                key.is_some()
                            })?;
                            match later.is_empty() {
                                true => ids.push(id),
                                false => lives.push((id, later)),
                            }
                            continue;
                        }
                        let newer = self.note_emptied(
                            id,
                            |_, row| matches!(row, RowVersion::Known(row) if row > version),
                        )?;
                        // It acts as a delete of every key at its commit time, so newer rows stay.
                        match newer {
                            true => late.push(id),
                            false => ids.push(id),
                        }
                    }
                }
            } else {
                self.leave_to_copy(id)?;
            }
        }
        if tentative && ids.len() < all {
            return Err(being_copied());
        }
        for id in ids.iter().chain(&late).chain(lives.iter().map(|(id, _)| id)) {
            self.tables.resolve(*id)?;
            let target = self.tables.target(*id)?;
            bgworker::with_latest_snapshot(|| exec::remember_truncated(target));
            if tombstone_hints::any_waiting() {
                // Parked rows are removed like the rows in the table.
                let later = lives.iter().find(|(other, _)| other == id);
                let later = later.map(|(_, later)| later);
                let before = target.merges.is_empty().then_some(time.0);
                bgworker::with_latest_snapshot(|| parked_rows::truncated(target.oid, before, later))?;
                conflict_parked_rows::met();
            }
        }
        for id in late {
            self.tables.resolve(id)?;
            let keyed = self.tables.shape(id)?.is_keyed();
            let target = self.tables.target(id)?;
            bgworker::with_latest_snapshot(|| {
                as_truncate(target, true, || {
                    delete_rows::empty_of_older(&target.name, time.0, keyed, &noted(target, version)?)
                })
            })?;
        }
        for (id, later) in lives {
            self.tables.resolve(id)?;
            let target = self.tables.target(id)?;
            if let Some(key) = row_versions::key_expression(target) {
                bgworker::with_latest_snapshot(|| {
                    as_truncate(target, true, || {
                        delete_rows::empty_of_others(&target.name, &key.digest, &later)
                    })
                })?;
            }
        }
        if ids.is_empty() {
            return Ok(());
        }
        for id in &ids {
            self.tables.resolve(*id)?;
            if tentative {
                can_wait(self.tables.target(*id)?)?;
            }
        }
        let targets = ids
            .iter()
            .map(|id| self.tables.target(*id))
            .collect::<Result<Vec<_>, _>>()?;
        if ids.len() < all || exec::is_referenced_by_others(&targets) {
            for target in targets {
                bgworker::with_latest_snapshot(|| match delete_rows::is_referenced(&target.name)? {
                    true => as_truncate(target, false, || delete_rows::empty(&target.name)),
                    false => delete_rows::empty(&target.name),
                })?;
            }
            return Ok(());
        }
        exec::truncate(&targets, truncate.flags & Truncate::RESTART_SEQS != 0)?;
        Ok(())
    }

    /// Reports a conflict for each removed row that the writer had not seen. Returns true if any row `stays`.
    fn note_emptied(
        &mut self,
        relation: u32,
        mut stays: impl FnMut(&StandingRow<'_>, RowVersion) -> bool,
    ) -> Result<bool, Failure> {
        let Some(open) = &self.transaction.open else {
            return Ok(false);
        };
        let (remote, origin_lsn, forwarded) = (open.version, open.origin_lsn, open.lane_number != 0);
        let (target, counters) = (self.tables.target(relation)?, self.tables.counters(relation));
        let mut any_stays = false;
        // More entries would only evict each other from the history.
        let mut room = 0..guc::max_conflicts();
        scan::each_row(target, |row| -> Result<(), Failure> {
            let Some(version) = self.stream.origins.version(row.stamp()) else {
                return Ok(());
            };
            if stays(row, version) {
                any_stays = true;
                return Ok(());
            }
            let RowVersion::Known(here) = version else {
                return Ok(());
            };
            if here.origin == remote.origin
                || self.stream.seen.covers(here)
                || forwarded && here.origin == self.stream.provider
            {
                return Ok(());
            }
            let met = Met {
                conflict: Conflict {
                    kind: ConflictType::DeleteOriginDiffers,
                    resolution: Resolution::ApplyRemote,
                },
                rows: room.next().and_then(|_| row.shown()),
                here: Some(here),
            };
            Ok(self
                .conflicts
                .note(&met, target, (remote, origin_lsn), counters)?)
        })?;
        Ok(any_stays)
    }
}
