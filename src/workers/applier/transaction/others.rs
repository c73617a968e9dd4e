//! What is left of a change that other ways may have brought, see [`pg_ha_replication::once`].
//!
//! What one way has set aside counts as brought: it waits once, and a retry need not ask who else has come meanwhile.

use std::rc::Rc;

use pg_ha_replication::codec::{Delete, Insert, List, Message, OldKind, Truncate, Tuple};
use pg_ha_replication::once::{Change, Kind, Verdict};

use super::{Apply, Failure, Open};
use crate::catalog::applied_changes::TransactionId;
use crate::postgres::apply::table::{Look, RowChange};
use crate::postgres::apply::target::{Key, moves_key};

/// What is left of one change.
#[derive(Clone, Copy)]
pub(super) struct Left {
    pub(super) verdict: Verdict,
    part: Part,
    /// What this way brings of it is of no use: it is not noted, so that the others bring theirs.
    pub(super) doubt: Option<Doubt>,
}

/// What is wrong with a forwarded change of a table with merge columns.
#[derive(Clone, Copy)]
pub(super) enum Doubt {
    /// It had been set aside on its way, and is not recognised: nobody can tell whether it has come.
    MayCountTwice,
    /// It is an update that does not tell what it added.
    NotMerged,
}

/// Of a changed key another way may have brought one half.
#[derive(Clone, Copy)]
enum Part {
    Whole,
    Arrival,
    Departure,
}

impl Left {
    fn whole(verdict: Verdict) -> Left {
        Left {
            verdict,
            part: Part::Whole,
            doubt: None,
        }
    }

    /// What is to be applied, unless the verdict is that nothing is.
    pub(super) fn of<'t, 'a>(self, change: RowChange<'t, 'a>) -> RowChange<'t, 'a> {
        match (self.part, change) {
            (Part::Arrival, RowChange::Update(_, new)) => RowChange::Insert(new, Look::First),
            (Part::Departure, RowChange::Update(Some((kind, old)), _)) => RowChange::Delete(kind, old),
            // What has come before is there: an insert would fail.
            (_, RowChange::Insert(new, _)) if self.verdict != Verdict::Apply => {
                RowChange::Insert(new, Look::First)
            }
            _ => change,
        }
    }
}

/// The table and the change that a message is, if it is one of a row.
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
    /// As all ways know it.
    pub(super) fn id(&self) -> TransactionId {
        TransactionId {
            origin: self.version.origin,
            position: self.position,
            time: self.version.timestamp,
        }
    }
}

impl Apply {
    /// Looks what other ways have brought of the open transaction, if there are any. Before its first change.
    pub(super) fn meet_others(&mut self) -> Result<(), Failure> {
        // What is retried was noted when it was set aside.
        let shared =
            |open: &&mut Open| !open.skip && self.retry.is_none() && self.rivals.share(open.version.origin);
        let Some(open) = self.open.as_mut().filter(shared) else {
            return Ok(());
        };
        if open.arrival.insert(self.rivals.meet(open.id())?).is_late() {
            self.ward.look_beside()?;
        }
        Ok(())
    }

    /// What was found of the present message and this table before: a change that fails is met again to be set aside.
    fn met_before(&self, relation: u32) -> Option<Left> {
        let open = self.open.as_ref()?;
        match open.arrival {
            None => Some(Left::whole(Verdict::Apply)),
            Some(_) => open
                .met
                .iter()
                .find(|(met, _)| *met == relation)
                .map(|(_, left)| *left),
        }
    }

    /// Whether a table has merge columns, and the places of its key, if it has one. One that is missing here, or does not fit, is taken
    /// to be as on the provider: its changes have to be recognised after it was mended.
    fn merged_by(&mut self, relation: u32) -> Result<(bool, Vec<usize>), Failure> {
        if self.tables.resolve(relation).is_ok() {
            let target = self.tables.target(relation)?;
            let key = match &target.key {
                Key::Index { columns, .. } => columns.clone(),
                Key::Full | Key::None => Vec::new(),
            };
            return Ok((!target.merges.is_empty(), key));
        }
        let remote = self.tables.described(relation)?.1;
        let merges = remote.columns.iter().any(|column| column.counted);
        let key = remote.key_places().filter(|_| !remote.full_identity);
        Ok((merges, key.collect()))
    }

