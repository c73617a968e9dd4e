//! Running PostgreSQL's programs on the data directory of a server that has not started yet.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use pg_ha_failover::rejoin::progress::{self, Phase, Progress, Wait};
use pg_ha_model::conninfo::{Conninfo, ConninfoError};

use super::supervisor::{POLL_INTERVAL, SourceLoss, Supervisor};
use super::{activity, journal, redacted};
use crate::node::{peer, state_dir};
use crate::pg::subprocess;

/// Longest part of a program's output that goes into messages.
const MAX_OUTPUT_BYTES: usize = 1500;
/// The most time that one round of waiting counts for. If it took longer, this process did not run either.
const LONGEST_ROUND: Duration = POLL_INTERVAL.saturating_mul(50);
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
    #[error("{name}: terminated after {seconds} s without progress: {cause}")]
    Stalled {
        name: &'static str,
        seconds: u64,
        cause: String,
    },
    #[error("{name}: terminated because {loss}")]
    SourceLost { name: &'static str, loss: SourceLoss },
    /// `output` is the end of what the program printed, without secrets.
    #[error("{name}: {status}. {output}")]
    Failed {
        name: &'static str,
        status: ExitStatus,
        output: String,
    },
}

impl ProgramError {
    /// Whether the program failed for a transient reason: its source was unreachable or not ready, it could not be
    /// started, or it was terminated.
    pub(super) fn is_transient(&self) -> bool {
        // The programs have no code for the cause, and run in the C locale, so their own words are fixed. When a source
        // ends the session of pg_rewind's dry run, libpq adds one of these to the source's message.
        const SOURCE_GONE: [&str; 6] = [
            "could not connect",
            "connection to server",
            "server closed the connection",
            "could not receive data",
            "SSL SYSCALL error",
            "SSL connection has been closed",
        ];
        // pg_basebackup relays these. A source that translates them only makes the attempt count as a failure.
        const BACKUP_ENDED: [&str; 2] = ["terminating connection", "promoted during online backup"];
        match self {
            ProgramError::NotStarted { .. }
            | ProgramError::Stopped { .. }
            | ProgramError::Stalled { .. }
            | ProgramError::SourceLost { .. } => true,
            ProgramError::Failed { output, .. } => SOURCE_GONE
                .iter()
                .chain(&BACKUP_ENDED)
                .any(|words| output.contains(words)),
            _ => false,
        }
    }

    /// Whether the supervisor has ended the program in order to run it again. That is not a failed attempt.
    pub(super) fn calls_for_retry(&self) -> bool {
        matches!(
            self,
            ProgramError::Stalled { .. }
                | ProgramError::SourceLost {
                    loss: SourceLoss::Replaced(_) | SourceLoss::Nearer(_),
                    ..
                }
        )
    }

    /// Whether the disk is full. `lc_messages` translates the text of this process's own errors.
    pub(super) fn is_out_of_space(&self) -> bool {
        match self {
            ProgramError::Io(source) | ProgramError::StateDirectory(state_dir::Error::Io { source, .. })
                if source.kind() == io::ErrorKind::StorageFull =>
            {
                true
            }
            _ => self.to_string().contains(NO_SPACE),
        }
    }
}

/// The connection string without its secrets, which are passed separately: any user can read a command line.
pub(super) fn without_secrets(dsn: &str, command: &mut Command) -> Result<String, ProgramError> {
    let mut parameters = Conninfo::parse(dsn)?;
    // If a value cannot be set, the string has it already.
    let _set = peer::set_keepalives(&mut parameters);
    subprocess::prepare_client(&mut parameters, command)?;
    Ok(parameters.to_conninfo())
}

/// A program that connects to another member.
#[derive(Clone, Copy)]
pub(super) struct Program<'a> {
    pub(super) name: &'static str,
    /// The member's name and connection string.
    pub(super) source: &'a str,
    pub(super) dsn: &'a str,
    /// Its output goes to a file in the state directory, so that it survives a crash of either process. The progress
    /// reports of a base backup would outgrow the space that the file has on a full disk.
    pub(super) is_journaled: bool,
}

