//! The harness: servers, clusters and groups, and the means to query and wait for them.

#[macro_use]
pub(crate) mod wrong_rows;

pub(crate) mod browser;
pub(crate) mod cluster;
pub(crate) mod compare;
pub(crate) mod contents;
pub(crate) mod database;
pub(crate) mod german;
pub(crate) mod group;
pub(crate) mod haproxy;
pub(crate) mod http;
pub(crate) mod impostor;
pub(crate) mod injection;
pub(crate) mod install;
pub(crate) mod library;
pub(crate) mod node;
pub(crate) mod ports;
pub(crate) mod region;
pub(crate) mod sql;
pub(crate) mod standalone_router;
pub(crate) mod subcommands;
pub(crate) mod template;
pub(crate) mod wait;
pub(crate) mod wire;

pub(crate) use testkit::{cleanup, process};
