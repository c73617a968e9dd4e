//! Outages: the times in which every attempt to connect to a server has failed.

use super::{Pooled, Pools, SubpoolKey};

impl<B: Pooled, W: PartialEq + Copy> Pools<B, W> {
    /// Notes that an attempt to connect, which `began` then, has failed. Returns the subpool's clients that have waited
    /// for `limit` within this outage. A wait for a busy server before it does not count. Nor does the time before
    /// another attempt's success, as when the logins of all clients overload a new primary.
    pub fn note_unreachable(&mut self, key: SubpoolKey, began: u64, now: u64, limit: u64) -> Vec<W> {
        let opened_at = self.last_opened.get(&key.node).copied().unwrap_or_default();
        let outage = *self.outages.entry(key.node).or_insert(began.max(opened_at));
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

        // A storm of logins: one times out while another succeeds.
        pools.subpool(other).opening = 1;
        pools.opened(other, Backend, 84);
        assert_eq!(pools.note_unreachable(key, 70, 85, 10), [0; 0]);
        assert_eq!(pools.note_unreachable(key, 79, 94, 10), [7, 8]);
    }
}
