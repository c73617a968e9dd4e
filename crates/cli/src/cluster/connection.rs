//! A connection through the system's libpq. Parameters and results are text.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::os::fd::BorrowedFd;
use std::ptr;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use data_encoding::HEXLOWER;
use pg_ha_model::Conninfo;
use pg_ha_model::conninfo::pasted::{self, Bare};
use pq_sys as pq;
use serde_json::Value;

use super::{binding, session_settings};
use crate::host::password;
use crate::terminal::error::{Cause, Context, Error, Result};
use crate::terminal::poll::Poll;
use crate::terminal::{interrupt, output};

/// A server that takes longer for statements that need no work counts as hung.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) const INVALID_PASSWORD: &str = "28P01";
/// The SQLSTATE with which a server refuses logins while it starts, stops or recovers.
pub(crate) const CANNOT_CONNECT_NOW: &str = "57P03";

/// PgBouncer's message for the parameter `options`. It has no SQLSTATE of its own, and no translations.
const POOLER_REFUSES_OPTIONS: &str = "unsupported startup parameter";

/// A statement's parameter: text or NULL.
pub(crate) trait Parameter {
    fn text(&self) -> Option<&str>;
}

impl Parameter for &str {
    fn text(&self) -> Option<&str> {
        Some(self)
    }
}

impl Parameter for String {
    fn text(&self) -> Option<&str> {
        Some(self)
    }
}

impl<T: Parameter> Parameter for Option<T> {
    fn text(&self) -> Option<&str> {
        self.as_ref()?.text()
    }
}

#[derive(Default)]
pub(crate) struct Rows {
    columns: Vec<String>,
    values: Vec<Vec<Option<String>>>,
}

#[derive(Clone, Copy)]
pub(crate) struct Row<'a> {
    columns: &'a [String],
    values: &'a [Option<String>],
}

impl Rows {
    pub(crate) fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        self.values.iter().map(|values| Row {
            columns: &self.columns,
            values,
        })
    }
}

impl<'a> Row<'a> {
    /// The value; `None` for NULL.
    ///
    /// # Panics
    /// If the query has no such column, which is a mistake in the command. Select one that an outdated catalog lacks as
    /// `to_jsonb(row) ->> 'name'`.
    #[track_caller]
    pub(crate) fn get(self, column: &str) -> Option<&'a str> {
        let index = self.columns.iter().position(|name| name == column);
        assert!(index.is_some(), "no column \"{column}\" among {:?}", self.columns);
        self.values.get(index?)?.as_deref()
    }

    /// Like [`Row::get`], with NULL as the empty string.
    #[track_caller]
    pub(crate) fn text(self, column: &str) -> &'a str {
        self.get(column).unwrap_or_default()
    }
}

pub(crate) struct Connection {
    /// Not null, and valid until the drop.
    raw: *mut pq::PGconn,
    parameters: Conninfo,
    /// The options with which it has required channel binding, although `parameters` do not.
    binding: Vec<(&'static str, &'static str)>,
    /// The settings of its role and database that it has overridden, as libpq's `options`.
    overrides: String,
}

// SAFETY: libpq allows any thread to use a connection, as long as no two do at once. The type is not `Sync`.
unsafe impl Send for Connection {}

impl Connection {
    /// Connects. libpq completes the parameters from the environment, the service file and the password file.
    pub(crate) fn open(parameters: &Conninfo) -> Result<Connection> {
        let connection = match Connection::log_in(parameters, &session_settings::at_login(true)) {
            Err(error) if error.message.contains(POOLER_REFUSES_OPTIONS) => {
                Connection::log_in(parameters, "")
            }
            // PostgreSQL 13, as the source of an import.
            Err(error) if error.to_string().contains("idle_session_timeout") => {
                Connection::log_in(parameters, &session_settings::at_login(false))
            }
            other => other,
        };
        connection?.with_own_settings()
    }

    /// Connects to a server whose warnings are of no interest, those of the login included.
    pub(crate) fn open_quietly(parameters: &Conninfo) -> Result<Connection> {
        let options = session_settings::at_login(true) + " -c client_min_messages=error";
        let connection = Connection::log_in(parameters, &options)?.with_own_settings()?;
        connection.execute("SET client_min_messages = error", &[])?;
        Ok(connection)
    }