    /// Looks whether a change of a row has come by another way, and notes it if not. `told`: its writer told what it knew.
    pub(super) fn meet_row(
        &mut self,
        relation: u32,
        change: RowChange<'_, '_>,
        told: bool,
    ) -> Result<Left, Failure> {
        if let Some(left) = self.met_before(relation) {
            return Ok(left);
        }
        let (merges, key) = self.merged_by(relation)?;
        let (shape, remote) = (self.tables.shape(relation)?, self.tables.described(relation)?.1);
        let Some(open) = &mut self.open else {
            return Ok(Left::whole(Verdict::Apply));
        };
        let Some(arrival) = &mut open.arrival else {
            return Ok(Left::whole(Verdict::Apply));
        };
        let (noted, (old, new)) = (arrival.applied().len(), change.rows());
        let mut left = if key.is_empty() || !merges {
            // The old row that a forwarder tells is its own, and need not be the writer's.
            let shape = match remote.full_identity && !key.is_empty() {
                true => Rc::new(shape.keyed_by(&key)),
                false => shape,
            };
            let operation = change.operation();
            Left::whole(arrival.meet(Change {
                digest: self.rivals.since_copy(&shape, shape.row(operation, old, new)),
                relation,
                keyed: shape.is_keyed() && !merges,
                kind: Kind::Row(operation),
            }))
        } else {
            let sent: Vec<usize> = remote.key_places().collect();
            let leaves = old.filter(|old| new.is_none_or(|new| moves_key(&key, &sent, *old, new)));
            by_halves(leaves, new, |row, deletes| {
                let key = self.rivals.since_copy(&shape, shape.key_at(&key, row, old));
                arrival.meet_merged(relation, key, deletes)
            })
        };
        if merges && left.verdict != Verdict::Skip {
            let untold = open.lane_number != 0 && !told && matches!(change, RowChange::Update(..));
            left.doubt = match untold {
                true => Some(Doubt::NotMerged),
                false => open.detained.then_some(Doubt::MayCountTwice),
            };
        }
        if left.doubt.is_some() {
            arrival.take_back(noted);
        }
        open.met.push((relation, left));
        Ok(left)
    }

    /// The same for the emptying of a table.
    pub(super) fn meet_truncate(&mut self, relation: u32) -> Result<Verdict, Failure> {
        if let Some(left) = self.met_before(relation) {
            return Ok(left.verdict);
        }
        let (merges, shape) = (self.merged_by(relation)?.0, self.tables.shape(relation)?);
        let Some(open) = &mut self.open else {
            return Ok(Verdict::Apply);
        };
        let verdict = open.arrival.as_mut().map_or(Verdict::Apply, |arrival| {
            arrival.meet(Change {
                digest: self.rivals.since_copy(&shape, shape.truncate()),
                relation,
                keyed: shape.is_keyed() && !merges,
                kind: Kind::Truncate,
            })
        });
        open.met.push((relation, Left::whole(verdict)));
        Ok(verdict)
    }

    /// Why a change of this table is refused.
    pub(super) fn refusal(&self, relation: u32, doubt: Doubt) -> Failure {
        match (self.tables.described(relation), doubt) {
            (Ok((_, table)), Doubt::MayCountTwice) => Failure::may_count_twice(&table.qualified_name()),
            (Ok((_, table)), Doubt::NotMerged) => Failure::not_merged(&table.qualified_name(), self.provider),
            (Err(error), _) => error.into(),
        }
    }

    /// What has to be set aside of a change that cannot be applied now, with its refusal if there is a [`Doubt`]. None: another way
    /// has brought it. `told`: as for [`Self::meet_row`]; `emptied`: room for the tables of a TRUNCATE.
    pub(super) fn left_to_set_aside<'a>(
        &mut self,
        message: &Message<'a>,
        told: bool,
        emptied: &'a mut Vec<u32>,
    ) -> Result<Option<(Message<'a>, Option<Failure>)>, Failure> {
        let end_lsn = self.open.as_ref().map_or(0, |open| open.end_lsn);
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
        // A retry could not tell a delete that has come from one that has not; and this one is remembered.
        if matches!(left.verdict, Verdict::Skip | Verdict::Remains) {
            return Ok(None);
        }
        let rest = match left.of(change) {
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

/// What is left of a change of a table with merge columns that `leaves` a key, brings a `new` row to one, or both. `meet` tells
/// for each key that it deletes, or not, whether that has come.
fn by_halves<'a>(
    leaves: Option<(OldKind, &Tuple<'a>)>,
    new: Option<&Tuple<'a>>,
    mut meet: impl FnMut((OldKind, &Tuple<'a>), bool) -> Verdict,
) -> Left {
    let leaves = leaves.map(|old| meet(old, true));
    let arrives = new.map(|new| meet((OldKind::Full, new), false));
    let (verdict, part) = match (leaves, arrives) {
        (Some(Verdict::Skip), Some(arrives)) => (arrives, Part::Arrival),
        (Some(leaves), Some(Verdict::Skip)) => (leaves, Part::Departure),
        _ => (arrives.or(leaves).unwrap_or(Verdict::Apply), Part::Whole),
    };
    Left {
        part,
        ..Left::whole(verdict)
    }
}
