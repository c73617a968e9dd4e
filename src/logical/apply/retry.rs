//! The retry loop: applies a transaction until it commits, is quarantined or ends the stream. The policy is
//! [`next_attempt`].

use std::collections::HashSet;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use pg_ha_model::Lsn;
use pg_ha_replication::apply::retry::{
    AttemptError, Attempts, Available, ErrorSource, NextAttempt, next_attempt,
};
use pg_ha_replication::protocol::codec::{Begin, Decoder, Message};

use super::dispatch::Apply;
use super::error::{Failure, Trouble, context_sentence};
use super::exec::table::Look;
use super::exec::{error_context, unique_conflict};
use super::feedback::Positions;
use super::quarantine::Replay;
use super::spool::Held;
use super::worker::Leaps;
use crate::guc;
use crate::pg::error::Report;
use crate::pg::{bgworker, latch, xact};

/// Longest time between checks for signals while waiting for the next attempt.
const LOOK_AROUND: Duration = Duration::from_millis(200);

/// A transaction, or a part of one, in a single frame.
pub(super) struct OneFrame<'f>(pub(super) &'f [u8]);

impl Replay for OneFrame<'_> {
    fn each(&self, show: &mut dyn FnMut(&Message<'_>) -> Result<(), Failure>) -> Result<(), Failure> {
        let mut decoder = Decoder::new(self.0);
        while let Some(message) = decoder.next()? {
            show(&message)?;
        }
        Ok(())
    }
}

/// A transaction that arrived at its commit in several frames, and was spooled.
impl Replay for Held {
    fn each(&self, show: &mut dyn FnMut(&Message<'_>) -> Result<(), Failure>) -> Result<(), Failure> {
        Held::each(self, |frame| OneFrame(frame).each(show))
    }
}

/// A transaction that was streamed while in progress, with its commit.
pub(super) struct Streamed<'s, H> {
    pub(super) begin: &'s Begin<'s>,
    pub(super) wal_end: Lsn,
    pub(super) aborted: &'s HashSet<u32>,
    /// Visits the chunks.
    pub(super) chunks: H,
}

