//! Networks: the ranges of addresses that `pg_hba.conf` admits.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::host::machine;
use crate::terminal::error::Result;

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

    pub(super) fn is_loopback(self) -> bool {
        self.address.is_loopback()
    }

    pub(super) fn contains(self, other: Network) -> bool {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_normalized_and_checked() {
        let read = ["10.1.2.3/16", "10.1.2.3", "1.2.3.4/0", "fd00::1:2/112"]
            .map(|text| Network::parse(text).unwrap());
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
}
