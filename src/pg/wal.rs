//! WAL positions, walsenders, the walreceiver and physical slots: non-blocking reads of shared memory, and small
//! requests. All of it works in a process without a database, also during recovery.

mod feedback;
pub(crate) mod files;
pub(crate) mod records;
pub(crate) mod tablespace_redo;
pub(crate) mod torn_record;

use std::cell::Cell;
use std::ffi::{CStr, CString};
use std::sync::atomic::Ordering::Acquire;
use std::sync::atomic::fence;

use pg_ha_model::group::WalEnd;
use pg_ha_model::wal::history_name;
use pg_ha_model::{Lsn, Timeline};
use pg_ha_replication::apply::timeline_history::TimelineHistory;
use pgrx::pg_sys;

use super::error::{Report, SqlResult};
use super::slot::{self, logical};
use super::{bgworker, compat, server};

/// Where the WAL ends that this server would have after a crash or a promotion.
///
/// On a standby that is what was received and flushed, where that is further than what was replayed: before the first
/// byte of a stream has come, the receiver's position is where it *asked* for one, at a segment's beginning. After a
/// [torn record](torn_record) that lies beyond the WAL.
pub(crate) fn end() -> WalEnd {
    // SAFETY: reads shared memory.
    unsafe {
        if !pg_sys::RecoveryInProgress() {
            let mut timeline = 0;
            let lsn = pg_sys::GetFlushRecPtr(&mut timeline);
            return WalEnd {
                timeline: Timeline(timeline),
                lsn: Lsn(lsn),
            };
        }
        let (mut received_timeline, mut replayed_timeline) = (0, 0);
        let received = pg_sys::GetWalRcvFlushRecPtr(std::ptr::null_mut(), &mut received_timeline);
        let replayed = pg_sys::GetXLogReplayRecPtr(&mut replayed_timeline);
        if received > replayed && torn_record::awaited_segment() != Some(Lsn(received)) {
            WalEnd {
                timeline: Timeline(received_timeline),
                lsn: Lsn(received),
            }
        } else {
            WalEnd {
                timeline: Timeline(replayed_timeline),
                lsn: Lsn(replayed),
            }
        }
    }
}

/// The timelines of the WAL up to [`end`].
pub(crate) fn history() -> TimelineHistory {
    let timeline = end().timeline;
    let file = server::data_directory()
        .join("pg_wal")
        .join(history_name(timeline));
    // A server on its first timeline has none.
    TimelineHistory::from_history_file(timeline, &super::encoding::read_file(file).unwrap_or_default())
}

/// Whether a standby has reached the end of its local WAL. After a start it replays that WAL first, and until then the
/// replay position says nothing about what it once acknowledged.
pub(crate) fn end_is_known() -> bool {
    // The startup process asks for a stream, and so sets this position, once there is nothing more here.
    // SAFETY: reads shared memory.
    let received = unsafe { pg_sys::GetWalRcvFlushRecPtr(std::ptr::null_mut(), std::ptr::null_mut()) };
    received != 0 || recovery_waits_for_wal()
}

/// Whether the startup process has nothing to replay, and no upstream to stream from; or waits for a stream.
pub(crate) fn recovery_waits_for_wal() -> bool {
    const WAITS: [u32; 2] = [
        pg_sys::WaitEventActivity::WAIT_EVENT_RECOVERY_WAL_STREAM,
        pg_sys::WaitEventTimeout::WAIT_EVENT_RECOVERY_RETRIEVE_RETRY_INTERVAL,
    ];
    recovery_waits(|event| WAITS.contains(&event))
}

/// Whether `recovery_min_apply_delay` is set.
pub(crate) fn has_apply_delay() -> bool {
    // SAFETY: the value of a setting.
    unsafe { pg_sys::recovery_min_apply_delay > 0 }
}

/// Whether the startup process waits until a commit is old enough to be replayed.
pub(crate) fn recovery_waits_for_delay() -> bool {
    has_apply_delay()
        && recovery_waits(|event| event == pg_sys::WaitEventTimeout::WAIT_EVENT_RECOVERY_APPLY_DELAY)
}

