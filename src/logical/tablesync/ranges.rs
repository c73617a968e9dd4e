//! Parallel copy of a large table: range workers fetch block ranges, and the tablesync worker inserts their rows.
//!
//! Range workers are parallel workers of the tablesync worker's transaction. Each has its own connection to the
//! provider, with the snapshot of the copy's slot. They parse the rows and check the constraints. Only the tablesync
//! worker writes, so the copy still commits or aborts as a whole.
#![allow(unsafe_code)]

use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::sql::quote_literal;
use pg_ha_replication::apply::copy_ranges;
use pg_ha_replication::subscription_options::Compression;
use pg_ha_replication::subscription_options::RunAs;
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use super::copy::{self as copy_in, Format};
use super::provider::{self, ProviderTable, number, one, text};
use super::worker::{Failure, SyncJob, SyncTable, mask_secrets};
use crate::guc;
use crate::logical::apply::exec::ApplyError;
use crate::logical::apply::exec::target::Target;
use crate::logical::catalog::subscription_tables::ExistingRows;
use crate::node::capacity;
use crate::pg::bulk_insert::BulkInsert;
use crate::pg::error::Report;
use crate::pg::parallel::{self, ParallelWorker};
use crate::pg::run_as::{self, ApplyUser, Operation};
use crate::pg::walreceiver::{Connection, StreamError};
use crate::pg::{bgworker, injection, spi};
use crate::shmem::tablesync;

/// The fixed OID of the access method `heap`.
const HEAP: u32 = 2;

/// What the tablesync worker passes to its range workers.
#[derive(serde::Serialize, serde::Deserialize)]
struct RangeTask {
    dsn: String,
    compression: Compression,
    application_name: String,
    /// The identifier of the exported snapshot.
    snapshot: String,
    /// Qualified and quoted; the same on both nodes.
    name: String,
    provider_oid: u32,
    blocks: u32,
    /// The query for all rows. It ends with a WHERE clause that AND can extend.
    query: String,
    format: Format,
    local_oid: u32,
    columns: Vec<usize>,
    as_owner: bool,
    subscription_id: i32,
    table_id: i32,
}

/// Copies the table's rows with range workers, and returns their number. Returns None, with nothing written, if the
/// table does not qualify or no worker could begin.
pub(super) fn copy(
    work: &SyncJob,
    piece: &SyncTable,
    (described, target): (&ProviderTable, &Target),
    format: Format,
    connection: &mut Connection,
) -> Result<Option<u64>, Failure> {
    let copies = tablesync::all().filter(|copy| copy.leads()).count();
    let workers = local_workers(piece, described, target, copies)?;
    if workers == 0 {
        return Ok(None);
    }
    target.check(Operation::Insert)?;
    let (blocks, free_walsenders) = lock_and_measure(connection, described)?;
    let ranges = copy_ranges::count(blocks);
    let workers = workers.min(copy_ranges::share_of(free_walsenders, copies));
    if workers == 0 || ranges == 1 {
        return Ok(None);
    }
    let exported = connection.query("SELECT pg_catalog.pg_export_snapshot()", 1);
    let task = RangeTask {
        dsn: work.subscription.dsn.clone(),
        compression: work.subscription.compression(),
        application_name: format!(
            "pg_ha {} {} ranges {}",
            work.here, work.subscription.name, target.name
        ),
        snapshot: text(&one(exported.map_err(Failure::Refused)?)?, 0)?.to_owned(),
        name: described.table.qualified_name(),
        provider_oid: described.oid,
        blocks,
        query: described.range_query(),
        format,
        local_oid: target.oid.to_u32(),
        columns: target.columns.iter().map(|column| column.index).collect(),
        as_owner: ApplyUser::switches(),
        subscription_id: piece.table.subscription_id,
        table_id: piece.table.table_id,
    };
    let task = serde_json::to_vec(&task).map_err(|error| Failure::Raised(invalid_task(&error)))?;
    let (mut rows, mut complete) = (0, 0);
    // SAFETY: `is_plain` has checked the access method, and the table is locked.
    let mut heap = unsafe { BulkInsert::begin(target.oid) };
    let started = bgworker::with_latest_snapshot(|| {
        parallel::gather(
            c"pg_ha_range_worker_main",
            workers.min(ranges as usize),
            &task,
            |message| {
                if message.is_empty() {
                    complete += 1;
                } else {
                    // SAFETY: a batch of `run`, which formed it for this table in this transaction.
                    rows += unsafe { heap.insert(message) };
                    piece.copy.rows.store(rows, Relaxed);
                }
            },
        )
    });
    heap.finish();
    if complete == 0 && rows == 0 {
        return Ok(None);
    }
    if complete != ranges {
        let message = format!("range workers copied only {complete} of {ranges} ranges");
        return Err(Failure::Raised(report!(ERRCODE_INTERNAL_ERROR, message)));
    }
    log!(
        "pg_ha loaded table {} in {ranges} ranges, with range workers: {started}",
        target.name
    );
    Ok(Some(rows))
}

