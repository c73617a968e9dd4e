//! Quarantine in the dispatcher: decides which changes go to [`crate::logical::apply::quarantine`].

use pg_ha_model::{Lsn, PgTimestamp};
use pg_ha_replication::apply::quarantine::{ErrorClass, ExceptionBehaviour};
use pg_ha_replication::conflict::types::VersionVector;
use pg_ha_replication::protocol::codec::{Message, Seen};

use super::dedup::row_change;
use super::two_phase::open_transaction;
use super::{ApplierError, Dispatcher, OpenTransaction, Progress};
use crate::guc;
use crate::logical::apply::error::ClassifiedError;
use crate::logical::apply::exec::{self, error_context};
use crate::logical::apply::paths::PathOrigin;
use crate::logical::apply::preimage::OwnedPreImage;
use crate::logical::apply::quarantine::{QuarantineInfo, Replay, TransactionHeader, is_change};
use crate::logical::catalog::exceptions::ApplyFailure;
use crate::logical::catalog::messages::RETRIED_MESSAGE;
use crate::logical::sequence::DRAWN_MESSAGE;
use crate::pg::error::Report;
use crate::pg::origin::Origin;
use crate::pg::subxact;

impl Dispatcher {
    /// Sets the dispatcher up to retry a quarantined transaction under `origin`. The other arguments replace the fields
    /// of [`super::state::StreamState`] with their values for that transaction.
    pub(crate) fn prepare_retry(
        &mut self,
        origin: Origin,
        resumes: Option<Origin>,
        seen: VersionVector,
        watermark: PgTimestamp,
    ) {
        self.stream.retry = Some(PathOrigin { origin, progress: 0 });
        self.stream.resumes = resumes;
        self.stream.seen = seen;
        self.stream.provider_watermark = watermark;
        self.stream.check = pg_ha_replication::protocol::validate::StreamCheck::after_hello();
    }

    /// The end LSN of the transaction that is being applied or has just failed.
    pub(crate) fn current_end_lsn(&self) -> Option<u64> {
        self.transaction.current_end_lsn
    }

    /// The number of messages seen in this attempt. After an error, the last of them is the one that failed.
    pub(crate) fn message_number(&self) -> u64 {
        self.attempt.number
    }

    /// See [`crate::logical::apply::quarantine::QuarantineState::refresh`].
    pub(crate) fn refresh_quarantine(&mut self) -> Result<(), Report> {
        self.quarantine.refresh(self.stream.overlapping.ids())
    }

    /// The other subscriptions whose quarantine can block changes of this one. Call between transactions.
    pub(crate) fn overlapping_ids(&mut self) -> Result<&[i32], Report> {
        self.stream.overlapping.refresh()?;
        Ok(self.stream.overlapping.ids())
    }

    /// Sets whether changes are applied one by one, and quarantined if they fail.
    pub(crate) fn set_by_rows(&mut self, by_rows: bool) {
        self.attempt.by_rows = by_rows;
    }

