//! Validation of a witness's server, when the witness is registered and when its DSN changes.

use crate::node::catalog::Node;
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::dsn_checks::require_role;
use crate::node::peer::handshake::{self, Request};
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::InterruptMode;
use crate::pg::server;

/// The server that a DSN reaches.
struct ServerInfo {
    /// Its name in messages.
    name: String,
    system_identifier: String,
}

fn unsuitable_server(message: &str, found: String, hint: impl Into<String>) -> Report {
    report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, message)
        .detail(found)
        .hint(hint)
}

/// Checks that a server can become the witness of this name, and returns its system identifier.
pub(super) fn validate_server(name: &str, dsn: &str) -> SqlResult<String> {
    const MESSAGE: &str = "DSN points to a server that cannot be a witness";
    let mut peer = Peer::connect(dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    let found = identify(&mut peer)?;
    let own = server::system_identifier().to_string();
    if found.system_identifier == own {
        return Err(unsuitable_server(
            MESSAGE,
            format!(
                "{} has the data of this group (system identifier {own}).",
                found.name
            ),
            "A witness must be a separate server created with initdb. Register a copy of this server as a \
             standby with ha.standby_create().",
        ));
    }
    let configured = peer.query(
        "SELECT pg_catalog.current_setting('ha.node_name', true), pg_catalog.pg_is_in_recovery()::text",
        &[],
    )?;
    let mut columns = configured.into_iter().flatten();
    if let Some(other) = columns
        .next()
        .flatten()
        .filter(|other| !other.is_empty() && other != name)
    {
        return Err(unsuitable_server(
            MESSAGE,
            format!("{} has ha.node_name set to \"{other}\".", found.name),
            "Pass that name, or change the setting on that server and restart it.",
        ));
    }
    if columns.next().flatten().as_deref() == Some("true") {
        return Err(unsuitable_server(
            MESSAGE,
            format!("{} is a standby of another server.", found.name),
            "A witness must be a separate server created with initdb.",
        ));
    }
    require_role(&mut peer)?;
    if let Some(node) = handshake::ask(&mut peer, &Request::default())?.node {
        return Err(unsuitable_server(
            MESSAGE,
            format!("{} is node \"{}\".", found.name, node.node_name),
            "A data node votes in its own group. Create a separate server for the witness with initdb; it can \
             be small.",
        ));
    }
    Ok(found.system_identifier)
}

/// Fails unless the DSN reaches this witness.
pub(crate) fn require_dsn_reaches(witness: &Node, dsn: &str) -> SqlResult<()> {
    let mut peer = Peer::connect(dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    let found = identify(&mut peer)?;
    if found.system_identifier == witness.system_identifier {
        return Ok(());
    }
    Err(report!(
        ERRCODE_INVALID_PARAMETER_VALUE,
        "DSN does not point to witness \"{}\"",
        witness.node_name
    )
    .detail(format!(
        "{} has system identifier {}, the witness has {}.",
        found.name, found.system_identifier, witness.system_identifier
    ))
    .hint("Pass the connection string that this server uses to reach the witness."))
}

/// Identifies a server. Fails unless it has loaded the library and has the extension in the DSN's database.
fn identify(peer: &mut Peer) -> SqlResult<ServerInfo> {
    const MESSAGE: &str = "DSN points to a server without pg_ha";
    let name = peer.name().to_owned();
    let rows = peer.query(
        "SELECT (SELECT system_identifier::text FROM pg_catalog.pg_control_system()), \
                (pg_catalog.current_setting('ha.connect_timeout', true) IS NOT NULL)::text, \
                EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'pg_ha')::text, \
                pg_catalog.current_database()::text",
        &[],
    )?;
    let mut columns = rows.into_iter().flatten().map(Option::unwrap_or_default);
    let system_identifier = columns.next().unwrap_or_default();
    if columns.next().as_deref() != Some("true") {
        return Err(unsuitable_server(
            MESSAGE,
            format!("{name} has not loaded the library."),
            "Add this line to that server's postgresql.conf and restart it: shared_preload_libraries = \
             'pg_ha'",
        ));
    }
    if columns.next().as_deref() != Some("true") {
        let database = columns.next().unwrap_or_default();
        return Err(unsuitable_server(
            MESSAGE,
            format!("{name} does not have extension \"pg_ha\" in database \"{database}\"."),
            "Run on that server as a superuser: CREATE EXTENSION pg_ha",
        ));
    }
    Ok(ServerInfo {
        name,
        system_identifier,
    })
}
