//! Spool accounting for streamed transactions that wait for their commit: which are in memory, which are on disk, and
//! which of their subtransactions were rolled back.
//!
//! The caller stores the bytes. It asks [`SpoolIndex::next`] where to put a chunk, performs that action and reports it
//! to the index, until the chunk is stored. Memory and disk are bounded. A transaction that has spilled to disk stays
//! there, so that its chunks keep their order.

use std::collections::{HashMap, HashSet};

use thiserror::Error;

/// The space that transactions in progress may use, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpoolLimits {
    /// In memory.
    pub memory: u64,
    /// On disk.
    pub disk: u64,
}

/// The next action to store a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpoolAction {
    /// Keep it in memory, then call [`SpoolIndex::buffered`].
    Buffer,
    /// Append it to its transaction's file, then call [`SpoolIndex::written`].
    Write,
    /// First move this transaction's buffered chunks to its file, call [`SpoolIndex::spilled`], and ask again.
    Spill(u32),
}

/// A chunk would exceed the disk limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("spool for streamed transactions exceeds {limit} bytes on disk (open transactions: {open})")]
pub struct SpoolFull {
    /// The limit.
    pub limit: u64,
    /// How many transactions are open.
    pub open: usize,
}

/// A message about a transaction that never began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("change stream: received the end of unknown transaction {0}")]
pub struct UnknownTransaction(pub u32);

/// The space used by one session's transactions in progress.
#[derive(Debug, Clone, Default)]
pub struct SpoolIndex {
    open: HashMap<u32, SpoolEntry>,
    memory: u64,
    disk: u64,
}

/// One transaction.
#[derive(Debug, Clone, Default)]
struct SpoolEntry {
    memory: u64,
    disk: u64,
    on_disk: bool,
    aborted: HashSet<u32>,
}

/// The approximate memory for one entry in the set of aborted subtransactions.
const BYTES_PER_ABORTED_SUBXACT: u64 = 8;

impl SpoolIndex {
    /// Creates an empty index.
    pub fn new() -> SpoolIndex {
        SpoolIndex::default()
    }

    /// The next action to store a chunk of this size.
    pub fn next(&self, xid: u32, bytes: u64, limits: SpoolLimits) -> Result<SpoolAction, SpoolFull> {
        let full = |needed: u64| {
            let limit = limits.disk;
            (needed > limit).then_some(SpoolFull {
                limit,
                open: self.open.len(),
            })
        };
        if self.open.get(&xid).is_some_and(|entry| entry.on_disk) {
            return full(self.disk + bytes).map_or(Ok(SpoolAction::Write), Err);
        }
        if self.memory + bytes <= limits.memory {
            return Ok(SpoolAction::Buffer);
        }
        // Spilling the largest transaction frees the most memory with the fewest files. The new chunk counts too.
        let size = |id: u32, entry: &SpoolEntry| entry.memory + if id == xid { bytes } else { 0 };
        let largest = self
            .open
            .iter()
            .filter(|(_, entry)| !entry.on_disk)
            .map(|(id, entry)| (size(*id, entry), entry.memory, *id))
            .max();
        let (victim, spilled) = match largest {
            Some((total, memory, id)) if total >= bytes => (id, memory),
            // A first chunk that does not fit.
            _ => (xid, 0),
        };
        let needed = self.disk + spilled + if victim == xid { bytes } else { 0 };
        full(needed).map_or(Ok(SpoolAction::Spill(victim)), Err)
    }

    /// The chunk is in memory.
    pub fn buffered(&mut self, xid: u32, bytes: u64) {
        self.open.entry(xid).or_default().memory += bytes;
        self.memory += bytes;
    }

    /// The chunk is in its transaction's file.
    pub fn written(&mut self, xid: u32, bytes: u64) {
        self.open.entry(xid).or_default().disk += bytes;
        self.disk += bytes;
    }

    /// The transaction's buffered chunks are now in its file, and later chunks go there too.
    pub fn spilled(&mut self, xid: u32) {
        let entry = self.open.entry(xid).or_default();
        let buffered = entry.memory - entry.aborted.len() as u64 * BYTES_PER_ABORTED_SUBXACT;
        entry.on_disk = true;
        entry.disk += buffered;
        entry.memory -= buffered;
        self.memory -= buffered;
        self.disk += buffered;
    }

    /// A subtransaction was rolled back.
    pub fn aborted(&mut self, xid: u32, subxid: u32) -> Result<(), UnknownTransaction> {
        let entry = self.open.get_mut(&xid).ok_or(UnknownTransaction(xid))?;
        if entry.aborted.insert(subxid) {
            entry.memory += BYTES_PER_ABORTED_SUBXACT;
            self.memory += BYTES_PER_ABORTED_SUBXACT;
        }
        Ok(())
    }

    /// Removes a transaction that has ended. Returns its aborted subtransactions.
    pub fn ended(&mut self, xid: u32) -> Result<HashSet<u32>, UnknownTransaction> {
        let entry = self.open.remove(&xid).ok_or(UnknownTransaction(xid))?;
        self.memory -= entry.memory;
        self.disk -= entry.disk;
        Ok(entry.aborted)
    }

    /// Bytes in memory.
    pub fn memory(&self) -> u64 {
        self.memory
    }

    /// Bytes on disk.
    pub fn disk(&self) -> u64 {
        self.disk
    }

