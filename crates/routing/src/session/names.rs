//! A client's names for its prepared statements.
//!
//! A Parse or Close counts for the messages behind it at once, but the server may yet fail or skip it. Such changes lie
//! on top of the confirmed names until they are answered. So no answer has to look through the rest of a pipeline.

use std::collections::HashMap;

use super::registry::{Named, OVERHEAD};
use crate::wire::SqlError;

/// The memory for one client's statements.
const MAX_BYTES: usize = 64 << 20;
/// The memory for Parse messages without an answer. The server holds back hundreds of answers until it is asked.
const MAX_UNANSWERED_BYTES: usize = 16 << 20;

/// A Parse or Close that the server has not answered.
pub(super) struct Change {
    pub(super) name: Box<[u8]>,
    /// None for Close.
    pub(super) meaning: Option<Named>,
}

/// The unanswered changes of one name.
#[derive(Default)]
struct Unanswered {
    count: usize,
    /// The meaning that the last one gives it, and the batch of that one.
    meaning: Option<Named>,
    batch: u64,
}

#[derive(Default)]
pub(super) struct Names {
    confirmed: HashMap<Box<[u8]>, Named>,
    confirmed_bytes: usize,
    unanswered: HashMap<Box<[u8]>, Unanswered>,
    unanswered_bytes: usize,
}

fn cost(name: &[u8], meaning: Option<&Named>) -> usize {
    meaning.map_or(0, |named| {
        OVERHEAD + name.len() + named.statement.definition.len()
    })
}

impl Names {
    /// Whether no name has a meaning, whatever the server answers.
    pub(super) fn is_empty(&self) -> bool {
        self.confirmed.is_empty() && self.unanswered.is_empty()
    }

    /// A name's meaning if all changes succeed.
    pub(super) fn get(&self, name: &[u8]) -> Option<&Named> {
        match self.unanswered.get(name) {
            Some(unanswered) => unanswered.meaning.as_ref(),
            None => self.confirmed.get(name),
        }
    }

    pub(super) fn get_mut(&mut self, name: &[u8]) -> Option<&mut Named> {
        match self.unanswered.get_mut(name) {
            Some(unanswered) => unanswered.meaning.as_mut(),
            None => self.confirmed.get_mut(name),
        }
    }

    /// The names that the server has confirmed.
    pub(super) fn confirmed(&self) -> impl Iterator<Item = (&[u8], &Named)> {
        self.confirmed.iter().map(|(name, named)| (&**name, named))
    }

    /// Whether a name's meaning depends on a batch before this one, which may yet fail.
    pub(super) fn is_unsettled(&self, name: &[u8], batch: u64) -> bool {
        self.unanswered.get(name).is_some_and(|last| last.batch < batch)
    }

    /// Whether a Parse message of this length must wait for the answers to the changes before it.
    pub(super) fn is_crowded(&self, length: usize) -> bool {
        let unanswered = self.unanswered_bytes + OVERHEAD + length;
        !self.unanswered.is_empty()
            && (unanswered > MAX_UNANSWERED_BYTES || self.confirmed_bytes + unanswered > MAX_BYTES)
    }

    /// The memory of its statements, as if it shared none.
    pub(super) fn bytes(&self) -> usize {
        self.confirmed_bytes + self.unanswered_bytes
    }

    /// Refuses a statement that would exceed the client's memory.
    pub(super) fn check_room(&self, name: &[u8], named: &Named) -> Result<(), SqlError> {
        if self.bytes() + cost(name, Some(named)) > MAX_BYTES {
            return Err(SqlError::new("54000", "too many prepared statements")
                .detail("The router keeps at most 64 MB of statements for one client.")
                .hint("Close statements that are no longer used."));
        }
        Ok(())
    }

    /// Records a Parse or Close that is sent in this batch. Changes must be ended in the order in which they began.
    pub(super) fn begin(&mut self, name: &[u8], meaning: Option<Named>, batch: u64) -> Change {
        self.unanswered_bytes += cost(name, meaning.as_ref());
        let last = self.unanswered.entry(name.into()).or_default();
        (last.count, last.meaning, last.batch) = (last.count + 1, meaning.clone(), batch);
        Change {
            name: name.into(),
            meaning,
        }
    }

    /// Ends a change without any effect. Returns whether its name has a confirmed meaning.
    pub(super) fn cancel(&mut self, change: &Change) -> bool {
        self.unanswered_bytes -= cost(&change.name, change.meaning.as_ref());
        match self.unanswered.get_mut(&change.name) {
            Some(last) if last.count > 1 => last.count -= 1,
            _ => _ = self.unanswered.remove(&change.name),
        }
        self.confirmed.contains_key(&change.name)
    }

    /// Ends a change that has succeeded.
    pub(super) fn confirm(&mut self, change: Change) {
        self.cancel(&change);
        self.set(&change.name, change.meaning);
    }

    /// Gives a name its confirmed meaning, or removes it.
    pub(super) fn set(&mut self, name: &[u8], meaning: Option<Named>) {
        self.confirmed_bytes += cost(name, meaning.as_ref());
        let previous = match meaning {
            Some(named) => self.confirmed.insert(name.into(), named),
            None => self.confirmed.remove(name),
        };
        self.confirmed_bytes -= cost(name, previous.as_ref());
    }

    /// Forgets the names after DEALLOCATE ALL or DISCARD ALL, except those that the client has prepared since.
    pub(super) fn clear(&mut self) {
        (self.confirmed, self.confirmed_bytes) = Default::default();
    }
}
