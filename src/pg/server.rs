//! Small facts about the server this process belongs to, and small requests to it.

use std::ffi::{CStr, CString, c_char};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use pg_ha_model::{Millis, raw_text};
use pgrx::pg_sys;

use super::encoding;
use super::process_cell::ProcessCell;
use crate::pg::compat;

/// Whether the postmaster is loading `shared_preload_libraries` right now.
pub(crate) fn is_preloading() -> bool {
    // SAFETY: a plain global of this process.
    unsafe { pg_sys::process_shared_preload_libraries_in_progress }
}

/// The value of `shared_preload_libraries`.
pub(crate) fn preload_list() -> String {
    setting("shared_preload_libraries").unwrap_or_default()
}

/// The libraries of `shared_preload_libraries` in their order, each without directory and suffix.
pub(crate) fn preloaded_libraries() -> Vec<String> {
    pg_ha_model::preload::names(&preload_list())
        .map(str::to_owned)
        .collect()
}

/// Ends this process without any callback, as an immediate shutdown does. For when the postmaster is gone.
pub(crate) fn exit_without_cleanup() -> ! {
    // SAFETY: does not return. The status is that of the server's own `quickdie`.
    unsafe { libc::_exit(2) }
}

/// Whether the extension is created in this database. In a transaction.
pub(crate) fn has_extension() -> bool {
    /// A table of the extension, or 0. The server caches tables but not extensions, and one DDL statement asks many times.
    static MEMBER: ProcessCell<pg_sys::Oid> = ProcessCell::new(pg_sys::InvalidOid);
    // SAFETY: in a transaction; look-ups by nul-terminated names, and by an OID that need not exist.
    unsafe {
        pg_sys::AcceptInvalidationMessages();
        if MEMBER.get() != pg_sys::InvalidOid && pg_sys::get_rel_relkind(MEMBER.get()) != 0 {
            return true;
        }
        MEMBER.set(pg_sys::InvalidOid);
        let extension = pg_sys::get_extension_oid(c"pg_ha".as_ptr(), true);
        if extension == pg_sys::InvalidOid {
            return false;
        }
        let schema = pg_sys::get_namespace_oid(c"ha".as_ptr(), true);
        let table = pg_sys::get_relname_relid(c"node_catalog".as_ptr(), schema);
        if pg_sys::getExtensionOfObject(pg_sys::RelationRelationId, table) == extension {
            MEMBER.set(table);
        }
        true
    }
}

/// Whether this is the extension's schema. Any role could create a schema `ha` in a database without the extension.
pub(crate) fn is_own_schema(schema: pg_sys::Oid) -> bool {
    // SAFETY: a look-up by a nul-terminated name.
    schema == unsafe { pg_sys::get_namespace_oid(c"ha".as_ptr(), true) } && has_extension()
}

pub(crate) fn is_walsender() -> bool {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::MyBackendType == pg_sys::BackendType::B_WAL_SENDER }
}

/// Makes the server reject settings named `ha.…` that do not exist.
pub(crate) fn reserve_setting_prefix() {
    // SAFETY: called in _PG_init, after all settings were defined.
    unsafe { pg_sys::MarkGUCPrefixReserved(c"ha".as_ptr()) }
}

/// The value of a setting as `SHOW` would say it for enums, booleans and text; `None` where the server has no such
/// setting.
pub(crate) fn setting(name: &str) -> Option<String> {
    let name = CString::new(name).ok()?;
    // SAFETY: `name` is zero-terminated; the result is null or points to the setting's text, copied at once.
    unsafe { owned(pg_sys::GetConfigOption(name.as_ptr(), true, false)) }
}

/// Sets a setting of the server, whatever its files say. In a postmaster that starts.
pub(crate) fn override_setting(name: &str, value: &str) {
    let (Ok(name), Ok(value)) = (CString::new(name), CString::new(raw_text::encode(value))) else {
        return;
    };
    let (context, source) = (
        pg_sys::GucContext::PGC_POSTMASTER,
        pg_sys::GucSource::PGC_S_OVERRIDE,
    );
    // SAFETY: copies both texts.
    unsafe { pg_sys::SetConfigOption(name.as_ptr(), value.as_ptr(), context, source) };
}

