//! Restarting the server from inside: the postmaster ends as it is asked to and then becomes a new one, with the same
//! process id, so that nobody who started it notices.
//!
//! The wish stands in the state directory (`restart`), bound to this run of the postmaster: one that was not carried
//! out, because the machine died first, means nothing to a later run.
#![allow(unsafe_code)]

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

/// How the postmaster was called.
static ARGUMENTS: OnceLock<Vec<CString>> = OnceLock::new();
/// Where its standard output and error stream led before it began to collect its log.
static STREAMS: OnceLock<[i32; 2]> = OnceLock::new();

/// Keeps how the server was started. Called once, in `_PG_init` of the postmaster, before titles overwrite it.
pub(crate) fn register() {
    let Some(arguments) = original_arguments() else {
        return;
    };
    // SAFETY: new numbers for open descriptors, above those of the standard streams.
    let streams = [1, 2].map(|stream| unsafe { libc::fcntl(stream, libc::F_DUPFD_CLOEXEC, 3) });
    // Set once, as the arguments are.
    let _set = STREAMS.set(streams);
    if ARGUMENTS.set(arguments).is_ok() {
        // SAFETY: in the postmaster; children forget its exit callbacks when they are forked.
        unsafe { pg_sys::on_proc_exit(Some(on_postmaster_exit), pg_sys::Datum::from(0)) };
        systemd::register();
    }
}

/// Whether this process is a postmaster that starts, not one that only prints a setting (`postgres -C`), nor a server
/// for a single user, as pg_rewind starts one.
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
    if this == postmaster && journal::take_restart(this, server::started_at()) {
        become_new_server();
    }
}

/// Requests to end the server are held back until this is dropped: they can be seen meanwhile, and they reach the new
/// postmaster if this process becomes one. From 16 on a postmaster that loads libraries takes them otherwise, and would
/// take them to its end.
pub(crate) struct HeldRequests {
    before: libc::sigset_t,
}

impl HeldRequests {
    pub(crate) fn hold() -> Self {
        // SAFETY: changes this thread's mask; both sets outlive the call.
        unsafe {
            let mut requests: libc::sigset_t = std::mem::zeroed();
            libc::sigemptyset(&raw mut requests);
            for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGQUIT] {
                libc::sigaddset(&raw mut requests, signal);
            }
            let mut before: libc::sigset_t = std::mem::zeroed();
            libc::sigprocmask(libc::SIG_BLOCK, &raw const requests, &raw mut before);
            Self { before }
        }
    }
}

impl Drop for HeldRequests {
    fn drop(&mut self) {
        // SAFETY: puts back the mask that was there.
        unsafe { libc::sigprocmask(libc::SIG_SETMASK, &raw const self.before, std::ptr::null_mut()) };
    }
}

/// Replaces this process by a new postmaster. Returns only if the system refuses.
pub(crate) fn become_new_server() {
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
    // No signal may come through before the new postmaster has its handlers: this one's would end the process (that of
    // SIGCHLD, in 15, as soon as the last two children have died together), and none would too. What is pending then
    // reaches the new one, which begins by setting a mask of its own.
    // SAFETY: the array ends with null and its strings outlive the call.
    unsafe {
        let mut all: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const all, std::ptr::null_mut());
        libc::execv(program.as_ptr(), pointers.as_ptr());
    }
}

/// With `logging_collector` the standard streams lead to the process that collects the log. It ends when nobody can write
/// to it any more; the new server starts another one, which must not inherit them.
fn restore_streams() {
    for (kept, stream) in STREAMS.get().into_iter().flatten().zip([1, 2]) {
        if *kept >= 0 {
            // SAFETY: both descriptors are this process's own; nobody else writes to them now.
            unsafe { libc::dup2(*kept, stream) };
        }
    }
}

/// Everything but the standard streams belongs to the server that ends.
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

/// Asks the postmaster to end: sessions are ended, a checkpoint is written and sent to those who follow. Where that takes longer
/// than `ha.stop_timeout`, it ends at once, as after a crash.
pub(crate) fn shut_down() {
    // What ends so has to recover before it could be rewound.
    let is_to_be_rewound = journal::rejoin()
        .ok()
        .flatten()
        .is_some_and(|rejoin| !rejoin.clone);
    if let Some(limit) = guc::stop_timeout().filter(|_| !is_to_be_rewound)
        && let Err(error) = end_after(limit)
    {
        pgrx::log!("pg_ha: nobody watches how long this server takes to stop: {error}");
    }
    signal_postmaster(libc::SIGINT);
}

/// Ends the postmaster after this time, if it is then still the one that wants to become a new server. All of its processes
/// will have ended, so that another one has to watch.
fn end_after(limit: Duration) -> std::io::Result<()> {
    /// As long as the wish is there, and the lock file's first lines are those of the same server: its process, directory and
    /// start.
    const WATCH: &str = r#"
        seen() { cksum < "$1" && sed -n 1,3p postmaster.pid; }
        same=$(seen "$2" 2>/dev/null) || exit 0
        left=$3
        while [ "$left" -gt 0 ]; do
            sleep 1
            [ "$(seen "$2" 2>/dev/null)" = "$same" ] || exit 0
            left=$((left - 1))
        done
        kill -QUIT "$1"
    "#;
    Command::new("/bin/sh")
        .args(["-c", WATCH, "pg_ha"])
        .arg(server::postmaster_id().to_string())
        .arg(journal::restart_path())
        .arg(limit.as_secs().max(1).to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // The server's end is not its own.
        .process_group(0)
        .spawn()
        .map(|_| ())
}

/// Asks the postmaster, and by it every process, to read the configuration files again.
pub(crate) fn reload() {
    signal_postmaster(libc::SIGHUP);
}

fn signal_postmaster(signal: i32) {
    // SAFETY: kill has no memory effects; a child of the postmaster knows its id, which nobody else can have while
    // it lives.
    unsafe {
        if server::postmaster_is_alive() {
            libc::kill(pg_sys::PostmasterPid, signal);
        }
    }
}

/// Takes back the request for a promotion whose time is over, if the server has not come to it: it does once it has replayed
/// all it has.
pub(crate) fn withdraw_promotion() {
    // Mostly there is none.
    let _ = std::fs::remove_file(server::data_directory().join("promote"));
}

/// Promotes this standby: the request file and the signal, as pg_promote does it.
pub(crate) fn promote() -> std::io::Result<()> {
    std::fs::File::create(server::data_directory().join("promote"))?.sync_all()?;
    signal_postmaster(libc::SIGUSR1);
    Ok(())
}