    /// Applies a change that may have to be quarantined: it is hazardous, is blocked, or fails in row-by-row mode.
    pub(super) fn apply_or_quarantine(
        &mut self,
        message: &Message<'_>,
        progress: &mut dyn Progress,
    ) -> Result<(), ApplierError> {
        let Some(open) = self.transaction.open.as_ref().filter(|open| !open.skip) else {
            return self.dispatch(message, progress);
        };
        let is_prepare = open.is_prepare;
        // Quarantine it alone, so that discarding it does not discard the rest of its transaction.
        if open.dedup.is_some()
            && let Some((relation, change)) = row_change(message, self.attempt.insert_mode)
            && !self.is_covered_by_copy(message)
            && guc::exception_behaviour() != ExceptionBehaviour::Stop
            && self
                .check_duplicate_row(relation, change, self.transaction.pre_image.is_some())?
                .hazard
                .is_some()
        {
            let pre_image = self.transaction.pre_image.take();
            return self.quarantine_change(message, None, None, pre_image.as_ref(), None);
        }
        if self.stream.retry.is_none()
            && let Some(mut waits_for) = self.quarantine.blocker(&self.tables, message)?
        {
            if is_prepare {
                return Err(ApplierError::NotBeforeCommit(
                    "it changes a row that has quarantined changes".to_owned(),
                ));
            }
            if !self.quarantine.is_locked() && self.quarantine.lock()? {
                match self.quarantine.blocker(&self.tables, message)? {
                    Some(now) => waits_for = now,
                    None => return self.dispatch(message, progress),
                }
            }
            // A change that a table copy covers is skipped, not quarantined.
            if self.is_covered_by_copy(message) {
                return self.dispatch(message, progress);
            }
            let pre_image = self.transaction.pre_image.take();
            let waits_for = Some(waits_for).filter(|id| *id != i64::MAX);
            return self.quarantine_change(message, None, waits_for, pre_image.as_ref(), None);
        }
        if self.attempt.by_rows && !is_prepare {
            return self.apply_in_subtransaction(message, progress);
        }
        self.dispatch(message, progress)
    }

    fn is_covered_by_copy(&self, message: &Message<'_>) -> bool {
        let Some(open) = &self.transaction.open else {
            return false;
        };
        row_change(message, self.attempt.insert_mode)
            .is_some_and(|(relation, _)| !self.tables.may_change(relation, open.end_lsn))
    }

