//! Child processes: starting client programs, passing their secrets, and ending them.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pg_ha_model::conninfo::{self, Conninfo};
use pg_ha_watchdog::Watchdog;

/// Prepares a client program of PostgreSQL's and its connection parameters: pins the session's settings and hides the
/// secrets. Every such program is started through this.
pub(crate) fn prepare_client(parameters: &mut Conninfo, command: &mut Command) -> io::Result<()> {
    super::pinned_settings::pin_program(parameters, command).map_err(io::Error::other)?;
    pass_secrets(parameters, command)
}

/// Takes the secrets out of a program's connection parameters, which go on its command line for all to see, and gives them
/// to it in another way: the password by the environment, others by a service file that is nowhere but in memory.
fn pass_secrets(parameters: &mut Conninfo, command: &mut Command) -> io::Result<()> {
    if let Some(password) = parameters.remove("password") {
        command.env("PGPASSWORD", password);
    }
    let others: Vec<(String, String)> = parameters
        .iter()
        .filter(|(keyword, _)| conninfo::is_secret(keyword))
        .map(|(keyword, value)| (keyword.to_owned(), value.to_owned()))
        .collect();
    if others.is_empty() {
        return Ok(());
    }
    if parameters.get("service").is_some() {
        // There can be only one service, and the program would show them to all.
        let keywords: Vec<&str> = others.iter().map(|(keyword, _)| keyword.as_str()).collect();
        return Err(io::Error::other(format!(
            "cannot use {} in a connection string that names a service; set it in the service file",
            keywords.join(", ")
        )));
    }
    // SAFETY: the name ends with a zero byte; the descriptor has no other owner.
    let mut file = unsafe {
        match libc::memfd_create(c"pg_ha_service".as_ptr(), 0) {
            -1 => return Err(io::Error::last_os_error()),
            descriptor => File::from_raw_fd(descriptor),
        }
    };
    writeln!(file, "[pg_ha]")?;
    for (keyword, value) in others {
        writeln!(file, "{keyword}={value}")?;
        parameters.remove(&keyword);
    }
    parameters.set("service", "pg_ha").map_err(io::Error::other)?;
    command.env("PGSERVICEFILE", format!("/proc/self/fd/{}", file.as_raw_fd()));
    // SAFETY: does nothing; the file stays open here for as long as the program may be started.
    unsafe {
        command.pre_exec(move || {
            let _inherited = &file;
            Ok(())
        });
    }
    Ok(())
}

/// The program that this process waits for; 0: none.
static RUNNING: AtomicI32 = AtomicI32::new(0);

/// The milliseconds that it has between SIGTERM and SIGKILL.
static GRACE: AtomicU64 = AtomicU64::new(0);

/// Sets a variable for all processes of the server and the commands that they run. Only in a postmaster that starts.
pub(crate) fn set_environment(name: &str, value: &std::path::Path) {
    // SAFETY: a postmaster that loads its libraries has a single thread.
    unsafe { std::env::set_var(name, value) };
}

/// A running child. It is killed and reaped when this value is dropped or this process exits. If the postmaster is a
/// container's first process, it would take a killed orphan for a crashed backend and end all sessions.
pub(crate) struct ChildGuard(Child);

impl ChildGuard {
    pub(crate) fn new(child: Child) -> ChildGuard {
        ChildGuard::with_grace(child, Duration::ZERO)
    }

    /// For a child that must end its own children first. It gets SIGTERM, and is killed after `grace`.
    pub(crate) fn with_grace(child: Child, grace: Duration) -> ChildGuard {
        static REGISTERED: AtomicBool = AtomicBool::new(false);
        GRACE.store(grace.as_millis() as u64, Ordering::Release);
        RUNNING.store(child.id().cast_signed(), Ordering::Release);
        if !REGISTERED.swap(true, Ordering::AcqRel) {
            super::bgworker::at_exit(|_| end_running(), 0);
        }
        ChildGuard(child)
    }

