//! The state of a session that gives a statement its meaning, and running a statement's text under such a state.

use std::ffi::{CStr, c_int};

use pg_ha_model::sql::quote_identifier;
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{self, Oid};

use super::error::SqlResult;
use super::{datum, encoding, scope, server};

/// The current user's name, and whether that is a superuser. In a transaction.
pub(crate) fn current_user() -> (String, bool) {
    // SAFETY: catalog lookups; the first raises rather than return null.
    unsafe {
        let name = pg_sys::GetUserNameFromId(pg_sys::GetUserId(), false);
        (datum::identifier(name), pg_sys::superuser())
    }
}

/// Whether the current user has this name. In a transaction.
pub(crate) fn is_current_user(name: &str) -> bool {
    // SAFETY: a variable of this process.
    role_name(unsafe { pg_sys::GetUserId() }) == name
}

/// A role's OID, and whether it is a superuser. In a transaction.
pub(crate) fn find_role(name: &str) -> Option<(Oid, bool)> {
    let name = encoding::c_string(name).ok()?;
    // SAFETY: catalog lookups.
    unsafe {
        let role = pg_sys::get_role_oid(name.as_ptr(), true);
        (role != pg_sys::InvalidOid).then(|| (role, pg_sys::superuser_arg(role)))
    }
}

/// Whether a role's stored secret, as `pg_authid` has it, is that of this password.
pub(crate) fn matches_secret(role: &str, secret: &str, password: &str) -> bool {
    let [Ok(role), Ok(secret), Ok(password)] = [role, secret, password].map(encoding::c_string) else {
        return false;
    };
    let mut detail = std::ptr::null();
    // SAFETY: three zero-terminated texts, and a place for a message that lives in the current memory context.
    unsafe {
        pg_sys::plain_crypt_verify(role.as_ptr(), secret.as_ptr(), password.as_ptr(), &raw mut detail) == 0
    }
}

/// A relation's OID. Takes no lock and checks no privilege. In a transaction.
pub(crate) fn find_relation(schema: &str, name: &str) -> Option<Oid> {
    let (schema, name) = (encoding::c_string(schema).ok()?, encoding::c_string(name).ok()?);
    // SAFETY: catalog lookups; nothing is found in an invalid schema.
    let oid =
        unsafe { pg_sys::get_relname_relid(name.as_ptr(), pg_sys::get_namespace_oid(schema.as_ptr(), true)) };
    (oid != pg_sys::InvalidOid).then_some(oid)
}

/// `search_path` with `$user` resolved, and without the schemas that are missing, forbidden or temporary.
pub(crate) fn resolved_search_path() -> String {
    // SAFETY: in a transaction; the list holds the OIDs of schemas.
    let names = unsafe {
        let path = pg_sys::fetch_search_path(false);
        (0..path.as_ref().map_or(0, |list| list.length))
            .map(move |index| pg_sys::list_nth_oid(path, index))
            .filter(|schema| !pg_sys::isAnyTempNamespace(*schema))
            .map(|schema| pg_sys::get_namespace_name(schema))
            .filter(|name| !name.is_null())
            .map(|name| quote_identifier(&datum::identifier(name)))
    };
    names.collect::<Vec<_>>().join(", ")
}

/// Whether the transaction is read-only, as on a standby.
pub(crate) fn is_read_only() -> bool {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::XactReadOnly }
}

/// Makes the transaction's commit flush its WAL, whatever `synchronous_commit` says.
pub(crate) fn flush_at_commit() {
    // SAFETY: sets a flag of the transaction.
    unsafe { pg_sys::ForceSyncCommit() };
}

/// The start times of the transaction and of the statement.
pub(crate) fn start_times() -> (i64, i64) {
    // SAFETY: variables of this process.
    unsafe {
        (
            pg_sys::GetCurrentTransactionStartTimestamp(),
            pg_sys::GetCurrentStatementStartTimestamp(),
        )
    }
}

/// Runs `work` with other values of `now()` and `statement_timestamp()`.
pub(crate) fn with_start_times<R>(times: (i64, i64), work: impl FnOnce() -> R) -> R {
    fn set((transaction, statement): (i64, i64)) {
        // SAFETY: the function assigns two variables, and asserts only that the process is a parallel worker.
        unsafe {
            let number = (&raw mut pg_sys::ParallelWorkerNumber).replace(0);
            pg_sys::SetParallelStartTimestamps(transaction, statement);
            pg_sys::ParallelWorkerNumber = number;
        }
    }
    struct Restore((i64, i64));
    impl Drop for Restore {
        fn drop(&mut self) {
            set(self.0);
        }
    }
    let _restore = Restore(start_times());
    set(times);
    work()
}

