//! The check that a statement's text, under the settings that are sent with it, is the statement that runs here.
//!
//! The server parses a whole query string before it runs the first statement, and a prepared statement or a function's
//! even earlier. The settings that decide where a string constant ends may have changed since.
#![allow(unsafe_code)]

use std::ffi::CStr;

use pgrx::pg_sys::{self, NodeTag};

use crate::logical::ddl::refusal;
use crate::pg::error::SqlResult;
use crate::pg::utility::{Statement, members};
use crate::pg::{encoding, server, subxact};

/// Fails unless other nodes would read `command`, the statement's text, as this session has.
pub(super) fn require_same_reading(statement: &Statement, command: &str) -> SqlResult<()> {
    // The settings concern only backslashes and U&'…'. Of a table from a query, the definition is sent.
    let is_plain = !command.contains('\\') && !command.contains("&'");
    if is_plain || matches!(statement.tag(), "CREATE TABLE AS" | "SELECT INTO") {
        return Ok(());
    }
    let text = encoding::c_string(command).unwrap_or_default();
    // The client has had the parser's notices.
    let quiet = [(c"client_min_messages", c"error")];
    let compare = || server::with_settings(&quiet, || parses_to(&text, statement));
    match subxact::catch_permanent(|| server::with_settings_restored(compare)) {
        Ok(true) => Ok(()),
        _ => Err(refusal(
            "a statement that was parsed under other settings",
            "Other nodes would read its string constants differently, because \"standard_conforming_strings\", \
             \"backslash_quote\" or \"client_encoding\" has changed since it was parsed.",
            "Change the setting in a query of its own, before the statement is sent or prepared.",
        )),
    }
}

fn parses_to(text: &CStr, statement: &Statement) -> bool {
    // SAFETY: the parser gives a list of RawStmt in the current memory context, or raises. The statement's tree is alive.
    unsafe {
        let parsed = pg_sys::raw_parser(text.as_ptr(), pg_sys::RawParseMode::RAW_PARSE_DEFAULT);
        let [raw] = Vec::from_iter(members(parsed))[..] else {
            return false;
        };
        let raw = raw.cast::<pg_sys::RawStmt>();
        let mut tree = (*raw).stmt;
        // Of the replicated statements, only a materialized view comes to the utility hook analyzed.
        if (*tree).type_ == NodeTag::T_CreateTableAsStmt {
            let state = pg_sys::make_parsestate(std::ptr::null_mut());
            (*state).p_sourcetext = text.as_ptr();
            tree = (*pg_sys::transformTopLevelStmt(state, raw)).utilityStmt;
        }
        pg_sys::equal(tree.cast(), statement.tree().cast())
    }
}
