//! Triggers and hooks on the writing node that record what conflict resolution needs later.

mod delete_scan;
pub(crate) mod delete_trigger;
pub(crate) mod insert_recheck;
pub(crate) mod merge_trigger;
pub(crate) mod rewrite;
mod row_log;
pub(crate) mod row_size;
pub(crate) mod trigger_filter;
pub(crate) mod trigger_guard;
mod unsent;