/// Runs a program and returns its output, also on failure, without the secrets of the connection string. It is killed
/// when it stands still for too long, when its source is lost, or when `keep_running` returns false.
pub(super) fn run(
    supervisor: &mut Supervisor,
    program: Program<'_>,
    mut command: Command,
    keep_running: impl FnMut() -> bool,
) -> Result<String, ProgramError> {
    let name = program.name;
    let not_started = |error: &dyn std::fmt::Display| ProgramError::NotStarted {
        name,
        reason: error.to_string(),
    };
    let (mut output, writer) = Output::open(program.is_journaled).map_err(|error| not_started(&error))?;
    let for_errors = writer.try_clone().map_err(|error| not_started(&error))?;
    subprocess::kill_on_parent_exit(&mut command);
    let mut child = command
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(writer)
        .stderr(for_errors)
        .process_group(0)
        .spawn()
        .map_err(|error| not_started(&error))?;
    let ended = watch(supervisor, program, &mut child, &mut output, keep_running);
    // pg_basebackup's second process would go on writing WAL.
    subprocess::end_process_group(&child);
    supervisor.show_local_work();
    let status = ended?;
    output.read();
    let output = tail(&redacted(
        (output.messages + &output.partial_line).trim(),
        program.dsn,
    ));
    if status.success() {
        Ok(output)
    } else {
        Err(ProgramError::Failed { name, status, output })
    }
}

/// Waits until the program has exited, or has to be killed.
fn watch(
    supervisor: &mut Supervisor,
    program: Program<'_>,
    child: &mut Child,
    output: &mut Output,
    mut keep_running: impl FnMut() -> bool,
) -> Result<ExitStatus, ProgramError> {
    let Program { name, source, .. } = program;
    let (mut last_seen, mut idle) = (None, Duration::ZERO);
    loop {
        let round = Instant::now();
        supervisor.poll();
        if let Some(status) = child
            .try_wait()
            .map_err(|source| ProgramError::Wait { name, source })?
        {
            return Ok(status);
        }
        output.read();
        let progress = output.progress;
        let activity = activity::of(child.id(), progress.phase == Phase::CopyingWal);
        let seen = Some((activity.counter, progress));
        idle = if std::mem::replace(&mut last_seen, seen) == seen {
            idle + round.elapsed().min(LONGEST_ROUND)
        } else {
            Duration::ZERO
        };
        let cause = match activity.wait {
            Wait::Suspended => format!("{name} is suspended"),
            Wait::Source if progress.phase != Phase::Syncing => format!("\"{source}\" sends nothing"),
            Wait::Source | Wait::Disk => format!("{name} waits for the local disk"),
        };
        supervisor.show_program(source, progress, idle, cause.clone());
        if !keep_running() {
            return Err(ProgramError::Stopped { name });
        }
        if let Some(loss) = supervisor
            .source_loss()
            .filter(|_| progress.phase != Phase::Syncing)
        {
            return Err(ProgramError::SourceLost { name, loss });
        }
        let limit = progress::stall_limit(progress.phase, activity.wait, supervisor.stalls);
        if limit.is_some_and(|limit| idle >= Duration::from_millis(limit.0)) {
            supervisor.stalls += u32::from(activity.wait == Wait::Source);
            let seconds = idle.as_secs();
            return Err(ProgramError::Stalled { name, seconds, cause });
        }
    }
}

/// What a running program has printed.
struct Output {
    origin: Origin,
    progress: Progress,
    /// The complete lines, without the progress reports.
    messages: String,
    partial_line: String,
}

enum Origin {
    /// The program's own open file, whose position is the end of the output, and how much of it was read.
    Journal(File, u64),
    Socket(UnixStream),
}

impl Output {
    /// Returns the descriptor for the program too.
    fn open(is_journaled: bool) -> Result<(Output, OwnedFd), ProgramError> {
        let (origin, writer) = if is_journaled {
            let file = journal::new_output()?;
            (Origin::Journal(file.try_clone()?, 0), file.into())
        } else {
            let (reader, writer) = UnixStream::pair()?;
            reader.set_nonblocking(true)?;
            (Origin::Socket(reader), writer.into())
        };
        let output = Output {
            origin,
            progress: Progress::default(),
            messages: String::new(),
            partial_line: String::new(),
        };
        Ok((output, writer))
    }

    /// Takes what the program has printed since the last call.
    fn read(&mut self) {
        let mut bytes = Vec::new();
        match &mut self.origin {
            Origin::Journal(file, read) => {
                let end = file.stream_position().unwrap_or(*read);
                bytes.resize(end.saturating_sub(*read) as usize, 0);
                let length = file.read_at(&mut bytes, *read).unwrap_or(0);
                bytes.truncate(length);
                *read += length as u64;
            }
            Origin::Socket(socket) => {
                let _would_block = socket.read_to_end(&mut bytes);
            }
        }
        self.partial_line.push_str(&String::from_utf8_lossy(&bytes));
        while let Some(end) = self.partial_line.find('\n') {
            let line: String = self.partial_line.drain(..=end).collect();
            self.progress.read_line(&line);
            if progress::bytes_of(&line).is_none() {
                self.messages.push_str(&line);
            }
        }
    }
}

/// The end of the last journaled program's output, without the secrets of its connection string.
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
