//! The `search_path` of users' functions while pg_ha runs them.
//!
//! pg_ha works under an empty path, so that nothing can stand in for the server's functions and operators. But the
//! functions behind index expressions, defaults, checks and triggers often name objects without a schema. For the
//! duration of such a call the path is the one that a session of the current user would have, less every schema through
//! which a role without that user's rights could have its code run as the user.
//!
//! A schema in which such roles can create objects is *open*. It is searched while none of their objects there could stand
//! in for another role's. That can change during a call, so it is checked again before an expression runs.
//!
//! The function manager's hook marks these calls. Tables without such functions pay nothing, and pg_ha's own statements
//! never see the path. A function with its own `SET search_path` keeps that.

pub(crate) mod default;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ffi::{CStr, CString, c_int};
use std::rc::Rc;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pgrx::pg_sys::{self, FmgrHookEventType, Oid};
use pgrx::{PgSqlErrorCode, pg_guard};

use crate::pg::error::Report;
use crate::pg::utility::as_extension_owner;
use crate::pg::{bgworker, datum, inval, server, session, spi};

/// `ALTER ROLE … SET` and `ALTER DATABASE` send no invalidation that we hear, so a path is looked up again after this.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The hooks that were installed before ours.
static PREVIOUS: OnceLock<(pg_sys::needs_fmgr_hook_type, pg_sys::fmgr_hook_type)> = OnceLock::new();

/// Whether the path of a call in progress has an open schema.
static SEARCHES_OPEN_SCHEMA: AtomicBool = AtomicBool::new(false);

#[derive(Clone)]
struct UserPath {
    user: Oid,
    value: Rc<CStr>,
    /// The open schemas among it.
    open: Rc<[Oid]>,
    /// The schemas that were left out, for the log.
    unsafe_schemas: Rc<str>,
    generation: u64,
    looked_up: Instant,
}

impl UserPath {
    /// Whether nothing has changed in the catalogs since the path was checked.
    fn is_current(&self) -> bool {
        self.generation == generation(!self.open.is_empty())
    }
}

fn generation(with_names: bool) -> u64 {
    inval::generation() + if with_names { inval::names_generation() } else { 0 }
}

struct Schema {
    oid: Oid,
    quoted: String,
    is_open: bool,
    is_safe: bool,
}

thread_local! {
    static ENABLED: Cell<bool> = const { Cell::new(false) };
    /// Whether a function in SQL has been selected.
    static PREVENTED_INLINING: Cell<bool> = const { Cell::new(false) };
    /// For each call in progress, the nest level of settings that was opened for it and its path, if any.
    static CALLS: RefCell<Vec<Option<(c_int, UserPath)>>> = const { RefCell::new(Vec::new()) };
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
    let was_enabled = ENABLED.get();
    let restore = Restore(was_enabled);
    enable();
    let result = work();
    drop(restore);
    if !was_enabled && PREVENTED_INLINING.take() {
        // The cached expressions of indexes would not match those of the session's queries, which are inlined.
        session::discard_catalog_caches();
    }
    result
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
        /// The fixed OIDs of the languages `internal` and `c`, and of `sql`.
        const COMPILED: [u32; 2] = [12, 13];
        const SQL: u32 = 14;
        PREVENTED_INLINING.set(PREVENTED_INLINING.get() || language.to_u32() == SQL);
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
        let level = CALLS.with_borrow_mut(Vec::pop).flatten().map(|(level, _)| level);
        note_open_schemas();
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
        let path = (ENABLED.get() && is_empty).then(current_users_path);
        let call = path.map(|path| (set_path(&path.value), path));
        CALLS.with_borrow_mut(|calls| calls.push(call));
        note_open_schemas();
        super::confinement::start_call();
    }
}

fn note_open_schemas() {
    let is_any = CALLS.with_borrow(|calls| calls.iter().flatten().any(|(_, path)| !path.open.is_empty()));
    SEARCHES_OPEN_SCHEMA.store(is_any, Relaxed);
}

/// An expression is about to call a function, whose name has been resolved.
#[inline]
pub(crate) fn function_called() {
    if SEARCHES_OPEN_SCHEMA.load(Relaxed) {
        require_safe_schemas();
    }
}