    fn with_own_settings(mut self) -> Result<Connection> {
        self.overrides = self.within(ANSWER_TIMEOUT, || {
            if self.major() >= 17 {
                self.execute("SET transaction_timeout = 0", &[])?;
            }
            for statement in session_settings::FIXED {
                self.execute(statement, &[])?;
            }
            let changed = self.query(session_settings::OVERRIDE_ATTACHED, &[])?;
            let option = |row: Row<'_>| pg_ha_model::session::option(row.text("name"), row.text("value"));
            Ok(changed.iter().map(option).collect())
        })?;
        Ok(self)
    }

    /// Fails unless the server accepts a physical replication connection, as a standby makes it.
    pub(crate) fn try_replication(link: &Conninfo) -> Result<()> {
        let link = with(link, binding::waiver_of(link).as_slice())?;
        Connection::log_in(&with(&link, &[("replication", "true")])?, "").map(drop)
    }

    /// Fails unless the server accepts a logical replication connection with the same login.
    pub(crate) fn try_logical_replication(&self) -> Result<()> {
        self.again_for_logical_replication().map(drop)
    }

    /// Such a connection. It takes only [`Connection::command`].
    pub(crate) fn again_for_logical_replication(&self) -> Result<Connection> {
        Connection::log_in(&self.parameters_with(&[("replication", "database")])?, "")
    }

    /// Runs a command of the replication protocol.
    pub(crate) fn command(&self, text: &str) -> Result<Rows> {
        let text = c_string(text)?;
        // SAFETY: the connection is valid, and the argument is a C string. The result is ours.
        unsafe { self.take(pq::PQexec(self.raw, text.as_ptr())) }
    }

    /// The server's major version.
    pub(crate) fn major(&self) -> u32 {
        // SAFETY: the connection is valid.
        unsafe { pq::PQserverVersion(self.raw) }.cast_unsigned() / 10_000
    }

    /// Whether the server refuses a login with this SQLSTATE. The error of [`Connection::open`] has none, so this makes an
    /// attempt of its own.
    pub(crate) fn is_refused_with(parameters: &Conninfo, sqlstate: &str) -> bool {
        let Ok(connection) = Connection::begin(parameters, "", pq::PQconnectStart) else {
            return false;
        };
        // The error has the SQLSTATE only if the verbosity is set before the server answers. Unlike `PQconnectPoll`,
        // `PQreset` obeys `connect_timeout`.
        // SAFETY: the connection is valid.
        unsafe {
            pq::PQsetErrorVerbosity(connection.raw, pq::PGVerbosity::PQERRORS_SQLSTATE);
            pq::PQreset(connection.raw);
        }
        !connection.is_open() && connection.last_error().contains(sqlstate)
    }

    fn log_in(parameters: &Conninfo, options: &str) -> Result<Connection> {
        let connection = Connection::begin(parameters, options, pq::PQconnectdb)?;
        if !connection.is_open() {
            return Err(connection.connect_error());
        }
        // SAFETY: the connection is valid, and the receiver ignores its argument.
        unsafe { pq::PQsetNoticeReceiver(connection.raw, Some(print_notice), ptr::null_mut()) };
        Ok(connection)
    }

    /// The connection that one of libpq's functions makes, in whatever state.
    fn begin(
        parameters: &Conninfo,
        options: &str,
        connect: unsafe extern "C" fn(*const c_char) -> *mut pq::PGconn,
    ) -> Result<Connection> {
        let mut parameters = with(parameters, &[("client_encoding", "UTF8")])?;
        let mut defaults = vec![
            ("fallback_application_name", "pg_ha command".to_owned()),
            // A server that vanishes must not leave the operator waiting.
            ("keepalives_idle", "5".to_owned()),
            ("keepalives_interval", "5".to_owned()),
            ("tcp_user_timeout", "20000".to_owned()),
        ];
        if std::env::var_os("PGCONNECT_TIMEOUT").is_none() {
            defaults.push(("connect_timeout", "10".to_owned()));
        }
        defaults.extend(password::file_unknown_to_libpq().map(|file| ("passfile", file)));
        for (keyword, value) in defaults {
            parameters.set_default(keyword, &value).context(invalid)?;
        }
        let binding = binding::options(&effective(&parameters)?);
        let text = c_string(&with_options(&with(&parameters, &binding)?, options)?.to_conninfo())?;
        // SAFETY: the callers pass libpq's functions, which take a C string.
        let raw = unsafe { connect(text.as_ptr()) };
        if raw.is_null() {
            return Err(Error::new("out of memory"));
        }
        Ok(Connection {
            raw,
            parameters,
            binding,
            overrides: String::new(),
        })
    }

