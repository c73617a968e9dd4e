//! Child processes, PostgreSQL's programs, and the signals that end this program.

use std::ffi::OsStr;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::Signal;
use nix::unistd::{AccessFlags, access};
use pg_ha_backup_policy::config::BINDIR_VARIABLE;
use pg_ha_backup_policy::time;
use pg_ha_host::control_file::ControlFile;
use pg_ha_host::program::{self, Guard};
use pg_ha_watchdog::Watchdog;

use crate::error::{Context, Error, Result};
use crate::room;

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Turns SIGINT, SIGTERM and SIGHUP into an error of [`check_interrupt`], so that destructors clean up.
pub(crate) fn catch_signals() -> Result<()> {
    Ok(ctrlc::set_handler(|| INTERRUPTED.store(true, Ordering::Relaxed))?)
}

/// Fails after a signal, or if a watched volume has no [room](room::check) left.
pub(crate) fn check_interrupt() -> Result<()> {
    if INTERRUPTED.load(Ordering::Relaxed) {
        Err(Error::new("interrupted by a signal"))
    } else {
        room::check()
    }
}

/// A reader that fails once the work must stop. A few compressed bytes can fill a volume.
pub(crate) struct Interruptible<R>(pub(crate) R);

impl<R: Read> Read for Interruptible<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        check_interrupt().map_err(|error| io::Error::other(error.message))?;
        self.0.read(buffer)
    }
}

/// Calls `work` for each item, in up to so many threads, and `tick` meanwhile. After an error no item begins.
pub(crate) fn in_parallel<T: Sync>(
    items: &[T],
    threads: usize,
    work: impl Fn(&T) -> Result<()> + Sync,
    tick: impl Fn(),
) -> Result<()> {
    let (next, caller) = (AtomicUsize::new(0), thread::current());
    let take_items = || {
        let mut taken = std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed)));
        let result = taken.try_for_each(|item| check_interrupt().and_then(|()| work(item)));
        next.fetch_max(items.len(), Ordering::Relaxed);
        caller.unpark();
        result
    };
    thread::scope(|scope| {
        // Where the number of threads is limited, fewer do the work.
        let spawn = |_| thread::Builder::new().spawn_scoped(scope, take_items).ok();
        let workers = Vec::from_iter((0..threads.min(items.len())).map_while(spawn));
        while workers.iter().any(|worker| !worker.is_finished()) {
            thread::park_timeout(Duration::from_millis(10));
            tick();
        }
        let panicked = |_| Err(Error::new("a thread has failed"));
        let results = Vec::from_iter(
            workers
                .into_iter()
                .map(|worker| worker.join().unwrap_or_else(panicked)),
        );
        results
            .into_iter()
            .collect::<Result<()>>()
            .and_then(|()| take_items())
    })
}

/// Microseconds since 1970.
pub(crate) fn now() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_micros() as i64)
}

/// The current time as a part of a file name: 2026-03-01 14:05:09.250000+00 becomes 20260301-140509-250.
pub(crate) fn timestamp() -> String {
    let text = time::format(now())
        .replace(['-', ':'], "")
        .replace([' ', '.'], "-");
    text.get(..19).unwrap_or_default().to_owned()
}

/// The directory of PostgreSQL's programs: the one that the server names, or else that of this program.
pub(crate) fn bindir() -> PathBuf {
    let own = || Some(std::env::current_exe().ok()?.parent()?.to_owned());
    let named = std::env::var_os(BINDIR_VARIABLE).map(PathBuf::from);
    named.or_else(own).unwrap_or_default()
}

/// A program that runs in the current directory, unless this user cannot enter that. It may be root's home.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    if !std::env::current_dir().is_ok_and(|current| access(&current, AccessFlags::X_OK).is_ok()) {
        command.current_dir("/");
    }
    command
}

/// A program of PostgreSQL's, with messages in English, since some are parsed.
pub(crate) fn postgres(program: &str) -> Command {
    let mut command = command(bindir().join(program));
    command.env("LC_ALL", "C");
    command
}

