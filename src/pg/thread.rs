//! Helper threads for blocking work that does not touch PostgreSQL, such as resolving host names and background writes.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

/// Whether this process, or one that it was forked from, has ever started a helper thread.
static HAS_HELPERS: AtomicBool = AtomicBool::new(false);

thread_local! {
    static IS_HELPER: Cell<bool> = const { Cell::new(false) };
}

/// Panics in a helper thread. A process that has none, such as most backends, does not pay for the thread-local.
#[inline(always)]
pub(super) fn assert_main() {
    if HAS_HELPERS.load(Relaxed) {
        assert_no_helper();
    }
}

#[cold]
#[inline(never)]
fn assert_no_helper() {
    assert!(
        !IS_HELPER.get(),
        "a helper thread has used the main thread's state"
    );
}

/// Runs `work` in a thread to which no signal of this process is ever delivered: PostgreSQL's handlers are made for its
/// one thread. `work` must not call PostgreSQL, nor allocate through it, nor log. Only this function starts threads.
pub(crate) fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<JoinHandle<T>> {
    // A new thread sees all that was written before it was started.
    HAS_HELPERS.store(true, Relaxed);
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
        .spawn(|| {
            IS_HELPER.set(true);
            work()
        });
    // SAFETY: the mask from above.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, std::ptr::null_mut()) };
    spawned
}

type Work = Box<dyn FnOnce() + Send>;

/// The threads that have finished a [`Job`], and wait for the next.
static IDLE: Mutex<Vec<mpsc::Sender<Work>>> = Mutex::new(Vec::new());

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Periodic work in a helper thread that stays for the next job. A job never waits for another: one that hangs keeps
/// its thread to itself. Not for the postmaster, which must have no second thread when it forks.
#[derive(Debug)]
pub(crate) struct Job<T>(Arc<Mutex<Option<std::thread::Result<T>>>>);

impl<T: Send + 'static> Job<T> {
    /// The rules of [`spawn`] apply to `work`.
    pub(crate) fn start(work: impl FnOnce() -> T + Send + 'static) -> std::io::Result<Job<T>> {
        let outcome = Arc::new(Mutex::new(None));
        let job = Job(Arc::clone(&outcome));
        let idle = lock(&IDLE).pop();
        let thread = idle.map_or_else(spawn_job_thread, Ok)?;
        let run = move || {
            let result = catch_unwind(AssertUnwindSafe(work));
            *lock(&outcome) = Some(result);
        };
        match thread.send(Box::new(run)) {
            Ok(()) => Ok(job),
            Err(_) => Err(std::io::Error::other("the helper thread has ended")),
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        lock(&self.0).is_some()
    }

    /// None if the work has panicked, or is not finished.
    pub(crate) fn result(self) -> Option<T> {
        lock(&self.0).take()?.ok()
    }
}

fn spawn_job_thread() -> std::io::Result<mpsc::Sender<Work>> {
    let (sender, jobs) = mpsc::channel::<Work>();
    let own = sender.clone();
    spawn(move || {
        for work in jobs {
            work();
            lock(&IDLE).push(own.clone());
        }
    })?;
    Ok(sender)
}

/// Runs a check of a disk in a helper thread, and gives it up if the disk hangs. The thread ends when the disk answers.
pub(crate) fn probe_disk(probe: impl FnOnce() -> Result<(), String> + Send + 'static) -> Result<(), String> {
    const TIMEOUT: Duration = Duration::from_secs(5);
    let (sender, result) = mpsc::channel();
    spawn(move || sender.send(probe())).map_err(|error| format!("could not start a thread: {error}"))?;
    let hangs = |_| Err(format!("the disk has not responded for {} s", TIMEOUT.as_secs()));
    result.recv_timeout(TIMEOUT).unwrap_or_else(hangs)
}
