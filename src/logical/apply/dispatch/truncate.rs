//! TRUNCATE in the dispatcher: decides for each table whether to truncate it or to delete only its older rows.

use std::collections::HashSet;

use pg_ha_model::Lsn;
use pg_ha_replication::conflict::types::{Conflict, ConflictType, Resolution, Version};
use pg_ha_replication::conflict::{RejectReason, RowVersion};
use pg_ha_replication::origin::dedup::DedupAction;
use pg_ha_replication::protocol::codec::Truncate;
use pgrx::pg_sys::Oid;

use super::two_phase::{being_copied, check_preparable};
use super::{ApplierError, Dispatcher};
use crate::guc;
use crate::logical::apply::exec::relay::as_truncate;
use crate::logical::apply::exec::row_key;
use crate::logical::apply::exec::target::Target;
use crate::logical::apply::exec::truncate::delete_rows::{self, DeleteRowsError, RecordedVersions};
use crate::logical::apply::exec::truncate::scan::{self, ScannedRow};
use crate::logical::apply::exec::{self, CommitInfo};
use crate::logical::apply::resolve::DetectedConflict;
use crate::logical::catalog::parked_rows;
use crate::logical::catalog::residency;
use crate::logical::catalog::tombstones::{self, LaterGenerations};
use crate::logical::conflict::{frozen, parked_rows as conflict_parked_rows};
use crate::pg::bgworker;
use crate::shmem::tombstone_hints;

/// The recorded row versions that matter for a TRUNCATE with this version.
fn recorded_versions(target: &Target, version: Version) -> Result<RecordedVersions, DeleteRowsError> {
    let key = row_key::key_expression(target);
    Ok(delete_rows::recorded_versions(
        &target.name,
        key.as_ref(),
        version,
    )?)
}

/// The key digests and writers of the frozen rows that SQL would take for newer than they are. Fails if a row may be
/// newer than a TRUNCATE with this version, or far older.
fn misdated_rows(target: &Target, version: Version) -> Result<Vec<(Vec<u8>, u32)>, ApplierError> {
    let mut found = Vec::new();
    if !frozen::has_wrapped() {
        return Ok(found);
    }
    let doubt = || ApplierError::unresolvable(target, RejectReason::OtherRowOfUnknownAge);
    scan::each_row(target, |row| {
        match row.commit_info() {
            CommitInfo::InDoubt { timestamp, .. } if timestamp >= version.timestamp.0 => return Err(doubt()),
            frozen::ANCIENT => found.push((row.key().ok_or_else(doubt)?.exact, row.writer())),
            _ => {}
        }
        Ok(())
    })?;
    Ok(found)
}

/// The SQL condition of the rows that a TRUNCATE with this version concerns. None: all.
fn shared_rows(target: &Target, version: Version) -> Option<String> {
    residency::rows_shared_with(version.origin.get(), target.oid)
}

/// What a TRUNCATE removes from one table.
enum Removal {
    Nothing,
    All,
    /// All rows, one by one, because the table is in use.
    EachRow,
    OlderRows,
    AllBut(LaterGenerations),
}

/// Removes all rows of these tables, if possible with one TRUNCATE. `are_all`: the provider has truncated no others.
fn empty(
    targets: &[&Target],
    in_use: &[Oid],
    are_all: bool,
    restarts_sequences: bool,
) -> Result<(), ApplierError> {
    if targets.iter().any(|target| target.is_mirrored) {
        // TRUNCATE rejects tables with pending trigger events, of which there can be more here than on the provider.
        crate::pg::run_as::fire_deferred();
    }
    if are_all && in_use.is_empty() && !exec::is_referenced_by_others(targets) {
        return Ok(exec::truncate(targets, restarts_sequences)?);
    }
    for target in targets {
        bgworker::with_latest_snapshot(|| {
            if in_use.contains(&target.oid) || !delete_rows::can_truncate(&target.name)? {
                as_truncate(target, false, || delete_rows::delete_each(&target.name))
            } else {
                delete_rows::delete_all(&target.name)
            }
        })?;
    }
    Ok(())
}

