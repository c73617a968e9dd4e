//! A connection: a socket with or without TLS, and the bytes that wait on either side of it.
//!
//! Readiness is edge-triggered. A short read means that the socket is empty, so no call is spent on seeing EAGAIN.
//! Buffers are in use only while a peer is slow or a message is incomplete.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::mem::MaybeUninit;
use std::ops::{Deref, DerefMut};
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use openssl::ssl::{ErrorCode, Ssl, SslRef, SslStream};
use socket2::{Socket, TcpKeepalive};

/// The size of one read.
pub(super) const READ_SIZE: usize = 64 << 10;
/// An empty buffer up to this size is kept, so that waiting for a backend does not allocate.
const KEPT_CAPACITY: usize = 1024;

enum Transport {
    Plain(Socket),
    Tls(Box<TlsStream>),
}

/// The socket below TLS, and the start of the handshake if that has been read from it already.
struct TlsSocket {
    socket: Socket,
    unread: VecDeque<u8>,
}

impl Read for TlsSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            return self.socket.read(buffer);
        }
        let length = self.unread.read(buffer)?;
        self.unread.shrink_to_fit();
        Ok(length)
    }
}

impl Write for TlsSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.socket.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.socket.flush()
    }
}

/// A TLS stream that announces its end, as PostgreSQL does. libpq takes a cancel request for failed without that.
struct TlsStream(SslStream<TlsSocket>);

impl Drop for TlsStream {
    fn drop(&mut self) {
        let _peer_may_be_gone = self.0.shutdown();
    }
}

impl Deref for TlsStream {
    type Target = SslStream<TlsSocket>;

    fn deref(&self) -> &SslStream<TlsSocket> {
        &self.0
    }
}

impl DerefMut for TlsStream {
    fn deref_mut(&mut self) -> &mut SslStream<TlsSocket> {
        &mut self.0
    }
}

/// The result of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Received {
    Bytes(usize),
    Nothing,
    Closed,
}

pub(super) struct Connection {
    transport: Transport,
    /// Received and not yet consumed.
    pub(super) input: Vec<u8>,
    /// Not yet sent, but for the first `sent` bytes.
    output: Vec<u8>,
    sent: usize,
    may_read: bool,
    /// The end of the stream may follow the data, with no further event.
    has_hung_up: bool,
    handshake_wants_write: bool,
    watches_write: bool,
}

/// See [`Connection::tcp`].
pub(super) fn set_tcp_options(socket: &Socket, timeout: Duration) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(
        &TcpKeepalive::new()
            .with_time(timeout)
            .with_interval(timeout / 3)
            .with_retries(3),
    )
}

impl Connection {
    pub(super) fn new(socket: Socket) -> Connection {
        Connection {
            transport: Transport::Plain(socket),
            input: Vec::new(),
            output: Vec::new(),
            sent: 0,
            may_read: true,
            has_hung_up: false,
            handshake_wants_write: false,
            watches_write: false,
        }
    }

    /// A TCP connection whose peer is given up after it has been silent for about twice `timeout`.
    pub(super) fn tcp(socket: Socket, timeout: Duration) -> io::Result<Connection> {
        set_tcp_options(&socket, timeout)?;
        Ok(Connection::new(socket))
    }

    pub(super) fn socket(&self) -> &Socket {
        match &self.transport {
            Transport::Plain(socket) => socket,
            Transport::Tls(stream) => &stream.get_ref().socket,
        }
    }

    pub(super) fn fd(&self) -> RawFd {
        self.socket().as_raw_fd()
    }

    pub(super) fn tls(&self) -> Option<&SslRef> {
        match &self.transport {
            Transport::Plain(_) => None,
            Transport::Tls(stream) => Some(stream.ssl()),
        }
    }

    /// Puts TLS on top. `ssl` is in the state to accept or to connect, and [`Connection::handshake`] follows.
    /// [`Connection::input`] becomes the start of the handshake.
    pub(super) fn with_tls(mut self, ssl: Ssl) -> io::Result<Connection> {
        if let Transport::Plain(socket) = self.transport {
            let unread = std::mem::take(&mut self.input).into();
            let socket = TlsSocket { socket, unread };
            self.transport = Transport::Tls(Box::new(TlsStream(SslStream::new(ssl, socket)?)));
        }
        Ok(self)
    }

