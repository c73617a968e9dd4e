//! Helper threads for blocking work that does not touch PostgreSQL, such as resolving host names and background writes.

use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

/// Runs `work` in a thread to which no signal of this process is ever delivered: PostgreSQL's handlers are made for its
/// one thread. `work` must not call PostgreSQL, nor allocate through it, nor log.
pub(crate) fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<JoinHandle<T>> {
    // A thread inherits the mask of the one that makes it.
    // SAFETY: sets of this frame; the mask is given back below.
    let before = unsafe {
        let mut all: libc::sigset_t = std::mem::zeroed();
        let mut before: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const all, &raw mut before);
        before
    };
    let spawned = std::thread::Builder::new()
        .name("pg_ha waits".to_owned())
        .spawn(work);
    // SAFETY: the mask from above.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, std::ptr::null_mut()) };
    spawned
}

/// Runs a check of a disk in a helper thread, and gives it up if the disk hangs. The thread ends when the disk answers.
pub(crate) fn probe_disk(probe: impl FnOnce() -> Result<(), String> + Send + 'static) -> Result<(), String> {
    const TIMEOUT: Duration = Duration::from_secs(5);
    let (sender, result) = mpsc::channel();
    spawn(move || sender.send(probe())).map_err(|error| format!("could not start a thread: {error}"))?;
    let hangs = |_| Err(format!("the disk has not responded for {} s", TIMEOUT.as_secs()));
    result.recv_timeout(TIMEOUT).unwrap_or_else(hangs)
}
