//! Other extensions: which of them keep their tables and sequences on one group, and which cannot work on several.

/// Their tables describe the server that they are on, or the work that it does.
const LOCAL: &[&str] = &[
    "bdr",
    "citus",
    "citus_columnar",
    "pg_cron",
    "pg_ha",
    "pg_ivm",
    "pg_profile",
    "pg_squeeze",
    "pglogical",
    "powa",
    "spock",
    "timescaledb",
];

/// They store the rows of users' tables in tables that each server creates by itself.
pub(crate) const UNSUPPORTED: &[&str] = &["timescaledb"];

/// Why that is so, as a DETAIL.
pub(crate) const WHY_UNSUPPORTED: &str = "The extension stores rows in tables that each server creates by itself, so they would stay on one group.";

/// Whether schema mode `automatic` leaves an extension's tables and sequences alone.
pub(crate) fn is_local(extension: &str) -> bool {
    LOCAL.contains(&extension)
}