/// Whether the startup process waits for a session: for its lock, its pin of a buffer, its snapshot or its files.
pub(crate) fn recovery_waits_for_reads() -> bool {
    // Its name is not the same in all versions. From 19 on, its class also has the locks on a buffer's content.
    const BUFFER_PIN: u32 = 0x0400_0000;
    const WAITS: [u32; 3] = [
        BUFFER_PIN,
        pg_sys::WaitEventIPC::WAIT_EVENT_RECOVERY_CONFLICT_SNAPSHOT,
        pg_sys::WaitEventIPC::WAIT_EVENT_RECOVERY_CONFLICT_TABLESPACE,
    ];
    recovery_waits(|event| event & 0xFF00_0000 == pg_sys::PG_WAIT_LOCK || WAITS.contains(&event))
}

/// Whether the startup process waits for something that none of the server's other own processes ever waits for.
fn recovery_waits(is_meant: impl Fn(u32) -> bool) -> bool {
    // SAFETY: the array has as many elements as its head says, those of sessions and workers first, and lives as long as the
    // server. What a process waits for is one word, which it writes without a lock.
    let waits = unsafe {
        let Some(header) = pg_sys::ProcGlobal.as_ref() else {
            return false;
        };
        (pg_sys::MaxBackends as usize..header.allProcCount as usize)
            .map(|index| std::ptr::read_volatile(&raw const (*header.allProcs.add(index)).wait_event_info))
            .any(is_meant)
    };
    // Callers conclude that a position which they read next is final, so it must not be read before this.
    fence(Acquire);
    waits
}

/// The end of the WAL of a primary, on disk or not.
fn inserted() -> Lsn {
    // SAFETY: reads shared memory; not during recovery.
    Lsn(unsafe { pg_sys::GetXLogInsertRecPtr() })
}

/// Runs `work` while a primary writes no WAL, unless it is doing so now. `work` gets the number of the last segment that is in
/// use, and must not raise.
pub(crate) fn unless_writing<R>(work: impl FnOnce(u64) -> R) -> Option<R> {
    /// WALWriteLock of storage/lwlocknames.h, in all supported versions.
    const WAL_WRITE_LOCK: usize = 8;
    // SAFETY: the array of individual locks is in shared memory and has this element. The lock is released here, or by
    // the exit of the process.
    unsafe {
        let lock = &raw mut (*pg_sys::MainLWLockArray.add(WAL_WRITE_LOCK)).lock;
        pg_sys::LWLockConditionalAcquire(lock, pg_sys::LWLockMode::LW_EXCLUSIVE).then(|| {
            let result = work(inserted().0 / segment_size());
            pg_sys::LWLockRelease(lock);
            result
        })
    }
}

/// Where the last record of a primary's WAL ends. [`inserted`] is where the next one begins: behind the head of a page, where
/// that one comes first on it, and there is nothing to flush there.
pub(crate) fn end_of_records() -> u64 {
    // SizeOfXLogLongPHD and SizeOfXLogShortPHD, of the first page of a segment and of others, are both aligned to 8 bytes.
    let long = size_of::<pg_sys::XLogLongPageHeaderData>().next_multiple_of(8) as u64;
    let short = size_of::<pg_sys::XLogPageHeaderData>().next_multiple_of(8) as u64;
    let next = inserted().0;
    if next % segment_size() == long {
        next - long
    } else if next % u64::from(pg_sys::XLOG_BLCKSZ) == short {
        next - short
    } else {
        next
    }
}

/// Asks the walwriter to write and flush up to here, without waiting for it. There must be WAL up to here: else the server
/// panics.
pub(crate) fn flush_soon(lsn: Lsn) {
    // SAFETY: stores the position in shared memory and sets the walwriter's latch.
    unsafe { pg_sys::XLogSetAsyncXactLSN(lsn.0) };
}

