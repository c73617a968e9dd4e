//! A torn record: the primary was lost while it sent a record that continues in the next segment.
//!
//! The next timeline begins where that record does. A standby that has read the record's first part still waits for the
//! next segment, and asks for the new timeline from there. It thus never gets the start of that timeline, and its startup
//! process ends with a PANIC when it looks for it.
//!
//! So the walreceiver starts at the segment of the fork instead. Replay goes on once the stream has entered the awaited
//! segment. A promotion before that would drop all that has been streamed, so the walreceiver confirms none of it.

use std::ffi::{c_char, c_int};
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::Lsn;
use pgrx::pg_sys::{self, WalRcvStreamOptions, WalReceiverConn, WalReceiverFunctionsType};

use super::{feedback, segment_size};
use crate::pg::server;

/// The functions of `libpqwalreceiver`.
static ORIGINAL: OnceLock<WalReceiverFunctionsType> = OnceLock::new();
/// In a walreceiver whose start was moved back: the start that it was asked for. Otherwise 0.
static AWAITED: AtomicU64 = AtomicU64::new(0);

/// Wraps two of the walreceiver's functions, also for its [`feedback`]. For the postmaster, whose children inherit them.
pub(crate) fn register() {
    // SAFETY: the library points the variable at its table of functions when it is first loaded, and a later load does
    // nothing. The copy of that table is never freed.
    unsafe {
        pg_sys::load_file(c"libpqwalreceiver".as_ptr(), false);
        let original = *ORIGINAL.get_or_init(|| *pg_sys::WalReceiverFunctions);
        pg_sys::WalReceiverFunctions = Box::leak(Box::new(WalReceiverFunctionsType {
            walrcv_startstreaming: Some(start_streaming),
            walrcv_send: Some(send),
            ..original
        }));
    }
}

/// The start of the segment that replay waits for, while nothing of it has arrived.
pub(crate) fn awaited_segment() -> Option<Lsn> {
    if !server::in_recovery() {
        return None;
    }
    let mut timeline = 0;
    // SAFETY: reads shared memory that is there from the server's start. The requested start is one aligned word.
    let (requested, received) = unsafe {
        let receiver = pg_sys::WalRcv.as_ref()?;
        (
            std::ptr::read_volatile(&raw const receiver.receiveStart),
            pg_sys::GetWalRcvFlushRecPtr(std::ptr::null_mut(), &raw mut timeline),
        )
    };
    (received == requested && skipped_segment(requested, timeline).is_some()).then_some(Lsn(requested))
}

/// The start of the segment in which `timeline` begins, if a stream from `start` would leave that segment out.
fn skipped_segment(start: u64, timeline: pg_sys::TimeLineID) -> Option<u64> {
    let mut replayed_timeline = 0;
    // SAFETY: reads shared memory.
    let replayed = unsafe { pg_sys::GetXLogReplayRecPtr(&raw mut replayed_timeline) };
    // The startup process asks for a later timeline only when it has replayed up to the fork. Before it has read its
    // checkpoint it has no position.
    let is_at_fork = replayed_timeline != 0 && replayed_timeline < timeline;
    let segment = replayed - replayed % segment_size();
    (is_at_fork && segment < start).then_some(segment)
}

/// Has no destructors, since an ERROR of the original jumps over it.
unsafe extern "C-unwind" fn start_streaming(
    connection: *mut WalReceiverConn,
    options: *const WalRcvStreamOptions,
) -> bool {
    let Some(original) = ORIGINAL
        .get()
        .and_then(|functions| functions.walrcv_startstreaming)
    else {
        return false;
    };
    // SAFETY: the server's own arguments. A stream that is not logical has the physical options. The walreceiver writes
    // each message's WAL at the position that the message names.
    unsafe {
        if (*options).logical {
            return original(connection, options);
        }
        let mut moved = *options;
        let skipped = skipped_segment(moved.startpoint, moved.proto.physical.startpointTLI);
        AWAITED.store(skipped.map_or(0, |_| moved.startpoint), Relaxed);
        moved.startpoint = skipped.unwrap_or(moved.startpoint);
        original(connection, &raw const moved)
    }
}

/// Has no destructors, since an ERROR of the original jumps over it.
unsafe extern "C-unwind" fn send(connection: *mut WalReceiverConn, message: *const c_char, length: c_int) {
    let Some(original) = ORIGINAL.get().and_then(|functions| functions.walrcv_send) else {
        return;
    };
    // SAFETY: the server's own arguments, with a message of that length.
    unsafe {
        let awaited = AWAITED.load(Relaxed);
        let bytes = std::slice::from_raw_parts(message.cast::<u8>(), length.unsigned_abs() as usize);
        if awaited != 0 && confirmed_position(bytes).is_some_and(|flushed| flushed <= awaited) {
            return;
        }
        original(connection, message, length);
        if let Some(report) = feedback::after(bytes) {
            original(connection, report.as_ptr().cast(), report.len() as c_int);
        }
    }
}

/// The flush position in a standby status update. It follows the tag and the write position.
fn confirmed_position(message: &[u8]) -> Option<u64> {
    let flushed = message.strip_prefix(b"r")?.get(8..16)?;
    Some(u64::from_be_bytes(flushed.try_into().ok()?))
}
