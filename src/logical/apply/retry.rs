//! Applying a transaction again and again, until it is applied, or set aside, or there is nothing to be hoped for.

use std::collections::HashSet;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use pg_ha_model::Lsn;
use pg_ha_replication::apply::quarantine::{self, Behaviour, Cause, Step};
use pg_ha_replication::protocol::codec::{Begin, Decoder, Message};
use pgrx::PgSqlErrorCode;

use super::dispatch::Apply;
use super::error::{Failure, Trouble};
use super::exec::table::Look;
use super::exec::{self, unique_conflict};
use super::feedback::Positions;
use super::quarantine::Replay;
use super::spool::Held;
use super::worker::Leaps;
use crate::guc;
use crate::pg::xact;
use crate::pg::{bgworker, latch};

/// Times a transaction is tried again after a passing error before the stream starts over.
const RETRIES: u32 = 5;

/// Longest time without a look around while waiting for the next attempt.
const LOOK_AROUND: Duration = Duration::from_millis(200);

/// A transaction in one frame (or what there is of it in there).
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

/// A transaction that came in frames, whole.
impl Replay for Held {
    fn each(&self, show: &mut dyn FnMut(&Message<'_>) -> Result<(), Failure>) -> Result<(), Failure> {
        Held::each(self, |frame| OneFrame(frame).each(show))
    }
}

/// A transaction that came in chunks, and how it ended.
pub(super) struct Streamed<'s, H> {
    pub(super) begin: &'s Begin<'s>,
    pub(super) wal_end: Lsn,
    pub(super) aborted: &'s HashSet<u32>,
    /// Shows the chunks.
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

/// Applies what `work` brings; again, if it is all of a transaction and met an error that another attempt may not meet.
/// `work` is told whether it is another attempt, and how inserts go about it. `replay`: the same once more, to be set
/// aside; None where that must not be.
pub(super) fn attempt(
    apply: &mut Apply,
    positions: &mut Positions,
    leaps: &mut Leaps,
    replay: Option<&dyn Replay>,
    work: impl FnMut(&mut Apply, bool, Look, &mut Positions) -> Result<(), Failure>,
) -> Result<(), String> {
    let outcome = attempts(apply, positions, leaps, replay, work);
    apply.set_by_rows(false);
    outcome.map_err(|trouble| told(&trouble.line, apply))
}

/// The same, for who wants to know what went wrong.
pub(super) fn attempts(
    apply: &mut Apply,
    positions: &mut Positions,
    leaps: &mut Leaps,
    replay: Option<&dyn Replay>,
    mut work: impl FnMut(&mut Apply, bool, Look, &mut Positions) -> Result<(), Failure>,
) -> Result<(), Trouble> {
    unique_conflict::look(false);
    let (mut passed, mut made) = (0, 0);
    let mut again = false;
    let whole = !apply.in_transaction();
    // Only what can be tried again may go without a look.
    let mut look = if whole { leaps.next() } else { Look::First };
    loop {
        let trouble = match bgworker::catch(|| work(apply, again, look, positions)) {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(failure)) => {
                xact::abort();
                let trouble = Trouble::of(&failure);
                if !matches!(trouble.cause, Some(Cause::Lasting)) && !matches!(failure, Failure::Raised(_)) {
                    return Err(trouble);
                }
                trouble
            }
            Err(caught)
                if look == Look::Never && caught.sqlstate == PgSqlErrorCode::ERRCODE_UNIQUE_VIOLATION =>
            {
                leaps.missed();
                look = Look::First;
                again = true;
                exec::error_context::take_place();
                apply.forget_open_transaction();
                continue;
            }
            // The row of another key has a value that one of these rows wants: the newer one gets it.
            Err(caught) if whole && !unique_conflict::looks() && is_taken(caught.sqlstate) => {
                unique_conflict::look(true);
                look = Look::First;
                again = true;
                exec::error_context::take_place();
                apply.forget_open_transaction();
                continue;
            }
            Err(caught) => Trouble::from(caught),
        };
        // A unique key that a local transaction took between our look and our insert looks like one that is taken.
        let passing = trouble.cause == Some(Cause::Passing)
            || whole
                && ["23505", "23P01"].contains(&trouble.sqlstate.as_str())
                && passed < RETRIES
                && made == 0;
        if passing {
            if !whole || passed >= RETRIES {
                return Err(trouble);
            }
            passed += 1;
            again = true;
            exec::error_context::take_place();
            positions.place().retries.fetch_add(1, Relaxed);
            apply.forget_open_transaction();
            latch::wait(Duration::from_millis(10 << passed));
            continue;
        }
        let (Some(Cause::Lasting), Some(end), Some(replay)) = (trouble.cause, apply.under_way(), replay)
        else {
            return Err(trouble);
        };
        let behaviour = guc::exception_behaviour();
        let complete = whole && ends(replay, end).map_err(|failure| Trouble::of(&failure))?;
        if !complete {
            // What a newer row stands in the way of can be applied once all of it is here.
            if behaviour != Behaviour::Stop || ["23505", "23P01"].contains(&trouble.sqlstate.as_str()) {
                positions.place().to_gather.store(end, Release);
            }
            return Err(trouble);
        }
        made += 1;
        let failed = apply.number();
        let known = match apply.table_of(replay, failed) {
            Ok(table) => apply.knows(&trouble, table.as_ref()),
            Err(failure) => return Err(Trouble::of(&failure)),
        };
        let step = match quarantine::next(behaviour, made, known, guc::exception_patience()) {
            // What fails although each change stands for itself fails at its commit.
            Step::SetRowsAside if apply.is_by_rows() => Step::SetTransactionAside,
            step => step,
        };
        match step {
            Step::Stop => return Err(trouble),
            Step::Again(wait) => {
                again = true;
                look = Look::First;
                exec::error_context::take_place();
                positions.place().retries.fetch_add(1, Relaxed);
                apply.forget_open_transaction();
                pause(wait, positions).map_err(stopped)?;
            }
            Step::SetRowsAside => {
                again = true;
                look = Look::First;
                exec::error_context::take_place();
                apply.forget_open_transaction();
                apply.set_by_rows(true);
                // A change that fails is set aside from here on, also one whose row has only to wait for a unique value.
                unique_conflict::look(true);
            }
            Step::SetTransactionAside => {
                apply.set_by_rows(false);
                let place = exec::error_context::take_place();
                let set = bgworker::catch(|| {
                    apply.set_transaction_aside(replay, (failed, &trouble), made, place.clone(), positions)
                });
                return match set {
                    Ok(Ok(())) => Ok(()),
                    Ok(Err(failure)) => {
                        xact::abort();
                        Err(beside(&trouble, &Trouble::of(&failure)))
                    }
                    Err(caught) => Err(beside(&trouble, &Trouble::from(caught))),
                };
            }
        }
    }
}

