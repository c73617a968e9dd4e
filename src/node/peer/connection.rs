//! A connection to another node, from a session: every wait has a deadline, no message holds a password.

use std::time::{Duration, Instant};

use pg_ha_model::conninfo::{self, Conninfo, ConninfoError};

use crate::guc;
use crate::pg::libpq::{self, Connection, InterruptMode, Rows, ServerError};
use crate::pg::pinned_settings;

/// The purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// SQL.
    Sql,
    /// Replication commands; SQL only without parameters.
    Replication,
}

/// A failed request to a peer. `peer` is its connection string without passwords.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(crate) enum PeerError {
    #[error("{0}")]
    Dsn(#[from] ConninfoError),
    #[error("the DSN is empty")]
    Empty,
    #[error("connection option \"{0}\" cannot be used here")]
    Option(String),
    #[error("could not connect to {peer}: {message}")]
    Connect {
        peer: String,
        /// The SQLSTATE with which the server rejected the connection; None if no server responded.
        sqlstate: Option<String>,
        message: String,
    },
    #[error("could not connect to {peer}: no response within {seconds} s")]
    ConnectTimeout { peer: String, seconds: f64 },
    #[error("no response from {peer} within {seconds} s")]
    Timeout { peer: String, seconds: f64 },
    #[error("lost the connection to {peer}: {message}")]
    Lost { peer: String, message: String },
    #[error("request to {peer} failed: {}", .error.message)]
    Server { peer: String, error: ServerError },
    #[error("interrupted while waiting for {peer}")]
    Interrupted { peer: String },
    #[error("could not send request to {peer}: {message}")]
    Local { peer: String, message: String },
}

/// An open connection to a peer.
pub(crate) struct Peer {
    connection: Connection,
    name: String,
    secrets: Vec<String>,
    timeout: Duration,
    /// The shortest time that a query has taken.
    round_trip: Duration,
}

/// Connection options that would change what the connection is.
const NOT_IN_A_DSN: [&str; 2] = ["replication", "client_encoding"];

/// Reads a DSN and refuses options that the extension sets itself.
pub(crate) fn parse_dsn(dsn: &str) -> Result<Conninfo, PeerError> {
    let conninfo = Conninfo::parse(dsn)?;
    if conninfo.iter().next().is_none() {
        return Err(PeerError::Empty);
    }
    match NOT_IN_A_DSN
        .iter()
        .find(|keyword| conninfo.get(keyword).is_some())
    {
        Some(keyword) => Err(PeerError::Option((*keyword).to_owned())),
        None => Ok(conninfo),
    }
}

impl Peer {
    /// Connects within `ha.connect_timeout`.
    pub(crate) fn connect(dsn: &str, purpose: Purpose, interrupts: InterruptMode) -> Result<Peer, PeerError> {
        Peer::connect_within(dsn, purpose, interrupts, guc::connect_timeout())
    }

    /// Connects within `timeout` (or the DSN's `connect_timeout`, if shorter). Later queries have the same timeout.
    pub(crate) fn connect_within(
        dsn: &str,
        purpose: Purpose,
        interrupts: InterruptMode,
        timeout: Duration,
    ) -> Result<Peer, PeerError> {
        let mut conninfo = parse_dsn(dsn)?;
        conninfo.set_default("application_name", "pg_ha")?;
        // A comparison waits for a scan without a deadline. These notice within a minute that the host is gone.
        for (keyword, value) in [
            ("keepalives_idle", "30"),
            ("keepalives_interval", "5"),
            ("keepalives_count", "6"),
        ] {
            conninfo.set_default(keyword, value)?;
        }
        pinned_settings::pin_connection(&mut conninfo)?;
        if purpose == Purpose::Replication {
            conninfo.set("replication", "database")?;
        }
        let name = format!("\"{}\"", conninfo::mask(dsn).trim());
        let secrets = conninfo
            .iter()
            .filter(|(keyword, value)| conninfo::is_secret(keyword) && value.len() > 2)
            .map(|(_, value)| value.to_owned())
            .collect::<Vec<_>>();
        let timeout = match conninfo
            .get("connect_timeout")
            .and_then(|seconds| seconds.parse().ok())
        {
            Some(seconds @ 1..) => timeout.min(Duration::from_secs(seconds)),
            _ => timeout,
        };
        let parameters: Vec<(&str, &str)> = conninfo.iter().collect();
        let connection = match Connection::open(&parameters, timeout, interrupts) {
            Ok(connection) => connection,
            Err(libpq::Error::Timeout(after)) => {
                return Err(PeerError::ConnectTimeout {
                    peer: name,
                    seconds: after.as_secs_f64(),
                });
            }
            Err(error) => return Err(describe(error, name, &secrets)),
        };
        let mut peer = Peer {
            connection,
            name,
            secrets,
            timeout,
            round_trip: Duration::MAX,
        };
        // No lock on the peer is waited for longer than this session waits for the answer. (Making a slot waits on
        // locks for as long as transactions run there; that wait has its own deadline.)
        let timeout_ms = match purpose {
            Purpose::Sql => timeout.as_millis(),
            Purpose::Replication => 0,
        };
        peer.simple(&format!(
            "{}; SET lock_timeout = {timeout_ms}; SET statement_timeout = {timeout_ms}",
            pinned_settings::session_sql()
        ))?;
        Ok(peer)
    }

