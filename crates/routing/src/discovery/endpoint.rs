//! Endpoints: the addresses of servers, and those that a standalone router is given.

use core::net::IpAddr;
use std::collections::BTreeMap;
use std::fmt;

use pg_ha_model::conninfo::Protection;
use pg_ha_router_api::standalone::HOSTADDR;
use pg_ha_router_api::topology::{Member, TLS_OPTIONS};

const DEFAULT_PORT: u16 = 5432;
const SSL_MODES: [&str; 6] = [
    "disable",
    "allow",
    "prefer",
    "require",
    "verify-ca",
    "verify-full",
];
const TLS_VERSIONS: [&str; 5] = ["", "tlsv1", "tlsv1.1", "tlsv1.2", "tlsv1.3"];
/// An application's connection string may have these. The router's clients give their own, or the router has no use for them.
const IGNORED: [&str; 14] = [
    "application_name",
    "client_encoding",
    "connect_timeout",
    "dbname",
    "fallback_application_name",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "load_balance_hosts",
    "sslcompression",
    "target_session_attrs",
    "tcp_user_timeout",
    "user",
];

/// Where a server listens.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    /// A name, an IP address or a socket directory.
    pub host: String,
    /// The IP address that stands for `host`.
    pub hostaddr: Option<String>,
    /// The port.
    pub port: u16,
}

impl Endpoint {
    /// None if the member has no address.
    pub fn of(member: &Member) -> Option<Endpoint> {
        (!member.host.is_empty()).then(|| Endpoint {
            host: member.host.clone(),
            hostaddr: member.options.get(HOSTADDR).cloned(),
            port: member.port,
        })
    }

    /// Whether it means another server on each host.
    fn is_local(&self) -> bool {
        let host = self.hostaddr.as_ref().unwrap_or(&self.host);
        host.starts_with(['/', '@'])
            || host == "localhost"
            || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(formatter, "[{}]:{}", self.host, self.port)
        } else {
            write!(formatter, "{}:{}", self.host, self.port)
        }
    }
}

/// The addresses that a router is given, and how it encrypts its connections to all members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Seeds {
    /// In the given order.
    pub endpoints: Vec<Endpoint>,
    /// Those of [`TLS_OPTIONS`] that were given.
    pub options: BTreeMap<String, String>,
}

impl Seeds {
    /// Reads the parameters of a libpq connection string. An error never has the value of a credential.
    pub fn from_parameters<'a>(
        parameters: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<Seeds, String> {
        let (mut seeds, mut lists) = (Seeds::default(), BTreeMap::new());
        for (keyword, value) in parameters {
            match keyword {
                "host" | "port" | HOSTADDR => {
                    _ = lists.insert(keyword, value.split(',').map(str::trim).collect())
                }
                "sslmode" if !SSL_MODES.contains(&value) => {
                    return Err(format!("invalid sslmode \"{value}\""));
                }
                "channel_binding" if !["disable", "prefer", "require"].contains(&value) => {
                    return Err("channel_binding must be disable, prefer or require".to_owned());
                }
                "sslnegotiation" if !["postgres", "direct"].contains(&value) => {
                    return Err("sslnegotiation must be postgres or direct".to_owned());
                }
                "ssl_min_protocol_version" | "ssl_max_protocol_version"
                    if !TLS_VERSIONS.contains(&&*value.to_ascii_lowercase()) =>
                {
                    return Err(format!("invalid {keyword} \"{value}\""));
                }
                _ if TLS_OPTIONS.iter().any(|(known, _)| *known == keyword) => {
                    _ = seeds.options.insert(keyword.into(), value.into())
                }
                "password" | "passfile" | "sslcert" | "sslkey" | "sslpassword" => {
                    return Err(format!(
                        "the router takes no \"{keyword}\", because it logs in with each client's own password"
                    ));
                }
                "gssencmode" | "sslcertmode" if value != "require" => {}
                _ if IGNORED.contains(&keyword) => {}
                _ => {
                    return Err(format!(
                        "the router does not support connection option \"{keyword}\""
                    ));
                }
            }
        }
        let [hosts, addresses, ports]: [Vec<&str>; 3] =
            ["host", HOSTADDR, "port"].map(|keyword| lists.remove(keyword).unwrap_or_default());
        let count = hosts.len().max(addresses.len());
        if ![0, count].contains(&hosts.len()) || ![0, count].contains(&addresses.len()) {
            return Err("\"host\" and \"hostaddr\" differ in length".to_owned());
        }
        if ![0, 1, count].contains(&ports.len()) {
            return Err(format!("could not match {} ports to {count} hosts", ports.len()));
        }
        for index in 0..count.max(1) {
            let entry = |list: &[&'a str]| list.get(index).copied().filter(|text| !text.is_empty());
            let port = match ports.get(index).or(ports.first()).filter(|port| !port.is_empty()) {
                Some(text) => text
                    .parse()
                    .ok()
                    .filter(|port| *port != 0)
                    .ok_or(format!("invalid port \"{text}\""))?,
                None => DEFAULT_PORT,
            };
            let endpoint = Endpoint {
                host: entry(&hosts)
                    .or(entry(&addresses))
                    .ok_or("a host is missing")?
                    .to_owned(),
                hostaddr: entry(&addresses).map(str::to_owned),
                port,
            };
            if !seeds.endpoints.contains(&endpoint) {
                seeds.endpoints.push(endpoint);
            }
        }
        // As in libpq: the system's authorities sign certificates for anybody.
        if seeds
            .options
            .get("sslrootcert")
            .is_some_and(|file| file == "system")
        {
            let mode = seeds
                .options
                .entry("sslmode".into())
                .or_insert("verify-full".into());
            if mode != "verify-full" {
                return Err("sslrootcert=system needs sslmode=verify-full".to_owned());
            }
        }
        let option = |keyword| seeds.options.get(keyword).map_or("", String::as_str);
        let requires_tls = option("sslmode") == "require" || option("sslmode").starts_with("verify");
        if option("sslnegotiation") == "direct" && !requires_tls {
            return Err("sslnegotiation=direct needs sslmode=require, verify-ca or verify-full".to_owned());
        }
        Ok(seeds)
    }

    /// A member's loopback address or socket counts only for a router on that host. Elsewhere the password would go to
    /// whatever listens there.
    pub(super) fn may_learn(&self, endpoint: &Endpoint) -> bool {
        !endpoint.is_local() || self.endpoints.iter().any(Endpoint::is_local)
    }

    pub(super) fn apply(&self, endpoint: &Endpoint, member: &mut Member) {
        (member.host, member.port, member.options) =
            (endpoint.host.clone(), endpoint.port, self.options.clone());
        member.options.extend(
            endpoint
                .hostaddr
                .clone()
                .map(|address| (HOSTADDR.to_owned(), address)),
        );
        let option = |keyword: &str| match keyword {
            "host" => Some(member.host.as_str()),
            _ => member.options.get(keyword).map(String::as_str),
        };
        if Protection::of(option) == Protection::Missing {
            member.options.insert("channel_binding".into(), "require".into());
        }
    }
}
