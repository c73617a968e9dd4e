//! Running members: sessions with them, and what is read or changed through a session.

pub(crate) mod access;
pub(crate) mod binding;
pub(crate) mod certificates;
pub(crate) mod citus;
pub(crate) mod connection;
pub(crate) mod dormancy;
pub(crate) mod dump;
pub(crate) mod link;
pub(crate) mod local_login;
pub(crate) mod node;
pub(crate) mod operations;
pub(crate) mod planned_stop;
pub(crate) mod primary;
pub(crate) mod release;
pub(crate) mod residency;
pub(crate) mod roles;
pub(crate) mod session;
mod session_settings;
pub(crate) mod shard;
pub(crate) mod shard_addresses;
pub(crate) mod shard_directory;
pub(crate) mod site_change;
pub(crate) mod sites;
pub(crate) mod status;
pub(crate) mod superuser;
pub(crate) mod target;
pub(crate) mod watch;
