//! The user's path: the `search_path` of users' functions while pg_ha runs them.
//!
//! pg_ha works under a pinned path, so that nothing can stand in for the server's functions and operators. But the
//! functions behind index expressions, defaults, checks and triggers often name objects without a schema. For the
//! duration of such a call the path is the one that a session of the current user would have, less every schema through
//! which a role without that user's rights could have its code run as the user.
//!
//! A schema in which such roles can create objects is *open*. It is searched while none of their objects there could stand
//! in for another role's. That can change during a call, so it is checked again before an expression runs.
//!
//! The function manager's hook marks these calls. Tables without such functions pay nothing, and pg_ha's own statements
//! never see the path. A function with its own `SET search_path` keeps that.

pub(crate) mod omission;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pgrx::pg_sys::{self, Oid};

use self::omission::Omission;
use crate::pg::function::Function;
use crate::pg::search_path::{self, Path};
use crate::pg::server::SettingsLevel;
use crate::pg::utility::as_extension_owner;
use crate::pg::{bgworker, inval, server, session, spi};

/// `ALTER ROLE … SET` and `ALTER DATABASE` send no invalidation that we hear, so a path is looked up again after this.
const MAX_AGE: Duration = Duration::from_secs(1);

/// Whether the path of a call in progress has an open schema.
static SEARCHES_OPEN_SCHEMA: AtomicBool = AtomicBool::new(false);

#[derive(Clone)]
struct UserPath {
    user: Oid,
    value: Rc<Path>,
    /// The open schemas among it.
    open: Rc<[Oid]>,
    /// The schemas that were left out, for the log.
    unsafe_schemas: Rc<str>,
    omission: Option<Rc<Omission>>,
    /// For a call in progress: its function.
    function: Oid,
    generation: u64,
    looked_up: Instant,
}

impl UserPath {
    /// Whether nothing has changed in the catalogs since the path was checked.
    fn is_current(&self) -> bool {
        self.generation == inval::generation()
    }
}

struct Schema {
    oid: Oid,
    quoted: String,
    is_open: bool,
    is_safe: bool,
}

thread_local! {
    static ENABLED: Cell<bool> = const { Cell::new(false) };
    /// Whether a function was not inlined because pg_ha must see its calls.
    static PREVENTED_INLINING: Cell<bool> = const { Cell::new(false) };
    /// For each call in progress, the nest level of settings that was opened for it and its path, if any.
    static CALLS: RefCell<Vec<Option<(SettingsLevel, UserPath)>>> = const { RefCell::new(Vec::new()) };
    static PATHS: RefCell<HashMap<Oid, UserPath>> = RefCell::new(HashMap::new());
}

/// Says whether users' functions get their path, and returns whether they did.
pub(super) fn set_enabled(is_enabled: bool) -> bool {
    ENABLED.replace(is_enabled)
}

/// Whether users' functions get their path. Raises nothing.
#[inline]
pub(super) fn is_enabled() -> bool {
    ENABLED.get()
}

/// The function manager's hook has selected this function, so the planner does not inline it.
pub(super) fn note_opaque_call(function: Function) {
    PREVENTED_INLINING.set(PREVENTED_INLINING.get() || function.may_be_inlined());
}

/// Called when a part of pg_ha's work ends. After the last one, the cached expressions of indexes would not match those of
/// the session's queries, which are inlined.
pub(super) fn forget_opaque_calls() {
    if PREVENTED_INLINING.get()
        && !super::call::is_watching()
        && !super::call::is_running()
        && !bgworker::is_own()
    {
        PREVENTED_INLINING.set(false);
        session::discard_catalog_caches();
    }
}

/// A function is about to run.
pub(super) fn begin_call(function: Oid) {
    let path = (ENABLED.get() && search_path::is_pinned()).then(current_users_path);
    if let Some(omission) = path.as_ref().and_then(|path| path.omission.as_ref()) {
        omission.note_call(function);
    }
    let call = path.map(|path| (path.value.open(), UserPath { function, ..path }));
    CALLS.with_borrow_mut(|calls| calls.push(call));
    note_open_schemas();
}

/// That function has returned. After an error, the abort of the (sub)transaction restores the path.
pub(super) fn end_call(has_failed: bool) {
    let call = CALLS.with_borrow_mut(Vec::pop).flatten();
    note_open_schemas();
    let Some((level, path)) = call else { return };
    if !has_failed {
        level.close_if_open(true);
    } else if let Some(omission) = path.omission {
        omission.note_failure(path.function);
    }
}