    /// Continues the TLS handshake. Returns whether it is complete.
    pub(super) fn handshake(&mut self) -> io::Result<bool> {
        let Transport::Tls(stream) = &mut self.transport else {
            return Ok(true);
        };
        let result = stream.do_handshake();
        self.handshake_wants_write = result
            .as_ref()
            .is_err_and(|error| error.code() == ErrorCode::WANT_WRITE);
        self.may_read = true;
        match result {
            Ok(()) => Ok(true),
            Err(error) if matches!(error.code(), ErrorCode::WANT_READ | ErrorCode::WANT_WRITE) => Ok(false),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// Takes note of an event. An event is only a hint: it may be meant for an earlier socket with the same number.
    pub(super) fn wake(&mut self, has_hung_up: bool) {
        self.may_read = true;
        self.has_hung_up |= has_hung_up;
    }

    pub(super) fn may_read(&self) -> bool {
        self.may_read
    }

    pub(super) fn read(&mut self, buffer: &mut [u8]) -> Received {
        while self.may_read {
            let (result, is_plain) = match &mut self.transport {
                Transport::Plain(socket) => (socket.read(buffer), true),
                Transport::Tls(stream) => (stream.read(buffer), false),
            };
            match result {
                Ok(length) if length > 0 => {
                    self.may_read = !is_plain || length == buffer.len() || self.has_hung_up;
                    return Received::Bytes(length);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.may_read = false,
                _ => {
                    self.may_read = false;
                    return Received::Closed;
                }
            }
        }
        Received::Nothing
    }

    /// Reads into [`Connection::input`].
    pub(super) fn fill(&mut self, buffer: &mut [u8]) -> Received {
        let received = self.read(buffer);
        if let Received::Bytes(length) = received {
            self.input.extend_from_slice(&buffer[..length]);
        }
        received
    }

    /// Reads into [`Connection::input`] from a socket that blocks. `Nothing` means that its timeout has passed.
    pub(super) fn fill_blocking(&mut self) -> Received {
        self.may_read = true;
        self.fill(&mut [0; 16 << 10])
    }

    /// Removes the first bytes of [`Connection::input`].
    pub(super) fn consume(&mut self, length: usize) {
        self.input.drain(..length);
        if self.input.is_empty() && self.input.capacity() > KEPT_CAPACITY {
            self.input = Vec::new();
        }
    }

    /// Whether the peer has sent something or has closed the connection.
    pub(super) fn has_news(&self) -> bool {
        !self
            .socket()
            .peek(&mut [MaybeUninit::uninit()])
            .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    /// Writes as much as the socket takes. An error carries how much was written before it.
    fn write(transport: &mut Transport, bytes: &[u8]) -> Result<usize, usize> {
        let mut written = 0;
        while written < bytes.len() {
            let result = match transport {
                Transport::Plain(socket) => socket.write(&bytes[written..]),
                Transport::Tls(stream) => stream.write(&bytes[written..]),
            };
            match result {
                Ok(length) if length > 0 => written += length,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                _ => return Err(written),
            }
        }
        Ok(written)
    }

    /// Sends bytes, and keeps what the socket does not take now. An error carries how many were sent before it.
    pub(super) fn send(&mut self, bytes: &[u8]) -> Result<(), usize> {
        let written = if self.is_stalled() {
            0
        } else {
            Self::write(&mut self.transport, bytes)?
        };
        self.output.extend_from_slice(&bytes[written..]);
        Ok(())
    }

    /// Sends what was kept. Returns false if the connection has failed.
    pub(super) fn flush(&mut self) -> bool {
        let Ok(written) = Self::write(&mut self.transport, &self.output[self.sent..]) else {
            return false;
        };
        self.sent += written;
        // Moving the rest after every write would take quadratic time for a long statement.
        if self.sent >= self.output.len() - self.sent {
            self.output = self.output.split_off(std::mem::take(&mut self.sent));
        }
        true
    }

    /// The bytes that wait on both sides.
    pub(super) fn buffered(&self) -> usize {
        self.input.len() + self.output.len()
    }

    /// Whether bytes wait for the peer.
    pub(super) fn is_stalled(&self) -> bool {
        !self.output.is_empty()
    }

    pub(super) fn register(&mut self, registry: &Registry) -> io::Result<()> {
        // Registering reports what is already there.
        (self.watches_write, self.may_read) = (false, false);
        registry.register(
            &mut SourceFd(&self.fd()),
            Token(self.fd() as usize),
            Interest::READABLE,
        )
    }

    pub(super) fn deregister(&self, registry: &Registry) {
        // It fails only for a socket that is not registered.
        _ = registry.deregister(&mut SourceFd(&self.fd()));
    }

    /// Asks for write events only while they are needed: a Unix socket would send one each time that its peer reads.
    pub(super) fn update_interest(&mut self, registry: &Registry) -> io::Result<()> {
        let wants_write = self.is_stalled() || self.handshake_wants_write;
        if wants_write == std::mem::replace(&mut self.watches_write, wants_write) {
            return Ok(());
        }
        let interest = if wants_write {
            Interest::READABLE | Interest::WRITABLE
        } else {
            Interest::READABLE
        };
        registry.reregister(&mut SourceFd(&self.fd()), Token(self.fd() as usize), interest)
    }
}
