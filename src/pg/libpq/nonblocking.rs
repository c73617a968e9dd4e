//! A non-blocking libpq connection. Its owner waits on the socket, together with other sockets, and steps the
//! connection when it is ready.

use std::ffi::{CStr, c_char, c_int};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys;
use pq_sys::ConnStatusType::CONNECTION_BAD;
use pq_sys::PostgresPollingStatusType::{PGRES_POLLING_OK, PGRES_POLLING_READING, PGRES_POLLING_WRITING};
use pq_sys::{
    PGconn, PQconnectPoll, PQconnectStartParams, PQconsumeInput, PQfinish, PQflush, PQgetResult, PQisBusy,
    PQsendQueryParams, PQsendQueryPrepared, PQserverVersion, PQsetNoticeProcessor, PQsetnonblocking,
    PQsocket, PQstatus,
};

use super::{Error, Rows};
use crate::pg::{libpq, pinned_settings};

static SOCKET_GENERATION: AtomicU64 = AtomicU64::new(0);

/// Changes whenever a connection of this process may have opened a socket, perhaps under the number of a closed one.
pub(crate) fn socket_generation() -> u64 {
    SOCKET_GENERATION.load(Relaxed)
}

/// The socket event that a connection waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SocketInterest {
    Read,
    Write,
}

/// The result of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Go on waiting.
    Waiting,
    /// The connection is open and accepts a query.
    Connected,
    /// The query's result. The next query may be sent.
    Completed(Result<Rows, Error>),
    /// There is no connection (any more).
    Failed(Error),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Connecting,
    Idle,
    /// A query was sent; `flushing` while part of it is still buffered.
    QuerySent {
        flushing: bool,
    },
}

/// A connection that is being opened, idle, or waiting for a result. Closed when dropped.
pub(crate) struct NonblockingConnection {
    raw: NonNull<PGconn>,
    phase: Phase,
    wants: SocketInterest,
    query_result: Option<Result<Rows, Error>>,
    /// The running statement is the connection's own, which pins settings.
    pinning: bool,
    /// The statement of [`Self::send_call`] that the server still has as its unnamed prepared statement.
    prepared: Option<&'static CStr>,
    /// The value that the last call has returned.
    returned: Vec<u8>,
}

impl NonblockingConnection {
    /// Begins to connect. Host names would be resolved here, blocking: give `hostaddr`.
    pub(crate) fn start(parameters: &[(&str, &str)]) -> Result<NonblockingConnection, Error> {
        let owned = parameters
            .iter()
            .map(|(keyword, value)| Ok((libpq::parameter(keyword)?, libpq::parameter(value)?)))
            .collect::<Result<Vec<_>, Error>>()?;
        let mut keywords: Vec<*const c_char> = owned.iter().map(|(keyword, _)| keyword.as_ptr()).collect();
        let mut values: Vec<*const c_char> = owned.iter().map(|(_, value)| value.as_ptr()).collect();
        keywords.push(std::ptr::null());
        values.push(std::ptr::null());
        // SAFETY: counts this process's descriptors; given back in `drop` (or just below).
        if !unsafe { pg_sys::AcquireExternalFD() } {
            return Err(Error::NoFile);
        }
        SOCKET_GENERATION.fetch_add(1, Relaxed);
        // SAFETY: both arrays end with null and their strings outlive the call, which copies them.
        let raw = unsafe { PQconnectStartParams(keywords.as_ptr(), values.as_ptr(), 0) };
        let Some(raw) = NonNull::new(raw) else {
            // SAFETY: acquired above.
            unsafe { pg_sys::ReleaseExternalFD() };
            return Err(Error::no_connection("out of memory"));
        };
        let connection = NonblockingConnection {
            raw,
            phase: Phase::Connecting,
            wants: SocketInterest::Write,
            query_result: None,
            pinning: false,
            prepared: None,
            returned: Vec::new(),
        };
        // SAFETY: a live connection; the processor is a static function that touches nothing.
        unsafe {
            libpq::enable_verbose_errors(raw.as_ptr());
            PQsetNoticeProcessor(raw.as_ptr(), Some(libpq::ignore_notice), std::ptr::null_mut());
            if PQstatus(raw.as_ptr()) == CONNECTION_BAD {
                return Err(libpq::connect_error_of(raw.as_ptr()));
            }
        }
        Ok(connection)
    }