fn note_open_schemas() {
    let is_any = CALLS.with_borrow(|calls| calls.iter().flatten().any(|(_, path)| !path.open.is_empty()));
    SEARCHES_OPEN_SCHEMA.store(is_any, Relaxed);
}

/// Whether [`function_called`] has anything to do. Raises nothing.
#[inline]
pub(super) fn searches_open_schema() -> bool {
    SEARCHES_OPEN_SCHEMA.load(Relaxed)
}

/// An expression is about to call a function, whose name has been resolved.
#[inline]
pub(super) fn function_called() {
    if searches_open_schema() {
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
            path.generation = inval::generation();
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
            report!(
                ERRCODE_T_R_SERIALIZATION_FAILURE,
                "could not search schema {} due to concurrent DDL",
                schema.quoted
            )
            .detail("A less privileged role has created an object there that could stand in for another.")
            .hint("Drop that object, or revoke CREATE on the schema.")
            .raise();
        }
    }
}

fn current_users_path() -> UserPath {
    inval::register();
    // SAFETY: a variable of this process.
    let user = unsafe { pg_sys::GetUserId() };
    let known = PATHS.with_borrow(|paths| paths.get(&user).cloned());
    if let Some(known) = &known
        && known.is_current()
        && known.looked_up.elapsed() < MAX_AGE
    {
        return known.clone();
    }
    let generation = inval::generation();
    let schemas = bgworker::with_latest_snapshot(|| schemas_of(user));
    let list =
        |schemas: &[Schema]| Vec::from_iter(schemas.iter().map(|schema| schema.quoted.as_str())).join(", ");
    let whole = list(&schemas);
    let (safe, left_out): (Vec<_>, Vec<_>) = schemas.into_iter().partition(|schema| schema.is_safe);
    let unsafe_schemas = list(&left_out);
    if !unsafe_schemas.is_empty() && known.is_none_or(|known| *known.unsafe_schemas != unsafe_schemas) {
        pgrx::log!(
            "pg_ha omits {unsafe_schemas} from the search_path of functions that run as role \"{}\", because less \
             privileged roles own the schema, or have objects there that could stand in for others",
            session::role_name(user)
        );
    }
    let open: Rc<[Oid]> = safe
        .iter()
        .filter(|schema| schema.is_open)
        .map(|schema| schema.oid)
        .collect();
    let path = UserPath {
        user,
        value: Path::of(&list(&safe)).into(),
        omission: (!left_out.is_empty())
            .then(|| Omission::new(session::role_name(user), unsafe_schemas.clone(), whole)),
        function: pg_sys::InvalidOid,
        unsafe_schemas: unsafe_schemas.into(),
        generation,
        open,
        looked_up: Instant::now(),
    };
    PATHS.with_borrow_mut(|paths| paths.insert(user, path.clone()));
    path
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

/// The path that a new session of this session's user would start with.
pub(crate) fn of_new_session() -> String {
    // SAFETY: a variable of this process.
    let user = unsafe { pg_sys::GetSessionUserId() };
    bgworker::with_latest_snapshot(|| configured(user))
}

/// The schemas on the configured path of the current user.
fn schemas_of(user: Oid) -> Vec<Schema> {
    // The server expands $user, and drops schemas that do not exist or that the user may not use.
    let level = Path::of(&configured(user)).open();
    let schemas: Vec<Oid> = server::search_path().into_iter().map(Oid::from_u32).collect();
    level.close(true);
    examine(user, schemas)
}

fn examine(user: Oid, schemas: Vec<Oid>) -> Vec<Schema> {
    let arguments = [user.into(), schemas.into()];
    look_up(|| {
        spi::read(
            include_str!("user_path/schemas.sql"),
            &arguments,
            columns!(Schema: oid, quoted, is_open, is_safe),
        )
    })
}

fn look_up<T>(query: impl FnOnce() -> Result<Vec<T>, spi::Error>) -> Vec<T> {
    let mut rows = Ok(Vec::new());
    as_extension_owner(|| rows = query());
    rows.unwrap_or_else(|error| {
        let message = format!("could not determine search_path: {error}");
        report!(ERRCODE_INTERNAL_ERROR, message).raise()
    })
}
