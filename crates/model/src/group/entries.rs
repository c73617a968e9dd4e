//! Entries: named texts that a group keeps for all its members, such as PostgreSQL parameters.

use std::collections::BTreeMap;

use thiserror::Error;

use crate::NodeId;

/// The longest key in bytes.
const KEY_MAX_BYTES: usize = 128;
/// The longest value in bytes. A command holds two values and must fit into one Raft message.
const VALUE_MAX_BYTES: usize = 8192;
/// The most entries.
const ENTRIES_MAX: usize = 512;
/// The most bytes of all keys and values.
const TOTAL_MAX_BYTES: usize = 128 * 1024;

/// Why an entry was not changed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum EntryError {
    /// The key is empty, too long, or has other characters than `a-z`, `0-9`, `_` and `.`.
    #[error("a name must consist of 1 to {KEY_MAX_BYTES} lower case letters, digits, underscores and dots")]
    InvalidKey,
    /// The value is too long.
    #[error("a value cannot be longer than {VALUE_MAX_BYTES} bytes")]
    TooLong,
    /// There is no room for it.
    #[error("a group cannot keep more than {ENTRIES_MAX} values or {TOTAL_MAX_BYTES} bytes")]
    Full,
    /// It does not have the expected value.
    #[error("the value was changed concurrently")]
    Changed,
}

/// The entries of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Entries {
    values: BTreeMap<String, String>,
}

impl Entries {
    /// Entries with these values.
    pub fn of(values: impl IntoIterator<Item = (String, String)>) -> Result<Entries, EntryError> {
        let mut entries = Entries::default();
        for (key, value) in values {
            entries.replace(&key, None, Some(&value))?;
        }
        Ok(entries)
    }

    /// The key of a member's option. Such entries are removed with the member.
    pub fn member_key(node: NodeId, option: &str) -> String {
        format!("member.{node}.{option}")
    }

    /// Whether a key is that of this option, for any member.
    pub fn is_member_key(key: &str, option: &str) -> bool {
        let rest = key.strip_prefix("member.").and_then(|rest| rest.split_once('.'));
        rest.is_some_and(|(_, name)| name == option)
    }

    /// The value of an entry.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(String::as_str)
    }

    /// All keys and values, ordered by key.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self.values.iter();
        all.map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// Sets or removes an entry that has the `expected` value. After an error nothing has changed.
    pub fn replace(
        &mut self,
        key: &str,
        expected: Option<&str>,
        value: Option<&str>,
    ) -> Result<(), EntryError> {
        let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"_.".contains(&byte);
        if key.is_empty() || key.len() > KEY_MAX_BYTES || !key.bytes().all(allowed) {
            return Err(EntryError::InvalidKey);
        }
        if value.is_some_and(|value| value.len() > VALUE_MAX_BYTES) {
            return Err(EntryError::TooLong);
        }
        if self.get(key) != expected {
            return Err(EntryError::Changed);
        }
        let Some(value) = value else {
            self.values.remove(key);
            return Ok(());
        };
        let others = || self.iter().filter(|(other, _)| *other != key);
        let bytes: usize = others().map(|(key, value)| key.len() + value.len()).sum();
        if others().count() >= ENTRIES_MAX || bytes + key.len() + value.len() > TOTAL_MAX_BYTES {
            return Err(EntryError::Full);
        }
        self.values.insert(key.to_owned(), value.to_owned());
        Ok(())
    }

    /// Removes an entry, if it exists.
    pub fn remove(&mut self, key: &str) {
        self.values.remove(key);
    }

    /// Removes the options of a member.
    pub fn remove_member(&mut self, node: NodeId) {
        let prefix = Entries::member_key(node, "");
        self.values.retain(|key, _| !key.starts_with(&prefix));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_change_has_no_effect() {
        let mut entries = Entries::default();
        assert_eq!(entries.replace("a", Some("0"), None), Err(EntryError::Changed));
        entries.replace("a", None, Some("1")).unwrap();
        entries.replace("a", Some("1"), Some("2")).unwrap();
        assert_eq!(entries.replace("a", None, Some("1")), Err(EntryError::Changed));
        assert_eq!(entries.get("a"), Some("2"));
        entries.replace("a", Some("2"), None).unwrap();
        assert_eq!(entries, Entries::default());
    }

    #[test]
    fn keys_values_and_their_sum_are_bounded() {
        let mut entries = Entries::default();
        for key in ["", "A", "a b", "ä", &"a".repeat(KEY_MAX_BYTES + 1)] {
            assert_eq!(entries.replace(key, None, Some("")), Err(EntryError::InvalidKey));
        }
        let long = "x".repeat(VALUE_MAX_BYTES + 1);
        assert_eq!(entries.replace("a", None, Some(&long)), Err(EntryError::TooLong));
        let many = |count: usize, bytes| Entries::of((0..count).map(|n| (n.to_string(), "x".repeat(bytes))));
        assert_eq!(many(ENTRIES_MAX + 1, 1), Err(EntryError::Full));
        assert_eq!(many(16, VALUE_MAX_BYTES), Err(EntryError::Full));
        let mut full = many(ENTRIES_MAX, 1).unwrap();
        assert_eq!(full.replace("7", Some("x"), Some("y")), Ok(()));
    }

    #[test]
    fn only_the_removed_member_loses_its_options() {
        let key = |node| Entries::member_key(NodeId::new(node).unwrap(), "weight");
        let mut entries = Entries::of([1, 12].map(|node| (key(node), "5".to_owned()))).unwrap();
        entries.remove_member(NodeId::new(1).unwrap());
        assert_eq!(entries.iter().collect::<Vec<_>>(), [("member.12.weight", "5")]);
    }
}
