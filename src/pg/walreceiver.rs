//! The server's own libpqwalreceiver: a replication connection that streams our output plugin's frames.

use std::ffi::{CStr, CString};
use std::rc::Rc;
use std::time::Duration;

use pg_ha_model::conninfo::{Conninfo, ConninfoError};
use pgrx::{FromDatum, pg_sys};

use super::text::Text;
use super::wait_event_set::SocketWait;
use super::{compat, encoding, pinned_settings};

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
    #[error("{message}")]
    Provider { sqlstate: i32, message: String },
    #[error("invalid replication protocol message of type {0:#04x} from the provider")]
    Protocol(u8),
}

/// A replication connection; closed when it and its [`StatusSender`] are dropped.
pub(crate) struct Connection {
    /// Dropped before the raw connection, which closes the socket.
    waiting: Option<SocketWait>,
    raw: Rc<RawConnection>,
    socket: pg_sys::pgsocket,
}

/// Sends status updates to the provider. Usable while a received payload is still borrowed.
pub(crate) struct StatusSender {
    raw: Rc<RawConnection>,
}

struct RawConnection {
    functions: &'static pg_sys::WalReceiverFunctionsType,
    connection: *mut pg_sys::WalReceiverConn,
}

/// The connection string with the pinned settings, and with what makes the operating system notice that the other side
/// is gone, within about wal_receiver_timeout. A stream notices by itself; but while rows are copied the provider may be
/// silent for as long as it reads, and only its kernel distinguishes a provider that works from one that cannot be
/// reached. The string's own keepalive options and application name take precedence.
fn complete_conninfo(dsn: &str, application_name: &str) -> Result<String, ConninfoError> {
    let mut parameters = Conninfo::parse(dsn)?;
    pinned_settings::pin_connection(&mut parameters)?;
    if parameters.get("service").is_none() {
        // libpqwalreceiver passes the name as a fallback only, which PGAPPNAME would override.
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
    Ok(parameters.to_conninfo())
}

impl Connection {
    /// Connects. Waits as long as the network does, interruptibly: only for workers that serve one provider.
    pub(crate) fn open(dsn: &str, application_name: &str) -> Result<Connection, StreamError> {
        let functions = functions()?;
        let text = |text: &str| {
            CString::new(pg_ha_model::raw_text::encode(text))
                .map_err(|_| StreamError::Connect("the connection string contains a zero byte".to_owned()))
        };
        let dsn = complete_conninfo(dsn, application_name)
            .map_err(|error| StreamError::Connect(error.to_string()))?;
        let (dsn, name) = (text(&dsn)?, text(application_name)?);
        let mut error = core::ptr::null_mut();
        // SAFETY: the library is loaded; both strings are nul-terminated and live through the call.
        let connection =
            unsafe { compat::walrcv_connect(functions, dsn.as_ptr(), name.as_ptr(), &mut error) };
        if connection.is_null() {
            // SAFETY: on failure the library leaves a palloc'd message.
            return Err(StreamError::Connect(unsafe { message(error) }));
        }
        let raw = Rc::new(RawConnection {
            functions,
            connection,
        });
        let mut connection = Connection {
            waiting: None,
            raw,
            socket: pg_sys::PGINVALID_SOCKET as pg_sys::pgsocket,
        };
        connection.command(&pinned_settings::session_sql())?;
        Ok(connection)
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
        // Going through walrcv_exec rather than walrcv_startstreaming lets the plugin have options of its own.
        self.execute(
            &command,
            &[],
            pg_sys::WalRcvExecStatus::WALRCV_OK_COPY_BOTH,
            |_| (),
        )
    }

    /// Runs a statement or a replication command whose answer has `columns` columns; returns it as text. In a
    /// transaction, since types are looked up.
    pub(crate) fn query(
        &mut self,
        command: &str,
        columns: usize,
    ) -> Result<Vec<Vec<Option<String>>>, StreamError> {
        let types = vec![pg_sys::TEXTOID; columns];
        // SAFETY: the status says that there are rows of as many columns as there are types.
        self.execute(
            command,
            &types,
            pg_sys::WalRcvExecStatus::WALRCV_OK_TUPLES,
            |result| unsafe { rows(result, columns) },
        )
    }

    /// Runs a statement that answers with nothing but its success.
    pub(crate) fn command(&mut self, command: &str) -> Result<(), StreamError> {
        let status = pg_sys::WalRcvExecStatus::WALRCV_OK_COMMAND;
        self.execute(command, &[], status, |_| ())
    }

    /// Starts `COPY … TO STDOUT`. [`Connection::next_copy_chunk`] then returns the data.
    pub(crate) fn start_copy(&mut self, command: &str) -> Result<(), StreamError> {
        let status = pg_sys::WalRcvExecStatus::WALRCV_OK_COPY_OUT;
        self.execute(command, &[], status, |_| ())
    }

    fn execute<R>(
        &mut self,
        command: &str,
        types: &[pg_sys::Oid],
        wanted: pg_sys::WalRcvExecStatus::Type,
        read: impl FnOnce(&pg_sys::WalRcvExecResult) -> R,
    ) -> Result<R, StreamError> {
        let command = encoding::c_string(command)
            .map_err(|_| StreamError::Connect("command contains a zero byte".to_owned()))?;
        let Some(exec) = self.raw.functions.walrcv_exec else {
            return Err(missing("walrcv_exec"));
        };
        // SAFETY: the connection is open and not streaming; the result is freed below, after it was read.
        unsafe {
            let result = pg_sys::ffi::pg_guard_ffi_boundary(|| {
                exec(
                    self.raw.connection,
                    command.as_ptr(),
                    types.len() as i32,
                    types.as_ptr(),
                )
            });
            let outcome = if (*result).status == wanted {
                Ok(read(&*result))
            } else {
                Err(StreamError::Provider {
                    sqlstate: (*result).sqlstate,
                    message: message((*result).err),
                })
            };
            pg_sys::walrcv_clear_result(result);
            outcome
        }
    }

    /// The next piece of a copy, once it has arrived: its address and length, valid until the next call. None at the
    /// end. Raises what the provider or the connection went wrong with.
    pub(crate) fn next_copy_chunk(&mut self) -> Result<Option<(*const u8, usize)>, StreamError> {
        let Some(receive) = self.raw.functions.walrcv_receive else {
            return Err(missing("walrcv_receive"));
        };
        loop {
            let mut buffer = core::ptr::null_mut();
            // SAFETY: the connection is open and copying; the buffer belongs to it until the next call.
            let length = unsafe {
                pg_sys::ffi::pg_guard_ffi_boundary(|| {
                    receive(self.raw.connection, &mut buffer, &mut self.socket)
                })
            };
            match usize::try_from(length) {
                Ok(0) => self.wait(Duration::from_secs(10)),
                Ok(length) => return Ok(Some((buffer.cast_const().cast(), length))),
                Err(_) => return Ok(None),
            }
        }
    }

    /// The next message, if one has arrived. Its payload is valid until the next call.
    pub(crate) fn receive(&mut self) -> Result<Received<'_>, StreamError> {
        let Some(receive) = self.raw.functions.walrcv_receive else {
            return Err(missing("walrcv_receive"));
        };
        let mut buffer = core::ptr::null_mut();
        // SAFETY: the connection is open and streaming; the buffer belongs to it until the next call.
        let bytes = unsafe {
            let length = pg_sys::ffi::pg_guard_ffi_boundary(|| {
                receive(self.raw.connection, &mut buffer, &mut self.socket)
            });
            match length {
                0 => return Ok(Received::Nothing),
                length if length < 0 => return Ok(Received::End),
                length => core::slice::from_raw_parts(buffer.cast_const().cast::<u8>(), length as usize),
            }
        };
        parse(bytes)
    }

    /// Waits until something arrives, the latch is set or the time is over.
    pub(crate) fn wait(&mut self, timeout: Duration) {
        // Known since something was asked for that had not arrived.
        if self.socket < 0 {
            return super::latch::wait(timeout);
        }
        let socket = self.socket;
        self.waiting.take_if(|waiting| waiting.socket != socket);
        self.waiting
            .get_or_insert_with(|| SocketWait::new(socket))
            .wait(timeout);
    }

    /// A handle for sending status updates.
    pub(crate) fn status_sender(&self) -> StatusSender {
        StatusSender {
            raw: Rc::clone(&self.raw),
        }
    }
}