    /// The socket to wait on; it may be another one after a step.
    pub(crate) fn socket(&self) -> c_int {
        // SAFETY: a live connection.
        unsafe { PQsocket(self.raw.as_ptr()) }
    }

    pub(crate) fn wants(&self) -> SocketInterest {
        self.wants
    }

    /// Whether a query may be sent.
    pub(crate) fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    /// Sends one statement with text parameters. Only while idle.
    pub(crate) fn send_query(&mut self, sql: &str, parameters: &[&str]) -> Result<(), Error> {
        let sql = libpq::c_string(sql)?;
        let owned = parameters
            .iter()
            .map(|value| libpq::c_string(value))
            .collect::<Result<Vec<_>, Error>>()?;
        let values: Vec<*const c_char> = owned.iter().map(|value| value.as_ptr()).collect();
        // SAFETY: `values` has as many elements as is said; null arrays mean text format and inferred types; all of
        // it is copied by the call.
        let sent = unsafe {
            PQsendQueryParams(
                self.raw.as_ptr(),
                sql.as_ptr(),
                values.len() as c_int,
                std::ptr::null(),
                values.as_ptr(),
                std::ptr::null(),
                std::ptr::null(),
                0,
            )
        };
        self.prepared = None;
        self.begin_query(sent)
    }

    /// Sends a statement that takes one `bytea` and returns one, both in binary. Only while idle. The server parses and
    /// plans it once, however often it is repeated. The result has no rows: see [`Self::take_returned`].
    pub(crate) fn send_call(&mut self, sql: &'static CStr, argument: &[u8]) -> Result<(), Error> {
        const BINARY: c_int = 1;
        let (raw, value) = (self.raw.as_ptr(), argument.as_ptr().cast::<c_char>());
        let length = c_int::try_from(argument.len()).map_err(|error| Error::Lost(error.to_string()))?;
        // SAFETY: one value with its length and format; a null array means inferred types; all of it is copied by the call.
        let sent = unsafe {
            if self.prepared.replace(sql) == Some(sql) {
                PQsendQueryPrepared(raw, c"".as_ptr(), 1, &value, &length, &BINARY, BINARY)
            } else {
                PQsendQueryParams(
                    raw,
                    sql.as_ptr(),
                    1,
                    std::ptr::null(),
                    &value,
                    &length,
                    &BINARY,
                    BINARY,
                )
            }
        };
        self.returned.clear();
        self.begin_query(sent)
    }

