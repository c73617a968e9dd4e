//! Quarantine policy: whether a failed transaction is retried, is quarantined or stops the stream, and which later
//! changes must queue behind quarantined ones.
//!
//! A quarantined change is not lost and must not be overtaken: later changes to its row are quarantined too, in order.
//! Rows are identified by a digest of table and key, or of all values if there is no key. A digest collision only
//! quarantines a change unnecessarily.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use crate::origin::dedup::TableShape;
use crate::protocol::codec::{OldKind, Tuple};

/// The retry class of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorClass {
    /// A retry may succeed without intervention, so the transaction is retried indefinitely.
    Transient,
    /// The change is incompatible with this node's schema or data.
    Permanent,
    /// This server's data is corrupt. The change is not at fault and must not be quarantined.
    Corruption,
}

/// SQLSTATE prefixes of transient errors: connection failure, transaction rollback, insufficient resources, operator
/// intervention, system error, lock not available, and a fenced group.
pub const TRANSIENT_SQLSTATES: [&str; 7] = ["08", "40", "53", "57", "58", "55P03", "25006"];

/// The SQLSTATE of a quarantined change that needs only the provider's progress, and so is retried automatically.
pub const AWAITS_PROVIDER: &str = "55006";

/// Classifies an error by its SQLSTATE.
pub fn classify(sqlstate: &str) -> ErrorClass {
    match sqlstate {
        transient
            if TRANSIENT_SQLSTATES
                .iter()
                .any(|begin| transient.starts_with(begin)) =>
        {
            ErrorClass::Transient
        }
        "XX001" | "XX002" => ErrorClass::Corruption,
        _ => ErrorClass::Permanent,
    }
}

/// `ha.exception_behaviour`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExceptionBehaviour {
    /// Quarantine the whole transaction.
    Transaction,
    /// Quarantine only the changes that fail.
    Rows,
    /// The stream stops.
    Stop,
}

/// The action after a permanent error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryAction {
    /// Retry the transaction after this delay.
    Retry(Duration),
    /// Quarantine the transaction.
    QuarantineTransaction,
    /// Apply it change by change, and quarantine the changes that fail.
    QuarantineRows,
    /// Stop.
    Stop,
}

/// How often, and at which intervals, a transaction is retried after a permanent error.
#[derive(Debug, Clone, Copy)]
pub struct RetryPolicy {
    /// Attempts before a transaction is quarantined, at least 1.
    pub attempts: u32,
    /// The wait before the second attempt; it doubles from there, up to [`MAX_RETRY_WAIT`].
    pub first_wait: Duration,
}

/// The longest wait between two attempts.
pub const MAX_RETRY_WAIT: Duration = Duration::from_secs(60);

/// Chooses the action after `failed_attempts` attempts. `repeated_error`: another transaction was just quarantined for
/// the same reason, so retrying is pointless.
pub fn next_action(
    behaviour: ExceptionBehaviour,
    failed_attempts: u32,
    repeated_error: bool,
    retry_policy: RetryPolicy,
) -> RetryAction {
    if behaviour == ExceptionBehaviour::Stop {
        return RetryAction::Stop;
    }
    if failed_attempts < retry_policy.attempts && !repeated_error {
        let doubled = 1u32
            .checked_shl(failed_attempts.saturating_sub(1))
            .unwrap_or(u32::MAX);
        return RetryAction::Retry(
            retry_policy
                .first_wait
                .saturating_mul(doubled)
                .min(MAX_RETRY_WAIT),
        );
    }
    match behaviour {
        ExceptionBehaviour::Rows => RetryAction::QuarantineRows,
        ExceptionBehaviour::Transaction | ExceptionBehaviour::Stop => RetryAction::QuarantineTransaction,
    }
}

