//! The freeze of what a statement turns out to have locked. Its parse tree tells most of that beforehand, but not all.
//!
//! These relations are locked here already. If a change of one is on its way, the statement fails with a deadlock.

use pg_ha_replication::ddl::give_way::TurnTimeout;
use pgrx::pg_sys::{self, Oid};

use super::freeze;
use crate::logical::catalog::membership;
use crate::logical::ddl::statement::{self, Facts};
use crate::logical::ddl::targets::{Scope, Target};
use crate::logical::ddl::transaction;
use crate::pg::error::SqlResult;
use crate::pg::lock::TableLock;
use crate::pg::{held_locks, relation, spi};

/// What is known before the statement runs.
#[derive(Default)]
pub(super) struct Before {
    /// Its views and other relations without replicated rows, by the names that other groups know.
    unreplicated: Vec<Target>,
    /// The tables that the transaction has locked against writers, if the statement depends on their rows.
    locked: Option<Vec<TableLock>>,
    /// The relations that its replay locks in some mode.
    used: Vec<Oid>,
    /// Its replay also locks the relations of a query.
    has_query: bool,
}

fn is_users(relation: Oid) -> bool {
    relation.to_u32() >= pg_sys::FirstNormalObjectId
}

fn locked_tables() -> Vec<TableLock> {
    let modes = [
        pg_sys::ShareLock,
        pg_sys::ShareRowExclusiveLock,
        pg_sys::ExclusiveLock,
        pg_sys::AccessExclusiveLock,
    ];
    let in_mode = |mode| {
        let exclusive = mode == pg_sys::AccessExclusiveLock;
        let tables = held_locks::relations(mode, is_users).into_iter();
        tables.map(move |table| TableLock { table, exclusive })
    };
    let mut all: Vec<TableLock> = modes.into_iter().flat_map(in_mode).collect();
    all.sort_unstable();
    all
}

fn has_other_groups() -> bool {
    transaction::held().is_some_and(|held| held.groups > 0)
}

/// The freeze that keeps other groups from refreshing the materialized views among these relations.
fn against_refreshes(relations: Vec<Oid>) -> SqlResult<Vec<Target>> {
    let sql = "SELECT c.oid, nspname::text, relname::text FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
                WHERE c.oid = ANY ($1) AND relkind = 'm' ORDER BY 1";
    Ok(spi::read(sql, &[relations.into()], |row| {
        Ok(Target {
            lock: TableLock {
                table: row.get(1)?,
                exclusive: false,
            },
            name: (row.get(2)?, row.get(3)?),
        })
    })?)
}

impl Before {
    /// Needs a superuser.
    pub(super) fn note(tag: &str, facts: &Facts) -> SqlResult<Before> {
        let mut before = Before {
            has_query: matches!(tag, "CREATE VIEW" | "CREATE MATERIALIZED VIEW"),
            ..Before::default()
        };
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
                before.used.push(*table);
                before.unreplicated.push(Target {
                    lock,
                    name: (found.schema, found.name),
                });
            }
        }
        before.locked = (is_about_old && facts.scope.needs_freeze && has_other_groups()).then(locked_tables);
        Ok(before)
    }

    /// Freezes these views before the statement runs, while it can still give way. Their reader may be a deferred statement,
    /// which will need the DDL lock. Needs a superuser.
    pub(super) fn freeze_views(&mut self, views: &[Oid], turn_timeout: &mut TurnTimeout) -> SqlResult<()> {
        let is_wanted = |target: &mut Target| views.contains(&target.lock.table);
        let targets: Vec<Target> = self.unreplicated.extract_if(.., is_wanted).collect();
        self.used.retain(|relation| !views.contains(relation));
        if !targets.is_empty() {
            freeze::freeze(&targets, false, turn_timeout)?;
        }
        Ok(())
    }

    /// After the statement has run. Needs a superuser.
    pub(super) fn freeze_the_rest(mut self) -> SqlResult<()> {
        if !has_other_groups() {
            return Ok(());
        }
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
                freeze::freeze(&targets, true, &mut TurnTimeout::Unlimited)?;
            }
        }
        // Otherwise each other group's applier would wait for their readers.
        self.unreplicated.retain(|target| target.lock.is_held());
        // Or for a deferred REFRESH.
        if self.has_query {
            self.used
                .extend(held_locks::relations(pg_sys::AccessShareLock, is_users));
        }
        if !self.used.is_empty() {
            let mut views = against_refreshes(self.used)?;
            let is_listed = |view| self.unreplicated.iter().any(|target| target.lock.table == view);
            views.retain(|view| !statement::is_new(view.lock.table) && !is_listed(view.lock.table));
            self.unreplicated.extend(views);
        }
        if !self.unreplicated.is_empty() {
            freeze::freeze(&self.unreplicated, false, &mut TurnTimeout::Unlimited)?;
        }
        Ok(())
    }
}