/// Runs `work` under settings that may need a superuser. Afterwards all settings are as before.
pub(crate) fn with_any_settings<R>(settings: &[(&str, &str)], work: impl FnOnce() -> R) -> R {
    #[inline(never)]
    fn set(settings: &[(&str, &str)]) {
        for (name, value) in settings {
            let (name, value) = (encoding::c_string(name), encoding::c_string(value));
            // SAFETY: copies both texts; the enclosing nest level takes the change back.
            unsafe {
                pg_sys::set_config_option(
                    name.unwrap_or_default().as_ptr(),
                    value.unwrap_or_default().as_ptr(),
                    pg_sys::GucContext::PGC_SUSET,
                    pg_sys::GucSource::PGC_S_SESSION,
                    pg_sys::GucAction::GUC_ACTION_SAVE,
                    true,
                    0,
                    false,
                );
            }
        }
    }
    server::with_settings_restored(|| {
        set(settings);
        work()
    })
}

pub(crate) fn is_superuser(role: Oid) -> bool {
    // SAFETY: a catalog lookup in the caller's transaction; false for an OID that no role has.
    unsafe { pg_sys::superuser_arg(role) }
}

/// A role's name, or its OID if it has none. In a transaction.
pub(crate) fn role_name(role: Oid) -> String {
    // SAFETY: a catalog lookup; the result is null or nul-terminated.
    unsafe {
        let name = pg_sys::GetUserNameFromId(role, true).as_ref();
        name.map_or_else(|| role.to_u32().to_string(), |name| datum::identifier(name))
    }
}

/// The name of the session user. In a transaction.
pub(crate) fn session_user() -> String {
    // SAFETY: a catalog lookup, which raises rather than return null.
    unsafe { datum::identifier(pg_sys::GetUserNameFromId(pg_sys::GetSessionUserId(), false)) }
}

/// Whether the value of a setting comes from the session, its role or its database, rather than from the server.
pub(crate) fn has_own_value(name: &CStr) -> bool {
    // SAFETY: null, or a record that lives as long as the process.
    let record = unsafe { super::compat::guc::find(name).as_ref() };
    record.is_some_and(|record| record.source > pg_sys::GucSource::PGC_S_ARGV)
}

/// Whether a setting has its built-in value because nobody has set it.
pub(crate) fn is_unset(name: &CStr) -> bool {
    // SAFETY: null, or a record that lives as long as the process.
    let record = unsafe { super::compat::guc::find(name).as_ref() };
    record.is_none_or(|record| record.source == pg_sys::GucSource::PGC_S_DEFAULT)
}

/// Whether this session has run SET for a setting.
pub(crate) fn has_set(name: &CStr) -> bool {
    // SAFETY: null, or a record that lives as long as the process.
    let record = unsafe { super::compat::guc::find(name).as_ref() };
    record.is_some_and(|record| record.source == pg_sys::GucSource::PGC_S_SESSION)
}

/// The settings that the session has and that no library defines, such as `app.tenant`.
pub(crate) fn custom_settings() -> Vec<(String, String)> {
    // SAFETY: no setting is defined while the records are read, and each has a terminated name.
    let names: Vec<String> = unsafe {
        let records = super::compat::session::all_settings()
            .iter()
            .map(|record| &**record);
        let custom = records.filter(|record| record.flags & pg_sys::GUC_CUSTOM_PLACEHOLDER as c_int != 0);
        custom.map(|record| datum::identifier(record.name)).collect()
    };
    let with_value = |name: String| server::setting(&name).map(|value| (name, value));
    names.into_iter().filter_map(with_value).collect()
}

/// The names of the settings that the client has chosen, at its start or later, and that any user may make.
pub(crate) fn chosen_settings() -> Vec<String> {
    use pg_sys::GucSource::{PGC_S_CLIENT, PGC_S_SESSION};
    // SAFETY: no setting is defined while the records are read, and each has a terminated name.
    unsafe {
        let records = super::compat::session::all_settings()
            .iter()
            .map(|record| &**record);
        let chosen = records.filter(|record| {
            matches!(record.source, PGC_S_CLIENT | PGC_S_SESSION)
                && record.context == pg_sys::GucContext::PGC_USERSET
        });
        chosen.map(|record| datum::identifier(record.name)).collect()
    }
}

/// Runs `work` under those of these settings that any user may make. Afterwards all settings are as before.
pub(crate) fn with_user_settings<R>(settings: &[(&str, &str)], work: impl FnOnce() -> R) -> R {
    #[inline(never)]
    fn set(settings: &[(&str, &str)]) {
        for (name, value) in settings {
            let (name, value) = (encoding::c_string(name), encoding::c_string(value));
            // SAFETY: copies both texts, and only logs a refusal. The enclosing nest level takes the change back.
            unsafe {
                pg_sys::set_config_option(
                    name.unwrap_or_default().as_ptr(),
                    value.unwrap_or_default().as_ptr(),
                    pg_sys::GucContext::PGC_USERSET,
                    pg_sys::GucSource::PGC_S_SESSION,
                    pg_sys::GucAction::GUC_ACTION_SAVE,
                    true,
                    pg_sys::DEBUG5 as c_int,
                    false,
                );
            }
        }
    }
    server::with_settings_restored(|| {
        // The server asks whether the current user may make a setting, also if its library is loaded only later.
        scope::as_nobody(|| set(settings));
        work()
    })
}