/// The digests of the rows that a change touches, before and after. While the change is quarantined, it blocks later
/// changes to either.
pub fn row_digests(
    shape: &TableShape,
    old: Option<(OldKind, &Tuple<'_>)>,
    new: Option<&Tuple<'_>>,
) -> Vec<u64> {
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

/// The row digest that stands for every row of a table, for a change whose key is not known.
pub fn any_row(table: u64) -> u64 {
    table
}

/// An index of one subscription's quarantined changes.
#[derive(Debug, Clone, Default)]
pub struct QuarantineIndex {
    /// Change ids by row digest.
    rows: HashMap<u64, BTreeSet<i64>>,
    /// Ids of TRUNCATEs by table digest.
    truncated: HashMap<u64, BTreeSet<i64>>,
    /// All change ids by table digest.
    tables: HashMap<u64, BTreeSet<i64>>,
    changes: u64,
    bytes: u64,
}

/// The size limits of one subscription's quarantine.
#[derive(Debug, Clone, Copy)]
pub struct QuarantineLimits {
    /// Changes of one subscription.
    pub changes: u64,
    /// Their total size in bytes, as received.
    pub bytes: u64,
}

/// A quarantine limit would be exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QuarantineFull {
    /// Too many changes.
    #[error("too many quarantined changes (currently {found}, ha.max_exceptions is {limit})")]
    Changes {
        /// The number of quarantined changes.
        found: u64,
        /// The limit.
        limit: u64,
    },
    /// Too many bytes.
    #[error("quarantine is too large (currently {found} bytes, ha.exceptions_max_size is {limit} bytes)")]
    Bytes {
        /// The size of the quarantined changes.
        found: u64,
        /// The limit.
        limit: u64,
    },
}

/// A quarantined change, reduced to the tables and rows that it blocks.
#[derive(Debug, Clone, Copy)]
pub struct QuarantinedChange<'w> {
    /// Its number, which grows in the order of the changes.
    pub id: i64,
    /// Its table, or the tables of a TRUNCATE; empty for a logical message.
    pub tables: &'w [u64],
    /// Its rows, see [`row_digests`]; empty for a TRUNCATE.
    pub rows: &'w [u64],
    /// It is a TRUNCATE.
    pub is_truncate: bool,
}

impl QuarantineIndex {
    /// Creates an empty index.
    pub fn new() -> QuarantineIndex {
        QuarantineIndex::default()
    }

    /// Whether no change is quarantined.
    pub fn is_empty(&self) -> bool {
        self.changes == 0
    }

    /// Adds a quarantined change.
    pub fn add(&mut self, waiting: QuarantinedChange<'_>) {
        let put = |index: &mut HashMap<u64, BTreeSet<i64>>, digests: &[u64]| {
            for digest in digests {
                index.entry(*digest).or_default().insert(waiting.id);
            }
        };
        put(&mut self.rows, waiting.rows);
        put(&mut self.tables, waiting.tables);
        if waiting.is_truncate {
            put(&mut self.truncated, waiting.tables);
        }
        self.changes += 1;
    }

    /// Removes a change that has left the quarantine.
    pub fn remove(&mut self, waiting: QuarantinedChange<'_>) {
        let take = |index: &mut HashMap<u64, BTreeSet<i64>>, digests: &[u64]| {
            for digest in digests {
                if let Some(ids) = index.get_mut(digest) {
                    ids.remove(&waiting.id);
                    if ids.is_empty() {
                        index.remove(digest);
                    }
                }
            }
        };
        take(&mut self.rows, waiting.rows);
        take(&mut self.tables, waiting.tables);
        if waiting.is_truncate {
            take(&mut self.truncated, waiting.tables);
        }
        self.changes = self.changes.saturating_sub(1);
    }

    /// Sets the total size of the quarantined changes.
    pub fn set_bytes(&mut self, bytes: u64) {
        self.bytes = bytes;
    }