    /// A new connection to the same server, as the same role.
    pub(crate) fn in_database(&self, name: &str) -> Result<Connection> {
        self.again_with(&[("dbname", name)])
    }

    /// A new connection to the same server, with these parameters changed.
    pub(crate) fn again_with(&self, changes: &[(&str, &str)]) -> Result<Connection> {
        Connection::open(&self.parameters_with(changes)?)
    }

    /// The same, but the login sets no timeout, so that `pg_settings.reset_val` has what other clients get.
    pub(crate) fn again_as_any_client(&self, changes: &[(&str, &str)]) -> Result<Connection> {
        let options = "-c local_preload_libraries= -c client_min_messages=error";
        Connection::log_in(&self.parameters_with(changes)?, options)?.with_own_settings()
    }

    /// The parameters of [`Connection::again_with`], with which another thread can connect.
    pub(crate) fn parameters_with(&self, changes: &[(&str, &str)]) -> Result<Conninfo> {
        let mut parameters = self.parameters.clone();
        // The parameters may name several servers, and the password file one database.
        if parameters.hosts().len() > 1 {
            let address = with(
                &Conninfo::default(),
                &[("host", &self.host()), ("port", &self.port())],
            )?;
            parameters = parameters.with_address_of(&address);
        }
        if let Some(password) = self.password() {
            parameters.set_default("password", &password).context(invalid)?;
        }
        with(&parameters, changes)
    }

    /// Lets a client program connect in the same way. No secret goes on its command line.
    pub(crate) fn pass_to(&self, program: &mut std::process::Command) -> Result<()> {
        let mut parameters = with(
            &self.parameters,
            &[("user", &self.user()), ("dbname", &self.database())],
        )?;
        parameters = with(&parameters, &self.binding)?;
        // The program does not inherit the variables from which libpq may have taken the address.
        parameters.set_default("host", &self.host()).context(invalid)?;
        if std::env::var_os("PGPORT").is_some() {
            parameters.set_default("port", &self.port()).context(invalid)?;
        }
        for (keyword, _) in self
            .parameters
            .iter()
            .filter(|(keyword, _)| pg_ha_model::conninfo::is_secret(keyword))
        {
            parameters.remove(keyword);
        }
        let parameters = with_options(
            &parameters,
            &(session_settings::at_login(self.major() >= 14) + &self.overrides),
        )?;
        program.envs(self.password().map(|password| ("PGPASSWORD", password)));
        for name in ["PGSERVICE", "PGHOSTADDR"] {
            program.envs(std::env::var_os(name).map(|value| (name, value)));
        }
        program.args(["--no-password", "--dbname", &parameters.to_conninfo()]);
        Ok(())
    }

    /// A parameter that the connection was opened with.
    pub(crate) fn parameter(&self, keyword: &str) -> Option<&str> {
        self.parameters.get(keyword)
    }

    /// Makes the server read its configuration files, and waits until new connections get the result.
    pub(crate) fn reload(&self) -> Result<()> {
        let loaded_at = self.value("SELECT pg_conf_load_time()", &[])?;
        self.execute("SELECT pg_reload_conf()", &[])?;
        // The postmaster has read the files before a session hears of the reload. After an error in postgresql.conf none does.
        let mut poll = Poll::within(RELOAD_TIMEOUT);
        while self.value("SELECT pg_conf_load_time()", &[])? == loaded_at && poll.goes_on() {}
        Ok(())
    }

    /// The server's replicated databases, beginning with its first. Only this one if the catalog is too old to tell.
    pub(crate) fn replicated_databases(&self) -> Vec<String> {
        let sql = "SELECT database FROM ha.status_databases WHERE replicated ORDER BY NOT is_first, database";
        match self.query(sql, &[]) {
            Ok(rows) if !rows.values.is_empty() => rows.values.into_iter().flatten().flatten().collect(),
            _ => vec![self.database()],
        }
    }

