//! A lock group of this process and one worker, which passes this process's locks as a parallel worker passes its leader's.
//!
//! No lock keeps the two apart, so the leader must [`stop`] the worker before it removes a table's files.

use std::cell::{Cell, RefCell};
use std::sync::OnceLock;
use std::time::Duration;

use pgrx::{pg_guard, pg_sys};

use super::bgworker::{self, WorkerGuard};
use super::shm_mq::{ReceiveResult, Receiver, Sender};

/// The room that a queue needs beside its one message.
const QUEUE_OVERHEAD: usize = 4096;

/// The longest wait for a worker after the signal to exit.
const EXIT_WAIT: Duration = Duration::from_secs(60);

thread_local! {
    /// The worker, and the queue with its message.
    static MEMBER: RefCell<Option<(WorkerGuard, Sender)>> = const { RefCell::new(None) };
    static IS_LEADER: Cell<bool> = const { Cell::new(false) };
}

/// Starts a worker with a message, in the place of an earlier one. `launch` gets the number for [`join`]. Returns false if
/// no worker is free.
pub(crate) fn start(message: &[u8], launch: fn(u32) -> Option<WorkerGuard>) -> bool {
    stop();
    if !IS_LEADER.replace(true) {
        bgworker::at_exit(|_| stop(), 0);
        // SAFETY: this process is no member of another's group.
        unsafe { pg_sys::BecomeLockGroupLeader() };
    }
    let (mut queue, number) = Sender::create(message.len().next_multiple_of(8) + QUEUE_OVERHEAD);
    queue.send(&bgworker::process_id().to_le_bytes(), message, false);
    MEMBER.set(launch(number).map(|worker| (worker, queue)));
    is_member_running().is_some()
}

/// Whether the worker has not exited. None if there is none, or it was stopped.
pub(crate) fn is_member_running() -> Option<bool> {
    MEMBER.with_borrow(|member| member.as_ref().map(|(worker, _)| worker.is_running()))
}

/// Ends the worker, and waits for its exit.
pub(crate) fn stop() {
    if let Some((worker, _queue)) = MEMBER.take() {
        worker.stop(EXIT_WAIT);
    }
}

/// In the worker, before it connects: joins the group, and returns the message. None if the leader is gone.
pub(crate) fn join(number: u32) -> Option<Vec<u8>> {
    let mut queue = Receiver::attach(number)?;
    let ReceiveResult::Message(message) = queue.take() else {
        return None;
    };
    let (leader, message) = message.split_first_chunk()?;
    let leader = i32::from_le_bytes(*leader);
    // SAFETY: this process has no lock yet. The server checks that the entry is still that leader's.
    let has_joined = unsafe {
        let entry = pg_sys::BackendPidGetProc(leader);
        !entry.is_null() && pg_sys::BecomeLockGroupMember(entry, leader)
    };
    forbid_parallel_workers();
    has_joined.then(|| message.to_vec())
}

static PREVIOUS: OnceLock<(pg_sys::planner_hook_type, pg_sys::get_relation_info_hook_type)> = OnceLock::new();

/// A member of a group cannot lead another. Settings would not do, since a user's function can change them.
fn forbid_parallel_workers() {
    // SAFETY: this process has one thread; the hooks are functions of a library that is never unloaded.
    unsafe {
        if PREVIOUS
            .set((pg_sys::planner_hook, pg_sys::get_relation_info_hook))
            .is_ok()
        {
            pg_sys::planner_hook = Some(plan_serially);
            pg_sys::get_relation_info_hook = Some(build_serially);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn plan_serially(
    query: *mut pg_sys::Query,
    text: *const std::ffi::c_char,
    options: std::ffi::c_int,
    parameters: pg_sys::ParamListInfo,
) -> *mut pg_sys::PlannedStmt {
    let options = options & !pg_sys::CURSOR_OPT_PARALLEL_OK.cast_signed();
    // SAFETY: the hook's own arguments, passed on to the previous hook or to the server.
    unsafe {
        match PREVIOUS.get().and_then(|(planner, _)| *planner) {
            Some(next) => pg_sys::ffi::pg_guard_ffi_boundary(|| next(query, text, options, parameters)),
            None => pg_sys::standard_planner(query, text, options, parameters),
        }
    }
}

/// An index build takes its number of workers from the planner's facts about the table.
#[pg_guard]
unsafe extern "C-unwind" fn build_serially(
    root: *mut pg_sys::PlannerInfo,
    table: pg_sys::Oid,
    is_parent: bool,
    facts: *mut pg_sys::RelOptInfo,
) {
    // SAFETY: the hook's own arguments. It exists to change the facts.
    unsafe {
        if let Some(next) = PREVIOUS.get().and_then(|(_, previous)| *previous) {
            pg_sys::ffi::pg_guard_ffi_boundary(|| next(root, table, is_parent, facts));
        }
        (*facts).rel_parallel_workers = 0;
    }
}
