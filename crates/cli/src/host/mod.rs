//! This machine: PostgreSQL's programs, directories, configuration files, passwords and servers. Nothing here connects.

pub(crate) mod backup_program;
pub(crate) mod configuration_file;
pub(crate) mod container;
pub(crate) mod debian;
pub(crate) mod directory;
pub(crate) mod hba;
pub(crate) mod last_start;
pub(crate) mod machine;
pub(crate) mod password;
pub(crate) mod programs;
pub(crate) mod raft_log;
mod rights;
pub(crate) mod server;
pub(crate) mod service;
pub(crate) mod settings;
pub(crate) mod systemd;
