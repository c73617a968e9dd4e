//! The releases of the servers that the command works with.

use pg_ha_model::too_old::VERSION_SETTING;
use pg_ha_model::{TooOld, require_node_release};

use super::connection::Connection;
use super::session::Session;
use crate::terminal::error::{Error, Result};

impl From<TooOld> for Error {
    fn from(error: TooOld) -> Error {
        Error::new(error.to_string())
            .detail(TooOld::DETAIL)
            .hint(TooOld::hint())
    }
}

/// Refuses a node whose library is too old, and lets a later one refuse this command. The catalog may be of any release.
pub(crate) fn exchange_versions(connection: &Connection, node: &str, version: &str) -> Result<()> {
    require_node_release(node, version)?;
    let own = env!("CARGO_PKG_VERSION");
    connection.execute("SELECT set_config($1, $2, false)", &[&VERSION_SETTING, &own])
}

/// Refuses a restart that would cut a node off, because the restarted servers load this release. `only` is the one
/// member that restarts, and may be too old itself.
pub(crate) fn require_no_split(session: &Session, only: Option<&str>) -> Result<()> {
    // Only the primary knows the releases of other groups. Without one, the group refuses the restart itself.
    let has_other_groups = session.groups().len() > 1;
    let primary = has_other_groups.then(|| session.reopen()?.into_primary());
    let primary = primary.and_then(Result::ok);
    let connection = &primary.as_ref().unwrap_or(session).connection;
    let sql =
        "SELECT node_name, extension_version FROM ha.status WHERE node_name IS DISTINCT FROM $1 ORDER BY 1";
    for row in connection.query(sql, &[&only])?.iter() {
        require_node_release(row.text("node_name"), row.text("extension_version"))?;
    }
    Ok(())
}
