//! The tombstone hash: finds the transactions that have recently deleted a key.
//!
//! A tombstone that is in the hash can be indexed by its transaction, so that the index grows at one end. The hash only
//! names candidates, and the stored entry decides.
//!
//! The hash is rebuilt from those entries after a restart. Each set keeps its newest ones, and so all that it had not
//! evicted. Its size and its function are therefore part of the stored format.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

use super::tombstone_batch::{Digest, mix};

const SETS: usize = 8192;
const WAYS: usize = 16;

/// A slot holds a 64-bit transaction id above so many bits of the key's hash. 0 is a free slot.
const TAG_BITS: u32 = 16;
const TAG: u64 = (1 << TAG_BITS) - 1;

/// A set-associative hash without locks. All zero bytes is an empty one.
#[derive(Debug)]
#[repr(C)]
pub struct TombstoneHash<const N: usize = SETS>([[AtomicU64; WAYS]; N]);

impl<const N: usize> TombstoneHash<N> {
    fn set_and_tag(&self, table: u32, digest: &Digest) -> (&[AtomicU64; WAYS], u64) {
        let hash = mix(u128::from_be_bytes(*digest) as u64 ^ mix(table.into()));
        (&self.0[(hash >> TAG_BITS) as usize % N], hash & TAG)
    }

    /// Enters a delete by transaction `writer`, and may evict one of a transaction before `oldest_needed`. False if
    /// there is no room. A key gets one slot, so that deleting it again and again does not slow its lookups down.
    pub fn insert(&self, table: u32, digest: &Digest, writer: u64, oldest_needed: u64) -> bool {
        let (set, tag) = self.set_and_tag(table, digest);
        let (mut slot, mut value) = (&set[0], u64::MAX);
        for candidate in set {
            let held = candidate.load(Acquire);
            let is_same_key = held != 0 && held & TAG == tag;
            if held < value || is_same_key {
                (slot, value) = (candidate, held);
            }
            if is_same_key {
                break;
            }
        }
        let entry = writer << TAG_BITS | tag;
        writer.leading_zeros() >= TAG_BITS
            && (value == 0 || value >> TAG_BITS < oldest_needed)
            && slot.compare_exchange(value, entry, AcqRel, Acquire).is_ok()
    }

    /// Enters a stored delete during a rebuild, in any order. No other process may use the hash.
    pub fn restore(&self, table: u32, digest: &Digest, writer: u64) {
        let (set, tag) = self.set_and_tag(table, digest);
        if let Some(oldest) = set.iter().min_by_key(|slot| slot.load(Acquire)) {
            oldest.fetch_max(writer << TAG_BITS | tag, Release);
        }
    }

    /// The transactions that may have deleted this key.
    pub fn writers(&self, table: u32, digest: &Digest) -> impl Iterator<Item = u64> {
        let (set, tag) = self.set_and_tag(table, digest);
        set.iter()
            .map(|slot| slot.load(Acquire))
            .filter(move |held| *held != 0 && held & TAG == tag)
            .map(|held| held >> TAG_BITS)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tombstone_batch::pack;
    use super::*;

    fn empty() -> TombstoneHash<4> {
        TombstoneHash(Default::default())
    }

    #[test]
    fn no_needed_delete_is_lost_by_evictions_and_rebuilds() {
        let mut draws = (1..).map(mix);
        let mut random = |below: u64| draws.next().unwrap() % below;
        let (mut hash, mut stored) = (empty(), Vec::new());
        // A restart forgets how far the watermark has come.
        let (mut passed, mut published, mut refused) = (0, 0, 0);
        for next in 10..4000 {
            let (table, key) = (random(2) as u32, pack(random(300).cast_signed()));
            let writer = passed.max(next - random(5));
            if hash.insert(table, &key, writer, published) {
                stored.push((table, key, writer))
            } else {
                refused += 1
            }
            if random(40) == 0 {
                passed = passed.max(next - random(10));
                published = passed;
            }
            if random(100) == 0 {
                (hash, published) = (empty(), 0);
                stored.sort_by_key(|entry| mix(entry.2 ^ next));
                for (table, key, writer) in &stored {
                    hash.restore(*table, key, *writer);
                }
            }
            for (table, key, writer) in stored.iter().filter(|entry| entry.2 >= passed) {
                assert!(hash.writers(*table, key).any(|found| found == *writer));
            }
        }
        assert!(refused > 100 && stored.len() > 1000, "{refused} were refused");
    }

    #[test]
    fn a_key_has_one_slot() {
        let (hash, key) = (empty(), pack(1));
        let entered = [(5, 0), (6, 5), (7, 6)].map(|(writer, oldest)| hash.insert(1, &key, writer, oldest));
        assert_eq!(entered, [true, false, true]);
        assert_eq!(hash.writers(1, &key).collect::<Vec<_>>(), [7]);
        assert_eq!(hash.writers(2, &key).count(), 0);
    }
}
