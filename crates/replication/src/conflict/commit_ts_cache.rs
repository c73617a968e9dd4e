//! A compact cache of the origin and an upper bound on the commit time of old transactions: four bits for each, where
//! the server uses ten bytes.
//!
//! The server keeps the commit times of its last few ten thousand transactions in memory and opens a file for any
//! other, which costs as much as applying the update. Nearly always it is enough to know that a row is older than the
//! change and that the change's writer had seen it. An upper bound proves that.

use pg_ha_model::PgTimestamp;

/// The number of transactions that one block summarizes.
const BLOCK_XIDS: u64 = 256;

/// The server's number for a replication origin, and a commit time.
pub type OriginAndTime = (u16, PgTimestamp);

/// The summary of [`BLOCK_XIDS`] transactions with consecutive ids.
#[derive(Debug, Clone)]
struct XidBlock {
    number: u64,
    /// The first three origins in the block, each with its latest commit time.
    origins: [u16; 3],
    latest: [PgTimestamp; 3],
    /// Two bits for each transaction: the index of its origin, from 1; 0 if unknown.
    which: [u8; BLOCK_XIDS as usize / 4],
}

impl XidBlock {
    fn read(number: u64, look_up: impl Fn(u64) -> Option<OriginAndTime>) -> XidBlock {
        let mut block = XidBlock {
            number,
            origins: [0; 3],
            latest: [PgTimestamp::BEGIN; 3],
            which: [0; BLOCK_XIDS as usize / 4],
        };
        let mut origin_count = 0;
        for offset in 0..BLOCK_XIDS {
            let Some((origin, time)) = look_up(number * BLOCK_XIDS + offset) else {
                continue;
            };
            let index = block
                .origins
                .iter()
                .take(origin_count)
                .position(|known| *known == origin)
                .unwrap_or(origin_count);
            if let (Some(known), Some(latest), Some(bits)) = (
                block.origins.get_mut(index),
                block.latest.get_mut(index),
                block.which.get_mut(offset as usize / 4),
            ) {
                (*known, *latest) = (origin, time.max(*latest));
                *bits |= (index as u8 + 1) << (offset % 4 * 2);
                origin_count = origin_count.max(index + 1);
            }
        }
        block
    }

    fn bound(&self, offset: u64) -> Option<OriginAndTime> {
        let bits = self.which.get(offset as usize / 4)? >> (offset % 4 * 2) & 3;
        let index = usize::from(bits).checked_sub(1)?;
        Some((*self.origins.get(index)?, *self.latest.get(index)?))
    }
}

/// A direct-mapped cache of blocks. Of two blocks that map to one entry, the newer stays.
#[derive(Debug)]
pub struct CommitTsCache {
    blocks: Vec<Option<Box<XidBlock>>>,
}

impl CommitTsCache {
    /// Creates a cache of at most about `bytes` bytes, allocated on demand.
    pub fn new(bytes: usize) -> CommitTsCache {
        let count = bytes / (size_of::<XidBlock>() + 2 * size_of::<usize>());
        CommitTsCache {
            blocks: vec![None; count],
        }
    }

    /// The origin of a committed transaction, given its full id, and an upper bound on its commit time. None: the
    /// caller must look it up. `look_up` returns the exact origin and time of a committed transaction.
    pub fn bound(
        &mut self,
        transaction: u64,
        look_up: impl Fn(u64) -> Option<OriginAndTime>,
    ) -> Option<OriginAndTime> {
        let number = transaction / BLOCK_XIDS;
        let index = number.checked_rem(self.blocks.len() as u64)?;
        let block = self.blocks.get_mut(index as usize)?;
        // Never evict a newer block: two blocks that are used alternately would be read again and again.
        if block.as_ref().is_none_or(|block| block.number < number) {
            *block = Some(Box::new(XidBlock::read(number, look_up)));
        }
        block
            .as_ref()
            .filter(|block| block.number == number)?
            .bound(transaction % BLOCK_XIDS)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn a_bound_is_of_the_true_origin_and_not_too_early(
            store in vec(proptest::option::of((0..5u16, 0..1000i64)), 1000),
            questions in vec(0..1000u64, 200),
            bytes in 0..600usize,
        ) {
            let truth = |xid: u64| store.get(xid as usize)?.map(|(origin, time)| (origin, PgTimestamp(time)));
            let mut cache = CommitTsCache::new(bytes);
            for xid in questions {
                if let Some((origin, bound)) = cache.bound(xid, truth) {
                    prop_assert!(truth(xid).is_some_and(|truth| truth.0 == origin && truth.1 <= bound));
                }
            }
        }
    }

    #[test]
    fn each_transaction_is_looked_up_once_and_the_newer_ones_stay() {
        let lookups = Cell::new(0);
        let look_up = |xid: u64| {
            lookups.set(lookups.get() + 1);
            Some(((xid % 2) as u16, PgTimestamp(xid.cast_signed())))
        };
        let mut cache = CommitTsCache::new(150);
        assert_eq!(cache.bound(4, look_up), Some((0, PgTimestamp(254))));
        for _ in 0..2 {
            assert_eq!(cache.bound(301, look_up), Some((1, PgTimestamp(511))));
            assert_eq!(cache.bound(4, look_up), None);
        }
        assert_eq!(lookups.get(), 2 * BLOCK_XIDS);
    }
}
