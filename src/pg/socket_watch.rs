//! A watch on a socket that ends the session when the socket closes, even while the session is idle or busy.

use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use super::{latch, server, thread};

const POLL_MS: i32 = 500;

/// Whether a watch has ended this session.
static HAS_FIRED: AtomicBool = AtomicBool::new(false);

#[derive(Default)]
struct Shared {
    is_armed: AtomicBool,
    is_lost: AtomicBool,
    is_dropped: AtomicBool,
}

impl Shared {
    fn fire_if_due(&self, process: i32) {
        if self.is_lost.load(SeqCst) && self.is_armed.load(SeqCst) {
            HAS_FIRED.store(true, SeqCst);
            latch::terminate(process);
        }
    }
}

pub(crate) struct SocketWatch(Arc<Shared>);

impl SocketWatch {
    /// `is_obsolete` counts as a close. It runs in another thread, so it must not call PostgreSQL.
    pub(crate) fn start(
        socket: BorrowedFd<'_>,
        is_obsolete: impl Fn() -> bool + Send + 'static,
    ) -> std::io::Result<SocketWatch> {
        let (socket, process) = (socket.try_clone_to_owned()?, server::process_id());
        let shared = Arc::new(Shared::default());
        let watch = SocketWatch(Arc::clone(&shared));
        thread::spawn(move || {
            while !shared.is_dropped.load(SeqCst) {
                let mut events = libc::pollfd {
                    fd: socket.as_raw_fd(),
                    events: libc::POLLRDHUP,
                    revents: 0,
                };
                // SAFETY: one entry, for a descriptor that this thread owns.
                if unsafe { libc::poll(&raw mut events, 1, POLL_MS) } > 0 || is_obsolete() {
                    shared.is_lost.store(true, SeqCst);
                    return shared.fire_if_due(process);
                }
            }
        })?;
        Ok(watch)
    }

    /// Sets whether the session depends on the connection.
    pub(crate) fn arm(&self, is_armed: bool) {
        self.0.is_armed.store(is_armed, SeqCst);
        self.0.fire_if_due(server::process_id());
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.0.is_lost.load(SeqCst)
    }

    pub(crate) fn has_fired() -> bool {
        HAS_FIRED.load(SeqCst)
    }
}

/// To give the connection up while the session depends on it ends the session too.
impl Drop for SocketWatch {
    fn drop(&mut self) {
        self.0.is_dropped.store(true, SeqCst);
        self.0.is_lost.store(true, SeqCst);
        self.0.fire_if_due(server::process_id());
    }
}
