//! The groups that a commit under `ha.commit_groups = 'live'` waits for.

use std::cell::OnceCell;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Acquire;
use std::time::Duration;

use pg_ha_replication::consistency::lease::HONOURED_FOR;
use pg_ha_replication::consistency::token::GroupId;

use super::writer::Work;
use crate::pg::boottime;
use crate::shmem::layout::Subscription;
use crate::shmem::{leases, peer_group};

/// A group that applies a transaction more slowly than this, in bytes of WAL per millisecond, counts as stuck.
const SLOWEST_APPLY: u64 = 100;

pub(super) struct Readers {
    /// Each with the end of its lease.
    leased: Vec<(GroupId, u64)>,
    /// DDL needs no token, and other groups may go on granting leases. So it waits for these for as long as they ask for one.
    keeping_up: Vec<&'static Subscription>,
    /// A large transaction costs healthy groups their leases, since the renewals queue behind it. So it waits until these have
    /// applied it and keep up again, but each only until this time.
    delayed: Vec<(&'static Subscription, u64)>,
    /// A group that this one does not hear may have a lease from a third. That grants none beyond DDL which the reader lacks,
    /// so DDL also waits until this time, which is set when the others have it.
    unheard_until: Option<OnceCell<u64>>,
}

impl Readers {
    /// Call it after the commit record is written.
    pub(super) fn now(is_ddl: bool, work: Option<Work>) -> Readers {
        let now = boottime::now_ms();
        let running = leases::get().map(|leases| leases.honoured.read(|honoured| honoured.running(now)));
        let leased = running
            .into_iter()
            .flatten()
            .map(|lease| (lease.reader, now + lease.left_ms));
        let keeps_up = |stream: &&Subscription| is_ddl && stream.peer.keeps_up_until.load(Acquire) > now;
        let delayed = |stream: &'static Subscription| {
            let work = work.filter(|work| stream.peer.keeps_up_until.load(Acquire) > work.since)?;
            let apply_time = work.wal_bytes / SLOWEST_APPLY;
            (apply_time > HONOURED_FOR.0).then_some((stream, now + apply_time))
        };
        Readers {
            leased: leased.collect(),
            keeping_up: peer_group::streams().filter(keeps_up).collect(),
            delayed: peer_group::streams().filter_map(delayed).collect(),
            unheard_until: (is_ddl && peer_group::streams().count() > 1).then(OnceCell::new),
        }
    }

    /// How long the commit whose record ends within this range must still wait, unless it is confirmed. None if it need not.
    pub(super) fn left(&self, end: &RangeInclusive<u64>) -> Option<Duration> {
        // This group's previous primary may still have a lease.
        if leases::get().is_some_and(|leases| !leases.has_succeeded()) {
            return Some(Duration::MAX);
        }
        // In this order: the applier writes the flag first.
        let has_confirmed = |stream: &Subscription| {
            stream.confirmation.read(|known| known.covers(end))
                && stream.peer.confirms_under_lease.load(Acquire)
        };
        let leased = self
            .leased
            .iter()
            .filter(|(group, _)| !peer_group::stream_of(*group).is_some_and(has_confirmed));
        let now = boottime::now_ms();
        let is_behind = |stream: &Subscription| stream.confirmation.read(|known| known.lsn < *end.end());
        let asks_until =
            |stream: &Subscription| stream.peer.lease_request.read(|last| last.heard_at) + HONOURED_FOR.0;
        let behind = self.keeping_up.iter().copied().filter(|stream| is_behind(stream));
        // Its last request was granted if the two times are equal.
        let delayed = self.delayed.iter().filter(|(stream, _)| {
            is_behind(stream) || stream.peer.keeps_up_until.load(Acquire) < asks_until(stream)
        });
        let until = leased
            .map(|(_, until)| *until)
            .chain(behind.map(asks_until))
            .chain(delayed.map(|(stream, until)| asks_until(stream).min(*until)))
            .filter(|until| *until >= now)
            .max()
            .or_else(|| {
                let until = self.unheard_until.as_ref()?;
                let is_missed = peer_group::streams().any(is_behind);
                is_missed.then(|| *until.get_or_init(|| now + HONOURED_FOR.0))
            })?;
        until.checked_sub(now).map(|left| Duration::from_millis(left + 1))
    }
}
