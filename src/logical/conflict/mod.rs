//! Conflict metadata, stored beside the rows: tombstones, row versions and parked rows.

pub(crate) mod commit_info;
pub(crate) mod commit_ts_cache;
pub(crate) mod delete_buffer;
pub(crate) mod frozen;
mod normal_key;
pub(crate) mod parked_rows;
pub(crate) mod recent_tombstones;
pub(crate) mod row_versions;
pub(crate) mod sync_versions;
mod tombstone_table;
pub(crate) mod tombstones;
pub(crate) mod unknown_keys;
