//! Quarantine in the dispatcher: decides which changes go to [`crate::logical::apply::quarantine`].

use pg_ha_model::{Lsn, PgTimestamp};
use pg_ha_replication::apply::quarantine::{Behaviour, Cause};
use pg_ha_replication::conflict::types::SeenVersions;
use pg_ha_replication::protocol::codec::{Message, Seen};

use super::dedup::row_change;
use super::two_phase::opened;
use super::{Apply, Failure, Open, Progress};
use crate::guc;
use crate::logical::apply::error::Trouble;
use crate::logical::apply::exec::{self, error_context};
use crate::logical::apply::paths::Lane;
use crate::logical::apply::preimage::Kept;
use crate::logical::apply::quarantine::{Head, Replay, Why, is_change};
use crate::logical::catalog::exceptions::Fault;
use crate::logical::catalog::messages::RETRIED_MESSAGE;
use crate::pg::error::Report;
use crate::pg::origin::Origin;
use crate::pg::subxact;

impl Apply {
    /// Sets the dispatcher up to retry a quarantined transaction under `origin`. The other arguments replace the fields
    /// of [`super::state::StreamState`] with their values for that transaction.
    pub(crate) fn retries(
        &mut self,
        origin: Origin,
        resumes: Option<Origin>,
        seen: SeenVersions,
        settled: PgTimestamp,
    ) {
        self.stream.retry = Some(Lane { origin, progress: 0 });
        self.stream.resumes = resumes;
        self.stream.seen = seen;
        self.stream.provider_settled = settled;
        self.stream.check = pg_ha_replication::protocol::validate::StreamCheck::greeted();
    }

    /// The end LSN of the transaction that is being applied or has just failed.
    pub(crate) fn under_way(&self) -> Option<u64> {
        self.transaction.under_way
    }

    /// The number of messages seen in this attempt. After an error, the last of them is the one that failed.
    pub(crate) fn number(&self) -> u64 {
        self.attempt.number
    }

    /// See [`crate::logical::apply::quarantine::QuarantineState::refresh`].
    pub(crate) fn attend_quarantine(&mut self) -> Result<(), Report> {
        self.ward.attend(self.stream.rivals.beside())
    }

    /// The other subscriptions whose quarantine can block changes of this one. Call between transactions.
    pub(crate) fn beside(&mut self) -> Result<&[i32], Report> {
        self.stream.rivals.attend()?;
        Ok(self.stream.rivals.beside())
    }

    /// See [`crate::logical::apply::quarantine::QuarantineState::remove_orphan_files`].
    pub(crate) fn tidy(&self) -> Result<(), Report> {
        self.ward.tidy()
    }

    /// Sets whether changes are applied one by one, and quarantined if they fail.
    pub(crate) fn set_by_rows(&mut self, by_rows: bool) {
        self.attempt.by_rows = by_rows;
    }

    /// Applies a change that may have to be quarantined: it is hazardous, is blocked, or fails in row-by-row mode.
    pub(super) fn carefully(
        &mut self,
        message: &Message<'_>,
        progress: &mut dyn Progress,
    ) -> Result<(), Failure> {
        let Some(open) = self.transaction.open.as_ref().filter(|open| !open.skip) else {
            return self.act(message, progress);
        };
        let tentative = open.tentative;
        // Quarantine it alone, so that discarding it does not discard the rest of its transaction.
        if open.arrival.is_some()
            && let Some((relation, change)) = row_change(message, self.attempt.look)
            && !self.is_gated(message)
            && guc::exception_behaviour() != Behaviour::Stop
            && self
                .meet_row(relation, change, self.transaction.prior.is_some())?
                .doubt
                .is_some()
        {
            let told = self.transaction.prior.take();
            return self.put_aside(message, None, None, told.as_ref(), None);
        }
        if self.stream.retry.is_none()
            && let Some(mut waits_for) = self.ward.holds(&self.tables, message)?
        {
            if tentative {
                return Err(Failure::NotBeforeCommit(
                    "it changes a row that has quarantined changes".to_owned(),
                ));
            }
            if !self.ward.is_locked() && self.ward.lock()? {
                match self.ward.holds(&self.tables, message)? {
                    Some(now) => waits_for = now,
                    None => return self.act(message, progress),
                }
            }
            // A change that a table copy covers is skipped, not quarantined.
            if self.is_gated(message) {
                return self.act(message, progress);
            }
            let told = self.transaction.prior.take();
            let waits_for = Some(waits_for).filter(|id| *id != i64::MAX);
            return self.put_aside(message, None, waits_for, told.as_ref(), None);
        }
        if self.attempt.by_rows && !tentative {
            return self.by_itself(message, progress);
        }
        self.act(message, progress)
    }

