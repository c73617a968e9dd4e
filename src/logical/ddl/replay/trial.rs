//! The trial of another group's DDL: the applier replays it for a moment, rolls back, and stores the error.
//!
//! DDL that meets [`private`] rows is tried to its end, and any error counts. A worker does that while the stream goes on.
//! It is in the applier's lock group, since the applier has the locks of the freeze.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use pg_ha_replication::apply::quarantine::{self, ErrorClass};
use pg_ha_replication::ddl::text;
use pgrx::spi::quote_identifier;
use serde::{Deserialize, Serialize};

use super::entry::replay;
use crate::logical::catalog::ddl_jobs::{self, Failure};
use crate::logical::catalog::ddl_log::{Action, Entry};
use crate::logical::catalog::leftovers;
use crate::logical::ddl::{context, local_identity, private, privileged, versions};
use crate::pg::error::{Report, SqlResult, sqlstate_text};
use crate::pg::{bgworker, lock_group, server, session, subxact};

/// How long a trial may hold up the stream. A statement checks the catalog before it reads rows.
const TIME_LIMIT: Duration = Duration::from_secs(1);

/// How long a trial on private rows waits for a relation that is not frozen.
const LOCK_TIMEOUT: &str = "5s";

/// An index whose trial has taken so long is built as a job.
const SLOW_TRIAL: Duration = Duration::from_secs(1);

/// The message that asks these groups for a trial.
#[derive(Serialize, Deserialize)]
pub(crate) struct Trial {
    pub(crate) attempt: String,
    pub(crate) groups: Vec<String>,
    pub(crate) entries: Vec<Entry>,
}

/// The last trial that this applier has left to a worker.
struct Delegated {
    attempt: String,
    /// The trial and the subscription's sets, as JSON.
    request: Vec<u8>,
    began: Instant,
    /// None until it has ended.
    took: Option<Duration>,
}

thread_local! {
    static DELEGATED: RefCell<Option<Delegated>> = const { RefCell::new(None) };
}

/// Handles the message of a trial, between an applier's transactions. `sets`: those of its subscription.
pub(crate) fn run(message: &[u8], sets: &[String]) -> SqlResult<()> {
    let Ok(trial) = serde_json::from_slice::<Trial>(message) else {
        return Ok(());
    };
    stop();
    let needs_worker = bgworker::read(|| {
        let is_asked = trial.groups.contains(&local_identity()?.group_name);
        if is_asked && !meets_own_rows(&trial.entries) {
            return try_and_store(&trial, sets).map(|()| false);
        }
        Ok(is_asked)
    })?;
    if !needs_worker {
        return Ok(());
    }
    DELEGATED.set(Some(Delegated {
        request: serde_json::to_vec(&(&trial, sets)).unwrap_or_default(),
        attempt: trial.attempt,
        began: Instant::now(),
        took: None,
    }));
    supervise()
}

/// Starts the worker, also again after a TRUNCATE has stopped it, and sees to it that the origin gets an answer. Between an
/// applier's transactions.
pub(crate) fn supervise() -> SqlResult<()> {
    let unfinished = DELEGATED.with_borrow(|trial| {
        let trial = trial.as_ref().filter(|trial| trial.took.is_none())?;
        (lock_group::is_member_running() != Some(true))
            .then(|| (trial.attempt.clone(), trial.request.clone()))
    });
    let Some((attempt, request)) = unfinished else {
        return Ok(());
    };
    let has_exited = lock_group::is_member_running().is_some();
    if bgworker::read(|| ddl_jobs::trial_result(&attempt))?.is_none() {
        if has_exited {
            let message = "the check of private rows was interrupted";
            let failure =
                report!(ERRCODE_T_R_SERIALIZATION_FAILURE, message).detail("Its worker has exited.");
            bgworker::read(|| ddl_jobs::store_trial(&attempt, Some(&ddl_jobs::failure_of(&failure))))?;
        } else if lock_group::start(&request, bgworker::start_trial_worker) {
            return Ok(());
        } else {
            pgrx::log!(
                "pg_ha checks private rows in the applier, because all max_worker_processes are in use"
            );
            serve(&request)?;
        }
    }
    stop();
    Ok(())
}

/// Ends the worker, if it still runs. Its attempt has ended, or the real replay follows.
pub(crate) fn stop() {
    lock_group::stop();
    DELEGATED.with_borrow_mut(|trial| {
        if let Some(trial) = trial {
            trial.took.get_or_insert(trial.began.elapsed());
        }
    });
}

