//! The settings that pg_ha's workers, peer connections and child programs run under, whatever the server, the database,
//! the role, the connection string or the environment says.
//!
//! [`SESSION`] and the lists below are the only ones. The scenario `awkward_settings` gives every other setting of `pg_settings` an
//! awkward value, and fails for a setting that it does not know.

use std::ffi::{CStr, CString};
use std::process::Command;

use pg_ha_model::conninfo::{Conninfo, ConninfoError};
use pg_ha_model::session::{self, SESSION, Setting};
use pgrx::pg_sys;

use super::{bgworker, compat, search_path, server};

/// Settings under which a value or an expression as text means the same to its writer and its reader.
pub(crate) const CANONICAL: [Setting; 12] = [
    // ISO dates are read alike in any order of day and month. That order stays the database's own, because triggers that
    // run where changes are applied may parse other dates.
    (c"datestyle", c"ISO"),
    (c"intervalstyle", c"postgres"),
    (c"timezone", c"GMT"),
    (c"extra_float_digits", c"3"),
    (c"bytea_output", c"hex"),
    // Money is a number of the smallest units; how many there are in a unit depends on this.
    (c"lc_monetary", c"C"),
    (c"xmloption", c"content"),
    (c"array_nulls", c"on"),
    (c"standard_conforming_strings", c"on"),
    (c"transform_null_equals", c"off"),
    (c"quote_all_identifiers", c"off"),
    // Names of objects come qualified, and users' objects cannot stand in for the server's functions and operators.
    search_path::PINNED_SETTING,
];

/// Settings that some servers lack, or that only privileged roles may set. They are pinned where that is possible. They
/// cannot go into a connection's startup options, where either case is fatal.
const WHERE_POSSIBLE: [Setting; 5] = [
    (c"transaction_timeout", c"0"),
    // A request of another group must not wait for that group.
    (c"ha.commit_groups", c"local"),
    (c"restrict_nonsystem_relation_kind", c""),
    // Foreign keys of the catalogs cascade. Appliers change this afterwards.
    (c"session_replication_role", c"origin"),
    (c"temp_file_limit", c"-1"),
];

/// Timeouts that an administrator may tune for the link role. A database's or role's value below the minimum (in
/// milliseconds) would end healthy streams, and is raised to it.
const MINIMUMS: [(&str, u32); 2] = [("wal_sender_timeout", 5000), ("tcp_user_timeout", 5000)];

/// Variables that libpq turns into settings of the session, or that change what a program prints.
const ENVIRONMENT: [&str; 6] = [
    "PGOPTIONS",
    "PGCLIENTENCODING",
    "PGDATESTYLE",
    "PGTZ",
    "PGGEQO",
    "PG_COLOR",
];

/// Pins the settings of a worker that has just connected to its database. The time zone stays the database's own:
/// values arrive with their offset, and defaults and triggers count days by it.
pub(crate) fn pin_worker() {
    let present = WHERE_POSSIBLE
        .into_iter()
        .filter(|(name, _)| server::setting(&name.to_string_lossy()).is_some());
    for (name, value) in SESSION.into_iter().chain(present).chain(CANONICAL) {
        if name != c"timezone" {
            bgworker::set(name, value);
        }
    }
    // The error that ends a worker is taken from the log. From PostgreSQL 19 on, each process type can have a level.
    let levels = server::setting("log_min_messages")
        .unwrap_or_default()
        .to_ascii_lowercase();
    let mut levels = levels
        .split(',')
        .map(|level| level.trim().trim_start_matches("bgworker:"));
    if levels.any(|level| ["log", "fatal", "panic"].contains(&level)) {
        bgworker::set(c"log_min_messages", c"error");
    }
    // Receive functions and COPY convert from the client's encoding, although a worker has no client.
    bgworker::set(
        c"client_encoding",
        &CString::new(server::encoding()).unwrap_or_default(),
    );
}