/// Runs a user's SQL as it is, under the session's settings. Unlike those of [`super::spi`], its statements do not count
/// as pg_ha's own.
pub(crate) fn run_sql(sql: &str) -> SqlResult<()> {
    let sql = encoding::c_string(sql).unwrap_or_default();
    // SAFETY: in a transaction; an abort closes the connection.
    let outcome = unsafe {
        pg_sys::SPI_connect();
        let outcome = pg_sys::SPI_execute(sql.as_ptr(), false, 0);
        pg_sys::SPI_finish();
        outcome
    };
    if outcome >= 0 {
        return Ok(());
    }
    Err(report!(
        ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot run this command from a function"
    )
    .detail("Transaction control and COPY to or from the client are not allowed there.")
    .hint("Remove those statements."))
}

/// Runs one utility statement that commits by itself, such as CREATE INDEX CONCURRENTLY. In a worker, outside a
/// transaction; after an error the caller must abort. `at_start` runs in its first transaction.
pub(super) fn run_at_top_level(sql: &CStr, at_start: &dyn Fn()) {
    // SAFETY: as a backend runs a client's statement. The parse tree lives in a context that outlasts the commits.
    unsafe {
        let mut memory = PgMemoryContexts::new("pg_ha statement");
        pg_sys::SetCurrentStatementStartTimestamp();
        pg_sys::StartTransactionCommand();
        pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        at_start();
        pg_sys::MemoryContextSwitchTo(memory.value());
        let raw: *mut pg_sys::RawStmt = pg_sys::list_nth(pg_sys::pg_parse_query(sql.as_ptr()), 0).cast();
        let mut planned = pg_sys::PlannedStmt {
            type_: pg_sys::NodeTag::T_PlannedStmt,
            commandType: pg_sys::CmdType::CMD_UTILITY,
            utilityStmt: (*raw).stmt,
            ..Default::default()
        };
        pg_sys::ProcessUtility(
            &raw mut planned,
            sql.as_ptr(),
            false,
            pg_sys::ProcessUtilityContext::PROCESS_UTILITY_TOPLEVEL,
            std::ptr::null_mut(),
            std::ptr::null_mut(),
            pg_sys::None_Receiver,
            std::ptr::null_mut(),
        );
        if pg_sys::ActiveSnapshotSet() {
            pg_sys::PopActiveSnapshot();
        }
        pg_sys::CommitTransactionCommand();
        pg_sys::MemoryContextSwitchTo(pg_sys::TopMemoryContext);
        memory.reset();
    }
}

/// Sets the value that a column has in rows that were written before it was added. `value` is an array of one element.
pub(crate) fn set_missing_value(table: Oid, column: &str, value: &str) {
    let (column, value) = (encoding::c_string(column), encoding::c_string(value));
    // SAFETY: in a transaction; reads both texts, and raises if there is no such column.
    unsafe {
        pg_sys::SetAttrMissing(
            table,
            column.unwrap_or_default().as_ptr().cast_mut(),
            value.unwrap_or_default().as_ptr().cast_mut(),
        );
        pg_sys::CommandCounterIncrement();
    }
}

/// The session's `statement_timeout`, if it has one.
pub(crate) fn statement_timeout() -> Option<std::time::Duration> {
    // SAFETY: the value of a setting.
    let milliseconds = unsafe { pg_sys::StatementTimeout };
    (milliseconds > 0).then(|| std::time::Duration::from_millis(milliseconds.unsigned_abs().into()))
}

/// Makes the transaction's changes so far visible to itself.
pub(crate) fn next_command() {
    // SAFETY: in a transaction.
    unsafe { pg_sys::CommandCounterIncrement() };
}

/// Writes the transaction's pending invalidations to the WAL, so that logical decoding has them before its next change.
pub(crate) fn log_invalidations() {
    // SAFETY: in a transaction that may write. The server ends only a command whose id was used.
    unsafe { pg_sys::GetCurrentCommandId(true) };
    next_command();
}

/// Makes lookups see the DDL that other processes have committed.
pub(crate) fn accept_catalog_changes() {
    // SAFETY: in a transaction.
    unsafe { pg_sys::AcceptInvalidationMessages() };
}

/// Makes this process read the catalogs again. A commit is visible a moment before its invalidations are sent.
pub(crate) fn discard_catalog_caches() {
    super::xact::require();
    // SAFETY: in a transaction. The server does the same whenever its queue of invalidations overflows.
    unsafe { pg_sys::InvalidateSystemCaches() };
}
