//! Background workers: registration, start, database connection, termination and error handling.

use std::cell::RefCell;
use std::ffi::CStr;
use std::time::{Duration, Instant};

use pgrx::bgworkers::{BackgroundWorkerBuilder, BgWorkerStartTime, DynamicBackgroundWorker};
use pgrx::pg_sys;
use pgrx::prelude::*;

use super::error::{Report, sqlstate_text};
pub(crate) use super::own_snapshot::with_latest_snapshot;
use super::{compat, scope, xact};

/// An ERROR that was caught, after the transaction it happened in was aborted.
#[derive(Debug, Clone)]
pub(crate) struct Caught {
    pub(crate) sqlstate: PgSqlErrorCode,
    pub(crate) message: String,
    pub(crate) detail: Option<String>,
    pub(crate) hint: Option<String>,
}

impl From<Caught> for Report {
    fn from(caught: Caught) -> Report {
        let mut report = Report::new(caught.sqlstate, caught.message);
        if let Some(detail) = caught.detail {
            report = report.detail(detail);
        }
        if let Some(hint) = caught.hint {
            report = report.hint(hint);
        }
        report
    }
}

impl Caught {
    /// One line: message, detail and SQLSTATE.
    pub(crate) fn describe(&self) -> String {
        let state = self.sqlstate_text();
        match &self.detail {
            Some(detail) => format!("{} ({detail}) [SQLSTATE {state}]", self.message),
            None => format!("{} [SQLSTATE {state}]", self.message),
        }
    }

    pub(crate) fn sqlstate_text(&self) -> String {
        sqlstate_text(self.sqlstate)
    }
}

/// Registers the supervisor. Called once, in the postmaster, while libraries are preloaded.
pub(crate) fn register_supervisor() {
    let mut builder = BackgroundWorkerBuilder::new("pg_ha supervisor")
        .set_type("pg_ha supervisor")
        .set_library("pg_ha")
        .set_function("pg_ha_supervisor_main")
        .enable_spi_access()
        .set_restart_time(Some(Duration::from_secs(1)));
    // After enable_spi_access, which resets the start time.
    builder = builder.set_start_time(BgWorkerStartTime::RecoveryFinished);
    builder.load();
}

/// Registers the controller, which runs from the very start, also during recovery, and so without a database. Called
/// once, in the postmaster, while libraries are preloaded.
pub(crate) fn register_controller() {
    BackgroundWorkerBuilder::new("pg_ha controller")
        .set_type("pg_ha controller")
        .set_library("pg_ha")
        .set_function("pg_ha_controller_main")
        .enable_shmem_access(None)
        .set_start_time(BgWorkerStartTime::PostmasterStart)
        .set_restart_time(Some(Duration::from_secs(1)))
        .load();
}

/// Starts the supervisor of a further database. This process is notified when it starts and exits.
pub(crate) fn start_supervisor(database: u32) -> Option<DynamicBackgroundWorker> {
    prepared(
        "pg_ha supervisor",
        "pg_ha_further_supervisor_main",
        pg_sys::Datum::from(0),
    )
    .set_extra(&database.to_string())
    .load_dynamic()
    .ok()
}

/// The database that this worker was started for: its starter's, unless it is a supervisor.
pub(crate) fn own_database() -> u32 {
    pgrx::bgworkers::BackgroundWorker::get_extra()
        .parse()
        .unwrap_or(0)
}

/// Starts a receiver for the subscription at this index. This process is notified when it starts and exits.
pub(crate) fn start_receiver(index: usize) -> Option<DynamicBackgroundWorker> {
    start("pg_ha receiver", "pg_ha_receiver_main", index, 0)
}

/// Starts an applier fed by the queue with this number.
pub(crate) fn start_applier(index: usize, queue: u32) -> Option<DynamicBackgroundWorker> {
    start("pg_ha applier", "pg_ha_applier_main", index, queue)
}

