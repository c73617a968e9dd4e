//! The process that votes for a rejoining member (`controller::voter`), and the messages that the rejoin exchanges with
//! it. It is a process of its own because the rejoin blocks while it moves, removes and flushes files.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::journal::Source;
use super::report::RejoinReport;
use crate::group::controller::voter;
use crate::pg::fork::Helper;

/// Between two messages to the voter.
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// A voter that leaves this many messages unanswered is replaced.
const MAX_UNANSWERED: u32 = 100;
/// Between the end of a voter that failed and the start of the next.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// More than the connection strings of the largest group.
const MAX_MESSAGE_BYTES: usize = 128 * 1024;

/// What the rejoin tells the voter.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Update {
    pub(crate) report: RejoinReport,
    /// The server could still start with its old data.
    pub(crate) is_intact: bool,
    /// The name of the source in the journal.
    pub(crate) source: String,
    /// The sources from which an attempt has failed.
    pub(crate) failed_sources: BTreeSet<String>,
    /// An earlier rejoin was given up, perhaps because of its source.
    pub(crate) has_failed_before: bool,
}

/// The voter's answer; see [`pg_ha_failover::rejoin::source::SourceAdvice`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Advice {
    Primary(Source),
    /// A clone should copy from this member of its own region.
    Neighbour(Source),
    Wait,
    NoPrimary {
        needs_wal: bool,
    },
}

/// One end of the connection between the two. It never blocks, and may lose a message: each is repeated.
pub(crate) struct Channel {
    pub(crate) socket: UnixDatagram,
    buffer: Vec<u8>,
}

impl Channel {
    fn new(socket: UnixDatagram) -> io::Result<Channel> {
        socket.set_nonblocking(true)?;
        let buffer = vec![0; MAX_MESSAGE_BYTES];
        Ok(Channel { socket, buffer })
    }

    pub(crate) fn send(&self, message: &impl Serialize) {
        let _repeated_soon = self.socket.send(&serde_json::to_vec(message).unwrap_or_default());
    }

    /// The newest message that has arrived since the last call.
    pub(crate) fn receive<T: DeserializeOwned>(&mut self) -> Option<T> {
        let mut newest = None;
        while let Ok(length) = self.socket.recv(&mut self.buffer) {
            newest = serde_json::from_slice(self.buffer.get(..length)?).ok();
        }
        newest
    }
}

/// The rejoin's handle of its voter. Dropping it ends the process, after which the controller may open the Raft log.
pub(super) struct VoterProcess {
    running: Option<(Helper, Channel)>,
    /// When to start one. None: this server has no vote.
    start_at: Option<Instant>,
    updated_at: Option<Instant>,
    unanswered: u32,
    /// The last answer of the running voter.
    pub(super) advice: Option<Advice>,
}

impl VoterProcess {
    pub(super) fn new() -> VoterProcess {
        VoterProcess {
            running: None,
            start_at: Some(Instant::now()),
            updated_at: None,
            unanswered: 0,
            advice: None,
        }
    }

    /// Keeps a voter running, and exchanges messages with it. `at_once`: the update must not wait for its turn.
    pub(super) fn step(&mut self, update: &Update, at_once: bool) {
        if self.running.is_none() && self.start_at.is_some_and(|at| at <= Instant::now()) {
            self.start_at = Some(Instant::now() + RESTART_DELAY);
            self.running = start()
                .inspect_err(|error| {
                    super::log(&format!("pg_ha: could not start a process to vote: {error}"))
                })
                .ok();
        }
        let Some((helper, channel)) = &mut self.running else {
            return;
        };
        if let Some(advice) = channel.receive() {
            (self.advice, self.unanswered) = (Some(advice), 0);
        }
        if let Some(has_no_vote) = helper.try_wait() {
            *self = VoterProcess {
                start_at: (!has_no_vote).then(|| Instant::now() + RESTART_DELAY),
                ..VoterProcess::new()
            };
        } else if self.unanswered >= MAX_UNANSWERED {
            helper.kill();
            self.advice = None;
        } else if at_once || self.updated_at.is_none_or(|at| at.elapsed() >= UPDATE_INTERVAL) {
            channel.send(update);
            self.updated_at = Some(Instant::now());
            self.unanswered += 1;
        }
    }
}

fn start() -> io::Result<(Helper, Channel)> {
    let (ours, theirs) = UnixDatagram::pair()?;
    let (ours, theirs) = (Channel::new(ours)?, Channel::new(theirs)?);
    Ok((Helper::start(move || voter::run(theirs))?, ours))
}