    /// Applies one change in a subtransaction, and quarantines it after a permanent error.
    fn apply_in_subtransaction(
        &mut self,
        message: &Message<'_>,
        progress: &mut dyn Progress,
    ) -> Result<(), ApplierError> {
        // An open table must not outlive the subtransaction that opened it.
        self.tables.close();
        let pre_image = self.transaction.pre_image.clone();
        let outcome = subxact::run(|| {
            self.dispatch(message, progress)?;
            self.tables.close();
            Ok(())
        });
        let classified = match outcome {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(failure)) => {
                self.tables.abandon_open();
                let classified = ClassifiedError::of(&failure);
                if classified.class != Some(ErrorClass::Permanent) {
                    return Err(failure);
                }
                classified
            }
            Err(caught) => {
                self.tables.abandon_open();
                let classified = ClassifiedError::from(caught.clone());
                if classified.class != Some(ErrorClass::Permanent) {
                    return Err(ApplierError::Raised(caught));
                }
                classified
            }
        };
        let fault = classified.to_failure(error_context::take_context());
        self.quarantine_change(message, Some(fault), None, pre_image.as_ref(), None)
    }

    /// Quarantines one change of the open transaction, unless another path has delivered it. `whole` is the size and
    /// number of attempts of the transaction, if all of it is quarantined.
    fn quarantine_change(
        &mut self,
        message: &Message<'_>,
        fault: Option<ApplyFailure>,
        waits_for: Option<i64>,
        pre_image: Option<&OwnedPreImage>,
        whole: Option<(u64, u32)>,
    ) -> Result<(), ApplierError> {
        let mut truncated = Vec::new();
        let Some((message, hazard)) =
            self.remainder_to_quarantine(message, pre_image.is_some(), &mut truncated)?
        else {
            return Ok(());
        };
        if let Some(blocker) = waits_for
            && whole.is_none()
            && guc::exception_behaviour() != ExceptionBehaviour::Rows
        {
            return Err(ApplierError::Blocked(blocker));
        }
        let fault = hazard
            .map(|hazard| ClassifiedError::of(&hazard).to_failure(None))
            .or(fault);
        let Some(open) = &self.transaction.open else {
            return Ok(());
        };
        let seen = seen(&self.stream.seen);
        let (bytes, attempts) = whole.unwrap_or((0, u32::from(fault.is_some())));
        let info = QuarantineInfo {
            whole: whole.is_some(),
            bytes,
            attempts,
            head: &head(open, &seen, self.stream.provider_watermark),
        };
        self.quarantine
            .add_change(&self.tables, (&message, pre_image), fault, waits_for, &info)
    }

    /// Quarantines the whole transaction, whose last attempt has ended with `fault`, or without one at a blocked change.
    /// It then counts as applied. Returns false if nothing blocks it any more; the caller must then abort.
    pub(crate) fn quarantine_transaction(
        &mut self,
        replay: &dyn Replay,
        fault: Option<&ApplyFailure>,
        attempts: u32,
        progress: &mut dyn Progress,
    ) -> Result<bool, ApplierError> {
        let end = self.transaction.current_end_lsn;
        let failed = self.attempt.number;
        self.reset_transaction();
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
        let mut is_needed = fault.is_some();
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
                    let path = self.resolve_path(begin)?;
                    path.origin.use_in_session();
                    exec::begin();
                    path.origin.set_session_origin();
                    self.transaction.current_end_lsn = end;
                    self.transaction.open = Some(open_transaction(begin, path));
                    self.start_dedup()?;
                    if fault.is_none() {
                        // A retry that finishes the blocker from now on finds this transaction too.
                        self.quarantine.lock()?;
                    }
                }
                Message::Commit(commit) if self.transaction.open.is_some() && is_needed => {
                    replay.on_quarantine()?;
                    self.commit(commit, progress)?;
                }
                Message::Logical(logical) if logical.transactional && logical.prefix == RETRIED_MESSAGE => {
                    self.handle_transactional(logical)?;
                }
                Message::Logical(logical)
                    if logical.prefix == DRAWN_MESSAGE && self.transaction.open.is_some() =>
                {
                    self.pass_drawn(logical, progress)?;
                }
                Message::Prior(prior) if self.transaction.open.is_some() => {
                    self.transaction.pre_image = Some(OwnedPreImage::new(prior)?)
                }
                message if self.transaction.open.is_some() && is_change(message) => {
                    let pre_image = self.transaction.pre_image.take();
                    crate::pg::bgworker::handle_interrupts(0);
                    let waits_for = match fault {
                        None => self.quarantine.blocker(&self.tables, message)?,
                        Some(_) => None,
                    };
                    is_needed |= waits_for.is_some();
                    if let Some(open) = &mut self.transaction.open {
                        open.dedup_results.clear();
                    }
                    self.quarantine_change(
                        message,
                        fault.filter(|_| self.attempt.number == at).cloned(),
                        waits_for,
                        pre_image.as_ref(),
                        Some((bytes, attempts)),
                    )?;
                }
                _ => {}
            }
            Ok(())
        })?;
        Ok(is_needed)
    }

    /// The provider's schema and name of the table in the message with this number.
    pub(crate) fn table_of(
        &self,
        replay: &dyn Replay,
        wanted: u64,
    ) -> Result<Option<(String, String)>, ApplierError> {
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
    pub(crate) fn is_repeated_error(
        &mut self,
        classified: &ClassifiedError,
        table: Option<&(String, String)>,
    ) -> bool {
        self.quarantine.is_repeated_error(classified, table)
    }
}

fn seen(versions: &VersionVector) -> Vec<Seen> {
    let of = |(origin, timestamp)| Seen {
        origin,
        lsn: Lsn(0),
        timestamp,
    };
    versions.iter().map(of).collect()
}

fn head<'h>(open: &'h OpenTransaction, seen: &'h [Seen], watermark: PgTimestamp) -> TransactionHeader<'h> {
    TransactionHeader {
        watermark,
        xid: open.xid,
        commit_lsn: open.commit_lsn,
        end_lsn: Lsn(open.end_lsn),
        commit_ts: open.version.timestamp,
        origin: open.version.origin,
        origin_lsn: Lsn(open.position),
        path_id: open.path_id,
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
