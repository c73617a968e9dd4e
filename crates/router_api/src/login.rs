//! A login: the router's question about a client, and the agent's verdict.

use core::net::IpAddr;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The name of the console's database, unless a real database has it.
pub const CONSOLE_DATABASE: &[u8] = b"pgbouncer";

/// The subject of a client certificate that OpenSSL has verified.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Certificate {
    /// The common name; empty if there is none.
    pub common_name: Vec<u8>,
    /// The whole name in the form of RFC 2253.
    pub distinguished_name: Vec<u8>,
}

/// A client that wants to log in. Names are bytes, because a startup packet has no encoding.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LoginQuestion {
    /// Its real address.
    pub address: IpAddr,
    /// The role.
    pub user: Vec<u8>,
    /// The database.
    pub database: Vec<u8>,
    /// It uses TLS.
    pub tls: bool,
    /// Its certificate.
    pub certificate: Option<Certificate>,
    /// The address at which the router can reach its own server by TCP.
    pub own_address: IpAddr,
}

/// A text that is never printed.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("********")
    }
}

/// The error with which a login is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The SQLSTATE.
    pub code: String,
    /// The primary message.
    pub message: String,
    /// Advice; may be empty.
    pub hint: String,
}

/// How a client must prove its identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Method {
    /// It may not log in.
    Reject(Refusal),
    /// It needs no password: the rule is `trust`, or `cert` with a matching certificate.
    Trust,
    /// `password`.
    Password,
    /// `md5`, which means SCRAM for a role with a SCRAM secret.
    Md5,
    /// `scram-sha-256`.
    Scram,
    /// `ldap` or `radius`: the server must check the password, on a TCP connection from the router.
    Directory {
        /// That connection gets the client's rule only with TLS.
        uses_tls: bool,
    },
}

/// The connection by which the server's own rules admit the router on a client's behalf.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LocalRoute {
    /// The Unix socket.
    Socket,
    /// TCP without TLS.
    Plain,
    /// TCP, with TLS if the server has it.
    #[default]
    Tls,
}

/// What a role may do in the console.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsoleAccess {
    /// SHOW only.
    Monitor,
    /// All commands.
    Admin,
}

/// What the server's `pg_hba.conf` and roles say about a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginVerdict {
    /// The method.
    pub method: Method,
    /// The role's stored password; empty if there is no such role, or its password is missing or has expired.
    pub secret: Secret,
    /// The server's seed for the salts of roles that do not exist.
    pub mock_seed: Secret,
    /// Why the client is refused after it has authenticated, and only then.
    pub refusal: Option<Refusal>,
    /// The role's OID; 0 if there is no such role.
    #[serde(default)]
    pub role_id: u32,
    /// The agent could not read the database's privileges, so a backend must check CONNECT.
    #[serde(default)]
    pub is_connect_unchecked: bool,
    /// The role's connection limit.
    pub role_limit: Option<u32>,
    /// The database's connection limit.
    pub database_limit: Option<u32>,
    /// A value of `ha.router_pool_limit`: that of the server from an agent, and otherwise that of the role and database.
    /// Backends keep the one that they started with, so a pool replaces them when this changes.
    #[serde(default)]
    pub pool_limit: u32,
    /// The way to the router's own server.
    pub local_route: LocalRoute,
    /// Set if the client asks for the console.
    pub console: Option<ConsoleAccess>,
    /// Until when, in microseconds since 1970, it holds for equal logins if nothing [changes](crate::changes).
    #[serde(default)]
    pub reusable_until: Option<i64>,
}
