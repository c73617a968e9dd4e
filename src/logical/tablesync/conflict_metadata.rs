//! Conflict metadata that is copied with a table: row versions, tombstones and parked rows.

use super::copy::{self as copy_in, Format};
use super::provider::{ProviderTable, SnapshotInfo};
use super::worker::{Failure, SyncJob, SyncTable};
use crate::guc;
use crate::logical::apply::exec::row_key;
use crate::logical::apply::exec::row_key::KeyExpression;
use crate::logical::apply::exec::target::Target;
use crate::logical::apply::exec::truncate;
use crate::logical::catalog::residency;
use crate::logical::catalog::subscription_tables::{self as catalog, ExistingRows};
use crate::logical::catalog::{parked_rows, row_versions, tombstones};
use crate::logical::conflict::{parked_rows as conflict_parked_rows, sync_versions};
use crate::pg::bgworker;
use crate::pg::walreceiver::Connection;
use crate::shmem::tombstone_hints;

/// Copies the metadata of one table. Versions are needed for rows that may still conflict with concurrent changes or
/// with parked rows. With only two nodes, neither has changes to the other's rows that the other does not know.
pub(super) fn copy_row_versions(
    work: &SyncJob,
    piece: &SyncTable,
    described: &ProviderTable,
    target: &Target,
    connection: &mut Connection,
    snapshot: &SnapshotInfo,
) -> Result<(), Failure> {
    let Some(key) = row_key::key_expression(target) else {
        return Ok(());
    };
    if piece.table.existing_rows != ExistingRows::Keep {
        bgworker::with_latest_snapshot(|| row_versions::remove_all(key.relation))?;
        // A parked row may be private.
        if described.has_parked_rows || !residency::is_private(target.oid) {
            bgworker::with_latest_snapshot(|| parked_rows::remove_all(key.relation))?;
        }
    }
    let has_parked_rows = described.has_parked_rows && copy_parked_rows(described, &key, connection)?;
    // Tombstones distinguish the row generations of merge columns, even between two nodes.
    if snapshot.others || !target.merges.is_empty() {
        let mut pruned = snapshot.pruned.clone();
        pruned.retain_mut(|entry| {
            let theirs = entry.tables.replace(vec![key.relation]);
            theirs.is_none_or(|tables| tables.contains(&described.oid.into()))
        });
        bgworker::with_latest_snapshot(|| tombstones::save_force_pruned(&pruned))?;
        tombstones::publish_force_pruned(&pruned);
        if described.has_tombstones {
            copy_tombstones(work, described, &key, connection)?;
            copy_truncate_tombstones(work, piece, described, connection)?;
        }
    }
    if !snapshot.others && !has_parked_rows {
        return Ok(());
    }
    let limit = guc::max_row_versions();
    if limit == 0 {
        return Ok(());
    }
    let command = described.versions_command(target, &key, snapshot, limit, work.provider);
    connection.start_copy(&command).map_err(Failure::Refused)?;
    let table = bgworker::with_latest_snapshot(row_versions::table)?;
    let copied = copy_in::into_columns(table, &[0, 1, 2, 3, 5], Format::Text, connection, &mut |_| ());
    if !target.merges.is_empty() {
        // The versions carry more than a time.
        for oid in truncate::with_partitions(target) {
            tombstone_hints::count_version(oid.to_u32());
        }
    }
    if copied >= limit.unsigned_abs().into() {
        let name = piece.table.qualified_name();
        report!(ERRCODE_SUCCESSFUL_COMPLETION, "pg_ha did not copy all row versions of table \"{name}\"")
        .detail(format!(
            "The limit \"ha.max_row_versions\" ({limit}) has been reached. The other rows count as older than \
             \"ha.conflict_horizon\"."
        ))
        .log();
    }
    Ok(())
}

/// The statements that [`copy_row_versions`] will run, if they are all copies that can be requested in advance.
pub(super) fn commands(
    work: &SyncJob,
    described: &ProviderTable,
    target: &Target,
    snapshot: &SnapshotInfo,
) -> Option<Vec<String>> {
    if described.has_parked_rows || described.has_tombstones && (snapshot.others || !target.merges.is_empty())
    {
        return None;
    }
    let limit = guc::max_row_versions();
    let key = row_key::key_expression(target).filter(|_| snapshot.others && limit != 0);
    let command = |key| described.versions_command(target, key, snapshot, limit, work.provider);
    Some(key.iter().map(command).collect())
}

/// Copies the provider's parked rows, which are stored outside the table. Returns false if there are none.
fn copy_parked_rows(
    described: &ProviderTable,
    key: &KeyExpression,
    connection: &mut Connection,
) -> Result<bool, Failure> {
    let command = described.parked_rows_command(key);
    connection.start_copy(&command).map_err(Failure::Refused)?;
    let table = bgworker::with_latest_snapshot(parked_rows::table)?;
    let columns: Vec<usize> = (0..10).collect();
    let copied = copy_in::into_columns(table, &columns, Format::Text, connection, &mut |_| ());
    if copied > 0 {
        let partitions = described.parked_row_partitions(connection)?;
        bgworker::with_latest_snapshot(|| parked_rows::assign(key.relation, partitions))?;
        bgworker::with_latest_snapshot(|| parked_rows::number_columns(key.relation))?;
        tombstone_hints::count_parked(key.relation.to_u32());
        conflict_parked_rows::mark_touched();
    }
    Ok(copied > 0)
}

/// Copies the provider's tombstones: an older change of a deleted row may still arrive here.
fn copy_tombstones(
    work: &SyncJob,
    described: &ProviderTable,
    key: &KeyExpression,
    connection: &mut Connection,
) -> Result<(), Failure> {
    let command = described.tombstones_command(key, work.provider);
    connection.start_copy(&command).map_err(Failure::Refused)?;
    let table = bgworker::with_latest_snapshot(tombstones::table)?;
    let copied = copy_in::into_columns(table, &[0, 1, 2, 3, 4], Format::Text, connection, &mut |_| ());
    if copied > 0 {
        tombstone_hints::count_tombstone(key.relation.to_u32());
    }
    Ok(())
}

/// Copies the tombstones of TRUNCATE. They are recorded per partition, and partitions may differ between the nodes.
fn copy_truncate_tombstones(
    work: &SyncJob,
    piece: &SyncTable,
    described: &ProviderTable,
    connection: &mut Connection,
) -> Result<(), Failure> {
    let ours = (piece.table.schema.clone(), piece.table.name.clone());
    for (name, version, step) in described.truncates(connection, work.provider)? {
        let qualified = pgrx::spi::quote_qualified_identifier(&name.0, &name.1);
        if let Some(oid) = bgworker::with_latest_snapshot(|| catalog::oid_of(&qualified))?
            && (name == ours
                || bgworker::with_latest_snapshot(|| catalog::partition_ancestors(&name.0, &name.1))?
                    .contains(&ours))
        {
            sync_versions::record_truncate(oid, version, |_| step);
        }
    }
    Ok(())
}
