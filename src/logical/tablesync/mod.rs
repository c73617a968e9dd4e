//! Table sync: the initial copy of a table and its catch-up with the change stream.

mod advice;
mod catchup;
mod conflict_metadata;
mod copy;
mod deferred_indexes;
mod describe;
mod provider;
pub(crate) mod ranges;
pub(crate) mod sample;
pub(crate) mod schema_dump;
pub(crate) mod schema_restore;
mod shared_part;
mod suspended_checks;
pub(crate) mod unreplicated;
mod wait_for_provider;
pub(crate) mod worker;
