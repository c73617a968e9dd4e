//! Crowding: a free backend takes a connection that another router may need, so it is kept only while there are enough.

use std::time::Duration;

use super::{Hold, Pooled, Pools, SubpoolKey, UNUSED_FOR, Usage};
use crate::time::micros;

/// How long a backend of a crowded server may be free.
const CROWDED_IDLE: Duration = Duration::from_millis(500);
/// No drain waits for a backend on loan.
const ON_LOAN: Hold = Hold {
    is_retained: true,
    is_pinned: false,
};

/// Where a backend on loan belongs, and since when it has been free.
#[derive(Debug, Clone, Copy)]
pub struct Loan(SubpoolKey, u64);

impl<B: Pooled, W: PartialEq> Pools<B, W> {
    /// Until this time a server counts as crowded. [`Pools::maintain`] applies that.
    pub fn note_crowded(&mut self, node: u32, until: u64) {
        let known = self.crowded.entry(node).or_default();
        *known = until.max(*known);
    }

    /// How long a subpool's backends may be free.
    pub(super) fn idle_timeout(&self, key: SubpoolKey) -> u64 {
        let configured = match self.limits.idle_timeout {
            0 => u64::MAX,
            timeout => timeout,
        };
        if self.crowded.contains_key(&key.node) {
            configured.min(micros(CROWDED_IDLE))
        } else if self.may_fill_connection_limit(key) {
            configured.min(micros(UNUSED_FOR))
        } else {
            configured
        }
    }

    /// Whether the other routers' pools could leave no room in a `CONNECTION LIMIT`, of which no server would tell this one.
    fn may_fill_connection_limit(&self, key: SubpoolKey) -> bool {
        let Some((pool, subpool)) = self.pools.get(&key.pool).zip(self.subpools.get(&key)) else {
            return false;
        };
        let of_others = subpool
            .max_size(self.limits)
            .saturating_mul(self.limits.routers.saturating_sub(1));
        let limits = [pool.connection_limits.role, pool.connection_limits.database];
        limits
            .into_iter()
            .flatten()
            .any(|limit| limit as usize <= of_others)
    }

    /// Lends a backend that would be closed if its server were crowded, so that the caller can ask it whether that is so.
    pub fn lend(&mut self, node: u32, now: u64) -> Option<(B, Loan)> {
        let longest_free = self
            .on_server(node)
            .filter_map(|(key, subpool)| Some((subpool.idle.first()?.1, *key)));
        let (since, key) = longest_free
            .min()
            .filter(|(since, _)| now >= since + micros(CROWDED_IDLE))?;
        let subpool = self.subpool(key);
        subpool.held += 1;
        subpool.count(Hold::default(), ON_LOAN);
        Some((subpool.idle.remove(0).0, Loan(key, since)))
    }

    /// Ends a loan, which does not count as a use. None means that the backend is closed.
    pub fn end_loan(&mut self, Loan(key, since): Loan, backend: Option<B>, now: u64) {
        let before = self.subpool(key).idle.len();
        self.release(key, ON_LOAN, backend, Usage::default(), now);
        let idle = &mut self.subpool(key).idle;
        if idle.len() > before {
            idle.rotate_right(1);
            idle[0].1 = since;
        }
    }
}
