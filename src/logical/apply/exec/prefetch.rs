//! Prefetch of one batch: requests the pages that queued changes will need.
//!
//! The key's leaf page tells the row's page, and the row tells whether an update writes to the other indexes. Each of
//! these steps is taken for the whole batch before the next, so that the reads of a step run concurrently.
#![allow(unsafe_code)]

mod table;

use pg_ha_replication::apply::prefetch::QueuedChange;
use pg_ha_replication::protocol::codec::OldKind;
use pgrx::pg_sys;
use rustc_hash::FxHashMap;

use super::error_context;
use super::target::Target;
use crate::pg::bgworker::{self, Caught};
use crate::pg::prefetch::btree::{self, Descent, Duplicates};
use crate::pg::prefetch::{self, routing};
use crate::pg::run_as::ApplyUser;
use crate::pg::subxact;
use table::{PrefetchTable, RemoteRow};

/// The most tables that one batch opens, and the most partitions. Each takes entries in the shared lock table.
const MAX_TABLES: usize = 64;

/// The applier's mapping of remote tables.
pub(crate) trait MappedTargets {
    /// The target of a remote table, if it is mapped already.
    fn mapped(&self, relation: u32) -> Option<&Target>;

    /// Drops the targets that were invalidated.
    fn drop_invalidated(&mut self);
}

/// Requests the pages of these changes, and returns how many were not in shared buffers.
///
/// The work is done in a subtransaction that is always rolled back, which releases its locks, pins and memory. It runs as
/// a role without privileges.
///
/// # Errors
/// What the server raised. An open transaction is not affected.
pub(crate) fn request_pages(
    targets: &mut dyn MappedTargets,
    changes: &[QueuedChange<'_>],
) -> Result<usize, Caught> {
    let mut run = || {
        let rolled_back = subxact::run(|| {
            let _until_rollback = ApplyUser::NOBODY.enter();
            // SAFETY: in a subtransaction, whose rollback pops the snapshot and frees this memory context.
            unsafe {
                pg_sys::MemoryContextSwitchTo(pg_sys::CurTransactionContext);
                pg_sys::PushActiveSnapshot(pg_sys::GetLatestSnapshot());
                Err::<usize, usize>(request_batch(targets, changes))
            }
        });
        rolled_back.map(|(Ok(pages) | Err(pages))| pages)
    };
    let outcome = if bgworker::is_in_transaction() {
        run()
    } else {
        bgworker::in_transaction(run).and_then(|outcome| outcome)
    };
    // It would be attributed to the applier's next error.
    outcome.inspect_err(|_| drop(error_context::take_context()))
}

/// An update or delete whose row is being looked up.
struct Lookup<'a> {
    table: usize,
    key: Vec<pg_sys::Datum>,
    /// The new row of an update.
    new: Option<RemoteRow<'a>>,
    locations: Vec<pg_sys::ItemPointerData>,
}

/// # Safety
/// In a subtransaction that will be rolled back, with an active snapshot.
unsafe fn request_batch(targets: &mut dyn MappedTargets, changes: &[QueuedChange<'_>]) -> usize {
    let mut roots = FxHashMap::default();
    for change in changes {
        if roots.len() < MAX_TABLES
            && let Some(target) = targets.mapped(change.relation)
        {
            // SAFETY: the rollback of the subtransaction closes the relation.
            let open = || unsafe { prefetch::open_without_waiting(target.oid) };
            roots.entry(change.relation).or_insert_with(open);
        }
    }
    // With the tables locked, the remaining targets describe their columns until the end of the batch.
    targets.drop_invalidated();
    let mut batch = Batch::default();
    for change in changes {
        if let (Some(target), Some(Some(root))) =
            (targets.mapped(change.relation), roots.get(&change.relation))
        {
            // SAFETY: as just established.
            unsafe { batch.add(target, *root, change) };
        }
    }
    // SAFETY: nothing was closed or freed.
    unsafe { batch.request() }
}

#[derive(Default)]
struct Batch<'a> {
    tables: Vec<PrefetchTable>,
    /// Each table's position in `tables`, by remote relation and local oid; None if it could not be opened.
    positions: FxHashMap<(u32, pg_sys::Oid), Option<usize>>,
    lookups: Vec<Lookup<'a>>,
    /// To the leaves that the lookups read.
    key_descents: Vec<Descent>,
    /// To the leaves that the inserts write.
    insert_descents: Vec<Descent>,
}

