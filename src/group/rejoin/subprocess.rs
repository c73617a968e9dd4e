//! Running PostgreSQL's programs on the data directory of a server that has not started yet.

use std::io;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use pg_ha_model::conninfo::{Conninfo, ConninfoError};

use super::{journal, redacted, startup_status};
use crate::node::{peer, state_dir};
use crate::pg::subprocess;

/// Longest part of a program's output that goes into messages.
const MAX_OUTPUT_BYTES: usize = 1500;
/// Between two polls of a running program.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const STOPPED: &str = "terminated because the server was asked to stop";
/// The message that programs print for a full disk.
const NO_SPACE: &str = "No space left on device";

/// Why a program, or the preparation for it, failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProgramError {
    #[error(transparent)]
    Dsn(#[from] ConninfoError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    StateDirectory(#[from] state_dir::Error),
    #[error("{name} could not be started: {reason}")]
    NotStarted { name: &'static str, reason: String },
    #[error("could not wait for {name}: {source}")]
    Wait { name: &'static str, source: io::Error },
    #[error("{name}: {STOPPED}")]
    Stopped { name: &'static str },
    /// `output` is the end of what the program printed, without secrets.
    #[error("{name}: {status}. {output}")]
    Failed {
        name: &'static str,
        status: ExitStatus,
        output: String,
    },
}

impl ProgramError {
    /// See [`is_transient`].
    pub(super) fn is_transient(&self) -> bool {
        is_transient(&self.to_string())
    }

    /// Whether the disk is full.
    pub(super) fn is_out_of_space(&self) -> bool {
        self.to_string().contains(NO_SPACE)
    }
}

/// Whether a program failed for a transient reason: its source was unreachable or not ready, it could not be started,
/// or the server was asked to stop.
pub(super) fn is_transient(output: &str) -> bool {
    [
        "could not connect",
        "connection to server",
        "server closed the connection",
        "could not be started",
        STOPPED,
    ]
    .iter()
    .any(|words| output.contains(words))
}

/// The connection string without its secrets, which are passed separately: any user can read a command line.
pub(super) fn without_secrets(dsn: &str, command: &mut Command) -> Result<String, ProgramError> {
    let mut parameters = Conninfo::parse(dsn)?;
    // If a value cannot be set, the string has it already.
    let _set = peer::set_keepalives(&mut parameters);
    subprocess::prepare_client(&mut parameters, command)?;
    Ok(parameters.to_conninfo())
}

/// Runs a program and returns its output, also on failure, without the secrets of the connection string. `keep_running`
/// is polled meanwhile, and the program is killed when it returns false.
///
/// The output goes to a file in the state directory, so that it survives a crash of either process.
pub(super) fn run(
    name: &'static str,
    dsn: &str,
    command: &mut Command,
    mut keep_running: impl FnMut() -> bool,
) -> Result<String, ProgramError> {
    let not_started = |error: &dyn std::fmt::Display| ProgramError::NotStarted {
        name,
        reason: error.to_string(),
    };
    let output = journal::new_output().map_err(|error| not_started(&error))?;
    let for_errors = output.try_clone().map_err(|error| not_started(&error))?;
    subprocess::kill_on_parent_exit(command);
    let mut child = command
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(for_errors)
        .spawn()
        .map_err(|error| not_started(&error))?;
    let mut ended = None;
    while ended.is_none() {
        startup_status::pause(POLL_INTERVAL);
        ended = child
            .try_wait()
            .map_err(|source| ProgramError::Wait { name, source })?;
        if ended.is_none() && !keep_running() {
            let _ended_already = child.kill();
            let _status = child.wait();
            return Err(ProgramError::Stopped { name });
        }
    }
    let output = last_output(dsn);
    match ended {
        Some(status) if !status.success() => Err(ProgramError::Failed { name, status, output }),
        _ => Ok(output),
    }
}

/// The end of the last program's output, without the secrets of its connection string.
pub(super) fn last_output(dsn: &str) -> String {
    tail(&redacted(journal::output().unwrap_or_default().trim(), dsn))
}

fn tail(text: &str) -> String {
    let mut start = text.len().saturating_sub(MAX_OUTPUT_BYTES);
    while !text.is_char_boundary(start) {
        start += 1;
    }
    text.get(start..).unwrap_or_default().to_owned()
}
