//! The clients of a run with cut links: writers that record their outcomes, and readers that must miss no commit.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::harness::node::Node;
use crate::harness::sql::{self, Session};
use crate::harness::wait;
use crate::scenarios::consistency::history::{BUMP, READ};
use crate::scenarios::consistency::support::app;

/// `ha.token_timeout`. It allows for the waits of a second each with which the other groups meet a cut.
pub(super) const TOKEN_TIMEOUT: Duration = Duration::from_secs(4);

/// What a statement may take beyond its timeouts.
pub(super) const SLACK: Duration = Duration::from_secs(3);

const PAUSE: Duration = Duration::from_millis(150);

/// One attempt to write.
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    pub(super) ended: Instant,
    /// The message of its error 55P03.
    pub(super) refusal: Option<String>,
}

#[derive(Default)]
pub(super) struct Clients {
    /// The highest value of the counter that was acknowledged.
    acknowledged: AtomicI64,
    /// By group.
    attempts: Mutex<[Vec<Attempt>; 3]>,
    pub(super) reads: AtomicI64,
    pub(super) refused_reads: AtomicI64,
    pub(super) is_over: AtomicBool,
}

/// The value of a statement, or the message of its error 55P03.
fn unless_refused<T>(outcome: Result<T>) -> Result<Result<T, String>> {
    match outcome {
        Ok(value) => Ok(Ok(value)),
        Err(error) => match sql::server_error(&error).filter(|error| error.sqlstate == "55P03") {
            Some(refusal) => Ok(Err(refusal.message)),
            None => Err(error),
        },
    }
}

impl Clients {
    fn log(&self) -> MutexGuard<'_, [Vec<Attempt>; 3]> {
        self.attempts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A group's attempts that have ended after this time.
    pub(super) fn since(&self, group: usize, time: Instant) -> Vec<Attempt> {
        (self.log()[group - 1]
            .iter()
            .filter(|attempt| attempt.ended > time)
            .cloned())
        .collect()
    }

    pub(super) fn write(&self, node: &Node) -> Result<()> {
        let mut session = app(node)?;
        while !self.is_over.load(SeqCst) {
            let (least, started) = (self.acknowledged.load(SeqCst), Instant::now());
            let outcome = unless_refused(session.number(BUMP))?;
            let took = started.elapsed();
            ensure!(
                took < TOKEN_TIMEOUT + SLACK,
                "a write on {} took {took:?}",
                node.name
            );
            if let Ok(written) = outcome {
                ensure_rows!(
                    written > least,
                    "a write on {} gives {written} after {least}",
                    node.name
                );
                self.acknowledged.fetch_max(written, SeqCst);
            }
            self.log()[node.number - 1].push(Attempt {
                ended: Instant::now(),
                refusal: outcome.err(),
            });
            wait::pause(PAUSE);
        }
        Ok(())
    }

    pub(super) fn read_once(&self, session: &mut Session) -> Result<()> {
        let (least, started) = (self.acknowledged.load(SeqCst), Instant::now());
        let outcome = unless_refused(session.number(READ))?;
        ensure!(
            started.elapsed() < TOKEN_TIMEOUT + SLACK,
            "a read on {session:?} took {:?}",
            started.elapsed()
        );
        match outcome {
            Ok(read) => {
                ensure_rows!(
                    read >= least,
                    "a read on {session:?} gives {read} after {least} was acknowledged"
                );
                self.reads.fetch_add(1, SeqCst)
            }
            Err(_) => self.refused_reads.fetch_add(1, SeqCst),
        };
        Ok(())
    }

    /// Calls `read` until the run is over.
    pub(super) fn repeat(&self, mut read: impl FnMut() -> Result<()>) -> Result<()> {
        while !self.is_over.load(SeqCst) {
            read()?;
            wait::pause(PAUSE);
        }
        Ok(())
    }
}