    pub(crate) fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        let ended = self.0.try_wait();
        if matches!(ended, Ok(Some(_))) {
            RUNNING.store(0, Ordering::Release);
        }
        ended
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        end_running();
    }
}

fn end_running() {
    let child = RUNNING.swap(0, Ordering::AcqRel);
    if child > 0 {
        let deadline = Instant::now() + Duration::from_millis(GRACE.load(Ordering::Acquire));
        // SAFETY: a child of this process that has not been waited for, so its PID cannot have been reused.
        unsafe {
            if Instant::now() < deadline {
                libc::kill(child, libc::SIGTERM);
            }
            while Instant::now() < deadline {
                if libc::waitpid(child, std::ptr::null_mut(), libc::WNOHANG) != 0 {
                    return;
                }
                std::thread::sleep(Duration::from_millis(2));
            }
            libc::kill(child, libc::SIGKILL);
            libc::waitpid(child, std::ptr::null_mut(), 0);
        }
    }
}

/// The process group of the running [`ProcessGroup`]; 0: none.
static GROUP: AtomicI32 = AtomicI32::new(0);

/// A command and the processes that it starts, which are killed when this process exits. Nothing here blocks. There is one
/// at a time.
pub(crate) struct ProcessGroup {
    child: Child,
    _watchdog: Watchdog,
}

impl ProcessGroup {
    pub(crate) fn spawn(command: &mut Command) -> io::Result<ProcessGroup> {
        static REGISTERED: AtomicBool = AtomicBool::new(false);
        kill_on_parent_exit(command);
        let watchdog = Watchdog::over(command)?;
        let child = command.spawn()?;
        GROUP.store(watchdog.group(), Ordering::Release);
        if !REGISTERED.swap(true, Ordering::AcqRel) {
            super::bgworker::at_exit(|_| ProcessGroup::kill(), 0);
        }
        Ok(ProcessGroup {
            child,
            _watchdog: watchdog,
        })
    }

    pub(crate) fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        let ended = self.child.try_wait();
        if !matches!(ended, Ok(None)) {
            GROUP.store(0, Ordering::Release);
        }
        ended
    }

    /// Kills the one that is running.
    pub(crate) fn kill() {
        let group = GROUP.load(Ordering::Acquire);
        if group > 0 {
            // SAFETY: its leader is a child that has not been waited for, so the number cannot have been reused.
            unsafe { libc::kill(-group, libc::SIGKILL) };
        }
    }
}

/// Kills a child that leads a process group, with the processes that it has started, and reaps those that are children of
/// this process. A container's first process inherits the orphans.
pub(crate) fn end_process_group(leader: &Child) {
    let group = -leader.id().cast_signed();
    // SAFETY: no memory effects. The number is not reused while the group has a member, and a leader that has exited was
    // reaped only a moment ago.
    unsafe { libc::kill(group, libc::SIGKILL) };
    reap(group);
}

/// Waits until no child is left that `waitpid` selects by this number.
pub(super) fn reap(selector: i32) {
    // SAFETY: the status may be null.
    while unsafe { libc::waitpid(selector, std::ptr::null_mut(), 0) } > 0
        || io::Error::last_os_error().kind() == io::ErrorKind::Interrupted
    {}
}

/// Makes the kernel kill the child when this process exits for any reason, since nothing would reap it. Signals that
/// are blocked here are unblocked in the child.
pub(crate) fn kill_on_parent_exit(command: &mut Command) {
    let us = std::process::id();
    // SAFETY: in the child between fork and exec, with system calls alone.
    unsafe {
        command.pre_exec(move || {
            if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                return Err(io::Error::last_os_error());
            }
            let mut none: libc::sigset_t = std::mem::zeroed();
            libc::sigemptyset(&raw mut none);
            libc::sigprocmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut());
            // The parent may have exited already.
            if libc::getppid().cast_unsigned() != us {
                return Err(io::Error::from(io::ErrorKind::Interrupted));
            }
            Ok(())
        });
    }
}