/// Whether the server is being stopped, and may wait for its sessions to end by themselves. A signal handler may ask.
pub(crate) fn is_stopping() -> bool {
    /// The line of the lock file that says so: LOCK_FILE_LINE_PM_STATUS of miscadmin.h.
    const STATUS: usize = 8;
    // The file has two paths and a few short lines.
    let mut lock = [0_u8; 4 * pg_sys::MAXPGPATH as usize];
    // SAFETY: reads at most the buffer's length. The server's processes run in the data directory.
    let length = unsafe {
        let file = libc::open(c"postmaster.pid".as_ptr(), libc::O_RDONLY | libc::O_CLOEXEC);
        if file < 0 {
            return false;
        }
        let length = libc::read(file, lock.as_mut_ptr().cast(), lock.len());
        libc::close(file);
        usize::try_from(length).unwrap_or(0)
    };
    let mut lines = lock
        .get(..length)
        .unwrap_or_default()
        .split(|byte| *byte == b'\n');
    lines
        .nth(STATUS - 1)
        .is_some_and(|status| status.trim_ascii() == b"stopping")
}

/// What this process is waiting for, as `pg_stat_activity` has it; 0 if nothing. For a signal handler.
pub(crate) fn own_wait_event() -> u32 {
    // SAFETY: null or this process's entry, in which it writes that one word itself.
    unsafe {
        if pg_sys::MyProc.is_null() {
            0
        } else {
            (&raw const (*pg_sys::MyProc).wait_event_info).read_volatile()
        }
    }
}

/// Whether the server runs normally, not in single-user mode or under pg_upgrade. In those modes pg_ha must not change
/// any data by itself.
pub(crate) fn is_ordinary() -> bool {
    // SAFETY: plain globals of this process.
    unsafe { pg_sys::IsPostmasterEnvironment && !pg_sys::IsBinaryUpgrade }
}

/// Whether pg_upgrade has started the server.
pub(crate) fn is_upgrading() -> bool {
    // SAFETY: a plain global of this process.
    unsafe { pg_sys::IsBinaryUpgrade }
}

/// Whether this is a client backend or a background worker, rather than one of the server's own processes.
pub(crate) fn runs_user_work() -> bool {
    // SAFETY: a variable set when the process started.
    let kind = unsafe { pg_sys::MyBackendType };
    kind == pg_sys::BackendType::B_BACKEND || kind == pg_sys::BackendType::B_BG_WORKER
}

/// The data directory's absolute path.
pub(crate) fn data_directory() -> PathBuf {
    // SAFETY: set before any library is loaded and never changed.
    encoding::os_string(&unsafe { owned(pg_sys::DataDir) }.unwrap_or_default()).into()
}

/// The number that all copies of one `initdb` share.
pub(crate) fn system_identifier() -> u64 {
    // SAFETY: reads shared memory that is set up before sessions start.
    unsafe { pg_sys::GetSystemIdentifier() }
}

/// The processes that are connected to this server, other than background workers.
pub(crate) fn connections() -> u32 {
    // SAFETY: it reads the process array under its lock; without a database it counts all.
    unsafe { pg_sys::CountDBConnections(pg_sys::InvalidOid) }.unsigned_abs()
}

/// The next transaction id, with its epoch. On a standby it follows the replay.
pub(crate) fn next_transaction_id() -> u64 {
    // SAFETY: reads shared memory under its lock.
    unsafe { pg_sys::ReadNextFullTransactionId().value }
}

/// Whether the server replays WAL and refuses writes.
pub(crate) fn in_recovery() -> bool {
    unsafe extern "C-unwind" {
        // Raises nothing: declared here to be called without pgrx's guard, since each commit asks.
        safe fn RecoveryInProgress() -> bool;
    }
    super::thread::assert_main();
    RecoveryInProgress()
}

/// `server_version_num` of the headers that this was built with.
pub(crate) fn version_number() -> u32 {
    pg_sys::PG_VERSION_NUM
}

