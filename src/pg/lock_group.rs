//! A lock group of this process and one worker, which passes this process's locks as a parallel worker passes its leader's.
//!
//! No lock keeps the two apart, so the leader must [`stop`] the worker before it removes a table's files.

use std::cell::{Cell, RefCell};
use std::sync::OnceLock;
use std::time::Duration;

use pgrx::pg_sys;

use super::bgworker::{self, WorkerGuard};
use super::compat::planner::{self, PlannerCall, PlannerHook};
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
pub(crate) fn start(message: &[u8], launch: impl FnOnce(u32) -> Option<WorkerGuard>) -> bool {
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

static PREVIOUS: OnceLock<pg_sys::planner_hook_type> = OnceLock::new();

/// A member of a group cannot lead another. Settings would not do, since a user's function can change them.
fn forbid_parallel_workers() {
    // SAFETY: this process has one thread; the hook is a function of a library that is never unloaded.
    unsafe {
        if PREVIOUS.set(pg_sys::planner_hook).is_ok() {
            pg_sys::planner_hook = Some(planner::hook::<SerialPlans>);
        }
    }
    planner::plan_tables_without_workers();
}

struct SerialPlans;

impl PlannerHook for SerialPlans {
    unsafe fn plan(mut call: PlannerCall) -> *mut pg_sys::PlannedStmt {
        call.options &= !pg_sys::CURSOR_OPT_PARALLEL_OK.cast_signed();
        // SAFETY: the hook's own arguments, passed on to the previous hook or to the server.
        unsafe { call.pass_to(PREVIOUS.get().copied().flatten()) }
    }
}
