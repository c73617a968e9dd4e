//! The postmaster whose life bounds the router's. An in-place restart keeps its process, so the router lives on.

use std::os::fd::AsRawFd;
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};

use crate::system;

/// Between two looks at the process, where the system cannot report its exit.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A process, identified by its id and start time, since ids are reused.
pub(crate) struct Postmaster {
    pub(crate) pid: i32,
    started: Option<String>,
}

impl Postmaster {
    pub(crate) fn new(pid: i32) -> Postmaster {
        Postmaster {
            pid,
            started: start_time(pid).ok().flatten(),
        }
    }

    pub(crate) fn await_exit(&self) {
        while self.is_alive() && self.await_notice().is_err() {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn await_notice(&self) -> std::io::Result<()> {
        let (process, mut poll) = (system::process_descriptor(self.pid)?, Poll::new()?);
        poll.registry()
            .register(&mut SourceFd(&process.as_raw_fd()), Token(0), Interest::READABLE)?;
        let mut events = Events::with_capacity(1);
        // The descriptor could be that of a later process with the same id.
        while events.is_empty() && self.is_alive() {
            poll.poll(&mut events, None)?;
        }
        Ok(())
    }

    pub(crate) fn is_alive(&self) -> bool {
        match start_time(self.pid) {
            Ok(started) => started.is_some() && started == self.started,
            // Running out of descriptors must not end the router.
            Err(error) => error.kind() != std::io::ErrorKind::NotFound,
        }
    }
}

/// None for a zombie.
fn start_time(pid: i32) -> std::io::Result<Option<String>> {
    let stat = std::fs::read(format!("/proc/{pid}/stat"))?;
    let stat = String::from_utf8_lossy(&stat);
    // The state follows the name, which stands in parentheses and may hold anything.
    let mut fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let is_alive = !matches!(fields.next(), Some("Z" | "X"));
    Ok(fields.nth(18).filter(|_| is_alive).map(str::to_owned))
}