/// `server_version_num` of the server that runs, whose minor version may be another one.
pub(crate) fn running_version() -> u32 {
    static FOUND: OnceLock<u32> = OnceLock::new();
    *FOUND.get_or_init(|| {
        let reported = setting("server_version_num").and_then(|number| number.parse().ok());
        reported.unwrap_or(pg_sys::PG_VERSION_NUM)
    })
}

/// `max_worker_processes`.
pub(crate) fn max_worker_processes() -> usize {
    // SAFETY: reads a setting.
    usize::try_from(unsafe { pg_sys::max_worker_processes }).unwrap_or(0)
}

/// The database of this session; zero outside of one.
pub(crate) fn database_oid() -> u32 {
    // SAFETY: a plain global of this process.
    unsafe { pg_sys::MyDatabaseId }.to_u32()
}

/// The name of a database, if there is one with this oid. Needs a transaction.
pub(crate) fn database_name(oid: u32) -> Option<String> {
    // SAFETY: a catalog lookup; returns null or a palloc'ed text, copied at once.
    unsafe { catalog_name(pg_sys::get_database_name(pg_sys::Oid::from(oid))) }
}

/// Schema and name of a relation of this database. Needs a transaction.
pub(crate) fn relation_name(relation: pg_sys::Oid) -> Option<(String, String)> {
    // SAFETY: catalog lookups; each returns null or a palloc'ed text, copied at once.
    unsafe {
        let name = catalog_name(pg_sys::get_rel_name(relation))?;
        let schema = catalog_name(pg_sys::get_namespace_name(pg_sys::get_rel_namespace(relation)))?;
        Some((schema, name))
    }
}

/// Whether CREATE EXTENSION or ALTER EXTENSION UPDATE is running a script.
pub(crate) fn runs_extension_script() -> bool {
    // SAFETY: a plain global of this process.
    unsafe { pg_sys::creating_extension }
}

/// Whether that script is one of pg_ha's. In a transaction.
pub(crate) fn runs_own_script() -> bool {
    // SAFETY: a plain global of this process, and a look-up by a nul-terminated name.
    runs_extension_script()
        && unsafe { pg_sys::CurrentExtensionObject == pg_sys::get_extension_oid(c"pg_ha".as_ptr(), true) }
}

/// The encoding of this database, as `client_encoding` takes it.
pub(crate) fn encoding() -> String {
    // SAFETY: returns a static text.
    unsafe { owned(pg_sys::GetDatabaseEncodingName()) }.unwrap_or_default()
}

/// `wal_receiver_timeout`: how long a provider may be silent. Zero there means for ever, which is a day here.
pub(crate) fn replication_timeout() -> Duration {
    // SAFETY: the value of a setting.
    match unsafe { pg_sys::wal_receiver_timeout } {
        0 => Duration::from_secs(86_400),
        milliseconds => Duration::from_millis(u64::from(milliseconds.unsigned_abs())),
    }
}

/// Where the server's own program is.
pub(crate) fn own_program() -> PathBuf {
    unsafe extern "C" {
        /// miscadmin.h: a zero-terminated path.
        static my_exec_path: [c_char; pg_sys::MAXPGPATH as usize];
    }
    // SAFETY: set by the postmaster and inherited; never changed.
    encoding::os_string(&unsafe { owned(my_exec_path.as_ptr()) }.unwrap_or_default()).into()
}

/// The path of a program of this PostgreSQL installation, in the directory of the server's executable.
pub(crate) fn program(name: &str) -> PathBuf {
    own_program().with_file_name(name)
}

/// Whether a shutdown signal is pending while [`crate::group::restart::BlockedShutdownSignals`] blocks it.
pub(crate) fn shutdown_signal_pending() -> bool {
    // SAFETY: reads this process's pending signals into a set of its own.
    unsafe {
        let mut pending: libc::sigset_t = std::mem::zeroed();
        libc::sigpending(&raw mut pending);
        [libc::SIGTERM, libc::SIGINT, libc::SIGQUIT]
            .iter()
            .any(|signal| libc::sigismember(&raw const pending, *signal) == 1)
    }
}

/// This process.
pub(crate) fn process_id() -> i32 {
    // SAFETY: a plain global of this process.
    unsafe { pg_sys::MyProcPid }
}

