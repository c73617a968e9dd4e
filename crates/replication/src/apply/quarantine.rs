//! What becomes of a transaction that cannot be applied: whether it is tried again, set aside, or stops the stream; and
//! which later changes have to wait behind what was set aside.
//!
//! Set aside is not lost, and must not be overtaken: a later change of a row that waits joins it, in order. Rows are
//! told apart by digests of table and key, or of all values where there is no key. Two rows of one digest cost a change
//! that waits in vain, and no more.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use crate::origin::dedup::Shape;
use crate::protocol::codec::{OldKind, Tuple};

/// What an error says of another attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// It may succeed without anybody's help: it is tried again for as long as it takes.
    Passing,
    /// The change and this node do not fit together.
    Lasting,
    /// This server is damaged: no change is to blame, and none must be set aside for it.
    Damage,
}

/// How the SQLSTATEs begin of what passes by itself: connections, transactions that gave way, resources, an operator, the
/// operating system; a lock that was not to be had, and a fenced group.
pub const PASSING: [&str; 7] = ["08", "40", "53", "57", "58", "55P03", "25006"];

/// Tells by the SQLSTATE of an error.
pub fn cause(sqlstate: &str) -> Cause {
    match sqlstate {
        passing if PASSING.iter().any(|begin| passing.starts_with(begin)) => Cause::Passing,
        "XX001" | "XX002" => Cause::Damage,
        _ => Cause::Lasting,
    }
}

/// `ha.exception_behaviour`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behaviour {
    /// The whole transaction is set aside.
    Transaction,
    /// Only the changes that fail are.
    Rows,
    /// The stream stops.
    Stop,
}

/// What to do after a lasting error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Try the transaction again after so long.
    Again(Duration),
    /// Set the transaction aside.
    SetTransactionAside,
    /// Apply it change by change, and set those aside that fail.
    SetRowsAside,
    /// Stop.
    Stop,
}

/// How patient to be.
#[derive(Debug, Clone, Copy)]
pub struct Patience {
    /// Attempts before a transaction is set aside, at least 1.
    pub attempts: u32,
    /// The wait before the second one; it doubles from there, up to [`LONGEST_WAIT`].
    pub first_wait: Duration,
}

/// The longest wait between two attempts.
pub const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// After `made` attempts that failed. `known`: another transaction has just been set aside for the same reason, so that
/// nothing is to be expected of patience.
pub fn next(behaviour: Behaviour, made: u32, known: bool, patience: Patience) -> Step {
    if behaviour == Behaviour::Stop {
        return Step::Stop;
    }
    if made < patience.attempts && !known {
        let doubled = 1u32.checked_shl(made.saturating_sub(1)).unwrap_or(u32::MAX);
        return Step::Again(patience.first_wait.saturating_mul(doubled).min(LONGEST_WAIT));
    }
    match behaviour {
        Behaviour::Rows => Step::SetRowsAside,
        Behaviour::Transaction | Behaviour::Stop => Step::SetTransactionAside,
    }
}

/// The rows that a change touches: where the row was, and where it is then. Later changes of either wait while this one
/// does.
pub fn rows(shape: &Shape, old: Option<(OldKind, &Tuple<'_>)>, new: Option<&Tuple<'_>>) -> Vec<u64> {
    let mut keys = Vec::with_capacity(2);
    if let Some((kind, old)) = old {
        keys.push(shape.key(kind, old));
    }
    // A key that did not change may not have been sent; then the old row has it.
    if let Some(new) = new
        && !(old.is_some() && shape.key_is_unchanged(new))
    {
        let whole = old.filter(|(kind, _)| *kind == OldKind::Full).map(|(_, old)| old);
        let key = shape.key_over(OldKind::Full, new, whole);
        if !keys.contains(&key) {
            keys.push(key);
        }
    }
    keys
}

/// What waits in quarantine, of one subscription.
#[derive(Debug, Clone, Default)]
pub struct Quarantine {
    /// The changes that wait, by row, in order,
    rows: HashMap<u64, BTreeSet<i64>>,
    /// those that empty tables,
    emptied: HashMap<u64, BTreeSet<i64>>,
    /// and all, by table.
    tables: HashMap<u64, BTreeSet<i64>>,
    changes: u64,
    bytes: u64,
}

/// How much may wait.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Changes of one subscription.
    pub changes: u64,
    /// Their bytes, as they came.
    pub bytes: u64,
}