/// Up to where a standby has replayed.
pub(crate) fn replayed() -> Lsn {
    // SAFETY: reads shared memory.
    Lsn(unsafe { pg_sys::GetXLogReplayRecPtr(std::ptr::null_mut()) })
}

/// The commit time (TimestampTz) of the last replayed transaction; 0: none.
pub(crate) fn last_replayed_commit() -> i64 {
    // SAFETY: reads shared memory.
    unsafe { pg_sys::GetLatestXTime() }
}

/// Whether this server replays WAL as a standby, or to reach a target, rather than after a crash.
pub(crate) fn is_standby() -> bool {
    // SAFETY: reads shared memory.
    unsafe {
        match pg_sys::GetRecoveryState() {
            pg_sys::RecoveryState::RECOVERY_STATE_ARCHIVE => true,
            // That is the state until the first checkpoint is read, which a rewound server may have to stream.
            pg_sys::RecoveryState::RECOVERY_STATE_CRASH => {
                pg_sys::GetWalRcvFlushRecPtr(std::ptr::null_mut(), std::ptr::null_mut()) != 0
            }
            _ => false,
        }
    }
}

/// Whether a standby accepts sessions, so that its data are consistent.
pub(crate) fn is_consistent() -> bool {
    // SAFETY: reads shared memory.
    unsafe { pg_sys::HotStandbyActive() }
}

/// The number of the newest segment that a checkpoint has removed since the server started; 0 if none.
pub(crate) fn last_removed_segment() -> u64 {
    // SAFETY: reads shared memory.
    unsafe { pg_sys::XLogGetLastRemovedSegno() }
}

/// Bytes of a WAL segment.
pub(crate) fn segment_size() -> u64 {
    // SAFETY: set when the server starts.
    u64::from(unsafe { pg_sys::wal_segment_size }.unsigned_abs()).max(1)
}

/// Whether a walreceiver runs, streaming or not.
pub(crate) fn receiver_runs() -> bool {
    // SAFETY: reads shared memory.
    unsafe { pg_sys::WalRcvRunning() }
}

/// Whether a walreceiver streams.
pub(crate) fn receiver_streams() -> bool {
    // SAFETY: reads shared memory.
    unsafe { pg_sys::WalRcvStreaming() }
}

/// Ends a pause of the startup process, which waits for `wal_retrieve_retry_interval` after a stream has ended.
pub(crate) fn wake_recovery() {
    // SAFETY: sets a latch in shared memory that is there from the server's start; the waiter rechecks and continues.
    unsafe { pg_sys::WakeupRecovery() }
}

/// Whether the walreceiver has a connection to its upstream. It counts as streaming even while it is still connecting.
pub(crate) fn receiver_is_connected() -> bool {
    // SAFETY: shared memory that is there from the server's start; one byte, read without its lock. Each walreceiver sets it
    // when it has connected, or from 19 on before, and clears it when it exits.
    let is_connected = unsafe {
        pg_sys::WalRcv
            .as_ref()
            .is_some_and(|receiver| std::ptr::read_volatile(&raw const receiver.ready_to_display))
    };
    is_connected && receiver_streams() && !compat::wal::receiver_connects()
}

/// Whether the walreceiver is connected, and this server has heard from a primary since it started.
pub(crate) fn receiver_has_stream() -> bool {
    // SAFETY: shared memory that is there from the server's start; one word, read without its lock, which is 0 until a primary
    // has said something.
    let heard = unsafe {
        pg_sys::WalRcv
            .as_ref()
            .is_some_and(|receiver| std::ptr::read_volatile(&raw const receiver.latestWalEnd) != 0)
    };
    heard && receiver_is_connected()
}

/// Ends the walreceiver, if one runs. The startup process starts another one unless it has read by then that there is
/// no upstream.
pub(crate) fn terminate_receiver() {
    super::latch::terminate(receiver_pid());
}

/// Ends a pause of the walreceiver, if one runs.
pub(crate) fn wake_receiver() {
    super::latch::wake(receiver_pid());
}

