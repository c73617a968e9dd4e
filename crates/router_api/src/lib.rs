//! The messages between the extension and the program `pg_ha_router`: settings, topology, logins and statistics.
#![forbid(unsafe_code)]

pub mod backend;
pub mod changes;
pub mod config;
pub mod directive;
pub mod hba;
pub mod lease;
pub mod listen;
pub mod login;
pub mod message;
pub mod outcome;
pub mod plan_policy;
pub mod sequences;
pub mod standalone;
pub mod statistics;
pub mod status;
pub mod topology;
