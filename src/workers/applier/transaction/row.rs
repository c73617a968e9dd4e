//! One row: let through, judged, carried out and told of.

use pg_ha_model::{Lsn, PgTimestamp};
use pg_ha_replication::codec::{OldKind, Tuple};
use pg_ha_replication::conflict::Operation;
use pg_ha_replication::convergence::{Outcome, Write};
use pg_ha_replication::once::{self, Change, Kind};

use super::super::judge::{Judging, Witness};
use super::super::prior::Kept;
use super::{Apply, Failure, prepared};
use crate::catalog::applied_changes::TransactionId;
use crate::postgres::apply::table::{Look, RowChange};
use crate::postgres::apply::target::{Key, Target};
use crate::postgres::apply::waiting;
use crate::shared_state::horizon;

impl Apply {
    pub(super) fn row(
        &mut self,
        relation: u32,
        operation: Operation,
        change: &RowChange<'_, '_>,
    ) -> Result<(), Failure> {
        self.count_passed();
        let told = self.prior.take();
        let Some(open) = &mut self.open else { return Ok(()) };
        if open.skip {
            return Ok(());
        }
        if !self.tables.may_change(relation, open.end_lsn) {
            return match open.tentative {
                true => Err(prepared::being_copied()),
                false => self.leave_to_copy(relation),
            };
        }
        let tentative = open.tentative;
        // What was set aside had not been noted as applied. Of most rows their versions tell what has become of them; of
        // others only what other ways have noted. Where only a part was set aside, this way has noted some of it itself.
        if self.retry.is_some()
            && self.retries_whole
            && open.arrival.is_none()
            && self.rivals.share(open.version.origin)
            && !self.tables.versions_tell(relation)?
        {
            let met = self.rivals.meet(TransactionId {
                origin: open.version.origin,
                position: open.origin_lsn,
                time: open.version.timestamp,
            })?;
            open.arrival = Some(met.retried());
        }
        let (verdict, change) = match &mut open.arrival {
            None => (once::Verdict::Apply, *change),
            Some(arrival) => {
                let keyed = self.tables.versions_tell(relation)?;
                let (shape, target) = (self.tables.shape(relation)?, self.tables.target(relation)?);
                let (old, new) = change.rows();
                match &target.key {
                    Key::Index { columns, .. } if !target.merges.is_empty() => {
                        by_halves(target, *change, |row, deletes| {
                            let key = self.rivals.since_copy(&shape, shape.key_at(columns, row, old));
                            arrival.meet_merged(relation, key, deletes)
                        })
                    }
                    _ => {
                        let digest = self.rivals.since_copy(&shape, shape.row(operation, old, new));
                        let kind = Kind::Row(operation);
                        (
                            arrival.meet(Change {
                                digest,
                                relation,
                                keyed,
                                kind,
                            }),
                            *change,
                        )
                    }
                }
            }
        };
        let change = &match (verdict, change) {
            (once::Verdict::Skip, _) => return Ok(()),
            (once::Verdict::Apply, _) => change,
            // What has come before is there: an insert would fail.
            (_, RowChange::Insert(new, _)) => RowChange::Insert(new, Look::First),
            _ => change,
        };
        open.changes += 1;
        let (remote, forwarded) = (open.version, open.lane_number != 0);
        let origin_lsn = open.origin_lsn;
        let (target, table, counters) = self.tables.open(relation)?;
        if target.came.has(remote.origin, Lsn(origin_lsn)) {
            self.counts.skipped();
            return Ok(());
        }
        if forwarded && operation == Operation::Update && told.is_none() && !target.merges.is_empty() {
            return Err(Failure::not_merged(target, self.provider));
        }
        if open.detained && open.arrival.is_some() && !target.merges.is_empty() {
            return Err(Failure::may_count_twice(target));
        }
        if tentative {
            prepared::can_wait(target)?;
        }
        let prior = told.as_ref().and_then(Kept::prior);
        let witness = Witness::Stream {
            seen: &self.seen,
            forwarder: forwarded.then_some(self.provider),
            complete: &open.complete,
            ahead: match horizon::told_ahead(self.provider) {
                // With changes in quarantine there, nothing tells what it has.
                _ if self.provider_settled < horizon::told_gap(self.provider) => {
                    (PgTimestamp(i64::MAX), PgTimestamp::BEGIN)
                }
                PgTimestamp::BEGIN => (PgTimestamp::BEGIN, PgTimestamp::BEGIN),
                ahead => (ahead, self.rivals.others_reached()),
            },
            settled: self.provider_settled,
            resumed: self.retry.is_some() && !self.retries_whole,
            bygone: prior
                .and_then(|prior| prior.after)
                .filter(|death| self.rivals.began_after(death.version)),
        };
        let mut judging = Judging::new(remote, verdict, target, witness, &mut self.origins).knowing(prior);
        let outcome = if tentative {
            // Nothing is asked for: the provider does not show what has not committed.
            judging.unseen = true;
            table.apply(target, change, &mut judging)?
        } else {
            self.completer
                .apply(target, table, relation, change, &mut judging)?
        };
        let met = judging.into_met();
        if tentative && waiting::take_met() {
            return Err(Failure::NotBeforeCommit(format!(
                "a row of table {} waits for a unique value, or has to",
                target.name
            )));
        }
        let plan = match outcome {
            Outcome::Do(plan) => plan,
            Outcome::NeedRow => return Err(prepared::not_shown(target)),
            Outcome::Refuse(_) | Outcome::Ask(_) if tentative => {
                return Err(Failure::NotBeforeCommit(format!(
                    "it has to be decided about a row of table {}",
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
                .map_or("another row than was meant", |met| met.conflict.kind.as_str());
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

    /// A change is left out that a copy of its table brings, or has brought. What is retried waits while the copy is
    /// due: it would be gone if that were given up.
    pub(super) fn leave_to_copy(&self, relation: u32) -> Result<(), Failure> {
        if self.retry.is_none() || !self.tables.awaits_copy(relation) {
            return Ok(());
        }
        let table = self.tables.described(relation)?.1;
        Err(Failure::awaits_copy(&table.namespace, &table.name))
    }
}

/// What is left to apply of a change, where `meet` tells for each key that it deletes, or not, whether that has come. Of a
/// changed key another way may have brought one half.
fn by_halves<'t, 'a>(
    target: &Target,
    change: RowChange<'t, 'a>,
    mut meet: impl FnMut((OldKind, &Tuple<'a>), bool) -> once::Verdict,
) -> (once::Verdict, RowChange<'t, 'a>) {
    let (left, new) = match change {
        RowChange::Delete(kind, old) => return (meet((kind, old), true), change),
        RowChange::Insert(new, _) => (None, new),
        RowChange::Update(old, new) => (target.leaves_key(old, new), new),
    };
    let leaves = left.map(|old| (old, meet(old, true)));
    match (leaves, meet((OldKind::Full, new), false)) {
        (Some((_, once::Verdict::Skip)), arrives) => (arrives, RowChange::Insert(new, Look::First)),
        (Some(((kind, old), leaves)), once::Verdict::Skip) => (leaves, RowChange::Delete(kind, old)),
        (_, arrives) => (arrives, change),
    }
}
