//! Shell commands of the administrator that the server's own processes wait for.

use std::fs;

use pgrx::pg_sys::{self, WaitEventIPC};

/// The auxiliary process that waits for this event.
fn waiting_for(event: u32) -> Option<i32> {
    // SAFETY: the array has as many elements as its head says, those of sessions and workers first, and lives as long as
    // the server. Both fields are single words, which their process writes without a lock.
    unsafe {
        let header = pg_sys::ProcGlobal.as_ref()?;
        (pg_sys::MaxBackends as usize..header.allProcCount as usize)
            .map(|index| header.allProcs.add(index))
            .filter(|process| std::ptr::read_volatile(&raw const (**process).wait_event_info) == event)
            .map(|process| std::ptr::read_volatile(&raw const (*process).pid))
            .find(|pid| *pid > 0)
    }
}

/// Whether the startup process waits for `restore_command`.
pub(crate) fn is_restoring() -> bool {
    waiting_for(WaitEventIPC::WAIT_EVENT_RESTORE_COMMAND).is_some()
}

/// Kills a running `archive_cleanup_command`, which PostgreSQL reports as a warning. Returns whether there was one.
pub(crate) fn end_archive_cleanup() -> bool {
    let Some(checkpointer) = waiting_for(WaitEventIPC::WAIT_EVENT_ARCHIVE_CLEANUP_COMMAND) else {
        return false;
    };
    let parent = format!("\nPPid:\t{checkpointer}\n");
    let child = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .find_map(|entry| {
            let pid: i32 = entry.file_name().to_str()?.parse().ok()?;
            let status = fs::read_to_string(entry.path().join("status")).ok()?;
            status.contains(&parent).then_some(pid)
        });
    // SAFETY: kill has no memory effects. The process was the checkpointer's child a moment ago.
    child.is_some_and(|child| unsafe { libc::kill(child, libc::SIGKILL) } == 0)
}