    fn is_open(&self) -> bool {
        // SAFETY: the connection is valid.
        unsafe { pq::PQstatus(self.raw) == pq::ConnStatusType::CONNECTION_OK }
    }

    fn last_error(&self) -> String {
        // SAFETY: the connection is valid and owns the message.
        let message = unsafe { copy(pq::PQerrorMessage(self.raw)) };
        message.unwrap_or_default().trim_end().to_owned()
    }

    fn connect_error(&self) -> Error {
        let message = self.last_error();
        let (first, rest) = message.split_once('\n').unwrap_or((&message, ""));
        let mut error = Error::new(first).detail(rest.trim().replace('\t', ""));
        // The server's part follows its severity. It may be in any language, so only the names in it count.
        let answer = message.split_once(":  ").map_or("", |(_, answer)| answer);
        // SAFETY: the connection is valid.
        if unsafe { pq::PQconnectionNeedsPassword(self.raw) } != 0 {
            error.cause = Cause::PasswordNeeded;
            error = error.hint(
                "Put the password into ~/.pgpass or PGPASSWORD. A generated one is in ~/.pgpass on the host where \
                 \"pg_ha init\" ran.",
            );
        } else if answer.contains("pg_hba.conf") {
            error.cause = Cause::NotAdmitted;
            error.hint = first_address(answer).map(|address| {
                format!("To admit this host, run on a member of the cluster: pg_ha allow {address}")
            });
        } else if self.user() == "root" && names_in(answer).any(|name| name == "root") {
            error = error.hint(
                "Run this as the server's user, as with \"sudo -iu postgres\", or name a role with -U.",
            );
        } else if !self.binding.is_empty() && binding::is_refusal(&error) {
            error.cause = Cause::Unbound;
            error = binding::explain(error);
        } else if self.parameter("channel_binding") == Some("require") && binding::is_refusal(&error) {
            error = binding::explain(error);
        // SAFETY: the connection is valid.
        } else if unsafe { pq::PQconnectionUsedPassword(self.raw) } != 0 {
            error.cause = Cause::Rejected;
        }
        error
    }

    pub(crate) fn query(&self, sql: &str, parameters: &[&dyn Parameter]) -> Result<Rows> {
        let sql = c_string(sql)?;
        let texts = parameters
            .iter()
            .map(|parameter| parameter.text().map(c_string).transpose())
            .collect::<Result<Vec<_>>>()?;
        let pointers: Vec<*const c_char> = texts
            .iter()
            .map(|text| text.as_ref().map_or(ptr::null(), |text| text.as_ptr()))
            .collect();
        // SAFETY: `pointers` has the stated length, and its strings outlive the call. The result is ours.
        unsafe {
            self.take(pq::PQexecParams(
                self.raw,
                sql.as_ptr(),
                pointers.len() as c_int,
                ptr::null(),
                pointers.as_ptr(),
                ptr::null(),
                ptr::null(),
                0,
            ))
        }
    }

    /// The rows or the error of a result. The start of a COPY has no rows.
    ///
    /// # Safety
    /// `result` is null or a result of this connection, and is not used again.
    unsafe fn take(&self, result: *mut pq::PGresult) -> Result<Rows> {
        use pq::ExecStatusType::{PGRES_COMMAND_OK, PGRES_COPY_IN, PGRES_COPY_OUT, PGRES_TUPLES_OK};
        // SAFETY: libpq's accessors accept a null result. Everything is copied out of the result before it is cleared.
        unsafe {
            let outcome = match pq::PQresultStatus(result) {
                PGRES_COMMAND_OK | PGRES_TUPLES_OK => Ok(read_rows(result)),
                PGRES_COPY_IN | PGRES_COPY_OUT => Ok(Rows::default()),
                _ => {
                    let mut error = read_report(result).unwrap_or_else(|| Error::new(self.last_error()));
                    if !self.is_open() {
                        error.cause = Cause::ConnectionLost;
                        let hint = "The server may be restarting. \"pg_ha status\" on another member shows its state.";
                        error.hint.get_or_insert_with(|| hint.to_owned());
                    }
                    Err(error)
                }
            };
            pq::PQclear(result);
            outcome
        }
    }

