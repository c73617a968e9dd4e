//! Row changes in the dispatcher: filters a change, resolves its conflicts, applies it and records the outcome.

use pg_ha_model::{Lsn, PgTimestamp};
use pg_ha_replication::conflict::types::Operation;
use pg_ha_replication::conflict::{Outcome, Write};
use pg_ha_replication::origin::dedup::{Doubt, Verdict};

use super::{Apply, Failure, dedup, two_phase};
use crate::logical::apply::conflict::parked_rows;
use crate::logical::apply::exec::table::RowChange;
use crate::logical::apply::preimage::Kept;
use crate::logical::apply::resolve::{Judging, Witness};
use crate::shmem::watermarks;

impl Apply {
    pub(super) fn row(&mut self, relation: u32, change: RowChange<'_, '_>) -> Result<(), Failure> {
        self.count_passed();
        let told = self.transaction.prior.take();
        let Some(open) = &self.transaction.open else {
            return Ok(());
        };
        if open.skip {
            return Ok(());
        }
        if !self.tables.may_change(relation, open.end_lsn) {
            return match open.tentative {
                true => Err(two_phase::being_copied()),
                false => self.leave_to_copy(relation),
            };
        }
        let tentative = open.tentative;
        let (operation, left) = (
            change.operation(),
            self.meet_row(relation, change, told.is_some())?,
        );
        let (verdict, change) = (left.verdict, &dedup::rest(left, change));
        let Some(open) = self
            .transaction
            .open
            .as_mut()
            .filter(|_| verdict != Verdict::Skip)
        else {
            return Ok(());
        };
        open.changes += 1;
        let (remote, passage) = (open.version, open.passage(told.is_some()));
        let origin_lsn = open.origin_lsn;
        let (target, table, counters) = self.tables.open(relation)?;
        if target.came.has(remote.origin, Lsn(origin_lsn)) {
            self.counts.skipped();
            return Ok(());
        }
        // Also if this is the only path, so that there was no duplicate check.
        if passage.hides_count(operation) && !target.merges.is_empty() {
            return Err(Failure::not_merged(&target.name, self.stream.provider));
        }
        if matches!(left.doubt, Some(Doubt::MayCountTwice)) {
            return Err(Failure::may_count_twice(&target.name));
        }
        if tentative {
            two_phase::can_wait(target)?;
        }
        let prior = told.as_ref().and_then(Kept::prior);
        let witness = Witness::Stream {
            seen: &self.stream.seen,
            forwarder: passage.forwarded.then_some(self.stream.provider),
            complete: &open.complete,
            // While the provider has quarantined changes, its version vector overstates what it has.
            gaps: self.stream.provider_settled < watermarks::told_gap(self.stream.provider),
            ahead: match watermarks::told_ahead(self.stream.provider) {
                PgTimestamp::BEGIN => false,
                ahead => ahead > self.stream.rivals.others_reached(),
            },
            out_of_turn: self.stream.retry.is_some() || open.detained,
            settled: self.stream.provider_settled,
            resumes: self.stream.resumes,
            bygone: prior
                .and_then(|prior| prior.after)
                .filter(|death| self.stream.rivals.began_after(death.version)),
        };
        let mut judging =
            Judging::new(remote, verdict, target, witness, &mut self.stream.origins).knowing(prior);
        let outcome = if tentative {
            // Do not fetch TOAST values: uncommitted rows are not visible on the provider.
            judging.unseen = true;
            table.apply(target, change, &mut judging)?
        } else {
            self.completer
                .apply(target, table, relation, change, &mut judging)?
        };
        let met = judging.into_met();
        if tentative && parked_rows::take_met() {
            return Err(Failure::NotBeforeCommit(format!(
                "a row of table \"{}\" is parked or would have to be parked",
                target.name
            )));
        }
        let plan = match outcome {
            Outcome::Do(plan) => plan,
            Outcome::NeedRow => return Err(two_phase::not_shown(target)),
            Outcome::Refuse(_) | Outcome::Ask(_) if tentative => {
                return Err(Failure::NotBeforeCommit(format!(
                    "a conflict on table \"{}\" cannot be resolved before commit",
                    target.name
                )));
            }
            Outcome::Refuse(refusal) => return Err(Failure::refused(target, refusal)),
            Outcome::Ask(kind) => return Err(Failure::nobody_to_ask(target, kind)),
        };
        let as_it_came = match operation {
            Operation::Insert => matches!(plan.write, Write::Insert | Write::Update),
            Operation::Update => plan.write == Write::Update,
            Operation::Delete => plan.write == Write::Delete,
        };
        if tentative && (!met.is_empty() || !as_it_came) {
            let what = met
                .first()
                .map_or("unexpected local row", |met| met.conflict.kind.as_str());
            return Err(Failure::NotBeforeCommit(format!(
                "{what} on table {}",
                target.name
            )));
        }
        for met in &met {
            self.conflicts.note(met, target, (remote, origin_lsn), counters)?;
        }
        if plan.write == Write::Nothing {
            self.counts.skipped();
        } else {
            self.counts.wrote(operation, counters);
        }
        Ok(())
    }

    /// Skips a change that a table copy covers. A retried change stays in quarantine while the copy is pending, because
    /// it would be lost if the copy were canceled.
    pub(super) fn leave_to_copy(&self, relation: u32) -> Result<(), Failure> {
        if self.stream.retry.is_none() || !self.tables.awaits_copy(relation) {
            return Ok(());
        }
        let table = self.tables.described(relation)?.1;
        Err(Failure::awaits_copy(&table.namespace, &table.name))
    }
}
