//! The releases of the servers that the command works with.

use std::sync::LazyLock;

use nix::unistd::{Uid, User};
use pg_ha_model::marker::OS_USER_SETTING;
use pg_ha_model::too_old::VERSION_SETTING;
use pg_ha_model::{Release, TooOld, require_node_release};

use super::connection::{Connection, Rows};
use crate::terminal::error::{Error, Result};

/// Refuses a node whose library is too old, and lets a later one refuse this command. The catalog may be of any release.
pub(crate) fn exchange_versions(connection: &Connection) -> Result<()> {
    let sql = "SELECT node_name, extension_version, set_config($1, $2, false), set_config($3, $4, false) \
                 FROM ha.status WHERE is_local";
    let own = env!("CARGO_PKG_VERSION");
    require_nodes(&connection.query(sql, &[&VERSION_SETTING, &own, &OS_USER_SETTING, &*OS_USER])?)
}

/// Who has run this command. Read it before root becomes the server's user.
pub(crate) static OS_USER: LazyLock<String> = LazyLock::new(|| {
    let own = || Some(User::from_uid(Uid::current()).ok()??.name);
    let name = std::env::var("SUDO_USER").ok().or_else(own);
    name.unwrap_or_default().escape_default().to_string()
});

/// A call of `ha.node_set` or `ha.rejoin` with its argument for consent, which the catalog of [`Release::PREVIOUS`] lacks.
pub(crate) fn with_consent(connection: &Connection, function: &str, arguments: &str) -> Result<String> {
    let sql = "SELECT ', ' || name || ' => true' FROM pg_proc, unnest(proargnames) name \
                WHERE oid = to_regproc($1) AND name IN ('force', 'discard')";
    let consent = connection.value(sql, &[&function])?.unwrap_or_default();
    Ok(format!("SELECT {function}({arguments}{consent})"))
}

fn require_nodes(nodes: &Rows) -> Result<()> {
    for node in nodes.iter() {
        require_node_release(node.text("node_name"), node.text("extension_version")).map_err(|error| {
            Error::new(error.to_string())
                .detail(TooOld::DETAIL)
                .hint(TooOld::hint())
        })?;
    }
    Ok(())
}

/// Whether the catalog has this view or function of schema `ha`. A stored catalog of any release lasts until a primary can
/// update it, so the commands that get a group there must ask: status, restart, rejoin and those that add a member.
pub(crate) fn stored_catalog_has(connection: &Connection, name: &str) -> Result<bool> {
    let sql =
        "SELECT WHERE coalesce(to_regclass('ha.' || $1)::oid, to_regproc('ha.' || $1)::oid) IS NOT NULL";
    connection.exists(sql, &[&name])
}

/// Refuses an outdated catalog, for a command that would otherwise fail halfway.
pub(crate) fn require_catalog(connection: &Connection) -> Result<()> {
    let sql = "SELECT extversion FROM pg_extension WHERE extname = 'pg_ha'";
    let version = connection.value(sql, &[])?.unwrap_or_default();
    if !Release::PREVIOUS.is_newer_than(&version) {
        return Ok(());
    }
    let database = connection.database();
    Err(Error::new(format!(
        "extension \"pg_ha\" in database \"{database}\" is outdated"
    ))
    .detail(format!(
        "It has version {version}, and this command needs {} or later.",
        Release::PREVIOUS
    ))
    .hint("Run ALTER EXTENSION pg_ha UPDATE on the primary."))
}

/// Refuses a restart that would cut a node off, because the restarted servers load this release. `only` is the one
/// member that restarts, and may be too old itself.
pub(crate) fn require_no_split(connection: &Connection, only: Option<&str>) -> Result<()> {
    let sql =
        "SELECT node_name, extension_version FROM ha.status WHERE node_name IS DISTINCT FROM $1 ORDER BY 1";
    require_nodes(&connection.query(sql, &[&only])?)
}