    /// How many transactions there are.
    pub fn open(&self) -> usize {
        self.open.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LIMITS: SpoolLimits = SpoolLimits {
        memory: 100,
        disk: 1000,
    };

    /// Stores a chunk; returns the transactions that were spilled for it, and whether it is on disk.
    fn add_chunk(
        index: &mut SpoolIndex,
        xid: u32,
        bytes: u64,
        limits: SpoolLimits,
    ) -> Result<(Vec<u32>, bool), SpoolFull> {
        let mut spilled = Vec::new();
        loop {
            match index.next(xid, bytes, limits)? {
                SpoolAction::Buffer => {
                    index.buffered(xid, bytes);
                    return Ok((spilled, false));
                }
                SpoolAction::Write => {
                    index.written(xid, bytes);
                    return Ok((spilled, true));
                }
                SpoolAction::Spill(victim) => {
                    index.spilled(victim);
                    spilled.push(victim);
                }
            }
        }
    }

    #[test]
    fn the_largest_goes_to_disk() {
        let mut index = SpoolIndex::new();
        assert_eq!(add_chunk(&mut index, 1, 60, LIMITS), Ok((vec![], false)));
        assert_eq!(add_chunk(&mut index, 2, 30, LIMITS), Ok((vec![], false)));
        assert_eq!(add_chunk(&mut index, 2, 20, LIMITS), Ok((vec![1], false)));
        assert_eq!((index.memory(), index.disk(), index.open()), (50, 60, 2));
        assert_eq!(
            add_chunk(&mut index, 1, 10, LIMITS),
            Ok((vec![], true)),
            "it stays there"
        );
        assert_eq!(
            add_chunk(&mut index, 3, 101, LIMITS),
            Ok((vec![3], true)),
            "its first chunk"
        );
        assert_eq!((index.memory(), index.disk()), (50, 171));
        index.ended(1).unwrap();
        index.ended(3).unwrap();
        assert_eq!((index.memory(), index.disk(), index.open()), (50, 0, 1));
    }

    #[test]
    fn disk_limit_is_enforced() {
        let mut index = SpoolIndex::new();
        let full = SpoolFull { limit: 1000, open: 1 };
        assert!(add_chunk(&mut index, 1, 1000, LIMITS).is_ok());
        assert_eq!(add_chunk(&mut index, 1, 1, LIMITS), Err(full));
        assert_eq!(
            add_chunk(&mut index, 2, 100, LIMITS),
            Ok((vec![], false)),
            "memory has room"
        );
        assert!(add_chunk(&mut index, 2, 1, LIMITS).is_err());
        assert_eq!((index.memory(), index.disk()), (100, 1000), "nothing changed");
    }

    #[test]
    fn aborted_subtransactions_are_returned_at_the_end() {
        let mut index = SpoolIndex::new();
        assert_eq!(index.aborted(1, 2), Err(UnknownTransaction(1)));
        add_chunk(&mut index, 1, 10, LIMITS).unwrap();
        index.aborted(1, 2).unwrap();
        index.aborted(1, 3).unwrap();
        index.aborted(1, 3).unwrap();
        assert_eq!(index.memory(), 10 + 2 * BYTES_PER_ABORTED_SUBXACT);
        index.spilled(1);
        assert_eq!(
            (index.memory(), index.disk()),
            (2 * BYTES_PER_ABORTED_SUBXACT, 10)
        );
        assert_eq!(index.ended(1), Ok(HashSet::from([2, 3])));
        assert_eq!((index.memory(), index.disk()), (0, 0));
        assert_eq!(index.ended(1), Err(UnknownTransaction(1)));
    }

    #[derive(Debug, Clone)]
    enum Event {
        Chunk(u32, u64),
        Aborted(u32, u32),
        Ended(u32),
    }

    fn events() -> impl Strategy<Value = Vec<Event>> {
        let event = prop_oneof![
            6 => (0..5u32, 0..60u64).prop_map(|(xid, bytes)| Event::Chunk(xid, bytes)),
            2 => (0..5u32, 0..9u32).prop_map(|(xid, sub)| Event::Aborted(xid, sub)),
            1 => (0..5u32).prop_map(Event::Ended),
        ];
        prop::collection::vec(event, 0..80)
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn limits_hold_and_nothing_leaks(events in events()) {
            let limits = SpoolLimits { memory: 100, disk: 400 };
            let mut index = SpoolIndex::new();
            let mut chunks: HashMap<u32, u64> = HashMap::new();
            for event in events {
                match event {
                    Event::Chunk(xid, bytes) => {
                        if add_chunk(&mut index, xid, bytes, limits).is_ok() {
                            *chunks.entry(xid).or_default() += bytes;
                        }
                    }
                    Event::Aborted(xid, sub) => {
                        prop_assert_eq!(index.aborted(xid, sub).is_ok(), index.open.contains_key(&xid));
                    }
                    Event::Ended(xid) => {
                        let known = index.ended(xid).is_ok();
                        prop_assert!(known || !chunks.contains_key(&xid));
                        chunks.remove(&xid);
                    }
                }
                let aborted: u64 = index.open.values().map(|entry| entry.aborted.len() as u64 * BYTES_PER_ABORTED_SUBXACT).sum();
                let held = index.memory() - aborted + index.disk();
                prop_assert_eq!(held, chunks.values().sum::<u64>());
                prop_assert!(index.memory() <= limits.memory + aborted);
                prop_assert!(index.disk() <= limits.disk);
            }
            for xid in 0..5 {
                let _ = index.ended(xid);
            }
            prop_assert_eq!((index.memory(), index.disk(), index.open()), (0, 0, 0));
        }
    }
}