    /// Waits for the end of the one statement that is under way.
    fn await_result(&self) -> Result<Rows> {
        // SAFETY: the connection is valid, and the results are ours. The second one is null, and ends the statement.
        unsafe {
            let outcome = self.take(pq::PQgetResult(self.raw));
            pq::PQclear(pq::PQgetResult(self.raw));
            outcome
        }
    }

    /// Runs one query here and on `other` at the same time. Returns the two results, as [`Connection::value`] does.
    pub(crate) fn value_beside(&self, other: &Connection, sql: &str) -> Result<[Option<String>; 2]> {
        let text = c_string(sql)?;
        // SAFETY: the connection is valid, and the argument is a C string. After a failure there is no result, which
        // counts as an error below.
        unsafe { pq::PQsendQuery(other.raw, text.as_ptr()) };
        let (own, others) = (self.query(sql, &[]), other.await_result());
        Ok([own?, others?].map(|rows| rows.values.into_iter().flatten().next().flatten()))
    }

    /// Shows each row of a `COPY TO STDOUT` to `take`.
    pub(crate) fn read_copy(&self, out: &str, mut take: impl FnMut(&[u8])) -> Result<()> {
        self.execute(out, &[])?;
        let mut row = ptr::null_mut();
        // SAFETY: the connection is valid. Each row has the returned length, and is ours to free.
        unsafe {
            while let length @ 1.. = pq::PQgetCopyData(self.raw, &raw mut row, 0) {
                take(std::slice::from_raw_parts(
                    row.cast(),
                    length.cast_unsigned() as usize,
                ));
                pq::PQfreemem(row.cast());
            }
        }
        self.await_result().map(drop)
    }

    /// Passes the output of a `COPY TO STDOUT` to a `COPY FROM STDIN` of `other`. `count` gets each row's length.
    pub(crate) fn copy_to(
        &self,
        out: &str,
        other: &Connection,
        into: &str,
        count: impl Fn(usize),
    ) -> Result<()> {
        other.execute(into, &[])?;
        let read = self.read_copy(out, |row| {
            count(row.len());
            // SAFETY: the connection is valid, and the row has that length. If it is not taken, the result says so.
            unsafe { pq::PQputCopyData(other.raw, row.as_ptr().cast(), row.len() as c_int) };
        });
        let failure = if read.is_ok() {
            ptr::null()
        } else {
            c"could not read the rows".as_ptr()
        };
        // SAFETY: the connection is valid, and the argument is null or a C string.
        unsafe { pq::PQputCopyEnd(other.raw, failure) };
        let written = other.await_result();
        read.and(written.map(drop))
    }

    /// The first column of all rows, without NULLs.
    pub(crate) fn column(&self, sql: &str, parameters: &[&dyn Parameter]) -> Result<Vec<String>> {
        let rows = self.query(sql, parameters)?.values.into_iter();
        Ok(rows.filter_map(|row| row.into_iter().next()?).collect())
    }

    pub(crate) fn execute(&self, sql: &str, parameters: &[&dyn Parameter]) -> Result<()> {
        self.query(sql, parameters).map(drop)
    }

    /// The first lines of a `COPY TO STDOUT`. Returns the connection too, unless it had to be closed to end the copy.
    pub(crate) fn copy_head(self, sql: &str, count: usize) -> Result<(Vec<String>, Option<Connection>)> {
        let (sql, mut lines) = (c_string(sql)?, Vec::new());
        // SAFETY: the connection is valid, and libpq's accessors accept a null result. Each line is a C string that is
        // ours to free, after it is copied.
        let error = unsafe {
            let mut result = pq::PQexec(self.raw, sql.as_ptr());
            if pq::PQresultStatus(result) == pq::ExecStatusType::PGRES_COPY_OUT {
                pq::PQclear(result);
                let mut line = ptr::null_mut();
                while pq::PQgetCopyData(self.raw, &raw mut line, 0) > 0 {
                    lines.extend(copy(line));
                    pq::PQfreemem(line.cast());
                    if lines.len() == count {
                        return Ok((lines, None));
                    }
                }
                result = pq::PQgetResult(self.raw);
            }
            let error = (pq::PQresultStatus(result) != pq::ExecStatusType::PGRES_COMMAND_OK)
                .then(|| read_report(result).unwrap_or_else(|| Error::new(self.last_error())));
            pq::PQclear(result);
            error
        };
        error.map_or(Ok((lines, Some(self))), Err)
    }

