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
use pg_ha_replication::conflict::{Kind, Outcome, Placement, Plan, RowVersion, Whose, Write, place, ranked};
use pg_ha_replication::protocol::codec::{Decoder, Encoder, Message, Prior};
use pg_ha_replication::subscription_options::RunAs;
use pgrx::PgSqlErrorCode;

use super::conflict::json::Rows;
use super::exec::table::RowChange;
use super::exec::target::{RemoteColumn, RemoteTable, Target};
use super::exec::unique_conflict::{self, Rival};
use super::exec::{self, ApplyError, Found, Judge, Opened, Stamp};
use super::resolve::Origins;
use super::worker as apply_worker;
use crate::logical::catalog::parked_rows::{self, WaitingTable};
use crate::logical::catalog::worker_config;
use crate::pg::error::{LastLogged, Report};
use crate::pg::xact;
use crate::pg::{bgworker, latch, origin, run_as, server, spi};
use crate::shmem::{self, tombstone_hints};

/// Time between scans if the worker is not woken.
const LOOK: Duration = Duration::from_secs(5);

/// After a scan, the worker pauses for this multiple of its duration.
const SHARE: u32 = 10;

/// How long to wait for a lock.
const LOCK_TIMEOUT: &core::ffi::CStr = c"5s";

pub(crate) fn run() {
    if !tombstone_hints::set_returner(bgworker::process_id()) {
        bgworker::exit(0);
    }
    bgworker::at_exit(
        |_| {
            tombstone_hints::set_returner(0);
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
    apply_worker::settle();
    bgworker::set(c"lock_timeout", LOCK_TIMEOUT);
    unique_conflict::look(true);
    let mut complained = LastLogged::default();
    loop {
        bgworker::heed_signals(0);
        let began = Instant::now();
        let (progress, error) = match look(here) {
            Ok(outcome) => outcome,
            Err(error) => (false, Some(error)),
        };
        match error {
            Some(error) => complained.log("pg_ha could not reinsert a row from ha.waiting_rows", error),
            None => complained.clear(),
        }
        let took = began.elapsed();
        if progress {
            continue;
        }
        if bgworker::read(nobody_waits).unwrap_or(false) {
            bgworker::exit(0);
        }
        latch::wait(LOOK);
        // With many parked rows, let many changes accumulate between scans.
        let until = Instant::now() + took * SHARE;
        while Instant::now() < until {
            bgworker::heed_signals(0);
            latch::wait(until.saturating_duration_since(Instant::now()));
        }
    }
}

/// Whether no row is parked, and no transaction is parking one.
fn nobody_waits() -> Result<bool, spi::Error> {
    if !server::try_lock_against_writers(parked_rows::table()?) {
        return Ok(false);
    }
    // A row may have been parked between this transaction's snapshot and the lock.
    if bgworker::with_latest_snapshot(parked_rows::any)? {
        return Ok(false);
    }
    tombstone_hints::none_waits();
    Ok(true)
}

/// Checks all parked rows. Returns whether any was reinserted, and the first error.
fn look(here: NodeId) -> Result<(bool, Option<Report>), Report> {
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
    let mut origins = Origins::new(here);
    let (mut progress, mut error) = (false, None);
    for table in bgworker::read(parked_rows::tables)? {
        let remote = Rc::new(described(&table));
        for key in bgworker::read(|| parked_rows::keys(&table))? {
            bgworker::heed_signals(0);
            match bgworker::catch(|| one(&remote, &key, here, &mut origins)) {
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
fn described(table: &WaitingTable) -> RemoteTable {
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
fn one(
    remote: &Rc<RemoteTable>,
    key: &[Vec<u8>],
    here: NodeId,
    origins: &mut Origins,
) -> Result<bool, Report> {
    let invalid_key = |reason: String| {
        Report::new(
            PgSqlErrorCode::ERRCODE_INTERNAL_ERROR,
            format!("invalid key: {reason}"),
        )
    };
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
    let mut judge = Returning {
        here,
        origins,
        stands: false,
    };
    let target = Target::resolve(remote)?;
    exec::lock_table(target.oid);
    let mut table = Opened::open(&target)?;
    table.apply(&target, &RowChange::Update(None, &insert.new), &mut judge)?;
    table.close();
    exec::commit_here();
    Ok(judge.stands)
}

/// The resolver that reinserts a parked row unchanged.
struct Returning<'o> {
    here: NodeId,
    origins: &'o mut Origins,
    stands: bool,
}

impl Judge for Returning<'_> {
    fn judge(&mut self, _: Kind, found: Found, _: bool) -> Outcome {
        let stamp = match found {
            Found::Row(stamp) | Found::Reborn(stamp, _) => Some(stamp),
            Found::Missing | Found::Deleted(_) => None,
        };
        // Unless a conflicting row wins in `resolve_unique`.
        self.stands = stamp.is_some();
        Outcome::Do(Plan {
            write: if stamp.is_some() {
                Write::Update
            } else {
                Write::Nothing
            },
            plain: Whose::Local,
            merge_local: true,
            version: stamp.map(|stamp| self.version_of(stamp)),
            death: None,
            conflict: None,
        })
    }

    fn same_before(&mut self, _: Found) -> bool {
        true
    }

    fn ask(&mut self, target: &Target, kind: ConflictType, _: Rows) -> Result<(), ApplyError> {
        Err(ApplyError::Resolver {
            table: target.name.clone(),
            conflict: kind.as_str(),
            answer: "nothing".to_owned(),
        })
    }

    fn prior(&self) -> Option<Prior<'_>> {
        None
    }

    fn newest(&mut self, one: (Stamp, u32), other: (Stamp, u32)) -> (Stamp, u32) {
        let mut death = |(stamp, step): (Stamp, u32)| (ranked(self.version_of(stamp)), step);
        if death(other) > death(one) { other } else { one }
    }

    fn step(&self) -> u32 {
        0
    }

    /// No row gets this version: every written row keeps its own.
    fn own(&self) -> Version {
        Version {
            timestamp: PgTimestamp(i64::MAX),
            origin: self.here,
        }
    }

    fn version_of(&mut self, stamp: Stamp) -> RowVersion {
        self.origins
            .version(stamp)
            .unwrap_or(RowVersion::Known(self.own()))
    }

    fn place(
        &mut self,
        _: Kind,
        (version, key): (RowVersion, &[u8]),
        rivals: &[Rival],
    ) -> (Placement, Option<Conflict>) {
        let others = rivals
            .iter()
            .map(|rival| (ranked(rival.version), rival.key.exact.as_slice()));
        let placement = place(&(ranked(version), key), others);
        self.stands = placement == Placement::Stands;
        // The conflict was reported when the row was parked.
        (placement, None)
    }

    fn returns(&self) -> bool {
        true
    }

    fn met(&mut self, _: Kind, _: Conflict, _: Option<Rows>) {}
}
