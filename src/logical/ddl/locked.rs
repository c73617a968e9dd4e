//! The freeze of what a statement turns out to have locked. Its parse tree tells most of that beforehand, but not all.
//!
//! These relations are locked here already. If a change of one is on its way, the statement fails with a deadlock.

use pgrx::pg_sys::{self, Oid};

use super::statement::{self, Facts};
use super::targets::{Scope, Target};
use super::{freeze, lock};
use crate::logical::catalog::membership;
use crate::pg::error::SqlResult;
use crate::pg::lock::TableLock;
use crate::pg::{held_locks, relation};

/// What is known before the statement runs.
#[derive(Default)]
pub(super) struct Before {
    /// Its views and other relations without replicated rows, by the names that other groups know.
    unreplicated: Vec<Target>,
    /// The tables that the transaction has locked against writers, if the statement depends on their rows.
    locked: Option<Vec<TableLock>>,
}

fn locked_tables() -> Vec<TableLock> {
    let modes = [
        pg_sys::ShareLock,
        pg_sys::ShareRowExclusiveLock,
        pg_sys::ExclusiveLock,
        pg_sys::AccessExclusiveLock,
    ];
    let is_users = |relation: Oid| relation.to_u32() >= pg_sys::FirstNormalObjectId;
    let in_mode = |mode| {
        let exclusive = mode == pg_sys::AccessExclusiveLock;
        let tables = held_locks::relations(mode, is_users).into_iter();
        tables.map(move |table| TableLock { table, exclusive })
    };
    let mut all: Vec<TableLock> = modes.into_iter().flat_map(in_mode).collect();
    all.sort_unstable();
    all
}

impl Before {
    /// Needs a superuser, and the DDL lock.
    pub(super) fn note(facts: &Facts) -> SqlResult<Before> {
        let mut before = Before::default();
        if lock::held().is_none_or(|held| held.groups == 0) {
            return Ok(before);
        }
        let relations = facts
            .subjects
            .iter()
            .filter(|(class, _)| *class == pg_sys::RelationRelationId);
        let mut is_about_old = false;
        for (_, table) in relations.filter(|(_, relation)| !statement::is_new(*relation)) {
            is_about_old = true;
            if membership::of(*table).is_none()
                && let Some(found) = relation::by_oid(*table)?
                && matches!(found.kind, 'r' | 'p' | 'v' | 'm' | 'f')
                && found.persistence != 't'
            {
                let lock = TableLock {
                    table: *table,
                    exclusive: true,
                };
                before.unreplicated.push(Target {
                    lock,
                    name: (found.schema, found.name),
                });
            }
        }
        before.locked = (is_about_old && facts.scope.needs_freeze).then(locked_tables);
        Ok(before)
    }

    /// After the statement has run. Needs a superuser.
    pub(super) fn freeze_the_rest(mut self) -> SqlResult<()> {
        if let Some(earlier) = &self.locked {
            let mut tables = locked_tables();
            tables
                .retain(|lock| earlier.binary_search(lock).is_err() && membership::of(lock.table).is_some());
            let targets = Scope {
                tables,
                ..Scope::default()
            }
            .targets(statement::is_new)?;
            if !targets.is_empty() {
                freeze::freeze(&targets, true)?;
            }
        }
        // Otherwise each other group's applier would wait for their readers.
        self.unreplicated.retain(|target| target.lock.is_held());
        if !self.unreplicated.is_empty() {
            freeze::freeze(&self.unreplicated, false)?;
        }
        Ok(())
    }
}
