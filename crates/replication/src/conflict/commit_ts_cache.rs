//! A compact cache of the origin and an upper bound on the commit time of old transactions: four bits for each, where
//! the server uses ten bytes.
//!
//! The server keeps the commit times of its last few ten thousand transactions in memory and opens a file for any
//! other, which costs as much as applying the update. Nearly always it is enough to know that a row is older than the
//! change and that the change's writer had seen it. An upper bound proves that.

use pg_ha_model::PgTimestamp;

/// The number of transactions that one block summarizes.
const RUN: u64 = 256;

/// The server's number for a replication origin, and a commit time.
pub type Writer = (u16, PgTimestamp);

/// The summary of [`BLOCK_XIDS`] transactions with consecutive ids.
#[derive(Debug, Clone)]
struct Run {
    number: u64,
    /// The first three origins in the block, each with its latest commit time.
    origins: [u16; 3],
    latest: [PgTimestamp; 3],
    /// Two bits for each transaction: the index of its origin, from 1; 0 if unknown.
    which: [u8; RUN as usize / 4],
}

impl Run {
    fn read(number: u64, look_up: impl Fn(u64) -> Option<Writer>) -> Run {
        let mut run = Run {
            number,
            origins: [0; 3],
            latest: [PgTimestamp::BEGIN; 3],
            which: [0; RUN as usize / 4],
        };
        let mut met = 0;
        for offset in 0..RUN {
            let Some((origin, time)) = look_up(number * RUN + offset) else {
                continue;
            };
            let place = run
                .origins
                .iter()
                .take(met)
                .position(|known| *known == origin)
                .unwrap_or(met);
            if let (Some(known), Some(latest), Some(bits)) = (
                run.origins.get_mut(place),
                run.latest.get_mut(place),
                run.which.get_mut(offset as usize / 4),
            ) {
                (*known, *latest) = (origin, time.max(*latest));
                *bits |= (place as u8 + 1) << (offset % 4 * 2);
                met = met.max(place + 1);
            }
        }
        run
    }

    fn bound(&self, offset: u64) -> Option<Writer> {
        let bits = self.which.get(offset as usize / 4)? >> (offset % 4 * 2) & 3;
        let place = usize::from(bits).checked_sub(1)?;
        Some((*self.origins.get(place)?, *self.latest.get(place)?))
    }
}

/// A direct-mapped cache of blocks. Of two blocks that map to one entry, the newer stays.
#[derive(Debug)]
pub struct Writers {
    runs: Vec<Option<Box<Run>>>,
}

impl Writers {
    /// Creates a cache of at most about `bytes` bytes, allocated on demand.
    pub fn new(bytes: usize) -> Writers {
        let count = bytes / (size_of::<Run>() + 2 * size_of::<usize>());
        Writers {
            runs: vec![None; count],
        }
    }

    /// The origin of a committed transaction, given its full id, and an upper bound on its commit time. None: the
    /// caller must look it up. `look_up` returns the exact origin and time of a committed transaction.
    pub fn bound(&mut self, transaction: u64, look_up: impl Fn(u64) -> Option<Writer>) -> Option<Writer> {
        let number = transaction / RUN;
        let place = number.checked_rem(self.runs.len() as u64)?;
        let run = self.runs.get_mut(place as usize)?;
        // Never evict a newer block: two blocks that are used alternately would be read again and again.
        if run.as_ref().is_none_or(|run| run.number < number) {
            *run = Some(Box::new(Run::read(number, look_up)));
        }
        run.as_ref()
            .filter(|run| run.number == number)?
            .bound(transaction % RUN)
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
            let mut writers = Writers::new(bytes);
            for xid in questions {
                if let Some((origin, bound)) = writers.bound(xid, truth) {
                    prop_assert!(truth(xid).is_some_and(|truth| truth.0 == origin && truth.1 <= bound));
                }
            }
        }
    }

    #[test]
    fn each_transaction_is_looked_up_once_and_the_newer_ones_stay() {
        let looks = Cell::new(0);
        let look_up = |xid: u64| {
            looks.set(looks.get() + 1);
            Some(((xid % 2) as u16, PgTimestamp(xid.cast_signed())))
        };
        let mut writers = Writers::new(150);
        assert_eq!(writers.bound(4, look_up), Some((0, PgTimestamp(254))));
        for _ in 0..2 {
            assert_eq!(writers.bound(301, look_up), Some((1, PgTimestamp(511))));
            assert_eq!(writers.bound(4, look_up), None);
        }
        assert_eq!(looks.get(), 2 * RUN);
    }
}
