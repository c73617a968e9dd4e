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

use super::dispatch::Dispatcher;
use super::dispatch::causality::Dependency;
use super::error::{ApplierError, ClassifiedError, context_sentence};
use super::exec::table::InsertMode;
use super::exec::{dropped_indexes, error_context};
use super::feedback::Positions;
use super::quarantine::Replay;
use super::spool::SpooledTransaction;
use super::worker::OptimisticInsert;
use crate::guc;
use crate::logical::catalog::ddl_log::ENTRY_MESSAGE;
use crate::logical::ddl::freezer;
use crate::pg::error::Report;
use crate::pg::scope::call;
use crate::pg::{bgworker, latch, xact};

/// Longest time between checks for signals while waiting for the next attempt.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time between two looks at what another subscription has applied.
const DEPENDENCY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A transaction, or a part of one, in a single frame.
pub(super) struct OneFrame<'f>(pub(super) &'f [u8]);

impl Replay for OneFrame<'_> {
    fn each(
        &self,
        visit: &mut dyn FnMut(&Message<'_>) -> Result<(), ApplierError>,
    ) -> Result<(), ApplierError> {
        let mut decoder = Decoder::new(self.0);
        while let Some(message) = decoder.next()? {
            visit(&message)?;
        }
        Ok(())
    }
}

