//! ERROR, WARNING and LOG from safe code: one value that carries SQLSTATE, message, detail and hint.

use std::ffi::{CStr, CString, c_char, c_int};
use std::fmt;
use std::panic::AssertUnwindSafe;

use pg_ha_model::TooOld;
use pgrx::PgTryBuilder;
use pgrx::pg_sys::elog::PgLogLevel;
use pgrx::pg_sys::errcodes::PgSqlErrorCode;
use pgrx::pg_sys::panic::{CaughtError, ErrorReport};

use super::{encoding, message_encoding};

/// A message for the user. Build it with [`Report::new`] and return it as the error of a `Result`. The entry point
/// that PostgreSQL called raises it after all destructors have run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    code: PgSqlErrorCode,
    message: String,
    detail: Option<String>,
    hint: Option<String>,
}

/// The result of an operation that may fail with a user-facing error.
pub(crate) type SqlResult<T> = Result<T, Report>;

impl Report {
    pub(crate) fn new(code: PgSqlErrorCode, message: impl Into<String>) -> Report {
        Report {
            code,
            message: message.into(),
            detail: None,
            hint: None,
        }
    }

    /// The error for a null argument of an SQL function that needs a value.
    pub(crate) fn null_argument(argument: &str) -> Report {
        report!(
            ERRCODE_NULL_VALUE_NOT_ALLOWED,
            "argument \"{argument}\" must not be null"
        )
        .detail("The value given is null.")
        .hint("Pass a value, or omit the argument if it has a default.")
    }

    /// An I/O error, with its text as the message.
    pub(crate) fn io(error: std::io::Error) -> Report {
        report!(ERRCODE_IO_ERROR, error.to_string())
    }

    /// Replaces the SQLSTATE.
    pub(crate) fn with_code(mut self, code: PgSqlErrorCode) -> Report {
        self.code = code;
        self
    }

    pub(crate) fn with_message(mut self, message: String) -> Report {
        self.message = message;
        self
    }

    /// Sets the DETAIL.
    pub(crate) fn detail(mut self, detail: impl Into<String>) -> Report {
        self.detail = Some(detail.into());
        self
    }

    /// Sets the HINT.
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Report {
        self.hint = Some(hint.into());
        self
    }

    /// Puts what was attempted in front of the message: "`context`: message".
    pub(crate) fn prefixed(mut self, context: &str) -> Report {
        self.message = format!("{context}: {}", self.message);
        self
    }

    /// Appends sentences to the detail.
    pub(crate) fn more_detail(mut self, more: &str) -> Report {
        append(&mut self.detail, more);
        self
    }

    /// Appends sentences to the hint.
    pub(crate) fn more_hint(mut self, more: &str) -> Report {
        append(&mut self.hint, more);
        self
    }

    /// Rewrites message, detail and hint, in this order.
    pub(crate) fn map_text(self, mut map: impl FnMut(&str) -> String) -> Report {
        Report {
            code: self.code,
            message: map(&self.message),
            detail: self.detail.as_deref().map(&mut map),
            hint: self.hint.as_deref().map(&mut map),
        }
    }

    /// Logs a worker's error as "`context`: message [SQLSTATE code]". The default log format would hide the code.
    pub(crate) fn log_as(&self, context: &str) {
        let mut report = self.clone();
        report.message = format!(
            "{context}: {} [SQLSTATE {}]",
            self.message,
            sqlstate_text(self.code)
        );
        report.log();
    }

