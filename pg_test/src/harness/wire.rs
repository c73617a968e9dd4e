//! A client of the wire protocol, for the message sequences that drivers hide. It logs in without a password.

use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::harness::wait::TIMEOUT;

pub(crate) const SYNC: &[u8] = b"S\0\0\0\x04";

pub(crate) fn message(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [&[tag][..], &(body.len() as u32 + 4).to_be_bytes(), &body].concat()
}

pub(crate) fn query(sql: &str) -> Vec<u8> {
    message(b'Q', &[sql.as_bytes(), b"\0"])
}

pub(crate) fn parse(name: &str, sql: &str) -> Vec<u8> {
    message(b'P', &[name.as_bytes(), b"\0", sql.as_bytes(), &[0; 3]])
}

/// Bind, with at most one parameter, which is binary or else text.
pub(crate) fn bind(name: &str, parameter: Option<(bool, &[u8])>, has_binary_results: bool) -> Vec<u8> {
    let parameters = parameter.map_or(vec![0; 4], |(is_binary, value)| {
        [
            &[0, 1, 0, is_binary.into(), 0, 1][..],
            &(value.len() as u32).to_be_bytes(),
            value,
        ]
        .concat()
    });
    message(
        b'B',
        &[
            b"\0",
            name.as_bytes(),
            b"\0",
            &parameters,
            &[0, 1, 0, has_binary_results.into()],
        ],
    )
}

/// Bind and Execute.
pub(crate) fn execute(name: &str) -> Vec<u8> {
    [
        message(b'B', &[b"\0", name.as_bytes(), &[0; 7]]),
        message(b'E', &[&[0; 5]]),
    ]
    .concat()
}

pub(crate) fn startup(minor: u16, parameters: &[(&str, &str)]) -> Vec<u8> {
    let text: String = parameters
        .iter()
        .map(|(name, value)| format!("{name}\0{value}\0"))
        .collect();
    message(0, &[&[0, 3], &minor.to_be_bytes(), text.as_bytes(), b"\0"])[1..].to_vec()
}

/// The messages up to ReadyForQuery, or up to the end of the connection.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Answer {
    /// Their tags, without notices.
    pub(crate) tags: String,
    /// The rows with `|` between columns, and each error as `ERROR code`.
    pub(crate) lines: Vec<String>,
    /// None if the connection has ended.
    pub(crate) status: Option<char>,
    /// The text of the last error, and of the last CommandComplete.
    pub(crate) message: String,
    pub(crate) completion: String,
}

pub(crate) struct Wire {
    stream: BufReader<TcpStream>,
    /// The body of BackendKeyData.
    pub(crate) key: Vec<u8>,
    pub(crate) notifications: Vec<String>,
}

impl Wire {
    pub(crate) fn open(port: u16) -> Result<Wire> {
        Wire::open_at(SocketAddr::from(([127, 0, 0, 1], port)), TIMEOUT)
    }

    fn open_at(address: SocketAddr, timeout: Duration) -> Result<Wire> {
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_nodelay(true)?;
        Ok(Wire {
            stream: BufReader::new(stream),
            key: Vec::new(),
            notifications: Vec::new(),
        })
    }

    pub(crate) fn connect(port: u16, user: &str, database: &str, more: &[(&str, &str)]) -> Result<Wire> {
        let mut wire = Wire::open(port)?;
        let answer = wire.ask(&[&startup(
            0,
            &[&[("user", user), ("database", database)], more].concat(),
        )])?;
        ensure!(answer.status == Some('I'), "login of {user} failed: {answer:?}");
        Ok(wire)
    }

    /// Connects to another host, and gives up on a login that takes longer than `timeout`.
    pub(crate) fn connect_to(
        address: SocketAddr,
        user: &str,
        database: &str,
        timeout: Duration,
    ) -> Result<Wire> {
        let mut wire = Wire::open_at(address, timeout)?;
        let answer = wire.ask(&[&startup(0, &[("user", user), ("database", database)])])?;
        ensure!(answer.status == Some('I'), "login of {user} failed: {answer:?}");
        wire.stream.get_ref().set_read_timeout(Some(TIMEOUT))?;
        Ok(wire)
    }

    pub(crate) fn send(&mut self, messages: &[&[u8]]) -> Result<()> {
        Ok(self.stream.get_mut().write_all(&messages.concat())?)
    }

    /// The next message; None at the end of the connection.
    pub(crate) fn receive(&mut self) -> Result<Option<(u8, Vec<u8>)>> {
        use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
        let mut header = [0; 5];
        match self.stream.read_exact(&mut header) {
            Err(error) if matches!(error.kind(), UnexpectedEof | ConnectionReset) => return Ok(None),
            result => result.context("waiting for the router")?,
        }
        let [tag, length @ ..] = header;
        let mut body = vec![0; u32::from_be_bytes(length) as usize - 4];
        self.stream.read_exact(&mut body)?;
        Ok(Some((tag, body)))
    }

