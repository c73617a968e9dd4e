//! The address of a member that is still to be set up.

use std::fmt;

use pg_ha_model::Conninfo;
use pg_ha_model::conninfo::pasted;

use super::options::parse_host;
use crate::cluster::node;

/// The port of `pg_ha run` itself follows those of the router and of HTTP.
const OWN_PORT_DISTANCE: u16 = 1003;

/// Where a member's server listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Address {
    /// Reads `host`, `host:port`, an IPv6 address or `[address]:port`.
    pub(crate) fn parse(text: &str, default_port: u16) -> std::result::Result<Address, String> {
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, parse_port(port)?),
            _ => (text, default_port),
        };
        let host = parse_host(host.trim_start_matches('[').trim_end_matches(']'));
        let host = host.map_err(|_| format!("\"{}\" is not HOST or HOST:PORT", pasted::shown(text)))?;
        Ok(Address { host, port })
    }

    /// Where a connection string leads.
    pub(crate) fn of(dsn: &Conninfo) -> Option<Address> {
        let first = |keyword| dsn.get(keyword)?.split(',').next();
        Some(Address {
            host: first("host")?.to_owned(),
            port: first("port").unwrap_or("5432").parse().ok()?,
        })
    }

    /// The port of that member's `pg_ha run`.
    pub(crate) fn own_port(&self) -> u16 {
        self.port + OWN_PORT_DISTANCE
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&node::address(&self.host, &self.port.to_string()))
    }
}

pub(crate) fn parse_port(text: &str) -> std::result::Result<u16, String> {
    let highest = u16::MAX - OWN_PORT_DISTANCE;
    let port = text.parse().ok().filter(|port| (1..=highest).contains(port));
    port.ok_or_else(|| format!("expected a port from 1 to {highest}"))
}
