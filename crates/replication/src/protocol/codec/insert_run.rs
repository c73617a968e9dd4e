//! Runs of inserts: consecutive `Insert` messages of one relation in one frame.

use super::message::{Insert, Message};
use super::tuple::Tuple;

/// The rows of a run, which borrow from their frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InsertRun<'a> {
    /// The relation's id.
    pub relation: u32,
    /// From [`Self::MIN_ROWS`] to [`Self::MAX_ROWS`] rows.
    pub rows: Vec<Tuple<'a>>,
}

impl<'a> InsertRun<'a> {
    /// Fewer rows are applied faster one by one.
    pub const MIN_ROWS: usize = 4;
    /// As in a batch of COPY.
    pub const MAX_ROWS: usize = 1000;
    /// A run takes no further row once it has this many bytes, whatever the size of its frame.
    pub const MAX_BYTES: usize = 64 << 10;

    /// The messages that it stands for.
    pub fn messages(&self) -> impl Iterator<Item = Message<'a>> {
        let relation = self.relation;
        self.rows
            .iter()
            .map(move |&new| Message::Insert(Insert { relation, new }))
    }

    /// Offers the remaining rows to `insert`, which returns how many of the first it has taken, until it takes none or
    /// too few are left. Returns how many were taken in all.
    ///
    /// # Errors
    /// The error of `insert`.
    pub fn in_batches<E>(
        &self,
        mut insert: impl FnMut(&[Tuple<'a>]) -> Result<usize, E>,
    ) -> Result<usize, E> {
        let mut taken = 0;
        while let Some(rows) = self.rows.get(taken..).filter(|rows| rows.len() >= Self::MIN_ROWS) {
            match insert(rows)? {
                0 => break,
                count => taken += count,
            }
        }
        Ok(taken)
    }
}
