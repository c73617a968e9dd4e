//! The supervisor of a rejoin: what goes on while the rejoin waits. It keeps the member's vote, reports
//! the progress, and follows the group's primary.

use std::time::{Duration, Instant};

use pg_ha_failover::rejoin::progress::{Phase, Progress};

use super::journal::{self, Rejoin, RejoinStep};
use super::voter_process::{Advice, Update, VoterProcess};
use crate::group::restart::stand_in;
use crate::pg::error::SqlResult;
use crate::pg::{postmaster, server};

/// Between two rounds of waiting.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Half of the default timeout of `pg_ctl`.
const REPORT_STARTED_AFTER: Duration = Duration::from_secs(30);
/// The most characters of an error that the other members are sent.
const MAX_ERROR_CHARS: usize = 400;

/// Why a copy must not go on.
#[derive(Debug, thiserror::Error)]
pub(super) enum SourceLoss {
    #[error("\"{0}\" has become the primary")]
    Replaced(String),
    #[error("\"{0}\" is a better source, since it is in the same region")]
    Nearer(String),
    #[error("the group has no primary")]
    NoPrimary,
}

pub(super) struct Supervisor {
    voter: VoterProcess,
    /// When `postmaster.pid` gets the status of a standby, which ends the wait of `pg_ctl`. None once it has.
    report_started_at: Option<Instant>,
    update: Update,
    /// No attempt has been made yet. The first one does not wait until the voter has heard from the primary.
    is_new: bool,
    /// How many programs were ended because their source had sent nothing for too long.
    pub(super) stalls: u32,
}

impl Supervisor {
    pub(super) fn start() -> Supervisor {
        stand_in::start();
        Supervisor {
            voter: VoterProcess::new(),
            report_started_at: Some(Instant::now() + REPORT_STARTED_AFTER),
            update: Update {
                has_failed_before: journal::failures() > 0,
                ..Update::default()
            },
            is_new: true,
            stalls: 0,
        }
    }

    /// Notes the step that the rejoin is about to take.
    pub(super) fn begin_step(&mut self, rejoin: &Rejoin) {
        self.update.source.clone_from(&rejoin.source.name);
        self.update.report.clone = rejoin.clone;
        self.update.is_intact = match rejoin.step {
            RejoinStep::Planned => true,
            RejoinStep::Rewinding => !rejoin.clone && !super::rewind::has_begun(),
            RejoinStep::Removing | RejoinStep::Moving | RejoinStep::Rewound => false,
        };
        self.show_local_work();
    }

    /// Reports work that the rejoin does itself, and whose progress is not known.
    pub(super) fn show_local_work(&mut self) {
        self.show("moving and removing local files");
    }

    fn show(&mut self, activity: &str) {
        let report = &mut self.update.report;
        (report.activity, report.bytes, report.idle) = (activity.to_owned(), None, None);
        self.voter.step(&self.update, true);
    }

    /// Reports the progress of a program that copies from `source`, and has stood still for `idle`.
    pub(super) fn show_program(&mut self, source: &str, progress: Progress, idle: Duration, cause: String) {
        let report = &mut self.update.report;
        // pg_rewind changes the data in place, while a base backup is made beside them.
        self.update.is_intact &= report.clone || progress.phase == Phase::Preparing;
        report.activity = match progress.phase {
            Phase::Preparing if report.clone => format!("waiting for a checkpoint on \"{source}\""),
            Phase::Preparing => format!("comparing its files with \"{source}\""),
            Phase::Copying => format!("copying from \"{source}\""),
            Phase::CopyingWal => format!("copying WAL from \"{source}\""),
            Phase::Syncing => "flushing the copy to disk".to_owned(),
        };
        report.bytes = progress.bytes;
        report.idle = Some(u64::try_from(idle.as_millis()).unwrap_or(u64::MAX));
        report.cause = cause;
    }