/// Whether an error says that another row has a unique value, or excludes a row.
fn is_taken(sqlstate: PgSqlErrorCode) -> bool {
    [
        PgSqlErrorCode::ERRCODE_UNIQUE_VIOLATION,
        PgSqlErrorCode::ERRCODE_EXCLUSION_VIOLATION,
    ]
    .contains(&sqlstate)
}

/// What could not be set aside, and why not.
fn beside(trouble: &Trouble, why: &Trouble) -> Trouble {
    let line = format!("{}; {}", why.line, trouble.line);
    Trouble {
        cause: None,
        line,
        ..trouble.clone()
    }
}

fn stopped(line: String) -> Trouble {
    Trouble {
        cause: None,
        sqlstate: "XX000".to_owned(),
        message: line.clone(),
        detail: None,
        line,
    }
}

/// Waits, while what was done before becomes known.
fn pause(wait: Duration, positions: &mut Positions) -> Result<(), String> {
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

/// What went wrong, with where. A row of many columns is cut, so that what follows it can still be shown.
fn told(error: &str, stream: &Apply) -> String {
    const LONGEST: usize = 700;
    let cut = (0..=LONGEST).rev().find(|at| error.is_char_boundary(*at));
    let shown = match cut.and_then(|cut| error.get(..cut)) {
        Some(beginning) if error.len() > LONGEST => format!("{beginning} ..."),
        _ => error.to_owned(),
    };
    let value = match exec::error_context::take_place() {
        Some(value) => format!("; {value}"),
        None => String::new(),
    };
    format!("{shown}{value}{}", stream.where_it_stands())
}

/// Whether the commit of the transaction with this end is among the messages: the first of several frames begins outside of
/// a transaction too, and is not all of it.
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
