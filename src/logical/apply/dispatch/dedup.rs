//! Deduplication of changes that arrive by several replication paths; see [`pg_ha_replication::origin::dedup`].
//!
//! A quarantined change counts as delivered. It is quarantined only once, and its retry needs no duplicate check.

use pg_ha_replication::origin::dedup::{Change, Doubt, Kind, Left, Part, Passage, Row, Verdict};
use pg_ha_replication::protocol::codec::{Delete, Insert, List, Message, Truncate};

use super::{Apply, Failure, Open};
use crate::logical::apply::exec::table::{Look, RowChange};
use crate::logical::catalog::applied_changes::TransactionId;

/// The part of a change that remains to be applied, unless all of it is skipped.
pub(super) fn rest<'t, 'a>(left: Left, change: RowChange<'t, 'a>) -> RowChange<'t, 'a> {
    match (left.part, change) {
        (Part::Arrival, RowChange::Update(_, new)) => RowChange::Insert(new, Look::First),
        (Part::Departure, RowChange::Update(Some((kind, old)), _)) => RowChange::Delete(kind, old),
        // The row may exist from an earlier delivery, so an optimistic insert would fail.
        (_, RowChange::Insert(new, _)) if left.verdict != Verdict::Apply => {
            RowChange::Insert(new, Look::First)
        }
        _ => change,
    }
}

/// The table and row change in a message, if it has one.
pub(super) fn row_change<'t, 'a>(message: &'t Message<'a>, look: Look) -> Option<(u32, RowChange<'t, 'a>)> {
    Some(match message {
        Message::Insert(insert) => (insert.relation, RowChange::Insert(&insert.new, look)),
        Message::Update(update) => {
            let old = update.old.as_ref().map(|(kind, tuple)| (*kind, tuple));
            (update.relation, RowChange::Update(old, &update.new))
        }
        Message::Delete(delete) => (delete.relation, RowChange::Delete(delete.old.0, &delete.old.1)),
        _ => return None,
    })
}

impl Open {
    /// The transaction's identity, which is the same on all paths.
    pub(super) fn id(&self) -> TransactionId {
        TransactionId {
            origin: self.version.origin,
            position: self.position,
            time: self.version.timestamp,
        }
    }

    /// How one of its changes arrived.
    pub(super) fn passage(&self, told: bool) -> Passage {
        Passage {
            forwarded: self.lane_number != 0,
            told,
            detained: self.detained,
        }
    }
}

impl Apply {
    /// Loads the digests that other paths have recorded for the open transaction. Call before its first change.
    pub(super) fn meet_others(&mut self) -> Result<(), Failure> {
        // A retried change was recorded when it was quarantined.
        let shared = |open: &&mut Open| {
            !open.skip && self.stream.retry.is_none() && self.stream.rivals.share(open.version.origin)
        };
        let Some(open) = self.transaction.open.as_mut().filter(shared) else {
            return Ok(());
        };
        if open.arrival.insert(self.stream.rivals.meet(open.id())?).is_late() {
            self.ward.look_beside()?;
        }
        Ok(())
    }

    /// The earlier result for the current message and this table. A failed change is checked again for quarantine.
    fn met_before(&self, relation: u32) -> Option<Left> {
        let open = self.transaction.open.as_ref()?;
        match open.arrival {
            None => Some(Left::whole(Verdict::Apply)),
            Some(_) => open
                .met
                .iter()
                .find(|(met, _)| *met == relation)
                .map(|(_, left)| *left),
        }
    }

    /// Checks whether another path has delivered a row change, and records it if not.
    pub(super) fn meet_row(
        &mut self,
        relation: u32,
        change: RowChange<'_, '_>,
        told: bool,
    ) -> Result<Left, Failure> {
        if let Some(left) = self.met_before(relation) {
            return Ok(left);
        }
        let marks = self.tables.marks(relation)?;
        let Some(open) = &mut self.transaction.open else {
            return Ok(Left::whole(Verdict::Apply));
        };
        let (passage, (old, new)) = (open.passage(told), change.rows());
        let row = Row {
            relation,
            operation: change.operation(),
            old,
            new,
        };
        let left = open
            .arrival
            .as_mut()
            .map_or(Left::whole(Verdict::Apply), |arrival| {
                arrival.meet_row(&marks, self.stream.rivals.era(marks.shape()), row, passage)
            });
        open.met.push((relation, left));
        Ok(left)
    }

    /// The same for the TRUNCATE of one table.
    pub(super) fn meet_truncate(&mut self, relation: u32) -> Result<Verdict, Failure> {
        if let Some(left) = self.met_before(relation) {
            return Ok(left.verdict);
        }
        let (merges, shape) = (
            self.tables.marks(relation)?.merges(),
            self.tables.shape(relation)?,
        );
        let Some(open) = &mut self.transaction.open else {
            return Ok(Verdict::Apply);
        };
        let verdict = open.arrival.as_mut().map_or(Verdict::Apply, |arrival| {
            arrival.meet(Change {
                digest: shape.truncate() ^ self.stream.rivals.era(&shape),
                relation,
                keyed: shape.is_keyed() && !merges,
                kind: Kind::Truncate,
            })
        });
        open.met.push((relation, Left::whole(verdict)));
        Ok(verdict)
    }

    /// The error for a change of this table that has a merge hazard.
    pub(crate) fn refusal(&self, relation: u32, doubt: Doubt) -> Failure {
        match (self.tables.described(relation), doubt) {
            (Ok((_, table)), Doubt::MayCountTwice) => Failure::may_count_twice(&table.qualified_name()),
            (Ok((_, table)), Doubt::NotMerged) => {
                Failure::not_merged(&table.qualified_name(), self.stream.provider)
            }
            (Err(error), _) => error.into(),
        }
    }

    /// The part of a change to quarantine, with its error if it has a [`MergeHazard`]. None if another path has
    /// delivered it. `truncated` is a buffer for the tables of a TRUNCATE.
    pub(super) fn left_to_set_aside<'a>(
        &mut self,
        message: &Message<'a>,
        told: bool,
        emptied: &'a mut Vec<u32>,
    ) -> Result<Option<(Message<'a>, Option<Failure>)>, Failure> {
        let end_lsn = self.transaction.open.as_ref().map_or(0, |open| open.end_lsn);
        if let Message::Truncate(truncate) = message {
            for relation in truncate.relations.iter() {
                if !self.tables.may_change(relation, end_lsn)
                    || self.meet_truncate(relation)? != Verdict::Skip
                {
                    emptied.push(relation);
                }
            }
            let emptied: &'a [u32] = emptied;
            let rest = Truncate {
                relations: List::from(emptied),
                ..*truncate
            };
            return Ok((!emptied.is_empty()).then_some((Message::Truncate(rest), None)));
        }
        let change = row_change(message, Look::First);
        let Some((relation, change)) =
            change.filter(|(relation, _)| self.tables.may_change(*relation, end_lsn))
        else {
            return Ok(Some((*message, None)));
        };
        let left = self.meet_row(relation, change, told)?;
        // A retry could not recognize a duplicate delete, and this one already has a tombstone.
        if matches!(left.verdict, Verdict::Skip | Verdict::Remains) {
            return Ok(None);
        }
        let rest = match rest(left, change) {
            RowChange::Insert(new, _) => Message::Insert(Insert { relation, new: *new }),
            RowChange::Delete(kind, old) => Message::Delete(Delete {
                relation,
                old: (kind, *old),
            }),
            RowChange::Update(..) => *message,
        };
        Ok(Some((
            rest,
            left.doubt.map(|doubt| self.refusal(relation, doubt)),
        )))
    }
}