/// 0 if there is no walreceiver.
fn receiver_pid() -> i32 {
    // SAFETY: shared memory that is there from the server's start; one word, read without its lock: a receiver that has
    // just ended gets no signal, or one that its successor tolerates.
    unsafe {
        pg_sys::WalRcv
            .as_ref()
            .map_or(0, |receiver| std::ptr::read_volatile(&raw const receiver.pid))
    }
}

/// Cancels what sessions read on a standby, as the server does when a read has kept replay waiting for too long. The
/// `spared` processes follow only if several calls have not let replay advance, since they may be what it waits for.
pub(crate) fn cancel_reads(spared: &[i32]) {
    const SPARING_CALLS: u32 = 4;
    thread_local! {
        static CALLS: Cell<(Lsn, u32)> = const { Cell::new((Lsn(0), 0)) };
    }
    let (position, (last, calls)) = (replayed(), CALLS.get());
    let calls = if last == position {
        calls.saturating_add(1)
    } else {
        1
    };
    CALLS.set((position, calls));
    // SAFETY: the array begins with the entries of sessions and workers, and lives as long as the server. Each field that
    // is read is one word.
    unsafe {
        for index in 0..pg_sys::MaxBackends as usize {
            let process = (*pg_sys::ProcGlobal).allProcs.add(index);
            let pid = (&raw const (*process).pid).read_volatile();
            let has_database = (&raw const (*process).databaseId).read_volatile() != pg_sys::InvalidOid;
            if pid > 0 && has_database && (calls > SPARING_CALLS || !spared.contains(&pid)) {
                compat::wal::signal_snapshot_conflict(process, pid);
            }
        }
    }
}

/// In the startup process: releases the locks that it holds for the primary's open and prepared transactions.
pub(crate) fn release_replayed_locks() {
    // SAFETY: its list of those locks exists in hot standby. It reads its configuration only between two records, and the
    // server makes the same call there when recovery ends.
    unsafe {
        if server::is_startup_process() && pg_sys::standbyState != pg_sys::HotStandbyState::STANDBY_DISABLED {
            pg_sys::StandbyReleaseAllLocks();
        }
    }
}

/// The last checkpoint, or restartpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Checkpoint {
    pub(crate) timeline: Timeline,
    /// Where its record is.
    pub(crate) record: Lsn,
    /// From where a recovery by it begins.
    pub(crate) redo: Lsn,
}

/// The last checkpoint according to the control file; None if that cannot be read now.
pub(crate) fn checkpoint() -> Option<Checkpoint> {
    control_file(|file| Checkpoint {
        timeline: Timeline(file.checkPointCopy.ThisTimeLineID),
        record: Lsn(file.checkPoint),
        redo: Lsn(file.checkPointCopy.redo),
    })
}

/// The timeline from which on a server that starts looks for later ones: that of its last checkpoint, or the one up to
/// which it has to recover.
pub(crate) fn own_timeline() -> Option<Timeline> {
    control_file(|file| Timeline(file.checkPointCopy.ThisTimeLineID.max(file.minRecoveryPointTLI)))
}

/// The number that all copies of one `initdb` share, before the server has started.
pub(crate) fn system_identifier() -> Option<u64> {
    control_file(|file| file.system_identifier)
}

/// Reads the control file from disk. None: its checksum is wrong, as while it is being written.
pub(crate) fn control_file<R>(read: impl FnOnce(&pg_sys::ControlFileData) -> R) -> Option<R> {
    let mut intact = false;
    // SAFETY: the directory's name is a zero-terminated text; the result is palloc'ed, and freed here.
    unsafe {
        let file = pg_sys::get_controlfile(pg_sys::DataDir, &mut intact);
        let found = file.as_ref().map(read);
        if !file.is_null() {
            pg_sys::pfree(file.cast());
        }
        found.filter(|_| intact)
    }
}