impl StatusSender {
    /// Sends a standby status update, optionally requesting a reply.
    pub(crate) fn send(
        &self,
        written: u64,
        flushed: u64,
        applied: u64,
        reply: bool,
    ) -> Result<(), StreamError> {
        let Some(send) = self.raw.functions.walrcv_send else {
            return Err(missing("walrcv_send"));
        };
        let mut status = [0u8; 34];
        status[0] = b'r';
        status[1..9].copy_from_slice(&written.to_be_bytes());
        status[9..17].copy_from_slice(&flushed.to_be_bytes());
        status[17..25].copy_from_slice(&applied.to_be_bytes());
        status[25..33].copy_from_slice(&super::now().to_be_bytes());
        status[33] = u8::from(reply);
        // SAFETY: the connection is open; the bytes are copied before the call returns.
        unsafe {
            pg_sys::ffi::pg_guard_ffi_boundary(|| {
                send(self.raw.connection, status.as_ptr().cast(), status.len() as i32);
            });
        }
        Ok(())
    }
}

impl Drop for RawConnection {
    fn drop(&mut self) {
        if let Some(disconnect) = self.functions.walrcv_disconnect {
            // SAFETY: closed once; the pointer is not used again.
            unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| disconnect(self.connection)) };
        }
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
    match bytes[0] {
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

fn functions() -> Result<&'static pg_sys::WalReceiverFunctionsType, StreamError> {
    // SAFETY: loading the library fills the global table of functions, which then never changes.
    unsafe {
        if pg_sys::WalReceiverFunctions.is_null() {
            pg_sys::load_file(c"$libdir/libpqwalreceiver".as_ptr(), false);
        }
        pg_sys::WalReceiverFunctions
            .as_ref()
            .ok_or_else(|| missing("libpqwalreceiver"))
    }
}

