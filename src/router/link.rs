//! A connection to the local router's control socket.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use pg_ha_router_api::message::{self, Decoder, FromRouter, SOCKET_FILE, ToRouter};

use crate::node::state_dir;
use crate::pg::latch;

/// How long the router may take to read a message, or to answer a query.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// The connection. Its waits are interruptible.
pub(crate) struct Link {
    socket: UnixStream,
    decoder: Decoder,
}

impl Link {
    pub(crate) fn connect() -> io::Result<Link> {
        // The directory's own path may be longer than a socket address.
        let directory = File::open(state_dir::directory())?;
        let socket = UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET_FILE}", directory.as_raw_fd()))?;
        socket.set_nonblocking(true)?;
        Ok(Link {
            socket,
            decoder: Decoder::default(),
        })
    }

    pub(super) fn descriptor(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    pub(super) fn send(&mut self, message: &ToRouter) -> io::Result<()> {
        let (bytes, started) = (message::encode(message), Instant::now());
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            match self.socket.write(rest) {
                Ok(written) => rest = &rest[written..],
                Err(error) if is_transient(&error) => pause(started)?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// The next message, if it has arrived.
    pub(super) fn receive(&mut self) -> io::Result<Option<FromRouter>> {
        let mut buffer = [0; 16 * 1024];
        loop {
            if let Some(message) = self.decoder.pop().map_err(io::Error::other)? {
                return Ok(Some(message));
            }
            match self.socket.read(&mut buffer) {
                Ok(0) => return Err(io::Error::other("the router closed the connection")),
                Ok(length) => self.decoder.push(&buffer[..length]),
                Err(error) if is_transient(&error) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Asks the router one question.
pub(crate) fn query(question: &ToRouter) -> io::Result<FromRouter> {
    let (mut link, started) = (Link::connect()?, Instant::now());
    link.send(question)?;
    loop {
        match link.receive()? {
            Some(answer) => return Ok(answer),
            None => pause(started)?,
        }
    }
}

/// Whether an error of [`Link::connect`] means that no router runs.
pub(crate) fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
}

fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

fn pause(started: Instant) -> io::Result<()> {
    if started.elapsed() > TIMEOUT {
        return Err(io::Error::new(ErrorKind::TimedOut, "the router does not respond"));
    }
    latch::pause(RETRY_INTERVAL);
    Ok(())
}