    pub(crate) fn code(&self) -> PgSqlErrorCode {
        self.code
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    pub(crate) fn detail_text(&self) -> Option<&str> {
        self.detail.as_deref()
    }

    pub(crate) fn hint_text(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    /// Ends the statement with an ERROR.
    pub(crate) fn raise(self) -> ! {
        self.report(PgLogLevel::ERROR);
        unreachable!("an ERROR never returns")
    }

    /// Emits a WARNING.
    pub(crate) fn warn(self) {
        self.report(PgLogLevel::WARNING);
    }

    /// Emits a NOTICE.
    pub(crate) fn notice(self) {
        self.report(PgLogLevel::NOTICE);
    }

    /// Writes to the server log.
    pub(crate) fn log(self) {
        self.report(PgLogLevel::LOG);
    }

    fn report(self, level: PgLogLevel) {
        if level != PgLogLevel::ERROR {
            emit(
                level,
                self.code,
                &self.message,
                self.detail.as_deref(),
                self.hint.as_deref(),
            );
            return;
        }
        message_encoding::install();
        let mut report = ErrorReport::new(self.code, self.message, message_encoding::OUR_FUNCTIONS);
        if let Some(detail) = self.detail {
            report = report.set_detail(detail);
        }
        if let Some(hint) = self.hint {
            report = report.set_hint(hint);
        }
        report.report(level);
    }
}

/// The whole report on one line, for `last_error` and `ha.events`.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let one_line = |text: &str| text.trim_end().replace('\n', " ");
        write!(
            f,
            "{} [SQLSTATE {}]",
            one_line(&self.message),
            sqlstate_text(self.code)
        )?;
        if let Some(detail) = &self.detail {
            write!(f, " DETAIL: {}", one_line(detail))?;
        }
        if let Some(hint) = &self.hint {
            write!(f, " HINT: {}", one_line(hint))?;
        }
        Ok(())
    }
}

impl From<TooOld> for Report {
    fn from(error: TooOld) -> Report {
        report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, error.to_string())
            .detail(TooOld::DETAIL)
            .hint(TooOld::hint())
    }
}

impl From<pgrx::spi::SpiError> for Report {
    fn from(error: pgrx::spi::SpiError) -> Report {
        super::spi::Error::from(error).into()
    }
}

fn append(text: &mut Option<String>, more: &str) {
    *text = Some(match text.take() {
        Some(text) => format!("{text} {more}"),
        None => more.to_owned(),
    });
}

/// The error that a recurring task logged last, so that it is logged once rather than at every attempt.
#[derive(Default)]
pub(crate) struct LastLogged(Option<Report>);