    fn is_gated(&self, message: &Message<'_>) -> bool {
        let Some(open) = &self.transaction.open else {
            return false;
        };
        row_change(message, self.attempt.look)
            .is_some_and(|(relation, _)| !self.tables.may_change(relation, open.end_lsn))
    }

    /// Applies one change in a subtransaction, and quarantines it after a permanent error.
    fn by_itself(&mut self, message: &Message<'_>, progress: &mut dyn Progress) -> Result<(), Failure> {
        // An open table must not outlive the subtransaction that opened it.
        self.tables.close();
        let told = self.transaction.prior.clone();
        let outcome = subxact::run(|| {
            self.act(message, progress)?;
            self.tables.close();
            Ok(())
        });
        let trouble = match outcome {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(failure)) => {
                self.tables.forget_open();
                let trouble = Trouble::of(&failure);
                if trouble.cause != Some(Cause::Lasting) {
                    return Err(failure);
                }
                trouble
            }
            Err(caught) => {
                self.tables.forget_open();
                let trouble = Trouble::from(caught.clone());
                if trouble.cause != Some(Cause::Lasting) {
                    return Err(Failure::Raised(caught));
                }
                trouble
            }
        };
        let fault = trouble.fault(error_context::take_place());
        self.put_aside(message, Some(fault), None, told.as_ref(), None)
    }

    /// Quarantines one change of the open transaction, unless another path has delivered it. `whole` is the size and
    /// number of attempts of the transaction, if all of it is quarantined.
    fn put_aside(
        &mut self,
        message: &Message<'_>,
        fault: Option<Fault>,
        waits_for: Option<i64>,
        told: Option<&Kept>,
        whole: Option<(u64, u32)>,
    ) -> Result<(), Failure> {
        let mut emptied = Vec::new();
        let Some((message, refusal)) = self.left_to_set_aside(message, told.is_some(), &mut emptied)? else {
            return Ok(());
        };
        let fault = refusal.map(|refusal| Trouble::of(&refusal).fault(None)).or(fault);
        let Some(open) = &self.transaction.open else {
            return Ok(());
        };
        let seen = seen(&self.stream.seen);
        let (bytes, attempts) = whole.unwrap_or((0, u32::from(fault.is_some())));
        let why = Why {
            whole: whole.is_some(),
            bytes,
            attempts,
            head: &head(open, &seen, self.stream.provider_settled),
        };
        self.ward
            .set_aside(&self.tables, (&message, told), fault, waits_for, &why)
    }

    /// Quarantines the whole transaction, which failed at message number `failed`. It then counts as applied.
    pub(crate) fn set_transaction_aside(
        &mut self,
        replay: &dyn Replay,
        (failed, trouble): (u64, &Trouble),
        attempts: u32,
        place: Option<String>,
        progress: &mut dyn Progress,
    ) -> Result<(), Failure> {
        let end = self.transaction.under_way;
        self.forget_open_transaction();
        // First find its size and the failed change. An error at commit is attributed to the last change.
        let (mut number, mut bytes, mut last, mut at) = (0u64, 0u64, 0u64, 0u64);
        let mut within = false;
        replay.each(&mut |message| {
            number += 1;
            match message {
                Message::Begin(begin) => within = Some(begin.end_lsn.0) == end,
                Message::Commit(_) => within = false,
                message if within && is_change(message) => {
                    last = number;
                    if number == failed {
                        at = number;
                    }
                    bytes += size(message);
                }
                _ => {}
            }
            Ok(())
        })?;
        let at = if at == 0 { last } else { at };
        let fault = trouble.fault(place);
        self.attempt.number = 0;
        replay.each(&mut |message| {
            self.attempt.number += 1;
            // The messages after the failure have not been checked yet.
            if self.attempt.number > self.attempt.checked {
                self.stream.check.observe(message)?;
                self.attempt.checked = self.attempt.number;
            }
            match message {
                Message::Relation(relation) => self.tables.describe(relation),
                Message::Begin(begin) if Some(begin.end_lsn.0) == end => {
                    let lane = self.learn(begin)?;
                    lane.origin.use_in_session();
                    exec::begin();
                    lane.origin.mark_changes();
                    self.transaction.under_way = end;
                    self.transaction.open = Some(opened(begin, lane));
                    self.meet_others()?;
                }
                Message::Commit(commit) if self.transaction.open.is_some() => {
                    replay.leave()?;
                    self.commit(commit, progress)?;
                }
                Message::Logical(logical) if logical.transactional && logical.prefix == RETRIED_MESSAGE => {
                    self.told(logical)?;
                }
                Message::Prior(prior) if self.transaction.open.is_some() => {
                    self.transaction.prior = Some(Kept::keep(prior)?)
                }
                message if self.transaction.open.is_some() && is_change(message) => {
                    let told = self.transaction.prior.take();
                    crate::pg::bgworker::heed_signals(0);
                    let fault = (self.attempt.number == at).then(|| fault.clone());
                    if let Some(open) = &mut self.transaction.open {
                        open.met.clear();
                    }
                    self.put_aside(message, fault, None, told.as_ref(), Some((bytes, attempts)))?;
                }
                _ => {}
            }
            Ok(())
        })
    }

    /// The provider's schema and name of the table in the message with this number.
    pub(crate) fn table_of(
        &self,
        replay: &dyn Replay,
        wanted: u64,
    ) -> Result<Option<(String, String)>, Failure> {
        let (mut number, mut found) = (0, None);
        replay.each(&mut |message| {
            number += 1;
            let relation = match message {
                _ if number != wanted => None,
                Message::Insert(insert) => Some(insert.relation),
                Message::Update(update) => Some(update.relation),
                Message::Delete(delete) => Some(delete.relation),
                Message::Truncate(truncate) => truncate.relations.iter().next(),
                _ => None,
            };
            if let Some(relation) = relation {
                let table = self.tables.described(relation)?.1;
                found = Some((table.namespace.clone(), table.name.clone()));
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Whether another transaction failed for this reason a moment ago.
    pub(crate) fn knows(&mut self, trouble: &Trouble, table: Option<&(String, String)>) -> bool {
        self.ward.knows(trouble, table)
    }
}

fn seen(versions: &SeenVersions) -> Vec<Seen> {
    let of = |(origin, timestamp)| Seen {
        origin,
        lsn: Lsn(0),
        timestamp,
    };
    versions.iter().map(of).collect()
}

fn head<'h>(open: &'h Open, seen: &'h [Seen], settled: PgTimestamp) -> Head<'h> {
    Head {
        settled,
        xid: open.xid,
        commit_lsn: open.commit_lsn,
        end_lsn: Lsn(open.end_lsn),
        commit_ts: open.version.timestamp,
        origin: open.version.origin,
        origin_lsn: Lsn(open.position),
        lane: open.lane_number,
        via: &open.via,
        seen,
    }
}

/// The approximate size of a change.
fn size(message: &Message<'_>) -> u64 {
    let bytes = match message {
        Message::Insert(insert) => insert.new.encoded_len(),
        Message::Update(update) => {
            update.new.encoded_len() + update.old.as_ref().map_or(0, |(_, old)| old.encoded_len())
        }
        Message::Delete(delete) => delete.old.1.encoded_len(),
        Message::Logical(logical) => logical.content.len(),
        _ => 0,
    };
    bytes as u64
}