/// The server's main process.
pub(crate) fn postmaster_id() -> i32 {
    // SAFETY: set by the postmaster and inherited.
    unsafe { pg_sys::PostmasterPid }
}

/// Whether the postmaster is suspended (SIGSTOP, a debugger).
pub(crate) fn postmaster_is_stopped() -> bool {
    let text = std::fs::read_to_string(format!("/proc/{}/stat", postmaster_id())).unwrap_or_default();
    // The state follows the name, which stands in parentheses and may hold anything.
    let state = text
        .rsplit_once(')')
        .and_then(|(_, rest)| rest.trim_start().chars().next());
    matches!(state, Some('T' | 't'))
}

/// The process ids of the server's auxiliary processes, such as the checkpointer. Some may have ended.
pub(crate) fn auxiliary_processes() -> Vec<i32> {
    // SAFETY: the array has as many elements as its head says, those of sessions and workers first, and lives as long as
    // the server. The id is a single word, which its process writes.
    unsafe {
        let Some(header) = pg_sys::ProcGlobal.as_ref() else {
            return Vec::new();
        };
        (pg_sys::MaxBackends as usize..header.allProcCount as usize)
            .map(|index| std::ptr::read_volatile(&raw const (*header.allProcs.add(index)).pid))
            .filter(|pid| *pid > 0)
            .collect()
    }
}

/// The postmaster's start time, which identifies this run of the server.
pub(crate) fn started_at() -> i64 {
    // SAFETY: set by the postmaster and inherited.
    unsafe { pg_sys::PgStartTime }
}

/// When this process last read the configuration files.
pub(crate) fn reloaded_at() -> i64 {
    // SAFETY: a plain global of this process.
    unsafe { pg_sys::PgReloadTime }
}

/// The server's TCP port.
pub(crate) fn port() -> u16 {
    setting("port").and_then(|port| port.parse().ok()).unwrap_or(5432)
}

/// The blocks that this process has read into shared buffers so far.
pub(crate) fn blocks_read() -> u64 {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::pgBufferUsage.shared_blks_read }.unsigned_abs()
}

/// Whether a process of this number is one of the server's with access to its data.
pub(crate) fn is_backend(process_id: i32) -> bool {
    // SAFETY: looks through shared memory under its lock.
    unsafe { !pg_sys::BackendPidGetProc(process_id).is_null() }
}

/// Whether a process of this number runs. Unlike [`is_backend`], this counts a worker without a database too.
pub(crate) fn is_running(process_id: i32) -> bool {
    // SAFETY: the signal 0 only looks for the process.
    process_id > 0 && unsafe { libc::kill(process_id, 0) } == 0
}

/// Whether the backend has exited, or waits for its client outside a transaction. It has then sent all its results.
pub(crate) fn is_idle_or_gone(process_id: i32) -> bool {
    const CLIENT_READ: u32 = 0x0600_0000;
    // SAFETY: null or an entry of an array that lives as long as the server. What a process waits for is one word, which
    // it writes without a lock.
    unsafe {
        let process = pg_sys::BackendPidGetProc(process_id);
        if process.is_null() {
            return true;
        }
        let awaits_client = std::ptr::read_volatile(&raw const (*process).wait_event_info) == CLIENT_READ;
        // In the other order, a backend that begins a transaction and then waits for its client would pass as idle.
        std::sync::atomic::fence(std::sync::atomic::Ordering::Acquire);
        awaits_client && !super::compat::activity::is_in_transaction(process)
    }
}

/// Whether this is the startup process, which replays WAL and starts the walreceiver.
pub(crate) fn is_startup_process() -> bool {
    // SAFETY: a plain global of this process.
    unsafe { pg_sys::MyBackendType == pg_sys::BackendType::B_STARTUP }
}

/// Whether the postmaster is alive. Where the system signals its exit, this makes no system call until then.
pub(crate) fn postmaster_is_alive() -> bool {
    unsafe extern "C-unwind" {
        // storage/pmsignal.h, whose inline function this is.
        static postmaster_possibly_dead: libc::c_int;
        fn PostmasterIsAliveInternal() -> bool;
    }
    // SAFETY: a flag that a signal handler sets; the function reads from a pipe that is never written to.
    unsafe {
        std::ptr::read_volatile(&raw const postmaster_possibly_dead) == 0 || PostmasterIsAliveInternal()
    }
}

