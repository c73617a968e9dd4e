//! Child processes, PostgreSQL's programs, and the signals that end this program.

use std::ffi::OsStr;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{self, Signal};
use nix::unistd::{AccessFlags, Pid, access};
use pg_ha_backup_policy::config::BINDIR_VARIABLE;
use pg_ha_backup_policy::time;
use pg_ha_host::control_file::ControlFile;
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

/// A child that is ended with a signal, and waited for, when this value is dropped. It is killed if this process dies.
pub(crate) struct Guard {
    child: Child,
    signal: Signal,
    watchdog: Watchdog,
}

impl Guard {
    fn program(command: &mut Command) -> Result<Guard> {
        let watchdog = Watchdog::over(command);
        Guard::spawn(command, Signal::SIGTERM, watchdog)
    }

    /// A server, which ends by an immediate shutdown.
    pub(crate) fn postmaster(command: &mut Command) -> Result<Guard> {
        let watchdog = Watchdog::over_postmaster(command);
        Guard::spawn(command, Signal::SIGQUIT, watchdog)
    }

    fn spawn(command: &mut Command, signal: Signal, watchdog: std::io::Result<Watchdog>) -> Result<Guard> {
        let watchdog = watchdog.context(|| "could not run /bin/sh".to_owned())?;
        let child = command.stdin(Stdio::null()).spawn();
        let child = child.context(|| format!("could not run \"{}\"", command.get_program().display()))?;
        Ok(Guard {
            child,
            signal,
            watchdog,
        })
    }

    pub(crate) fn send(&mut self, signal: Signal) {
        if matches!(self.child.try_wait(), Ok(None)) {
            let _gone = signal::kill(Pid::from_raw(self.child.id().cast_signed()), signal);
        }
    }

    /// Waits for the child's exit, or until `is_done` says so.
    pub(crate) fn wait_until(&mut self, mut is_done: impl FnMut() -> bool) -> Result<Option<ExitStatus>> {
        let started = Instant::now();
        loop {
            check_interrupt()?;
            let status = self.child.try_wait()?;
            if status.is_some() || is_done() {
                return Ok(status);
            }
            thread::sleep(
                (started.elapsed() / 16).clamp(Duration::from_millis(1), Duration::from_millis(10)),
            );
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.send(self.signal);
        if !self.child.wait().is_ok_and(|status| status.success()) {
            // A script that a signal has ended leaves its children.
            self.watchdog.fire();
        }
    }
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

fn read_all(mut pipe: impl Read) -> String {
    let mut bytes = Vec::new();
    let _keep_what_was_read = pipe.read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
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
    let (output, stdout) = supervise(command, read_all, check)?;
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
    let program = Path::new(command.get_program())
        .file_name()
        .unwrap_or_default()
        .display()
        .to_string();
    thread::scope(|scope| {
        // Dropped before the scope waits for the readers.
        let mut guard = Guard::program(command.stdout(Stdio::piped()).stderr(Stdio::piped()))?;
        let (stdout, stderr) = (guard.child.stdout.take(), guard.child.stderr.take());
        let (stdout, stderr) = (
            scope.spawn(|| stdout.map(consume)),
            scope.spawn(|| stderr.map(read_all)),
        );
        let mut verdict = Ok(());
        let status = guard.wait_until(|| {
            verdict = check();
            verdict.is_err()
        })?;
        // A process that waits for a network file system takes no signal that it could catch.
        verdict.inspect_err(|_| guard.send(Signal::SIGKILL))?;
        let output = Output {
            program,
            status: status.unwrap_or_default(),
            stdout: String::new(),
            stderr: stderr.join().ok().flatten().unwrap_or_default(),
        };
        let consumed = stdout.join().ok().flatten();
        Ok((output, consumed.ok_or_else(|| Error::new("a thread has failed"))?))
    })
}

/// The standard output of a child that succeeds.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    output(command, || ())?.success()
}
