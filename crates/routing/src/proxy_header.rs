//! The PROXY protocol, versions 1 and 2, by which a load balancer passes on its client's address.

use core::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use crate::wire::SqlError;

const TEXT: &[u8] = b"PROXY ";
const MAX_TEXT: usize = 107;
const BINARY: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const MAX_BINARY: usize = 4096;

/// Whether an address is in a network such as `10.0.0.0/8` or `::1`. None if the text is no network.
pub fn is_in_network(address: IpAddr, network: &str) -> Option<bool> {
    let network = match network.split_once('/') {
        Some((base, prefix)) => IpNet::new(base.parse().ok()?, prefix.parse().ok()?).ok()?,
        None => network.parse::<IpAddr>().ok()?.into(),
    };
    Some(network.contains(&address))
}

/// Reads the header once it is complete: the client's address, unless the balancer connects for itself, and the length.
pub fn parse(input: &[u8]) -> Result<Option<(Option<SocketAddr>, usize)>, SqlError> {
    let invalid = || {
        SqlError::protocol("invalid PROXY protocol header")
            .detail("Connections from \"ha.router_proxy_networks\" must begin with one.")
    };
    let begins = |signature: &[u8]| signature.iter().zip(input).all(|(a, b)| a == b);
    if begins(TEXT) {
        let head = &input[..input.len().min(MAX_TEXT)];
        return match head.windows(2).position(|pair| pair == b"\r\n") {
            Some(end) => Ok(Some((text_address(&head[..end]).ok_or_else(invalid)?, end + 2))),
            None if head.len() == MAX_TEXT => Err(invalid()),
            None => Ok(None),
        };
    }
    if !begins(BINARY) {
        return Err(invalid());
    }
    let Some(&[command, family, high, low]) = input.get(12..16) else {
        return Ok(None);
    };
    let length = 16 + usize::from(u16::from_be_bytes([high, low]));
    if length > MAX_BINARY {
        return Err(invalid());
    }
    let Some(body) = input.get(16..length) else {
        return Ok(None);
    };
    let address = match (command, family) {
        (0x20, _) => None,
        (0x21, 0x11) => Some(binary_address::<4>(body).ok_or_else(invalid)?),
        (0x21, 0x21) => Some(binary_address::<16>(body).ok_or_else(invalid)?),
        _ => return Err(invalid()),
    };
    Ok(Some((address, length)))
}

fn text_address(line: &[u8]) -> Option<Option<SocketAddr>> {
    match str::from_utf8(line).ok()?.split(' ').collect::<Vec<_>>()[..] {
        [_, "UNKNOWN", ..] => Some(None),
        [_, "TCP4" | "TCP6", source, _, port, _] => {
            Some(Some(SocketAddr::new(source.parse().ok()?, port.parse().ok()?)))
        }
        _ => None,
    }
}

fn binary_address<const N: usize>(body: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let port = u16::from_be_bytes(*body.get(2 * N..)?.first_chunk()?);
    Some(SocketAddr::new(IpAddr::from(*body.first_chunk::<N>()?), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_match_by_prefix_and_family() {
        let is_in = |network| is_in_network([10, 1, 2, 3].into(), network);
        assert_eq!(
            ["10.0.0.0/8", "10.1.2.3", "0.0.0.0/0"].map(is_in),
            [Some(true); 3]
        );
        assert_eq!(["10.1.2.4/30", "::/0"].map(is_in), [Some(false); 2]);
        assert_eq!(["10.0.0.0/33", "all", ""].map(is_in), [None; 3]);
    }

    #[test]
    fn both_versions_give_the_source() {
        let source = Some("192.0.2.1:7".parse().unwrap());
        let binary = [
            BINARY,
            &[0x21, 0x11, 0, 12, 192, 0, 2, 1, 10, 0, 0, 1, 0, 7, 0, 9],
        ]
        .concat();
        for header in [&b"PROXY TCP4 192.0.2.1 10.0.0.1 7 9\r\n"[..], &binary] {
            assert_eq!(
                parse(&[header, b"more"].concat()),
                Ok(Some((source, header.len())))
            );
            assert!((0..header.len()).all(|length| parse(&header[..length]) == Ok(None)));
        }
        assert!(parse(&crate::startup::ssl_request()).is_err());
    }
}
