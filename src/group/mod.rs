//! Failover within a group: the controller, the commit fence, restart and rejoin.

pub(crate) mod access;
pub(crate) mod address;
pub(crate) mod archive;
pub(crate) mod backup_launcher;
pub(crate) mod clients;
pub(crate) mod consumers;
pub(crate) mod controller;
pub(crate) mod databases;
pub(crate) mod document;
pub(crate) mod fence;
pub(crate) mod import_login;
pub(crate) mod lost_commits;
pub(crate) mod membership;
pub(crate) mod parameters;
pub(crate) mod recovery_settings;
pub(crate) mod rejoin;
pub(crate) mod restart;
pub(crate) mod retirement;
mod run_id;
pub(crate) mod settings;
pub(crate) mod sharded;
pub(crate) mod slot_sync;
pub(crate) mod tablespace;
pub(crate) mod trial;
pub(crate) mod wal_space;
