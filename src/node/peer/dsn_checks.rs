//! DSN checks: that a DSN reaches this server, and that its role has the privileges of a peer.

use std::net::{ToSocketAddrs, UdpSocket};

use super::connection::{Peer, Purpose, parse_dsn};
use crate::pg::advisory::AdvisoryLock;
use crate::pg::error::SqlResult;
use crate::pg::libpq::InterruptMode;
use crate::pg::{server, spi};

/// Connects, and fails unless the DSN reaches this server and database.
///
/// A system identifier proves nothing, since standbys and clones share it. So this transaction takes an advisory lock
/// on a random key, and the session at the other end looks for it: locks exist in one running
/// server and one database only.
pub(crate) fn require_local_dsn(dsn: &str) -> SqlResult<()> {
    let key = spi::random_key()?;
    if !AdvisoryLock::exclusive(key).try_lock(false) {
        return Err(report!(
            ERRCODE_INTERNAL_ERROR,
            "could not acquire a random advisory lock"
        ));
    }
    let mut peer = Peer::connect(dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    let rows = peer.query(
        "SELECT pg_catalog.current_database()::text, \
                (SELECT system_identifier::text FROM pg_catalog.pg_control_system()), \
                EXISTS (SELECT FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_database d ON d.oid = l.database \
                         WHERE d.datname = pg_catalog.current_database() AND l.locktype = 'advisory' \
                           AND l.classid::bigint = $1::bigint AND l.objid::bigint = $2::bigint \
                           AND l.objsubid = 1 AND l.pid = $3::integer AND l.granted)::text",
        &[
            &(key.cast_unsigned() >> 32).to_string(),
            &(key.cast_unsigned() & 0xFFFF_FFFF).to_string(),
            &server::process_id().to_string(),
        ],
    )?;
    let column = |index: usize| {
        rows.first()
            .and_then(|row| row.get(index))
            .and_then(Clone::clone)
            .unwrap_or_default()
    };
    if column(2) == "true" {
        return require_role(&mut peer);
    }
    let here = server::system_identifier().to_string();
    let database = server::database_name(server::database_oid()).unwrap_or_default();
    let hint = "Pass the connection string that other nodes use to reach this server and database.";
    let report = if column(1) != here {
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "DSN points to another server").detail(format!(
            "{} has system identifier {}, this server has {here}.",
            peer.name(),
            column(1)
        ))
    } else if column(0) != database {
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "DSN points to another database").detail(format!(
            "{} is database \"{}\", this is database \"{database}\".",
            peer.name(),
            column(0)
        ))
    } else {
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "DSN points to another server").detail(format!(
            "{} has this server's system identifier, {here}, but is a standby or a copy of it.",
            peer.name()
        ))
    };
    Err(report.hint(hint))
}

/// Fails unless a DSN has this server's port, and an address of this host. For one with which nobody can log in.
pub(crate) fn require_local_address(dsn: &str) -> SqlResult<()> {
    let conninfo = parse_dsn(dsn)?;
    let hosts = conninfo
        .get("hostaddr")
        .or(conninfo.get("host"))
        .unwrap_or_default();
    let port = server::port().to_string();
    let mut ports = conninfo.get("port").unwrap_or("5432").split(',');
    if hosts.split(',').any(is_this_host) && ports.any(|other| other == port) {
        return Ok(());
    }
    Err(
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "DSN points to another server")
            .detail(format!(
                "\"{}\" does not have an address of this host and port {port}.",
                conninfo.to_masked()
            ))
            .hint("If it does lead here, let pg_hba.conf admit its role without a password for this call."),
    )
}

fn is_this_host(host: &str) -> bool {
    let is_socket = host.is_empty() || host.starts_with(['/', '@']);
    // Only an address of this host can be bound.
    is_socket
        || (host, 0)
            .to_socket_addrs()
            .is_ok_and(|mut all| all.any(|own| UdpSocket::bind(own).is_ok()))
}

/// Fails unless the connection's role has `REPLICATION` and is a member of `ha_replication`.
pub(crate) fn require_role(peer: &mut Peer) -> SqlResult<()> {
    let rows = peer.query(
        "SELECT r.rolname::text, (r.rolsuper OR r.rolreplication)::text, \
                (r.rolsuper OR EXISTS (SELECT FROM pg_catalog.pg_roles g WHERE g.rolname = 'ha_replication' \
                                          AND pg_catalog.pg_has_role(g.oid, 'USAGE')))::text \
           FROM pg_catalog.pg_roles r WHERE r.rolname = current_user",
        &[],
    )?;
    let mut columns = rows.into_iter().flatten().map(Option::unwrap_or_default);
    let role = columns.next().unwrap_or_default();
    let mut missing = Vec::new();
    let mut statements = Vec::new();
    let quoted = pgrx::spi::quote_identifier(&role);
    if columns.next().as_deref() != Some("true") {
        missing.push("the REPLICATION attribute");
        statements.push(format!("ALTER ROLE {quoted} REPLICATION;"));
    }
    if columns.next().as_deref() != Some("true") {
        missing.push("membership in ha_replication");
        statements.push(format!("GRANT ha_replication TO {quoted};"));
    }
    if missing.is_empty() {
        return Ok(());
    }
    Err(report!(
        ERRCODE_INSUFFICIENT_PRIVILEGE,
        "role \"{role}\" in the DSN lacks required privileges"
    )
    .detail(format!(
        "On {}, the role lacks {}.",
        peer.name(),
        missing.join(" and ")
    ))
    .hint(format!(
        "Run on that server as a superuser: {}",
        statements.join(" ")
    )))
}
