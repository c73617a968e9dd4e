//! The set-up of a sharded cluster: `pg_ha init --sharded` and `pg_ha shard add`.
//!
//! Both first make the server a group of its own, unless it is a member of one. They then give the group what it lacks,
//! and register it. So a new server, an adopted group and an interrupted run end in the same steps.

pub(crate) mod adoption;
pub(crate) mod coordinator;
pub(crate) mod first_member;
pub(crate) mod group;
mod logins;
pub(crate) mod restored;

use super::options::ServerOptions;
use crate::host::server::Server;
use crate::host::settings;
use crate::terminal::error::{Error, Result};

/// Starts a stopped server that loads Citus: only its catalogs say what it is. A restored copy starts isolated.
fn start_citus_server(options: &ServerOptions, server: &Server) -> Result<()> {
    let libraries = server.setting("shared_preload_libraries").unwrap_or_default();
    if settings::list_has(&libraries, "citus") && !server.is_running() {
        options.step("start the server, to read its catalogs", || server.start())
    } else {
        Ok(())
    }
}

/// Refuses values of `--set` with which Citus cannot work.
pub(crate) fn check_settings(options: &ServerOptions) -> Result<()> {
    let given = options
        .settings
        .iter()
        .rfind(|(name, _)| name == "max_prepared_transactions");
    if given.is_some_and(|(_, value)| value.trim().parse() == Ok(0_u32)) {
        Err(
            Error::new("cannot set \"max_prepared_transactions\" to 0 in a sharded cluster")
                .detail("Citus commits with prepared transactions.")
                .hint("Leave the setting out."),
        )
    } else {
        Ok(())
    }
}
