//! A replication connection: it streams our output plugin's frames, and copies rows. The server's libpqwalreceiver would
//! allow only one COPY per round trip.

use std::collections::VecDeque;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use pg_ha_compression::Decompressor;
use pg_ha_model::conninfo::{Conninfo, ConninfoError};
use pg_ha_replication::subscription_options::Compression;
use pgrx::PgSqlErrorCode as Code;

use super::libpq::copy::{CopyData, Failure, NO_TIMEOUT, Outcome, Polled};
use super::libpq::{self, DISTANT, InterruptMode, Rows};
use super::tcp::{self, TcpState};
use super::wait_event_set::SocketWait;
use super::{encoding, pinned_settings};

/// The `tcp_user_timeout` of [`Connection::open_promptly`] until the login, in milliseconds. It allows two SYN packets, one
/// second apart. TCP would double that interval.
const CONNECT_TIMEOUT: &str = "2000";

/// A message of the replication protocol, as far as the receiver cares.
pub(crate) enum Received<'a> {
    /// Changes: where they stand in the provider's WAL, how far the provider's WAL went when they were sent.
    Data {
        start: u64,
        wal_end: u64,
        sent_at: i64,
        payload: &'a [u8],
    },
    /// A keepalive, which may request an immediate reply.
    Keepalive {
        wal_end: u64,
        sent_at: i64,
        reply_requested: bool,
    },
    /// Nothing has arrived; wait for the socket.
    Nothing,
    /// The provider ended the stream.
    End,
}

/// A connection error, with libpq's or the provider's message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StreamError {
    #[error("{0}")]
    Connect(String),
    /// The provider has refused the login.
    #[error("{0}")]
    Rejected(String),
    #[error("{message}")]
    Provider { sqlstate: i32, message: String },
    #[error("invalid replication protocol message of type {0:#04x} from the provider")]
    Protocol(u8),
    #[error("could not decompress data from the provider: {0}")]
    Compression(#[from] pg_ha_compression::Error),
}

impl From<Failure> for StreamError {
    fn from(Failure { code, message }: Failure) -> StreamError {
        StreamError::Provider {
            sqlstate: code as i32,
            message,
        }
    }
}

impl From<ConninfoError> for StreamError {
    fn from(error: ConninfoError) -> StreamError {
        StreamError::Connect(error.to_string())
    }
}

fn unexpected_result() -> StreamError {
    StreamError::Provider {
        sqlstate: Code::ERRCODE_PROTOCOL_VIOLATION as i32,
        message: "unexpected result from the provider".to_owned(),
    }
}

/// A replication connection; closed when it and its [`StatusSender`] are dropped.
pub(crate) struct Connection {
    /// Dropped before the raw connection, which closes the socket.
    waiting: Option<SocketWait>,
    raw: Rc<libpq::Connection>,
    is_copying: bool,
    /// None before the first CopyData message.
    input: Option<Input>,
    /// The COPY statements that are sent, and whose data is still to be read.
    requested: VecDeque<String>,
}

/// Where the current CopyData message is.
enum Input {
    Plain(CopyData),
    Compressed(Decompressor),
}

/// Sends status updates to the provider. Usable while a received payload is still borrowed.
pub(crate) struct StatusSender {
    raw: Rc<libpq::Connection>,
}