/// Asks the checkpointer for a checkpoint now, without waiting for it.
pub(crate) fn request_checkpoint() {
    let flags = compat::wal::FAST_CHECKPOINT | pg_sys::CHECKPOINT_FORCE;
    // SAFETY: without the flag to wait it sets a flag in shared memory and signals the checkpointer.
    let asked = bgworker::catch(|| unsafe {
        pg_sys::ffi::pg_guard_ffi_boundary(|| RequestCheckpoint(flags as core::ffi::c_int));
    });
    // There is no checkpointer during startup and shutdown. The caller retries.
    drop(asked);
}

/// Hurries a running checkpoint or restartpoint, and waits until the next one is over. A standby skips that one unless
/// it has replayed another checkpoint.
pub(crate) fn await_checkpoint() -> SqlResult<()> {
    let flags = compat::wal::FAST_CHECKPOINT | pg_sys::CHECKPOINT_WAIT;
    // SAFETY: signals the checkpointer, and waits interruptibly on a condition variable; needs no transaction.
    let waited = bgworker::catch(|| unsafe {
        pg_sys::ffi::pg_guard_ffi_boundary(|| RequestCheckpoint(flags as core::ffi::c_int));
    });
    waited.map_err(Report::from)
}

unsafe extern "C-unwind" {
    fn RequestCheckpoint(flags: core::ffi::c_int);
}

/// The value that this process, and so the postmaster, has read for `synchronous_standby_names`.
pub(crate) fn synchronous_names() -> String {
    server::setting("synchronous_standby_names").unwrap_or_default()
}

/// Whether commits wait for standbys at all, as published by the checkpointer.
pub(crate) fn synchronous_names_in_force() -> bool {
    // SAFETY: shared memory that is there from the server's start; one byte, read without a lock.
    unsafe { compat::synchronous_standbys_defined(pg_sys::WalSndCtl) }
}

/// A walsender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sender {
    pub(crate) pid: i32,
    pub(crate) streams: bool,
    pub(crate) sent: Lsn,
    pub(crate) flushed: Lsn,
    pub(crate) applied: Lsn,
    /// When its client last reported, by the client's clock.
    pub(crate) replied_at: pg_ha_model::PgTimestamp,
    /// 0: commits do not wait for it.
    pub(crate) synchronous_priority: i32,
}

/// All walsenders that run, logical ones too.
///
/// One that is just starting may show the positions of its entry's previous owner. To rely on a walsender's positions,
/// learn that it has got further than that *before* this call, as [`crate::shmem::streams::MemberSenders`] does.
pub(crate) fn senders() -> Vec<Sender> {
    // SAFETY: each is an entry of the array.
    sender_entries()
        .filter_map(|entry| unsafe { read_sender(entry) })
        .collect()
}

/// The one of [`senders`] that has this process id.
pub(crate) fn sender(pid: i32) -> Option<Sender> {
    // SAFETY: each is an entry of the array, whose owner is one aligned word.
    unsafe {
        let entry = sender_entries().find(|entry| (&raw const (**entry).pid).read_volatile() == pid)?;
        read_sender(entry).filter(|sender| sender.pid == pid)
    }
}

/// The server's array of walsenders.
#[inline]
fn sender_entries() -> impl Iterator<Item = *const pg_sys::WalSnd> {
    // SAFETY: the array has max_wal_senders elements and lives as long as the server.
    let (first, count) = unsafe {
        if pg_sys::WalSndCtl.is_null() {
            (std::ptr::null(), 0)
        } else {
            (
                (&raw const (*pg_sys::WalSndCtl).walsnds).cast::<pg_sys::WalSnd>(),
                pg_sys::max_wal_senders,
            )
        }
    };
    (0..usize::try_from(count).unwrap_or_default()).map(move |index| first.wrapping_add(index))
}

