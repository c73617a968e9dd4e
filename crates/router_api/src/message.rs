//! The control protocol: one JSON value a line, over a Unix socket in the state directory.
//!
//! The agent keeps one connection, which it opens with [`ToRouter::Hello`]. Other processes connect for a single
//! query or report.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::login::{LoginQuestion, LoginVerdict};
use crate::statistics::{ClientRow, Statistics};
use crate::status::{Monitor, Sections, Status};
use crate::topology::Member;

/// The version of this protocol. `Hello` and `Log` must keep their form in all versions.
pub const PROTOCOL: u32 = 1;
/// The socket's name in the state directory.
pub const SOCKET_FILE: &str = "router.sock";
/// The longest message.
const MAX_BYTES: usize = 256 << 20;

/// A message from the extension.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub enum ToRouter {
    /// The agent introduces itself. A router that it does not match exits.
    Hello {
        /// The agent's [`PROTOCOL`].
        protocol: u32,
        /// The library's version.
        version: String,
        /// The postmaster's process id.
        postmaster: i32,
    },
    /// The settings.
    Config(Box<Config>),
    /// The status.
    Status(Box<Status>),
    /// New contents of some sections.
    Report(Sections),
    /// The answer to [`FromRouter::Refresh`]; empty if the monitor cannot run.
    Refreshed(Monitor, Sections),
    /// The answer to [`FromRouter::Login`] with this number.
    Verdict(u64, Box<LoginVerdict>),
    /// Router and HTTP are both off: exit.
    Stop,
    /// Asks for [`FromRouter::Statistics`].
    Statistics,
    /// Asks for [`FromRouter::Clients`].
    Clients,
    /// Asks for [`FromRouter::Ports`].
    Ports,
    /// Logs in to another group's member as each role that has clients in this database. Asks for
    /// [`FromRouter::LoginProblems`].
    TryLogins(Vec<u8>, Box<Member>),
    /// The server is about to stop: closes the clients' ports for good, and ends each client between two transactions.
    /// Asks for [`FromRouter::Clients`], those that are left.
    Close,
}

/// A message from the router.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FromRouter {
    /// A numbered question about a client.
    Login(u64, Box<LoginQuestion>),
    /// No transaction is open on the member that made this drain request.
    Drained(u64),
    /// Asks for a new report.
    Refresh(Monitor),
    /// A line for the server log.
    Log(String),
    /// The ports that are configured. The agent gets it after each change.
    Ports(Vec<PortStatus>),
    /// The statistics.
    Statistics(Box<Statistics>),
    /// The clients.
    Clients(Vec<ClientRow>),
    /// Why logins have failed.
    LoginProblems(Vec<String>),
}

/// What a port is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Service {
    /// Clients of the primary.
    ReadWrite,
    /// Clients of the standbys.
    Read,
    /// HTTP requests.
    Http,
}

impl Service {
    /// The setting that holds the port's number.
    pub fn setting(self) -> &'static str {
        match self {
            Service::ReadWrite => "ha.router_port",
            Service::Read => "ha.router_read_port",
            Service::Http => "ha.http_port",
        }
    }
}

/// One configured port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortStatus {
    /// What it is for.
    pub service: Service,
    /// Its number, if it is open on at least one address.
    pub open: Option<u16>,
    /// Why it does not work as configured.
    pub problem: Option<String>,
}

/// Why bytes are not a message.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// A line has another form. The parser's text is left out, because it can quote a secret.
    #[error("invalid control message")]
    Invalid,
    /// A line does not end.
    #[error("control message is too long")]
    TooLong,
}

/// A message as bytes.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    // Structures of texts and numbers always serialize.
    let mut bytes = serde_json::to_vec(message).unwrap_or_default();
    bytes.push(b'\n');
    bytes
}

/// Splits received bytes into messages.
#[derive(Default)]
pub struct Decoder {
    bytes: Vec<u8>,
    /// Where the next message begins.
    start: usize,
    /// No line ends between `start` and here.
    searched: usize,
}

impl Decoder {
    /// Adds received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.drain(..self.start);
        self.searched -= self.start;
        self.start = 0;
        self.bytes.extend_from_slice(bytes);
    }

    /// The next message, once it is complete.
    pub fn pop<T: DeserializeOwned>(&mut self) -> Result<Option<T>, DecodeError> {
        let Some(offset) = self.bytes[self.searched..].iter().position(|byte| *byte == b'\n') else {
            self.searched = self.bytes.len();
            return if self.searched - self.start > MAX_BYTES {
                Err(DecodeError::TooLong)
            } else {
                Ok(None)
            };
        };
        let line = self.start..self.searched + offset;
        (self.start, self.searched) = (line.end + 1, line.end + 1);
        let message = serde_json::from_slice(&self.bytes[line]).map_err(|_| DecodeError::Invalid)?;
        Ok(Some(message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_every_split() {
        let sent = [
            FromRouter::Log("two\nlines".to_owned()),
            FromRouter::Drained(u64::MAX),
        ];
        let bytes: Vec<u8> = sent.iter().flat_map(encode).collect();
        for size in 1..=bytes.len() {
            let (mut decoder, mut received) = (Decoder::default(), Vec::new());
            for chunk in bytes.chunks(size) {
                decoder.push(chunk);
                while let Some(message) = decoder.pop::<FromRouter>().unwrap() {
                    received.push(message);
                }
            }
            assert_eq!(received, sent);
        }
    }

    #[test]
    fn the_greeting_keeps_its_form() {
        let hello = ToRouter::Hello {
            protocol: 1,
            version: "9.1.0".to_owned(),
            postmaster: 7,
        };
        let expected = "{\"Hello\":{\"protocol\":1,\"version\":\"9.1.0\",\"postmaster\":7}}\n";
        assert_eq!(encode(&hello), expected.as_bytes());
    }

    #[test]
    fn an_invalid_line_is_an_error() {
        let mut decoder = Decoder::default();
        decoder.push(b"{\"Log\":\n");
        assert!(decoder.pop::<FromRouter>().is_err());
    }
}
