//! The server's side of the program `pg_ha_router`: the agent that starts and feeds it, and the queries to it.

pub(crate) mod agent;
mod config;
pub(crate) mod link;
pub(crate) mod login;
pub(crate) mod monitor;
pub(crate) mod password;
pub(crate) mod reports;
pub(crate) mod session;
