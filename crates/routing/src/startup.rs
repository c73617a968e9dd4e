//! The first packet of a connection: a startup message, a request for encryption, or a cancel request.

mod options;

use pg_ha_router_api::backend::Setting;

use crate::wire::{self, SqlError};

/// The server's own limit on a startup packet, which does not include the length word.
const MAX_PACKET: usize = 10_000 + 4;
/// The server cuts names of roles and databases to this length.
const MAX_NAME: usize = 63;
const CANCEL: u32 = 1234 << 16 | 5678;
const SSL: u32 = 1234 << 16 | 5679;
const GSS: u32 = 1234 << 16 | 5680;
const VERSION_3: u32 = 3 << 16;
/// The newest minor version of the protocol that the router speaks.
const NEWEST_MINOR: u32 = 2;

/// A connection's first packet.
#[derive(Debug, PartialEq, Eq)]
pub enum Packet {
    /// SSLRequest.
    Ssl,
    /// GSSENCRequest.
    Gss,
    /// CancelRequest, with the process id and the secret key.
    Cancel(u32, Vec<u8>),
    /// StartupMessage.
    Startup(Startup),
}

/// A startup message.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Startup {
    /// The role.
    pub user: Vec<u8>,
    /// The database.
    pub database: Vec<u8>,
    /// The settings, in the order in which the server would apply them.
    pub settings: Vec<Setting>,
    minor: u32,
    /// Protocol extensions, none of which the router knows.
    extensions: Vec<Vec<u8>>,
}

impl Startup {
    /// Writes NegotiateProtocolVersion if the client asked for more than the router speaks.
    pub fn negotiate(&self, out: &mut Vec<u8>) {
        if self.minor > NEWEST_MINOR || !self.extensions.is_empty() {
            let version = VERSION_3 | self.minor.min(NEWEST_MINOR);
            let names: Vec<u8> = self
                .extensions
                .iter()
                .flat_map(|name| [name, &b"\0"[..]].concat())
                .collect();
            let count = self.extensions.len() as u32;
            wire::put(out, b'v', &[&version.to_be_bytes(), &count.to_be_bytes(), &names]);
        }
    }

    /// The length of a secret cancel key in the client's version of the protocol.
    pub fn cancel_key_length(&self) -> usize {
        if self.minor >= 2 { 32 } else { 4 }
    }
}

/// Whether a connection begins with a TLS handshake, as under `sslnegotiation=direct`. No packet is that long.
pub fn is_tls(input: &[u8]) -> bool {
    input.first() == Some(&0x16)
}

/// Reads the first packet and its length, once it is complete.
pub fn parse(input: &[u8]) -> Result<Option<(Packet, usize)>, SqlError> {
    let Some((length, _)) = wire::number(input) else {
        return Ok(None);
    };
    let length = length as usize;
    if !(8..=MAX_PACKET).contains(&length) {
        return Err(SqlError::protocol("invalid length of startup packet"));
    }
    let Some((code, body)) = input.get(4..length).and_then(wire::number) else {
        return Ok(None);
    };
    let packet = match code {
        SSL => Packet::Ssl,
        GSS => Packet::Gss,
        CANCEL => match wire::number(body) {
            Some((pid, key)) if (1..=256).contains(&key.len()) => Packet::Cancel(pid, key.to_vec()),
            _ => return Err(SqlError::protocol("invalid length of cancel request packet")),
        },
        _ if code >> 16 == 3 => Packet::Startup(parse_startup(code & 0xffff, body)?),
        _ => {
            let (major, minor) = (code >> 16, code & 0xffff);
            let message =
                format!("unsupported frontend protocol {major}.{minor}: router supports 3.0 to 3.2");
            return Err(SqlError::new("0A000", message));
        }
    };
    Ok(Some((packet, length)))
}

/// The server takes each unambiguous prefix of a Boolean's name.
fn is_false(value: &[u8]) -> bool {
    let value = value.to_ascii_lowercase();
    !matches!(&*value, b"" | b"o")
        && ["false", "off", "no", "0"]
            .iter()
            .any(|name| name.as_bytes().starts_with(&value))
}