    /// Sets the time that later queries may take.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) -> Result<(), PeerError> {
        let milliseconds = timeout.as_millis().min(i32::MAX as u128);
        self.simple(&format!("SET statement_timeout = {milliseconds}"))?;
        self.timeout = timeout;
        Ok(())
    }

    /// One statement with text parameters.
    pub(crate) fn query(&mut self, sql: &str, parameters: &[&str]) -> Result<Rows, PeerError> {
        let result = self.connection.query(sql, parameters, self.timeout);
        result.map_err(|error| describe(error, self.name.clone(), &self.secrets))
    }

    /// SQL without parameters, or a replication command.
    pub(crate) fn simple(&mut self, sql: &str) -> Result<Rows, PeerError> {
        self.simple_within(sql, self.timeout)
    }

    /// As [`Peer::simple`], with an explicit timeout.
    pub(crate) fn simple_within(&mut self, sql: &str, timeout: Duration) -> Result<Rows, PeerError> {
        let sent = Instant::now();
        let result = self.connection.simple(sql, timeout);
        self.round_trip = self.round_trip.min(sent.elapsed());
        result.map_err(|error| describe(error, self.name.clone(), &self.secrets))
    }

    /// Sends SQL without waiting for its result, which [`Peer::finish`] must read before the next query.
    pub(crate) fn send(&mut self, sql: &str) -> Result<(), PeerError> {
        let result = self.connection.send(sql);
        result.map_err(|error| describe(error, self.name.clone(), &self.secrets))
    }

    /// Reads the result of [`Peer::send`].
    pub(crate) fn finish(&mut self, timeout: Duration) -> Result<Rows, PeerError> {
        let result = self.connection.finish(timeout);
        result.map_err(|error| describe(error, self.name.clone(), &self.secrets))
    }

    /// Whether it runs this server's major version of PostgreSQL.
    pub(crate) fn has_same_major(&mut self) -> Result<bool, PeerError> {
        let sql = "SELECT 1 WHERE current_setting('server_version_num')::int / 10000 = $1::int / 10000";
        Ok(!self
            .query(sql, &[&crate::pg::server::version_number().to_string()])?
            .is_empty())
    }

    /// Whether round trips are worth saving.
    pub(crate) fn is_distant(&self) -> bool {
        self.round_trip >= libpq::DISTANT
    }

    pub(crate) fn socket(&self) -> Option<std::os::fd::BorrowedFd<'_>> {
        self.connection.socket()
    }

    /// The peer's connection string, quoted and without passwords.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }
}

fn describe(error: libpq::Error, peer: String, secrets: &[String]) -> PeerError {
    let redact = |text: String| {
        secrets
            .iter()
            .fold(text, |text, secret| text.replace(secret.as_str(), conninfo::MASK))
    };
    match error {
        libpq::Error::Connect { sqlstate, message } => PeerError::Connect {
            peer,
            sqlstate,
            message: redact(message),
        },
        libpq::Error::Timeout(after) => PeerError::Timeout {
            peer,
            seconds: after.as_secs_f64(),
        },
        libpq::Error::Lost(message) => PeerError::Lost {
            peer,
            message: redact(message),
        },
        libpq::Error::Server(error) => PeerError::Server {
            peer,
            error: ServerError {
                sqlstate: error.sqlstate,
                message: redact(error.message),
                detail: error.detail.map(redact),
                hint: error.hint.map(redact),
            },
        },
        libpq::Error::Interrupted => PeerError::Interrupted { peer },
        error @ (libpq::Error::NoFile | libpq::Error::ZeroByte) => PeerError::Local {
            peer,
            message: error.to_string(),
        },
    }
}