/// None if the entry is free, or has changed its owner meanwhile: the next owner's positions must not count for this one.
///
/// The entry's spinlock is not taken, since a walsender that is stopped while it holds it would block the caller.
///
/// # Safety
/// `entry` points into the server's array of walsenders.
unsafe fn read_sender(entry: *const pg_sys::WalSnd) -> Option<Sender> {
    // SAFETY: the caller's promise. Each field is one aligned word, which is read whole.
    unsafe {
        let owner = || (&raw const (*entry).pid).read_volatile();
        let pid = owner();
        if pid == 0 {
            return None;
        }
        // The fences keep these reads between the two of the owner. A processor such as arm64 would reorder them.
        fence(Acquire);
        let sender = Sender {
            pid,
            streams: (&raw const (*entry).state).read_volatile()
                == pg_sys::WalSndState::WALSNDSTATE_STREAMING,
            sent: Lsn((&raw const (*entry).sentPtr).read_volatile()),
            flushed: Lsn((&raw const (*entry).flush).read_volatile()),
            applied: Lsn((&raw const (*entry).apply).read_volatile()),
            replied_at: pg_ha_model::PgTimestamp((&raw const (*entry).replyTime).read_volatile()),
            synchronous_priority: (&raw const (*entry).sync_standby_priority).read_volatile(),
        };
        fence(Acquire);
        (owner() == pid).then_some(sender)
    }
}

/// The pid of a slot's client: 0 if the slot is inactive, None if there is no such slot.
pub(crate) fn slot_reader(name: &str) -> Option<i32> {
    let name = CString::new(name).ok()?;
    // SAFETY: looks the name up under the slots' lock; a slot's entry is never freed, and its reader is one word.
    unsafe {
        let slot = pg_sys::SearchNamedReplicationSlot(name.as_ptr(), true);
        (!slot.is_null()).then(|| compat::slot::client_of(slot))
    }
}

/// A slot's restart LSN. For a standby's slot, this is the position that the standby has confirmed.
pub(crate) fn slot_position(name: &str) -> Lsn {
    let Ok(name) = CString::new(name) else {
        return Lsn(0);
    };
    // SAFETY: as above; the position is one word.
    unsafe { pg_sys::SearchNamedReplicationSlot(name.as_ptr(), true).as_ref() }
        .map_or(Lsn(0), |slot| Lsn(slot.data.restart_lsn))
}

/// The names of all slots that this extension keeps for standbys.
pub(crate) fn standby_slots() -> Vec<String> {
    let mut found = Vec::new();
    // SAFETY: the array has max_replication_slots elements and lives as long as the server. A slot that is created or
    // dropped at this moment shows one name or the other; both are looked up again before anything is done.
    unsafe {
        let Some(control) = pg_sys::ReplicationSlotCtl.as_ref() else {
            return found;
        };
        let slots = (&raw const control.replication_slots).cast::<pg_sys::ReplicationSlot>();
        for index in 0..usize::try_from(pg_sys::max_replication_slots).unwrap_or_default() {
            let slot = slots.add(index);
            if std::ptr::read_volatile(&raw const (*slot).in_use) {
                let name = CStr::from_ptr((*slot).data.name.data.as_ptr()).to_string_lossy();
                if name.starts_with("ha_standby_") {
                    found.push(name.into_owned());
                }
            }
        }
    }
    found
}

/// Makes a physical slot that keeps WAL from now on, unless it is there.
pub(crate) fn ensure_slot(name: &str) -> SqlResult<()> {
    if slot_reader(name) == Some(0) && (slot_position(name) == Lsn(0) || logical::is_lost(name)) {
        // The slot was invalidated by max_slot_wal_keep_size or for being idle, so no standby can stream from it.
        drop_slot(name)?;
    }
    if slot_reader(name).is_some() {
        return Ok(());
    }
    let c_name = slot::c_name(name)?;
    // SAFETY: a worker without a slot of its own makes one and releases it. A physical slot needs no database.
    let made = bgworker::catch(|| unsafe {
        compat::create_physical_slot(c_name.as_ptr());
        pg_sys::ReplicationSlotReserveWal();
        pg_sys::ReplicationSlotMarkDirty();
        pg_sys::ReplicationSlotSave();
        pg_sys::ReplicationSlotRelease();
    });
    made.map_err(|caught| {
        release_after_error();
        Report::from(caught)
    })
}

