//! Running another program: its end, and what it prints.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use pg_ha_watchdog::Watchdog;

use crate::error::{Context, Error, Result};

/// The longest time between two questions whether to go on waiting.
const TICK: Duration = Duration::from_millis(10);

/// A child that is ended with a signal, and waited for, when this value is dropped.
#[derive(Debug)]
pub struct Guard {
    child: Child,
    signal: Signal,
    watchdog: Option<Watchdog>,
}

/// What a child has left, besides its standard output.
#[derive(Debug)]
pub struct Ending {
    /// How it has ended.
    pub status: ExitStatus,
    /// Its standard error, without the reports of its progress.
    pub stderr: String,
}

/// The name of a command's program, without its directory.
pub fn name(command: &Command) -> String {
    let name = Path::new(command.get_program()).file_name();
    name.unwrap_or_default().display().to_string()
}

/// All of a pipe, or what was read before an error.
pub fn read_all(mut pipe: ChildStdout) -> String {
    let mut bytes = Vec::new();
    let _keep_what_was_read = pipe.read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}

impl Guard {
    /// Starts a child that `signal` ends. With a `watchdog` over the command, a child that fails leaves no children.
    pub fn spawn(command: &mut Command, signal: Signal, watchdog: Option<Watchdog>) -> Result<Guard> {
        let child = command.spawn();
        Ok(Guard {
            child: child.context(|| format!("could not run \"{}\"", command.get_program().display()))?,
            signal,
            watchdog,
        })
    }

    /// Signals the child, unless it has ended.
    pub fn send(&mut self, signal: Signal) {
        if matches!(self.child.try_wait(), Ok(None)) {
            let _gone = signal::kill(Pid::from_raw(self.child.id().cast_signed()), signal);
        }
    }

    /// Waits for the child's exit, or until `is_done` says so.
    pub fn wait_until(&mut self, mut is_done: impl FnMut() -> Result<bool>) -> Result<Option<ExitStatus>> {
        let started = Instant::now();
        loop {
            let status = self.child.try_wait()?;
            if status.is_some() || is_done()? {
                return Ok(status);
            }
            thread::sleep((started.elapsed() / 16).clamp(Duration::from_micros(100), TICK));
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.send(self.signal);
        let has_succeeded = self.child.wait().is_ok_and(|status| status.success());
        if let Some(watchdog) = self.watchdog.as_mut().filter(|_| !has_succeeded) {
            // A script that a signal has ended leaves its children.
            watchdog.fire();
        }
    }
}

/// Runs a child to its end, while another thread gives its standard output to `consume`.
///
/// `is_progress` sees each line of its standard error. `is_given_up` is asked meanwhile: an error ends the child with
/// SIGTERM, and `true` kills it. The result is `None` then.
pub fn run<T: Send>(
    command: &mut Command,
    watchdog: Option<Watchdog>,
    consume: impl FnOnce(ChildStdout) -> T + Send,
    mut is_progress: impl FnMut(&str) -> bool,
    mut is_given_up: impl FnMut() -> Result<bool>,
) -> Result<Option<(Ending, T)>> {
    let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
    thread::scope(|scope| {
        // Dropped before the scope waits for the readers.
        let mut guard = Guard::spawn(command, Signal::SIGTERM, watchdog)?;
        let (stdout, stderr) = (guard.child.stdout.take(), guard.child.stderr.take());
        let consumed = scope.spawn(|| stdout.map(consume));
        let (sender, lines) = mpsc::channel();
        scope.spawn(move || {
            let lines = BufReader::new(stderr?).split(b'\n');
            lines
                .map_while(|line| line.ok())
                .try_for_each(|line| sender.send(line).ok())
        });
        let mut stderr = String::new();
        let status = loop {
            match lines.recv_timeout(TICK) {
                Ok(line) => {
                    let line = String::from_utf8_lossy(&line);
                    if !is_progress(&line) {
                        stderr.extend([&line, "\n"]);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break guard.wait_until(&mut is_given_up)?,
            }
            if is_given_up()? {
                break None;
            }
        };
        let Some(status) = status else {
            // A process that waits for a network file system takes no signal that it could catch.
            guard.send(Signal::SIGKILL);
            return Ok(None);
        };
        let consumed = consumed.join().ok().flatten();
        let consumed = consumed.ok_or_else(|| Error::new("a thread has failed"))?;
        Ok(Some((Ending { status, stderr }, consumed)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, is_given_up: impl FnMut() -> Result<bool>) -> Result<Option<(Ending, String)>> {
        let mut shell = Command::new("/bin/sh");
        let watchdog = Watchdog::over(shell.args(["-c", script])).unwrap();
        run(
            &mut shell,
            Some(watchdog),
            read_all,
            |line| line == "50%",
            is_given_up,
        )
    }

    #[test]
    fn progress_is_no_part_of_the_last_words() {
        let ended = shell("echo out; echo 50% >&2; echo no >&2; exit 3", || Ok(false));
        let (ending, stdout) = ended.unwrap().unwrap();
        assert_eq!(
            (ending.status.code(), &*ending.stderr, &*stdout),
            (Some(3), "no\n", "out\n")
        );
    }

    #[test]
    fn a_script_that_is_given_up_ends_with_its_children() {
        assert!(shell("sleep 600; true", || Ok(true)).unwrap().is_none());
        assert!(shell("sleep 600; true", || Err(Error::new("stop"))).is_err());
    }
}
