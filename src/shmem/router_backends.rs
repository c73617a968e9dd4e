//! The nonces of the routers' backends, by which a backend of the same role finds one whose router has given it up.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{AcqRel, Acquire};

use crate::pg::random;

/// A backend with a higher number has no entry. It can be waited for, but not ended.
const MAX_BACKENDS: usize = 4096;

#[repr(C)]
pub(crate) struct RouterBackends {
    instance: AtomicU64,
    /// By the number of a backend's PGPROC. An entry outlasts its backend.
    pub(crate) nonces: [AtomicU64; MAX_BACKENDS],
}

impl RouterBackends {
    /// A random number that lasts as long as this shared memory, and so longer than any backend that has seen it.
    pub(crate) fn instance(&self) -> u64 {
        let drawn = random::number();
        let first = self.instance.compare_exchange(0, drawn, AcqRel, Acquire);
        first.err().unwrap_or(drawn)
    }
}
