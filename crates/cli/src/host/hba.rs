//! The text of `pg_hba.conf` for a server that is being set up. Once it is a member, its controller keeps the marked lines.

pub(crate) mod include;
pub(crate) mod substitute;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use pg_ha_config::access::rules::{self, Cluster};
pub(crate) use pg_ha_config::access::{Network, Rule, file};
pub(crate) use pg_ha_model::access::LINK_ROLE;
use pg_ha_model::access::{MARK, RULES_BEGIN, RULES_END, founder_line};
use pg_ha_model::sql::quote_identifier;

use super::machine;
use crate::terminal::error::Result;

pub(crate) fn list(networks: &[Network]) -> String {
    Vec::from_iter(networks.iter().map(Network::to_string)).join(", ")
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

/// The networks of `wanted` that neither `present` nor an earlier one covers.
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

/// The file of a cluster's first server, which admits these networks to its database.
pub(crate) fn of_first_member(
    text: &str,
    database: &str,
    networks: &[Network],
    requires_tls: bool,
) -> String {
    let cluster = Cluster {
        databases: vec![database.to_owned()],
        has_link_role: true,
        ..Cluster::default()
    };
    let mut list = file::marked(text);
    rules::add_database(&mut list, database);
    cluster.admit_unknown(&mut list, networks);
    if requires_tls {
        rules::require_tls(&mut list, true);
    }
    file::with_rules(text, &list)
}

/// The file of a further server. It stays as it is if the administrator writes the cluster's files alone.
pub(crate) fn of_further_member(text: &str, rules: &[Rule]) -> String {
    if rules.is_empty() {
        return text.to_owned();
    }
    file::with_rules(text, rules)
}

/// A container's file with a mark on the lines by which its founder has admitted networks to all databases.
pub(crate) fn with_founders_lines_marked(text: &str) -> String {
    let mut result = String::new();
    let mut is_owners = false;
    for line in text.split_terminator('\n') {
        is_owners = line == RULES_BEGIN || is_owners && line != RULES_END;
        let rule = Rule::of_line(line).filter(|rule| ["host", "hostssl"].contains(&rule.kind.as_str()));
        result.push_str(line);
        if !is_owners && rule.is_some_and(|rule| founder_line(&rule.kind, &rule.address) == line) {
            result.extend(["  ", MARK]);
        }
        result.push('\n');
    }
    result
}

/// The file's text with a line for this host's user, who has no password on a new server yet.
pub(crate) fn with_own_user(text: &str) -> String {
    let own = format!(
        "local  all  {}  peer\n",
        quote_identifier(&machine::account().name)
    );
    if text.contains(&own) {
        text.to_owned()
    } else {
        own + text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_first_members_lines_surround_the_file_and_are_added_once() {
        let networks = ["127.0.0.0/8", "::1", "10.1.0.0/16"].map(|text| Network::parse(text).unwrap());
        let text = of_first_member("host all all 0.0.0.0/0 reject", "a b", &networks, true);
        assert_eq!(
            text,
            "hostssl  \"a b\",replication  ha_link  127.0.0.0/8  scram-sha-256  # pg_ha\n\
             hostssl  \"a b\",replication  ha_link  ::1/128  scram-sha-256  # pg_ha\n\
             hostssl  \"a b\",replication  ha_link  10.1.0.0/16  scram-sha-256  # pg_ha\n\
             host all all 0.0.0.0/0 reject\n\
             host  \"a b\",postgres  all  127.0.0.0/8  scram-sha-256  # pg_ha\n\
             host  \"a b\",postgres  all  ::1/128  scram-sha-256  # pg_ha\n\
             hostssl  \"a b\",postgres  all  10.1.0.0/16  scram-sha-256  # pg_ha\n"
        );
        assert_eq!(of_first_member(&text, "a b", &networks, true), text);
    }
}
