//! In-place restart: the postmaster shuts down and then calls `execv` on itself. It keeps its PID, so the program that
//! started it does not notice.
//!
//! The request is the file `restart` of the state directory, and is valid only for this run of the postmaster. A later
//! run ignores a request that a crash has left. A shutdown signal from anyone else [overrules it](signals).
#![allow(unsafe_code)]

mod signals;
pub(crate) mod stand_in;
pub(crate) mod systemd;

use std::ffi::{CStr, CString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use pg_ha_failover::rejoin::command_line;
use pgrx::{pg_guard, pg_sys};

use super::rejoin::journal;
use crate::guc;
use crate::pg::server;
pub(crate) use signals::{BlockedShutdownSignals, for_restart};

/// The postmaster's command line.
static ARGUMENTS: OnceLock<Vec<CString>> = OnceLock::new();
/// Its standard output and error from before the logging collector started.
static STREAMS: OnceLock<[i32; 2]> = OnceLock::new();

/// Saves how the server was started. Called once, in the postmaster's `_PG_init`, before the process title overwrites
/// the arguments.
pub(crate) fn register() {
    let Some(arguments) = original_arguments() else {
        return;
    };
    // SAFETY: new numbers for open descriptors, above those of the standard streams.
    let streams = [1, 2].map(|stream| unsafe { libc::fcntl(stream, libc::F_DUPFD_CLOEXEC, 3) });
    // Set once, as the arguments are.
    let _set = STREAMS.set(streams);
    if ARGUMENTS.set(arguments).is_ok() {
        // SAFETY: in the postmaster; children discard its exit callbacks when they are forked.
        unsafe { pg_sys::on_proc_exit(Some(on_postmaster_exit), pg_sys::Datum::from(0)) };
        signals::register();
        systemd::register();
    }
}

/// The postmaster's command line, in any of its children.
pub(super) fn arguments() -> &'static [CString] {
    ARGUMENTS.get().map_or(&[], Vec::as_slice)
}

/// Whether this process is a starting postmaster, not `postgres -C` or a single-user server such as pg_rewind starts.
pub(crate) fn is_starting_postmaster() -> bool {
    // SAFETY: plain globals of this process.
    let postmaster = unsafe { pg_sys::IsPostmasterEnvironment && !pg_sys::IsUnderPostmaster };
    postmaster
        && original_arguments().is_some_and(|arguments| {
            !arguments
                .iter()
                .skip(1)
                .any(|argument| argument.as_bytes().starts_with(b"-C"))
        })
}

/// The command line, with absolute paths in place of relative ones.
fn original_arguments() -> Option<Vec<CString>> {
    let line = std::fs::read("/proc/self/cmdline").ok()?;
    let mut words: Vec<Vec<u8>> = line.split(|byte| *byte == 0).map(<[u8]>::to_vec).collect();
    // The line ends with a zero byte.
    words.pop();
    let (program, data_directory) = (server::own_program(), server::data_directory());
    // SAFETY: the postmaster sets these to absolute paths before it loads libraries, and never changes them.
    let [config_file, hba_file, ident_file] = unsafe {
        [pg_sys::ConfigFileName, pg_sys::HbaFileName, pg_sys::IdentFileName]
            .map(|path| if path.is_null() { c"" } else { CStr::from_ptr(path) }.to_bytes())
    };
    let paths = command_line::Paths {
        program: program.as_os_str().as_bytes(),
        data_directory: data_directory.as_os_str().as_bytes(),
        config_file,
        hba_file,
        ident_file,
    };
    let pgdata = std::env::var_os("PGDATA");
    let words = command_line::with_absolute_paths(&words, pgdata.as_ref().map(|path| path.as_bytes()), paths);
    words.into_iter().map(|word| CString::new(word).ok()).collect()
}

#[pg_guard]
unsafe extern "C-unwind" fn on_postmaster_exit(_code: i32, _argument: pg_sys::Datum) {
    // SAFETY: plain globals of this process.
    let (this, postmaster) = unsafe { (pg_sys::MyProcPid, pg_sys::PostmasterPid) };
    if this == postmaster
        && journal::take_restart(this, server::started_at())
        && !signals::is_stop_requested()
    {
        stand_in::start();
        super::recovery_settings::forget_raised_if_planned();
        exec_postmaster();
    }
}

/// Replaces this process with a new postmaster. Returns only on failure.
pub(crate) fn exec_postmaster() {
    let Some(arguments) = ARGUMENTS.get().cloned().or_else(original_arguments) else {
        return;
    };
    let Ok(program) = CString::new(server::own_program().as_os_str().as_bytes()) else {
        return;
    };
    let mut pointers: Vec<*const libc::c_char> = arguments.iter().map(|word| word.as_ptr()).collect();
    pointers.push(std::ptr::null());
    restore_streams();
    close_descriptors_at_exec();
    signals::hold_for_exec();
    // SAFETY: the array ends with null and its strings outlive the call.
    unsafe { libc::execv(program.as_ptr(), pointers.as_ptr()) };
}

