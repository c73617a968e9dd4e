//! Running long programs, with their output in a log file while their progress is shown.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

pub use testkit::account::ServerUser;
use testkit::cleanup::{self, Resource};
use testkit::command::describe;
pub use testkit::command::{succeeds, tail, trimmed_output};

pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// A copy of the command that gets only the processor time that others leave over.
pub fn with_low_priority(command: &Command) -> Command {
    let mut nice = Command::new("nice");
    nice.args(["-n", "19"]);
    wrapped(nice, command)
}

/// `wrapper` with the command as its last arguments, and with the command's environment and directory.
pub fn wrapped(mut wrapper: Command, command: &Command) -> Command {
    wrapper.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapper.env(name, value),
            None => wrapper.env_remove(name),
        };
    }
    if let Some(directory) = command.get_current_dir() {
        wrapper.current_dir(directory);
    }
    wrapper
}

/// Runs to the end with both outputs in `log`, each line also shown to `on_line`. The program gets a process
/// group of its own, which is ended if we are interrupted or `limit` passes. True if it succeeded.
pub fn logged(
    mut command: Command,
    log: &Path,
    limit: Duration,
    on_line: &mut dyn FnMut(Option<&str>),
) -> Result<bool> {
    anyhow::ensure!(!cleanup::interrupted(), "interrupted");
    let name = describe(&command);
    let mut file = File::options()
        .create(true)
        .append(true)
        .open(log)
        .with_context(|| format!("cannot write {}", log.display()))?;
    writeln!(file, "$ {name}")?;
    let (reader, writer) = std::io::pipe()?;
    command
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .process_group(0);
    let mut child = command.spawn().with_context(|| format!("cannot run {name}"))?;
    // It holds the writing ends; the reader sees the end only when all are gone.
    drop(command);
    let guard = cleanup::guard(Resource::ProcessGroup(child.id()));
    let (sender, lines) = channel();
    std::thread::spawn(move || {
        let mut reader = BufReader::new(reader);
        let mut line = Vec::new();
        while reader.read_until(b'\n', &mut line).is_ok_and(|length| length > 0) {
            let text = String::from_utf8_lossy(&line).trim_end().to_owned();
            line.clear();
            if sender.send(text).is_err() {
                break;
            }
        }
    });
    let deadline = Instant::now() + limit;
    let mut ended = None;
    loop {
        if ended.is_none() && Instant::now() > deadline {
            writeln!(file, "[ended after {} s]", limit.as_secs())?;
            drop(guard);
            child.wait()?;
            bail!("{name} did not end within {} s", limit.as_secs());
        }
        match lines.recv_timeout(Duration::from_millis(200)) {
            Ok(line) => {
                writeln!(file, "{line}")?;
                on_line(Some(&line));
            }
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {
                on_line(None);
                // Something it started may hold the pipe open after its end: do not wait for that.
                if ended.is_some() {
                    break;
                }
                ended = child.try_wait()?;
            }
        }
    }
    let status = child.wait()?;
    guard.disarm();
    Ok(status.success())
}
