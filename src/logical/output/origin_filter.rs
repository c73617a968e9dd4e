//! The origin filter: selects the transactions of other origins that a session forwards.
//!
//! Only the origin's number is known while records are decoded, and its name can be read only at the start of a
//! transaction. The first transaction of an unknown origin is therefore decoded and then checked. After that the number
//! suffices, and withheld origins are filtered during decoding.

use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use pg_ha_model::NodeId;
use pg_ha_replication::origin::forwarding::{self, ForwardOrigins, Route};
use pg_ha_replication::origin::name::OriginName;

/// PostgreSQL's mark for what is never to be replicated (DoNotReplicateId): rows of a copy under way.
const UNSENT: u16 = u16::MAX;

/// Minimum interval between empty forwarded transactions, which report the provider's progress on other origins.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct OriginFilter {
    wanted: ForwardOrigins,
    subscriber: NodeId,
    /// Of origins made by pg_ha, whose numbers are never used again.
    routes: HashMap<u16, Rc<Route>>,
    last_progress: Option<Instant>,
}

impl OriginFilter {
    pub(super) fn new(wanted: ForwardOrigins, subscriber: NodeId) -> OriginFilter {
        OriginFilter {
            wanted,
            subscriber,
            routes: HashMap::new(),
            last_progress: None,
        }
    }

    /// Whether everything that the provider has is wanted.
    pub(super) fn wants_all(&self) -> bool {
        self.wanted == ForwardOrigins::All
    }

    /// Whether a record with this origin is filtered during decoding.
    pub(super) fn withholds(&self, origin: u16) -> bool {
        origin == UNSENT
            || origin != 0
                && (self.wanted.is_empty()
                    || self
                        .routes
                        .get(&origin)
                        .is_some_and(|route| **route == Route::Withheld))
    }

    /// The route of a transaction that begins; `name` reads an origin's name from the catalog.
    pub(super) fn route(&mut self, origin: u16, name: impl Fn(u16) -> Option<String>) -> Rc<Route> {
        if let Some(known) = self.routes.get(&origin) {
            return Rc::clone(known);
        }
        let name = name(origin);
        let route = Rc::new(forwarding::route(&self.wanted, self.subscriber, name.as_deref()));
        // A foreign origin's number may later be reused for one of ours.
        if name.as_deref().and_then(OriginName::parse).is_some() {
            self.routes.insert(origin, Rc::clone(&route));
        }
        route
    }

    /// Whether a forwarded transaction without selected changes should be sent to report progress.
    pub(super) fn is_progress_due(&mut self) -> bool {
        let due = self
            .last_progress
            .is_none_or(|at| at.elapsed() >= PROGRESS_INTERVAL);
        if due {
            self.last_progress = Some(Instant::now());
        }
        due
    }
}