/// Fails if an open schema has become unsafe since a call in progress began.
fn require_safe_schemas() {
    let outdated: Vec<UserPath> = CALLS.with_borrow_mut(|calls| {
        let paths = calls.iter_mut().flatten().map(|(_, path)| path);
        let outdated = paths.filter(|path| !path.open.is_empty() && !path.is_current());
        // The check calls functions too.
        let take = |path: &mut UserPath| {
            path.generation = generation(true);
            path.clone()
        };
        outdated.map(take).collect()
    });
    for path in outdated {
        let schemas = bgworker::with_latest_snapshot(|| examine(path.user, path.open.to_vec()));
        if let Some(schema) = schemas.iter().find(|schema| !schema.is_safe) {
            // The function may catch the error, and must then get it again.
            CALLS.with_borrow_mut(|calls| {
                calls
                    .iter_mut()
                    .flatten()
                    .for_each(|(_, path)| path.generation = u64::MAX)
            });
            Report::new(
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                format!("could not search schema {} due to concurrent DDL", schema.quoted),
            )
            .detail("A less privileged role has created an object there that could stand in for another.")
            .hint("Drop that object, or revoke CREATE on the schema.")
            .raise();
        }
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

fn current_users_path() -> UserPath {
    inval::register_names();
    // SAFETY: a variable of this process.
    let user = unsafe { pg_sys::GetUserId() };
    let known = PATHS.with_borrow(|paths| paths.get(&user).cloned());
    if let Some(known) = &known
        && known.is_current()
        && known.looked_up.elapsed() < MAX_AGE
    {
        return known.clone();
    }
    let generations = [false, true].map(generation);
    let (safe, left_out): (Vec<_>, Vec<_>) = bgworker::with_latest_snapshot(|| schemas_of(user))
        .into_iter()
        .partition(|schema| schema.is_safe);
    let list =
        |schemas: &[Schema]| Vec::from_iter(schemas.iter().map(|schema| schema.quoted.as_str())).join(", ");
    let unsafe_schemas = list(&left_out);
    if !unsafe_schemas.is_empty() && known.is_none_or(|known| *known.unsafe_schemas != unsafe_schemas) {
        pgrx::log!(
            "pg_ha omits {unsafe_schemas} from the search_path of functions that run as role \"{}\", because less \
             privileged roles own the schema, or have objects there that could stand in for others",
            super::role_name(user)
        );
    }
    // pg_catalog is searched first unless it is named.
    let first = if safe.is_empty() {
        "pg_catalog".to_owned()
    } else {
        list(&safe)
    };
    let open: Rc<[Oid]> = safe
        .iter()
        .filter(|schema| schema.is_open)
        .map(|schema| schema.oid)
        .collect();
    let path = UserPath {
        user,
        value: to_setting(&format!("{first}, pg_temp")).into(),
        unsafe_schemas: unsafe_schemas.into(),
        generation: generations[usize::from(!open.is_empty())],
        open,
        looked_up: Instant::now(),
    };
    PATHS.with_borrow_mut(|paths| paths.insert(user, path.clone()));
    path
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

fn configured(user: Oid) -> String {
    let arguments = [user.into(), Oid::from_u32(server::database_oid()).into()];
    look_up(|| spi::read(CONFIGURED, &arguments, |row| row.get::<String>(1))).concat()
}

/// The schemas on the configured path of the current user.
fn schemas_of(user: Oid) -> Vec<Schema> {
    // The server expands $user, and drops schemas that do not exist or that the user may not use.
    let level = set_path(&to_setting(&configured(user)));
    let schemas: Vec<Oid> = server::search_path().into_iter().map(Oid::from_u32).collect();
    // SAFETY: the level that was just opened.
    unsafe { pg_sys::AtEOXact_GUC(true, level) };
    examine(user, schemas)
}

fn examine(user: Oid, schemas: Vec<Oid>) -> Vec<Schema> {
    let arguments = [user.into(), schemas.into()];
    look_up(|| {
        spi::read(include_str!("search_path/schemas.sql"), &arguments, |row| {
            Ok(Schema {
                oid: row.get(1)?,
                quoted: row.get(2)?,
                is_open: row.get(3)?,
                is_safe: row.get(4)?,
            })
        })
    })
}

fn look_up<T>(query: impl FnOnce() -> Result<Vec<T>, spi::Error>) -> Vec<T> {
    let mut rows = Ok(Vec::new());
    as_extension_owner(|| rows = query());
    rows.unwrap_or_else(|error| {
        let message = format!("could not determine search_path: {error}");
        Report::new(PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, message).raise()
    })
}
