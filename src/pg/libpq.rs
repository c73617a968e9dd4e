//! libpq's asynchronous interface: connect and query with a deadline, awake to the latch.
//!
//! libpq's own blocking calls would ignore cancel requests and, when a peer falls silent, block for as long as TCP
//! does. Here every wait is on latch and socket together and ends at the deadline. (Resolving a host name is libpq's
//! and may take as long as the system's resolver does; sessions accept that, workers pass `hostaddr`.)

pub(super) mod copy;
pub(crate) mod nonblocking;

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr::NonNull;
use std::time::{Duration, Instant};

use pg_ha_model::raw_text;
use pgrx::pg_sys;
use pq_sys::ConnStatusType::CONNECTION_BAD;
use pq_sys::ExecStatusType::{
    PGRES_COMMAND_OK, PGRES_COPY_BOTH, PGRES_COPY_IN, PGRES_COPY_OUT, PGRES_EMPTY_QUERY, PGRES_TUPLES_OK,
};
use pq_sys::PGVerbosity::PQERRORS_VERBOSE;
use pq_sys::PostgresPollingStatusType::{PGRES_POLLING_OK, PGRES_POLLING_READING, PGRES_POLLING_WRITING};
use pq_sys::{
    ExecStatusType, PGconn, PGresult, PQbackendPID, PQclear, PQconnectPoll, PQconnectStartParams,
    PQconsumeInput, PQerrorMessage, PQfinish, PQgetResult, PQgetisnull, PQgetlength, PQgetvalue, PQisBusy,
    PQnfields, PQntuples, PQresultErrorField, PQresultStatus, PQsendQuery, PQsendQueryParams,
    PQsetErrorVerbosity, PQsetNoticeProcessor, PQsocket, PQstatus,
};

use super::encoding;

/// A server is *distant* if a round trip to it takes at least so long.
pub(crate) const DISTANT: Duration = Duration::from_millis(15);

/// The time between two looks at a [`Watch`].
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait for a server that was known to be lost before. It may have returned just now.
pub(crate) const LOST_SERVER_WAIT: Duration = Duration::from_secs(1);

/// What another process knows of the server at the other end.
pub(crate) trait Watch {
    fn is_lost(&self) -> bool;
}

/// How a wait treats requests to cancel or terminate this session.
#[derive(Clone, Copy)]
pub(crate) enum InterruptMode {
    /// They end the statement as they should: an ERROR or FATAL unwinds from the wait.
    Interruptible,
    /// As `Interruptible`. The wait also times out when the server is known to be lost.
    Watched(&'static dyn Watch),
    /// The transaction is ending and nothing may be raised: the wait fails with [`Error::Interrupted`].
    Held,
}

impl InterruptMode {
    pub(crate) fn is_lost(self) -> bool {
        matches!(self, InterruptMode::Watched(watch) if watch.is_lost())
    }
}

/// An error that the remote server reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServerError {
    pub(crate) sqlstate: String,
    pub(crate) message: String,
    pub(crate) detail: Option<String>,
    pub(crate) hint: Option<String>,
}

/// Why there is no connection or no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// `sqlstate` is that of the server's rejection; None if no server responded.
    #[error("{message}")]
    Connect {
        sqlstate: Option<String>,
        message: String,
    },
    #[error("no response within {0:?}")]
    Timeout(Duration),
    #[error("connection lost: {0}")]
    Lost(String),
    #[error("{}", .0.message)]
    Server(ServerError),
    #[error("interrupted")]
    Interrupted,
    #[error("too many open files in this session")]
    NoFile,
    #[error("string contains a zero byte")]
    ZeroByte,
}

impl Error {
    /// The error that there is no connection, for a reason of our own.
    pub(crate) fn no_connection(message: impl Into<String>) -> Error {
        Error::Connect {
            sqlstate: None,
            message: message.into(),
        }
    }
}

/// Whether a server that refuses a connection with this SQLSTATE will go on doing so. One that starts or stops will not.
pub(crate) fn is_rejection(sqlstate: Option<&str>) -> bool {
    sqlstate.is_some_and(|sqlstate| sqlstate != "57P03")
}

