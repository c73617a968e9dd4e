//! COPY on a libpq connection, and results that are read one by one. Waits are interruptible, and have no deadline.

use std::ffi::{CStr, c_char, c_int};
use std::time::{Duration, Instant};

use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys;
use pq_sys::ExecStatusType::{PGRES_COPY_BOTH, PGRES_COPY_IN, PGRES_COPY_OUT, PGRES_TUPLES_OK};
use pq_sys::PGVerbosity::PQERRORS_DEFAULT;
use pq_sys::{
    PQconsumeInput, PQerrorMessage, PQflush, PQfreemem, PQgetCopyData, PQgetResult, PQisBusy, PQputCopyData,
    PQsendQuery, PQsetErrorVerbosity,
};

use super::{Connection, Error, QueryResult, Rows};
use crate::pg::encoding;
use crate::pg::error::code_of_sqlstate;

pub(in crate::pg) const NO_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 86_400);

/// An error of the server or the connection, in libpq's words.
pub(in crate::pg) struct Failure {
    pub(in crate::pg) code: Code,
    pub(in crate::pg) message: String,
}

/// The result of one statement.
pub(in crate::pg) enum Outcome {
    Done,
    Rows(Rows),
    /// CopyData messages follow.
    Copy,
}

pub(in crate::pg) enum Polled {
    Data(CopyData),
    Nothing,
    /// The statement's result follows.
    End,
}

/// The contents of a CopyData message.
pub(in crate::pg) struct CopyData(*mut c_char, usize);

impl CopyData {
    pub(in crate::pg) fn bytes(&self) -> &[u8] {
        // SAFETY: libpq has allocated so many bytes, which only `drop` frees.
        unsafe { std::slice::from_raw_parts(self.0.cast(), self.1) }
    }
}

impl Drop for CopyData {
    fn drop(&mut self) {
        // SAFETY: the buffer is from PQgetCopyData, and is freed once.
        unsafe { PQfreemem(self.0.cast()) }
    }
}

impl Connection {
    fn failure(&self, code: Code) -> Failure {
        // SAFETY: a live connection always has a message; it is copied at once.
        let text = unsafe { CStr::from_ptr(PQerrorMessage(self.raw.as_ptr())) };
        let message = encoding::decode_either(text.to_bytes().trim_ascii());
        Failure { code, message }
    }

    fn require(&self, has_worked: bool) -> Result<(), Failure> {
        if has_worked {
            Ok(())
        } else {
            Err(self.failure(Code::ERRCODE_CONNECTION_FAILURE))
        }
    }

    fn read_socket(&self) -> Result<(), Failure> {
        // SAFETY: a live connection.
        self.require(unsafe { PQconsumeInput(self.raw.as_ptr()) } != 0)
    }

    /// Sends statements, whose results [`Self::next_outcome`] returns.
    pub(in crate::pg) fn submit(&self, sql: &CStr) -> Result<(), Failure> {
        // SAFETY: a live connection, which copies the text, and refuses it while a query is under way.
        self.require(unsafe {
            PQsetErrorVerbosity(self.raw.as_ptr(), PQERRORS_DEFAULT);
            PQsendQuery(self.raw.as_ptr(), sql.as_ptr()) != 0
        })
    }

    /// None after the last one, and when the server has ended its side of a stream.
    pub(in crate::pg) fn next_outcome(&self) -> Result<Option<Outcome>, Failure> {
        // SAFETY: a live connection.
        while unsafe { PQisBusy(self.raw.as_ptr()) } != 0 {
            let waited = self.wait(
                pg_sys::WL_SOCKET_READABLE,
                Instant::now() + NO_TIMEOUT,
                NO_TIMEOUT,
            );
            self.require(waited.is_ok())?;
            self.read_socket()?;
        }
        // SAFETY: not busy, so that this does not block.
        let Some(result) = QueryResult::new(unsafe { PQgetResult(self.raw.as_ptr()) }) else {
            return Ok(None);
        };
        match (result.status(), result.outcome(String::new)) {
            (PGRES_COPY_IN, _) => Ok(None),
            (PGRES_COPY_OUT | PGRES_COPY_BOTH, _) => Ok(Some(Outcome::Copy)),
            (PGRES_TUPLES_OK, Ok(rows)) => Ok(Some(Outcome::Rows(rows))),
            (_, Ok(_)) => Ok(Some(Outcome::Done)),
            (_, Err(Error::Server(error))) => Err(self.failure(code_of_sqlstate(&error.sqlstate))),
            (_, Err(_)) => Err(self.failure(Code::ERRCODE_CONNECTION_FAILURE)),
        }
    }

    /// The next CopyData message, if it has arrived.
    pub(in crate::pg) fn poll_copy(&self) -> Result<Polled, Failure> {
        let mut buffer = std::ptr::null_mut();
        // SAFETY: a live connection; the call fails unless it is copying.
        let mut get = || unsafe { PQgetCopyData(self.raw.as_ptr(), &mut buffer, 1) };
        let mut length = get();
        if length == 0 {
            self.read_socket()?;
            length = get();
        }
        match length {
            1.. => Ok(Polled::Data(CopyData(buffer, length as usize))),
            0 => Ok(Polled::Nothing),
            _ => self.require(length == -1).map(|()| Polled::End),
        }
    }

    pub(in crate::pg) fn send_copy(&self, bytes: &[u8]) -> Result<(), Failure> {
        let raw = self.raw.as_ptr();
        // SAFETY: a live connection, which copies the bytes.
        self.require(unsafe {
            PQputCopyData(raw, bytes.as_ptr().cast(), bytes.len() as c_int) > 0 && PQflush(raw) == 0
        })
    }
}