fn parse_startup(minor: u32, mut body: &[u8]) -> Result<Startup, SqlError> {
    let invalid = || SqlError::protocol("invalid startup packet layout: expected terminator as last byte");
    let mut startup = Startup {
        minor,
        ..Startup::default()
    };
    let mut options: &[u8] = b"";
    while body != b"\0" {
        let (name, rest) = wire::string(body)
            .filter(|(name, _)| !name.is_empty())
            .ok_or_else(invalid)?;
        let (value, rest) = wire::string(rest).ok_or_else(invalid)?;
        body = rest;
        let as_name = || value[..value.len().min(MAX_NAME)].to_vec();
        match name {
            b"user" => startup.user = as_name(),
            b"database" => startup.database = as_name(),
            b"options" => options = value,
            b"replication" if is_false(value) => {}
            b"replication" => {
                return Err(
                    SqlError::new("0A000", "the router does not accept replication connections")
                        .hint("Connect to the server's own port."),
                );
            }
            _ if name.starts_with(b"_pq_.") => startup.extensions.push(name.to_vec()),
            _ => startup.settings.push((name.to_vec(), value.to_vec())),
        }
    }
    if startup.user.is_empty() {
        return Err(SqlError::new(
            "28000",
            "no PostgreSQL user name specified in startup packet",
        ));
    }
    if startup.database.is_empty() {
        startup.database = startup.user.clone();
    }
    startup.settings.splice(..0, options::parse(options)?);
    Ok(startup)
}

fn packet(code: u32, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32 + 8).to_be_bytes(), &code.to_be_bytes(), body].concat()
}

/// A startup message of protocol 3.0.
pub fn startup_message(parameters: &[(&str, &[u8])]) -> Vec<u8> {
    let mut body = Vec::new();
    for (name, value) in parameters {
        body.extend([name.as_bytes(), b"\0", value, b"\0"].concat());
    }
    body.push(0);
    packet(VERSION_3, &body)
}

/// An SSLRequest.
pub fn ssl_request() -> Vec<u8> {
    packet(SSL, &[])
}

/// A CancelRequest.
pub fn cancel_request(pid: u32, key: &[u8]) -> Vec<u8> {
    packet(CANCEL, &[&pid.to_be_bytes(), key].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn startup(parameters: &[(&str, &[u8])]) -> Result<Startup, SqlError> {
        match parse(&startup_message(parameters))? {
            Some((Packet::Startup(startup), _)) => Ok(startup),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn options_come_before_parameters() {
        let options = br"-c a=1\ 2  -cb=\\ --work-mem=3";
        let startup = startup(&[("user", b"u"), ("a", b"4"), ("options", options)]).unwrap();
        let expected = [("a", "1 2"), ("b", "\\"), ("work_mem", "3"), ("a", "4")];
        assert_eq!(
            startup.settings,
            expected.map(|(name, value)| (name.into(), value.into()))
        );
        assert_eq!(startup.database, b"u");
    }

    #[test]
    fn refusals_have_the_servers_codes() {
        let code = |parameters: &[(&str, &[u8])]| startup(parameters).unwrap_err().code;
        assert_eq!(code(&[("database", b"d")]), "28000");
        assert_eq!(code(&[("user", b"u"), ("replication", b"database")]), "0A000");
        assert_eq!(code(&[("user", b"u"), ("options", b"-c")]), "42601");
        assert_eq!(parse(&10_005u32.to_be_bytes()).unwrap_err().code, "08P01");
    }

    #[test]
    fn a_newer_protocol_is_negotiated_down() {
        let mut out = Vec::new();
        let startup = parse_startup(9, b"user\0u\0_pq_.x\0on\0\0").unwrap();
        startup.negotiate(&mut out);
        assert_eq!(out, b"v\0\0\0\x13\0\x03\0\x02\0\0\0\x01_pq_.x\0");
        assert_eq!(startup.cancel_key_length(), 32);
    }
}
