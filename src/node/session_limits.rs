//! Session limits of this node's link role: how many sessions it may have, and how many are free.

use crate::pg::spi::{Error, read_one};

/// The limits as the server reports them. A negative value means no limit.
pub(crate) struct SessionLimits {
    pub(crate) of_role: i32,
    pub(crate) of_database: i32,
    pub(crate) is_superuser: bool,
    /// Connections available to non-superusers.
    pub(crate) free: i32,
    /// `transaction_timeout` of its sessions, in milliseconds where there is no unit; "0" where the server has no such
    /// setting.
    pub(crate) transaction_timeout: String,
}

/// Reads the limits of a role.
pub(crate) fn of(role: &str) -> Result<Option<SessionLimits>, Error> {
    read_one(
        "SELECT (SELECT rolconnlimit FROM pg_catalog.pg_roles WHERE rolname = $1)::integer, \
                (SELECT datconnlimit FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())::integer, \
                (SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = $1), \
                (pg_catalog.current_setting('max_connections')::integer \
                 - pg_catalog.current_setting('superuser_reserved_connections')::integer \
                 - coalesce(pg_catalog.current_setting('reserved_connections', true), '0')::integer \
                 - (SELECT count(*) FROM pg_catalog.pg_stat_activity WHERE backend_type = 'client backend'))::integer, \
                coalesce((SELECT pg_catalog.split_part(c, '=', 2) FROM pg_catalog.pg_db_role_setting, pg_catalog.unnest(setconfig) AS c \
                           WHERE setrole IN (0, (SELECT oid FROM pg_catalog.pg_roles WHERE rolname = $1)) \
                             AND setdatabase IN (0, (SELECT oid FROM pg_catalog.pg_database \
                                                      WHERE datname = pg_catalog.current_database())) \
                             AND c LIKE 'transaction\\_timeout=%' \
                           ORDER BY setrole = 0, setdatabase = 0 LIMIT 1), \
                         pg_catalog.current_setting('transaction_timeout', true), '0')",
        &[role.into()],
        |row| {
            Ok(SessionLimits {
                of_role: row.maybe(1)?.unwrap_or(-1),
                of_database: row.maybe(2)?.unwrap_or(-1),
                is_superuser: row.maybe(3)?.unwrap_or(false),
                free: row.maybe(4)?.unwrap_or(0),
                transaction_timeout: row.maybe(5)?.unwrap_or_default(),
            })
        },
    )
}