/// The rows of an answer, every value as text.
pub(crate) type Rows = Vec<Vec<Option<String>>>;

pub(crate) trait FirstValue {
    /// The value of a query with one column and at most one row.
    fn value(self) -> Option<String>;
}

impl FirstValue for Rows {
    fn value(self) -> Option<String> {
        self.into_iter().flatten().next().flatten()
    }
}

/// An open connection; closed when dropped.
pub(crate) struct Connection {
    raw: NonNull<PGconn>,
    interrupts: InterruptMode,
}

impl Connection {
    /// Connects with these parameters, in at most `timeout`.
    pub(crate) fn open(
        parameters: &[(&str, &str)],
        timeout: Duration,
        interrupts: InterruptMode,
    ) -> Result<Connection, Error> {
        let owned = parameters
            .iter()
            .map(|(keyword, value)| Ok((parameter(keyword)?, parameter(value)?)))
            .collect::<Result<Vec<_>, Error>>()?;
        let mut keywords: Vec<*const c_char> = owned.iter().map(|(keyword, _)| keyword.as_ptr()).collect();
        let mut values: Vec<*const c_char> = owned.iter().map(|(_, value)| value.as_ptr()).collect();
        keywords.push(std::ptr::null());
        values.push(std::ptr::null());

        // SAFETY: counts this process's descriptors; given back in `drop` (or just below).
        if !unsafe { pg_sys::AcquireExternalFD() } {
            return Err(Error::NoFile);
        }
        // SAFETY: both arrays end with null and their strings outlive the call, which copies them.
        let raw = in_english(|| unsafe { PQconnectStartParams(keywords.as_ptr(), values.as_ptr(), 0) });
        let Some(raw) = NonNull::new(raw) else {
            // SAFETY: acquired above.
            unsafe { pg_sys::ReleaseExternalFD() };
            return Err(Error::no_connection("out of memory"));
        };
        // SAFETY: a live connection.
        unsafe { enable_verbose_errors(raw.as_ptr()) };
        let connection = Connection { raw, interrupts };
        connection.finish_opening(timeout)?;
        // SAFETY: an open connection; the processor is a static function that touches nothing.
        unsafe { PQsetNoticeProcessor(raw.as_ptr(), Some(ignore_notice), std::ptr::null_mut()) };
        Ok(connection)
    }

