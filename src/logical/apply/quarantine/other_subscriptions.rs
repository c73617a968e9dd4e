//! What waits in the quarantine of other subscriptions that bring the same origins. A change waits with the way that brought it
//! first, and the later ones of its row may come first by any other.

use std::sync::atomic::Ordering::Acquire;

use pg_ha_replication::apply::quarantine::Quarantine;

use crate::logical::catalog::exceptions;
use crate::pg::spi;
use crate::shmem::subscription;

#[derive(Default)]
pub(super) struct Beside {
    /// Each subscription, and the number of its last change that is known.
    others: Vec<(i32, i64)>,
    waiting: Quarantine,
}

impl Beside {
    /// Sets which subscriptions they are; true if those are others than before.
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

    /// Grows when anything of theirs is retried or discarded.
    pub(super) fn generation(&self) -> u64 {
        let places = self.ids().filter_map(subscription::find);
        places.fold(0, |sum, place| {
            sum.wrapping_add(place.exceptions_generation.load(Acquire))
        })
    }

    /// Reads all that waits. With a snapshot.
    pub(super) fn learn_anew(&mut self) -> Result<(), spi::Error> {
        self.waiting = Quarantine::new();
        self.others.iter_mut().for_each(|(_, last)| *last = 0);
        self.learn_more()
    }

    /// Reads what was set aside since. With a snapshot.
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