    /// Reports why an attempt failed. Returns whether the last one failed for another reason.
    pub(super) fn show_error(&mut self, error: &str) -> bool {
        self.update.failed_sources.insert(self.update.source.clone());
        // A program names the cause last.
        let excess = error.chars().count().saturating_sub(MAX_ERROR_CHARS);
        let error = Some(error.chars().skip(excess).collect::<String>().replace('\n', " "));
        std::mem::replace(&mut self.update.report.last_error, error.clone()) != error
    }

    /// Whether a source has failed before, and the last error had these words.
    pub(super) fn has_failed_with(&self, source: &str, words: &str) -> bool {
        let error = self.update.report.last_error.as_deref().unwrap_or_default();
        self.update.failed_sources.contains(source) && error.contains(words)
    }

    /// Waits for a moment.
    pub(super) fn poll(&mut self) {
        std::thread::sleep(POLL_INTERVAL);
        if self
            .report_started_at
            .take_if(|at| *at <= Instant::now())
            .is_some()
        {
            postmaster::report_started_as_standby();
        }
        self.voter.step(&self.update, false);
    }

    /// Waits between two attempts.
    pub(super) fn pause(&mut self, duration: Duration) {
        self.show("waiting to try again");
        let start = Instant::now();
        while start.elapsed() < duration && !server::shutdown_signal_pending() {
            self.poll();
        }
    }

    /// Waits while the group is choosing a primary, and makes that the source in the journal. Returns false if the group
    /// remains without one, or the server is asked to stop meanwhile.
    pub(super) fn await_primary(&mut self, rejoin: &mut Rejoin) -> SqlResult<bool> {
        self.begin_step(rejoin);
        let is_new = std::mem::take(&mut self.is_new);
        if !is_new && matches!(self.voter.advice, Some(Advice::Wait)) {
            self.show("waiting for a primary");
            while matches!(self.voter.advice, Some(Advice::Wait)) && !server::shutdown_signal_pending() {
                self.poll();
            }
        }
        let is_near = matches!(self.voter.advice, Some(Advice::Neighbour(_)));
        match self.voter.advice.clone() {
            Some(Advice::Primary(source) | Advice::Neighbour(source)) if source != rejoin.source => {
                if source.name != rejoin.source.name {
                    let what = if is_near {
                        "its neighbour"
                    } else {
                        "the new primary"
                    };
                    super::log(&format!("pg_ha: rejoining from {what} \"{}\"", source.name));
                    (rejoin.attempts, self.stalls) = (0, 0);
                }
                rejoin.source = source;
                journal::save_rejoin(rejoin)?;
            }
            Some(Advice::Wait | Advice::NoPrimary { .. }) if !is_new => return Ok(false),
            // Without a voter, the journal is all that is known.
            _ => {}
        }
        self.begin_step(rejoin);
        Ok(true)
    }

    /// Whether the group is choosing a primary, or has another than the journal.
    pub(super) fn is_primary_changing(&self) -> bool {
        match &self.voter.advice {
            Some(Advice::Primary(source) | Advice::Neighbour(source)) => source.name != self.update.source,
            advice => matches!(advice, Some(Advice::Wait)),
        }
    }

    /// Ends the voter, and leaves the sockets open for the `execv` that follows.
    pub(super) fn stop_voting(&mut self) {
        self.voter = VoterProcess::new();
    }

    /// Whether the running copy must end for the group's sake, or because its source was replaced.
    pub(super) fn source_loss(&self) -> Option<SourceLoss> {
        match self.voter.advice.as_ref()? {
            Advice::Primary(source) if source.name != self.update.source => {
                Some(SourceLoss::Replaced(source.name.clone()))
            }
            Advice::Neighbour(source) if source.name != self.update.source => {
                Some(SourceLoss::Nearer(source.name.clone()))
            }
            Advice::NoPrimary { needs_wal }
                if self.update.is_intact && (*needs_wal || self.update.report.is_stalled()) =>
            {
                Some(SourceLoss::NoPrimary)
            }
            _ => None,
        }
    }
}
