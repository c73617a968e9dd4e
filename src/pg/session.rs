//! The state of a session that gives a statement its meaning, and running a statement's text under such a state.

use std::cell::Cell;
use std::ffi::{CStr, c_int};

use pg_ha_model::sql::quote_identifier;
use pgrx::pg_sys::{self, Oid};
use pgrx::{PgMemoryContexts, PgSqlErrorCode};

use super::error::{Report, SqlResult};
use super::run_as::NOBODY;
use super::{datum, encoding, raised, server};

/// The current user's name, and whether that is a superuser. In a transaction.
pub(crate) fn current_user() -> (String, bool) {
    // SAFETY: catalog lookups; the first raises rather than return null.
    unsafe {
        let name = pg_sys::GetUserNameFromId(pg_sys::GetUserId(), false);
        (datum::identifier(name), pg_sys::superuser())
    }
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

/// The current user and its security context.
#[derive(Clone, Copy)]
pub(super) struct UserContext {
    user: Oid,
    flags: c_int,
}

// Assignments that cannot fail: declared here to be called without the guard that pgrx puts around each call.
unsafe extern "C-unwind" {
    fn GetUserIdAndSecContext(user: *mut Oid, context: *mut c_int);
    fn SetUserIdAndSecContext(user: Oid, context: c_int);
}

const SWITCHED: c_int = pg_sys::SECURITY_LOCAL_USERID_CHANGE as c_int;
const RESTRICTED: c_int = pg_sys::SECURITY_RESTRICTED_OPERATION as c_int;

impl UserContext {
    pub(super) fn current() -> Self {
        let (mut user, mut flags) = (pg_sys::InvalidOid, 0);
        // SAFETY: copies two variables of this process.
        unsafe { GetUserIdAndSecContext(&mut user, &mut flags) };
        Self { user, flags }
    }

    pub(super) fn enter(self) {
        // SAFETY: assignments of this process; an abort puts back what was there.
        unsafe { SetUserIdAndSecContext(self.user, self.flags) };
    }

    pub(super) fn user(self) -> Oid {
        self.user
    }

    /// Both as one number, which is never 0.
    pub(super) fn packed(self) -> u64 {
        u64::from(self.user.to_u32()) << 32 | u64::from(self.flags.cast_unsigned())
    }

    /// Whether the server refuses to change the role, as in a `SECURITY DEFINER` function.
    pub(super) fn is_switched(self) -> bool {
        self.flags & SWITCHED != 0
    }

    pub(super) fn is_restricted(self) -> bool {
        self.flags & RESTRICTED != 0
    }

    pub(super) fn switched(self) -> Self {
        let flags = self.flags | SWITCHED;
        Self { flags, ..self }
    }

    /// The same user, who counts as the session's own.
    pub(super) fn outermost(self) -> Self {
        Self { flags: 0, ..self }
    }

    /// A security-restricted operation of this role.
    pub(super) fn restricted(self, user: Oid) -> Self {
        let flags = self.flags | SWITCHED | RESTRICTED;
        Self { user, flags }
    }

    /// Runs `work` in this context. The user's code may run, whatever rights pg_ha had before.
    fn run<R>(self, work: impl FnOnce() -> R) -> R {
        let (before, _rights) = (UserContext::current(), raised::Restore::current());
        raised::suspend();
        self.enter();
        let result = work();
        before.enter();
        result
    }
}

/// Runs `work` as a role, which cannot switch back. `restricted`: nor can it leave anything behind in the session.
pub(crate) fn as_role<R>(role: Oid, restricted: bool, work: impl FnOnce() -> R) -> R {
    let before = UserContext::current();
    let context = match restricted {
        true => before.restricted(role),
        false => UserContext { user: role, ..before }.switched(),
    };
    context.run(work)
}

/// Runs `work`, which evaluates what a role has written, as that role in every respect: as the current user and the
/// session user, in a security-restricted operation. Afterwards all settings are as before.
pub(crate) fn as_owner<R>(role: Oid, work: impl FnOnce() -> R) -> R {
    with_session_user((role, is_superuser(role)), || {
        as_role(role, true, || server::with_settings_restored(work))
    })
}

/// Runs `work` as a role that counts as the session's own, so that it could change the user. No user's code may run.
pub(crate) fn as_outer_user<R>(role: Oid, work: impl FnOnce() -> R) -> R {
    UserContext { user: role, flags: 0 }.run(|| {
        raised::mark();
        work()
    })
}

/// The name of the session user. In a transaction.
pub(crate) fn session_user() -> String {
    // SAFETY: a catalog lookup, which raises rather than return null.
    unsafe { datum::identifier(pg_sys::GetUserNameFromId(pg_sys::GetSessionUserId(), false)) }
}

thread_local! {
    /// The session user that the process has by itself, while another role has taken its place.
    static OWN_SESSION_USER: Cell<Option<Oid>> = const { Cell::new(None) };
}

/// The session user that the process has by itself.
pub(super) fn own_session_user() -> Oid {
    // SAFETY: reads a variable of this process.
    OWN_SESSION_USER
        .get()
        .unwrap_or_else(|| unsafe { pg_sys::GetSessionUserId() })
}

/// A guard that gives `session_user` another value, since policies and functions grant rights by it. The current user
/// stays. An abort would not undo the switch.
pub(crate) struct SessionUser {
    /// Each with whether it is a superuser, which cannot be looked up after an error.
    previous: (Oid, bool),
    /// That of SET ROLE, which minor releases before November 2024 forget.
    role: Option<(Oid, bool)>,
    own: Option<Oid>,
}

impl SessionUser {
    /// In a transaction. None during a parallel operation, in which the user cannot change.
    pub(crate) fn switch(user: Oid, is_user_super: bool) -> Option<SessionUser> {
        if server::in_parallel_mode() {
            return None;
        }
        // SAFETY: variables of this process.
        let (previous, role) = unsafe { (pg_sys::GetSessionUserId(), pg_sys::GetCurrentRoleId()) };
        let guard = SessionUser {
            previous: (previous, is_superuser(previous)),
            role: (role != pg_sys::InvalidOid).then(|| (role, is_superuser(role))),
            own: OWN_SESSION_USER.replace(Some(own_session_user())),
        };
        Self::set((user, is_user_super), None);
        Some(guard)
    }

    fn set((user, is_user_super): (Oid, bool), role: Option<(Oid, bool)>) {
        let before = UserContext::current();
        before.outermost().enter();
        // SAFETY: assignments of this process. They want no security context, and also set the current user.
        unsafe {
            pg_sys::SetSessionAuthorization(user, is_user_super);
            if let Some((role, is_role_super)) = role {
                pg_sys::SetCurrentRoleId(role, is_role_super);
            }
        }
        before.enter();
    }
}

impl Drop for SessionUser {
    fn drop(&mut self) {
        Self::set(self.previous, self.role);
        OWN_SESSION_USER.set(self.own);
    }
}

/// Settings for work in which the session user changes. Parallel workers would not follow that change, and after an error
/// among them the user could not be switched back.
pub(crate) const SERIAL: [(&CStr, &CStr); 2] = [
    (c"max_parallel_workers_per_gather", c"0"),
    (c"max_parallel_maintenance_workers", c"0"),
];

/// Runs `work` with another value of `session_user`. The current user stays.
pub(crate) fn with_session_user<R>((role, superuser): (Oid, bool), work: impl FnOnce() -> R) -> R {
    let _session_user = SessionUser::switch(role, superuser);
    server::with_settings(&SERIAL, work)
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
        as_role(NOBODY, true, || set(settings));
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
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot run this command from a function",
    )
    .detail("Transaction control and COPY to or from the client are not allowed there.")
    .hint("Remove those statements."))
}

/// Runs one utility statement that commits by itself, such as CREATE INDEX CONCURRENTLY. In a worker, outside a
/// transaction; after an error the caller must abort. `at_start` runs in its first transaction.
pub(crate) fn run_at_top_level(sql: &CStr, at_start: &dyn Fn()) {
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
