//! The tablesync worker: copies one table of a subscription, or several small ones, and exits. The supervisor starts up
//! to `ha.sync_workers` of them per subscription.
//!
//! One local transaction does everything. It removes the existing rows, copies the provider's rows as of a temporary
//! slot's snapshot, builds the indexes of larger tables, applies later changes up to the applier's position, and
//! records that position in the catalog. So a crash on either side leaves the tables unchanged and the copy pending.
//! [`tablesync`] describes how the applier takes over.
//!
//! Copied rows have the provider's tablesync origin, and the snapshot's conflict horizon as their commit time. The true
//! versions of newer rows are copied into `ha.row_versions`. So a change that the provider had already overwritten does
//! not win when it arrives late from a third node.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release, SeqCst};
use std::time::Duration;

use pg_ha_model::{Lsn, NodeId};
use pg_ha_replication::protocol::codec::CodecError;
use pg_ha_replication::protocol::validate::StreamError as OrderError;
use pgrx::prelude::*;

use super::catchup::CatchUp;
use super::copy::{self as copy_in, Format};
use super::provider::{self, ProviderTable, SnapshotInfo};
use super::shared_part::SharedPart;
use super::suspended_checks::SuspendedChecks;
use super::{conflict_metadata, deferred_indexes, describe, ranges, wait_for_provider};
use crate::guc;
use crate::logical::apply::error::context_sentence;
use crate::logical::apply::exec::error_context::take_context;
use crate::logical::apply::exec::row_key;
use crate::logical::apply::exec::target::Target;
use crate::logical::apply::exec::truncate::delete_rows;
use crate::logical::apply::exec::{self, ApplyError};
use crate::logical::apply::toast_fetch::ToastFetchError;
use crate::logical::catalog::repset_tables;
use crate::logical::catalog::subscription_tables::{
    self as catalog, CopiedTable, ExistingRows, PendingTable,
};
use crate::logical::catalog::worker_config::{self, PlannedSubscription};
use crate::logical::catalog::worker_errors::{not_a_node, origin_not_created};
use crate::logical::catalog::{copied_progress, join_state, origins};
use crate::logical::clock;
use crate::node::events::{self, Severity};
use crate::pg::error::{Report, sqlstate_text};
use crate::pg::origin::{self, Origin};
use crate::pg::walreceiver::{Connection, StreamError};
use crate::pg::xact;
use crate::pg::{bgworker, latch, run_as, server, spi};
use crate::shmem::tablesync::{self, SyncPhase};
use crate::shmem::{self, layout, subscription};

