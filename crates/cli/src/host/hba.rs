//! The lines of `pg_hba.conf` that admit the cluster's networks.
//!
//! Each network has two lines for each replicated database. The link role's is at the top of the file, so that no other rule hides it. The
//! clients' is at the bottom, so that it overrides no rule of the administrator. A comment marks both.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use pg_ha_model::sql::quote_identifier;

use super::machine;
use crate::terminal::error::Result;

pub(crate) const LINK_ROLE: &str = "ha_link";
const MARK: &str = "# pg_ha";

/// A range of addresses in CIDR notation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Network {
    address: IpAddr,
    prefix: u32,
}

impl Network {
    /// The network of this size that has `address`.
    pub(crate) fn around(address: IpAddr, prefix: u32) -> Option<Network> {
        let address = match address {
            IpAddr::V4(address) => {
                let mask = u32::MAX.checked_shl(32u32.checked_sub(prefix)?).unwrap_or(0);
                Ipv4Addr::from(address.to_bits() & mask).into()
            }
            IpAddr::V6(address) => {
                let mask = u128::MAX.checked_shl(128u32.checked_sub(prefix)?).unwrap_or(0);
                Ipv6Addr::from(address.to_bits() & mask).into()
            }
        };
        Some(Network { address, prefix })
    }

    pub(crate) fn only(address: IpAddr) -> Network {
        let prefix = if address.is_ipv4() { 32 } else { 128 };
        Network { address, prefix }
    }

    /// Reads `10.1.0.0/16` or a single address.
    pub(crate) fn parse(text: &str) -> std::result::Result<Network, String> {
        let network = match text.split_once('/') {
            Some((address, prefix)) => {
                let parts = address.parse().ok().zip(prefix.parse().ok());
                parts.and_then(|(address, prefix)| Network::around(address, prefix))
            }
            None => text.parse().ok().map(Network::only),
        };
        network.ok_or_else(|| "expected an IP address or a network such as 10.1.0.0/16".to_owned())
    }

