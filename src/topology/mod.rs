//! Which nodes there are, and which member is primary: operations that concern both the local group and replication.

mod awaited;
pub(crate) mod commands;
pub(crate) mod drop_checks;
pub(crate) mod exchange;
pub(crate) mod further_database;
mod member_id;
pub(crate) mod members;
pub(crate) mod node;
pub(crate) mod options;
mod standby_slots;
mod witness;
