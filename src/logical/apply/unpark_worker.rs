//! The unpark worker: reinserts parked rows (`ha.waiting_rows`) once their unique values are free, which may park older
//! rows in turn. The supervisor runs it while there are parked rows.
//!
//! Any change to a table with parked rows wakes it. It checks all of them from newest to oldest, each in its own
//! transaction, so that one failure does not block the others. Its writes are not replicated, because every node
//! reaches the same result by itself, and rows keep their versions.

use std::rc::Rc;
use std::time::{Duration, Instant};

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::{Conflict, ConflictType, Version};
use pg_ha_replication::conflict::{
    ChangeKind, Outcome, Placement, Plan, RowVersion, Side, WriteAction, placement, rank_version,
};
use pg_ha_replication::protocol::codec::{Decoder, Encoder, Message, Prior};
use pg_ha_replication::subscription_options::RunAs;

use super::exec::table::RowChange;
use super::exec::target::{RemoteColumn, RemoteTable, Target};
use super::exec::unique_conflict::ConflictingRow;
use super::exec::{self, ApplyContext, ApplyError, CommitInfo, ConflictResolver, LookupResult, OpenTarget};
use super::resolve::OriginNodes;
use super::worker as apply_worker;
use crate::logical::apply::exec::json::ConflictRows;
use crate::logical::catalog::parked_rows::{self, ParkedTable};
use crate::logical::catalog::worker_config;
use crate::pg::error::{LastLogged, Report};
use crate::pg::xact;
use crate::pg::{bgworker, latch, origin, run_as, server, spi};
use crate::shmem::{self, tombstone_hints};

/// Time between scans if the worker is not woken.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// After a scan, the worker pauses for this multiple of its duration.
const IDLE_FACTOR: u32 = 10;

/// How long to wait for a lock.
const LOCK_TIMEOUT: &core::ffi::CStr = c"5s";

pub(crate) fn run() {
    if !tombstone_hints::set_unpark_worker(bgworker::process_id()) {
        bgworker::exit(0);
    }
    bgworker::at_exit(
        |_| {
            tombstone_hints::set_unpark_worker(0);
        },
        0,
    );
    let Some(local) = shmem::local_node() else {
        bgworker::exit(0)
    };
    let Ok(here) = local.origin() else {
        bgworker::exit(0)
    };
    bgworker::connect(local.database_oid);
    apply_worker::configure_session();
    bgworker::set(c"lock_timeout", LOCK_TIMEOUT);
    let mut last_logged = LastLogged::default();
    loop {
        bgworker::handle_interrupts(0);
        let began = Instant::now();
        let (progress, error) = match scan(here) {
            Ok(outcome) => outcome,
            Err(error) => (false, Some(error)),
        };
        match error {
            Some(error) => last_logged.log("pg_ha could not reinsert a row from ha.waiting_rows", error),
            None => last_logged.clear(),
        }
        let took = began.elapsed();
        if progress {
            continue;
        }
        if bgworker::read(none_parked).unwrap_or(false) {
            bgworker::exit(0);
        }
        latch::wait(POLL_INTERVAL);
        // With many parked rows, let many changes accumulate between scans.
        let until = Instant::now() + took * IDLE_FACTOR;
        while Instant::now() < until {
            bgworker::handle_interrupts(0);
            latch::wait(until.saturating_duration_since(Instant::now()));
        }
    }
}

/// Whether no row is parked, and no transaction is parking one.
fn none_parked() -> Result<bool, spi::Error> {
    if !server::try_lock_against_writers(parked_rows::table()?) {
        return Ok(false);
    }
    // A row may have been parked between this transaction's snapshot and the lock.
    if bgworker::with_latest_snapshot(parked_rows::any)? {
        return Ok(false);
    }
    tombstone_hints::clear_parked();
    Ok(true)
}

/// Checks all parked rows. Returns whether any was reinserted, and the first error.
fn scan(here: NodeId) -> Result<(bool, Option<Report>), Report> {
    let subscriptions = bgworker::read(|| worker_config::subscriptions(None))?;
    let trusts_owners = |run_as| run_as == RunAs::SubscriptionOwner;
    let all = !subscriptions.is_empty()
        && subscriptions
            .iter()
            .all(|subscription| trusts_owners(subscription.options.run_as()));
    run_as::run_as(if all {
        RunAs::SubscriptionOwner
    } else {
        RunAs::TableOwner
    });
    let mut origins = OriginNodes::new(here);
    let (mut progress, mut error) = (false, None);
    for table in bgworker::read(parked_rows::tables)? {
        let remote = Rc::new(described(&table));
        for key in bgworker::read(|| parked_rows::keys(&table))? {
            bgworker::handle_interrupts(0);
            match bgworker::catch(|| unpark_row(&remote, &key, here, &mut origins)) {
                Ok(Ok(returned)) => progress |= returned,
                Ok(Err(failure)) => {
                    xact::abort();
                    error = error.or(Some(failure));
                }
                Err(caught) => error = error.or(Some(caught.into())),
            }
        }
    }
    Ok((progress, error))
}

