//! The router's configuration: the settings of its server. The agent sends it at the start and after each reload.

use serde::{Deserialize, Serialize};

/// Connections that each server keeps for its controllers, replication's workers and direct clients.
const SPARE_CONNECTIONS: u32 = 10;

/// The values of `ha.router`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolMode {
    /// The router takes no new clients.
    #[default]
    Off,
    /// A client keeps its backend.
    Session,
    /// A client has a backend for the length of a transaction.
    Transaction,
}

/// The server's TLS settings. Paths are absolute; an empty text means that the setting is not set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TlsConfig {
    /// `ssl_cert_file`.
    pub cert_file: String,
    /// `ssl_key_file`.
    pub key_file: String,
    /// `ssl_ca_file`.
    pub ca_file: String,
    /// `ssl_crl_file`.
    pub crl_file: String,
    /// `ssl_crl_dir`.
    pub crl_dir: String,
    /// `ssl_ciphers`.
    pub ciphers: String,
    /// `ssl_min_protocol_version`, such as `TLSv1.2`.
    pub min_protocol_version: String,
    /// `ssl_max_protocol_version`.
    pub max_protocol_version: String,
    /// `ssl_passphrase_command`.
    pub passphrase_command: String,
}

/// The settings of the HTTP server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpConfig {
    /// `ha.http_listen_addresses`.
    pub listen_addresses: Vec<String>,
    /// `ha.http_port`, with its default resolved.
    pub port: u32,
    /// `ha.http_ssl`.
    pub ssl: bool,
    /// `ha.http_auth_file`, absolute; empty: no authentication.
    pub auth_file: String,
}

/// All settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// Changes with each reload of the server's configuration, when certificates must be read again.
    pub reload: u64,
    /// Changes when access rules have reached this member late. The clients that could not log in now must go then.
    pub late_rules: u64,
    /// `ha.router`.
    pub mode: PoolMode,
    /// The server's `listen_addresses`.
    pub listen_addresses: Vec<String>,
    /// `ha.router_port`, with its default resolved.
    pub port: u32,
    /// `ha.router_read_port`, with its default resolved.
    pub read_port: u32,
    /// `ha.router_pool_size`: backends for each database, role and target server.
    pub pool_size: u32,
    /// `ha.router_max_clients`.
    pub max_clients: u32,
    /// `ha.router_max_backends`: backends on one server; 0: an even share of its connections.
    pub max_backends: u32,
    /// `ha.router_proxy_networks`.
    pub proxy_networks: Vec<String>,
    /// `ha.router_threads`.
    pub threads: u32,
    /// `ha.router_wait_timeout`: how long a client waits for a backend; 0: no limit.
    pub wait_timeout_ms: u64,
    /// `ha.router_defer_begin`: how long an answered `BEGIN` waits for a request; 0: the server answers it.
    pub defer_begin_ms: u64,
    /// `ha.router_refuse_after`: how long the router takes clients without a majority; 0: no limit.
    pub refuse_after_ms: u64,
    /// `ha.router_idle_timeout`: when an unused backend is closed; 0: never.
    pub idle_timeout_ms: u64,
    /// `ha.router_max_lag`: standbys that are further behind get no reads; 0: no limit.
    pub max_lag_bytes: u64,
    /// `ha.router_split_reads`, as set for the whole server.
    pub split_reads: bool,
    /// `ha.router_read_your_writes`, as set for the whole server.
    pub read_your_writes: bool,
    /// The server's `authentication_timeout`.
    pub authentication_timeout_ms: u64,
    /// The server's `log_connections`.
    pub log_connections: bool,
    /// The server's `log_disconnections`.
    pub log_disconnections: bool,
    /// The server's `max_connections`.
    pub max_connections: u32,
    /// The server's `superuser_reserved_connections` plus `reserved_connections`.
    pub reserved_connections: u32,
    /// The server's `server_version`.
    pub server_version: String,
    /// The server's `port`.
    pub server_port: u16,
    /// The path of the server's first Unix socket, such as `/run/postgresql/.s.PGSQL.5432`.
    pub server_socket: Option<String>,
    /// The server's data directory; empty for a standalone router.
    pub data_directory: String,
    /// None if `ssl` is off.
    pub tls: Option<TlsConfig>,
    /// The cluster's root certificate, for members whose connection string names none.
    pub root_certificate: Option<String>,
    /// None if `ha.http` is off.
    pub http: Option<HttpConfig>,
    /// The file with the word of [`crate::changes`].
    pub changes_file: Option<String>,
    /// The file with the word of [`crate::lease`].
    pub lease_file: Option<String>,
}

impl Config {
    /// How many threads serve clients on a host with this many usable cores.
    pub fn threads_on(&self, cores: usize) -> usize {
        match self.threads {
            0 => (cores / 4).clamp(1, 8),
            given => given as usize,
        }
    }

    /// The connections of a server that all routers share.
    pub fn available_connections(&self) -> u32 {
        let available = self.max_connections.saturating_sub(self.reserved_connections);
        available - SPARE_CONNECTIONS.min(available / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_threads_are_a_quarter_of_the_cores_unless_they_are_given() {
        let threads = |threads, cores| {
            Config {
                threads,
                ..Config::default()
            }
            .threads_on(cores)
        };
        assert_eq!([2, 7, 16, 64].map(|cores| threads(0, cores)), [1, 1, 4, 8]);
        assert_eq!(threads(3, 64), 3);
    }
}
