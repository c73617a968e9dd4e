//! The copy of one database: its schema, its rows, and what keeps both up to date.

pub(super) mod database;
pub(super) mod deferred;
pub(super) mod discard;
pub(super) mod keys;
pub(super) mod model;
pub(super) mod realign;
pub(super) mod rehearsal;
pub(super) mod remainder;
pub(super) mod schema;
pub(super) mod server_log;
pub(super) mod small_tables;
pub(super) mod staleness;
pub(super) mod stream;
pub(super) mod views;
