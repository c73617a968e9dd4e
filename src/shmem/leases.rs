//! Read leases: those that this group's commits honour, and how long its own reads miss nothing.

use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use pg_ha_replication::consistency::lease::{self, Honoured, Ticket};

use super::fence;
use super::layout::Database;
use crate::guc::MAX_SUBSCRIPTIONS;
use crate::pg::shmem::Guarded;
use crate::pg::{self, boottime};

/// Times are CLOCK_BOOTTIME in milliseconds.
#[repr(C)]
pub(crate) struct Leases {
    /// When this server began to replicate as a primary, and what tells it from its predecessors.
    primary_since: AtomicU64,
    incarnation: AtomicU64,
    /// Until then any group may have a lease that is not listed. The token worker adds them all.
    pub(crate) unlisted_until: AtomicU64,
    pub(crate) honoured: Guarded<Honoured<{ MAX_SUBSCRIPTIONS + 1 }>>,
    /// For all write sets together.
    pub(crate) own: OwnLease,
}

/// The time in which this group's reads miss no commit that was acknowledged under `live`. Written by the token worker.
#[repr(C)]
pub(crate) struct OwnLease {
    /// A TimestampTz, to be compared with the start of a statement.
    since: AtomicI64,
    until: AtomicU64,
}

impl OwnLease {
    pub(crate) fn set(&self, until: u64) {
        if self.until.load(Acquire) <= boottime::now_ms() {
            self.since.store(pg::now(), Release);
        }
        self.until.store(until, Release);
    }

    pub(crate) fn shorten(&self, until: u64) {
        self.until.fetch_min(until, Release);
    }

    /// The milliseconds that are left. It counts only while the fence is open. Raises nothing.
    pub(crate) fn left(&self) -> Option<u64> {
        super::area().filter(|area| fence::closed(&area.fence).is_none())?;
        self.until.load(Acquire).checked_sub(boottime::now_ms())
    }

    /// Whether it has lasted from this TimestampTz until now. Raises nothing.
    pub(crate) fn has_held_since(&self, time: i64) -> bool {
        self.left().is_some() && self.since.load(Acquire) <= time
    }
}

impl Leases {
    /// Records when this server became primary. Only the first call counts.
    pub(crate) fn begin_as_primary(&self) {
        if self.primary_since.load(Acquire) == 0 {
            self.incarnation.store(pg::now().cast_unsigned(), Release);
            self.primary_since.store(boottime::now_ms(), Release);
        }
    }

    /// See [`lease::has_succeeded`].
    pub(crate) fn has_succeeded(&self) -> bool {
        let since = self.primary_since.load(Acquire);
        since != 0 && lease::has_succeeded(since, boottime::now_ms())
    }

    /// For how long this server has replicated as a primary.
    pub(crate) fn time_as_primary(&self) -> Duration {
        match self.primary_since.load(Acquire) {
            0 => Duration::ZERO,
            since => Duration::from_millis(boottime::now_ms().saturating_sub(since)),
        }
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation.load(Acquire)
    }

    pub(crate) fn ticket(&self, asked_at: u64) -> Ticket {
        Ticket {
            incarnation: self.incarnation(),
            asked_at,
        }
    }

    /// Makes commits wait for all groups, for as long as a lease can last.
    pub(crate) fn assume_all(&self) {
        self.unlisted_until
            .store(boottime::now_ms() + lease::HONOURED_FOR.0, Release);
    }
}

pub(crate) fn get() -> Option<&'static Leases> {
    super::tokens::get().map(|tokens| &tokens.leases)
}

/// For how many milliseconds this primary has the leases of all its databases.
pub(crate) fn left_in_all() -> Option<u64> {
    let left = |database: &Database| match database.tokens.none_at.load(Acquire) {
        0 => database.tokens.leases.own.left(),
        _ => Some(u64::MAX),
    };
    super::databases::all().try_fold(lease::LEASE_DURATION.0, |least, database| {
        Some(least.min(left(database)?))
    })
}