/// A transaction that arrived at its commit in several frames, and was spooled.
impl Replay for SpooledTransaction {
    fn each(
        &self,
        visit: &mut dyn FnMut(&Message<'_>) -> Result<(), ApplierError>,
    ) -> Result<(), ApplierError> {
        SpooledTransaction::each(self, |frame| OneFrame(frame).each(visit))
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
    H: Fn(&mut dyn FnMut(&[u8]) -> Result<(), ApplierError>) -> Result<(), ApplierError>,
{
    fn each(
        &self,
        visit: &mut dyn FnMut(&Message<'_>) -> Result<(), ApplierError>,
    ) -> Result<(), ApplierError> {
        visit(&Message::Begin(*self.begin))?;
        (self.chunks)(&mut |frame| super::spool::each_of_chunk(frame, self.aborted, visit))?;
        visit(&Message::Commit(self.begin.commit(self.wal_end)))
    }
}

/// Runs `work`, and repeats it after errors if it starts outside a transaction. `work` receives whether this is a
/// repetition, and the insert mode. `replay` supplies the same messages for quarantine; None forbids quarantine.
pub(super) fn attempt(
    apply: &mut Dispatcher,
    positions: &mut Positions,
    optimistic: &mut OptimisticInsert,
    replay: Option<&dyn Replay>,
    work: impl FnMut(&mut Dispatcher, bool, InsertMode, &mut Positions) -> Result<(), ApplierError>,
) -> Result<(), Report> {
    let outcome = attempts(apply, positions, optimistic, replay, work);
    apply.set_by_rows(false);
    outcome.map_err(|classified| with_context(classified.report, apply))
}

/// Like [`attempt`], but returns the error with its retry class.
pub(super) fn attempts(
    apply: &mut Dispatcher,
    positions: &mut Positions,
    optimistic: &mut OptimisticInsert,
    replay: Option<&dyn Replay>,
    mut work: impl FnMut(&mut Dispatcher, bool, InsertMode, &mut Positions) -> Result<(), ApplierError>,
) -> Result<(), ClassifiedError> {
    let repeatable = !apply.in_transaction();
    // An optimistic insert fails if the row exists, so only work that can be repeated may use it. The abort would
    // also end a freeze.
    let mut state = Attempts::new(
        repeatable,
        repeatable && !freezer::has_locks() && optimistic.next() == InsertMode::Optimistic,
    );
    let (mut again, mut has_failed) = (false, false);
    loop {
        apply.set_precheck(state.precheck || freezer::has_locks());
        apply.set_by_rows(state.by_rows);
        let mode = if state.optimistic {
            InsertMode::Optimistic
        } else {
            InsertMode::LookupFirst
        };
        dropped_indexes::set_failed(has_failed);
        let outcome = run(|| work(apply, again, mode, positions));
        dropped_indexes::set_failed(false);
        let (is_owners, unmet) = (call::take_failed(), apply.take_unmet_dependency());
        let Err((source, mut classified)) = outcome else {
            return Ok(());
        };
        if let Some((dependency, deadline)) = unmet.filter(|_| repeatable) {
            again = true;
            error_context::take_context();
            apply.reset_transaction();
            await_dependency(apply, dependency, deadline, positions)
                .map_err(|report| ClassifiedError::of(&ApplierError::Bookkeeping(report)))?;
            continue;
        }
        if is_owners && source != ErrorSource::Applier {
            classified.class = Some(state.class_of_owners_error(&classified.sqlstate));
        }
        let error = AttemptError {
            source,
            class: classified.class,
            sqlstate: &classified.sqlstate,
        };
        let next = next_attempt(
            &mut state,
            error,
            guc::exception_behaviour(),
            guc::exception_retry_policy(),
            || available(apply, replay, repeatable, &classified),
        )
        .map_err(|failure| ClassifiedError::of(&failure))?;
        match (next, replay) {
            (NextAttempt::Quarantine { attempts }, Some(replay)) => {
                let cause = (source, classified);
                if quarantine(apply, replay, cause, attempts, positions)? {
                    return Ok(());
                }
                xact::abort();
            }
            (NextAttempt::Fail | NextAttempt::Quarantine { .. }, _) => return Err(classified),
            (NextAttempt::FailAndSpool, _) => {
                positions
                    .shared()
                    .to_gather
                    .store(apply.current_end_lsn().unwrap_or(0), Release);
                return Err(classified);
            }
            (NextAttempt::WithLookup, _) => optimistic.back_off(),
            (NextAttempt::WithPrecheck | NextAttempt::ByRows, _) => {}
            (NextAttempt::AfterTransient(_) | NextAttempt::AfterPermanent(_), _) => {
                positions.shared().retries.fetch_add(1, Relaxed);
            }
        }
        again = true;
        has_failed |= matches!(next, NextAttempt::AfterPermanent(_) | NextAttempt::ByRows);
        error_context::take_context();
        apply.reset_transaction();
        if let NextAttempt::AfterTransient(delay) = next {
            latch::wait(delay);
        } else if let NextAttempt::AfterPermanent(delay) = next {
            pause(delay, positions)
                .map_err(|report| ClassifiedError::of(&ApplierError::Bookkeeping(report)))?;
        }
    }
}

/// Runs one attempt. After an error the local transaction is aborted.
fn run<T>(work: impl FnOnce() -> Result<T, ApplierError>) -> Result<T, (ErrorSource, ClassifiedError)> {
    let outcome =
        bgworker::catch(work).map_err(|caught| (ErrorSource::Server, ClassifiedError::from(caught)))?;
    outcome.map_err(|failure| {
        xact::abort();
        let source = match failure {
            ApplierError::Raised(_) => ErrorSource::Rethrown,
            ApplierError::Blocked(_) => ErrorSource::Blocked,
            _ => ErrorSource::Applier,
        };
        (source, ClassifiedError::of(&failure))
    })
}

/// How much of the failed transaction `replay` holds.
fn available(
    apply: &mut Dispatcher,
    replay: Option<&dyn Replay>,
    repeatable: bool,
    classified: &ClassifiedError,
) -> Result<Available, ApplierError> {
    let (Some(end), Some(replay)) = (apply.current_end_lsn(), replay) else {
        return Ok(Available::Nothing);
    };
    if !repeatable || !has_commit(replay, end)? {
        return Ok(Available::Part);
    }
    // Later transactions depend on its DDL.
    if has_ddl(replay)? {
        return Ok(Available::Nothing);
    }
    let table = apply.table_of(replay, apply.message_number())?;
    Ok(Available::All {
        repeated_error: apply.is_repeated_error(classified, table.as_ref()),
    })
}

/// See [`Dispatcher::quarantine_transaction`]. If that fails too, the error names both causes and has no retry class.
fn quarantine(
    apply: &mut Dispatcher,
    replay: &dyn Replay,
    (source, classified): (ErrorSource, ClassifiedError),
    attempts: u32,
    positions: &mut Positions,
) -> Result<bool, ClassifiedError> {
    apply.set_by_rows(false);
    let context = error_context::take_context();
    let fault = (source != ErrorSource::Blocked).then(|| classified.to_failure(context));
    let outcome = run(|| apply.quarantine_transaction(replay, fault.as_ref(), attempts, positions));
    outcome.map_err(|(_, second)| ClassifiedError {
        class: None,
        report: second
            .report
            .more_detail(&format!("The transaction failed with: {}", classified.report)),
        sqlstate: classified.sqlstate,
    })
}

/// Waits until another subscription has brought what the transaction needs, or until the deadline.
fn await_dependency(
    apply: &mut Dispatcher,
    dependency: Dependency,
    deadline: Instant,
    positions: &mut Positions,
) -> Result<(), Report> {
    positions
        .shared()
        .set_waiting(&format!("waiting for changes of node {}", dependency.origin));
    while !dependency.is_met() && Instant::now() < deadline {
        pause(DEPENDENCY_POLL_INTERVAL, positions)?;
    }
    positions.shared().set_action("streaming");
    if dependency.is_met() {
        apply.reset_dependency_wait();
    }
    Ok(())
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
        latch::wait(left.min(next).min(POLL_INTERVAL));
        bgworker::handle_interrupts(0);
        if positions.shared().receiver_pid.load(Acquire) == 0 {
            bgworker::exit(0);
        }
    }
}

/// Adds the failed value and the remote transaction to an error. Its message and detail, which may quote a wide row,
/// are shortened so that the additions and the hint still fit in `last_error`.
fn with_context(report: Report, apply: &Dispatcher) -> Report {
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
    if let Some(context) = error_context::take_context() {
        report = report.more_detail(&context_sentence(&context));
    }
    apply.add_transaction(report)
}

/// Whether the messages include the commit of the transaction that ends at `end`. The first of several frames also
/// starts outside a transaction, but is not all of it.
fn has_commit(replay: &dyn Replay, end: u64) -> Result<bool, ApplierError> {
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

fn has_ddl(replay: &dyn Replay) -> Result<bool, ApplierError> {
    let mut found = false;
    replay.each(&mut |message| {
        found |= matches!(message, Message::Logical(logical) if logical.prefix == ENTRY_MESSAGE);
        Ok(())
    })?;
    Ok(found)
}
