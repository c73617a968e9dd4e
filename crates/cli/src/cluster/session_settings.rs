//! The settings of the command's sessions. What is attached to a role or a database, also by the database's owner, must
//! not change what the command's statements mean, refuse them, or cut them short.
//!
//! The server's own values stay where they do no harm, because the command reads them to copy them.

/// libpq's `options` against settings that would end a session before its first statement has run.
pub(super) fn at_login(has_idle_timeout: bool) -> String {
    let idle = if has_idle_timeout {
        " -c idle_session_timeout=0"
    } else {
        ""
    };
    format!("-c statement_timeout=0{idle} -c local_preload_libraries= -c client_min_messages=warning")
}

/// The first statements. A standby refuses every query of a serializable transaction, also one that calls `set_config()`.
pub(super) const FIXED: [&str; 2] = [
    "SET default_transaction_isolation = 'read committed'",
    "SELECT pg_catalog.set_config(name, value, false) FROM (VALUES \
     ('search_path', 'pg_catalog, pg_temp'), ('statement_timeout', '0'), ('idle_session_timeout', '0'), \
     ('DateStyle', 'ISO'), ('IntervalStyle', 'postgres'), ('client_min_messages', 'warning')) AS setting (name, value) \
     WHERE pg_catalog.current_setting(name, true) IS NOT NULL",
];

/// Gives each other attached setting that any role may make its built-in value, and returns the names and values.
///
/// The time zone, the kind of passwords and the settings of extensions are meant for the command too. A default role stays
/// only if the login needs it for its privileges.
pub(super) const OVERRIDE_ATTACHED: &str = "\
    SELECT name, value, set_config(name, value, false) \
      FROM (SELECT name, boot_val FROM pg_settings \
             WHERE source IN ('global', 'database', 'user', 'database user') AND context = 'user' AND boot_val IS NOT NULL \
               AND name NOT IN ('TimeZone', 'password_encryption') AND name !~ '[.]|^transaction_' \
             UNION ALL \
            SELECT 'role', 'none' FROM pg_roles login, pg_roles acting \
             WHERE login.rolname = session_user AND acting.rolname = current_user AND login.oid <> acting.oid \
               AND pg_has_role(login.oid, acting.oid, 'USAGE') AND login.rolsuper >= acting.rolsuper \
            OFFSET 0) attached (name, value)";