/// Adds the pinned settings to the parameters of a connection, so that they hold from the session's first moment.
/// Follow it with [`session_sql`] where the connection is ours.
pub(crate) fn pin_connection(conninfo: &mut Conninfo) -> Result<(), ConninfoError> {
    let pinned = session::options(SESSION.into_iter().chain(CANONICAL));
    let options = [conninfo.get("options").unwrap_or_default(), &pinned].concat();
    conninfo.set("options", options.trim_start())?;
    // In a process without a database this is SQL_ASCII, which turns conversion off.
    conninfo.set("client_encoding", &server::encoding())?;
    super::root_certificate::add_to(conninfo)?;
    accept_any_server(conninfo)
}

/// Keeps PGTARGETSESSIONATTRS in the server's environment from ruling out standbys or a fenced primary.
pub(crate) fn accept_any_server(conninfo: &mut Conninfo) -> Result<(), ConninfoError> {
    match conninfo.get("service") {
        None => conninfo.set_default("target_session_attrs", "any"),
        Some(_) => Ok(()),
    }
}

/// [`pin_connection`] for a client program and the connection parameters that it is about to get.
pub(crate) fn pin_program(conninfo: &mut Conninfo, command: &mut Command) -> Result<(), ConninfoError> {
    for variable in ENVIRONMENT {
        command.env_remove(variable);
    }
    pin_connection(conninfo)
}

/// The first statements of a new connection. They repeat the startup options, which PGDATESTYLE and PGTZ override,
/// and add what cannot be a startup option. The last statement returns no rows.
pub(crate) fn session_sql() -> String {
    let set = |settings: &[Setting]| -> String {
        let statement = |setting @ (name, value): &Setting| {
            if *setting == search_path::PINNED_SETTING {
                search_path::pinning_statement()
            } else {
                format!("SET {} = '{}';", name.to_string_lossy(), value.to_string_lossy())
            }
        };
        let statements = settings.iter().map(statement);
        statements.collect()
    };
    let fixed = WHERE_POSSIBLE.map(|(name, value)| {
        format!(
            "WHEN name = '{}' THEN '{}'",
            name.to_string_lossy(),
            value.to_string_lossy()
        )
    });
    let raised = MINIMUMS.map(|(name, minimum)| {
        format!(
            "WHEN name = '{name}' AND inherited THEN \
             CASE WHEN setting::integer BETWEEN 1 AND {minimum} THEN '{minimum}' END"
        )
    });
    // The output plugin is looked for along dynamic_library_path.
    format!(
        "{}{}SELECT set_config(name, wanted, false) \
           FROM (SELECT name, context, CASE {} {} \
                        WHEN name = 'dynamic_library_path' AND inherited THEN concat_ws(':', nullif(setting, ''), '$libdir') \
                        END AS wanted \
                   FROM (SELECT *, source IN ('global', 'database', 'user', 'database user') AS inherited \
                           FROM pg_settings) settings) pinned \
          WHERE wanted IS NOT NULL AND (context = 'user' OR has_parameter_privilege(name, 'SET')); \
         SET lock_timeout = 0",
        set(&SESSION),
        set(&CANONICAL),
        fixed.join(" "),
        raised.join(" "),
    )
}

/// The first statement of a controller's peer connection to a server of this version. It must be fast and need no
/// snapshot, so it is only the part of [`session_sql`] that `ha.control` depends on.
pub(crate) fn control_connection_sql(server_version: i32) -> Option<&'static str> {
    (server_version >= 170_000).then_some("SET transaction_timeout = 0")
}

/// Runs SQL in any session, a user's included, with the standard meaning of literals and the usual quoting of names:
/// nodes compare quoted names with each other.
pub(crate) fn with_standard_syntax<R>(work: impl FnOnce() -> R) -> R {
    const SYNTAX: [(&CStr, &CStr); 2] = [
        (c"standard_conforming_strings", c"on"),
        (c"quote_all_identifiers", c"off"),
    ];
    // SAFETY: a plain global of this process.
    let is_standard = compat::guc::has_conforming_strings() && !unsafe { pg_sys::quote_all_identifiers };
    let level = (!is_standard).then(|| server::SettingsLevel::open(&SYNTAX));
    let result = work();
    if let Some(level) = level {
        level.close(true);
    }
    result
}