/// A remote table description that has only the key columns.
fn described(table: &ParkedTable) -> RemoteTable {
    RemoteTable {
        namespace: table.namespace.clone(),
        name: table.name.clone(),
        full_identity: false,
        columns: table
            .columns
            .iter()
            .map(|column| RemoteColumn {
                name: column.name.clone(),
                type_oid: column.type_oid,
                type_name: String::new(),
                typmod: column.typmod,
                key: true,
                counted: true,
            })
            .collect(),
    }
}

/// Reinserts one row if possible, and returns whether it did.
fn unpark_row(
    remote: &Rc<RemoteTable>,
    key: &[Vec<u8>],
    here: NodeId,
    origins: &mut OriginNodes,
) -> Result<bool, Report> {
    let invalid_key = |reason: String| report!(ERRCODE_INTERNAL_ERROR, "invalid key: {reason}");
    let mut frame = Encoder::new();
    frame.start_insert(
        0,
        u16::try_from(key.len()).map_err(|error| invalid_key(error.to_string()))?,
    );
    for value in key {
        frame.text(value);
    }
    frame
        .finish_message()
        .map_err(|error| invalid_key(error.to_string()))?;
    let mut decoder = Decoder::new(frame.as_bytes());
    let Ok(Some(Message::Insert(insert))) = decoder.next() else {
        return Err(invalid_key("could not decode it".to_owned()));
    };
    exec::begin();
    origin::mark_unsent();
    let mut resolver = UnparkResolver {
        here,
        origins,
        reinserted: false,
    };
    let target = Target::resolve(remote)?;
    exec::lock_table(target.oid);
    let mut table = OpenTarget::open(&target)?;
    table.apply(&target, &RowChange::Update(None, &insert.new), &mut resolver)?;
    table.close();
    exec::commit_local();
    Ok(resolver.reinserted)
}

/// The resolver that reinserts a parked row unchanged.
struct UnparkResolver<'o> {
    here: NodeId,
    origins: &'o mut OriginNodes,
    reinserted: bool,
}

impl ConflictResolver for UnparkResolver<'_> {
    fn apply_context(&self) -> &ApplyContext {
        &ApplyContext {
            precheck: true,
            catching_up: false,
            row_size_limit: None,
        }
    }

    fn resolve(&mut self, _: ChangeKind, found: LookupResult, _: bool) -> Outcome {
        let commit = match found {
            LookupResult::Row(commit) | LookupResult::Reinserted(commit, _) => Some(commit),
            LookupResult::Missing | LookupResult::Deleted(_) => None,
        };
        // Unless a conflicting row wins in `resolve_unique`.
        self.reinserted = commit.is_some();
        Outcome::Execute(Plan {
            write: if commit.is_some() {
                WriteAction::Update
            } else {
                WriteAction::Nothing
            },
            plain: Side::Local,
            merge_local: true,
            version: commit.map(|commit| self.version_of(commit)),
            tombstone: None,
            conflict: None,
        })
    }

    fn unchanged_columns_match(&mut self, _: LookupResult) -> bool {
        true
    }

    fn call_resolver(
        &mut self,
        target: &Target,
        kind: ConflictType,
        _: ConflictRows,
    ) -> Result<(), ApplyError> {
        Err(ApplyError::Resolver {
            table: target.name.clone(),
            conflict: kind.as_str(),
            answer: "nothing".to_owned(),
        })
    }

    fn pre_image(&self) -> Option<Prior<'_>> {
        None
    }

    fn newest(&mut self, unpark_row: (CommitInfo, u32), other: (CommitInfo, u32)) -> (CommitInfo, u32) {
        let mut rank = |(commit, step): (CommitInfo, u32)| (rank_version(self.version_of(commit)), step);
        if rank(other) > rank(unpark_row) {
            other
        } else {
            unpark_row
        }
    }

    fn step(&self) -> u32 {
        0
    }

    /// No row gets this version: every written row keeps its own.
    fn own_version(&self) -> Version {
        Version {
            timestamp: PgTimestamp(i64::MAX),
            origin: self.here,
        }
    }

    fn version_of(&mut self, commit: CommitInfo) -> RowVersion {
        self.origins
            .version(commit)
            .unwrap_or(RowVersion::Known(self.own_version()))
    }

    fn resolve_unique(
        &mut self,
        _: ChangeKind,
        (version, key): (RowVersion, &[u8]),
        conflicting: &[ConflictingRow],
    ) -> (Placement, Option<Conflict>) {
        let others = conflicting
            .iter()
            .map(|rival| (rank_version(rival.version), rival.key.exact.as_slice()));
        let placement = placement(&(rank_version(version), key), others);
        self.reinserted = placement == Placement::InTable;
        // The conflict was reported when the row was parked.
        (placement, None)
    }

    fn is_unparking(&self) -> bool {
        true
    }

    fn report_conflict(&mut self, _: ChangeKind, _: Conflict, _: Option<ConflictRows>) {}
}