/// Why a copy ended without success.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("could not connect to the provider: {0}")]
    Unreachable(StreamError),
    #[error("lost the connection to the provider: {}", .0.message())]
    Lost(Report),
    #[error("request to the provider failed: {0}")]
    Refused(StreamError),
    #[error("table does not exist on the provider")]
    TableMissing,
    #[error("table is not in any of the subscription's replication sets on the provider")]
    NotPublished,
    #[error("relation is not a table or partitioned table on the provider")]
    NoTable,
    #[error("the provider publishes the table as a partition of \"{0}\"")]
    PartOf(String),
    #[error("the provider has quarantined changes to the table from node \"{origin}\"")]
    InQuarantine { origin: String, exception: String },
    #[error("the provider has not applied the changes of node \"{node}\" up to {position}")]
    Behind {
        node: String,
        subscription: String,
        position: Lsn,
    },
    #[error("the provider has not applied all changes of this node")]
    LacksLocalChanges,
    #[error("the provider has not yet copied table \"{table}\" from node \"{node}\"")]
    ProviderCopyPending { table: String, node: String },
    #[error("invalid response from the provider: {0}")]
    InvalidResponse(String),
    #[error(transparent)]
    Row(#[from] ApplyError),
    #[error(transparent)]
    Complete(#[from] ToastFetchError),
    #[error(transparent)]
    Empty(#[from] delete_rows::DeleteRowsError),
    #[error("could not decode the change stream: {0}")]
    Codec(#[from] CodecError),
    #[error("the change stream is out of order: {0}")]
    Order(#[from] OrderError),
    #[error("the local table is not empty")]
    NotEmpty,
    #[error("duplicate key value violates unique constraint \"{constraint}\"")]
    Duplicate { constraint: String, values: String },
    #[error("the copy blocks the applier")]
    BlocksApplier,
    #[error("table was rewritten on the provider during the copy")]
    Rewritten,
    #[error("a TRUNCATE from another node removed part of table \"{0}\" on the provider during the copy")]
    PartlyTruncated(String),
    #[error("a change made during the copy would have to be quarantined")]
    NeedsQuarantine,
    #[error("table was renamed or dropped on the provider during the copy")]
    Renamed,
    /// The provider has rows from a clock that is ahead.
    #[error("{0}")]
    Premature(Report),
    #[error("{0}")]
    Raised(Report),
    #[error("{0}")]
    Catalog(Report),
    /// The subscription was disabled or dropped, or the copy was canceled.
    #[error("the copy was canceled")]
    Canceled,
}

impl From<spi::Error> for Failure {
    fn from(error: spi::Error) -> Self {
        Failure::Catalog(error.into())
    }
}

impl Failure {
    /// A connection that is lost without an error from the provider or libpq.
    pub(super) fn lost(reason: &str) -> Failure {
        Failure::Lost(report!(ERRCODE_CONNECTION_FAILURE, reason))
    }

    /// The error as users see it.
    fn report(&self) -> Report {
        let code = match self {
            Failure::Row(error) | Failure::Empty(delete_rows::DeleteRowsError::Table(error)) => {
                return error.into();
            }
            Failure::Complete(error) => return error.into(),
            Failure::Raised(report) | Failure::Premature(report) => return report.clone(),
            Failure::Catalog(report) => return report.clone().prefixed("could not read the catalogs"),
            Failure::Unreachable(error) | Failure::Refused(error) => Report::from(error).code(),
            Failure::Lost(report) => {
                // An error that may quote a row keeps the SQLSTATE by which it is redacted.
                let code = if pg_ha_model::redaction::is_of_server(&sqlstate_text(report.code())) {
                    PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE
                } else {
                    report.code()
                };
                let report = report.clone().with_code(code);
                return report.prefixed("lost the connection to the provider");
            }
            Failure::TableMissing => PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
            Failure::NoTable => PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            Failure::Duplicate { .. } => PgSqlErrorCode::ERRCODE_UNIQUE_VIOLATION,
            Failure::InvalidResponse(_) | Failure::Codec(_) | Failure::Order(_) => {
                PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION
            }
            Failure::Empty(_) => PgSqlErrorCode::ERRCODE_INTERNAL_ERROR,
            _ => PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        };
        super::advice::add(self, Report::new(code, self.to_string()))
    }

    /// Whether the next attempt may succeed without an administrator's action.
    fn is_transient(&self) -> bool {
        matches!(
            self,
            Failure::Unreachable(_)
                | Failure::Lost(_)
                | Failure::Behind { .. }
                | Failure::LacksLocalChanges
                | Failure::ProviderCopyPending { .. }
                | Failure::BlocksApplier
                | Failure::Premature(_)
                | Failure::Complete(ToastFetchError::Premature(_))
                | Failure::Rewritten
                | Failure::PartlyTruncated(_)
                | Failure::NeedsQuarantine
                | Failure::Canceled
        ) || matches!(
            self,
            // A session on the provider holds a lock on the table for long.
            Failure::Refused(StreamError::Provider { sqlstate, .. })
                if *sqlstate == PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE as i32
        )
    }
}

/// Indexes of a table with at least this many bytes are built after its rows have come.
const MIN_BYTES_TO_DEFER_INDEXES: i64 = 1 << 20;

/// The tables and subscription of one tablesync worker.
pub(crate) struct SyncJob {
    pub(super) entry: &'static layout::Subscription,
    pub(super) subscription: PlannedSubscription,
    /// At least one.
    pub(super) pieces: Vec<SyncTable>,
    /// The index of the table being processed, or None while all are.
    pub(super) at: Cell<Option<usize>>,
    pub(super) here: NodeId,
    pub(super) provider: NodeId,
    origin: Origin,
    /// This node knows nodes other than the provider.
    others: bool,
}

/// One of the tables.
pub(crate) struct SyncTable {
    pub(super) copy: &'static layout::RunningCopy,
    pub(super) table: PendingTable,
    /// Qualified names of tables rewritten since the snapshot, which shows none of their rows. The copy is correct if
    /// the stream delivers a TRUNCATE for each.
    pub(super) rewritten: RefCell<HashSet<String>>,
    /// Such a TRUNCATE precedes this LSN of the provider.
    pub(super) rewritten_before: Cell<u64>,
}

pub(crate) fn run(index: usize) {
    let Some(database) = shmem::database() else {
        bgworker::exit(0)
    };
    let Some(copy) = database.copies.get(index) else {
        bgworker::exit(0)
    };
    if copy
        .pid
        .compare_exchange(0, bgworker::process_id(), SeqCst, SeqCst)
        .is_err()
    {
        bgworker::exit(0);
    }
    for copy in tablesync::led_by(index) {
        copy.pid.store(bgworker::process_id(), Release);
    }
    bgworker::at_exit(release_entries, index);
    let Some(entry) = subscription::find(copy.subscription_id()).filter(|_| copy.subscription_id() != 0)
    else {
        bgworker::exit(0)
    };
    if !entry.is_wanted() {
        bgworker::exit(0);
    }
    bgworker::connect(database.local.read(|local| local.database_oid));
    crate::pg::fatal_error::on_exit(move |fatal| {
        if entry.is_wanted() {
            xact::abort();
            record_exit_error(index, &fatal.error.clone().into(), !fatal.is_termination());
        }
    });
    crate::logical::apply::worker::configure_session();
    match prepare(entry, index) {
        Ok(None) => {}
        Ok(Some(work)) => {
            if let Err(failure) = perform(&work) {
                xact::abort();
                report_failure(&work, &failure);
            }
        }
        Err(error) => {
            error.log_as("pg_ha could not start table copy");
            record_exit_error(index, &error, false);
        }
    }
    bgworker::exit(0);
}

/// Records an error that ends the worker outside [`perform`], for all of its tables.
fn record_exit_error(index: usize, error: &Report, permanent: bool) {
    let reason = format!("the copier ended: {error}");
    for copy in tablesync::led_by(index) {
        // The error is in the log too.
        let _noted = bgworker::read(|| catalog::set_error(copy.table_id(), &reason, permanent));
    }
}

pub(crate) fn release_entries(index: usize) {
    if let Some(database) = shmem::database() {
        let entry = subscription::find(database.copies[index].subscription_id());
        // Whatever was committed, the applier looks at it before it goes on.
        database.catalog_generation.fetch_add(1, AcqRel);
        // Release the leading entry last, since the applier waits for it.
        for copy in tablesync::led_by(index).iter().rev() {
            copy.release();
        }
        if let Some(entry) = entry {
            latch::wake(entry.applier_pid.load(Acquire));
        }
        latch::wake(database.supervisor_pid.load(Acquire));
    }
}

/// Reads what there is to do; None when there is nothing (any more).
fn prepare(entry: &'static layout::Subscription, index: usize) -> Result<Option<SyncJob>, Report> {
    let copies = tablesync::led_by(index);
    let Some(subscription_id) = copies.first().map(|copy| copy.subscription_id()) else {
        return Ok(None);
    };
    let ids: Vec<i32> = copies.iter().map(|copy| copy.table_id()).collect();
    let subscription = bgworker::read(|| worker_config::subscriptions(Some(subscription_id)))?.pop();
    let mut tables = bgworker::read(|| catalog::pending_among(&ids))?;
    let pieces: Vec<SyncTable> = copies
        .into_iter()
        .filter_map(|copy| {
            let found = tables
                .iter()
                .position(|table| table.table_id == copy.table_id())?;
            Some(SyncTable {
                copy,
                table: tables.swap_remove(found),
                rewritten: RefCell::default(),
                rewritten_before: Cell::new(0),
            })
        })
        .collect();
    // The rendezvous with the applier uses the entry of the table that this process was started for.
    let (Some(subscription), true) = (
        subscription,
        pieces.first().is_some_and(|piece| piece.copy.leads()),
    ) else {
        return Ok(None);
    };
    let local = shmem::local_node().ok_or_else(not_a_node)?;
    let here = local.origin()?;
    let provider = NodeId::new(subscription.provider_node as u32)?;
    run_as::run_as(subscription.options.run_as());
    wait_for_applier(entry);
    let origin = bgworker::read(|| origins::ensure_for_copies(provider, &subscription.provider_uid))?
        .ok_or_else(origin_not_created)?;
    let nodes = bgworker::read(worker_config::nodes)?;
    let ours = [here, provider].map(|node| i32::from(node.get()));
    let others = nodes
        .iter()
        .any(|node| node.is_origin() && !ours.contains(&node.node_id));
    Ok(Some(SyncJob {
        others,
        entry,
        subscription,
        pieces,
        at: Cell::new(None),
        here,
        provider,
        origin,
    }))
}

/// Waits until a running applier knows that it must skip these tables, so that no change is applied both by the stream
/// and by the copy.
fn wait_for_applier(entry: &layout::Subscription) {
    let Some(database) = shmem::database() else { return };
    // The catalog state that was just read is older than this generation.
    let wanted = database.catalog_generation.fetch_add(1, AcqRel) + 1;
    while entry.sync_state_generation.load(Acquire) < wanted {
        latch::wake(entry.applier_pid.load(Acquire));
        bgworker::handle_interrupts(0);
        if !entry.is_wanted() {
            bgworker::exit(0);
        }
        latch::wait(Duration::from_millis(200));
    }
}

fn perform(work: &SyncJob) -> Result<(), Failure> {
    let application_name = format!(
        "pg_ha {} {} copy {}",
        work.here,
        work.subscription.name,
        work.describe()
    );
    let outcome = bgworker::catch(|| {
        let mut connection = Connection::open(
            &work.subscription.dsn,
            &application_name,
            work.subscription.compression(),
        )
        .map_err(Failure::Unreachable)?;
        wait_for_provider::wait_for_third_nodes(work, &mut connection)?;
        sync_tables(work, &mut connection)
    });
    match outcome {
        Ok(outcome) => outcome,
        Err(caught) => Err(match caught.sqlstate {
            PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE | PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION => {
                Failure::Lost(caught.into())
            }
            _ => Failure::Raised(match copy_in::take_error_context().or_else(take_context) {
                Some(context) => Report::from(caught).more_detail(&context_sentence(&context)),
                None => caught.into(),
            }),
        }),
    }
}

/// The whole copy, in one local transaction.
fn sync_tables(work: &SyncJob, connection: &mut Connection) -> Result<(), Failure> {
    exec::begin();
    origin::mark_unsent();
    let slot = format!(
        "pg_ha_{}_copy_{}_{}_{}",
        work.here,
        work.subscription.id,
        work.pieces[0].table.table_id,
        bgworker::process_id()
    );
    wait_for_provider::wait_for_provider(work, connection)?;
    let before = provider::progress(connection)?;
    let mut snapshot = provider::open_snapshot(
        connection,
        &slot,
        guc::conflict_horizon(),
        work.here,
        work.provider,
    )?;
    clock::admission::wait_briefly(pg_ha_model::PgTimestamp(snapshot.now)).map_err(Failure::Premature)?;
    snapshot.others |= work.others;
    let start = snapshot.start;
    let mut progress =
        wait_for_provider::of_third_nodes(work, provider::progress_at(connection, start, &before)?);
    let is_joining =
        bgworker::with_latest_snapshot(join_state::read)?.is_some_and(|join| join.step.is_joining());
    snapshot.join_horizon = shmem::database()
        .map(|database| database.join_horizon.read(|known| *known))
        .filter(|known| is_joining && known.source == i32::from(work.provider.get()));
    let checks = bgworker::with_latest_snapshot(|| {
        let names = work.pieces.iter().map(|piece| piece.table.qualified_name());
        SuspendedChecks::of(names.collect(), is_joining)
    })?;
    copy_tables(work, connection, &snapshot)?;
    connection.command("COMMIT").map_err(Failure::Refused)?;

    let end = CatchUp::new(work, &snapshot, &mut progress).run(connection, &slot)?;
    // Later local writes have seen these rows, and so need newer versions.
    clock::raise(snapshot.now);
    // The applier is waiting now: restart rather than wait for a session that has locked the catalog row.
    bgworker::set(c"lock_timeout", c"2s");
    bgworker::with_latest_snapshot(|| checks.resume())?;
    let copied = work.pieces.iter().map(|piece| CopiedTable {
        table_id: piece.table.table_id,
        rows: piece.copy.rows.load(Relaxed),
        bytes: piece.copy.bytes.load(Relaxed),
    });
    let copied: Vec<CopiedTable> = copied.collect();
    if !bgworker::with_latest_snapshot(|| catalog::set_copied(&copied, end))? {
        return Err(Failure::Canceled);
    }
    let ids: Vec<i32> = copied.iter().map(|table| table.table_id).collect();
    bgworker::with_latest_snapshot(|| copied_progress::record(&ids, &progress))?;
    bgworker::set(c"lock_timeout", c"0");
    commit(work, snapshot.horizon)?;
    let rows: u64 = copied.iter().map(|table| table.rows).sum();
    log!(
        "pg_ha copied {} of subscription \"{}\": {rows} rows as of {}, with changes up to {}",
        work.describe(),
        work.subscription.name,
        Lsn(start),
        Lsn(end)
    );
    Ok(())
}

/// The rows of all tables, as of the snapshot.
fn copy_tables(work: &SyncJob, connection: &mut Connection, snapshot: &SnapshotInfo) -> Result<(), Failure> {
    let described = describe::describe(
        connection,
        &work.tables(),
        &work.subscription.replication_sets,
        work.here.get(),
    )?;
    let (mut oids, mut tables, mut commands) = (Vec::new(), Vec::new(), Vec::new());
    // A request locks its table on the provider, and replacing rows may first wait long for local readers.
    let replaces = |piece: &SyncTable| piece.table.existing_rows == ExistingRows::Truncate;
    let may_pipeline = work.pieces.len() > 1
        && !snapshot.quarantine
        && !snapshot.copying
        && !work.pieces.iter().any(replaces);
    for (number, described) in described.into_iter().enumerate() {
        work.at.set(Some(number));
        let described = described?;
        let mut is_requested = false;
        if may_pipeline {
            let target = Target::resolve(&described.table)?;
            if let Some(metadata) = conflict_metadata::commands(work, &described, &target, snapshot) {
                commands.push(described.copy_command(format_of(&described, &target)));
                commands.extend(metadata);
                is_requested = true;
            }
        }
        oids.push(described.oid);
        tables.push((is_requested, number, described));
    }
    if !commands.is_empty() {
        connection.request_copies(commands).map_err(Failure::Refused)?;
    }
    tables.sort_by_key(|(is_requested, ..)| !is_requested);
    for (_, number, described) in tables {
        work.at.set(Some(number));
        copy_rows(work, &work.pieces[number], &described, connection, snapshot)?;
    }
    work.at.set(None);
    for (piece, (rewritten, before)) in work.pieces.iter().zip(describe::rewritten(connection, &oids)?) {
        piece.rewritten.replace(rewritten);
        piece.rewritten_before.set(before);
    }
    Ok(())
}

fn format_of(described: &ProviderTable, target: &Target) -> Format {
    if described.server_version / 10_000 == server::version_number() / 10_000
        && target.columns.iter().all(|column| column.receive.is_some())
    {
        Format::Binary
    } else {
        Format::Text
    }
}

/// The rows of one table, as of the snapshot.
fn copy_rows(
    work: &SyncJob,
    piece: &SyncTable,
    described: &ProviderTable,
    connection: &mut Connection,
    snapshot: &SnapshotInfo,
) -> Result<(), Failure> {
    if snapshot.quarantine {
        described.require_applied(connection)?;
    }
    if snapshot.copying {
        wait_for_provider::require_copied(work, piece, described.pending_copy_sources(connection)?)?;
    }
    let target = Target::resolve(&described.table)?;
    if snapshot.others && (row_key::key_expression(&target).is_none() || !target.merges.is_empty()) {
        // A concurrent write could also be in the copy, and the duplicate would be undetectable.
        bgworker::with_latest_snapshot(|| catalog::lock(&piece.table.qualified_name()))?;
        // Processes that wait for this table must reload its conflict metadata.
        server::invalidate_relation(target.oid);
    }
    let part = match piece.table.existing_rows {
        ExistingRows::Truncate => {
            bgworker::with_latest_snapshot(|| SharedPart::of(described, &target, work.provider.get()))?
        }
        _ => None,
    };
    if part.is_none() {
        prepare_table(&piece.table, &target)?;
    }
    let deferred = if part.is_none() && piece.table.expected_bytes >= MIN_BYTES_TO_DEFER_INDEXES {
        bgworker::with_latest_snapshot(|| deferred_indexes::defer(target.oid))?
    } else {
        Vec::new()
    };
    let mut unchecked = bgworker::with_latest_snapshot(|| deferred_indexes::unchecked(target.oid))?;
    unchecked.retain(|(index, _)| !deferred.contains(index));
    if !unchecked.is_empty() {
        // Block writers until the constraints are checked. Lock before inserting rows that they could wait for.
        bgworker::with_latest_snapshot(|| catalog::lock(&piece.table.qualified_name()))?;
    }
    piece.copy.set_phase(SyncPhase::Copying);
    let format = format_of(described, &target);
    let in_ranges = match part {
        None => ranges::copy(work, piece, (described, &target), format, connection)?,
        Some(_) => None,
    };
    let rows = match in_ranges {
        Some(rows) => rows,
        None => {
            connection
                .start_copy(&described.copy_command(format))
                .map_err(Failure::Refused)?;
            let count = &mut |bytes: usize| {
                piece.copy.rows.fetch_add(1, Relaxed);
                piece.copy.bytes.fetch_add(bytes as u64, Relaxed);
            };
            match &part {
                Some(part) => part
                    .replace(&target, format, connection, count)
                    .map_err(Failure::Raised)?,
                None => copy_in::into(&target, format, connection, count)?,
            }
        }
    };
    piece.copy.rows.store(rows, Relaxed);
    conflict_metadata::copy_row_versions(work, piece, described, &target, connection, snapshot)?;
    drop(target);
    if !unchecked.is_empty() || !deferred.is_empty() {
        piece.copy.set_phase(SyncPhase::Indexing);
    }
    for (index, can_be_asked) in unchecked {
        // The rows that were here before may be many, and people read them.
        if can_be_asked && piece.table.existing_rows == ExistingRows::Keep {
            let found = bgworker::with_latest_snapshot(|| deferred_indexes::duplicate(index))?;
            if let Some((constraint, values)) = found {
                return Err(Failure::Duplicate { constraint, values });
            }
        } else {
            bgworker::with_latest_snapshot(|| deferred_indexes::build(index))?;
        }
    }
    for index in deferred {
        bgworker::with_latest_snapshot(|| deferred_indexes::build(index))?;
    }
    piece.copy.set_phase(SyncPhase::CatchingUp);
    Ok(())
}

/// Handles the rows that the table already has.
fn prepare_table(table: &PendingTable, target: &Target) -> Result<(), Failure> {
    let name = table.qualified_name();
    bgworker::with_latest_snapshot(|| match table.existing_rows {
        // A new table needs no query.
        ExistingRows::Refuse if !target.partitioned && server::blocks_of(target.oid) == 0 => Ok(()),
        ExistingRows::Refuse if catalog::holds_rows(&name)? || !delete_rows::shrink(&name)? => {
            Err(Failure::NotEmpty)
        }
        ExistingRows::Refuse => Ok(()),
        // Concurrent copies may call functions that read it, and their snapshots would find it empty after a TRUNCATE.
        ExistingRows::Truncate if repset_tables::extension_of(target.oid)?.is_some() => {
            Ok(delete_rows::delete_each(&name)?)
        }
        ExistingRows::Truncate => Ok(delete_rows::delete_all(&name)?),
        ExistingRows::Keep => Ok(()),
    })
}

/// Commits under the provider's tablesync origin with the conflict horizon as commit time: rows without a recorded
/// version are older. Workers serialize here, since only one process at a time can set up a replication origin.
pub(crate) fn commit(work: &SyncJob, horizon: i64) -> Result<(), Failure> {
    origin::unmarked(|| bgworker::with_latest_snapshot(|| catalog::emit_copied(&work.tables())))?;
    let number = work.origin.0;
    exec::lock_sync_commit(number);
    work.origin.commit_once(horizon);
    exec::unlock_sync_commit(number);
    Ok(())
}

/// Records and logs why the copy failed, for the current table or for all of them.
pub(crate) fn report_failure(work: &SyncJob, failure: &Failure) {
    if matches!(failure, Failure::Canceled) {
        return;
    }
    let failed: Vec<&PendingTable> = match work.at.get() {
        Some(number) if !failure.is_transient() => vec![&work.pieces[number].table],
        _ => work.tables(),
    };
    let subscription = &work.subscription.name;
    let why = failure
        .report()
        .map_text(|text| mask_secrets(&work.subscription.dsn, text));
    let reason = |table: &PendingTable| {
        let name = table.qualified_name();
        let report = why.clone().prefixed(&format!("copy of table {name} failed"));
        match failure {
            Failure::TableMissing | Failure::NotPublished | Failure::NoTable | Failure::PartOf(_) => report
                .hint(format!(
                    "If that is intended, run SELECT ha.sub_cancel_copy({}, {}) to cancel the copy.",
                    pgrx::spi::quote_literal(subscription),
                    pgrx::spi::quote_literal(&name)
                )),
            _ => report,
        }
    };
    let permanent = !failure.is_transient();
    let changed = bgworker::read(|| {
        failed.iter().try_fold(false, |changed, table| {
            Ok::<_, spi::Error>(
                catalog::set_error(table.table_id, &reason(table).to_string(), permanent)? || changed,
            )
        })
    });
    if let (true, Some(first)) = (changed.unwrap_or(true), failed.first()) {
        let report = match failed.len() {
            1 => reason(first),
            count => reason(first).more_detail(&format!(
                "The failure affects {count} tables that were copied together."
            )),
        };
        report.log_as(&format!("pg_ha subscription \"{subscription}\""));
        let message = format!("subscription \"{subscription}\": {report}");
        let severity = if permanent {
            Severity::Error
        } else {
            Severity::Warning
        };
        events::record(
            "subscription",
            severity,
            &message,
            serde_json::json!({ "subscription": subscription, "table": first.qualified_name() }),
        );
    }
}

/// Without the secrets that libpq might have repeated from the connection string.
pub(super) fn mask_secrets(dsn: &str, text: &str) -> String {
    match pg_ha_model::Conninfo::parse(dsn) {
        Ok(parsed) => parsed
            .iter()
            .filter(|(keyword, value)| pg_ha_model::conninfo::is_secret(keyword) && value.len() > 2)
            .fold(text.to_owned(), |text, (_, secret)| {
                text.replace(secret, pg_ha_model::conninfo::MASK)
            }),
        Err(_) => text.to_owned(),
    }
}

impl SyncJob {
    fn tables(&self) -> Vec<&PendingTable> {
        self.pieces.iter().map(|piece| &piece.table).collect()
    }

    /// For messages: the table, or the first one and how many others.
    pub(crate) fn describe(&self) -> String {
        let first = self.pieces[0].table.qualified_name();
        match self.pieces.len() {
            1 => format!("table {first}"),
            count => format!("table {first} and {} more", count - 1),
        }
    }

    /// The shared entry for the rendezvous with the applier.
    pub(crate) fn rendezvous(&self) -> &'static layout::RunningCopy {
        self.pieces[0].copy
    }

    /// Asks the applier to say where it is.
    pub(crate) fn ask_for_position(&self) {
        self.rendezvous().set_phase(SyncPhase::Waiting);
        self.entry.sync_requested.store(1, Release);
        latch::wake(self.entry.applier_pid.load(Acquire));
    }
}