/// The connection string with the pinned settings, and with what makes the operating system notice that the other side
/// is gone, within about wal_receiver_timeout. A stream notices by itself; but while rows are copied the provider may be
/// silent for as long as it reads, and only its kernel distinguishes a provider that works from one that cannot be
/// reached. The string's own keepalive options and application name take precedence.
fn complete_conninfo(dsn: &str, application_name: &str) -> Result<Conninfo, ConninfoError> {
    let mut parameters = Conninfo::parse(dsn)?;
    pinned_settings::pin_connection(&mut parameters)?;
    parameters.set("replication", "database")?;
    parameters.set("fallback_application_name", application_name)?;
    if parameters.get("service").is_none() {
        // PGAPPNAME would override the fallback.
        parameters.set_default("application_name", application_name)?;
    }
    if let Some(limit) = super::wal_receiver_timeout() {
        let seconds = limit.as_secs();
        for (keyword, value) in [
            ("keepalives_idle", (seconds / 2).max(1)),
            ("keepalives_interval", (seconds / 6).max(1)),
            ("keepalives_count", 3),
            ("tcp_user_timeout", u64::try_from(limit.as_millis()).unwrap_or(0)),
        ] {
            parameters.set_default(keyword, &value.to_string())?;
        }
    }
    Ok(parameters)
}

impl Connection {
    /// Connects. Waits as long as the network does, interruptibly: only for workers that serve one provider.
    pub(crate) fn open(
        dsn: &str,
        application_name: &str,
        compression: Compression,
    ) -> Result<Connection, StreamError> {
        Connection::log_in(&complete_conninfo(dsn, application_name)?, compression)
    }

    /// Like [`Connection::open`], but gives up soon on a host that does not answer. The caller tries again.
    pub(crate) fn open_promptly(
        dsn: &str,
        application_name: &str,
        compression: Compression,
    ) -> Result<Connection, StreamError> {
        let mut conninfo = complete_conninfo(dsn, application_name)?;
        let later = conninfo
            .get("tcp_user_timeout")
            .and_then(|value| value.parse().ok());
        conninfo.set("tcp_user_timeout", CONNECT_TIMEOUT)?;
        let connection = Connection::log_in(&conninfo, compression)?;
        if let Some(socket) = connection.raw.socket() {
            tcp::set_user_timeout(socket, later.unwrap_or(0));
        }
        Ok(connection)
    }

    /// Connects for physical replication, as a walreceiver would with this `primary_conninfo`.
    pub(crate) fn open_physical(
        mut conninfo: Conninfo,
        application_name: &str,
    ) -> Result<Connection, StreamError> {
        conninfo.set("application_name", application_name)?;
        conninfo.set("replication", "true")?;
        // The server ignores it, but it selects the line of a password file.
        conninfo.set("dbname", "replication")?;
        Connection::connect(&conninfo)
    }

    fn connect(conninfo: &Conninfo) -> Result<Connection, StreamError> {
        let parameters: Vec<(&str, &str)> = conninfo.iter().collect();
        let raw = libpq::Connection::open(&parameters, NO_TIMEOUT, InterruptMode::Interruptible).map_err(
            |error| match &error {
                libpq::Error::Connect { sqlstate, .. } if libpq::is_rejection(sqlstate.as_deref()) => {
                    StreamError::Rejected(error.to_string())
                }
                _ => StreamError::Connect(error.to_string()),
            },
        )?;
        Ok(Connection {
            waiting: None,
            raw: Rc::new(raw),
            is_copying: false,
            input: None,
            requested: VecDeque::new(),
        })
    }

    fn log_in(conninfo: &Conninfo, compression: Compression) -> Result<Connection, StreamError> {
        let mut connection = Connection::connect(conninfo)?;
        let is_wanted = match compression {
            Compression::On => "true",
            Compression::Auto if connection.leaves_machine() => "setting <> 'off'",
            Compression::Auto | Compression::Off => "false",
        };
        connection.command(&format!(
            "{}; SELECT set_config(name, 'on', false) FROM pg_settings WHERE name = 'ha.stream_compression' AND {is_wanted}",
            pinned_settings::session_sql()
        ))?;
        Ok(connection)
    }

