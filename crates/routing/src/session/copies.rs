//! A backend's copies of its clients' statements, and the limits on them.
//!
//! A copy never serves a later Parse. So it is closed once no client has its statement, and the limits matter only for
//! statements that clients keep. A client whose copy was closed gets another with its next Bind.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use super::registry::{Named, Statement, StatementId};
use super::shape::SharedShape;

/// The copies that one backend keeps; the least recently used is closed first.
const MAX_COPIES: usize = 500;
/// A longer definition is *large*. Most that an ORM writes are shorter, and a batch of rows is longer.
const MAX_SMALL: usize = 4 << 10;
/// The large definitions that one backend keeps, or else a single one. They have a limit of their own, so that they
/// cannot displace the small ones. A backend needs about a hundred times a text's size for its trees and its plan.
const MAX_LARGE_BYTES: usize = 512 << 10;

/// A backend's copy of a statement.
struct Prepared {
    statement: Weak<Statement>,
    /// The length of its definition if that is large, or else 0.
    large_bytes: usize,
    /// 0 for a copy that may exist, and must be replaced before it is used.
    parsed_at: u64,
    /// [`Copies::uses`] at its last use.
    last_use: u64,
    shape: SharedShape,
    /// The batch in which it was sent.
    batch: u64,
}

impl Prepared {
    fn make_stale(&mut self) {
        (self.parsed_at, self.last_use) = (0, 0);
    }

    /// Whether it means what the client's statement means.
    fn serves(&self, named: &Named) -> bool {
        let is_alike = || match (self.shape.get(), named.shape.get()) {
            (Some(own), Some(wanted)) => own.identity == wanted.identity,
            _ => false,
        };
        self.parsed_at >= named.parsed_at && (Arc::ptr_eq(&self.shape, &named.shape) || is_alike())
    }
}

#[derive(Default)]
pub(super) struct Copies {
    prepared: HashMap<StatementId, Prepared>,
    large_bytes: usize,
    /// Counts the uses of all copies.
    uses: u64,
    /// Copies outside `prepared` that may exist, because the server has skipped their Close.
    unclosed: HashSet<StatementId>,
    /// How many statements all clients had given up when the copies were last checked for those.
    checked_at: u64,
}

impl Copies {
    /// Uses the copy of a client's statement. False means that none serves it.
    pub(super) fn reuse(&mut self, named: &Named) -> bool {
        let copy = self.prepared.get_mut(&named.statement.id);
        let Some(copy) = copy.filter(|copy| copy.serves(named)) else {
            return false;
        };
        self.uses += 1;
        copy.last_use = self.uses;
        true
    }

    /// Enters a new copy. Returns those that must be closed to make room for it.
    pub(super) fn add(&mut self, named: &Named, now: u64, batch: u64) -> Vec<StatementId> {
        let (id, length) = (named.statement.id, named.statement.definition.len());
        let large_bytes = if length > MAX_SMALL { length } else { 0 };
        self.remove(&id);
        self.unclosed.remove(&id);
        let mut evicted = Vec::new();
        while large_bytes > 0
            && self.large_bytes + large_bytes > MAX_LARGE_BYTES
            && let Some(oldest) = self.evict(|copy| copy.large_bytes > 0)
        {
            evicted.push(oldest);
        }
        if self.prepared.len() >= MAX_COPIES {
            evicted.extend(self.evict(|_| true));
        }
        self.uses += 1;
        self.large_bytes += large_bytes;
        let copy = Prepared {
            statement: Arc::downgrade(&named.statement),
            large_bytes,
            parsed_at: now.max(named.parsed_at),
            last_use: self.uses,
            shape: named.shape.clone(),
            batch,
        };
        self.prepared.insert(id, copy);
        evicted
    }

    fn remove(&mut self, id: &StatementId) {
        self.large_bytes -= self.prepared.remove(id).map_or(0, |copy| copy.large_bytes);
    }

    /// Removes the least recently used of some copies.
    fn evict(&mut self, includes: impl Fn(&Prepared) -> bool) -> Option<StatementId> {
        let candidates = self.prepared.iter().filter(|(_, copy)| includes(copy));
        let (&oldest, _) = candidates.min_by_key(|(_, copy)| copy.last_use)?;
        self.remove(&oldest);
        Some(oldest)
    }

    /// Removes the copies that nobody can use, which must be closed. `dropped` counts the statements that all clients
    /// have given up; while it stands still, this looks at no copy.
    pub(super) fn take_useless(&mut self, dropped: u64) -> Vec<StatementId> {
        let mut useless = Vec::new();
        if !self.unclosed.is_empty() {
            useless.extend(std::mem::take(&mut self.unclosed));
        }
        if std::mem::replace(&mut self.checked_at, dropped) != dropped {
            for (id, copy) in self
                .prepared
                .extract_if(|_, copy| copy.statement.strong_count() == 0)
            {
                self.large_bytes -= copy.large_bytes;
                useless.push(id);
            }
        }
        useless
    }

    /// The batch in which a copy was sent.
    pub(super) fn batch_of(&self, id: &StatementId) -> Option<u64> {
        self.prepared.get(id).map(|copy| copy.batch)
    }

    /// The server has failed or skipped a Parse or Close of this copy. It may exist, and be of any age.
    pub(super) fn doubt(&mut self, id: StatementId) {
        match self.prepared.get_mut(&id) {
            Some(copy) => copy.make_stale(),
            None => _ = self.unclosed.insert(id),
        }
    }

    /// The backend has dropped some of its statements.
    pub(super) fn doubt_all(&mut self) {
        self.prepared.values_mut().for_each(Prepared::make_stale);
    }
}
