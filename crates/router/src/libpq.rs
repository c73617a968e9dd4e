//! A minimal blocking client on libpq, so that members' connection strings mean here what they mean to the controller.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_int};
use std::io::Write;
use std::ptr::{NonNull, null};

use pg_ha_model::session::{self, SESSION};
use pq_sys::ConnStatusType::CONNECTION_OK;
use pq_sys::ExecStatusType::PGRES_TUPLES_OK;
use pq_sys::{
    PGconn, PQclear, PQconnectdbParams, PQerrorMessage, PQexecParams, PQfinish, PQgetvalue, PQntuples,
    PQresultStatus, PQstatus,
};

/// An open connection; closed when dropped.
pub(crate) struct Connection(NonNull<PGconn>);

impl Connection {
    pub(crate) fn open(dsn: &str) -> Result<Connection, String> {
        let dsn = CString::new(dsn).map_err(|_| "the connection string contains a zero byte")?;
        let options =
            session::options(SESSION) + " -c client_min_messages=error -c search_path=pg_catalog,pg_temp";
        let options = CString::new(options).unwrap_or_default();
        // Later entries override the connection string. The options lift settings of the role or database.
        let parameters = [
            (c"dbname", dsn.as_c_str()),
            (c"application_name", c"pg_ha router"),
            (c"client_encoding", c"UTF8"),
            (c"target_session_attrs", c"any"),
            (c"options", options.as_c_str()),
        ];
        let keywords: Vec<_> = parameters
            .iter()
            .map(|(keyword, _)| keyword.as_ptr())
            .chain([null()])
            .collect();
        let values: Vec<_> = parameters
            .iter()
            .map(|(_, value)| value.as_ptr())
            .chain([null()])
            .collect();
        // SAFETY: both arrays end with null, and their strings outlive the call.
        let raw = unsafe { PQconnectdbParams(keywords.as_ptr(), values.as_ptr(), 1) };
        let connection = Connection(NonNull::new(raw).ok_or("out of memory")?);
        // SAFETY: the connection object is valid until it is dropped.
        match unsafe { PQstatus(raw) } {
            CONNECTION_OK => Ok(connection),
            _ => Err(connection.error()),
        }
    }

    /// The first value of a query's result.
    pub(crate) fn value(&mut self, query: &CStr, parameter: Option<&CStr>) -> Result<String, String> {
        let (count, values) = (
            c_int::from(parameter.is_some()),
            [parameter.map_or(null(), CStr::as_ptr)],
        );
        // SAFETY: the connection is valid, `values` has `count` strings, and these functions accept a null result. The
        // value exists if there is a row, and is copied before the result is freed.
        let value = unsafe {
            let result = PQexecParams(
                self.0.as_ptr(),
                query.as_ptr(),
                count,
                null(),
                values.as_ptr(),
                null(),
                null(),
                0,
            );
            let has_row = PQresultStatus(result) == PGRES_TUPLES_OK && PQntuples(result) > 0;
            let value = NonNull::new(if has_row { PQgetvalue(result, 0, 0) } else { null() }.cast_mut())
                .map(|value| CStr::from_ptr(value.as_ptr()).to_string_lossy().into_owned());
            PQclear(result);
            value
        };
        value.ok_or_else(|| self.error())
    }

    /// The first line of the last error.
    fn error(&self) -> String {
        // SAFETY: libpq returns a zero-terminated text that lives until the next call; it is copied at once.
        let message = unsafe { CStr::from_ptr(PQerrorMessage(self.0.as_ptr())) }.to_string_lossy();
        message.lines().next().unwrap_or_default().to_owned()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // SAFETY: freed once.
        unsafe { PQfinish(self.0.as_ptr()) };
    }
}

/// Ends a process in which another thread may be inside libpq. The C library's exit handlers do not run: OpenSSL's would
/// free the locks that such a thread is about to take.
pub fn exit(status: u8) -> ! {
    _ = std::io::stdout().flush();
    // SAFETY: it has no preconditions.
    unsafe { nix::libc::_exit(status.into()) }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    const CHILD: &str = "PG_HA_TEST_EXIT";

    extern "C" fn crash() {
        std::process::abort();
    }

    #[test]
    fn an_exit_runs_no_handler_and_loses_no_output() {
        if std::env::var_os(CHILD).is_some() {
            // SAFETY: the handler has the right signature.
            unsafe { nix::libc::atexit(crash) };
            std::io::Write::write_all(&mut std::io::stdout(), b"no end of line").unwrap();
            super::exit(7);
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child
            .arg("an_exit_runs_no_handler")
            .env(CHILD, "")
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(7));
        assert!(output.stdout.ends_with(b"no end of line"));
    }
}
