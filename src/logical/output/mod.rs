//! The output plugin, which runs in the provider's walsender, and what it needs to select and send changes.

mod compression;
pub(crate) mod copy_guard;
mod cork;
pub(crate) mod failures;
pub(crate) mod fetch_row;
pub(crate) mod holdback;
mod origin_filter;
pub(crate) mod origin_progress;
pub(crate) mod own_messages;
mod plugin;
pub(crate) mod polling;
pub(crate) mod publication;
mod relation;
pub(crate) mod session;
pub(crate) mod skip;
