//! State that extensions and procedural languages keep in the process. Nothing resets or moves it, so it pins its client.
//!
//! Only dblink's can be counted. Any other lasts from the first call that may have left some.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use pg_ha_router_api::backend::Pin;
use pgrx::pg_catalog::pg_proc::PgProc;
use pgrx::pg_sys::{self, Oid};

use super::{alter_process, guard, is_active, report_pin};
use crate::pg::function::{self, Function};
use crate::pg::utility;

/// Libraries whose volatile functions leave nothing that another client could notice, but for settings. The connections of
/// `postgres_fdw` are a cache: the catalog alone says how they log in.
const STATELESS: [&str; 23] = [
    "adminpack",
    "amcheck",
    "citus",
    "dblink",
    "pageinspect",
    "pg_buffercache",
    "pg_cron",
    "pg_freespacemap",
    "pg_logicalinspect",
    "pg_prewarm",
    "pg_stat_statements",
    "pg_surgery",
    "pg_trgm",
    "pg_visibility",
    "pg_walinspect",
    "pgcrypto",
    "pgrowlocks",
    "pgstattuple",
    "pgxml",
    "postgres_fdw",
    "tablefunc",
    "uuid-ossp",
    "vector",
];
/// The same for PostGIS, whose libraries have its version in their names.
const STATELESS_PREFIX: &str = "postgis";

static NAMED_LINKS: AtomicU32 = AtomicU32::new(0);
static HAS_UNNAMED_LINK: AtomicBool = AtomicBool::new(false);

/// What a successful call does to dblink's connections.
enum LinkChange {
    Opens { is_named: bool },
    Closes { is_named: bool },
}

/// Where a function in C is defined.
struct Symbol {
    /// Without its directory and its suffix.
    library: String,
    name: String,
}

impl Symbol {
    fn of(function: Function) -> Option<Symbol> {
        let row = PgProc::new(function.is_in_c().then_some(function.oid)?)?;
        let path = row.probin()?;
        Some(Symbol {
            library: path.rsplit('/').next()?.trim_end_matches(".so").to_owned(),
            name: row.prosrc(),
        })
    }
}

fn link_change(function: Function) -> Option<LinkChange> {
    let symbol = Symbol::of(function).filter(|symbol| symbol.library == "dblink")?;
    match symbol.name.as_str() {
        "dblink_connect" => Some(LinkChange::Opens {
            is_named: function.arguments == 2,
        }),
        "dblink_disconnect" => Some(LinkChange::Closes {
            is_named: function.arguments == 1,
        }),
        _ => None,
    }
}

/// Whether dblink has a connection open. Its cursors end with that.
pub(super) fn has_link() -> bool {
    NAMED_LINKS.load(Relaxed) > 0 || HAS_UNNAMED_LINK.load(Relaxed)
}

/// Whether a function in C may keep something of its caller's. One without arguments, such as a generator of keys, gets
/// nothing to keep.
pub(super) fn is_kept_by(function: Function) -> bool {
    if function.is_volatile {
        return function.arguments > 0
            && !function.is_ours()
            && Symbol::of(function).is_some_and(|symbol| !is_stateless(&symbol.library));
    }
    // Before PostgreSQL 18, isn_weak(boolean) sets a variable although it is declared immutable.
    function.arguments == 1
        && function.is_in_c()
        && function::name(function.oid).is_some_and(|name| name == "isn_weak")
}

fn is_stateless(library: &str) -> bool {
    STATELESS.contains(&library) || library.starts_with(STATELESS_PREFIX)
}

/// Pins the client for good. A split read goes to the primary instead, since its backend cannot stay with the client.
pub(super) fn keep() {
    guard::refuse_if_installed();
    alter_process();
}

/// Every language but PL/pgSQL has global variables.
pub(super) fn has_globals(language: Oid) -> bool {
    // SAFETY: a catalog lookup in the caller's transaction.
    language != unsafe { pg_sys::get_language_oid(c"plpgsql".as_ptr(), true) }
}

/// This module's part of the function manager's hooks: a function that is not built in is about to be called, perhaps as
/// a trigger. Returns whether [`after_call`] must see its end.
pub(crate) fn before_call(oid: Oid) -> bool {
    let Some(function) = is_active().then(|| Function::find(oid)).flatten() else {
        return false;
    };
    if !function.is_immutable && function.procedural_language().is_some_and(has_globals) {
        keep();
    }
    function.is_volatile && link_change(function).is_some()
}

/// A call has succeeded. A rollback does not undo what it has done to dblink's connections.
pub(crate) fn after_call(oid: Oid) {
    match is_active()
        .then(|| Function::find(oid))
        .flatten()
        .and_then(link_change)
    {
        Some(LinkChange::Opens { is_named: true }) => _ = NAMED_LINKS.fetch_add(1, Relaxed),
        Some(LinkChange::Closes { is_named: true }) => {
            NAMED_LINKS.store(NAMED_LINKS.load(Relaxed).saturating_sub(1), Relaxed);
        }
        Some(LinkChange::Opens { is_named: false }) => HAS_UNNAMED_LINK.store(true, Relaxed),
        Some(LinkChange::Closes { is_named: false }) => HAS_UNNAMED_LINK.store(false, Relaxed),
        None => {}
    }
    if has_link() {
        report_pin(Pin::Process);
    }
}

/// # Safety
/// The statement comes from the parser.
pub(super) unsafe fn before_block(block: &pg_sys::DoStmt) {
    // SAFETY: the arguments are a list of DefElem, and a language's name is a zero-terminated text.
    let language = unsafe {
        utility::option(block.args, c"language").map(|option| CStr::from_ptr(pg_sys::defGetString(option)))
    };
    if language.is_some_and(|name| name != c"plpgsql") {
        keep();
    }
}