    /// Whether the provider is on another machine. A tunnel's address is local, but its round trips give it away.
    fn leaves_machine(&mut self) -> bool {
        let socket = self
            .raw
            .socket()
            .and_then(|socket| socket.try_clone_to_owned().ok());
        let ends = socket
            .map(std::net::TcpStream::from)
            .map(|tcp| (tcp.local_addr(), tcp.peer_addr()));
        matches!(ends, Some((Ok(here), Ok(there))) if here.ip() != there.ip() && !there.ip().is_loopback())
            || (0..2).all(|_| {
                let sent = Instant::now();
                self.command("").is_ok() && sent.elapsed() >= DISTANT
            })
    }

    /// Starts streaming from a slot with the output plugin's options.
    pub(crate) fn start(
        &mut self,
        slot: &str,
        from: u64,
        options: &[(String, String)],
    ) -> Result<(), StreamError> {
        let options: Vec<String> = options
            .iter()
            .map(|(name, value)| format!("\"{name}\" '{}'", value.replace('\'', "''")))
            .collect();
        let command = format!(
            "START_REPLICATION SLOT \"{slot}\" LOGICAL {:X}/{:X} ({})",
            from >> 32,
            from & 0xFFFF_FFFF,
            options.join(", ")
        );
        self.start_copy(&command)
    }

    /// Runs statements or a replication command. Returns the last rows as text, which must have so many `columns`.
    pub(crate) fn query(&mut self, command: &str, columns: usize) -> Result<Rows, StreamError> {
        self.submit(command)?;
        let rows = self.finish()?;
        rows.filter(|rows| rows.iter().all(|row| row.len() == columns))
            .ok_or_else(unexpected_result)
    }

    /// Runs statements for their effect.
    pub(crate) fn command(&mut self, command: &str) -> Result<(), StreamError> {
        self.submit(command)?;
        self.finish().map(drop)
    }

    /// Sends several `COPY … TO STDOUT` at once. If [`Self::start_copy`] gets them in this order, it needs no round trip.
    /// Any other request discards those that are left.
    pub(crate) fn request_copies(&mut self, commands: Vec<String>) -> Result<(), StreamError> {
        self.submit(&commands.join("; "))?;
        self.requested = commands.into();
        Ok(())
    }

    /// Starts `COPY … TO STDOUT`. [`Connection::next_copy_chunk`] then returns the data.
    pub(crate) fn start_copy(&mut self, command: &str) -> Result<(), StreamError> {
        if self.is_copying || self.requested.pop_front().is_none_or(|next| next != command) {
            self.submit(command)?;
        }
        self.is_copying = matches!(self.raw.next_outcome()?, Some(Outcome::Copy));
        self.is_copying.then_some(()).ok_or_else(unexpected_result)
    }

    fn submit(&mut self, command: &str) -> Result<(), StreamError> {
        let command = encoding::c_string(command)
            .map_err(|_| StreamError::Connect("command contains a zero byte".to_owned()))?;
        self.finish()?;
        Ok(self.raw.submit(&command)?)
    }

    /// Reads all outstanding results, and returns the last rows.
    fn finish(&mut self) -> Result<Option<Rows>, StreamError> {
        self.requested.clear();
        let mut last = None;
        loop {
            while self.next_copy_chunk()?.is_some() {}
            match self.raw.next_outcome()? {
                None => return Ok(last),
                Some(Outcome::Done) => {}
                Some(Outcome::Rows(rows)) => last = Some(rows),
                Some(Outcome::Copy) => self.is_copying = true,
            }
        }
    }

