//! Conflict metadata that is copied with a table: row versions, tombstones and parked rows.

use pgrx::prelude::*;

use super::copy::{self as copy_in, Format};
use super::provider::{Described, Moment};
use super::worker::{Failure, Piece, Work};
use crate::guc;
use crate::logical::apply::conflict::row_versions::{self as conflict_row_versions, KeyExpression};
use crate::logical::apply::conflict::{parked_rows as conflict_parked_rows, sync_versions};
use crate::logical::apply::exec::target::Target;
use crate::logical::catalog::subscription_tables::{self as catalog, ExistingRows};
use crate::logical::catalog::{parked_rows, row_versions, tombstones};
use crate::pg::bgworker;
use crate::pg::error::Report;
use crate::pg::walreceiver::Connection;
use crate::shmem::tombstone_hints;

/// Copies the metadata of one table. Versions are needed for rows that may still conflict with concurrent changes or
/// with parked rows. With only two nodes, neither has changes to the other's rows that the other does not know.
pub(super) fn bring_versions(
    work: &Work,
    piece: &Piece,
    described: &Described,
    target: &Target,
    connection: &mut Connection,
    moment: &Moment,
) -> Result<(), Failure> {
    let Some(key) = conflict_row_versions::key_expression(target) else {
        return Ok(());
    };
    if piece.table.existing_rows != ExistingRows::Keep {
        bgworker::with_latest_snapshot(|| row_versions::forget(key.relation))?;
        bgworker::with_latest_snapshot(|| parked_rows::forget(key.relation))?;
    }
    let waits = bring_waiting(described, &key, connection)?;
    // Tombstones distinguish the row generations of merge columns, even between two nodes.
    if moment.others || !target.merges.is_empty() {
        bring_deaths(work, described, &key, connection, moment)?;
        bring_truncates(work, piece, described, connection)?;
    }
    if !moment.others && !waits {
        return Ok(());
    }
    let most = guc::max_row_versions();
    if most == 0 {
        return Ok(());
    }
    let command = described.versions_command(target, &key, moment, most, work.provider);
    connection.start_copy(&command).map_err(Failure::Refused)?;
    let table = bgworker::with_latest_snapshot(row_versions::table)?;
    let brought = copy_in::into_columns(table, &[0, 1, 2, 3, 5], Format::Text, connection, &mut |_| ());
    if !target.merges.is_empty() {
        sync_versions::count_versions(target);
    }
    if brought >= most.unsigned_abs().into() {
        let name = piece.table.qualified_name();
        Report::new(
            PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION,
            format!("pg_ha did not copy all row versions of table \"{name}\""),
        )
        .detail(format!(
            "The limit \"ha.max_row_versions\" ({most}) has been reached. The other rows count as older than \
             \"ha.conflict_horizon\"."
        ))
        .log();
    }
    Ok(())
}

/// Copies the provider's parked rows, which are stored outside the table. Returns false if there are none.
fn bring_waiting(
    described: &Described,
    key: &KeyExpression,
    connection: &mut Connection,
) -> Result<bool, Failure> {
    let command = described.waiting_command(key);
    connection.start_copy(&command).map_err(Failure::Refused)?;
    let table = bgworker::with_latest_snapshot(parked_rows::table)?;
    let columns: Vec<usize> = (0..10).collect();
    let brought = copy_in::into_columns(table, &columns, Format::Text, connection, &mut |_| ());
    if brought > 0 {
        let partitions = described.partitions_of_waiting(connection)?;
        bgworker::with_latest_snapshot(|| parked_rows::assign(key.relation, partitions))?;
        bgworker::with_latest_snapshot(|| parked_rows::number_columns(key.relation))?;
        tombstone_hints::count_waiting(key.relation.to_u32());
        conflict_parked_rows::met();
    }
    Ok(brought > 0)
}

/// Copies the provider's tombstones: an older change of a deleted row may still arrive here.
fn bring_deaths(
    work: &Work,
    described: &Described,
    key: &KeyExpression,
    connection: &mut Connection,
    moment: &Moment,
) -> Result<(), Failure> {
    bgworker::with_latest_snapshot(|| tombstones::note_forgotten(&moment.forgotten))?;
    tombstones::heed_forgotten(&moment.forgotten);
    let command = described.deaths_command(key, work.provider);
    connection.start_copy(&command).map_err(Failure::Refused)?;
    let table = bgworker::with_latest_snapshot(tombstones::table)?;
    let brought = copy_in::into_columns(table, &[0, 1, 2, 3, 4], Format::Text, connection, &mut |_| ());
    if brought > 0 {
        tombstone_hints::count_death(key.relation.to_u32());
    }
    Ok(())
}

/// Copies the tombstones of TRUNCATE. They are recorded per partition, and partitions may differ between the nodes.
fn bring_truncates(
    work: &Work,
    piece: &Piece,
    described: &Described,
    connection: &mut Connection,
) -> Result<(), Failure> {
    let ours = (piece.table.schema.clone(), piece.table.name.clone());
    for (name, version, step) in described.truncates(connection, work.provider)? {
        let qualified = pgrx::spi::quote_qualified_identifier(&name.0, &name.1);
        if let Some(oid) = bgworker::with_latest_snapshot(|| catalog::oid_of(&qualified))?
            && (name == ours
                || bgworker::with_latest_snapshot(|| catalog::tables_above(&name.0, &name.1))?
                    .contains(&ours))
        {
            sync_versions::remember_truncate(oid, version, |_| step);
        }
    }
    Ok(())
}
