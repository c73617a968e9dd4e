//! Connections to the other groups. All groups share the link role's password and the certificate authority, so a server
//! reaches any other with its own DSN, and the directory needs no secret.

use std::time::Duration;

use pg_ha_model::Conninfo;
use pg_ha_sharding::directory::{Address, Group};

use super::prerequisites::unprepared;
use crate::node::local;
use crate::node::peer::connection::{Peer, PeerError, Purpose, parse_dsn};
use crate::pg::error::SqlResult;
use crate::pg::libpq::InterruptMode;
use crate::pg::server;

/// This server's DSN. In a transaction.
pub(super) fn own_dsn() -> SqlResult<Conninfo> {
    Ok(parse_dsn(&local::require_local_node()?.dsn)?)
}

/// The first address in a DSN of this server.
pub(super) fn address_in(own: &Conninfo) -> Address {
    let first = |keyword: &str| own.get(keyword).and_then(|list| list.split(',').next());
    Address {
        host: first("host").or(first("hostaddr")).unwrap_or_default().to_owned(),
        port: first("port")
            .and_then(|port| port.parse().ok())
            .unwrap_or_else(server::port),
    }
}

/// `own` with another address.
pub(super) fn dsn_for(own: &Conninfo, address: &Address) -> Result<Conninfo, PeerError> {
    let mut other = Conninfo::default();
    other.set("host", &address.host)?;
    other.set("port", &address.port.to_string())?;
    Ok(own.with_address_of(&other))
}

pub(super) fn connect(own: &Conninfo, address: &Address, timeout: Duration) -> SqlResult<Peer> {
    let dsn = dsn_for(own, address)?.to_conninfo();
    Ok(Peer::connect_within(
        &dsn,
        Purpose::Sql,
        InterruptMode::Interruptible,
        timeout,
    )?)
}

/// Connects to the stored primary of a group.
pub(super) fn connect_to_group(own: &Conninfo, group: &Group, timeout: Duration) -> SqlResult<Peer> {
    let address = group.location.address();
    let address = address.ok_or_else(|| unprepared("its primary has no address"));
    address
        .and_then(|address| connect(own, address, timeout))
        .map_err(|error| error.prefixed(&format!("could not reach group \"{}\"", group.group_name)))
}
