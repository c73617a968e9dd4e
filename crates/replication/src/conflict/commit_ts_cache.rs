//! Who wrote old rows, and when at the latest: in four bits for a transaction, where the server takes ten bytes.
//!
//! The server keeps the commit times of its last few ten thousand transactions in memory and opens a file for any other, which
//! costs as much as the update that wants to know. But nearly always it is enough to know that a row is older than the change
//! and was seen by its writer, and a bound tells that.

use pg_ha_model::PgTimestamp;

/// Transactions that are summed up together.
const RUN: u64 = 256;

/// The server's number for a replication origin, and a commit time.
pub type Writer = (u16, PgTimestamp);

/// What is known of [`RUN`] transactions with consecutive numbers.
#[derive(Debug, Clone)]
struct Run {
    number: u64,
    /// The first origins that were met, each with its latest time.
    origins: [u16; 3],
    latest: [PgTimestamp; 3],
    /// For each transaction two bits: which of these it is of, from 1; 0: not known.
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

/// The runs that were asked about; where there is no room for all, the newer ones.
#[derive(Debug)]
pub struct Writers {
    runs: Vec<Option<Box<Run>>>,
}

impl Writers {
    /// Takes about so many bytes at most, and those only as they are needed.
    pub fn new(bytes: usize) -> Writers {
        let count = bytes / (size_of::<Run>() + 2 * size_of::<usize>());
        Writers {
            runs: vec![None; count],
        }
    }

    /// The origin of a committed transaction, by its number with the epoch, and a time that its own is not later than. None:
    /// it has to be looked up. `look_up` tells both exactly, of transactions that have committed.
    pub fn bound(&mut self, transaction: u64, look_up: impl Fn(u64) -> Option<Writer>) -> Option<Writer> {
        let number = transaction / RUN;
        let place = number.checked_rem(self.runs.len() as u64)?;
        let run = self.runs.get_mut(place as usize)?;
        // Two that took turns would be read again and again.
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