    fn contains(self, other: Network) -> bool {
        other.prefix >= self.prefix && Network::around(other.address, self.prefix) == Some(self)
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

pub(crate) fn list(networks: &[Network]) -> String {
    networks
        .iter()
        .map(Network::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

/// The networks that a first member admits: loopback, and the subnet of its own address.
pub(crate) fn first_networks(own_host: &str, allowed: &[Network]) -> Result<Vec<Network>> {
    let loopback = [
        Network::around(Ipv4Addr::LOCALHOST.into(), 8),
        Network::around(Ipv6Addr::LOCALHOST.into(), 128),
    ];
    let mut networks: Vec<Network> = loopback
        .into_iter()
        .flatten()
        .chain(allowed.iter().copied())
        .collect();
    let addresses = machine::resolve(own_host)?;
    if !machine::is_loopback(own_host) && allowed.is_empty() {
        let interfaces = machine::interfaces();
        // Behind NAT, or if the name resolves to loopback here, any interface may be the one.
        let named = |address: &IpAddr| !address.is_loopback() && addresses.contains(address);
        let known = interfaces.iter().any(|(address, _)| named(address));
        let own = interfaces.into_iter().filter(|(address, _)| match address {
            _ if known => named(address),
            IpAddr::V4(_) => true,
            IpAddr::V6(address) => !address.is_unicast_link_local(),
        });
        networks.extend(own.filter_map(|(address, prefix)| Network::around(address, prefix)));
    }
    networks.extend(addresses.into_iter().map(Network::only));
    Ok(missing(&[], &networks))
}

fn marked(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .filter(|line| line.starts_with("host") && line.trim_end().ends_with(MARK))
}

/// The databases that marked lines name first.
fn databases_in(text: &str) -> BTreeSet<String> {
    let name = |line: &str| {
        // No quote follows the name.
        let (_, rest) = line.split_once('"')?;
        Some(rest.rsplit_once("\",")?.0.replace("\"\"", "\""))
    };
    marked(text).filter_map(name).collect()
}

/// The networks that a file admits with marked lines.
pub(crate) fn networks_in(text: &str) -> Vec<Network> {
    // From the right, because the database's name may contain spaces.
    let fields = marked(text).filter_map(|line| {
        line.split_whitespace()
            .rev()
            .find_map(|field| Network::parse(field).ok())
    });
    missing(&[], &fields.collect::<Vec<_>>())
}

/// Those of `wanted` that neither `present` nor an earlier one covers.
pub(crate) fn missing(present: &[Network], wanted: &[Network]) -> Vec<Network> {
    let mut missing: Vec<Network> = Vec::new();
    for network in wanted {
        if !present
            .iter()
            .chain(&missing)
            .any(|other| other.contains(*network))
        {
            missing.push(*network);
        }
    }
    missing
}

/// The lines for the top and for the bottom of the file. `link_type` is `host` or `hostssl`.
pub(crate) fn lines(database: &str, networks: &[Network], link_type: &str) -> [String; 2] {
    // A router reaches the other members with its client's login. The command finds ha.database through "postgres".
    [(link_type, "replication", LINK_ROLE), ("host", "postgres", "all")].map(|(kind, other, role)| {
        let databases = format!("{},{other}", quote_identifier(database));
        let line = |network| format!("{kind}  {databases}  {role}  {network}  scram-sha-256  {MARK}\n");
        networks.iter().map(line).collect()
    })
}

/// The lines that a file lacks: those of new networks for all of its databases, and those of all networks for a new database.
pub(crate) fn missing_lines(text: &str, database: &str, networks: &[Network]) -> [String; 2] {
    let (present, mut databases) = (networks_in(text), databases_in(text));
    let new = missing(&present, networks);
    let is_new = databases.insert(database.to_owned());
    let link_type = if requires_tls(text) { "hostssl" } else { "host" };
    let all = databases.iter().map(|name| match is_new && name == database {
        true => lines(name, &[&present[..], &new].concat(), link_type),
        false => lines(name, &new, link_type),
    });
    all.fold(
        Default::default(),
        |[top, bottom]: [String; 2], [more_top, more_bottom]| [top + &more_top, bottom + &more_bottom],
    )
}

/// The file's text with the lines that it lacks.
pub(crate) fn with_networks(text: &str, database: &str, networks: &[Network]) -> String {
    let [top, bottom] = missing_lines(text, database, networks);
    let newline = if text.is_empty() || text.ends_with('\n') {
        ""
    } else {
        "\n"
    };
    format!("{top}{text}{newline}{bottom}")
}

/// The file's text with a line for this host's user, who has no password on a new server yet.
pub(crate) fn with_own_user(text: &str) -> String {
    let own = format!(
        "local  all  {}  peer\n",
        quote_identifier(&machine::account().name)
    );
    match text.contains(&own) {
        true => text.to_owned(),
        false => own + text,
    }
}

/// Whether the link role's lines require TLS.
pub(crate) fn requires_tls(text: &str) -> bool {
    marked(text).any(|line| line.starts_with("hostssl") && is_link_line(line))
}

fn is_link_line(line: &str) -> bool {
    line.contains(&format!(",replication  {LINK_ROLE}  ")) && line.trim_end().ends_with(MARK)
}

/// The file's text in which the link role's lines require TLS, or do not.
pub(crate) fn with_tls(text: &str, required: bool) -> String {
    let (from, to) = if required {
        ("host  ", "hostssl  ")
    } else {
        ("hostssl  ", "host  ")
    };
    let change = |line: &str| match line.strip_prefix(from).filter(|_| is_link_line(line)) {
        Some(rest) => format!("{to}{rest}"),
        None => line.to_owned(),
    };
    text.split_inclusive('\n').map(change).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn networks(texts: &[&str]) -> Vec<Network> {
        texts.iter().map(|text| Network::parse(text).unwrap()).collect()
    }

    #[test]
    fn networks_are_normalized_and_checked() {
        let read = networks(&["10.1.2.3/16", "10.1.2.3", "1.2.3.4/0", "fd00::1:2/112"]);
        assert_eq!(list(&read), "10.1.0.0/16, 10.1.2.3/32, 0.0.0.0/0, fd00::1:0/112");
        for bad in [
            "",
            "samenet",
            "10.0.0.0/33",
            "10.0.0.0/",
            "::/129",
            "10.0.0.0/8 trust",
        ] {
            assert!(Network::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn lines_surround_the_file_and_are_added_once() {
        let wanted = networks(&["10.1.0.0/16", "10.1.2.3"]);
        let text = with_networks("host all all 0.0.0.0/0 reject", "a \"b 1.1.1.1 c", &wanted);
        assert_eq!(
            text,
            "host  \"a \"\"b 1.1.1.1 c\",replication  ha_link  10.1.0.0/16  scram-sha-256  # pg_ha\n\
             host all all 0.0.0.0/0 reject\n\
             host  \"a \"\"b 1.1.1.1 c\",postgres  all  10.1.0.0/16  scram-sha-256  # pg_ha\n"
        );
        assert_eq!(networks_in(&text), networks(&["10.1.0.0/16"]));
        assert_eq!(with_networks(&text, "a \"b 1.1.1.1 c", &wanted), text);
    }

    #[test]
    fn only_the_link_role_must_use_tls_also_from_later_networks() {
        let plain = with_networks(
            "host all ha_link ::1/128 trust\n",
            "shop",
            &networks(&["10.1.0.0/16"]),
        );
        let text = with_networks(&with_tls(&plain, true), "shop", &networks(&["10.2.0.0/16"]));
        let types: Vec<&str> = text.lines().filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(types, ["hostssl", "hostssl", "host", "host", "host"]);
        assert_eq!(with_tls(&with_tls(&plain, true), false), plain);
    }

    #[test]
    fn every_database_gets_every_network() {
        let text = with_networks("", "shop", &networks(&["10.1.0.0/16"]));
        let text = with_networks(&text, "a\",b", &[]);
        let text = with_networks(&text, "shop", &networks(&["10.2.0.0/16"]));
        for database in ["shop", "a\",b"] {
            for line in lines(database, &networks_in(&text), "host").concat().lines() {
                assert_eq!(text.matches(line).count(), 1, "{line} in {text}");
            }
        }
        assert_eq!(text.lines().count(), 8);
    }
}
