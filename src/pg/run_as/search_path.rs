//! The `search_path` of users' functions while pg_ha runs them.
//!
//! pg_ha works under an empty path, so that nothing can stand in for the server's functions and operators. But the
//! functions behind index expressions, defaults, checks and triggers often name objects without a schema. For the
//! duration of such a call the path is the one that a session of the current user would have, less every schema in which
//! a role without that user's rights can create objects: that role could otherwise have its code run as the user.
//!
//! The function manager's hook marks these calls. Tables without such functions pay nothing, and pg_ha's own statements
//! never see the path. A function with its own `SET search_path` keeps that.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ffi::{CStr, CString, c_int};
use std::rc::Rc;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use pgrx::pg_sys::{self, FmgrHookEventType, Oid};
use pgrx::{PgSqlErrorCode, pg_guard};

use crate::pg::error::Report;
use crate::pg::utility::as_extension_owner;
use crate::pg::{bgworker, datum, inval, server, spi};

/// `ALTER ROLE … SET` and `ALTER DATABASE` send no invalidation that we hear, so a path is looked up again after this.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The hooks that were installed before ours.
static PREVIOUS: OnceLock<(pg_sys::needs_fmgr_hook_type, pg_sys::fmgr_hook_type)> = OnceLock::new();

#[derive(Clone)]
struct UserPath {
    value: Rc<CStr>,
    /// The schemas that were left out, for the log.
    unsafe_schemas: Rc<str>,
    generation: u64,
    looked_up: Instant,
}

thread_local! {
    static ENABLED: Cell<bool> = const { Cell::new(false) };
    /// For each call in progress, the nest level of settings that was opened for it, if any.
    static CALLS: RefCell<Vec<Option<c_int>>> = const { RefCell::new(Vec::new()) };
    static PATHS: RefCell<HashMap<Oid, UserPath>> = RefCell::new(HashMap::new());
}

/// Gives users' functions their path for the rest of this process.
pub(super) fn enable() {
    // SAFETY: a process with one thread; the hooks are functions of a library that is never unloaded.
    unsafe {
        if PREVIOUS.set((pg_sys::needs_fmgr_hook, pg_sys::fmgr_hook)).is_ok() {
            pg_sys::needs_fmgr_hook = Some(needs_hook);
            pg_sys::fmgr_hook = Some(on_call);
        }
    }
    ENABLED.set(true);
}

/// Puts back whether users' functions get their path.
struct Restore(bool);

impl Drop for Restore {
    fn drop(&mut self) {
        ENABLED.set(self.0);
    }
}

/// Gives users' functions their path while a backend runs `work`.
pub(crate) fn enabled_for<R>(work: impl FnOnce() -> R) -> R {
    let _restore = Restore(ENABLED.get());
    enable();
    work()
}

/// Runs `work`, which sets a path of its own, with users' functions treated as in a session. The planner then inlines
/// them, which decides whether an index or a partition key accepts them.
pub(crate) fn disabled_for<R>(work: impl FnOnce() -> R) -> R {
    let _restore = Restore(ENABLED.replace(false));
    work()
}

/// Selects functions in SQL and procedural languages. The planner does not inline those that are selected.
#[pg_guard]
unsafe extern "C-unwind" fn needs_hook(function: Oid) -> bool {
    // SAFETY: the previous hook with its own argument, and a catalog look-up that is released again.
    unsafe {
        if let Some((Some(previous), _)) = PREVIOUS.get()
            && pg_sys::ffi::pg_guard_ffi_boundary(|| previous(function))
        {
            return true;
        }
        if !ENABLED.get() || function.to_u32() < pg_sys::FirstNormalObjectId {
            return false;
        }
        let tuple = pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::PROCOID as i32, function.into());
        if tuple.is_null() {
            return false;
        }
        let language = (*pg_sys::GETSTRUCT(tuple).cast::<pg_sys::FormData_pg_proc>()).prolang;
        pg_sys::ReleaseSysCache(tuple);
        /// The fixed OIDs of the languages `internal` and `c`.
        const COMPILED: [u32; 2] = [12, 13];
        !COMPILED.contains(&language.to_u32())
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn on_call(
    event: FmgrHookEventType::Type,
    function: *mut pg_sys::FmgrInfo,
    private: *mut pg_sys::Datum,
) {
    if event != FmgrHookEventType::FHET_START {
        super::confinement::end_call(event == FmgrHookEventType::FHET_ABORT);
        // After an error, the abort of the (sub)transaction closes the level.
        let level = CALLS.with_borrow_mut(Vec::pop).flatten();
        if let (Some(level), FmgrHookEventType::FHET_END) = (level, event) {
            // SAFETY: closes the level that the start of this call opened. If the function has a SET clause, the server
            // has closed it already together with its own; then this opens and closes an empty one.
            unsafe { pg_sys::AtEOXact_GUC(true, level.min(pg_sys::NewGUCNestLevel())) };
        }
    }
    if let Some((_, Some(previous))) = PREVIOUS.get() {
        // SAFETY: the previous hook with the arguments that are meant for it.
        unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| previous(event, function, private)) };
    }
    if event == FmgrHookEventType::FHET_START {
        // SAFETY: the setting is a nul-terminated string. `SET search_path = ''` stores two quotes, so it differs.
        let is_empty = unsafe { *pg_sys::namespace_search_path == 0 };
        let level = (ENABLED.get() && is_empty).then(|| set_path(&current_users_path()));
        CALLS.with_borrow_mut(|calls| calls.push(level));
        super::confinement::start_call();
    }
}

