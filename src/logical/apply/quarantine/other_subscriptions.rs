//! The quarantine of other subscriptions that deliver the same origins. A change is quarantined by the path that
//! delivered it first, but later changes of its row may arrive first by any other path.

use std::sync::atomic::Ordering::Acquire;

use pg_ha_replication::apply::quarantine::Quarantine;

use crate::logical::catalog::exceptions;
use crate::pg::spi;
use crate::shmem::subscription;

#[derive(Default)]
pub(super) struct Beside {
    /// Each subscription, with the id of its last loaded change.
    others: Vec<(i32, i64)>,
    waiting: Quarantine,
}

impl Beside {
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

    pub(super) fn waiting(&self) -> &Quarantine {
        &self.waiting
    }

    /// Increases when one of their changes is retried or discarded.
    pub(super) fn generation(&self) -> u64 {
        let places = self.ids().filter_map(subscription::find);
        places.fold(0, |sum, place| {
            sum.wrapping_add(place.exceptions_generation.load(Acquire))
        })
    }

    /// Reloads all pending changes. Needs a snapshot.
    pub(super) fn learn_anew(&mut self) -> Result<(), spi::Error> {
        self.waiting = Quarantine::new();
        self.others.iter_mut().for_each(|(_, last)| *last = 0);
        self.learn_more()
    }

    /// Loads the changes quarantined since the last load. Needs a snapshot.
    pub(super) fn learn_more(&mut self) -> Result<(), spi::Error> {
        for (id, last) in &mut self.others {
            for change in exceptions::pending_changes(*id, *last)? {
                self.waiting.add(change.waiting());
                *last = change.id;
            }
        }
        Ok(())
    }
}