/// Makes an index on private rows a job, if its trial was slow. The trial has shown that the rows fit.
pub(crate) fn defer_slow_index(entry: &mut Entry) {
    let was_slow = DELEGATED.with_borrow(|trial| {
        trial.as_ref().is_some_and(|trial| {
            Some(&trial.attempt) == entry.attempt.as_ref() && trial.took >= Some(SLOW_TRIAL)
        })
    });
    if let Action::Run(run) = &mut entry.action
        && let Some(index) = run.private_index.take_if(|_| was_slow)
    {
        entry.command = text::name_index(&entry.command, &quote_identifier(&index.name));
        (run.concurrent_index, run.is_job) = (Some(index), true);
    }
}

/// The worker. `queue`: the number of the queue with its request.
pub(crate) fn run_worker(queue: u32) {
    let Some(request) = lock_group::join(queue) else {
        bgworker::exit(0)
    };
    bgworker::connect(bgworker::own_database());
    // As in an applier.
    bgworker::set(c"session_replication_role", c"replica");
    bgworker::set(c"synchronous_commit", c"off");
    if let Err(error) = serve(&request) {
        error.log_as("pg_ha could not try DDL of another group");
    }
}

fn serve(request: &[u8]) -> SqlResult<()> {
    let (trial, sets): (Trial, Vec<String>) = serde_json::from_slice(request)
        .map_err(|error| report!(ERRCODE_INTERNAL_ERROR, error.to_string()))?;
    bgworker::read(|| try_and_store(&trial, &sets))
}

fn meets_own_rows(entries: &[Entry]) -> bool {
    entries.iter().filter_map(Entry::run).any(private::meets_own_rows)
}

fn try_and_store(trial: &Trial, sets: &[String]) -> SqlResult<()> {
    let failure = first_failure(&trial.entries, sets);
    Ok(ddl_jobs::store_trial(&trial.attempt, failure.as_ref())?)
}

fn first_failure(entries: &[Entry], sets: &[String]) -> Option<Failure> {
    let try_all = |try_one: fn(&Entry, &[String]) -> SqlResult<()>| -> Option<Report> {
        // Each result is an `Err`, so that it is rolled back.
        let outcome = context::trying(|| {
            subxact::run(|| Err::<(), _>(entries.iter().try_for_each(|entry| try_one(entry, sets))))
        });
        outcome.map_or_else(|caught| Some(caught.into()), |returned| returned.err()?.err())
    };
    if !meets_own_rows(entries) {
        let limit = versions::time_limit(entries).unwrap_or(TIME_LIMIT);
        let error = server::with_time_limit(limit, || try_all(try_entry))?;
        return (is_certain(&error) || versions::may_explain(&error, entries))
            .then(|| ddl_jobs::failure_of(&error));
    }
    let error = session::with_any_settings(&[("lock_timeout", LOCK_TIMEOUT)], || try_all(try_on_rows))?;
    error.log_as("pg_ha refuses DDL of another group");
    Some(private::without_values(ddl_jobs::failure_of(&error)))
}

/// Tries an entry on this node's rows. An error may be due to shared rows that the transaction has changed, so the
/// entry gets a second try without them.
fn try_on_rows(entry: &Entry, sets: &[String]) -> SqlResult<()> {
    let Some(run) = entry.run() else {
        return try_entry(entry, sets);
    };
    private::require_no_partner(run)?;
    match subxact::run(|| try_entry(entry, sets))
        .map_err(Report::from)
        .flatten()
    {
        Err(_) if privileged(|| private::remove_outdated_rows(run))? => try_entry(entry, sets),
        outcome => outcome,
    }
}

fn try_entry(entry: &Entry, sets: &[String]) -> SqlResult<()> {
    let Some(run) = entry.run().filter(|_| entry.runs_in(sets)) else {
        return replay(entry, false).map(drop);
    };
    if let Some(index) = &run.concurrent_index
        && let Some(found) = session::find_relation(&index.table.0, &index.name)
        && !leftovers::includes(found)?
        && !text::has_word(&entry.command, "exists")
    {
        let message = format!("relation \"{}\" already exists", index.name);
        return Err(report!(ERRCODE_DUPLICATE_TABLE, message));
    }
    versions::require_same_meaning(entry)?;
    if let Some(plain) = versions::as_plain_index(entry) {
        return replay(&plain, true).map(drop);
    }
    // A job reports its own failure.
    let is_job =
        run.concurrent_index.is_some() || run.validated_index.is_some() || run.dropped_index.is_some();
    replay(entry, !is_job).map(drop)
}

/// Whether the real replay would fail too. It will have the rows that the transaction has written, and time.
fn is_certain(error: &Report) -> bool {
    let sqlstate = sqlstate_text(error.code());
    quarantine::classify(&sqlstate) != ErrorClass::Transient
        && !["22", "23", "57"].iter().any(|class| sqlstate.starts_with(class))
}
