//! A link: what the router knows about one backend's session.

use std::collections::HashSet;
use std::sync::Arc;

use pg_ha_router_api::backend::{BackendReport, EMPTY_STATE, Pins, REPORT, Setting};
use pg_ha_router_api::directive::digest;
use pg_ha_router_api::standalone::{SERVER_REPORT, ServerReport};

use super::copies::Copies;
use super::tags::Tags;
use crate::lexer::Syntax;
use crate::wire::{self, SqlError};

/// These describe a server. A client keeps the values that it got at its login.
const SERVER_PARAMETERS: [&[u8]; 2] = [b"in_hot_standby", b"server_version"];
/// A group's standbys have it on, which means nothing to a client of its primary, and the reverse.
const READ_ONLY: &[u8] = b"default_transaction_read_only";

/// The latest value of each setting that a server reports.
#[derive(Clone, Default)]
pub struct Parameters {
    values: Arc<Vec<Setting>>,
    /// Equal for equal values, in any order, without those that depend on the server.
    digest: u64,
    is_standby: bool,
    is_read_only: bool,
    pub(super) syntax: Syntax,
}

impl Parameters {
    fn get(&self, name: &[u8]) -> Option<&[u8]> {
        let found = self.values.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| &value[..])
    }

    /// The server's encoding and the client's.
    pub(super) fn encodings(&self) -> [Option<&[u8]>; 2] {
        [self.get(b"server_encoding"), self.get(b"client_encoding")]
    }

    fn set(&mut self, name: &[u8], value: &[u8]) {
        if name == b"in_hot_standby" {
            self.is_standby = value == b"on";
        } else if name == READ_ONLY {
            self.is_read_only = value == b"on";
        } else if !SERVER_PARAMETERS.contains(&name) {
            let of = |value: &[u8]| digest([name, b"=", value].into_iter().flatten());
            self.digest ^= self.get(name).map_or(0, of) ^ of(value);
        }
        let values = Arc::make_mut(&mut self.values);
        match values.iter_mut().find(|(known, _)| known == name) {
            Some((_, known)) => *known = value.to_vec(),
            None => values.push((name.to_vec(), value.to_vec())),
        }
        self.syntax = Syntax::new(
            self.get(b"standard_conforming_strings"),
            self.get(b"client_encoding"),
        );
    }

    /// Writes a ParameterStatus message for each.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        for (name, value) in self.values.iter() {
            wire::put_parameter(out, name, value);
        }
    }

    /// Tells a client that has heard of these values what differs in `actual`.
    pub(super) fn follow(&mut self, actual: &Parameters, out: &mut Vec<u8>) {
        let is_alike = self.is_standby == actual.is_standby;
        if self.digest == actual.digest && (!is_alike || self.is_read_only == actual.is_read_only) {
            return;
        }
        for (name, value) in actual.values.iter() {
            let is_servers = SERVER_PARAMETERS.contains(&&name[..]) || (name == READ_ONLY && !is_alike);
            if self.get(name) != Some(value) && !is_servers {
                wire::put_parameter(out, name, value);
                self.set(name, value);
            }
        }
        // Another version of PostgreSQL reports other settings.
        self.digest = actual.digest;
    }
}

/// A session's settings that the router acts on, as its backend reports them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Preferences {
    /// `ha.router_split_reads`.
    pub split_reads: bool,
    /// `ha.router_read_your_writes`.
    pub read_your_writes: bool,
    /// `idle_session_timeout`.
    pub idle_timeout_ms: u64,
    /// `ha.router_retry`.
    pub retry: bool,
}

