//! Tombstone batches: a transaction buffers the keys that it deletes, and stores many of them in one row.
//!
//! A batch holds digests that share their first byte, the *bucket*. A lookup therefore reads only one in 256 batches.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The length of a key digest.
pub const DIGEST_BYTES: usize = 16;

/// The digest of a row's key.
pub type Digest = [u8; DIGEST_BYTES];

/// Spreads numbers evenly. Stored entries depend on it.
pub(super) fn mix(number: u64) -> u64 {
    let half = (number ^ number >> 32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let whole = (half ^ half >> 29).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    whole ^ whole >> 32
}

/// A *packed key* stands in a batch for the digest of an integer, which costs as much as deleting its row. It has a
/// bucket, seven zero bytes and the number, big-endian.
pub fn pack(key: i64) -> Digest {
    let mut packed = u128::from(key.cast_unsigned()).to_be_bytes();
    packed[0] = mix(key.cast_unsigned()) as u8;
    packed
}

/// The number of a packed key; None for a digest.
pub fn unpack(digest: &Digest) -> Option<i64> {
    (digest[1..8] == [0; 7]).then(|| u128::from_be_bytes(*digest) as i64)
}

/// The most digests in a batch. It then fills a page of 8 kB.
pub const MAX_BATCH: usize = 500;

/// Fewer digests of one table are stored singly: each bucket would get hardly more than one.
pub const MIN_BATCHED: usize = 768;

/// A subtransaction writes its digests when it has this many. Nearly every bucket then fits into one batch.
const FLUSH_AT: usize = 256 * 440;

/// The indexed key of a batch: eight zero bytes, the bucket, and the writer's 64-bit transaction id, big-endian. It is
/// longer than a digest, and short enough never to be moved to the TOAST table.
pub type Locator = [u8; 17];

/// The locator of a batch that transaction `writer` stores.
pub fn locator(bucket: u8, writer: u64) -> Locator {
    let mut key = [0; 17];
    key[8] = bucket;
    key[9..].copy_from_slice(&writer.to_be_bytes());
    key
}

/// The locators of the batches that can hold a digest, of transactions from `oldest_writer` on.
pub fn locators(digest: &Digest, oldest_writer: u64) -> RangeInclusive<Locator> {
    locator(digest[0], oldest_writer)..=locator(digest[0], u64::MAX)
}

/// Whether a stored batch holds a digest.
pub fn holds(batch: &[u8], digest: &Digest) -> bool {
    batch.as_chunks().0.contains(digest)
}

/// Splits digests into batches, and calls `store` with the bucket and the bytes of each.
pub fn split(digests: &[Digest], mut store: impl FnMut(u8, &[u8])) {
    let expected = digests.len() / 200;
    let mut buckets: Vec<Vec<Digest>> = (0..256).map(|_| Vec::with_capacity(expected)).collect();
    for digest in digests {
        buckets[usize::from(digest[0])].push(*digest);
    }
    for (bucket, digests) in (0..=u8::MAX).zip(&buckets) {
        for batch in digests.chunks(MAX_BATCH) {
            store(bucket, batch.as_flattened());
        }
    }
}

/// The deletes of the open transaction that are not stored yet, each a table's oid and a digest.
#[derive(Debug, Default)]
pub struct DeleteBuffer {
    deletes: Vec<(u32, Digest)>,
    /// The open subtransactions that own deletes, outermost first, each with the position of its first.
    owners: Vec<(u32, usize)>,
    /// The first position of each of the first `indexed` deletes. Built only if the transaction looks keys up.
    index: BTreeMap<(u32, Digest), usize>,
    indexed: usize,
}

impl DeleteBuffer {
    /// Whether nothing is buffered.
    pub fn is_empty(&self) -> bool {
        self.deletes.is_empty()
    }

    /// Adds a delete of the current subtransaction. Returns false if the previous one had another table or owner.
    pub fn push(&mut self, subtransaction: u32, table: u32, digest: Digest) -> bool {
        let same_owner = self.owners.last().is_some_and(|last| last.0 == subtransaction);
        if !same_owner {
            self.owners.push((subtransaction, self.deletes.len()));
        }
        let same_table = self.deletes.last().is_some_and(|last| last.0 == table);
        self.deletes.push((table, digest));
        same_owner && same_table
    }

    /// Whether the subtransaction that pushed last must store its deletes. It cannot store those of its parents, which
    /// would be lost if it rolled back.
    pub fn is_full(&self) -> bool {
        let start = self.owners.last().map_or(0, |last| last.1);
        self.deletes.len() - start >= FLUSH_AT || self.deletes.len() >= 2 * FLUSH_AT
    }

    /// Removes the deletes of the innermost owner and returns them by table.
    pub fn take(&mut self) -> BTreeMap<u32, Vec<Digest>> {
        let mut tables: BTreeMap<u32, Vec<Digest>> = BTreeMap::new();
        if let Some((_, start)) = self.owners.pop() {
            for run in self.deletes[start..].chunk_by(|one, next| one.0 == next.0) {
                let digests = run.iter().map(|delete| delete.1);
                tables.entry(run[0].0).or_default().extend(digests);
            }
            self.truncate(start);
        }
        tables
    }

    /// A subtransaction has committed: its deletes pass to its parent.
    pub fn release(&mut self, subtransaction: u32, parent: u32) {
        if let Some((_, start)) = self.owners.pop_if(|last| last.0 == subtransaction)
            && self.owners.last().is_none_or(|last| last.0 != parent)
        {
            self.owners.push((parent, start));
        }
    }

    /// A subtransaction has rolled back: its deletes are discarded.
    pub fn roll_back(&mut self, subtransaction: u32) {
        if let Some((_, start)) = self.owners.pop_if(|last| last.0 == subtransaction) {
            self.truncate(start);
        }
    }

    /// Whether a delete of this key is buffered.
    pub fn contains(&mut self, table: u32, digest: Digest) -> bool {
        for (position, delete) in self.deletes.iter().enumerate().skip(self.indexed) {
            self.index.entry(*delete).or_insert(position);
        }
        self.indexed = self.deletes.len();
        self.index.contains_key(&(table, digest))
    }

    fn truncate(&mut self, length: usize) {
        for delete in self.deletes.get(length..self.indexed).unwrap_or_default() {
            if self.index.get(delete).is_some_and(|first| *first >= length) {
                self.index.remove(delete);
            }
        }
        self.indexed = self.indexed.min(length);
        self.deletes.truncate(length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(number: usize) -> Digest {
        (number as u128).to_le_bytes()
    }

    #[test]
    fn each_digest_is_in_one_batch_that_its_lookup_reads() {
        // One bucket overflows.
        let digests: Vec<Digest> = (0..1000).chain((4..1200).map(|n| n * 256)).map(digest).collect();
        let mut batches = Vec::new();
        split(&digests, |bucket, bytes| {
            assert!(bytes.len() <= MAX_BATCH * DIGEST_BYTES);
            batches.push((locator(bucket, 256), bytes.to_vec()));
        });
        let found = |digest: &Digest, oldest| {
            let read = batches
                .iter()
                .filter(|batch| locators(digest, oldest).contains(&batch.0));
            read.filter(|batch| holds(&batch.1, digest)).count()
        };
        for digest in &digests {
            assert_eq!([255, 256, 257].map(|oldest| found(digest, oldest)), [1, 1, 0]);
        }
        assert_eq!(found(&digest(1001), 0), 0);
    }

    #[test]
    fn packed_keys_keep_their_numbers_and_fill_the_buckets_evenly() {
        for key in [i64::MIN, -1, 0, 1, i64::MAX] {
            assert_eq!(unpack(&pack(key)), Some(key));
        }
        assert_eq!(unpack(&digest(256)), None);
        for step in [1, 16, 1 << 22, 1 << 40] {
            let mut buckets = [0; 256];
            (0..25_600).for_each(|number| buckets[usize::from(pack(number * step)[0])] += 1);
            assert!(buckets.iter().all(|keys| (50..150).contains(keys)), "step {step}");
        }
    }

    #[test]
    fn the_mix_is_that_of_stored_entries() {
        assert_eq!(mix(1), 0xCA00_9717_F87D_8879);
    }

    #[test]
    fn the_buffer_follows_savepoints() {
        let mut state = 1_u64;
        let mut random = |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            ((state >> 33) % below) as usize
        };
        let mut buffer = DeleteBuffer::default();
        // The model: each open subtransaction with its deletes.
        let mut open: Vec<(u32, Vec<(u32, Digest)>)> = vec![(1, Vec::new())];
        for next in 2..20_000 {
            let key = (random(2) as u32, digest(random(30)));
            let (current, mut own) = open.pop().unwrap();
            match (random(8), open.last_mut()) {
                (0, Some(parent)) => {
                    buffer.release(current, parent.0);
                    parent.1.append(&mut own);
                }
                (1 | 2, Some(_)) => buffer.roll_back(current),
                (3 | 4, _) => open.extend([(current, own), (next, Vec::new())]),
                (action, _) => {
                    buffer.push(current, key.0, key.1);
                    own.push(key);
                    if action == 5 {
                        let taken = buffer.take().into_iter();
                        let taken: Vec<_> = taken
                            .flat_map(|(table, all)| all.into_iter().map(move |one| (table, one)))
                            .collect();
                        own.sort_by_key(|delete| delete.0);
                        assert_eq!(taken, std::mem::take(&mut own));
                    }
                    open.push((current, own));
                }
            }
            if random(3) == 0 {
                let key = (random(2) as u32, digest(random(30)));
                let expected = open.iter().any(|(_, deletes)| deletes.contains(&key));
                assert_eq!(buffer.contains(key.0, key.1), expected);
            }
        }
    }

    #[test]
    fn nested_subtransactions_do_not_raise_the_bound() {
        let mut buffer = DeleteBuffer::default();
        for number in 0..4 * FLUSH_AT {
            buffer.push((number / (FLUSH_AT - 1)) as u32, 1, digest(number));
            if buffer.is_full() {
                buffer.take();
            }
            assert!(buffer.deletes.len() < 2 * FLUSH_AT);
        }
    }
}