    /// Its socket, unless libpq has closed that after an error.
    pub(crate) fn socket(&self) -> Option<std::os::fd::BorrowedFd<'_>> {
        // SAFETY: a live connection, which closes its socket only in calls that borrow it mutably.
        unsafe {
            let socket = PQsocket(self.raw.as_ptr());
            (socket >= 0).then(|| std::os::fd::BorrowedFd::borrow_raw(socket))
        }
    }

    /// The process that serves it.
    pub(super) fn backend_pid(&self) -> i32 {
        // SAFETY: a live connection.
        unsafe { PQbackendPID(self.raw.as_ptr()) }
    }

    fn finish_opening(&self, timeout: Duration) -> Result<(), Error> {
        let deadline = Instant::now() + timeout;
        // SAFETY: `raw` is a live connection, as in every call below.
        if unsafe { PQstatus(self.raw.as_ptr()) } == CONNECTION_BAD {
            return Err(self.connect_error());
        }
        let mut direction = pg_sys::WL_SOCKET_WRITEABLE;
        loop {
            self.wait(direction, deadline, timeout)?;
            // SAFETY: the socket is ready, or polling again does no harm.
            direction = match in_english(|| unsafe { PQconnectPoll(self.raw.as_ptr()) }) {
                PGRES_POLLING_OK => return Ok(()),
                PGRES_POLLING_READING => pg_sys::WL_SOCKET_READABLE,
                PGRES_POLLING_WRITING => pg_sys::WL_SOCKET_WRITEABLE,
                _ => return Err(self.connect_error()),
            };
        }
    }

    /// Sends SQL, which may be several statements or a replication command; returns the last statement's rows.
    pub(crate) fn simple(&mut self, sql: &str, timeout: Duration) -> Result<Rows, Error> {
        let sql = c_string(sql)?;
        // SAFETY: a live connection without a query under way (each call below reads to the end).
        let sent = unsafe { PQsendQuery(self.raw.as_ptr(), sql.as_ptr()) };
        self.collect(sent, timeout)
    }

    /// Sends SQL without waiting for its result, which [`Self::finish`] must read before the next query.
    pub(crate) fn send(&mut self, sql: &str) -> Result<(), Error> {
        let sql = c_string(sql)?;
        // SAFETY: a live connection without a query under way.
        match unsafe { PQsendQuery(self.raw.as_ptr(), sql.as_ptr()) } {
            0 => Err(Error::Lost(self.message())),
            _ => Ok(()),
        }
    }

    /// Reads the result of [`Self::send`].
    pub(crate) fn finish(&mut self, timeout: Duration) -> Result<Rows, Error> {
        self.collect(1, timeout)
    }

    /// Runs one statement with text parameters.
    pub(crate) fn query(&mut self, sql: &str, parameters: &[&str], timeout: Duration) -> Result<Rows, Error> {
        let sql = c_string(sql)?;
        let owned = parameters
            .iter()
            .map(|value| c_string(value))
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
        self.collect(sent, timeout)
    }

    fn collect(&mut self, sent: c_int, timeout: Duration) -> Result<Rows, Error> {
        if sent == 0 {
            return Err(Error::Lost(self.message()));
        }
        let deadline = Instant::now() + timeout;
        let mut rows = Rows::new();
        let mut failure = None;
        loop {
            // SAFETY: a live connection.
            while unsafe { PQisBusy(self.raw.as_ptr()) } != 0 {
                self.wait(pg_sys::WL_SOCKET_READABLE, deadline, timeout)?;
                // SAFETY: as above.
                if unsafe { PQconsumeInput(self.raw.as_ptr()) } == 0 {
                    return Err(Error::Lost(self.message()));
                }
            }
            // SAFETY: not busy, so that this does not block.
            let Some(result) = QueryResult::new(unsafe { PQgetResult(self.raw.as_ptr()) }) else {
                break;
            };
            match result.status() {
                PGRES_TUPLES_OK => rows = result.rows(),
                PGRES_COMMAND_OK | PGRES_EMPTY_QUERY => {}
                PGRES_COPY_IN | PGRES_COPY_OUT | PGRES_COPY_BOTH => {
                    return Err(Error::Lost("unexpected COPY response from the server".to_owned()));
                }
                _ => failure = Some(result.error(|| self.message())),
            }
        }
        failure.map_or(Ok(rows), Err)
    }

    fn wait(&self, direction: u32, deadline: Instant, timeout: Duration) -> Result<(), Error> {
        let (started, was_lost) = (Instant::now(), self.interrupts.is_lost());
        loop {
            let mut left = deadline
                .checked_duration_since(Instant::now())
                .ok_or(Error::Timeout(timeout))?;
            if let InterruptMode::Watched(watch) = self.interrupts {
                if watch.is_lost() && (!was_lost || started.elapsed() >= LOST_SERVER_WAIT) {
                    return Err(Error::Timeout(Duration::from_millis(
                        started.elapsed().as_millis() as u64,
                    )));
                }
                left = left.min(WATCH_INTERVAL);
            }
            let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_EXIT_ON_PM_DEATH | direction;
            // SAFETY: MyLatch is this process's; the socket belongs to the live connection.
            let ready = unsafe {
                pg_sys::WaitLatchOrSocket(
                    pg_sys::MyLatch,
                    events as c_int,
                    PQsocket(self.raw.as_ptr()),
                    left.as_millis().min(60_000) as _,
                    pg_sys::PG_WAIT_EXTENSION,
                )
            } as u32;
            if ready & pg_sys::WL_LATCH_SET != 0 {
                // SAFETY: this process's latch.
                unsafe { pg_sys::ResetLatch(pg_sys::MyLatch) };
            }
            match self.interrupts {
                InterruptMode::Interruptible | InterruptMode::Watched(_) => {
                    super::server::check_for_interrupts()
                }
                InterruptMode::Held if super::server::interrupt_requested() => {
                    return Err(Error::Interrupted);
                }
                InterruptMode::Held => {}
            }
            if ready & direction != 0 {
                return Ok(());
            }
        }
    }

    fn message(&self) -> String {
        // SAFETY: a live connection.
        unsafe { message_of(self.raw.as_ptr()) }
    }

    fn connect_error(&self) -> Error {
        // SAFETY: a live connection.
        unsafe { connect_error_of(self.raw.as_ptr()) }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // SAFETY: `raw` came from PQconnectStartParams and is finished once, here; the descriptor was acquired in
        // `open`.
        unsafe {
            PQfinish(self.raw.as_ptr());
            pg_sys::ReleaseExternalFD();
        }
    }
}