/// The major version of PostgreSQL's programs.
pub(crate) fn major_version() -> Result<u32> {
    static FOUND: OnceLock<u32> = OnceLock::new();
    if let Some(found) = FOUND.get() {
        return Ok(*found);
    }
    let text = run(postgres("postgres").arg("--version"))?;
    let digits = text
        .split(|c: char| !c.is_ascii_digit())
        .find(|digits| !digits.is_empty());
    let found = digits.unwrap_or_default().parse()?;
    Ok(*FOUND.get_or_init(|| found))
}

/// What `pg_controldata` shows of a data directory.
pub(crate) fn control_file(data: &Path) -> Result<ControlFile> {
    run(postgres("pg_controldata").arg(data)).map(ControlFile)
}

/// Fails unless the programs are of this major version.
pub(crate) fn require_major_version(wanted: u32) -> Result<()> {
    match major_version()? {
        found if found == wanted => Ok(()),
        found => Err(Error::new(format!(
            "the backup is of PostgreSQL {wanted}, but the programs in \"{}\" are of version {found}",
            bindir().display()
        ))
        .hint(format!(
            "Pass the directory of PostgreSQL {wanted} with --bindir."
        ))),
    }
}

/// A server, which ends by an immediate shutdown when the result is dropped, or when this process dies.
pub(crate) fn postmaster(command: &mut Command) -> Result<Guard> {
    let watchdog = Watchdog::over_postmaster(command).context(|| "could not run /bin/sh".to_owned())?;
    Guard::spawn(command.stdin(Stdio::null()), Signal::SIGQUIT, Some(watchdog))
}

/// What a child has left.
pub(crate) struct Output {
    program: String,
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Output {
    /// Its standard output; or an error with its last words, if it has failed.
    pub(crate) fn success(self) -> Result<String> {
        if self.status.success() {
            return Ok(self.stdout);
        }
        let words = if self.stderr.trim().is_empty() {
            &self.stdout
        } else {
            &self.stderr
        };
        let lines: Vec<&str> = words
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            // pgBackRest puts a stack trace behind some errors.
            .take_while(|line| !line.starts_with("--------") && *line != "stack trace:")
            .collect();
        let last = lines
            .get(lines.len().saturating_sub(6)..)
            .unwrap_or_default()
            .join("; ");
        Err(Error::new(format!(
            "{} failed ({}): {last}",
            self.program, self.status
        )))
    }
}

/// Runs a child to its end, and calls `tick` meanwhile.
pub(crate) fn output(command: &mut Command, mut tick: impl FnMut()) -> Result<Output> {
    watch(command, || {
        tick();
        Ok(())
    })
}

/// Runs a child to its end, and calls `check` meanwhile. If that fails, the child is killed.
pub(crate) fn watch(command: &mut Command, check: impl FnMut() -> Result<()>) -> Result<Output> {
    let (output, stdout) = supervise(command, program::read_all, check)?;
    Ok(Output { stdout, ..output })
}

/// Runs a child to its end, while another thread gives its standard output to `consume`.
pub(crate) fn stream<T: Send>(
    command: &mut Command,
    consume: impl FnOnce(ChildStdout) -> T + Send,
    mut tick: impl FnMut(),
) -> Result<(Output, T)> {
    let consume = |pipe: ChildStdout| {
        // The two processes then wake each other less often.
        let _only_faster = fcntl(&pipe, FcntlArg::F_SETPIPE_SZ(1 << 20));
        consume(pipe)
    };
    supervise(command, consume, || {
        tick();
        Ok(())
    })
}

fn supervise<T: Send>(
    command: &mut Command,
    consume: impl FnOnce(ChildStdout) -> T + Send,
    mut check: impl FnMut() -> Result<()>,
) -> Result<(Output, T)> {
    let watchdog =
        Watchdog::over(command.stdin(Stdio::null())).context(|| "could not run /bin/sh".to_owned())?;
    let mut failure = None;
    let is_given_up = || {
        check_interrupt()?;
        failure = check().err();
        Ok(failure.is_some())
    };
    let ended = program::run(command, Some(watchdog), consume, |_| false, is_given_up)?;
    let (ending, consumed) = ended.ok_or_else(|| failure.unwrap_or_else(|| Error::new("interrupted")))?;
    let output = Output {
        program: program::name(command),
        status: ending.status,
        stdout: String::new(),
        stderr: ending.stderr,
    };
    Ok((output, consumed))
}

/// The standard output of a child that succeeds.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    output(command, || ())?.success()
}