/// Waits until the WAL up to `lsn` is on disk.
pub(crate) fn flush_wal(lsn: u64) {
    // SAFETY: `lsn` is where a record ends that was inserted.
    unsafe { pg_sys::XLogFlush(lsn) }
}

/// Locks the table against writers until the transaction ends. Assigns no transaction id.
pub(crate) fn lock_against_writers(relation: pg_sys::Oid) {
    // SAFETY: called inside a transaction; a number that is no relation's (any more) is locked for nothing.
    unsafe { pg_sys::LockRelationOid(relation, pg_sys::ShareRowExclusiveLock as pg_sys::LOCKMODE) }
}

/// Releases one lock that [`lock_against_writers`] has taken, before the transaction ends.
pub(crate) fn unlock_against_writers(relation: pg_sys::Oid) {
    // SAFETY: called inside a transaction; the server only warns if the lock is not held.
    unsafe { pg_sys::UnlockRelationOid(relation, pg_sys::ShareRowExclusiveLock as pg_sys::LOCKMODE) }
}

/// Whether an ordinary table has a row that is visible to the active snapshot. No query is planned, since that could
/// run the owner's functions (those of statistics objects, for example) with this process's privileges.
pub(crate) fn holds_rows(table: pg_sys::Oid) -> bool {
    // SAFETY: in a transaction, with a snapshot; raises if there is no such table. The lock is kept, as a query's would be.
    unsafe {
        let relation = pg_sys::table_open(table, pg_sys::AccessShareLock as i32);
        let slot = pg_sys::table_slot_create(relation, std::ptr::null_mut());
        let scan = compat::heap::begin_scan(relation, pg_sys::GetActiveSnapshot());
        let found = pg_sys::table_scan_getnextslot(scan, pg_sys::ScanDirection::ForwardScanDirection, slot);
        pg_sys::table_endscan(scan);
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        found
    }
}

/// The number of blocks of a table; a partitioned one has none. The lock is kept, as a query's would be.
pub(crate) fn blocks_of(table: pg_sys::Oid) -> u32 {
    // SAFETY: in a transaction; raises if there is no such table.
    unsafe {
        let relation = pg_sys::table_open(table, pg_sys::AccessShareLock as i32);
        let blocks = match (*(*relation).rd_rel).relkind as u8 {
            pg_sys::RELKIND_PARTITIONED_TABLE | pg_sys::RELKIND_FOREIGN_TABLE => 0,
            _ => pg_sys::RelationGetNumberOfBlocksInFork(relation, pg_sys::ForkNumber::MAIN_FORKNUM),
        };
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        blocks
    }
}

/// Whether a relation has no partitions and no deferrable index. The lock is kept, as a query's would be.
pub(crate) fn has_only_immediate_indexes(table: pg_sys::Oid) -> bool {
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: in a transaction; raises if there is no such table. The list is a copy, and each index is read while it
    // is open.
    unsafe {
        let relation = pg_sys::table_open(table, lock);
        let list = pg_sys::RelationGetIndexList(relation);
        let count = list.as_ref().map_or(0, |list| list.length);
        let only = (*(*relation).rd_rel).relkind as u8 == pg_sys::RELKIND_RELATION
            && (0..count).all(|position| {
                let index = pg_sys::index_open(pg_sys::list_nth_oid(list, position), lock);
                let immediate = (*(*index).rd_index).indimmediate;
                pg_sys::index_close(index, lock);
                immediate
            });
        pg_sys::list_free(list);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        only
    }
}

/// Makes every process, and with the commit every running decoding session at the same WAL position, look at the
/// table's definition again. The relation must exist.
pub(crate) fn invalidate_relation(relation: pg_sys::Oid) {
    // SAFETY: called inside a transaction with an existing relation; raises if it is not.
    unsafe { pg_sys::CacheInvalidateRelcacheByRelid(relation) }
}

/// As [`invalidate_relation`], for all relations of the database.
pub(crate) fn invalidate_all_relations() {
    // SAFETY: in a transaction, whose commit sends the message.
    unsafe { pg_sys::CacheInvalidateRelcacheAll() };
}

