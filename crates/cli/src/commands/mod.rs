//! The subcommands: their options, the order of their steps, and their output. None imports another.

pub(crate) mod allow;
pub(crate) mod backup;
pub(crate) mod compare;
pub(crate) mod config;
pub(crate) mod database;
pub(crate) mod doctor;
pub(crate) mod dry_run;
pub(crate) mod events;
pub(crate) mod group;
pub(crate) mod init;
pub(crate) mod join;
pub(crate) mod part;
pub(crate) mod rejoin;
pub(crate) mod restore;
pub(crate) mod restore_point;
pub(crate) mod rotate_password;
pub(crate) mod router;
pub(crate) mod server;
pub(crate) mod service;
pub(crate) mod shard;
pub(crate) mod standby;
pub(crate) mod status;
pub(crate) mod stop;
pub(crate) mod tls;
pub(crate) mod uninstall;
pub(crate) mod witness;
