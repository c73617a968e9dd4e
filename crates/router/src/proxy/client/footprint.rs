//! A client's memory, as it counts against the limit for all clients.

use pg_ha_routing::memory::{self, Charge};
use pg_ha_routing::wire::SqlError;

use crate::system;

/// Memory is counted in these steps, so that an ordinary request touches no shared counter.
const STEP: usize = 16 << 10;

#[derive(Default)]
pub(super) struct Footprint {
    /// The bytes as last counted.
    counted: usize,
    /// The buffers among them.
    buffers: Charge,
    /// Set if the client has grown beyond the limit.
    overflow: Option<Box<SqlError>>,
}

impl Footprint {
    #[inline]
    pub(super) fn count(&mut self, buffers: usize, statements: usize) {
        let total = (buffers + statements) / STEP * STEP;
        if total != self.counted {
            self.buffers.set(buffers);
            let has_grown = total > std::mem::replace(&mut self.counted, total);
            memory::set_size(system::memory_size());
            self.overflow = memory::check(total, 0).err().filter(|_| has_grown).map(Box::new);
        }
    }

    /// The error that ends the client, if it has one and `may_end`.
    #[inline]
    pub(super) fn take_overflow(&mut self, may_end: impl FnOnce() -> bool) -> Option<Box<SqlError>> {
        self.overflow.take_if(|_| may_end())
    }
}