/// Starts an early applier fed by the queue with this number.
pub(crate) fn start_early_applier(index: usize, queue: u32) -> Option<WorkerGuard> {
    start("pg_ha early applier", "pg_ha_early_applier_main", index, queue)
        .map(|worker| WorkerGuard(Some(worker)))
}

/// Starts a writer of parallel apply, fed by the queue with this number.
pub(crate) fn start_writer(index: usize, queue: u32) -> Option<WorkerGuard> {
    start("pg_ha apply writer", "pg_ha_apply_writer_main", index, queue)
        .map(|worker| WorkerGuard(Some(worker)))
}

/// Starts a tablesync worker for the copy at this index.
pub(crate) fn start_tablesync_worker(index: usize) -> Option<DynamicBackgroundWorker> {
    start("pg_ha copier", "pg_ha_copier_main", index, 0)
}

/// Starts a worker that drops what ended subscriptions left on other nodes, and ends.
pub(crate) fn start_cleanup_worker() -> Option<DynamicBackgroundWorker> {
    start("pg_ha cleaner", "pg_ha_cleaner_main", 0, 0)
}

/// Starts the worker that takes this node through a join, or its cancellation.
pub(crate) fn start_join_worker() -> Option<DynamicBackgroundWorker> {
    start("pg_ha joiner", "pg_ha_joiner_main", 0, 0)
}

/// Starts the worker that moves the tokens of write sets, and runs while there are any.
pub(crate) fn start_token_worker() -> Option<DynamicBackgroundWorker> {
    start("pg_ha token worker", "pg_ha_token_worker_main", 0, 0)
}

/// Starts a worker that does one scheduled comparison, and exits.
pub(crate) fn start_compare_worker() -> Option<WorkerGuard> {
    start("pg_ha compare", "pg_ha_compare_main", 0, 0).map(|worker| WorkerGuard(Some(worker)))
}

/// Starts a worker that reinserts parked rows, and runs while there are any.
pub(crate) fn start_unpark_worker() -> Option<DynamicBackgroundWorker> {
    start("pg_ha returner", "pg_ha_returner_main", 0, 0)
}

/// Starts a worker that builds or drops one index of another group, and exits.
pub(crate) fn start_job_worker() -> Option<DynamicBackgroundWorker> {
    start("pg_ha DDL job", "pg_ha_job_main", 0, 0)
}

/// Starts a worker that tries another group's DDL on private rows, and exits. It is fed by the queue with this number.
pub(crate) fn start_trial_worker(queue: u32) -> Option<WorkerGuard> {
    start("pg_ha DDL trial", "pg_ha_trial_main", 0, queue).map(|worker| WorkerGuard(Some(worker)))
}

/// Starts a worker that reads users' tables for this session, also on a standby, and exits. It runs `function`, and is fed by
/// the queue with this number.
pub(crate) fn start_check_worker(database: u32, function: &str, queue: u32) -> Option<WorkerGuard> {
    prepared("pg_ha check", function, pg_sys::Datum::from(queue))
        .set_extra(&database.to_string())
        .set_start_time(BgWorkerStartTime::ConsistentState)
        .load_dynamic()
        .ok()
        .map(|worker| WorkerGuard(Some(worker)))
}

/// Starts the backup worker, also on a standby. Does nothing without a free slot.
pub(crate) fn start_backup_worker() {
    let _no_free_slot = prepared("pg_ha backup", "pg_ha_backup_main", pg_sys::Datum::from(0))
        .set_start_time(BgWorkerStartTime::ConsistentState)
        .set_notify_pid(0)
        .load_dynamic();
}

/// Starts the worker that fetches these WAL segments. It runs on a standby, without a database.
pub(crate) fn start_wal_fetch_worker(segments: &str) -> Option<WorkerGuard> {
    let started = BackgroundWorkerBuilder::new("pg_ha WAL fetch")
        .set_type("pg_ha WAL fetch")
        .set_library("pg_ha")
        .set_function("pg_ha_wal_fetch_main")
        .set_extra(segments)
        .enable_shmem_access(None)
        .set_start_time(BgWorkerStartTime::ConsistentState)
        .set_restart_time(None)
        .set_notify_pid(process_id())
        .load_dynamic();
    started.ok().map(|worker| WorkerGuard(Some(worker)))
}