    /// Increases that size.
    pub fn add_bytes(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// The first quarantined change that blocks a change to these rows of a table.
    pub fn row_blocker(&self, table: u64, rows: &[u64]) -> Option<i64> {
        if self.is_empty() || !self.tables.contains_key(&table) {
            return None;
        }
        let any_row = any_row(table);
        if rows.contains(&any_row) {
            return self.truncate_blocker(&[table]);
        }
        let truncated = self.truncated.get(&table);
        let rows = rows.iter().chain([&any_row]).filter_map(|row| self.rows.get(row));
        truncated
            .into_iter()
            .chain(rows)
            .filter_map(BTreeSet::first)
            .min()
            .copied()
    }

    /// The first quarantined change that blocks a TRUNCATE of these tables.
    pub fn truncate_blocker(&self, tables: &[u64]) -> Option<i64> {
        let waiting = tables.iter().filter_map(|table| self.tables.get(table));
        waiting.filter_map(BTreeSet::first).min().copied()
    }

    /// The first quarantined change that this quarantined change must not overtake.
    pub fn blocker_of(&self, waiting: QuarantinedChange<'_>) -> Option<i64> {
        let first = match (waiting.is_truncate, waiting.tables) {
            (true, tables) => self.truncate_blocker(tables),
            (false, [table]) => self.row_blocker(*table, waiting.rows),
            (false, _) => None,
        };
        first.filter(|first| *first < waiting.id)
    }

    /// Checks that `changes` more changes of `bytes` bytes fit.
    ///
    /// # Errors
    /// The limit that would be exceeded.
    pub fn check_capacity(
        &self,
        changes: u64,
        bytes: u64,
        limits: QuarantineLimits,
    ) -> Result<(), QuarantineFull> {
        if self.changes.saturating_add(changes) > limits.changes {
            return Err(QuarantineFull::Changes {
                found: self.changes,
                limit: limits.changes,
            });
        }
        if self.bytes.saturating_add(bytes) > limits.bytes {
            return Err(QuarantineFull::Bytes {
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
    fn sqlstates_are_classified() {
        for transient in [
            "40001", "40P01", "55P03", "57014", "57P01", "08006", "53100", "53200", "53300", "25006", "58030",
        ] {
            assert_eq!(classify(transient), ErrorClass::Transient, "{transient}");
        }
        for permanent in [
            "23505", "23514", "23503", "42P01", "42703", "42804", "22P02", "22001", "P0001", "42501",
            "XX000", "55000", "25001", "0A000", "54000", "",
        ] {
            assert_eq!(classify(permanent), ErrorClass::Permanent, "{permanent}");
        }
        for damage in ["XX001", "XX002"] {
            assert_eq!(classify(damage), ErrorClass::Corruption, "{damage}");
        }
    }

    #[test]
    fn retry_policy() {
        let retry_policy = RetryPolicy {
            attempts: 3,
            first_wait: Duration::from_millis(100),
        };
        let of = |behaviour, failed_attempts, repeated_error| {
            next_action(behaviour, failed_attempts, repeated_error, retry_policy)
        };
        assert_eq!(
            of(ExceptionBehaviour::Transaction, 1, false),
            RetryAction::Retry(Duration::from_millis(100))
        );
        assert_eq!(
            of(ExceptionBehaviour::Rows, 2, false),
            RetryAction::Retry(Duration::from_millis(200))
        );
        assert_eq!(
            of(ExceptionBehaviour::Transaction, 3, false),
            RetryAction::QuarantineTransaction
        );
        assert_eq!(
            of(ExceptionBehaviour::Rows, 3, false),
            RetryAction::QuarantineRows
        );
        assert_eq!(
            of(ExceptionBehaviour::Transaction, 1, true),
            RetryAction::QuarantineTransaction
        );
        assert_eq!(of(ExceptionBehaviour::Stop, 1, false), RetryAction::Stop);
        let endless = RetryPolicy {
            attempts: u32::MAX,
            ..retry_policy
        };
        assert_eq!(
            next_action(ExceptionBehaviour::Rows, 90, false, endless),
            RetryAction::Retry(MAX_RETRY_WAIT)
        );
    }

    fn keyed() -> TableShape {
        TableShape::new("public", "t", [("id", true), ("v", false)])
    }

    fn keyless() -> TableShape {
        TableShape::new("public", "t", [("id", false), ("v", false)])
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

    fn rows_of(shape: &TableShape, frame: &[u8]) -> Vec<u64> {
        match Decoder::new(frame).next().unwrap().unwrap() {
            Message::Update(update) => {
                let old = update.old.as_ref().map(|(kind, old)| (*kind, old));
                row_digests(shape, old, Some(&update.new))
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

    fn waiting(id: i64, rows: &[u64]) -> QuarantinedChange<'_> {
        QuarantinedChange {
            id,
            tables: &[7],
            rows,
            is_truncate: false,
        }
    }

    #[test]
    fn later_changes_of_a_row_wait() {
        let mut quarantine = QuarantineIndex::new();
        assert_eq!(quarantine.row_blocker(7, &[1]), None);
        quarantine.add(waiting(10, &[1, 2]));
        assert_eq!(quarantine.row_blocker(7, &[1]), Some(10));
        assert_eq!(
            quarantine.row_blocker(7, &[3, 2]),
            Some(10),
            "the new key of a changed row"
        );
        assert_eq!(quarantine.row_blocker(7, &[3]), None);
        assert_eq!(quarantine.row_blocker(8, &[1]), None, "another table");
        quarantine.add(waiting(11, &[2, 3]));
        assert_eq!(quarantine.row_blocker(7, &[2]), Some(10), "the first one");
        assert_eq!(quarantine.row_blocker(7, &[3]), Some(11));
        assert_eq!(quarantine.blocker_of(waiting(11, &[2, 3])), Some(10));
        assert_eq!(quarantine.blocker_of(waiting(10, &[1, 2])), None);
        quarantine.remove(waiting(10, &[1, 2]));
        assert_eq!(quarantine.row_blocker(7, &[1]), None);
        assert_eq!(quarantine.row_blocker(7, &[2]), Some(11));
        assert_eq!(quarantine.blocker_of(waiting(11, &[2, 3])), None);
        quarantine.remove(waiting(11, &[2, 3]));
        assert!(quarantine.is_empty() && quarantine.truncate_blocker(&[7]).is_none());
    }

    #[test]
    fn a_change_of_an_unknown_key_keeps_its_place_among_all_rows() {
        let mut quarantine = QuarantineIndex::new();
        quarantine.add(waiting(10, &[1]));
        let unknown = [2, any_row(7)];
        quarantine.add(waiting(11, &unknown));
        assert_eq!(quarantine.blocker_of(waiting(11, &unknown)), Some(10));
        assert_eq!(quarantine.row_blocker(7, &[9]), Some(11));
        assert_eq!(quarantine.row_blocker(8, &[9]), None, "another table");
    }

    #[test]
    fn truncate_blocks_the_whole_table() {
        let mut quarantine = QuarantineIndex::new();
        quarantine.add(waiting(10, &[1]));
        assert_eq!(quarantine.truncate_blocker(&[8, 7]), Some(10));
        assert_eq!(quarantine.truncate_blocker(&[8]), None);
        assert_eq!(quarantine.row_blocker(7, &[9]), None);
        let truncate = QuarantinedChange {
            id: 11,
            tables: &[7, 8],
            rows: &[],
            is_truncate: true,
        };
        quarantine.add(truncate);
        assert_eq!(quarantine.blocker_of(truncate), Some(10));
        assert_eq!(quarantine.row_blocker(7, &[9]), Some(11));
        assert_eq!(quarantine.row_blocker(8, &[99]), Some(11));
        assert_eq!(quarantine.row_blocker(7, &[1]), Some(10));
    }

    #[test]
    fn check_capacity() {
        let mut quarantine = QuarantineIndex::new();
        let limits = QuarantineLimits {
            changes: 2,
            bytes: 100,
        };
        quarantine.add(waiting(1, &[1]));
        quarantine.add_bytes(60);
        assert_eq!(quarantine.check_capacity(1, 40, limits), Ok(()));
        assert_eq!(
            quarantine.check_capacity(2, 0, limits),
            Err(QuarantineFull::Changes { found: 1, limit: 2 })
        );
        assert_eq!(
            quarantine.check_capacity(1, 41, limits),
            Err(QuarantineFull::Bytes {
                found: 60,
                limit: 100
            })
        );
    }
}