impl<'a> Batch<'a> {
    /// Adds a change, as far as its pages can be predicted.
    ///
    /// # Safety
    /// As [`PrefetchTable::open`], with an active snapshot.
    unsafe fn add(
        &mut self,
        target: &'a Target,
        root: pg_sys::Relation,
        change: &QueuedChange<'a>,
    ) -> Option<()> {
        let new = change.new.map(|new| RemoteRow::new(target, OldKind::Full, &new));
        // SAFETY: the caller's promise; the keys are made from the columns of their indexes.
        unsafe {
            let Some((kind, search)) = change.search else {
                let new = new?;
                let table = self.route(change.relation, target, root, &new)?;
                add_entries(&self.tables[table], &new, &mut self.insert_descents);
                return Some(());
            };
            let search = RemoteRow::new(target, kind, &search);
            let table = self.route(change.relation, target, root, &search)?;
            let index = self.tables[table].key_index()?;
            let values = search.values(&index.columns)?;
            self.lookups.push(Lookup {
                table,
                key: values.iter().copied().collect::<Option<_>>()?,
                new,
                locations: Vec::new(),
            });
            self.key_descents
                .push(index.btree.descent(&values, Duplicates::First));
        }
        Some(())
    }

    /// The position of the table or partition that holds a row.
    ///
    /// # Safety
    /// As [`Self::add`].
    unsafe fn route(
        &mut self,
        relation: u32,
        target: &Target,
        root: pg_sys::Relation,
        row: &RemoteRow<'_>,
    ) -> Option<usize> {
        let mut oid = target.oid;
        loop {
            let tables = &mut self.tables;
            let position = (*self.positions.entry((relation, oid)).or_insert_with(|| {
                if tables.len() >= MAX_TABLES {
                    return None;
                }
                // SAFETY: `root` is the target's open table, and `oid` is that table or one of its partitions.
                tables.push(unsafe { PrefetchTable::open(target, root, oid) }?);
                Some(tables.len() - 1)
            }))?;
            let table = &tables[position];
            let Some(columns) = &table.partition_key else {
                return Some(position);
            };
            // SAFETY: the caller's promise; these are the columns of the partition key.
            unsafe {
                let mut values: Vec<_> = row.values(columns)?.into_iter().collect::<Option<_>>()?;
                oid = routing::partition_for(table.relation, &mut values)?;
            }
        }
    }

    /// Takes the steps. Returns the number of pages requested.
    ///
    /// # Safety
    /// The tables are still open, and the values allocated.
    unsafe fn request(mut self) -> usize {
        // SAFETY: the descents point to indexes and values that the batch still holds.
        unsafe {
            // The leaves of the lookups arrive while those of the inserts are requested.
            let mut pages = btree::request_leaves(self.key_descents);
            pages += btree::request_leaves(self.insert_descents);
            for lookup in &mut self.lookups {
                pgrx::check_for_interrupts();
                let table = &mut self.tables[lookup.table];
                lookup.locations = table.locations(&lookup.key);
                for location in &lookup.locations {
                    let block = pgrx::itemptr::item_pointer_get_both(*location).0;
                    pages += usize::from(prefetch::request(table.relation, block));
                }
            }
            // Most updates of some tables are HOT, and reading their other indexes would multiply the I/O.
            let mut descents = Vec::new();
            for lookup in &self.lookups {
                pgrx::check_for_interrupts();
                let table = &self.tables[lookup.table];
                if let Some(new) = &lookup.new
                    && table.indexes.len() > 1
                    && !table.is_hot_update(&lookup.locations, new)
                {
                    add_entries(table, new, &mut descents);
                }
            }
            pages + btree::request_leaves(descents)
        }
    }
}

/// Starts the descents to the leaves that get the index entries of a new row version.
///
/// # Safety
/// The table is still open, and a snapshot active.
unsafe fn add_entries(table: &PrefetchTable, new: &RemoteRow<'_>, descents: &mut Vec<Descent>) {
    for index in &table.indexes {
        // SAFETY: the caller's promise; the key is made from the columns of the index.
        unsafe {
            if let Some(key) = new.values(&index.columns) {
                descents.push(index.btree.descent(&key, Duplicates::Last));
            }
        }
    }
}
