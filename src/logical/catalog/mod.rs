//! The `ha.*` tables and state files of logical replication, one file each.

pub(crate) mod applied_changes;
pub(crate) mod conflict_history;
pub(crate) mod conflict_rules;
pub(crate) mod copied_progress;
pub(crate) mod exceptions;
pub(crate) mod join_state;
pub(crate) mod membership;
pub(crate) mod merge_columns;
pub(crate) mod messages;
pub(crate) mod origins;
pub(crate) mod parked_rows;
pub(crate) mod pending_cleanup;
pub(crate) mod prepared;
pub(crate) mod repset_tables;
pub(crate) mod repsets;
pub(crate) mod row_filter;
pub(crate) mod row_versions;
pub(crate) mod schema_mode;
pub(crate) mod seen_origins;
pub(crate) mod sequences;
pub(crate) mod subscription_names;
pub(crate) mod subscription_tables;
pub(crate) mod subscriptions;
pub(crate) mod tombstones;
pub(crate) mod worker_config;
pub(crate) mod worker_errors;
