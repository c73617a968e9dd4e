//! Holdback: logical subscribers receive nothing that a promotable standby lacks.
//!
//! Everything that a walsender sends passes through its connection's communication methods, whatever the output plugin,
//! and each message carries its WAL position. The wait is therefore implemented there, the same way on all versions.
//! (`synchronized_standby_slots`, from 17 on, holds back only slots that ask for it.) Keepalives do not wait, but their
//! position is capped at what the standbys have, because a subscriber adopts it.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::{c_char, c_int};
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use pg_ha_model::Lsn;
use pgrx::{pg_guard, pg_sys};

use super::{compression, cork};
use crate::group::consumers;
use crate::group::slot_sync::wait as slot_wait;
use crate::pg::comm::{CommMethods, METHODS};
use crate::pg::{latch, now, server, slot};
use crate::shmem;
use crate::shmem::holdback::{self, Released};

static SERVERS_METHODS: OnceLock<CommMethods> = OnceLock::new();
static OWN_METHODS: OnceLock<CommMethods> = OnceLock::new();
/// The last released position; earlier positions need no check.
static RELEASED: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// When this process first found the controller missing, and when it last checked.
    static ABANDONED: Cell<Option<(Instant, Instant)>> = const { Cell::new(None) };
}

/// Poll interval: standbys usually have a commit within a millisecond.
const FAST_POLL: Duration = Duration::from_millis(1);
const SLOW_POLL: Duration = Duration::from_millis(20);
const FAST_POLL_PERIOD: Duration = Duration::from_millis(100);
/// Keepalive interval during a wait, so that the subscriber need not probe this server.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Only the controller drops lost standbys. If it is missing this long, the server is shutting down or has a fault.
const WITHOUT_CONTROLLER: Duration = Duration::from_secs(3);

/// The message of the frontend protocol that carries those of replication.
const COPY_DATA: c_char = b'd' as c_char;
/// The one with which a stream begins.
const COPY_BOTH_RESPONSE: c_char = b'W' as c_char;
/// A walsender that holds a slot sends this one only for `CREATE_REPLICATION_SLOT`.
const ROW_DESCRIPTION: c_char = b'T' as c_char;
const COMMAND_COMPLETE: c_char = b'C' as c_char;
/// Header of a message of the replication protocol: its kind and a position.
const HEADER: usize = 9;
const DATA: u8 = b'w';
const KEEPALIVE: u8 = b'k';

/// Installs the communication methods if this process, which has just authenticated, is a logical walsender.
pub(crate) fn install() {
    // SAFETY: the table of functions is a constant of the server; its copy lives as long as the process.
    unsafe {
        if pg_sys::am_db_walsender && SERVERS_METHODS.get().is_none() {
            let below = SERVERS_METHODS.get_or_init(|| compression::wrap(*METHODS));
            METHODS = OWN_METHODS.get_or_init(|| CommMethods {
                flush_if_writable,
                is_send_pending,
                put_message,
                put_message_noblock,
                ..*below
            });
        }
    }
}

/// Called after each record, and so without a guard: nothing here panics, or has to be dropped if the server raises.
unsafe extern "C-unwind" fn flush_if_writable() -> c_int {
    match SERVERS_METHODS.get() {
        // SAFETY: the server's own function, in its place.
        Some(methods) if !cork::defers() => unsafe { (methods.flush_if_writable)() },
        _ => 0,
    }
}

/// As [`flush_if_writable`].
unsafe extern "C-unwind" fn is_send_pending() -> bool {
    // SAFETY: the server's own function, in its place.
    !cork::is_corked()
        && SERVERS_METHODS
            .get()
            .is_some_and(|methods| unsafe { (methods.is_send_pending)() })
}

/// Whether output is pending because the subscriber is not reading. The walsender must notice that and wait.
pub(super) fn is_congested() -> bool {
    // SAFETY: looks at the connection's buffer.
    unsafe { is_send_pending() }
}