/// The text that this worker was started with.
pub(crate) fn own_extra() -> &'static str {
    pgrx::bgworkers::BackgroundWorker::get_extra()
}

/// Starts a worker that retries one quarantined transaction, or all with 0, and exits.
pub(crate) fn start_retry_worker(transaction_id: i64) -> Option<WorkerGuard> {
    prepared(
        "pg_ha retrier",
        "pg_ha_retrier_main",
        pg_sys::Datum::from(transaction_id),
    )
    .load_dynamic()
    .ok()
    .map(|worker| WorkerGuard(Some(worker)))
}

/// A worker that this session waits for; it is ended if the session does not wait to the end.
pub(crate) struct WorkerGuard(Option<DynamicBackgroundWorker>);

impl WorkerGuard {
    /// Whether it has not ended.
    pub(crate) fn is_running(&self) -> bool {
        use pgrx::bgworkers::BackgroundWorkerStatus::{NotYetStarted, Started};
        let Some(worker) = &self.0 else { return false };
        matches!(worker.pid(), Ok(_) | Err(NotYetStarted | Started))
    }

    /// Ends it, and waits for its exit for at most `limit`. Handles no interrupt, so it also works in an exit callback.
    pub(crate) fn stop(self, limit: Duration) {
        let began = Instant::now();
        while self.is_running() && began.elapsed() < limit {
            if let Some(Ok(process)) = self.0.as_ref().map(DynamicBackgroundWorker::pid) {
                super::latch::terminate(process);
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

impl Drop for WorkerGuard {
    fn drop(&mut self) {
        if let Some(worker) = self.0.take() {
            worker.terminate();
        }
    }
}

fn start(kind: &str, function: &str, index: usize, queue: u32) -> Option<DynamicBackgroundWorker> {
    // The argument packs both numbers: the index is far below 2^16.
    let argument = ((u64::from(queue)) << 16) | index as u64;
    prepared(kind, function, pg_sys::Datum::from(argument))
        .load_dynamic()
        .ok()
}

fn prepared(kind: &str, function: &str, argument: pg_sys::Datum) -> BackgroundWorkerBuilder {
    BackgroundWorkerBuilder::new(kind)
        .set_type(kind)
        .set_library("pg_ha")
        .set_function(function)
        .set_argument(Some(argument))
        .set_extra(&super::server::database_oid().to_string())
        .enable_spi_access()
        .set_restart_time(None)
        .set_notify_pid(process_id())
}

/// Connects to the database as the bootstrap superuser, under the pinned settings.
pub(crate) fn connect(database: u32) {
    // SAFETY: once per worker, after its signals are set up.
    unsafe {
        pg_sys::BackgroundWorkerInitializeConnectionByOid(
            pg_sys::Oid::from_u32(database),
            pg_sys::InvalidOid,
            0,
        );
    }
    prepare_session();
}

/// Connects a short-lived worker that needs only what all databases share. Every server has this one, also a witness.
pub(crate) fn connect_to_template() {
    let flags = pg_sys::BGWORKER_BYPASS_ALLOWCONN;
    // SAFETY: once per worker, after its signals are set up.
    unsafe { pg_sys::BackgroundWorkerInitializeConnection(c"template1".as_ptr(), std::ptr::null(), flags) };
    prepare_session();
}

fn prepare_session() {
    super::message_encoding::install();
    super::pinned_settings::pin_worker();
    scope::begin_worker();
}

/// Whether this process is one of pg_ha's workers.
pub(crate) fn is_own() -> bool {
    // SAFETY: null, or this process's entry, whose library name is nul-terminated.
    unsafe {
        pg_sys::MyBgworkerEntry
            .as_ref()
            .is_some_and(|worker| CStr::from_ptr(worker.bgw_library_name.as_ptr()) == c"pg_ha")
    }
}

/// This process's id.
pub(crate) fn process_id() -> i32 {
    // SAFETY: a variable set when the process started.
    unsafe { pg_sys::MyProcPid }
}

/// Exits with `code` (see [`exit`]) if termination was requested, reloads the configuration, and raises pending
/// interrupts.
pub(crate) fn handle_interrupts(code: i32) {
    // SAFETY: flags of this process; proc_exit runs the exit callbacks.
    unsafe {
        if pg_sys::ProcDiePending != 0 {
            pg_sys::proc_exit(code);
        }
        if pg_sys::ConfigReloadPending != 0 {
            pg_sys::ConfigReloadPending = 0;
            RELOADS.set(RELOADS.get() + 1);
            pg_sys::ProcessConfigFile(pg_sys::GucContext::PGC_SIGHUP);
        }
    }
    pgrx::check_for_interrupts();
}

/// How many reloads this worker has handled. Unlike the server's reload time, it counts those that found an error in
/// `postgresql.conf`, after which the postmaster still reads `pg_hba.conf` and the certificates.
pub(crate) fn reloads() -> u64 {
    RELOADS.get()
}

/// Ends this worker. 0: permanently; 1: to be started again (the supervisor only).
pub(crate) fn exit(code: i32) -> ! {
    // SAFETY: runs the exit callbacks and ends the process.
    unsafe { compat::exit_process(code) }
}

/// Runs at the end of this process, however it ends short of a crash (which resets shared memory). What was registered
/// last runs first.
pub(crate) fn at_exit(callback: fn(usize), argument: usize) {
    AT_EXIT.with_borrow_mut(|callbacks| callbacks.push((callback, argument)));
    // SAFETY: one registration per callback; the entry point needs no argument.
    unsafe { pg_sys::before_shmem_exit(Some(run_at_exit), pg_sys::Datum::from(0)) };
}

/// An exit callback and its argument.
type ExitCallback = (fn(usize), usize);

thread_local! {
    static RELOADS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
    static AT_EXIT: RefCell<Vec<ExitCallback>> = const { RefCell::new(Vec::new()) };
}

#[pg_guard]
unsafe extern "C-unwind" fn run_at_exit(_code: i32, _argument: pg_sys::Datum) {
    if let Some((callback, argument)) = AT_EXIT.with_borrow_mut(Vec::pop) {
        callback(argument);
    }
}

/// Runs work that may raise a PostgreSQL ERROR; on one, whatever transaction is open is aborted.
pub(crate) fn catch<R>(work: impl FnOnce() -> R) -> Result<R, Caught> {
    let outcome = catch_within(work);
    if outcome.is_err() {
        xact::abort();
    }
    outcome
}

/// As [`catch`], but the caller must abort the transaction or subtransaction.
pub(crate) fn catch_within<R>(work: impl FnOnce() -> R) -> Result<R, Caught> {
    // pgrx's builder is used only after an error: building one for every applied transaction would be too costly.
    let rights = scope::State::current();
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).map_err(|payload| {
        rights.set();
        recover(payload)
    })
}

/// Turns the payload of a panic into the error that it stands for, and clears the server's error state.
#[cold]
#[inline(never)]
fn recover(payload: Box<dyn std::any::Any + Send>) -> Caught {
    let payload = std::panic::AssertUnwindSafe(payload);
    PgTryBuilder::new(move || std::panic::resume_unwind({ payload }.0))
        .catch_others(caught)
        .catch_rust_panic(caught)
        .execute()
}

/// The source files in which the procedural languages raise a function's own errors.
const RAISING_FILES: [&str; 4] = ["pl_exec.c", "plperl.c", "plpy_elog.c", "pltcl.c"];

fn caught(error: pg_sys::panic::CaughtError) -> Caught {
    use pg_sys::panic::CaughtError;
    let (CaughtError::PostgresError(report)
    | CaughtError::ErrorReport(report)
    | CaughtError::RustPanic { ereport: report, .. }) = error;
    let mut message = super::message_encoding::original(report.message());
    // A function chooses its SQLSTATE freely, so that does not tell whether its message quotes a row.
    if is_own()
        && RAISING_FILES.contains(&report.file())
        && pg_ha_model::redaction::is_of_server(&sqlstate_text(report.sql_error_code()))
    {
        message.insert_str(0, pg_ha_model::redaction::RAISED);
    }
    let [detail, hint] = match super::scope::user_path::omission::take_advice(report.sql_error_code()) {
        Some(advice) => advice.map(Some),
        None => [report.detail(), report.hint()].map(|text| text.map(super::message_encoding::original)),
    };
    Caught {
        sqlstate: report.sql_error_code(),
        message,
        detail,
        hint,
    }
}

/// Runs read or write work in a transaction of its own; on an error it is rolled back.
pub(crate) fn in_transaction<R>(work: impl FnOnce() -> R) -> Result<R, Caught> {
    #[inline(never)]
    fn begin() {
        // SAFETY: outside a transaction (workers' loops); `commit` ends it, or `catch` aborts it.
        unsafe {
            pg_sys::SetCurrentStatementStartTimestamp();
            pg_sys::StartTransactionCommand();
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        }
    }
    #[inline(never)]
    fn commit() {
        // SAFETY: pairs with `begin`.
        unsafe {
            pg_sys::PopActiveSnapshot();
            pg_sys::CommitTransactionCommand();
        }
    }
    catch(|| {
        begin();
        let result = work();
        commit();
        result
    })
}

/// Reads the catalogs in a transaction of its own.
pub(crate) fn read<R, E: Into<Report>>(work: impl FnOnce() -> Result<R, E>) -> Result<R, Report> {
    in_transaction(work)?.map_err(Into::into)
}

/// Whether a transaction is open in this process.
pub(crate) fn is_in_transaction() -> bool {
    // SAFETY: reads this process's own state.
    unsafe { pg_sys::IsTransactionState() }
}

/// Sets a setting for this process.
pub(crate) fn set(name: &CStr, value: &CStr) {
    // SAFETY: nul-terminated text; an override in this process only.
    unsafe {
        pg_sys::SetConfigOption(
            name.as_ptr(),
            value.as_ptr(),
            pg_sys::GucContext::PGC_SUSET,
            pg_sys::GucSource::PGC_S_OVERRIDE,
        );
    }
}

/// Runs work with another value of a setting of this process, outside of transactions. It must catch what is raised in it:
/// the value would stay.
pub(crate) fn with_setting<R>(name: &CStr, value: &CStr, work: impl FnOnce() -> R) -> R {
    // SAFETY: the value is copied before anything can change it.
    let before = unsafe {
        let before = pg_sys::GetConfigOption(name.as_ptr(), true, false);
        (!before.is_null()).then(|| CStr::from_ptr(before).to_owned())
    };
    set(name, value);
    let result = work();
    if let Some(before) = before {
        set(name, &before);
    }
    result
}

/// Flushes this process's cumulative statistics (pg_stat_user_tables and the like).
pub(crate) struct Statistics {
    written: Instant,
}

impl Statistics {
    /// As rarely as ordinary sessions write theirs.
    const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

    pub(crate) fn new() -> Statistics {
        Statistics {
            written: Instant::now(),
        }
    }

    /// Flushes pending statistics if it is time; otherwise returns how long they may wait. Call it outside a
    /// transaction, also when idle: the server's own timer uses the end of the last transaction, which does not advance
    /// in an idle process.
    pub(crate) fn write(&mut self) -> Option<Duration> {
        let left = Self::FLUSH_INTERVAL.saturating_sub(self.written.elapsed());
        // SAFETY: outside a transaction. What comes back is 0 if nothing is left to write.
        let rest = unsafe { pg_sys::pgstat_report_stat(left.is_zero()) };
        if left.is_zero() {
            self.written = Instant::now();
        }
        (rest > 0).then(|| left.max(Duration::from_millis(1)))
    }
}
