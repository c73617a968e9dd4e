//! The quarantine of other subscriptions that deliver the same origins. A change is quarantined by the path that
//! delivered it first, but later changes of its row may arrive first by any other path.

use std::sync::atomic::Ordering::Acquire;

use pg_ha_replication::apply::quarantine::QuarantineIndex;

use crate::logical::catalog::exceptions;
use crate::pg::spi;
use crate::shmem::subscription;

#[derive(Default)]
pub(super) struct OtherQuarantines {
    /// Each subscription, with the id of its last loaded change.
    others: Vec<(i32, i64)>,
    pending: QuarantineIndex,
}

impl OtherQuarantines {
    /// Sets the subscriptions. Returns true if they changed.
    pub(super) fn set(&mut self, ids: &[i32]) -> bool {
        let others = !self.ids().eq(ids.iter().copied());
        if others {
            self.others = ids.iter().map(|id| (*id, 0)).collect();
        }
        others
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = i32> {
        self.others.iter().map(|(id, _)| *id)
    }

    pub(super) fn pending(&self) -> &QuarantineIndex {
        &self.pending
    }

    /// Increases when one of their changes is retried or discarded.
    pub(super) fn generation(&self) -> u64 {
        let entries = self.ids().filter_map(subscription::find);
        entries.fold(0, |sum, shared| {
            sum.wrapping_add(shared.exceptions_generation.load(Acquire))
        })
    }

    /// Reloads all pending changes. Needs a snapshot.
    pub(super) fn reload(&mut self) -> Result<(), spi::Error> {
        self.pending = QuarantineIndex::new();
        self.others.iter_mut().for_each(|(_, last)| *last = 0);
        self.load_new()
    }

    /// Loads the changes quarantined since the last load. Needs a snapshot.
    pub(super) fn load_new(&mut self) -> Result<(), spi::Error> {
        for (id, last) in &mut self.others {
            for change in exceptions::pending_changes(*id, *last)? {
                self.pending.add(change.as_quarantined());
                *last = change.id;
            }
        }
        Ok(())
    }
}
