//! What the controller and the backends of the routers' shared listeners tell each other at a switchover.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use pg_ha_model::Epoch;

#[repr(C)]
pub(crate) struct SharedListeners {
    /// The backends that listen for a router, and have not sent their last notification.
    pub(crate) count: AtomicU32,
    /// The promotion of the server was requested, and its fence has not opened since.
    pub(crate) is_taking_over: AtomicBool,
    /// The server hands over, and will accept no more commits. It was the primary of the epoch below.
    is_leaving: AtomicBool,
    generation: AtomicU32,
    number: AtomicU64,
}

impl SharedListeners {
    pub(crate) fn set_leaving(&self, epoch: Option<Epoch>) {
        if let Some(epoch) = epoch {
            self.generation.store(epoch.generation, SeqCst);
            self.number.store(epoch.number, SeqCst);
        }
        self.is_leaving.store(epoch.is_some(), SeqCst);
    }

    /// The epoch in which the server was the primary, once it hands over.
    pub(crate) fn leaving(&self) -> Option<Epoch> {
        self.is_leaving.load(SeqCst).then(|| Epoch {
            generation: self.generation.load(SeqCst),
            number: self.number.load(SeqCst),
        })
    }
}
