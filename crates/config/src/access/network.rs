//! Networks: the ranges of addresses that `pg_hba.conf` admits.

use core::net::IpAddr;
use std::fmt;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// A range of addresses in CIDR notation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network(IpNet);

impl Network {
    /// The network of this size that has `address`.
    pub fn around(address: IpAddr, prefix: u32) -> Option<Network> {
        let network = IpNet::new(address, prefix.try_into().ok()?).ok()?;
        Some(Network(network.trunc()))
    }

    pub fn only(address: IpAddr) -> Network {
        Network(address.into())
    }

    /// Reads `10.1.0.0/16` or a single address.
    pub fn parse(text: &str) -> Result<Network, String> {
        // ipnet's own parser would take an octet such as 010, which the server reads as octal.
        let network = match text.split_once('/') {
            Some((address, prefix)) => {
                let parts = address.parse().ok().zip(prefix.parse().ok());
                parts.and_then(|(address, prefix)| Network::around(address, prefix))
            }
            None => text.parse().ok().map(Network::only),
        };
        network.ok_or_else(|| "expected an IP address or a network such as 10.1.0.0/16".to_owned())
    }

    pub fn is_loopback(self) -> bool {
        // The bits beyond the prefix are zero, so a wider network has no such address.
        self.0.addr().is_loopback()
    }

    pub fn contains(self, other: Network) -> bool {
        self.0.contains(&other.0)
    }
}

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Network, String> {
        Network::parse(&text)
    }
}

impl From<Network> for String {
    fn from(network: Network) -> String {
        network.to_string()
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_normalized_and_checked() {
        let read = ["10.1.2.3/16", "10.1.2.3", "1.2.3.4/0", "fd00::1:2/112"]
            .map(|text| Network::parse(text).unwrap());
        assert_eq!(
            read.map(|network| network.to_string()),
            ["10.1.0.0/16", "10.1.2.3/32", "0.0.0.0/0", "fd00::1:0/112"]
        );
        for bad in [
            "",
            "samenet",
            "10.0.0.0/33",
            "10.0.0.0/",
            "::/129",
            "10.0.0.0/264",
            "010.0.0.0/8",
            "10.0.0.0/8 trust",
        ] {
            assert!(Network::parse(bad).is_err(), "{bad}");
        }
    }
}