/// Flushes corked data before a long operation. A lost connection is detected with the next message.
pub(super) fn flush_corked() {
    if cork::release() {
        // SAFETY: between two messages.
        unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| flush_if_writable()) };
    }
}

/// As [`flush_if_writable`]. No hook runs for a replication command, but the client has not been answered yet here.
unsafe extern "C-unwind" fn put_message(kind: c_char, content: *const c_char, length: usize) -> c_int {
    let starts_with = |tag: &[u8]| {
        // SAFETY: the caller's message of `length` bytes, which lives during the call.
        length >= tag.len() && unsafe { core::slice::from_raw_parts(content.cast::<u8>(), tag.len()) } == tag
    };
    match kind {
        COPY_BOTH_RESPONSE => consumers::before_stream(),
        ROW_DESCRIPTION if slot::streams_persistent() => slot_wait::after_create_command(),
        COMMAND_COMPLETE if starts_with(b"DROP_REPLICATION_SLOT") => slot_wait::after_drop(),
        _ => {}
    }
    // SAFETY: the server's own function, with the caller's message.
    SERVERS_METHODS.get().map_or(0, |methods| unsafe {
        (methods.put_message)(kind, content, length)
    })
}

#[pg_guard]
unsafe extern "C-unwind" fn put_message_noblock(kind: c_char, content: *const c_char, length: usize) {
    let Some(methods) = SERVERS_METHODS.get() else {
        return;
    };
    let message = if length == 0 {
        // There may be no address then.
        &[]
    } else {
        // SAFETY: the caller's message of `length` bytes, which lives during the call.
        unsafe { core::slice::from_raw_parts(content.cast::<u8>(), length) }
    };
    if message.first() != Some(&DATA) {
        cork::release();
    }
    let mut changed = None;
    if kind == COPY_DATA
        && let Some((&tag, position)) = message.get(..HEADER).and_then(<[u8]>::split_first)
        && let Ok(position) = position.try_into().map(u64::from_be_bytes)
        && is_held()
    {
        match tag {
            DATA => wait_for(position),
            KEEPALIVE => {
                let limit = released(position);
                if limit < position {
                    // During shutdown the walsender sends keepalives until the subscriber has confirmed everything.
                    end_if_abandoned();
                    let mut copy = message.to_vec();
                    copy[1..HEADER].copy_from_slice(&limit.to_be_bytes());
                    changed = Some(copy);
                }
            }
            _ => {}
        }
    }
    let message = changed.as_deref().unwrap_or(message);
    // SAFETY: the server's own function, with a message that it copies.
    unsafe {
        pg_sys::ffi::pg_guard_ffi_boundary(|| {
            (methods.put_message_noblock)(kind, message.as_ptr().cast(), message.len());
        });
    }
}

/// Holds back what is sent next, as if it had this position.
pub(super) fn await_standbys(position: u64) {
    if SERVERS_METHODS.get().is_some() && is_held() {
        wait_for(position);
    }
}

/// Whether this process decodes for a subscriber of a primary.
fn is_held() -> bool {
    // SAFETY: the slot of this process; a physical one has no database.
    unsafe { pg_sys::MyReplicationSlot.as_ref() }.is_some_and(|slot| slot.data.database != pg_sys::InvalidOid)
        && !server::in_recovery()
}

/// The lesser of `position` and the position up to which subscribers may receive WAL.
fn released(position: u64) -> u64 {
    if position <= RELEASED.load(Relaxed) {
        return position;
    }
    let Some(area) = shmem::area() else {
        return position;
    };
    match holdback::released(area) {
        Released::All => position,
        Released::UpTo(Lsn(limit)) => {
            RELEASED.fetch_max(limit, Relaxed);
            position.min(limit.max(RELEASED.load(Relaxed)))
        }
    }
}

pub(super) fn is_released(position: u64) -> bool {
    released(position) >= position
}

