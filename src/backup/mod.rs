//! Backups of a group. The policy is [`pg_ha_backup_policy`]; the program `pg_ha_backup` does the work.

pub(crate) mod archive;
mod auditor;
pub(crate) mod awaited;
pub(crate) mod commands;
mod document;
pub(crate) mod findings;
pub(crate) mod group_restore;
pub(crate) mod keys;
pub(crate) mod program;
pub(crate) mod registry;
pub(crate) mod status;
pub(crate) mod worker;

use pg_ha_model::PgTimestamp;

/// The current time as the policy counts it.
pub(crate) fn now() -> i64 {
    PgTimestamp(crate::pg::now()).unix_micros()
}
