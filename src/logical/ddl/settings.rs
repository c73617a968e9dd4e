//! The settings that give a statement its meaning, and are sent with it.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, NodeTag};

use super::refusal;
use crate::logical::catalog::ddl_log::Run;
use crate::pg::error::SqlResult;
use crate::pg::utility::{members, tag_of};
use crate::pg::{datum, server, session};

/// The settings that change the meaning of DDL. The search path is sent in its resolved form.
const SETTINGS: &[&str] = &[
    "TimeZone",
    "DateStyle",
    "IntervalStyle",
    "extra_float_digits",
    "bytea_output",
    "lc_monetary",
    "xmloption",
    "array_nulls",
    "standard_conforming_strings",
    "transform_null_equals",
    "default_table_access_method",
    "default_toast_compression",
    "default_text_search_config",
    "createrole_self_grant",
    "timezone_abbreviations",
    "lc_numeric",
    "lc_time",
    "xmlbinary",
    "backslash_quote",
    "allow_system_table_mods",
];

pub(super) const DEFAULT_TABLESPACE: &str = "default_tablespace";

/// Their values in this session.
pub(super) fn of_session() -> std::collections::BTreeMap<String, String> {
    let known = SETTINGS
        .iter()
        .filter_map(|name| Some(((*name).to_owned(), server::setting(name)?)));
    known
        .chain([(Run::SCHEMAS.to_owned(), session::resolved_search_path())])
        .collect()
}

/// Notes that the entry's text is now one that the server has composed for pg_ha, with standard string constants.
pub(super) fn note_composed_text(run: &mut Run) {
    run.settings
        .insert("standard_conforming_strings".to_owned(), "on".to_owned());
}

/// Whether an entry may set this setting as it is, and this server has it. The search path is not among them.
pub(super) fn is_sent(name: &str) -> bool {
    name == DEFAULT_TABLESPACE || SETTINGS.contains(&name) && server::setting(name).is_some()
}

/// Fails for `SET … FROM CURRENT`, unless of the search path, which is sent with every statement.
///
/// # Safety
/// `set` is from a parse tree.
pub(super) unsafe fn require_named_value(set: &pg_sys::VariableSetStmt) -> SqlResult<()> {
    if set.kind != pg_sys::VariableSetKind::VAR_SET_CURRENT {
        return Ok(());
    }
    // SAFETY: this kind has a name.
    let name = unsafe { datum::identifier(set.name) };
    if name.eq_ignore_ascii_case("search_path") {
        return Ok(());
    }
    Err(refusal(
        &format!("SET FROM CURRENT of \"{name}\""),
        "Each node would store its own value.",
        "Name the value.",
    ))
}

/// Applies [`require_named_value`] to the SET clauses of a function.
///
/// # Safety
/// `options` is a list of DefElem.
pub(super) unsafe fn require_named_values(options: *mut pg_sys::List) -> SqlResult<()> {
    // SAFETY: the caller's promise; the tag gives the argument's type.
    unsafe {
        members(options)
            .map(|option| (*option.cast::<pg_sys::DefElem>()).arg)
            .filter(|argument| !argument.is_null() && tag_of(argument.cast()) == NodeTag::T_VariableSetStmt)
            .try_for_each(|set| require_named_value(&*set.cast()))
    }
}