    /// The first column of the first row; `None` for NULL and for no row.
    pub(crate) fn value(&self, sql: &str, parameters: &[&dyn Parameter]) -> Result<Option<String>> {
        let rows = self.query(sql, parameters)?;
        Ok(rows.values.into_iter().flatten().next().flatten())
    }

    /// The bytes that [`Connection::value`] gives in hexadecimal. A file need not be in the server's encoding.
    pub(crate) fn bytes(&self, sql: &str, parameters: &[&dyn Parameter]) -> Result<Vec<u8>> {
        let hex = self.value(sql, parameters)?.unwrap_or_default();
        HEXLOWER
            .decode(hex.as_bytes())
            .context(|| "could not read a file's bytes".to_owned())
    }

    /// Whether the query returns a row.
    pub(crate) fn exists(&self, sql: &str, parameters: &[&dyn Parameter]) -> Result<bool> {
        Ok(!self.query(sql, parameters)?.values.is_empty())
    }

    /// The query's rows as JSON objects.
    pub(crate) fn objects(&self, sql: &str, parameters: &[&dyn Parameter]) -> Result<Vec<Value>> {
        let rows = self.query(&format!("SELECT to_json(q) AS object FROM ({sql}) q"), parameters)?;
        rows.iter()
            .map(|row| serde_json::from_str(row.text("object")))
            .collect::<serde_json::Result<_>>()
            .context(|| "could not read the server's answer".to_owned())
    }

    /// Runs `work` so that Ctrl-C cancels its statement.
    pub(crate) fn cancelable<T>(&self, work: impl FnOnce(&Connection) -> T) -> T {
        // SAFETY: the connection is valid. The handle is independent of it, and leaked for the signal handler.
        interrupt::STATEMENT.store(unsafe { pq::PQgetCancel(self.raw) }, SeqCst);
        let result = work(self);
        interrupt::STATEMENT.store(ptr::null_mut(), SeqCst);
        result
    }

    /// Runs `work`, and ends the connection if that takes longer than `limit`. A server whose disk hangs still answers
    /// keepalives, and `statement_timeout` has no effect.
    pub(crate) fn within<T>(&self, limit: Duration, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let Some(socket) = self.socket() else {
            return work();
        };
        let (finished, wait) = mpsc::channel::<()>();
        let timer = std::thread::spawn(move || {
            wait.recv_timeout(limit) == Err(RecvTimeoutError::Timeout)
                && socket.shutdown(Shutdown::Both).is_ok()
        });
        let result = work();
        drop(finished);
        if !timer.join().unwrap_or(false) {
            return result;
        }
        let mut error = Error::new(format!(
            "the server has not answered within {} s",
            limit.as_secs()
        ))
        .hint("Its disk or one of its processes may hang. Run \"pg_ha status\" on another member.");
        error.cause = Cause::ConnectionLost;
        Err(error)
    }

    /// The SCRAM verifier of a password, so that statements and logs never contain the password itself.
    pub(crate) fn verifier(&self, role: &str, password: &str) -> Result<String> {
        let (role, password) = (c_string(role)?, c_string(password)?);
        // SAFETY: the arguments are C strings. The result is null or ours to free, after it is copied.
        let verifier = unsafe {
            let raw = pq::PQencryptPasswordConn(
                self.raw,
                password.as_ptr(),
                role.as_ptr(),
                c"scram-sha-256".as_ptr(),
            );
            let verifier = copy(raw);
            pq::PQfreemem(raw.cast());
            verifier
        };
        verifier.ok_or_else(|| Error::new(self.last_error()))
    }

    fn property(&self, read: unsafe extern "C" fn(*const pq::PGconn) -> *mut c_char) -> String {
        // SAFETY: the callers pass libpq's accessors, which return a string that the valid connection owns.
        unsafe { copy(read(self.raw)) }.unwrap_or_default()
    }

    pub(crate) fn user(&self) -> String {
        self.property(pq::PQuser)
    }

    pub(crate) fn database(&self) -> String {
        self.property(pq::PQdb)
    }

    /// The host name or socket directory that was used.
    pub(crate) fn host(&self) -> String {
        self.property(pq::PQhost)
    }

