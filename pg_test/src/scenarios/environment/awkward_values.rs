//! An awkward value for every setting that a database or a role can have.
//!
//! A boolean is inverted, an enum gets its last other value and a number its minimum (one more where that is the
//! default), unless it is listed here. A text setting must be listed, with a value or with the reason for its exemption.

use anyhow::{Result, bail};

use crate::harness::node::Node;
use crate::harness::sql::literal;

/// Right-hand sides of SET.
const CHOSEN: &[(&str, &str)] = &[
    ("DateStyle", "'SQL, DMY'"),
    ("IntervalStyle", "sql_standard"),
    ("TimeZone", "'Asia/Kolkata'"),
    ("application_name", "'größe'"),
    ("backslash_quote", "off"),
    ("backtrace_functions", "'nowhere'"),
    ("client_encoding", "LATIN1"),
    ("client_min_messages", "debug5"),
    // With all methods disabled and all costs 0, every plan is as good as any other, and catalog queries time out.
    ("cpu_tuple_cost", "1"),
    ("createrole_self_grant", "'set, inherit'"),
    ("default_table_access_method", "nowhere"),
    ("default_tablespace", "pg_global"),
    ("default_text_search_config", "'pg_catalog.german'"),
    ("default_transaction_isolation", "serializable"),
    ("dynamic_library_path", "'/nowhere'"),
    ("jit", "on"),
    ("jit_above_cost", "0"),
    ("jit_inline_above_cost", "0"),
    ("jit_optimize_above_cost", "0"),
    ("lc_messages", "'POSIX'"),
    ("lc_monetary", "'POSIX'"),
    ("lc_numeric", "'POSIX'"),
    ("lc_time", "'POSIX'"),
    ("local_preload_libraries", "nowhere"),
    ("log_min_messages", "panic"),
    ("max_parallel_workers", "8"),
    ("max_parallel_workers_per_gather", "8"),
    ("max_stack_depth", "'512kB'"),
    ("plpgsql.extra_errors", "'all'"),
    ("plpgsql.extra_warnings", "'all'"),
    ("restrict_nonsystem_relation_kind", "'view, foreign-table'"),
    ("search_path", "pg_temp, nowhere"),
    ("session_replication_role", "replica"),
    ("temp_tablespaces", "nowhere"),
    ("timezone_abbreviations", "'India'"),
    // A connection lifts it with its first statement, which must fit.
    ("transaction_timeout", "'1s'"),
    ("wal_consistency_checking", "'heap'"),
    ("wal_sender_timeout", "1"),
];

/// Beginnings of names, and why these settings keep their values.
const EXEMPT: &[(&str, &str)] = &[
    (
        "debug_print_",
        "writes megabytes to the log, and does nothing else",
    ),
    ("extension_control_path", "says where pg_ha is installed"),
    ("extension_destdir", "says where pg_ha is installed"),
    ("ha.", "is meant for pg_ha"),
    ("log_statement_stats", "excludes the other log_*_stats"),
    (
        "output_plugin_libraries",
        "is the administrator's permission to use pg_ha",
    ),
    (
        "session_preload_libraries",
        "a wrong value locks every session out",
    ),
    ("timing_clock_source", "its values depend on the processor"),
    ("transaction_deferrable", "holds for one transaction"),
    ("transaction_isolation", "holds for one transaction"),
    ("transaction_read_only", "holds for one transaction"),
];

const SETTINGS: &str = "LOAD 'plpgsql';
    SELECT name,
           CASE vartype
           WHEN 'bool' THEN (NOT boot_val::boolean)::text
           WHEN 'enum' THEN coalesce((SELECT v FROM unnest(enumvals) WITH ORDINALITY e (v, n)
                                       WHERE v <> boot_val ORDER BY n DESC LIMIT 1), boot_val)
           WHEN 'string' THEN NULL
           ELSE CASE WHEN boot_val <> min_val THEN min_val
                     ELSE least(min_val::numeric + 1, max_val::numeric)::text END
           END
      FROM pg_settings WHERE context IN ('user', 'superuser') ORDER BY name";

/// Gives the target (`DATABASE d` or `ROLE r IN DATABASE d`) all the awkward values.
pub(super) fn set_all(node: &Node, target: &str) -> Result<()> {
    // `role` is not in pg_settings.
    let mut script = format!("CREATE ROLE unprivileged; ALTER {target} SET role = unprivileged;");
    for row in node.on("postgres").rows(SETTINGS)? {
        let name = row[0].as_deref().unwrap_or_default();
        if EXEMPT.iter().any(|(start, _)| name.starts_with(start)) {
            continue;
        }
        let value = match (CHOSEN.iter().find(|(known, _)| *known == name), &row[1]) {
            // From 18 on, the server looks for every library along this path, even that of PL/pgSQL.
            _ if name == "dynamic_library_path" && node.install.major >= 18 => literal("/nowhere:$libdir"),
            _ if name == "standard_conforming_strings" && node.install.major >= 19 => continue,
            (Some((_, value)), _) => (*value).to_owned(),
            (None, Some(derived)) => literal(derived),
            (None, None) => bail!("setting {name} has neither an awkward value nor an exemption"),
        };
        script.push_str(&format!("ALTER {target} SET {name} = {value};"));
    }
    node.set_session_options(&session_overrides(&script));
    node.on("postgres").exec(&script)
}

/// The settings that an administrator's session must override to get anything done. pg_ha's functions run under all the
/// others. Some exist only in newer servers, whose `script` then sets them.
fn session_overrides(script: &str) -> String {
    let known = ["transaction_timeout=0", "restrict_nonsystem_relation_kind="]
        .into_iter()
        .filter(|option| {
            option
                .split_once('=')
                .is_some_and(|(name, _)| script.contains(&format!(" SET {name} ")))
        });
    [
        "role=none",
        "local_preload_libraries=",
        "lock_timeout=0",
        "idle_session_timeout=0",
        "idle_in_transaction_session_timeout=0",
        "default_transaction_read_only=off",
        "default_transaction_isolation=read\\ committed",
        "default_tablespace=",
        "search_path=public",
        "session_replication_role=origin",
        "temp_file_limit=-1",
        "max_parallel_workers_per_gather=0",
        "jit=off",
    ]
    .into_iter()
    .chain(known)
    .map(|option| format!(" -c {option}"))
    .collect()
}

/// Variables in a server's environment that libpq and the client programs read.
pub(super) fn environment() -> Vec<(String, String)> {
    [
        ("PGAPPNAME", "somebody else"),
        ("PGCLIENTENCODING", "LATIN1"),
        ("PGDATESTYLE", "German"),
        ("PGOPTIONS", "-c bytea_output=escape -c quote_all_identifiers=on"),
        ("PGTARGETSESSIONATTRS", "standby"),
        ("PGTZ", "Asia/Kolkata"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()))
    .to_vec()
}