/// What the router knows about one backend's session.
#[derive(Default)]
pub struct Link {
    /// The settings that the server reports.
    pub parameters: Parameters,
    /// Its process id.
    pub pid: u32,
    /// What ties a client to it.
    pub pins: Pins,
    /// It must not serve another client.
    pub is_tainted: bool,
    /// It runs split reads.
    pub is_guarded: bool,
    /// Its guard has refused a statement of the running request.
    pub(super) needs_primary: bool,
    /// The position of its latest report, until the caller takes it.
    pub position: u64,
    /// The error that has ended it.
    pub fatal: Option<SqlError>,
    /// An administrator has ended it, and not its whole server.
    pub is_terminated: bool,
    /// It has ended because another process of its server has crashed.
    pub(super) has_seen_crash: bool,
    /// It has ended at the block's `BEGIN`, and has run nothing behind that.
    pub(super) has_failed_begin: bool,
    /// For a standalone router: the latest report on its server, until the caller takes it.
    pub server_report: Option<Box<ServerReport>>,
    /// It has run nothing since its last ReadyForQuery, and exits.
    pub has_refused: bool,
    /// [`BackendReport::pool_limit`].
    pub pool_limit: u32,
    /// [`BackendReport::login`] as the backend started, and at the last check of a login.
    pub(super) first_login: u64,
    pub(super) last_login: u64,
    /// [`BackendReport::catalog`].
    pub(super) catalog: u64,
    pub(super) state: Arc<str>,
    /// The encoded list of the channels that it listens on.
    pub(super) channels: Arc<str>,
    pub(super) preferences: Preferences,
    pub(super) last_client: u64,
    /// The client whose sequence values it has, and their version. None if it has no values.
    pub(super) sequences: Option<(u64, u64)>,
    pub(super) copies: Copies,
    /// What tells the outcome of its requests.
    pub tags: Tags,
    /// It ignores a Sync that the client sent before the running COPY began.
    pub(super) has_ignored_sync: bool,
    /// The names that may exist as aliases.
    pub(super) aliases: HashSet<Box<[u8]>>,
    /// Counts the Sync messages. No batch before `settled_batch` can still fail.
    pub(super) batch: u64,
    pub(super) settled_batch: u64,
}

impl Link {
    /// Takes note of a ParameterStatus message. Gives the report if it is one.
    pub fn note_parameter<'a>(&mut self, body: &'a [u8]) -> Result<Option<BackendReport<'a>>, SqlError> {
        let invalid = || SqlError::protocol("invalid ParameterStatus message from the server");
        let (name, rest) = wire::string(body).ok_or_else(invalid)?;
        let (value, _) = wire::string(rest).ok_or_else(invalid)?;
        if name == SERVER_REPORT.as_bytes() {
            let report = ServerReport::decode(value).ok_or_else(invalid)?;
            if report.state.has_refused {
                self.has_refused = true;
                self.fatal = Some(SqlError::new("57P01", "the server begins no more transactions"));
            }
            self.server_report = Some(Box::new(report));
            return Ok(None);
        }
        if name != REPORT.as_bytes() {
            self.parameters.set(name, value);
            return Ok(None);
        }
        let report = BackendReport::decode(value).ok_or_else(invalid)?;
        (self.pins, self.catalog) = (report.pins, report.catalog);
        self.pool_limit = report.pool_limit;
        self.is_terminated |= report.is_terminated;
        self.needs_primary |= report.needs_primary;
        self.preferences = Preferences {
            split_reads: report.split_reads,
            read_your_writes: report.read_your_writes,
            idle_timeout_ms: report.idle_timeout_ms,
            retry: report.retry,
        };
        self.tags.note_report(&report);
        self.position = self.position.max(report.position);
        if report.login != 0 {
            self.last_login = report.login;
            if self.first_login == 0 {
                self.first_login = report.login;
            }
        }
        let initial = self.state.is_empty().then_some(EMPTY_STATE);
        if let Some(state) = report.state.or(initial).filter(|state| **state != *self.state) {
            self.state = state.into();
        }
        if let Some(channels) = report.channels {
            self.channels = channels.into();
        }
        if report.dropped_statements {
            self.copies.doubt_all();
        }
        Ok(Some(report))
    }

    /// Whether the server has reported that it is a standby.
    pub fn is_standby(&self) -> bool {
        self.parameters.is_standby
    }
}
