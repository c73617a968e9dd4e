//! The session that runs DDL.
//!
//! [`capture`] takes the DDL [`lock`], has [`prepare`] check the statement and [`freeze`] its tables, and logs it with its
//! [`effects`]. What takes long is [`deferred`]. The state of all this is in [`super::transaction`].

pub(crate) mod capture;
mod deferred;
mod effects;
pub(crate) mod entries;
pub(crate) mod expressions;
pub(crate) mod extension;
mod foreign;
pub(crate) mod freeze;
pub(crate) mod lock;
mod locked;
mod prepare;
pub(crate) mod rebuilds;
mod reparse;
mod repeated;
pub(crate) mod replica_triggers;
mod rows;
pub(crate) mod rules;
pub(crate) mod shared_objects;
mod trial;
pub(crate) mod uncaptured;
pub(crate) mod unlogged;
mod unsupported;