/// The schemas that the current `search_path` names, in order, as far as they exist and may be used.
pub(crate) fn search_path() -> Vec<u32> {
    let mut schemas = [pg_sys::InvalidOid; 64];
    // SAFETY: the array has the length that is passed; the function fills at most that many and returns how many
    // there would be.
    let found = unsafe { pg_sys::fetch_search_path_array(schemas.as_mut_ptr(), schemas.len() as i32) };
    let found = usize::try_from(found).unwrap_or(0).min(schemas.len());
    schemas.iter().take(found).map(|oid| oid.to_u32()).collect()
}

/// Runs `work`, which writes values as text, under the settings that decide how they are written, whatever the session's
/// are ([`super::pinned_settings::CANONICAL`]).
pub(crate) fn with_canonical<R>(work: impl FnOnce() -> R) -> R {
    with_settings(&super::pinned_settings::CANONICAL, work)
}

/// Runs `work` under these settings, as SET clauses of a function would.
pub(crate) fn with_settings<R>(settings: &[(&CStr, &CStr)], work: impl FnOnce() -> R) -> R {
    let level = SettingsLevel::open(settings);
    let result = work();
    level.close(true);
    result
}

/// Runs `work`; settings that it changes are restored afterwards.
pub(crate) fn with_settings_restored<R>(work: impl FnOnce() -> R) -> R {
    let level = SettingsLevel::open(&[]);
    let result = work();
    level.close(false);
    result
}

/// A nest level of settings. After an error, the transaction's abort closes it.
#[must_use]
#[derive(Clone, Copy)]
pub(super) struct SettingsLevel(core::ffi::c_int);

impl SettingsLevel {
    /// Opens a level, and makes these settings until it is closed.
    #[inline(never)]
    pub(super) fn open(settings: &[(&CStr, &CStr)]) -> Self {
        let level = Self::open_empty();
        Self::set(settings);
        level
    }

    #[inline]
    pub(super) fn open_empty() -> Self {
        // SAFETY: counts up a variable of this process.
        Self(unsafe { super::unguarded::NewGUCNestLevel() })
    }

    pub(super) fn number(self) -> core::ffi::c_int {
        self.0
    }

    /// Makes these settings until the innermost level is closed.
    #[inline(never)]
    pub(super) fn set(settings: &[(&CStr, &CStr)]) {
        for (name, value) in settings {
            // SAFETY: zero-terminated literals; the enum values are what function SET clauses use.
            unsafe {
                pg_sys::set_config_option(
                    name.as_ptr(),
                    value.as_ptr(),
                    pg_sys::GucContext::PGC_USERSET,
                    pg_sys::GucSource::PGC_S_SESSION,
                    pg_sys::GucAction::GUC_ACTION_SAVE,
                    true,
                    0,
                    false,
                );
            }
        }
    }

    /// Without `keep_changes`, whatever was SET meanwhile is taken back too, as after the functions of an index.
    #[inline(never)]
    pub(super) fn close(self, keep_changes: bool) {
        // SAFETY: the level is open, since only `open` makes this value and each is closed once.
        unsafe { pg_sys::AtEOXact_GUC(keep_changes, self.0) };
    }

    /// For a level that was opened at the start of a function's call. If the function has a SET clause, the server has
    /// closed it already together with its own.
    pub(super) fn close_if_open(self, keep_changes: bool) {
        // SAFETY: closes either this level, or an empty one that was just opened.
        unsafe { pg_sys::AtEOXact_GUC(keep_changes, self.0.min(pg_sys::NewGUCNestLevel())) };
    }
}

/// Raises if the user asked to cancel or the server is stopping.
pub(crate) fn check_for_interrupts() {
    pgrx::check_for_interrupts();
}

/// Has the next check for interrupts cancel this process's statement.
pub(crate) fn cancel_own_statement() {
    // SAFETY: plain globals of this process, set as its signal handler sets them.
    unsafe { (pg_sys::QueryCancelPending, pg_sys::InterruptPending) = (1, 1) };
}