    /// Waits for the next message, which must be a notification. Returns its payload.
    pub(crate) fn notification(&mut self) -> Result<String> {
        let (tag, body) = self.receive()?.context("the connection ended")?;
        ensure!(
            tag == b'A',
            "expected a notification, got {} {}",
            char::from(tag),
            body.escape_ascii()
        );
        let payload = body[4..].split(|byte| *byte == 0).nth(1).unwrap_or_default();
        Ok(String::from_utf8_lossy(payload).into_owned())
    }

    pub(crate) fn answer(&mut self) -> Result<Answer> {
        let mut answer = Answer::default();
        while let Some((tag, body)) = self.receive()? {
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let field = |kind| {
                body.split(|byte| *byte == 0)
                    .find_map(|field| field.strip_prefix(&[kind]))
                    .map(text)
            };
            match tag {
                b'N' => continue,
                b'A' => self
                    .notifications
                    .extend(body[4..].split(|byte| *byte == 0).nth(1).map(text)),
                b'K' => self.key = body,
                b'C' => answer.completion = text(body.strip_suffix(b"\0").unwrap_or_default()),
                b'E' => {
                    answer
                        .lines
                        .push(format!("ERROR {}", field(b'C').unwrap_or_default()));
                    answer.message = field(b'M').unwrap_or_default();
                }
                b'D' => {
                    let (mut rest, mut columns) = (&body[2..], Vec::new());
                    while let Some((length, more)) = rest.split_first_chunk() {
                        let value;
                        (value, rest) = more.split_at(i32::from_be_bytes(*length).max(0) as usize);
                        columns.push(text(value));
                    }
                    answer.lines.push(columns.join("|"));
                }
                b'Z' => answer.status = body.first().map(|status| char::from(*status)),
                _ => {}
            }
            answer.tags.push(char::from(tag));
            if tag == b'Z' {
                break;
            }
        }
        Ok(answer)
    }

    /// Whether the connection has ended with this answer. A router's 08007 has a ReadyForQuery before that.
    pub(crate) fn has_ended(&mut self, answer: &Answer) -> Result<bool> {
        let is_in_doubt = answer.lines.last().is_some_and(|line| line == "ERROR 08007");
        Ok(answer.status.is_some() == is_in_doubt && self.receive()?.is_none())
    }

    pub(crate) fn ask(&mut self, messages: &[&[u8]]) -> Result<Answer> {
        self.send(messages)?;
        self.answer()
    }

    /// The lines of the next answer must be these.
    pub(crate) fn expect(&mut self, wanted: &str) -> Result<Answer> {
        let answer = self.answer()?;
        ensure!(
            answer.lines.join("\n") == wanted,
            "expected {wanted:?}, got {:?} in {answer:?}",
            answer.message
        );
        Ok(answer)
    }

    /// A simple query must give these lines.
    pub(crate) fn check(&mut self, sql: &str, wanted: &str) -> Result<Answer> {
        self.send(&[&query(sql)])?;
        self.expect(wanted)
            .with_context(|| sql.chars().take(200).collect::<String>())
    }

    /// Messages and a Sync must give these tags and lines.
    pub(crate) fn check_batch(&mut self, messages: &[&[u8]], tags: &str, wanted: &str) -> Result<()> {
        self.send(&[&messages.concat(), SYNC])?;
        let seen = self
            .expect(wanted)
            .with_context(|| format!("the batch for {tags}"))?
            .tags;
        ensure!(seen == tags, "expected the messages {tags}, got {seen}");
        Ok(())
    }

    /// The lines of a simple query that must succeed.
    pub(crate) fn run(&mut self, sql: &str) -> Result<String> {
        let answer = self.ask(&[&query(sql)])?;
        ensure!(
            answer.status.is_some() && !answer.tags.contains('E'),
            "{sql}: {answer:?}"
        );
        Ok(answer.lines.join("\n"))
    }

    /// Begins a block that holds a backend. A router answers a bare `BEGIN` before it has taken one.
    pub(crate) fn take_backend(&mut self) -> Result<()> {
        self.run("BEGIN; SHOW port").map(drop)
    }
}

/// Sends a cancel request and waits until it has been handled.
pub(crate) fn cancel(port: u16, key: &[u8]) -> Result<()> {
    let answer = Wire::open(port)?.ask(&[&message(0, &[&80_877_102u32.to_be_bytes(), key])[1..]])?;
    ensure!(
        answer.tags.is_empty(),
        "a cancel request was answered: {answer:?}"
    );
    Ok(())
}
