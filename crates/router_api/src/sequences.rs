//! The values of `currval` and `lastval`, which follow their client.

use std::fmt::Write;

/// A sequence's OID and its value, as hexadecimal digits.
const KEY: usize = 8;
const RECORD: usize = KEY + 16;
/// Beyond this, the sequence that was used least recently is forgotten.
const MAX_SEQUENCES: usize = 1000;
/// The key whose value is the OID of the sequence that `lastval` reads.
pub const LAST_USED: u32 = 0;
/// In front of a backend's changes: the earlier values were discarded.
pub const DISCARDED: char = '-';

/// The values, kept in their encoded form, because most are passed on and never read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SequenceValues(String);

impl SequenceValues {
    pub const fn new() -> Self {
        Self(String::new())
    }

    /// The encoded form.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether there is no value.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Replaces all values by encoded ones.
    pub fn replace(&mut self, encoded: &str) {
        self.0.clear();
        if encoded.is_ascii() && encoded.len().is_multiple_of(RECORD) {
            self.0.push_str(encoded);
        }
    }

    fn find(&self, key: &[u8]) -> Option<usize> {
        let mut records = self.0.as_bytes().as_chunks::<RECORD>().0.iter();
        Some(RECORD * records.rposition(|record| record.starts_with(key))?)
    }

    /// A sequence's value.
    pub fn get(&self, sequence: u32) -> Option<i64> {
        let at = self.find(format!("{sequence:08x}").as_bytes())?;
        let value = u64::from_str_radix(&self.0[at + KEY..at + RECORD], 16);
        value.ok().map(u64::cast_signed)
    }

    /// Appends a value to encoded changes.
    pub fn put_change(changes: &mut String, sequence: u32, value: i64) {
        // Writing to a string cannot fail.
        _ = write!(changes, "{sequence:08x}{value:016x}");
    }

    /// Applies encoded changes.
    pub fn apply(&mut self, changes: &str) {
        let records = changes.strip_prefix(DISCARDED).inspect(|_| self.0.clear());
        for record in records.unwrap_or(changes).as_bytes().as_chunks::<RECORD>().0 {
            let is_full = self.0.len() > MAX_SEQUENCES * RECORD;
            if let Some(at) = self.find(&record[..KEY]).or(is_full.then_some(0)) {
                self.0.drain(at..at + RECORD);
            }
            if record.is_ascii() {
                self.0.extend(record.iter().map(|byte| char::from(*byte)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_values_are_kept() {
        let (mut values, mut changes) = (SequenceValues::default(), String::new());
        for sequence in (1..=1100).chain([500]) {
            SequenceValues::put_change(&mut changes, sequence, -i64::from(sequence));
        }
        SequenceValues::put_change(&mut changes, 200, i64::MAX);
        values.apply(&changes);
        let seen = [1, 200, 500, 1100].map(|sequence| values.get(sequence));
        assert_eq!(seen, [None, Some(i64::MAX), Some(-500), Some(-1100)]);
        values.apply("-");
        assert!(values.is_empty());
    }
}
