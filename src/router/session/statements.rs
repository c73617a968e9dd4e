//! The backend's side of shared prepared statements: a copy must mean what its client prepared, and
//! `pg_prepared_statements` shows a client's own.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::{CString, c_char, c_int};
use std::hash::BuildHasher;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_router_api::backend::{Escaped, unescape};
use pg_ha_router_api::directive::{self, ListedStatement, PARSE_REPORT, PARSE_SETTINGS};
use pgrx::pg_sys::errcodes::PgSqlErrorCode;
use pgrx::pg_sys::panic::ErrorReport;
use pgrx::pg_sys::{self, Datum, FunctionCallInfo};
use pgrx::{PgLogLevel, pg_guard};
use rustc_hash::{FxBuildHasher, FxHashMap};

use super::{DROPPED_STATEMENTS, send_parameter, settings};
use crate::pg::builtin;
use crate::pg::process_cell::ProcessRefCell;

/// Beyond this many entries in `COPIES`, all copies are prepared again.
const MAX_COPIES: usize = 4096;

/// A statement whose description is awaited.
struct Preparing {
    name: CString,
    /// The digest that its result must have.
    result: Option<u64>,
    /// The level at which the settings of its first Parse are in force.
    nest_level: Option<c_int>,
}

static IS_PREPARING: AtomicBool = AtomicBool::new(false);

/// A digest of the settings that each copy was parsed with, by the address of its text.
static COPIES: ProcessRefCell<FxHashMap<usize, u64>> =
    ProcessRefCell::new(FxHashMap::with_hasher(FxBuildHasher));
/// The client's statements, each with the time at which it was prepared.
static LISTED: ProcessRefCell<Vec<(ListedStatement, i64)>> = ProcessRefCell::new(Vec::new());

thread_local! {
    static PREPARING: RefCell<Option<Preparing>> = const { RefCell::new(None) };
    static SETTING_NAMES: [CString; PARSE_SETTINGS.len()] =
        PARSE_SETTINGS.map(|name| CString::new(name).unwrap_or_default());
}

/// The present values of the settings that affect parsing.
fn parse_settings() -> String {
    SETTING_NAMES.with(|names| {
        let values = names.iter().map(|name| settings::value(name).unwrap_or_default());
        let values: Vec<_> = values
            .map(|value| Escaped(value.to_bytes()).to_string())
            .collect();
        values.join(",")
    })
}

/// A digest of those values.
pub(super) fn parse_digest() -> u64 {
    SETTING_NAMES.with(|names| FxBuildHasher.hash_one(names.each_ref().map(|name| settings::value(name))))
}