/// Sets the path in a new nest level of settings, and returns that level.
fn set_path(path: &CStr) -> c_int {
    // SAFETY: in a transaction, whose abort closes the level; this is what a function's SET clause does.
    unsafe {
        let level = pg_sys::NewGUCNestLevel();
        pg_sys::set_config_option(
            c"search_path".as_ptr(),
            path.as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_SESSION,
            pg_sys::GucAction::GUC_ACTION_SAVE,
            true,
            0,
            false,
        );
        level
    }
}

fn current_users_path() -> Rc<CStr> {
    inval::register();
    // SAFETY: a variable of this process.
    let user = unsafe { pg_sys::GetUserId() };
    let generation = inval::generation();
    let known = PATHS.with_borrow(|paths| paths.get(&user).cloned());
    if let Some(known) = &known
        && known.generation == generation
        && known.looked_up.elapsed() < MAX_AGE
    {
        return Rc::clone(&known.value);
    }
    let (safe, left_out): (Vec<_>, Vec<_>) = bgworker::with_latest_snapshot(|| schemas_of(user))
        .into_iter()
        .partition(|(_, is_safe)| *is_safe);
    let list = |schemas: Vec<(String, bool)>| {
        let names: Vec<String> = schemas.into_iter().map(|(name, _)| name).collect();
        names.join(", ")
    };
    let unsafe_schemas = list(left_out);
    if !unsafe_schemas.is_empty() && known.is_none_or(|known| *known.unsafe_schemas != unsafe_schemas) {
        pgrx::log!(
            "pg_ha omits {unsafe_schemas} from the search_path of functions that run as role \"{}\", because less \
             privileged roles can create objects there",
            super::role_name(user)
        );
    }
    // pg_catalog is searched first unless it is named.
    let first = if safe.is_empty() {
        "pg_catalog".to_owned()
    } else {
        list(safe)
    };
    let path = UserPath {
        value: to_setting(&format!("{first}, pg_temp")).into(),
        unsafe_schemas: unsafe_schemas.into(),
        generation,
        looked_up: Instant::now(),
    };
    PATHS.with_borrow_mut(|paths| paths.insert(user, path.clone()));
    path.value
}

fn to_setting(text: &str) -> CString {
    CString::new(datum::to_server(text)).unwrap_or_default()
}

/// The `search_path` that a new session of role `$1` in database `$2` would start with.
const CONFIGURED: &str = r#"
SELECT coalesce((SELECT substr(entry, length('search_path=') + 1)
                   FROM pg_db_role_setting, unnest(setconfig) entry
                  WHERE starts_with(entry, 'search_path=') AND setrole IN (0, $1) AND setdatabase IN (0, $2)
                  ORDER BY setrole DESC, setdatabase DESC LIMIT 1),
                (SELECT setting FROM pg_file_settings
                  WHERE lower(name) = 'search_path' AND error IS NULL ORDER BY seqno DESC LIMIT 1),
                '"$user", public')"#;

/// The schemas `$2`, each with whether all roles that can create objects in it are members of role `$1`. The role
/// pg_database_owner only stands for the database's owner, which is checked itself.
const SAFE: &str = "
SELECT quote_ident(n.nspname),
       NOT EXISTS (SELECT FROM pg_roles r
                    WHERE r.rolname <> 'pg_database_owner'
                      AND (has_schema_privilege(r.oid, n.oid, 'CREATE') OR pg_has_role(r.oid, n.nspowner, 'MEMBER'))
                      AND NOT pg_has_role(r.oid, $1, CASE WHEN current_setting('server_version_num')::int >= 160000
                                                          THEN 'SET, USAGE' ELSE 'MEMBER' END))
  FROM unnest($2) WITH ORDINALITY s (oid, position) JOIN pg_namespace n USING (oid)
 WHERE n.nspname <> 'pg_catalog' ORDER BY s.position";

/// The quoted schemas on the configured path of the current user, each with whether it is safe to search.
fn schemas_of(user: Oid) -> Vec<(String, bool)> {
    let arguments = [user.into(), Oid::from_u32(server::database_oid()).into()];
    let configured = look_up(|| spi::read(CONFIGURED, &arguments, |row| row.get::<String>(1))).concat();
    // The server expands $user, and drops schemas that do not exist or that the user may not use.
    let level = set_path(&to_setting(&configured));
    let schemas: Vec<Oid> = server::search_path().into_iter().map(Oid::from_u32).collect();
    // SAFETY: the level that was just opened.
    unsafe { pg_sys::AtEOXact_GUC(true, level) };
    let arguments = [user.into(), schemas.into()];
    look_up(|| spi::read(SAFE, &arguments, |row| Ok((row.get(1)?, row.get(2)?))))
}

fn look_up<T>(query: impl FnOnce() -> Result<Vec<T>, spi::Error>) -> Vec<T> {
    let mut rows = Ok(Vec::new());
    as_extension_owner(|| rows = query());
    rows.unwrap_or_else(|error| {
        let message = format!("could not determine search_path: {error}");
        Report::new(PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, message).raise()
    })
}
