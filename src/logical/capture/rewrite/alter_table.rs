//! Row versions across an `ALTER TABLE` that rewrites a table.
//!
//! 1. Before the statement, the definitions of its tables are saved. Whether it rewrites any is not known yet.
//! 2. The statement runs in a subtransaction. Its rows then have an `xmin` of their own, which separates them from
//!    rows that the same transaction changes later.
//! 3. When the server creates the new storage for a table, the old rows are read by the saved definition.
//! 4. After the statement, the versions are stored. Rows are matched by position, since their keys may have changed.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::rc::Rc;

use pgrx::pg_sys;

use super::{Layout, Versions, each_row, has_subscriptions};
use crate::logical::conflict::row_versions;
use crate::pg::relation::inheritors;
use crate::pg::subxact;
use crate::pg::systable::scan;
use crate::pg::utility::{AfterStep, Statement, may_rewrite_table, members};

/// An `ALTER TABLE` that is running.
struct Alteration {
    layouts: Vec<Layout>,
    /// The tables that it rewrites, each with the `xmin` of its new rows.
    rewritten: RefCell<Vec<(Versions, pg_sys::TransactionId)>>,
}

thread_local! {
    /// The innermost one. An error leaves it behind, so it counts only while [`subxact::is_wrapping`].
    static CURRENT: RefCell<Option<Rc<Alteration>>> = const { RefCell::new(None) };
}

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let alter = statement.node::<pg_sys::AlterTableStmt>()?;
    // SAFETY: a statement that is about to run.
    let layouts = unsafe { layouts(alter) };
    if layouts.is_empty() {
        return None;
    }
    let alteration = Rc::new(Alteration {
        layouts,
        rewritten: RefCell::default(),
    });
    // An event trigger may alter another table.
    let outer = CURRENT
        .replace(Some(Rc::clone(&alteration)))
        .filter(|_| subxact::is_wrapping());
    statement.run_in_subtransaction();
    Some(AfterStep::new(move || {
        CURRENT.set(outer);
        for (versions, writer) in alteration.rewritten.take() {
            // SAFETY: the statement has rewritten the table, and holds its lock.
            unsafe { store(&versions, writer) };
        }
    }))
}

/// Locks the tables that a statement may rewrite, as the statement is about to, and saves their definitions.
///
/// # Safety
/// In the utility hook, for this statement.
unsafe fn layouts(alter: &pg_sys::AlterTableStmt) -> Vec<Layout> {
    // SAFETY: the caller's promise; `cmds` is a list of AlterTableCmd. The lookup checks the user's rights before it
    // locks, and does not modify the statement.
    unsafe {
        let may_rewrite = members(alter.cmds)
            .any(|command| may_rewrite_table((*command.cast::<pg_sys::AlterTableCmd>()).subtype));
        if !may_rewrite || pg_sys::XactReadOnly || !has_subscriptions() {
            return Vec::new();
        }
        let lock = pg_sys::AlterTableGetLockLevel(alter.cmds);
        let target = pg_sys::AlterTableLookupRelation(std::ptr::from_ref(alter).cast_mut(), lock);
        if target == pg_sys::InvalidOid {
            return Vec::new();
        }
        let mut targets = vec![target];
        if pg_sys::get_rel_relkind(target) as u8 == pg_sys::RELKIND_COMPOSITE_TYPE {
            // ALTER TYPE … CASCADE rewrites the tables that were created OF the type.
            let row_type = pg_sys::get_rel_type_id(target).to_u32();
            scan(pg_sys::RelationRelationId, pg_sys::InvalidOid, None, |row| {
                if row.integer(c"reloftype").cast_unsigned() == row_type {
                    targets.push(row.integer(c"oid").cast_unsigned().into());
                }
            });
            targets
                .iter()
                .for_each(|table| pg_sys::LockRelationOid(*table, lock));
        }
        targets
            .into_iter()
            .flat_map(|table| inheritors(table, lock))
            .filter(|table| {
                pg_sys::get_rel_relkind(*table) as u8 == pg_sys::RELKIND_RELATION
                    && pg_sys::get_rel_persistence(*table) as u8 != pg_sys::RELPERSISTENCE_TEMP
            })
            .map(|table| Layout::of(table))
            .collect()
    }
}

/// The server has created a relation, which may be the new storage of a table.
pub(crate) fn relation_created(relation: pg_sys::Oid) {
    let Some(alteration) = CURRENT
        .with_borrow(Clone::clone)
        .filter(|_| subxact::is_wrapping())
    else {
        return;
    };
    // SAFETY: a relation that is being created has a cache entry. A table that is about to be rewritten is locked
    // exclusively and has its old storage.
    unsafe {
        let created = pg_sys::RelationIdGetRelation(relation);
        if created.is_null() {
            return;
        }
        let replaces = (*(*created).rd_rel).relrewrite;
        pg_sys::RelationClose(created);
        let Some(layout) = alteration.layouts.iter().find(|layout| layout.table == replaces) else {
            return;
        };
        let versions = layout.versions();
        let writer = pg_sys::GetCurrentTransactionId();
        alteration.rewritten.borrow_mut().push((versions, writer));
    }
}

/// # Safety
/// The table is locked, and `writer` has inserted its rows in their old order.
unsafe fn store(versions: &Versions, writer: pg_sys::TransactionId) {
    // SAFETY: the table is locked, and the new rows are in the order in which the versions were collected.
    unsafe {
        pg_sys::CommandCounterIncrement();
        versions.store_bound(writer);
        if versions.rows.is_empty() {
            return;
        }
        let mut rows = versions.rows.iter().peekable();
        each_row(versions.table, None, |position, slot| {
            if let Some(row) = rows.next_if(|row| row.position == position)
                && let Some((root, key)) = row_versions::name_of_slot(versions.table, slot)
            {
                versions.store_row(row, (root, &key.exact), writer);
            }
            rows.peek().is_some()
        });
    }
}
