//! Checkpoints, recovery conflicts, and reading the WAL.

use pg_ha_model::Lsn;
use pgrx::pg_sys;

/// The flag for a checkpoint that is not spread over time.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
pub(crate) const FAST_CHECKPOINT: u32 = pg_sys::CHECKPOINT_IMMEDIATE;
#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
pub(crate) const FAST_CHECKPOINT: u32 = pg_sys::CHECKPOINT_FAST;

/// Startup options that make a walsender send all WAL before its server stops, whatever the server's settings are.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
pub(crate) const SEND_ALL_AT_SHUTDOWN: &str = "";
#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
pub(crate) const SEND_ALL_AT_SHUTDOWN: &str = " -c wal_sender_shutdown_timeout=-1";

/// Whether the walreceiver is in the state "connecting" of PostgreSQL 19, in which it is ready to display already.
pub(crate) fn receiver_connects() -> bool {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    return false;
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    // SAFETY: shared memory that is there from the server's start; the function takes its spinlock.
    return unsafe { pg_sys::WalRcvGetState() } == pg_sys::WalRcvState::WALRCV_CONNECTING;
}

/// Tells a backend that its snapshot conflicts with recovery. An idle backend ignores it.
///
/// # Safety
/// `process` is an entry of the array of processes.
pub(crate) unsafe fn signal_snapshot_conflict(process: *mut pg_sys::PGPROC, pid: i32) {
    // SAFETY: both functions do nothing if the process has exited. With -1, the server looks for its number.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        {
            let _ = process;
            pg_sys::SendProcSignal(
                pid,
                pg_sys::ProcSignalReason::PROCSIG_RECOVERY_CONFLICT_SNAPSHOT,
                -1,
            );
        }
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
        pg_sys::SignalRecoveryConflict(
            process,
            pid,
            pg_sys::RecoveryConflictReason::RECOVERY_CONFLICT_SNAPSHOT,
        );
    }
}

/// Positions a reader at the first record from `start` on, and returns its LSN; 0 if there is none.
///
/// # Safety
/// The reader is allocated, and its callbacks work in this process.
pub(crate) unsafe fn find_next_record(reader: *mut pg_sys::XLogReaderState, start: u64) -> u64 {
    // SAFETY: the caller's promise; the reader owns the text of an error.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        return pg_sys::XLogFindNextRecord(reader, start);
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
        return pg_sys::XLogFindNextRecord(reader, start, &mut std::ptr::null_mut());
    }
}

/// How far the WAL summarizer has read; 0 if there has been none.
pub(crate) fn summarizer_position() -> Lsn {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    return Lsn(0);
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    {
        let (mut timeline, mut stored, mut read, mut pid) = (0, 0, 0, 0);
        // SAFETY: copies four words of shared memory under their lock, which nobody holds for longer.
        unsafe {
            pg_sys::GetWalSummarizerState(&raw mut timeline, &raw mut stored, &raw mut read, &raw mut pid);
        }
        Lsn(read)
    }
}

/// Ends a pause of the WAL summarizer, if one runs.
pub(crate) fn wake_summarizer() {
    #[cfg(feature = "pg17")]
    // SAFETY: sets a latch in shared memory.
    unsafe {
        pg_sys::SetWalSummarizerLatch();
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    // SAFETY: sets a latch in shared memory.
    unsafe {
        pg_sys::WakeupWalSummarizer();
    }
}