    pub(crate) fn port(&self) -> String {
        self.property(pq::PQport)
    }

    /// The password that libpq had for this connection, from whatever source.
    pub(crate) fn password(&self) -> Option<String> {
        Some(self.property(pq::PQpass)).filter(|password| !password.is_empty())
    }

    /// This host's address on the way to the server; `None` for a Unix socket.
    pub(crate) fn local_address(&self) -> Option<IpAddr> {
        Some(self.socket()?.local_addr().ok()?.ip())
    }

    /// A second handle of the connection's socket, which may also be a Unix socket.
    fn socket(&self) -> Option<TcpStream> {
        // SAFETY: the connection is valid.
        let socket = Some(unsafe { pq::PQsocket(self.raw) }).filter(|socket| *socket >= 0)?;
        // SAFETY: libpq keeps the descriptor open until the next call on this connection.
        let duplicate = unsafe { BorrowedFd::borrow_raw(socket) }.try_clone_to_owned();
        Some(TcpStream::from(duplicate.ok()?))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // SAFETY: the connection is valid and not used again.
        unsafe { pq::PQfinish(self.raw) };
    }
}

/// `base` with these settings changed.
pub(crate) fn with(base: &Conninfo, settings: &[(&str, &str)]) -> Result<Conninfo> {
    let mut changed = base.clone();
    for (keyword, value) in settings {
        changed.set(keyword, value).context(invalid)?;
    }
    Ok(changed)
}

/// The parameters as libpq completes them from its environment and service file.
fn effective(parameters: &Conninfo) -> Result<Conninfo> {
    // libpq rejects that value after it has read everything else, and before it connects.
    let probe = with(
        parameters,
        &[("target_session_attrs", "none"), ("password", "none")],
    )?;
    let text = c_string(&probe.to_conninfo())?;
    let mut found = Vec::new();
    // SAFETY: both functions that take the connection accept null. The array ends with a null keyword, and its strings
    // are copied before it is freed.
    unsafe {
        let raw = pq::PQconnectStart(text.as_ptr());
        let options = pq::PQconninfo(raw);
        pq::PQfinish(raw);
        if options.is_null() {
            return Err(Error::new("out of memory"));
        }
        let mut option = options;
        while let Some(keyword) = copy((*option).keyword) {
            found.extend(copy((*option).val).map(|value| (keyword, value)));
            option = option.add(1);
        }
        pq::PQconninfoFree(options);
    }
    let mut effective = parameters.clone();
    for (keyword, value) in found {
        effective.set_default(&keyword, &value).context(invalid)?;
    }
    Ok(effective)
}

/// `base` with these options after the user's own. Those of a service are not known here, and must not be replaced.
fn with_options(base: &Conninfo, options: &str) -> Result<Conninfo> {
    let has_service = base.get("service").is_some() || std::env::var_os("PGSERVICE").is_some();
    let own = match base.get("options") {
        _ if options.is_empty() => return Ok(base.clone()),
        None if has_service => return Ok(base.clone()),
        Some(own) => own.to_owned(),
        None => std::env::var("PGOPTIONS").unwrap_or_default(),
    };
    with(base, &[("options", format!("{own} {options}").trim_start())])
}

/// Keeps libpq from sending a time zone or a date style from the environment. Call it before any thread is started.
pub(crate) fn ignore_display_variables() {
    for name in ["PGTZ", "PGDATESTYLE"] {
        // SAFETY: no other thread reads the environment.
        unsafe { std::env::remove_var(name) };
    }
}

pub(crate) fn parse(dsn: &str) -> Result<Conninfo> {
    Conninfo::parse(dsn).context(invalid)
}

/// Reads what a user has typed or pasted.
pub(crate) fn read(text: &str, bare: Bare) -> Result<Conninfo> {
    pasted::read(text, bare).context(invalid)
}

/// The words of a server's message that may be names, whichever quotation marks its language has.
fn names_in(message: &str) -> impl Iterator<Item = &str> {
    message.split(|c: char| !c.is_ascii_alphanumeric() && !"_.".contains(c))
}

fn first_address(message: &str) -> Option<IpAddr> {
    let mut words = message.split(|c: char| !c.is_ascii_alphanumeric() && !".:".contains(c));
    words.find_map(|word| word.parse().ok())
}

