//! Waiting on the latch, the postmaster's end and several sockets at once.

use std::cell::RefCell;
use std::time::Duration;

use pgrx::pg_sys;

use super::libpq::nonblocking::{self, SocketInterest};
use super::{compat, latch};

/// The events that ended a wait.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Woken {
    pub(crate) postmaster_gone: bool,
    /// The sockets that are ready, by their index in the caller's list.
    pub(crate) sockets: Vec<usize>,
}

/// The latch, the postmaster and some sockets, as registered with the kernel.
struct Registration {
    set: *mut pg_sys::WaitEventSet,
    sockets: Vec<(i32, SocketInterest)>,
    /// [`nonblocking::socket_generation`] at the time.
    generation: u64,
}

thread_local! {
    /// The registration of the last wait. Its set ends with the process.
    static LAST: RefCell<Option<Registration>> = const { RefCell::new(None) };
}

impl Registration {
    fn new(sockets: &[(i32, SocketInterest)]) -> Registration {
        let nothing = std::ptr::null_mut;
        // SAFETY: adding what is valid raises only where the system runs out of descriptors, which ends this worker. The
        // latch is this process's; the sockets are open (their connections live, by the borrow of the caller).
        let set = unsafe {
            let set = compat::create_wait_event_set(sockets.len() as i32 + 2);
            for (events, latch) in [
                (pg_sys::WL_LATCH_SET, pg_sys::MyLatch),
                (pg_sys::WL_POSTMASTER_DEATH, nothing()),
            ] {
                pg_sys::AddWaitEventToSet(set, events, pg_sys::PGINVALID_SOCKET, latch, nothing().cast());
            }
            for (index, (socket, wants)) in sockets.iter().enumerate() {
                let events = match wants {
                    SocketInterest::Read => pg_sys::WL_SOCKET_READABLE,
                    SocketInterest::Write => pg_sys::WL_SOCKET_WRITEABLE,
                };
                // The index in the caller's list is passed as a number, and never used as a pointer.
                let number = std::ptr::without_provenance_mut(index + 1);
                pg_sys::AddWaitEventToSet(set, events, *socket, nothing(), number);
            }
            set
        };
        Registration {
            set,
            sockets: sockets.to_vec(),
            generation: nonblocking::socket_generation(),
        }
    }

    /// The set for these sockets: that of the last wait, unless something has changed.
    fn set_for(sockets: &[(i32, SocketInterest)]) -> *mut pg_sys::WaitEventSet {
        let is_outdated = |last: &mut Registration| {
            last.sockets != sockets || last.generation != nonblocking::socket_generation()
        };
        LAST.with_borrow_mut(|last| {
            if let Some(outdated) = last.take_if(is_outdated) {
                // SAFETY: freed once, between two waits.
                unsafe { pg_sys::FreeWaitEventSet(outdated.set) };
            }
            last.get_or_insert_with(|| Registration::new(sockets)).set
        })
    }
}

/// Waits until one of them is ready, the latch is set, or `timeout` is over. The latch is reset. Raises nothing.
///
/// The sockets must be those of [`nonblocking`] connections. Only then is it known whether a descriptor's number still
/// stands for the socket that the last wait has registered.
pub(crate) fn wait(sockets: &[(i32, SocketInterest)], timeout: Duration) -> Woken {
    let mut woken = Woken::default();
    let milliseconds = i64::try_from(timeout.as_millis()).unwrap_or(i64::MAX).min(60_000);
    let capacity = sockets.len() + 2;
    let mut occurred = vec![pg_sys::WaitEvent::default(); capacity];
    let set = Registration::set_for(sockets);
    // SAFETY: the set lives until the next wait, and the buffer has room for as many events as is said.
    let count = unsafe {
        pg_sys::WaitEventSetWait(
            set,
            milliseconds,
            occurred.as_mut_ptr(),
            capacity as i32,
            pg_sys::PG_WAIT_EXTENSION,
        )
    };
    for event in occurred.iter().take(usize::try_from(count).unwrap_or_default()) {
        if event.events & pg_sys::WL_LATCH_SET != 0 {
            // SAFETY: this process's latch.
            unsafe { pg_sys::ResetLatch(pg_sys::MyLatch) };
        }
        woken.postmaster_gone |= event.events & pg_sys::WL_POSTMASTER_DEATH != 0;
        if let Some(index) = event.user_data.addr().checked_sub(1) {
            woken.sockets.push(index);
        }
    }
    woken
}

/// A reusable wait on this process's latch and one socket. It registers them with the kernel once. WaitLatchOrSocket
/// does so on every wait, which adds five system calls of latency.
pub(crate) struct SocketWait {
    set: *mut pg_sys::WaitEventSet,
    pub(crate) socket: pg_sys::pgsocket,
}

impl SocketWait {
    /// The socket stays open for as long as there are waits.
    pub(crate) fn new(socket: pg_sys::pgsocket) -> SocketWait {
        let nothing = std::ptr::null_mut;
        // SAFETY: the set is freed in `drop`; the latch is this process's, the socket open (the caller's promise).
        let set = unsafe {
            let set = compat::create_wait_event_set(3);
            for (events, socket, latch) in [
                (pg_sys::WL_LATCH_SET, pg_sys::PGINVALID_SOCKET, pg_sys::MyLatch),
                (pg_sys::WL_EXIT_ON_PM_DEATH, pg_sys::PGINVALID_SOCKET, nothing()),
                (pg_sys::WL_SOCKET_READABLE, socket, nothing()),
            ] {
                pg_sys::AddWaitEventToSet(set, events, socket, latch, nothing().cast());
            }
            set
        };
        SocketWait { set, socket }
    }

    /// Waits until something has arrived, the latch is set (it is reset) or the time is over. Exits the process if the
    /// postmaster died; raises what CHECK_FOR_INTERRUPTS raises.
    pub(crate) fn wait(&self, timeout: Duration) {
        let mut occurred = pg_sys::WaitEvent::default();
        let (milliseconds, what) = (latch::milliseconds(timeout), pg_sys::PG_WAIT_EXTENSION);
        // SAFETY: the set lives as long as this; the buffer holds one event. The next wait reports any other.
        unsafe {
            let count = pg_sys::WaitEventSetWait(self.set, milliseconds, &mut occurred, 1, what);
            if count > 0 && occurred.events & pg_sys::WL_LATCH_SET != 0 {
                pg_sys::ResetLatch(pg_sys::MyLatch);
            }
        }
        pgrx::check_for_interrupts();
    }
}

impl Drop for SocketWait {
    fn drop(&mut self) {
        // SAFETY: freed once.
        unsafe { pg_sys::FreeWaitEventSet(self.set) };
    }
}