impl LastLogged {
    /// [`Report::log_as`], unless this error was the last one logged.
    pub(crate) fn log(&mut self, context: &str, error: Report) {
        if self.0.as_ref() != Some(&error) {
            error.log_as(context);
            self.0 = Some(error);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.0 = None;
    }
}

/// The five characters of an error code.
pub(crate) fn sqlstate_text(code: PgSqlErrorCode) -> String {
    // SAFETY: returns a static buffer with the five characters.
    unsafe {
        CStr::from_ptr(pgrx::pg_sys::unpack_sql_state(code as i32))
            .to_string_lossy()
            .into_owned()
    }
}

/// Emits a message below ERROR, in the database's encoding and under a guard. Emitting can raise an ERROR (a character that the
/// client's encoding lacks, a cancel request), which would skip destructors, and crash the server after a commit.
fn emit(level: PgLogLevel, code: PgSqlErrorCode, message: &str, detail: Option<&str>, hint: Option<&str>) {
    unsafe extern "C-unwind" {
        fn errstart(level: c_int, domain: *const c_char) -> bool;
        fn errcode(code: c_int) -> c_int;
        fn errmsg_internal(format: *const c_char, ...) -> c_int;
        fn errdetail_internal(format: *const c_char, ...) -> c_int;
        fn errhint(format: *const c_char, ...) -> c_int;
        fn errfinish(file: *const c_char, line: c_int, function: *const c_char);
    }
    let text = |text: &str| encoding::c_string(&text.replace('\0', "")).unwrap_or_default();
    let (message, detail, hint) = (text(message), detail.map(text), hint.map(text));
    let pointer = |text: &Option<CString>| text.as_ref().map_or(core::ptr::null(), |text| text.as_ptr());
    let (message, detail, hint) = (message.as_ptr(), pointer(&detail), pointer(&hint));
    let (level, code) = (level as c_int, code as c_int);
    // SAFETY: the texts live until the end of this function, and nothing within has to be dropped.
    unsafe {
        pgrx::pg_sys::ffi::pg_guard_ffi_boundary(|| {
            if !errstart(level, core::ptr::null()) {
                return;
            }
            errcode(code);
            errmsg_internal(c"%s".as_ptr(), message);
            if !detail.is_null() {
                errdetail_internal(c"%s".as_ptr(), detail);
            }
            if !hint.is_null() {
                errhint(c"%s".as_ptr(), hint);
            }
            errfinish(core::ptr::null(), 0, core::ptr::null());
        });
    }
}

/// The value, or an ERROR. For entry points only: call it with nothing left on the stack that must be dropped.
pub(crate) fn or_raise<T>(result: SqlResult<T>) -> T {
    match result {
        Ok(value) => value,
        Err(report) => report.raise(),
    }
}

/// Runs `work`; where it raises an ERROR of this code, the user gets `instead` of it.
pub(crate) fn replace_error<T>(code: PgSqlErrorCode, instead: &Report, work: impl FnOnce() -> T) -> T {
    let mut work = Some(work);
    PgTryBuilder::new(AssertUnwindSafe(|| match work.take() {
        Some(work) => work(),
        None => unreachable!("run once"),
    }))
    .catch_when(code, |_| instead.clone().raise())
    .execute()
}

/// Runs `work`; an error that it raises becomes a report, made from its code and message. The transaction must
/// still be aborted, so raise that report.
pub(crate) fn catch_as_report<T>(
    make_report: impl Fn(PgSqlErrorCode, String) -> Report,
    work: impl FnOnce() -> T,
) -> SqlResult<T> {
    let mut work = Some(work);
    let make_report = AssertUnwindSafe(make_report);
    PgTryBuilder::new(AssertUnwindSafe(|| match work.take() {
        Some(work) => Ok(work()),
        None => unreachable!("run once"),
    }))
    .catch_others(move |caught| match caught {
        CaughtError::PostgresError(error) | CaughtError::ErrorReport(error) => {
            let mut message = message_encoding::original(error.message());
            if let Some(first) = message.get(..1).map(str::to_uppercase) {
                message.replace_range(..1, &first);
            }
            Err(make_report(error.sql_error_code(), format!("{message}.")))
        }
        panic @ CaughtError::RustPanic { .. } => panic.rethrow(),
    })
    .execute()
}

/// PostgreSQL's error code for the five characters of a SQLSTATE that another server sent; an internal error if the
/// text is none.
pub(crate) fn code_of_sqlstate(sqlstate: &str) -> PgSqlErrorCode {
    let bytes = sqlstate.as_bytes();
    if bytes.len() != 5 || !bytes.iter().all(|b| b.is_ascii_digit() || b.is_ascii_uppercase()) {
        return PgSqlErrorCode::ERRCODE_INTERNAL_ERROR;
    }
    let packed = bytes.iter().enumerate().fold(0i32, |packed, (at, byte)| {
        packed | (i32::from((byte - b'0') & 0x3F) << (6 * at))
    });
    PgSqlErrorCode::from(packed)
}

/// A capital and a full stop, as details have.
pub(crate) fn sentence(text: &str) -> String {
    let mut characters = text.chars();
    let Some(first) = characters.next() else {
        return String::new();
    };
    let stop = if text.ends_with(['.', '?', '!']) { "" } else { "." };
    format!("{}{}{stop}", first.to_uppercase(), characters.as_str())
}

/// For lists in messages: `"a", "b"`.
pub(crate) fn quoted_list<'s>(names: impl IntoIterator<Item = &'s str>) -> String {
    names
        .into_iter()
        .map(|name| format!("\"{name}\""))
        .collect::<Vec<_>>()
        .join(", ")
}
