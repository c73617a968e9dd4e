//! Networks: the ranges of addresses that `pg_hba.conf` admits.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::fmt;

/// A range of addresses in CIDR notation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    prefix: u32,
}

impl Network {
    /// The network of this size that has `address`.
    pub fn around(address: IpAddr, prefix: u32) -> Option<Network> {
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

    pub fn only(address: IpAddr) -> Network {
        let prefix = if address.is_ipv4() { 32 } else { 128 };
        Network { address, prefix }
    }

    /// Reads `10.1.0.0/16` or a single address.
    pub fn parse(text: &str) -> Result<Network, String> {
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
        self.address.is_loopback()
    }

    pub fn contains(self, other: Network) -> bool {
        other.prefix >= self.prefix && Network::around(other.address, self.prefix) == Some(self)
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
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
            "10.0.0.0/8 trust",
        ] {
            assert!(Network::parse(bad).is_err(), "{bad}");
        }
    }
}