fn missing(what: &str) -> StreamError {
    StreamError::Connect(format!("the server's libpqwalreceiver does not provide {what}"))
}

/// All rows of an answer whose columns are text.
///
/// # Safety
/// The result holds tuples of `columns` columns of type text.
unsafe fn rows(result: &pg_sys::WalRcvExecResult, columns: usize) -> Vec<Vec<Option<String>>> {
    let mut rows = Vec::new();
    // SAFETY: the store is read once, from its beginning; values are copied before the slot moves on.
    unsafe {
        let slot = pg_sys::MakeSingleTupleTableSlot(result.tupledesc, &raw const pg_sys::TTSOpsMinimalTuple);
        while pg_sys::tuplestore_gettupleslot(result.tuplestore, true, false, slot) {
            let row = (1..=columns).map(|column| {
                let mut null = true;
                let value = pg_sys::slot_getattr(slot, column as i32, &mut null);
                Text::from_datum(value, null).map(String::from)
            });
            rows.push(row.collect());
        }
        pg_sys::ExecDropSingleTupleTableSlot(slot);
    }
    rows
}

/// # Safety
/// `text` is null or nul-terminated.
unsafe fn message(text: *const core::ffi::c_char) -> String {
    if text.is_null() {
        return "no reason given".to_owned();
    }
    // SAFETY: the text is not null here, and is copied.
    encoding::decode_either(unsafe { CStr::from_ptr(text) }.to_bytes().trim_ascii())
}