fn invalid() -> String {
    "invalid connection string".to_owned()
}

fn c_string(text: &str) -> Result<CString> {
    CString::new(text).map_err(|_| Error::new("a value contains a zero byte"))
}

/// # Safety
/// `text` is null or a C string.
unsafe fn copy(text: *const c_char) -> Option<String> {
    // SAFETY: not null here, and a zero-terminated text that is copied at once.
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned())
}

/// # Safety
/// `result` is a valid result.
unsafe fn read_rows(result: *const pq::PGresult) -> Rows {
    // SAFETY: rows and columns are within the result's own counts.
    unsafe {
        let columns = 0..pq::PQnfields(result);
        let value = |row, column| match pq::PQgetisnull(result, row, column) {
            0 => copy(pq::PQgetvalue(result, row, column)),
            _ => None,
        };
        Rows {
            values: (0..pq::PQntuples(result))
                .map(|row| columns.clone().map(|column| value(row, column)).collect())
                .collect(),
            columns: columns
                .map(|column| copy(pq::PQfname(result, column)).unwrap_or_default())
                .collect(),
        }
    }
}

/// The server's error or notice, if the result has one.
///
/// # Safety
/// `result` is null or a valid result.
unsafe fn read_report(result: *const pq::PGresult) -> Option<Error> {
    // SAFETY: libpq returns null or a string that the result owns.
    let field = |code: u8| unsafe { copy(pq::PQresultErrorField(result, c_int::from(code))) };
    let mut report = Error::new(field(b'M')?);
    report.detail = field(b'D');
    report.hint = field(b'H');
    report.of_server = Some(Box::new(
        [field(b'C'), field(b'W')].map(Option::unwrap_or_default),
    ));
    if field(b'C').is_some_and(|code| {
        ["08", "57P", "25006", "40001"]
            .iter()
            .any(|prefix| code.starts_with(prefix))
    }) {
        report.cause = Cause::Unavailable;
    }
    if field(b'C').as_deref() == Some(INVALID_PASSWORD) {
        report.cause = Cause::WrongPassword;
    }
    // An undefined function or table in the command's own statements.
    if matches!(field(b'C').as_deref(), Some("42883" | "42P01"))
        && names_in(&report.message).any(|name| name.starts_with("ha."))
    {
        report.hint = Some(
            "The extension in this database is older than this command. Once all members run the new library, \
             run: ALTER EXTENSION pg_ha UPDATE"
                .to_owned(),
        );
    }
    Some(report)
}

unsafe extern "C" fn print_notice(_argument: *mut c_void, result: *const pq::PGresult) {
    // SAFETY: libpq passes a valid result, which owns the field's string.
    let severity = unsafe { copy(pq::PQresultErrorField(result, c_int::from(b'V'))) };
    // The server has ended an idle session, as a switchover does. If that matters, the next statement fails.
    if severity.as_deref() == Some("FATAL") {
        return;
    }
    // SAFETY: libpq passes a valid result.
    if let Some(report) = unsafe { read_report(result) } {
        let parts: Vec<String> = [Some(report.message), report.detail, report.hint]
            .into_iter()
            .flatten()
            .collect();
        output::warn(&parts.join("\n    "));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "no column \"nane\"")]
    fn a_misspelt_column_does_not_pass_for_null() {
        let row = Row {
            columns: &["name".to_owned()],
            values: &[None],
        };
        assert_eq!(row.text("name"), "");
        row.text("nane");
    }

    #[test]
    fn names_and_addresses_are_found_in_any_language() {
        for (message, address) in [
            (
                "no pg_hba.conf entry for host \"10.0.0.7\", user \"root\"",
                Some("10.0.0.7"),
            ),
            (
                "kein pg_hba.conf-Eintrag für Host »fd00::7«, Benutzer »root«",
                Some("fd00::7"),
            ),
            (
                "kein pg_hba.conf-Eintrag für Host >>[local]<<, Benutzer >>root<<",
                None,
            ),
        ] {
            assert_eq!(first_address(message), address.map(|text| text.parse().unwrap()));
            assert!(names_in(message).any(|name| name == "root"));
        }
        assert!(names_in("Relation »ha.status« existiert nicht").any(|name| name == "ha.status"));
    }
}