/// Puts these values in force, as the SET clause of a function does. Returns the level to end, if any has changed.
fn assume_settings(wanted: &str) -> Option<c_int> {
    // SAFETY: reads this process's transaction state. A failed transaction parses nothing but its own end.
    if unsafe { pg_sys::IsAbortedTransactionBlockState() } || wanted.is_empty() || wanted == parse_settings()
    {
        return None;
    }
    let values = wanted.split(',').map(|value| CString::new(unescape(value)?).ok());
    // SAFETY: in the transaction of a Parse message, whose abort ends the level; the server copies both texts.
    SETTING_NAMES.with(|names| unsafe {
        let level = pg_sys::NewGUCNestLevel();
        for (name, value) in names.iter().zip(values) {
            if let Some(value) = value.filter(|value| settings::value(name).as_ref() != Some(value)) {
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
        Some(level)
    })
}

/// A Parse and a Describe of this statement follow.
pub(super) fn begin_prepare(name: Vec<u8>, expected: Option<(u64, &str)>) {
    PREPARING.set(Some(Preparing {
        name: CString::new(name).unwrap_or_default(),
        result: expected.map(|(result, _)| result),
        nest_level: expected.and_then(|(_, settings)| assume_settings(settings)),
    }));
    IS_PREPARING.store(true, Relaxed);
}

/// Whether a description was awaited. It no longer is.
pub(super) fn take_preparing() -> bool {
    IS_PREPARING.swap(false, Relaxed)
}

/// The server is about to send this RowDescription, or with an empty body NoData.
#[pg_guard]
pub(super) extern "C-unwind" fn end_prepare(description: &&[u8]) {
    let Some(preparing) = PREPARING.take() else {
        return;
    };
    let settings = parse_settings();
    let digest = parse_digest();
    // SAFETY: the level was opened in this transaction, and the statement is looked up in this process's own table.
    let text = unsafe {
        if let Some(level) = preparing.nest_level {
            pg_sys::AtEOXact_GUC(true, level);
        }
        let found = pg_sys::FetchPreparedStatement(preparing.name.as_ptr(), false).as_ref();
        found.map(|found| (*found.plansource).query_string.addr())
    };
    COPIES.with_borrow_mut(|copies| {
        if copies.len() >= MAX_COPIES {
            copies.clear();
            DROPPED_STATEMENTS.store(true, Relaxed);
        }
        copies.extend(text.map(|text| (text, digest)));
    });
    match preparing.result {
        None => send_parameter(PARSE_REPORT, &settings),
        Some(result) if result == directive::result_digest(description) => {}
        // Drivers know this error by the name of the server's function, and prepare the statement again.
        Some(_) => ErrorReport::new(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cached plan must not change result type",
            "RevalidateCachedQuery",
        )
        .report(PgLogLevel::ERROR),
    }
}

/// The server has analyzed this text. If it is a copy's, and the settings are others now, its meaning may have changed.
pub(super) fn after_analysis(text: *const c_char) {
    #[pg_guard]
    extern "C-unwind" fn compare(digest: u64) {
        DROPPED_STATEMENTS.fetch_or(digest != parse_digest(), Relaxed);
    }
    if let Some(digest) = COPIES.with_borrow(|copies| copies.get(&text.addr()).copied()) {
        compare(digest);
    }
}

/// Sets the rows of the client's statements.
pub(super) fn set_list(list: Vec<ListedStatement>) {
    let now = if list.is_empty() { 0 } else { crate::pg::now() };
    let with_time = |statement: ListedStatement| {
        let time = now.saturating_sub_unsigned(statement.age);
        (statement, time)
    };
    LISTED.set(list.into_iter().map(with_time).collect());
}

/// Removes the row of a statement that DEALLOCATE names, or all rows. The same query text may read the view next.
pub(super) fn unlist(name: Option<&[u8]>) {
    LISTED.with_borrow_mut(|list| list.retain(|(listed, _)| name.is_some_and(|name| listed.name != name)));
}

/// Puts a wrapper around `pg_prepared_statement()`. Called once, as a router's backend starts.
pub(super) fn register() -> std::io::Result<()> {
    // SAFETY: the wrapper passes its call on.
    unsafe { builtin::wrap(&[(pg_sys::F_PG_PREPARED_STATEMENT, list)]) }
}

/// Not guarded: an ERROR of the original jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn list(call: FunctionCallInfo) -> Datum {
    // SAFETY: the server's own function gets the call that was meant for it, and leaves its rows in the call.
    unsafe {
        let result = builtin::pass_on::<{ pg_sys::F_PG_PREPARED_STATEMENT }>(call);
        replace_rows(call);
        result
    }
}

/// Keeps the rows of PREPARE, and puts the client's statements in place of the router's.
///
/// # Safety
/// `pg_prepared_statement()` has answered this call.
#[pg_guard]
unsafe extern "C-unwind" fn replace_rows(call: FunctionCallInfo) {
    // SAFETY: the call has a tuple store with the function's columns, of which `from_sql` is the third from the end.
    // PostgreSQL 16 has added `result_types` in front of it.
    unsafe {
        let set = (*call).resultinfo.cast::<pg_sys::ReturnSetInfo>();
        let (all, columns) = ((*set).setResult, (*(*set).setDesc).natts);
        let slot = pg_sys::MakeSingleTupleTableSlot((*set).setDesc, &raw const pg_sys::TTSOpsMinimalTuple);
        pg_sys::InitMaterializedSRF(call, 0);
        while pg_sys::tuplestore_gettupleslot(all, true, false, slot) {
            pg_sys::slot_getsomeattrs_int(slot, columns);
            if (*(*slot).tts_values.add(columns as usize - 3)).value() as u8 != 0 {
                pg_sys::tuplestore_puttupleslot((*set).setResult, slot);
            }
        }
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::tuplestore_end(all);
        let text = |bytes: &[u8], encoding: &[u8]| {
            let [bytes, encoding] = [bytes, encoding].map(|text| CString::new(text).unwrap_or_default());
            let encoding = match pg_sys::pg_valid_client_encoding(encoding.as_ptr()) {
                ..0 => pg_sys::pg_get_client_encoding(),
                known => known,
            };
            let converted = pg_sys::pg_any_to_server(bytes.as_ptr(), bytes.count_bytes() as c_int, encoding);
            Some(Datum::from(pg_sys::cstring_to_text(converted)))
        };
        let types = |oids: &[u32]| {
            let mut elements: Vec<Datum> = oids.iter().map(|oid| Datum::from(*oid)).collect();
            let (count, alignment) = (elements.len() as c_int, pg_sys::TYPALIGN_INT as c_char);
            Datum::from(pg_sys::construct_array(
                elements.as_mut_ptr(),
                count,
                pg_sys::REGTYPEOID,
                4,
                true,
                alignment,
            ))
        };
        for (statement, time) in LISTED.with_borrow(Vec::clone) {
            let mut row = vec![
                text(&statement.name, &statement.encoding),
                text(&statement.text, &statement.encoding),
                Some(Datum::from(time)),
                Some(types(&statement.parameters)),
            ];
            if columns > 7 {
                row.push((!statement.columns.is_empty()).then(|| types(&statement.columns)));
            }
            row.resize(columns as usize, Some(Datum::from(0)));
            let (mut values, mut nulls): (Vec<_>, Vec<_>) = row
                .iter()
                .map(|value| (value.unwrap_or(Datum::null()), value.is_none()))
                .unzip();
            pg_sys::tuplestore_putvalues(
                (*set).setResult,
                (*set).setDesc,
                values.as_mut_ptr(),
                nulls.as_mut_ptr(),
            );
        }
    }
}