/// Runs a step of a connection attempt in the C locale. Without a server's answer a failure has no SQLSTATE, and callers
/// can only tell it by libpq's own message, which `lc_messages` would translate. `step` must not raise an error.
fn in_english<T>(step: impl FnOnce() -> T) -> T {
    // SAFETY: the name is a C string, and without a base the result is a new locale, or null.
    let plain = unsafe { libc::newlocale(libc::LC_ALL_MASK, c"C".as_ptr(), std::ptr::null_mut()) };
    if plain.is_null() {
        return step();
    }
    // SAFETY: a valid locale, which only this thread uses.
    let previous = unsafe { libc::uselocale(plain) };
    let result = step();
    // SAFETY: the thread has its previous locale again before the new one is freed.
    unsafe {
        libc::uselocale(previous);
        libc::freelocale(plain);
    }
    result
}

/// Makes libpq include the SQLSTATE when a server rejects a connection. It is not available otherwise, and the message
/// may be in any language.
///
/// # Safety
/// A live connection.
pub(super) unsafe fn enable_verbose_errors(raw: *mut PGconn) {
    // SAFETY: the connection has not been freed.
    unsafe { PQsetErrorVerbosity(raw, PQERRORS_VERBOSE) };
}

/// libpq's last error message, on one line.
///
/// # Safety
/// A live connection.
pub(super) unsafe fn message_of(raw: *const PGconn) -> String {
    // SAFETY: the caller's promise; the text is copied at once.
    read_message(&encoding::decode_either(
        unsafe { CStr::from_ptr(PQerrorMessage(raw)) }.to_bytes(),
    ))
    .1
}

/// Why there is no connection.
///
/// # Safety
/// A live connection.
pub(super) unsafe fn connect_error_of(raw: *const PGconn) -> Error {
    // SAFETY: the caller's promise; the text is copied at once.
    let (sqlstate, message) = read_message(&encoding::decode_either(
        unsafe { CStr::from_ptr(PQerrorMessage(raw)) }.to_bytes(),
    ));
    Error::Connect { sqlstate, message }
}

/// Splits a [`PQERRORS_VERBOSE`] message into the SQLSTATE and the text without the source location.
fn read_message(text: &str) -> (Option<String>, String) {
    let mut sqlstate = None;
    let mut lines: Vec<String> = Vec::new();
    for line in text.lines() {
        let is_location = line.rsplit_once(".c:").is_some_and(|(_, number)| {
            !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
        });
        let words: Vec<&str> = line
            .split_whitespace()
            .filter(|word| match word.strip_suffix(':') {
                Some(code) if is_sqlstate(code) => {
                    sqlstate = Some(code.to_owned());
                    false
                }
                _ => true,
            })
            .collect();
        if !is_location && !words.is_empty() {
            lines.push(words.join(" "));
        }
    }
    (sqlstate, lines.join(". "))
}

fn is_sqlstate(word: &str) -> bool {
    word.len() == 5
        && word
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
        && word.bytes().any(|byte| byte.is_ascii_digit())
}