    /// Makes the next CopyData message the current one. False if it has not arrived, or the copy has ended.
    fn advance(&mut self) -> Result<bool, StreamError> {
        while self.is_copying {
            if let Some(Input::Compressed(reader)) = &mut self.input
                && reader.advance()?
            {
                return Ok(true);
            }
            match (self.raw.poll_copy()?, &mut self.input) {
                (Polled::Nothing, _) => break,
                (Polled::End, _) => {
                    self.is_copying = false;
                    self.raw.next_outcome()?;
                }
                (Polled::Data(packet), Some(Input::Compressed(reader))) => reader.push(packet.bytes())?,
                (Polled::Data(first), None) if pg_ha_compression::is_compressed(first.bytes()) => {
                    self.input = Some(Input::Compressed(Decompressor::new(first.bytes())?));
                }
                (Polled::Data(message), _) => {
                    self.input = Some(Input::Plain(message));
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn current(&self) -> &[u8] {
        match &self.input {
            None => &[],
            Some(Input::Plain(message)) => message.bytes(),
            Some(Input::Compressed(reader)) => reader.message(),
        }
    }

    /// The next piece of a copy, once it has arrived: its address and length, valid until the next call. None at the
    /// end.
    pub(crate) fn next_copy_chunk(&mut self) -> Result<Option<(*const u8, usize)>, StreamError> {
        while !self.advance()? {
            if !self.is_copying {
                return Ok(None);
            }
            self.wait(Duration::from_secs(10));
        }
        Ok(Some((self.current().as_ptr(), self.current().len())))
    }

    /// The next message, if one has arrived. Its payload is valid until the next call.
    pub(crate) fn receive(&mut self) -> Result<Received<'_>, StreamError> {
        match self.advance()? {
            true => parse(self.current()),
            false if self.is_copying => Ok(Received::Nothing),
            false => Ok(Received::End),
        }
    }

    /// Waits until something arrives, the latch is set or the time is over.
    pub(crate) fn wait(&mut self, timeout: Duration) {
        let Some(socket) = self.raw.socket().map(|socket| socket.as_raw_fd()) else {
            return super::latch::wait(timeout);
        };
        self.waiting.take_if(|waiting| waiting.socket != socket);
        self.waiting
            .get_or_insert_with(|| SocketWait::new(socket))
            .wait(timeout);
    }

    pub(crate) fn walsender_pid(&self) -> i32 {
        self.raw.backend_pid()
    }

    /// A handle for sending status updates.
    pub(crate) fn status_sender(&self) -> StatusSender {
        StatusSender {
            raw: Rc::clone(&self.raw),
        }
    }
}

impl StatusSender {
    pub(crate) fn tcp_state(&self) -> Option<TcpState> {
        tcp::state(self.raw.socket()?)
    }

    /// Sends a standby status update, optionally requesting a reply.
    pub(crate) fn send(
        &self,
        written: u64,
        flushed: u64,
        applied: u64,
        reply: bool,
    ) -> Result<(), StreamError> {
        let mut status = [0u8; 34];
        status[0] = b'r';
        status[1..9].copy_from_slice(&written.to_be_bytes());
        status[9..17].copy_from_slice(&flushed.to_be_bytes());
        status[17..25].copy_from_slice(&applied.to_be_bytes());
        status[25..33].copy_from_slice(&super::now().to_be_bytes());
        status[33] = u8::from(reply);
        Ok(self.raw.send_copy(&status)?)
    }
}

/// Splits a message of the streaming replication protocol.
fn parse(bytes: &[u8]) -> Result<Received<'_>, StreamError> {
    let number = |at: usize| {
        bytes
            .get(at..at + 8)
            .and_then(|part| part.try_into().ok())
            .map(u64::from_be_bytes)
    };
    match bytes.first().copied().unwrap_or(0) {
        b'w' => match (number(1), number(9), number(17)) {
            (Some(start), Some(wal_end), Some(sent_at)) => Ok(Received::Data {
                start,
                wal_end,
                sent_at: sent_at as i64,
                payload: &bytes[25..],
            }),
            _ => Err(StreamError::Protocol(b'w')),
        },
        b'k' => match (number(1), number(9), bytes.get(17)) {
            (Some(wal_end), Some(sent_at), Some(reply)) => Ok(Received::Keepalive {
                wal_end,
                sent_at: sent_at as i64,
                reply_requested: *reply != 0,
            }),
            _ => Err(StreamError::Protocol(b'k')),
        },
        other => Err(StreamError::Protocol(other)),
    }
}