/// Takes back a cancel request that has come too late for its statement.
pub(crate) fn forget_cancel_request() {
    // SAFETY: a plain global of this process, cleared as the main loop clears it.
    unsafe { pg_sys::QueryCancelPending = 0 };
}

/// Runs `work` as under `statement_timeout`, in a worker that is connected to a database. `work` must catch the error.
pub(crate) fn with_time_limit<R>(limit: Duration, work: impl FnOnce() -> R) -> R {
    super::compat::session::start_statement_timeout(i32::try_from(limit.as_millis()).unwrap_or(i32::MAX));
    let result = work();
    super::compat::session::stop_statement_timeout();
    forget_cancel_request();
    result
}

/// Whether the user asked to cancel or the server is stopping, for where nothing may be raised.
pub(crate) fn interrupt_requested() -> bool {
    // SAFETY: plain globals of this process, set by its signal handlers.
    unsafe { pg_sys::QueryCancelPending != 0 || pg_sys::ProcDiePending != 0 }
}

/// Copies a name from the catalogs; `None` for null.
///
/// # Safety
/// As [`owned`].
unsafe fn catalog_name(name: *const c_char) -> Option<String> {
    // SAFETY: not null here, and a zero-terminated text that is copied at once.
    (!name.is_null()).then(|| unsafe { super::datum::identifier(name) })
}

/// Copies a C string that has no declared encoding, such as a setting or a path; `None` for null.
///
/// # Safety
/// `text` is null or zero-terminated and valid during the call.
unsafe fn owned(text: *const c_char) -> Option<String> {
    if text.is_null() {
        return None;
    }
    // SAFETY: not null here, and a zero-terminated text that is copied at once.
    Some(raw_text::decode(unsafe { CStr::from_ptr(text) }.to_bytes()))
}

/// A time (TimestampTz) such that all commits up to it are in the WAL and later commits have a later time. It is
/// slightly before now, and is returned once the commits in progress have finished; 0 if that takes too long.
pub(crate) fn finished_commits() -> i64 {
    /// For processors on which a clock may seem to be read before what was written earlier is seen.
    const MARGIN: Millis = Millis(10);
    const TRIES: usize = 200;
    let time = super::now().saturating_sub(MARGIN.micros());
    let kind = pg_sys::DELAY_CHKPT_START as i32;
    // SAFETY: the array is palloc'd and stays as it is; a commit takes its time only while its process delays checkpoints.
    unsafe {
        let mut count = 0;
        let in_progress = pg_sys::GetVirtualXIDsDelayingChkpt(&mut count, kind);
        let mut left = count > 0;
        for _ in 0..TRIES {
            if !left {
                break;
            }
            pg_sys::pg_usleep(500);
            left = pg_sys::HaveVirtualXIDsDelayingChkpt(in_progress, count, kind);
        }
        pg_sys::pfree(in_progress.cast());
        if left { 0 } else { time }
    }
}

/// Locks a relation as its ALTER does, until the end of the transaction, if that is possible at once.
pub(crate) fn try_lock_exclusively(relation: pg_sys::Oid) -> bool {
    // SAFETY: in a transaction; locking an oid that is gone is harmless.
    unsafe { pg_sys::ConditionalLockRelationOid(relation, pg_sys::AccessExclusiveLock as i32) }
}

/// Locks a relation against those who write to it, until the end of the transaction, if that is possible at once.
pub(crate) fn try_lock_against_writers(relation: pg_sys::Oid) -> bool {
    // SAFETY: as above.
    unsafe { pg_sys::ConditionalLockRelationOid(relation, pg_sys::ShareLock as i32) }
}

/// Whether this process leads a parallel query, or works for one.
pub(crate) fn in_parallel_mode() -> bool {
    // SAFETY: it reads the transaction's state.
    unsafe { pg_sys::IsInParallelMode() }
}

pub(crate) fn is_parallel_worker() -> bool {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::ParallelWorkerNumber >= 0 }
}

/// What `$libdir` stands for.
pub(crate) fn library_directory() -> String {
    // SAFETY: a zero-terminated text that is set when the postmaster starts.
    unsafe { CStr::from_ptr((&raw const pg_sys::pkglib_path).cast()) }
        .to_string_lossy()
        .into_owned()
}
