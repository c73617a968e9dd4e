//! Outages: the times in which every attempt to connect to a server has failed.

use super::{Pooled, Pools, SubpoolKey};

impl<B: Pooled, W: PartialEq + Copy> Pools<B, W> {
    /// Notes that an attempt to connect, which `began` then, has failed. Returns the subpool's clients that have waited
    /// for `limit` within this outage. A wait for a busy server before it does not count.
    pub fn note_unreachable(&mut self, key: SubpoolKey, began: u64, now: u64, limit: u64) -> Vec<W> {
        let outage = *self.outages.entry(key.node).or_insert(began);
        let waiting = self.subpools.get(&key).into_iter().flat_map(|it| &it.waiting);
        waiting
            .filter(|(_, since)| now >= outage.max(*since) + limit)
            .map(|(client, _)| *client)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::Access;
    use super::*;

    struct Backend;

    impl Pooled for Backend {
        fn opened_at(&self) -> u64 {
            0
        }
        fn pool_limit(&self) -> usize {
            0
        }
    }

    #[test]
    fn only_an_unbroken_outage_counts() {
        let mut pools = Pools::<Backend, u32>::default();
        let key = SubpoolKey {
            pool: 1,
            node: 1,
            access: Access::Primary,
        };
        pools.subpool(key).waiting.extend([(7, 0), (8, 55)]);
        assert_eq!(pools.note_unreachable(key, 50, 51, 10), [0; 0]);
        assert_eq!(pools.note_unreachable(key, 59, 60, 10), [7]);

        let other = SubpoolKey { pool: 2, ..key };
        pools.subpool(other).opening = 1;
        pools.opened(other, Backend, 61);
        assert_eq!(pools.note_unreachable(key, 69, 70, 10), [0; 0]);
    }
}
