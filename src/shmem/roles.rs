//! The role history of a database: where in its DDL log each class of roles was last changed and used.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicI64};

use pg_ha_replication::ddl::roles::{CLASSES, RoleClasses};

/// Positions in the DDL log. They are raised after the commit of their entry.
#[repr(C)]
pub(crate) struct RoleHistory {
    /// The database is in schema mode `automatic`. Written by its supervisor.
    is_replicated: AtomicBool,
    /// Its other group has joined for a major upgrade, without a level. Written by its supervisor.
    defers_level: AtomicBool,
    /// The last entry.
    position: AtomicI64,
    /// The last role statement and the last entry from before the server started. They count for every class.
    changed_before: AtomicI64,
    used_before: AtomicI64,
    changed: [AtomicI64; CLASSES],
    used: [AtomicI64; CLASSES],
}

impl RoleHistory {
    pub(crate) fn is_replicated(&self) -> bool {
        self.is_replicated.load(Acquire)
    }

    pub(crate) fn defers_level(&self) -> bool {
        self.defers_level.load(Acquire)
    }

    pub(crate) fn set_defers_level(&self, defers: bool) {
        self.defers_level.store(defers, Release);
    }

    pub(crate) fn position(&self) -> i64 {
        self.position.load(Acquire)
    }

    /// Takes the state of the catalog: the last entry, or None in mode `manual`, and the last role statement.
    pub(crate) fn publish(&self, position: Option<i64>, last_change: i64) {
        match position {
            Some(position) => {
                self.position.fetch_max(position, AcqRel);
                if !self.is_replicated() {
                    self.changed_before.store(last_change, Release);
                    self.used_before.store(position, Release);
                }
            }
            // The next log may count from 1 again.
            None if self.is_replicated() => {
                let all = self.changed.iter().chain(&self.used).chain([&self.position]);
                all.for_each(|position| position.store(0, Release));
            }
            None => {}
        }
        self.is_replicated.store(position.is_some(), Release);
    }

    /// Records an entry that has committed.
    pub(crate) fn record(&self, position: i64, roles: &RoleClasses) {
        for (positions, classes) in [(&self.changed, &roles.changed), (&self.used, &roles.used)] {
            for last in classes.iter().filter_map(|class| positions.get(*class)) {
                last.fetch_max(position, AcqRel);
            }
        }
        self.position.fetch_max(position, AcqRel);
    }

    /// The last entry that a statement of another database must follow; 0: none.
    pub(crate) fn last_before(&self, roles: &RoleClasses) -> i64 {
        let last = |positions: &[AtomicI64], before: &AtomicI64, classes: &[usize]| {
            let known = classes.iter().filter_map(|class| positions.get(*class));
            known
                .map(|last| last.load(Acquire).max(before.load(Acquire)))
                .max()
        };
        let changed = last(&self.changed, &self.changed_before, &roles.used);
        changed
            .max(last(&self.used, &self.used_before, &roles.changed))
            .unwrap_or(0)
    }
}