/// How many range workers this node can give the table; 0 if it does not qualify.
fn local_workers(
    piece: &SyncTable,
    described: &ProviderTable,
    target: &Target,
    copies: usize,
) -> Result<usize, spi::Error> {
    let table = &piece.table;
    // After a permanent error the next attempt is serial. That cures an error which only range workers have, and gives
    // any other its line and column.
    if table.expected_bytes < copy_ranges::MIN_TABLE_BYTES
        || table.existing_rows == ExistingRows::Keep
        || table.failed
        || !described.only
    {
        return Ok(0);
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let limit = copy_ranges::worker_limit(guc::sync_range_workers(), cores);
    if limit == 0 || !bgworker::with_latest_snapshot(|| is_plain(target))? {
        return Ok(0);
    }
    let free = bgworker::with_latest_snapshot(capacity::free_background_workers)?;
    Ok(limit.min(copy_ranges::share_of(free, copies)))
}

/// Whether loading the local table takes only heap inserts, and only immutable functions that are built in. Others may not
/// be able to run in a parallel worker, which also keeps its session user. Call it after the indexes were deferred.
fn is_plain(target: &Target) -> Result<bool, spi::Error> {
    let query = format!(
        "SELECT c.relkind = 'r' AND c.relam = {HEAP} AND NOT c.relispartition \
            AND NOT EXISTS (SELECT FROM pg_catalog.pg_index WHERE indrelid = $1 AND indisready) \
            AND NOT EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgrelid = $1 AND tgenabled IN ('A', 'R')) \
            AND (SELECT pg_catalog.count(*) = $2 \
                        AND pg_catalog.bool_and(t.oid < 16384 OR coalesce(e.typtype, t.typtype) IN ('b', 'e')) \
                   FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_type t ON t.oid = a.atttypid \
                   LEFT JOIN pg_catalog.pg_type e ON e.oid = t.typelem \
                  WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped) \
            AND NOT EXISTS (SELECT FROM pg_catalog.pg_constraint k \
                              JOIN pg_catalog.pg_depend d ON d.objid = k.oid \
                               AND d.classid = 'pg_catalog.pg_constraint'::pg_catalog.regclass \
                             WHERE k.conrelid = $1 AND k.contype = 'c' \
                               AND d.refclassid <> 'pg_catalog.pg_class'::pg_catalog.regclass) \
            AND NOT EXISTS (SELECT FROM pg_catalog.pg_constraint k, \
                                        pg_catalog.regexp_matches(k.conbin::text, 'funcid ([0-9]+)', 'g') called (ids) \
                              JOIN pg_catalog.pg_proc f ON f.oid = ids[1]::oid \
                             WHERE k.conrelid = $1 AND f.provolatile <> 'i') \
           FROM pg_catalog.pg_class c WHERE c.oid = $1"
    );
    let arguments = [target.oid.into(), (target.columns.len() as i64).into()];
    Ok(spi::read_one(&query, &arguments, |row| row.maybe(1))?.flatten() == Some(true))
}

/// Locks the provider's table until the snapshot's transaction ends, so that nothing moves its rows between two ranges.
/// Returns its number of blocks (0 if it cannot be read by ranges), and the provider's free walsenders.
fn lock_and_measure(connection: &mut Connection, described: &ProviderTable) -> Result<(u32, usize), Failure> {
    // Unlike LOCK TABLE, this works with privileges on some columns only.
    let lock = format!(
        "SELECT NULL::text FROM ONLY {} LIMIT 0",
        described.table.qualified_name()
    );
    connection.query(&lock, 1).map_err(Failure::Refused)?;
    let query = format!(
        "SELECT coalesce(CASE relam WHEN {HEAP} THEN pg_catalog.pg_relation_size(oid) END \
                         / pg_catalog.current_setting('block_size')::bigint, 0)::text, \
                greatest(pg_catalog.current_setting('max_wal_senders')::bigint \
                         - (SELECT pg_catalog.count(*) FROM pg_catalog.pg_stat_replication), 0)::text \
           FROM pg_catalog.pg_class WHERE oid = {}",
        described.oid
    );
    let row = one(connection.query(&query, 2).map_err(Failure::Refused)?)?;
    Ok((number(&row, 0)?, number(&row, 1)?))
}

fn invalid_task(error: &serde_json::Error) -> Report {
    let message = format!("could not pass the task to a range worker: {error}");
    report!(ERRCODE_INTERNAL_ERROR, message)
}

/// A range worker: sends the rows of each range that it claims, and then an empty message. One that cannot begin claims
/// nothing, and leaves the ranges to the others.
pub(crate) fn run(worker: &ParallelWorker) {
    let task: RangeTask =
        serde_json::from_slice(worker.task).unwrap_or_else(|error| invalid_task(&error).raise());
    let mut connection = match connect(&task) {
        Ok(connection) => connection,
        Err(error) => {
            let reason = mask_secrets(&task.dsn, &error.to_string());
            log!(
                "pg_ha continues the copy of table {} without one of its range workers: {reason}",
                task.name
            );
            return;
        }
    };
    run_as::run_as(if task.as_owner {
        RunAs::TableOwner
    } else {
        RunAs::SubscriptionOwner
    });
    let table = Oid::from_u32(task.local_oid);
    let progress = tablesync::find(task.subscription_id, task.table_id);
    while let Some(range) = copy_ranges::condition(task.blocks, worker.claim_part()) {
        let command = format!(
            "COPY ({} AND {range}) TO STDOUT WITH (FORMAT {})",
            task.query,
            task.format.as_str()
        );
        connection
            .start_copy(&command)
            .unwrap_or_else(|error| copy_in::raise(&error));
        let mut bytes = 0;
        let loaded = run_as::as_owner_of(table, &task.name, Operation::Insert, || {
            copy_in::into_batches(
                table,
                &task.columns,
                task.format,
                &mut connection,
                &mut |chunk| bytes += chunk as u64,
                &mut |batch| {
                    worker.send(batch.bytes());
                    injection::point!("range_batch_sent");
                },
            );
        });
        loaded.unwrap_or_else(|error| Report::from(&ApplyError::from(error)).raise());
        if let Some(progress) = progress {
            progress.bytes.fetch_add(bytes, Relaxed);
        }
        worker.send(&[]);
    }
    // The lock does not keep the schema from being renamed, and each range looks the name up again.
    let query = format!(
        "SELECT NULL::text WHERE pg_catalog.to_regclass({})::oid = {}",
        quote_literal(&task.name),
        task.provider_oid
    );
    let same = connection.query(&query, 1);
    if same.unwrap_or_else(|error| copy_in::raise(&error)).is_empty() {
        report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            Failure::Renamed.to_string()
        )
        .raise();
    }
}

/// Connects to the provider, and begins a transaction that sees what the tablesync worker's sees.
fn connect(task: &RangeTask) -> Result<Connection, StreamError> {
    let mut connection = Connection::open(&task.dsn, &task.application_name, task.compression)?;
    provider::limit_send_time(&mut connection)?;
    provider::begin_reading(&mut connection)?;
    let commands = [
        &format!("SET TRANSACTION SNAPSHOT {}", quote_literal(&task.snapshot)),
        // Waiting could be a deadlock that the provider cannot see: behind a request that waits for the tablesync
        // worker's lock.
        &format!("LOCK TABLE ONLY {} IN ACCESS SHARE MODE NOWAIT", task.name),
        // Any other plan would read the whole table or index for each range.
        "SET enable_tidscan = on",
        "SET enable_seqscan = off",
        "SET enable_indexscan = off",
        "SET enable_bitmapscan = off",
    ];
    connection.command(&commands.join("; "))?;
    Ok(connection)
}