/// There is no room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    /// Too many changes.
    #[error("{found} changes are in quarantine already and ha.max_exceptions is {limit}")]
    Changes {
        /// What waits.
        found: u64,
        /// What may.
        limit: u64,
    },
    /// Too many bytes.
    #[error("{found} bytes are in quarantine already and ha.exceptions_max_size is {limit} bytes")]
    Bytes {
        /// What waits.
        found: u64,
        /// What may.
        limit: u64,
    },
}

/// What a change that waits is to others.
#[derive(Debug, Clone, Copy)]
pub struct Waiting<'w> {
    /// Its number, which grows in the order of the changes.
    pub id: i64,
    /// Its table; those that a TRUNCATE empties; none of a message.
    pub tables: &'w [u64],
    /// Its rows, see [`rows`]; none of a TRUNCATE.
    pub rows: &'w [u64],
    /// It empties the tables.
    pub empties: bool,
}

impl Quarantine {
    /// Nothing waits.
    pub fn new() -> Quarantine {
        Quarantine::default()
    }

    /// Whether nothing waits.
    pub fn is_empty(&self) -> bool {
        self.changes == 0
    }

    /// One more change waits.
    pub fn add(&mut self, waiting: Waiting<'_>) {
        let put = |place: &mut HashMap<u64, BTreeSet<i64>>, digests: &[u64]| {
            for digest in digests {
                place.entry(*digest).or_default().insert(waiting.id);
            }
        };
        put(&mut self.rows, waiting.rows);
        put(&mut self.tables, waiting.tables);
        if waiting.empties {
            put(&mut self.emptied, waiting.tables);
        }
        self.changes += 1;
    }

    /// A change does not wait any more.
    pub fn remove(&mut self, waiting: Waiting<'_>) {
        let take = |place: &mut HashMap<u64, BTreeSet<i64>>, digests: &[u64]| {
            for digest in digests {
                if let Some(ids) = place.get_mut(digest) {
                    ids.remove(&waiting.id);
                    if ids.is_empty() {
                        place.remove(digest);
                    }
                }
            }
        };
        take(&mut self.rows, waiting.rows);
        take(&mut self.tables, waiting.tables);
        if waiting.empties {
            take(&mut self.emptied, waiting.tables);
        }
        self.changes = self.changes.saturating_sub(1);
    }

    /// So many bytes are taken by what waits.
    pub fn set_bytes(&mut self, bytes: u64) {
        self.bytes = bytes;
    }

