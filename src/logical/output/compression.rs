//! Compression in a walsender: communication methods that pack CopyData messages, if the subscriber has asked for it.
//!
//! A packet is made whenever the server flushes or sends another kind of message, so nothing is delayed or reordered.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::{c_char, c_int};
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_compression::{Compressor, Error};
use pg_ha_replication::subscription_options::Compression;
use pgrx::{pg_guard, pg_sys};

use crate::guc;
use crate::pg::comm::CommMethods;
use crate::pg::session;

const COPY_DATA: c_char = b'd' as c_char;
const EOF: c_int = -1;

static SERVER: OnceLock<CommMethods> = OnceLock::new();
/// Decided at the first CopyData message.
static IS_WANTED: OnceLock<bool> = OnceLock::new();
/// False while the compressor is in use, so that a message from a signal handler or about its failure passes it by.
static HAS_UNSENT: AtomicBool = AtomicBool::new(false);

thread_local! {
    static COMPRESSOR: RefCell<Option<Compressor>> = const { RefCell::new(None) };
}

/// The methods to use in place of the server's.
pub(super) fn wrap(server: CommMethods) -> CommMethods {
    CommMethods {
        flush,
        flush_if_writable,
        is_send_pending,
        put_message,
        put_message_noblock,
        ..*SERVER.get_or_init(|| server)
    }
}

/// Whether the subscriber has asked for compression. The provider's own configuration is no request: a subscriber may
/// be unable to read packets.
fn is_wanted() -> bool {
    *IS_WANTED.get_or_init(|| {
        guc::stream_compression() == Compression::On && session::has_set(c"ha.stream_compression")
    })
}

fn with_compressor<R>(work: impl FnOnce(&mut Compressor) -> Result<R, Error>) -> R {
    HAS_UNSENT.store(false, Relaxed);
    let outcome = COMPRESSOR.with_borrow_mut(|slot| -> Result<R, Error> {
        let compressor = match slot {
            Some(compressor) => compressor,
            None => slot.insert(Compressor::new()?),
        };
        let result = work(compressor)?;
        HAS_UNSENT.store(compressor.has_unsent(), Relaxed);
        Ok(result)
    });
    // The subscriber could read nothing that follows.
    outcome.unwrap_or_else(|error| pgrx::FATAL!("could not compress data for the subscriber: {error}"))
}

/// Passes a message to the server.
///
/// # Safety
/// `content` has `length` bytes. The server may raise an error.
unsafe fn pass_on(kind: c_char, content: *const c_char, length: usize, may_block: bool) -> c_int {
    // SAFETY: the server's own functions, which copy the message.
    SERVER.get().map_or(EOF, |server| unsafe {
        if may_block {
            return (server.put_message)(kind, content, length);
        }
        (server.put_message_noblock)(kind, content, length);
        0
    })
}

#[pg_guard]
extern "C-unwind" fn send_packet(may_block: bool) -> c_int {
    // SAFETY: a slice's address and length; an error unwinds from the boundary.
    let send = |packet: &[u8]| unsafe {
        pg_sys::ffi::pg_guard_ffi_boundary(|| {
            pass_on(COPY_DATA, packet.as_ptr().cast(), packet.len(), may_block)
        })
    };
    with_compressor(|compressor| compressor.flush(send))
}

/// Returns the server's methods, unless the connection is lost.
fn send_unsent(may_block: bool) -> Option<&'static CommMethods> {
    SERVER
        .get()
        .filter(|_| !HAS_UNSENT.load(Relaxed) || send_packet(may_block) == 0)
}

/// Like the methods below it has no guard: nothing here panics, or has to be dropped if the server raises.
///
/// # Safety
/// `content` has `length` bytes.
unsafe fn put(kind: c_char, content: *const c_char, length: usize, may_block: bool) -> c_int {
    // The server's put_message_noblock brings each packet back through put_message.
    let is_packet = || COMPRESSOR.with(|compressor| compressor.try_borrow().is_err());
    if kind != COPY_DATA || length == 0 || !is_wanted() || is_packet() {
        // SAFETY: the caller's message, unchanged.
        return send_unsent(may_block).map_or(EOF, |_| unsafe { pass_on(kind, content, length, may_block) });
    }
    // SAFETY: the message is not empty, so it has an address, and it lives during the call.
    let message = unsafe { std::slice::from_raw_parts(content.cast(), length) };
    if with_compressor(|compressor| compressor.push(message)) {
        send_packet(may_block)
    } else {
        0
    }
}

unsafe extern "C-unwind" fn put_message(kind: c_char, content: *const c_char, length: usize) -> c_int {
    // SAFETY: the server passes a message and its length.
    unsafe { put(kind, content, length, true) }
}

unsafe extern "C-unwind" fn put_message_noblock(kind: c_char, content: *const c_char, length: usize) {
    // SAFETY: the server passes a message and its length.
    unsafe { put(kind, content, length, false) };
}

extern "C-unwind" fn flush() -> c_int {
    // SAFETY: the server's own function, in its place.
    send_unsent(true).map_or(EOF, |server| unsafe { (server.flush)() })
}

extern "C-unwind" fn flush_if_writable() -> c_int {
    // SAFETY: the server's own function, in its place.
    send_unsent(false).map_or(EOF, |server| unsafe { (server.flush_if_writable)() })
}

extern "C-unwind" fn is_send_pending() -> bool {
    // SAFETY: the server's own function, in its place.
    HAS_UNSENT.load(Relaxed)
        || SERVER
            .get()
            .is_some_and(|server| unsafe { (server.is_send_pending)() })
}