/// The pause within a wait that has begun at this time.
pub(super) fn poll_interval(since: Instant) -> Duration {
    if since.elapsed() < FAST_POLL_PERIOD {
        FAST_POLL
    } else {
        SLOW_POLL
    }
}

/// Waits until standbys have everything before `position`. Ends with the session, the server, and whenever the group
/// stops asking for it.
fn wait_for(position: u64) {
    if is_released(position) {
        return;
    }
    flush_corked();
    let since = Instant::now();
    let mut last_keepalive = since;
    let _entry = HeldSenderGuard::new(position);
    while !is_released(position) {
        latch::wait(poll_interval(since));
        end_if_abandoned();
        if last_keepalive.elapsed() >= KEEPALIVE_INTERVAL {
            last_keepalive = Instant::now();
            send_keepalive();
        }
    }
    // The wait may have consumed a wake-up that was meant for the caller.
    // SAFETY: this process's latch.
    unsafe { pg_sys::SetLatch(pg_sys::MyLatch) };
}

/// Ends the stream if the wait can never end: there is no controller, and no standby will receive the remaining WAL.
fn end_if_abandoned() {
    let controlled = shmem::area().is_none_or(|area| area.controller_pid.load(Acquire) != 0);
    let now = Instant::now();
    // An old observation belongs to an earlier wait.
    let before = ABANDONED
        .get()
        .filter(|(_, seen)| now - *seen < Duration::from_secs(1));
    let since = (!controlled).then(|| before.map_or(now, |(since, _)| since));
    ABANDONED.set(since.map(|since| (since, now)));
    if since.is_some_and(|since| since.elapsed() >= WITHOUT_CONTROLLER) {
        report!(
            ERRCODE_ADMIN_SHUTDOWN,
            "terminating logical replication because no standby has the next changes"
        )
        .detail(
            "The server is shutting down, or its pg_ha controller is not running. The subscriber will \
             receive the changes after it reconnects.",
        )
        .raise();
    }
}

/// Sends a keepalive to the subscriber. Replies are read after the wait.
fn send_keepalive() {
    let Some(methods) = SERVERS_METHODS.get() else {
        return;
    };
    // SAFETY: the entry of this walsender, where the position is that of the last record that was decoded.
    let decoded = unsafe { pg_sys::MyWalSnd.as_ref() }.map_or(0, |sender| sender.sentPtr);
    let mut message = vec![KEEPALIVE];
    message.extend(released(decoded).to_be_bytes());
    message.extend(now().to_be_bytes());
    message.push(0);
    // SAFETY: the server's own functions; between two messages another one may go.
    let lost = unsafe {
        pg_sys::ffi::pg_guard_ffi_boundary(|| {
            (methods.put_message_noblock)(COPY_DATA, message.as_ptr().cast(), message.len());
            (methods.flush_if_writable)()
        })
    };
    if lost != 0 {
        report!(
            ERRCODE_CONNECTION_FAILURE,
            "connection to subscriber lost while waiting for standbys"
        )
        .raise();
    }
}

/// This process's entry in the list of held-back senders, for `ha.status_slots`.
struct HeldSenderGuard(Option<&'static crate::shmem::layout::HeldSender>);

impl HeldSenderGuard {
    fn new(position: u64) -> HeldSenderGuard {
        let pid = server::process_id();
        let entry = shmem::area().and_then(|area| {
            area.held_senders.iter().find(|entry| {
                let other = entry.pid.load(Acquire);
                (other == pid || other == 0 || !server::is_backend(other))
                    && entry.pid.compare_exchange(other, pid, Release, Relaxed).is_ok()
            })
        });
        if let Some(entry) = entry {
            entry.position.store(position, Release);
        }
        HeldSenderGuard(entry)
    }
}

impl Drop for HeldSenderGuard {
    fn drop(&mut self) {
        if let Some(entry) = self.0 {
            entry.position.store(0, Release);
            entry.pid.store(0, Release);
        }
    }
}