/// Restores the standard streams. With `logging_collector` they lead to the collector, which exits when its last writer
/// is gone. The new server starts another collector, which must not inherit them.
fn restore_streams() {
    for (kept, stream) in STREAMS.get().into_iter().flatten().zip([1, 2]) {
        if *kept >= 0 {
            // SAFETY: both descriptors are this process's own, and nothing else writes to them now.
            unsafe { libc::dup2(*kept, stream) };
        }
    }
}

/// Closes all descriptors but the standard streams at `execv`, since they belong to the old server.
fn close_descriptors_at_exec() {
    let Ok(listing) = std::fs::read_dir("/proc/self/fd") else {
        return;
    };
    let open: Vec<i32> = listing
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|descriptor| *descriptor > 2)
        .collect();
    for descriptor in open {
        // SAFETY: changes a flag of a descriptor; one that is closed by now is refused.
        unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
}

/// Requests a fast shutdown, which ends sessions, writes a checkpoint and sends it to the standbys. After
/// `sender_timeout` it no longer waits for the walsenders in `kept`, and after `ha.stop_timeout` it becomes an immediate
/// shutdown. With `stays_down` the postmaster exits in spite of a restart request. With `spares_archiver` the archiver
/// has until that timeout.
pub(crate) fn shut_down(kept: &[i32], sender_timeout: Duration, stays_down: bool, spares_archiver: bool) {
    // A server cannot be rewound after an immediate shutdown until it has run crash recovery.
    let is_to_be_rewound = journal::rejoin()
        .ok()
        .flatten()
        .is_some_and(|rejoin| !rejoin.clone);
    if let Err(error) = watch_shutdown(
        kept,
        sender_timeout,
        guc::stop_timeout().filter(|_| !is_to_be_rewound),
        spares_archiver,
    ) {
        pgrx::log!("pg_ha: could not start the timer for \"ha.stop_timeout\": {error}");
    }
    signal_postmaster(if stays_down {
        libc::SIGINT
    } else {
        for_restart(libc::SIGINT)
    });
}

/// Limits a shutdown, while the same postmaster is still waiting to restart. Its own processes will have exited by then,
/// so an external process keeps the time.
///
/// Each second, the server's processes get SIGTERM again; the walsenders in `kept` only after `sender_timeout`. That ends a
/// process whose client has connected and says nothing, and one that blocks while it sends its last error. The archiver then
/// begins no further file; the next primary sends the rest. From the third second on, its command and the checkpointer's are
/// killed, and stopped processes are continued. After `limit` the shutdown becomes an immediate one.
fn watch_shutdown(
    kept: &[i32],
    sender_timeout: Duration,
    limit: Option<Duration>,
    spares_archiver: bool,
) -> std::io::Result<()> {
    let kept: Vec<String> = kept.iter().map(ToString::to_string).collect();
    Command::new("/bin/sh")
        .args(["-c", include_str!("restart/watch_shutdown.sh"), "pg_ha"])
        .arg(server::postmaster_id().to_string())
        .arg(journal::restart_path())
        .arg(limit.map_or(0, |limit| limit.as_secs().max(1)).to_string())
        .arg(sender_timeout.as_secs().max(1).to_string())
        .arg(kept.join(" "))
        .arg(for_restart(libc::SIGQUIT).to_string())
        .args(spares_archiver.then_some("yes"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // A separate process group lets it outlive the server's processes.
        .process_group(0)
        .spawn()
        .map(|_| ())
}

/// Asks the postmaster, and by it every process, to read the configuration files again.
pub(crate) fn reload() {
    signal_postmaster(libc::SIGHUP);
}

fn signal_postmaster(signal: i32) {
    // SAFETY: kill has no memory effects; the postmaster's PID cannot be reused while it is alive.
    unsafe {
        if server::postmaster_is_alive() {
            libc::kill(pg_sys::PostmasterPid, signal);
        }
    }
}

/// Withdraws an obsolete promotion request, if it is still pending. The server acts on it only after replaying all its
/// WAL.
pub(crate) fn withdraw_promotion() {
    // The file is usually absent.
    let _ = std::fs::remove_file(server::data_directory().join("promote"));
}

/// Promotes this standby: the request file and the signal, as pg_promote does it. The file need not be durable,
/// because a starting postmaster removes it.
pub(crate) fn promote() -> std::io::Result<()> {
    std::fs::File::create(server::data_directory().join("promote"))?;
    signal_postmaster(libc::SIGUSR1);
    Ok(())
}