impl<H> Replay for Streamed<'_, H>
where
    H: Fn(&mut dyn FnMut(&[u8]) -> Result<(), Failure>) -> Result<(), Failure>,
{
    fn each(&self, show: &mut dyn FnMut(&Message<'_>) -> Result<(), Failure>) -> Result<(), Failure> {
        show(&Message::Begin(*self.begin))?;
        (self.chunks)(&mut |frame| super::spool::each_of_chunk(frame, self.aborted, show))?;
        show(&Message::Commit(self.begin.commit(self.wal_end)))
    }
}

/// Runs `work`, and repeats it after errors if it starts outside a transaction. `work` receives whether this is a
/// repetition, and the insert mode. `replay` supplies the same messages for quarantine; None forbids quarantine.
pub(super) fn attempt(
    apply: &mut Apply,
    positions: &mut Positions,
    leaps: &mut Leaps,
    replay: Option<&dyn Replay>,
    work: impl FnMut(&mut Apply, bool, Look, &mut Positions) -> Result<(), Failure>,
) -> Result<(), Report> {
    let outcome = attempts(apply, positions, leaps, replay, work);
    apply.set_by_rows(false);
    outcome.map_err(|trouble| with_context(trouble.report, apply))
}

/// Like [`attempt`], but returns the error with its retry class.
pub(super) fn attempts(
    apply: &mut Apply,
    positions: &mut Positions,
    leaps: &mut Leaps,
    replay: Option<&dyn Replay>,
    mut work: impl FnMut(&mut Apply, bool, Look, &mut Positions) -> Result<(), Failure>,
) -> Result<(), Trouble> {
    let repeatable = !apply.in_transaction();
    // An optimistic insert fails if the row exists, so only work that can be repeated may use it.
    let mut state = Attempts::new(repeatable, repeatable && leaps.next() == Look::Never);
    let mut again = false;
    loop {
        unique_conflict::look(state.precheck);
        apply.set_by_rows(state.by_rows);
        let look = if state.optimistic {
            Look::Never
        } else {
            Look::First
        };
        let Err((source, trouble)) = run(|| work(apply, again, look, positions)) else {
            return Ok(());
        };
        let error = AttemptError {
            source,
            class: trouble.cause,
            sqlstate: &trouble.sqlstate,
        };
        let next = next_attempt(
            &mut state,
            error,
            guc::exception_behaviour(),
            guc::exception_patience(),
            || available(apply, replay, repeatable, &trouble),
        )
        .map_err(|failure| Trouble::of(&failure))?;
        match (next, replay) {
            (NextAttempt::Quarantine { attempts }, Some(replay)) => {
                return quarantine(apply, replay, trouble, attempts, positions);
            }
            (NextAttempt::Fail | NextAttempt::Quarantine { .. }, _) => return Err(trouble),
            (NextAttempt::FailAndSpool, _) => {
                positions
                    .place()
                    .to_gather
                    .store(apply.under_way().unwrap_or(0), Release);
                return Err(trouble);
            }
            (NextAttempt::WithLookup, _) => leaps.missed(),
            (NextAttempt::WithPrecheck | NextAttempt::ByRows, _) => {}
            (NextAttempt::AfterTransient(_) | NextAttempt::AfterPermanent(_), _) => {
                positions.place().retries.fetch_add(1, Relaxed);
            }
        }
        again = true;
        error_context::take_place();
        apply.forget_open_transaction();
        if let NextAttempt::AfterTransient(delay) = next {
            latch::wait(delay);
        } else if let NextAttempt::AfterPermanent(delay) = next {
            pause(delay, positions).map_err(|report| Trouble::of(&Failure::Bookkeeping(report)))?;
        }
    }
}

/// Runs one attempt. After an error the local transaction is aborted.
fn run(work: impl FnOnce() -> Result<(), Failure>) -> Result<(), (ErrorSource, Trouble)> {
    let outcome = bgworker::catch(work).map_err(|caught| (ErrorSource::Server, Trouble::from(caught)))?;
    outcome.map_err(|failure| {
        xact::abort();
        let source = match failure {
            Failure::Raised(_) => ErrorSource::Rethrown,
            _ => ErrorSource::Applier,
        };
        (source, Trouble::of(&failure))
    })
}

/// How much of the failed transaction `replay` holds.
fn available(
    apply: &mut Apply,
    replay: Option<&dyn Replay>,
    repeatable: bool,
    trouble: &Trouble,
) -> Result<Available, Failure> {
    let (Some(end), Some(replay)) = (apply.under_way(), replay) else {
        return Ok(Available::Nothing);
    };
    if !repeatable || !ends(replay, end)? {
        return Ok(Available::Part);
    }
    let table = apply.table_of(replay, apply.number())?;
    Ok(Available::All {
        repeated_error: apply.knows(trouble, table.as_ref()),
    })
}

/// Quarantines the failed transaction. If that fails too, the error names both causes and has no retry class.
fn quarantine(
    apply: &mut Apply,
    replay: &dyn Replay,
    trouble: Trouble,
    attempts: u32,
    positions: &mut Positions,
) -> Result<(), Trouble> {
    apply.set_by_rows(false);
    let (failed, context) = (apply.number(), error_context::take_place());
    let outcome =
        run(|| apply.set_transaction_aside(replay, (failed, &trouble), attempts, context, positions));
    outcome.map_err(|(_, second)| Trouble {
        cause: None,
        report: second
            .report
            .more_detail(&format!("The transaction failed with: {}", trouble.report)),
        sqlstate: trouble.sqlstate,
    })
}

/// Waits, and meanwhile reports the progress of earlier transactions.
fn pause(wait: Duration, positions: &mut Positions) -> Result<(), Report> {
    let until = Instant::now() + wait;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(());
        }
        let next = positions.publish(false)?;
        latch::wait(left.min(next).min(LOOK_AROUND));
        bgworker::heed_signals(0);
        if positions.place().receiver_pid.load(Acquire) == 0 {
            bgworker::exit(0);
        }
    }
}

/// Adds the failed value and the remote transaction to an error. Its message and detail, which may quote a wide row,
/// are shortened so that the additions and the hint still fit in `last_error`.
fn with_context(report: Report, apply: &Apply) -> Report {
    const MAX_BYTES: usize = 660;
    let hint = report.hint_text().map(str::to_owned);
    let mut left = MAX_BYTES.saturating_sub(hint.as_ref().map_or(0, String::len));
    let mut report = report.map_text(|text| {
        let end = (0..=left.min(text.len()))
            .rev()
            .find(|at| text.is_char_boundary(*at))
            .unwrap_or(0);
        left -= end;
        match text.get(..end) {
            Some(start) if end < text.len() => format!("{start} ..."),
            _ => text.to_owned(),
        }
    });
    if let Some(hint) = hint {
        report = report.hint(hint);
    }
    if let Some(context) = error_context::take_place() {
        report = report.more_detail(&context_sentence(&context));
    }
    apply.add_transaction(report)
}

/// Whether the messages include the commit of the transaction that ends at `end`. The first of several frames also
/// starts outside a transaction, but is not all of it.
fn ends(replay: &dyn Replay, end: u64) -> Result<bool, Failure> {
    let (mut within, mut ended) = (false, false);
    replay.each(&mut |message| {
        match message {
            Message::Begin(begin) => within = begin.end_lsn.0 == end,
            Message::Commit(_) => ended |= core::mem::take(&mut within),
            _ => {}
        }
        Ok(())
    })?;
    Ok(ended)
}