impl Dispatcher {
    pub(super) fn truncate(&mut self, truncate: &Truncate<'_>) -> Result<(), ApplierError> {
        self.count_skipped();
        let Some(open) = self.transaction.open.as_ref().filter(|open| !open.skip) else {
            return Ok(());
        };
        // Tables whose copy covers this TRUNCATE keep their rows. The server would then refuse to truncate the tables
        // that they reference.
        let all = truncate.relations.iter().count();
        let (end_lsn, is_prepare, time) = (open.end_lsn, open.is_prepare, open.version.timestamp);
        let position = Lsn(open.origin_lsn);
        self.tables.close();
        let (version, restarts_sequences) = (open.version, truncate.flags & Truncate::RESTART_SEQS != 0);
        let (mut ids, mut late, mut with_generations) = (Vec::with_capacity(all), Vec::new(), Vec::new());
        // Only a real TRUNCATE can be prepared, or restart sequences.
        let (may_delete, mut in_use) = (!is_prepare && !restarts_sequences, Vec::new());
        for id in truncate.relations.iter() {
            if !self.tables.may_truncate(id, end_lsn)? {
                self.skip_for_copy(id)?;
                continue;
            }
            match self.removal(id, version, position, may_delete)? {
                Removal::Nothing => {}
                Removal::All => ids.push(id),
                Removal::EachRow => {
                    ids.push(id);
                    in_use.push(self.tables.target(id)?.oid);
                }
                Removal::OlderRows => late.push(id),
                Removal::AllBut(later) => with_generations.push((id, later)),
            }
        }
        if is_prepare && ids.len() < all {
            return Err(being_copied());
        }
        for id in ids
            .iter()
            .chain(&late)
            .chain(with_generations.iter().map(|(id, _)| id))
        {
            self.tables.resolve(*id)?;
            let target = self.tables.target(*id)?;
            bgworker::with_latest_snapshot(|| exec::record_truncated(target));
            if tombstone_hints::any_parked() && shared_rows(target, version).is_none() {
                // Parked rows are removed like the rows in the table.
                let later = with_generations.iter().find(|(other, _)| other == id);
                let later = later.map(|(_, later)| later);
                let before = target.merges.is_empty().then_some(time.0);
                bgworker::with_latest_snapshot(|| parked_rows::truncated(target.oid, before, later))?;
                conflict_parked_rows::mark_touched();
            }
        }
        for id in late {
            self.tables.resolve(id)?;
            let keyed = self.tables.shape(id)?.is_keyed();
            let target = self.tables.target(id)?;
            let misdated = misdated_rows(target, version)?;
            bgworker::with_latest_snapshot(|| {
                as_truncate(target, true, || {
                    delete_rows::delete_older(
                        &target.name,
                        time.0,
                        keyed,
                        &recorded_versions(target, version)?.with_older(&misdated),
                        shared_rows(target, version).as_deref().unwrap_or("true"),
                    )
                })
            })?;
        }
        for (id, later) in with_generations {
            self.tables.resolve(id)?;
            let target = self.tables.target(id)?;
            if let Some(key) = row_key::key_expression(target) {
                bgworker::with_latest_snapshot(|| {
                    as_truncate(target, true, || {
                        let shared = shared_rows(target, version).unwrap_or_else(|| "true".to_owned());
                        delete_rows::delete_earlier_generations(&target.name, &key.digest, &later, &shared)
                    })
                })?;
            }
        }
        if ids.is_empty() {
            return Ok(());
        }
        for id in &ids {
            self.tables.resolve(*id)?;
            if is_prepare {
                check_preparable(self.tables.target(*id)?, false)?;
            }
        }
        let targets = ids.iter().map(|id| self.tables.target(*id));
        let targets = targets.collect::<Result<Vec<_>, _>>()?;
        empty(&targets, &in_use, ids.len() == all, restarts_sequences)
    }