pub(super) struct QueryResult(NonNull<PGresult>);

impl QueryResult {
    pub(crate) fn new(raw: *mut PGresult) -> Option<QueryResult> {
        NonNull::new(raw).map(QueryResult)
    }

    /// The result's rows (possibly none), or its error.
    pub(crate) fn outcome(&self, connection_message: impl Fn() -> String) -> Result<Rows, Error> {
        match self.status() {
            PGRES_TUPLES_OK => Ok(self.rows()),
            PGRES_COMMAND_OK | PGRES_EMPTY_QUERY => Ok(Rows::new()),
            PGRES_COPY_IN | PGRES_COPY_OUT | PGRES_COPY_BOTH => {
                Err(Error::Lost("unexpected COPY response from the server".to_owned()))
            }
            _ => Err(self.error(connection_message)),
        }
    }

    /// The bytes of the first value, if the statement has returned one.
    pub(super) fn binary_value(&self) -> Option<Vec<u8>> {
        let raw = self.0.as_ptr();
        // SAFETY: a live result with a first row and column, whose value has that length and is copied at once.
        unsafe {
            (self.status() == PGRES_TUPLES_OK && PQntuples(raw) > 0 && PQnfields(raw) > 0).then(|| {
                let length = usize::try_from(PQgetlength(raw, 0, 0)).unwrap_or_default();
                std::slice::from_raw_parts(PQgetvalue(raw, 0, 0).cast::<u8>(), length).to_vec()
            })
        }
    }

    fn status(&self) -> ExecStatusType {
        // SAFETY: a live result, as in every call below.
        unsafe { PQresultStatus(self.0.as_ptr()) }
    }

    fn rows(&self) -> Rows {
        // SAFETY: a live result.
        let (rows, columns) = unsafe { (PQntuples(self.0.as_ptr()), PQnfields(self.0.as_ptr())) };
        (0..rows)
            .map(|row| (0..columns).map(|column| self.value(row, column)).collect())
            .collect()
    }

    fn value(&self, row: c_int, column: c_int) -> Option<String> {
        // SAFETY: row and column are within the result's bounds; the text is copied at once.
        unsafe {
            if PQgetisnull(self.0.as_ptr(), row, column) != 0 {
                return None;
            }
            text_at(PQgetvalue(self.0.as_ptr(), row, column))
        }
    }

    fn error(&self, connection_message: impl Fn() -> String) -> Error {
        // SAFETY: a live result; the texts are copied at once.
        let field = |code: u8| unsafe { text_at(PQresultErrorField(self.0.as_ptr(), c_int::from(code))) };
        match (field(b'C'), field(b'M')) {
            (Some(sqlstate), Some(message)) => Error::Server(ServerError {
                sqlstate,
                message,
                detail: field(b'D'),
                hint: field(b'H'),
            }),
            _ => Error::Lost(connection_message()),
        }
    }
}

impl Drop for QueryResult {
    fn drop(&mut self) {
        // SAFETY: cleared once, here.
        unsafe { PQclear(self.0.as_ptr()) }
    }
}

/// A connection parameter. The server converts nothing before a session has started, so it is the same from every process.
pub(super) fn parameter(text: &str) -> Result<CString, Error> {
    CString::new(raw_text::encode(text)).map_err(|_| Error::ZeroByte)
}

/// Text for a session, whose client encoding is our database's.
pub(super) fn c_string(text: &str) -> Result<CString, Error> {
    encoding::c_string(text).map_err(|_| Error::ZeroByte)
}

/// # Safety
/// `text` is null or zero-terminated and valid during the call.
unsafe fn text_at(text: *const c_char) -> Option<String> {
    if text.is_null() {
        return None;
    }
    // SAFETY: not null here, and a zero-terminated text that is copied at once.
    Some(encoding::decode(unsafe { CStr::from_ptr(text) }.to_bytes()))
}

pub(super) extern "C" fn ignore_notice(_arg: *mut c_void, _message: *const c_char) {}