    /// So many more.
    pub fn add_bytes(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// The first change that a change of these rows of a table has to wait for.
    pub fn holds(&self, table: u64, rows: &[u64]) -> Option<i64> {
        if self.is_empty() || !self.tables.contains_key(&table) {
            return None;
        }
        let emptied = self.emptied.get(&table);
        let rows = rows.iter().filter_map(|row| self.rows.get(row));
        emptied
            .into_iter()
            .chain(rows)
            .filter_map(BTreeSet::first)
            .min()
            .copied()
    }

    /// The first change that has to come before these tables are emptied.
    pub fn holds_tables(&self, tables: &[u64]) -> Option<i64> {
        let waiting = tables.iter().filter_map(|table| self.tables.get(table));
        waiting.filter_map(BTreeSet::first).min().copied()
    }

    /// The first change that this one, which waits itself, must not overtake.
    pub fn ahead_of(&self, waiting: Waiting<'_>) -> Option<i64> {
        let first = match (waiting.empties, waiting.tables) {
            (true, tables) => self.holds_tables(tables),
            (false, [table]) => self.holds(*table, waiting.rows),
            (false, _) => None,
        };
        first.filter(|first| *first < waiting.id)
    }

    /// Whether there is room for more.
    ///
    /// # Errors
    /// What there is too much of.
    pub fn room(&self, changes: u64, bytes: u64, limits: Limits) -> Result<(), Full> {
        if self.changes.saturating_add(changes) > limits.changes {
            return Err(Full::Changes {
                found: self.changes,
                limit: limits.changes,
            });
        }
        if self.bytes.saturating_add(bytes) > limits.bytes {
            return Err(Full::Bytes {
                found: self.bytes,
                limit: limits.bytes,
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::codec::{Decoder, Encoder, Message};

    #[test]
    fn errors_that_pass_and_errors_that_stay() {
        for passing in [
            "40001", "40P01", "55P03", "57014", "57P01", "08006", "53100", "53200", "53300", "25006", "58030",
        ] {
            assert_eq!(cause(passing), Cause::Passing, "{passing}");
        }
        for lasting in [
            "23505", "23514", "23503", "42P01", "42703", "42804", "22P02", "22001", "P0001", "42501",
            "XX000", "55000", "25001", "0A000", "54000", "",
        ] {
            assert_eq!(cause(lasting), Cause::Lasting, "{lasting}");
        }
        for damage in ["XX001", "XX002"] {
            assert_eq!(cause(damage), Cause::Damage, "{damage}");
        }
    }

    #[test]
    fn patience() {
        let patience = Patience {
            attempts: 3,
            first_wait: Duration::from_millis(100),
        };
        let of = |behaviour, made, known| next(behaviour, made, known, patience);
        assert_eq!(
            of(Behaviour::Transaction, 1, false),
            Step::Again(Duration::from_millis(100))
        );
        assert_eq!(
            of(Behaviour::Rows, 2, false),
            Step::Again(Duration::from_millis(200))
        );
        assert_eq!(of(Behaviour::Transaction, 3, false), Step::SetTransactionAside);
        assert_eq!(of(Behaviour::Rows, 3, false), Step::SetRowsAside);
        assert_eq!(of(Behaviour::Transaction, 1, true), Step::SetTransactionAside);
        assert_eq!(of(Behaviour::Stop, 1, false), Step::Stop);
        let endless = Patience {
            attempts: u32::MAX,
            ..patience
        };
        assert_eq!(
            next(Behaviour::Rows, 90, false, endless),
            Step::Again(LONGEST_WAIT)
        );
    }

    fn keyed() -> Shape {
        Shape::new("public", "t", [("id", true), ("v", false)])
    }

    fn keyless() -> Shape {
        Shape::new("public", "t", [("id", false), ("v", false)])
    }

    /// A frame with one update: the old row if given, and the new one.
    fn update(kind: OldKind, old: &[Option<i32>], new: &[Option<i32>]) -> Vec<u8> {
        let mut encoder = Encoder::new();
        let put = |encoder: &mut Encoder, values: &[Option<i32>]| {
            for value in values {
                match value {
                    Some(value) => encoder.plain_i32(*value),
                    None => encoder.unchanged(),
                }
            }
        };
        let count = |values: &[Option<i32>]| u16::try_from(values.len()).unwrap();
        encoder.start_update(1, (!old.is_empty()).then(|| (kind, count(old))));
        put(&mut encoder, old);
        encoder.start_new_tuple(count(new));
        put(&mut encoder, new);
        encoder.finish_message().unwrap();
        encoder.as_bytes().to_vec()
    }

    fn rows_of(shape: &Shape, frame: &[u8]) -> Vec<u64> {
        match Decoder::new(frame).next().unwrap().unwrap() {
            Message::Update(update) => {
                let old = update.old.as_ref().map(|(kind, old)| (*kind, old));
                rows(shape, old, Some(&update.new))
            }
            other => panic!("{}", other.name()),
        }
    }

    #[test]
    fn a_row_is_its_key() {
        let shape = keyed();
        let plain = rows_of(&shape, &update(OldKind::Key, &[], &[Some(1), Some(5)]));
        assert_eq!(plain.len(), 1);
        assert_eq!(
            rows_of(&shape, &update(OldKind::Key, &[], &[Some(1), None])),
            plain,
            "whatever its other values"
        );
        assert_eq!(
            rows_of(
                &shape,
                &update(OldKind::Full, &[Some(1), Some(4)], &[Some(1), Some(5)])
            ),
            plain
        );
        let moved = rows_of(&shape, &update(OldKind::Key, &[Some(1)], &[Some(2), Some(5)]));
        assert_eq!(moved.len(), 2, "a changed key is two rows");
        assert_eq!(moved[0], plain[0]);
        let unsent = rows_of(&shape, &update(OldKind::Key, &[Some(1)], &[None, Some(5)]));
        assert_eq!(unsent, plain, "a key that did not change and was not sent");
    }

    #[test]
    fn without_a_key_a_row_is_all_of_it() {
        let shape = keyless();
        let changed = rows_of(
            &shape,
            &update(OldKind::Full, &[Some(1), Some(4)], &[Some(1), Some(5)]),
        );
        let next = rows_of(
            &shape,
            &update(OldKind::Full, &[Some(1), Some(5)], &[Some(1), Some(6)]),
        );
        assert_eq!(changed.len(), 2);
        assert_eq!(changed[1], next[0], "what it became is what is changed next");
        assert_ne!(changed[0], next[1]);
        let unsent = rows_of(
            &shape,
            &update(OldKind::Full, &[Some(1), Some(4)], &[None, Some(5)]),
        );
        assert_eq!(unsent, changed, "values that were not sent are the old row's");
    }

    fn waiting(id: i64, rows: &[u64]) -> Waiting<'_> {
        Waiting {
            id,
            tables: &[7],
            rows,
            empties: false,
        }
    }

    #[test]
    fn later_changes_of_a_row_wait() {
        let mut quarantine = Quarantine::new();
        assert_eq!(quarantine.holds(7, &[1]), None);
        quarantine.add(waiting(10, &[1, 2]));
        assert_eq!(quarantine.holds(7, &[1]), Some(10));
        assert_eq!(
            quarantine.holds(7, &[3, 2]),
            Some(10),
            "the new key of a changed row"
        );
        assert_eq!(quarantine.holds(7, &[3]), None);
        assert_eq!(quarantine.holds(8, &[1]), None, "another table");
        quarantine.add(waiting(11, &[2, 3]));
        assert_eq!(quarantine.holds(7, &[2]), Some(10), "the first one");
        assert_eq!(quarantine.holds(7, &[3]), Some(11));
        assert_eq!(quarantine.ahead_of(waiting(11, &[2, 3])), Some(10));
        assert_eq!(quarantine.ahead_of(waiting(10, &[1, 2])), None);
        quarantine.remove(waiting(10, &[1, 2]));
        assert_eq!(quarantine.holds(7, &[1]), None);
        assert_eq!(quarantine.holds(7, &[2]), Some(11));
        assert_eq!(quarantine.ahead_of(waiting(11, &[2, 3])), None);
        quarantine.remove(waiting(11, &[2, 3]));
        assert!(quarantine.is_empty() && quarantine.holds_tables(&[7]).is_none());
    }

    #[test]
    fn an_emptied_table_waits_whole() {
        let mut quarantine = Quarantine::new();
        quarantine.add(waiting(10, &[1]));
        assert_eq!(quarantine.holds_tables(&[8, 7]), Some(10));
        assert_eq!(quarantine.holds_tables(&[8]), None);
        assert_eq!(quarantine.holds(7, &[9]), None);
        let truncate = Waiting {
            id: 11,
            tables: &[7, 8],
            rows: &[],
            empties: true,
        };
        quarantine.add(truncate);
        assert_eq!(quarantine.ahead_of(truncate), Some(10));
        assert_eq!(quarantine.holds(7, &[9]), Some(11));
        assert_eq!(quarantine.holds(8, &[99]), Some(11));
        assert_eq!(quarantine.holds(7, &[1]), Some(10));
    }

    #[test]
    fn room() {
        let mut quarantine = Quarantine::new();
        let limits = Limits {
            changes: 2,
            bytes: 100,
        };
        quarantine.add(waiting(1, &[1]));
        quarantine.add_bytes(60);
        assert_eq!(quarantine.room(1, 40, limits), Ok(()));
        assert_eq!(
            quarantine.room(2, 0, limits),
            Err(Full::Changes { found: 1, limit: 2 })
        );
        assert_eq!(
            quarantine.room(1, 41, limits),
            Err(Full::Bytes {
                found: 60,
                limit: 100
            })
        );
    }
}