/// Drops an inactive slot.
pub(crate) fn drop_slot(name: &str) -> SqlResult<()> {
    if slot_reader(name).is_none() {
        return Ok(());
    }
    let c_name = slot::c_name(name)?;
    // SAFETY: raises if the slot is active, rather than waiting.
    let dropped = bgworker::catch(|| unsafe { pg_sys::ReplicationSlotDrop(c_name.as_ptr(), true) });
    dropped.map_err(|caught| {
        release_after_error();
        Report::from(caught)
    })
}

/// Advances an inactive physical slot, which releases the WAL before `lsn`.
pub(crate) fn advance_slot(name: &str, lsn: Lsn) -> SqlResult<()> {
    let c_name = slot::c_name(name)?;
    // SAFETY: this process takes the slot, so no other process changes it, and releases it. The position is one word,
    // which readers see whole; it is on disk with the next checkpoint, and an older one only keeps more WAL.
    let moved = bgworker::catch(|| unsafe {
        compat::slot_acquire(c_name.as_ptr());
        let slot = pg_sys::MyReplicationSlot;
        if (*slot).data.restart_lsn < lsn.0 {
            (*slot).data.restart_lsn = lsn.0;
            pg_sys::ReplicationSlotMarkDirty();
            pg_sys::ReplicationSlotsComputeRequiredLSN();
        }
        pg_sys::ReplicationSlotRelease();
    });
    moved.map_err(|caught| {
        release_after_error();
        Report::from(caught)
    })
}

/// Releases LWLocks and the slot after an error. Outside a transaction no abort does that.
pub(crate) fn release_after_error() {
    // SAFETY: gives back what this process holds, if anything.
    unsafe {
        pg_sys::LWLockReleaseAll();
        if !pg_sys::MyReplicationSlot.is_null() {
            pg_sys::ReplicationSlotRelease();
        }
    }
}

/// Ends a walsender, also one that is stopped.
pub(crate) fn terminate_sender(sender: &Sender) {
    super::latch::terminate(sender.pid);
    super::latch::resume(sender.pid);
}

/// The content of the history file of a timeline that was reserved but never used.
const RESERVED: &str = pg_ha_model::wal::RESERVED_HISTORY;

/// Writes history files for timelines that were reserved and not used, so that a promotion takes the number `next`:
/// PostgreSQL takes the one after the last file that it finds, counting from its own timeline without a gap. The files
/// name no ancestors: no server can follow such a timeline.
pub(crate) fn reserve_timeline(current: Timeline, next: Timeline) -> std::io::Result<()> {
    let directory = server::data_directory().join("pg_wal");
    for number in current.0.saturating_add(1)..next.0 {
        let path = directory.join(history_name(Timeline(number)));
        if !path.exists() {
            std::fs::write(&path, RESERVED)?;
            std::fs::File::open(&path)?.sync_all()?;
        }
    }
    std::fs::File::open(&directory)?.sync_all()
}

/// Removes the reserved timelines after which none follows that was used. Before the server starts.
pub(crate) fn remove_reserved_timelines() -> std::io::Result<()> {
    let Some(own) = own_timeline() else { return Ok(()) };
    let directory = server::data_directory().join("pg_wal");
    let mut last = last_known_timeline(own);
    while last > own {
        let path = directory.join(history_name(last));
        if std::fs::read(&path)? != RESERVED.as_bytes() {
            break;
        }
        std::fs::remove_file(&path)?;
        last = Timeline(last.0 - 1);
    }
    std::fs::File::open(&directory)?.sync_all()
}

/// The highest timeline for which a history file is here, from `current` on without a gap: a promotion would take the
/// next number.
pub(crate) fn last_known_timeline(current: Timeline) -> Timeline {
    let directory = server::data_directory().join("pg_wal");
    let mut last = current.0;
    while directory
        .join(history_name(Timeline(last.saturating_add(1))))
        .exists()
    {
        last = last.saturating_add(1);
    }
    Timeline(last)
}