    /// Locks a table, and decides which of its rows go.
    fn removal(
        &mut self,
        id: u32,
        version: Version,
        position: Lsn,
        may_delete: bool,
    ) -> Result<Removal, ApplierError> {
        self.tables.resolve(id)?;
        let merges = !self.tables.target(id)?.merges.is_empty();
        let action = self.check_duplicate_truncate(id)?;
        match action {
            DedupAction::Skip => return Ok(Removal::Nothing),
            // Keep the rows of later transactions that another path delivered: they are not applied again. The later
            // changes of this transaction are, if the table has a key.
            DedupAction::Late | DedupAction::Reapply | DedupAction::RecheckDelete if !merges => {
                return Ok(Removal::OlderRows);
            }
            _ => {}
        }
        let target = self.tables.target(id)?;
        let has_private_rows = shared_rows(target, version).is_some();
        let is_in_use = may_delete && !merges && exec::truncate::is_in_use(target);
        if !is_in_use {
            exec::lock_to_truncate(target);
        }
        // The previous holder of the lock may have copied the table.
        self.tables.resolve(id)?;
        if self
            .tables
            .target(id)?
            .sync_progress
            .covers(version.origin, position)
        {
            return Ok(Removal::Nothing);
        }
        if merges {
            let later = self.later_generations(id, version, action)?;
            return Ok(if later.is_empty() && !has_private_rows {
                Removal::All
            } else {
                Removal::AllBut(later)
            });
        }
        if has_private_rows {
            return Ok(Removal::OlderRows);
        }
        // It acts as a delete of every key at its commit time, so newer rows stay.
        let is_newer = |_: &ScannedRow<'_>, row| matches!(row, RowVersion::Known(row) if row > version);
        Ok(match self.report_truncate_conflicts(id, is_newer)? {
            true => Removal::OlderRows,
            false if is_in_use => Removal::EachRow,
            false => Removal::All,
        })
    }

    /// The rows that stay in a table with merge columns.
    fn later_generations(
        &mut self,
        id: u32,
        version: Version,
        action: DedupAction,
    ) -> Result<LaterGenerations, ApplierError> {
        let target = self.tables.target(id)?;
        // It ends every row generation whose end its writer had not seen, however new the row is.
        let root = row_key::key_expression(target).map_or(target.oid, |key| key.relation);
        // A path that filters out TRUNCATE has numbered the steps differently.
        let step = match action {
            DedupAction::Apply => exec::step_of_truncate(target.oid),
            _ => 0,
        };
        let mut later =
            bgworker::with_latest_snapshot(|| tombstones::later_generations(root, version, step))?;
        let keys: HashSet<Vec<u8>> = later.keys.iter().cloned().collect();
        self.report_truncate_conflicts(id, |row, here| {
            // Its writer's later change has arrived by a path that filters out TRUNCATE.
            if action != DedupAction::Apply
                && matches!(here, RowVersion::Known(here) if here.origin == version.origin && here > version)
            {
                later.keys.extend(row.key().map(|key| key.exact));
                return true;
            }
            if later.tables.contains(&row.table()) {
                return true;
            }
            let key = (!keys.is_empty()).then(|| row.key()).flatten();
            let key = key.filter(|key| key.all().any(|digest| keys.contains(digest)));
            // The DELETE that follows computes exact digests.
            later.keys.extend(
                key.iter()
                    .map(|key| key.exact.clone())
                    .filter(|key| !keys.contains(key)),
            );
            key.is_some()
        })?;
        Ok(later)
    }

    /// Reports a conflict for each removed row that the writer had not seen. Returns true if any row `stays`.
    fn report_truncate_conflicts(
        &mut self,
        relation: u32,
        mut stays: impl FnMut(&ScannedRow<'_>, RowVersion) -> bool,
    ) -> Result<bool, ApplierError> {
        let Some(open) = &self.transaction.open else {
            return Ok(false);
        };
        let (remote, origin_lsn, forwarded) = (open.version, open.origin_lsn, open.path_id != 0);
        let (target, counters) = (self.tables.target(relation)?, self.tables.counters(relation));
        let mut any_stays = false;
        // More entries would only evict each other from the history.
        let mut capacity = 0..guc::max_conflicts();
        scan::each_row(target, |row| -> Result<(), ApplierError> {
            let Some(version) = self.stream.origins.version(row.commit_info()) else {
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
            let detected = DetectedConflict {
                conflict: Conflict {
                    kind: ConflictType::DeleteOriginDiffers,
                    resolution: Resolution::ApplyRemote,
                },
                rows: capacity
                    .next()
                    .and(self.context.row_size_limit)
                    .map(|limit| row.to_json(limit)),
                here: Some(here),
            };
            Ok(self
                .conflicts
                .record(&detected, target, (remote, origin_lsn), counters)?)
        })?;
        Ok(any_stays)
    }
}