    /// The value of a call that has completed. Empty for NULL.
    pub(crate) fn take_returned(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.returned)
    }

    fn begin_query(&mut self, sent: c_int) -> Result<(), Error> {
        if sent == 0 {
            return Err(Error::Lost(self.message()));
        }
        self.query_result = None;
        self.phase = Phase::QuerySent { flushing: true };
        self.flush()
    }

    /// Goes on; to be called when the socket is ready as wanted (or at any time).
    pub(crate) fn step(&mut self) -> Step {
        let stepped = match self.phase {
            Phase::Connecting => self.connect(),
            Phase::Idle => self.listen(),
            Phase::QuerySent { .. } => self.collect(),
        };
        stepped.unwrap_or_else(Step::Failed)
    }

    fn connect(&mut self) -> Result<Step, Error> {
        // libpq starts over with a new socket for another address, or without encryption.
        SOCKET_GENERATION.fetch_add(1, Relaxed);
        // SAFETY: a live connection; polling when nothing is ready does no harm.
        match unsafe { PQconnectPoll(self.raw.as_ptr()) } {
            PGRES_POLLING_OK => {
                // SAFETY: a live connection.
                if unsafe { PQsetnonblocking(self.raw.as_ptr(), 1) } != 0 {
                    return Err(Error::Lost(self.message()));
                }
                self.phase = Phase::Idle;
                self.wants = SocketInterest::Read;
                // SAFETY: a live connection.
                match pinned_settings::control_connection_sql(unsafe { PQserverVersion(self.raw.as_ptr()) }) {
                    None => Ok(Step::Connected),
                    Some(sql) => {
                        self.pinning = true;
                        self.send_query(sql, &[]).map(|()| Step::Waiting)
                    }
                }
            }
            PGRES_POLLING_READING => {
                self.wants = SocketInterest::Read;
                Ok(Step::Waiting)
            }
            PGRES_POLLING_WRITING => {
                self.wants = SocketInterest::Write;
                Ok(Step::Waiting)
            }
            // SAFETY: a live connection.
            _ => Err(unsafe { libpq::connect_error_of(self.raw.as_ptr()) }),
        }
    }

    /// Consumes input while idle: a notice, or the end of the connection.
    fn listen(&mut self) -> Result<Step, Error> {
        self.consume()?;
        // SAFETY: a live connection.
        if unsafe { PQstatus(self.raw.as_ptr()) } == CONNECTION_BAD {
            return Err(Error::Lost(self.message()));
        }
        Ok(Step::Waiting)
    }

    fn collect(&mut self) -> Result<Step, Error> {
        self.consume()?;
        self.flush()?;
        loop {
            // SAFETY: a live connection.
            if unsafe { PQisBusy(self.raw.as_ptr()) } != 0 {
                return Ok(Step::Waiting);
            }
            // SAFETY: not busy, so that this does not block.
            let result = libpq::QueryResult::new(unsafe { PQgetResult(self.raw.as_ptr()) });
            let Some(result) = result else {
                self.phase = Phase::Idle;
                self.wants = SocketInterest::Read;
                let query_result = self.query_result.take().unwrap_or_else(|| Ok(Rows::new()));
                if std::mem::take(&mut self.pinning) {
                    return query_result.map(|_| Step::Connected);
                }
                return Ok(Step::Completed(query_result));
            };
            let outcome = match self.prepared.and_then(|_| result.binary_value()) {
                Some(value) => {
                    self.returned = value;
                    Ok(Rows::new())
                }
                None => result.outcome(|| self.message()),
            };
            // The statement may not have been parsed.
            self.prepared.take_if(|_| outcome.is_err());
            // An error that follows rows is the result.
            if !matches!(self.query_result, Some(Err(_))) {
                self.query_result = Some(outcome);
            }
        }
    }

    fn consume(&self) -> Result<(), Error> {
        // SAFETY: a live connection.
        if unsafe { PQconsumeInput(self.raw.as_ptr()) } == 0 {
            return Err(Error::Lost(self.message()));
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Error> {
        // SAFETY: a live connection in non-blocking mode.
        let left = unsafe { PQflush(self.raw.as_ptr()) };
        if left < 0 {
            return Err(Error::Lost(self.message()));
        }
        self.phase = Phase::QuerySent { flushing: left > 0 };
        self.wants = if left > 0 {
            SocketInterest::Write
        } else {
            SocketInterest::Read
        };
        Ok(())
    }

    fn message(&self) -> String {
        // SAFETY: a live connection.
        unsafe { libpq::message_of(self.raw.as_ptr()) }
    }
}

impl Drop for NonblockingConnection {
    fn drop(&mut self) {
        // SAFETY: `raw` came from PQconnectStartParams and is finished once, here; the descriptor was acquired in
        // `start`.
        unsafe {
            PQfinish(self.raw.as_ptr());
            pg_sys::ReleaseExternalFD();
        }
    }
}
