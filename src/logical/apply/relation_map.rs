//! The relation map: the tables that the provider has described, and their local counterparts.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::mem;
use std::rc::Rc;

use pg_ha_replication::origin::dedup::{DedupTable, TableShape};
use pg_ha_replication::protocol::codec;
use rustc_hash::FxHashMap;

use super::exec::estate_cache::CachedEState;
use super::exec::prefetch::MappedTargets;
use super::exec::target::{LookupKey, RemoteTable, Target};
use super::exec::{self, ApplyError, OpenTarget};
use crate::logical::catalog::{applied_tables, copied_progress, subscription_tables};
use crate::pg::inval::{self, Invalidated};
use crate::pg::{bgworker, session, spi};
use crate::shmem::layout::TableCounters;
use crate::shmem::table_stats;

/// Which transactions of the stream may change a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TableSyncState {
    /// All.
    Open,
    /// Transactions that end beyond this provider LSN. The copy includes the earlier ones.
    Beyond(u64),
    /// None: a pending copy will include their changes.
    Closed,
}

/// A table of the provider.
pub(super) struct MappedTable {
    remote: Rc<RemoteTable>,
    shape: Rc<TableShape>,
    /// The encoded relation message, and its number among all that this stream has had.
    description: Vec<u8>,
    serial: u64,
    sync_state: TableSyncState,
    /// Its local counterpart, until that changes.
    target: Option<Target>,
    /// The local table's deduplication key, computed on first use.
    dedup_table: Option<Rc<DedupTable>>,
    counters: Option<&'static TableCounters>,
    /// The executor state cached from an earlier transaction.
    cached: Option<CachedEState>,
    /// The last sweep has taken it for dropped, and no change of it has arrived since.
    seems_dropped: bool,
}

/// An error while checking whether a table may be truncated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TruncateError {
    #[error(transparent)]
    Table(#[from] ApplyError),
    #[error(transparent)]
    Catalog(#[from] spi::Error),
}

/// How many tables are open at once. Each open one holds a scan of its index, and with it a page of the server's shared
/// buffers, and some kilobytes: a transaction that changes thousands of tables must not hold that of all of them.
const MAX_OPEN: usize = 128;

/// The least number of descriptions between two sweeps for dropped tables.
const SWEEP_INTERVAL: u64 = 128;

/// All described tables, and those that the current transaction has opened.
pub(crate) struct Tables {
    subscription_id: i32,
    known: FxHashMap<u32, MappedTable>,
    descriptions: u64,
    /// The value of `descriptions` from which a sweep is due.
    next_sweep: u64,
    /// The sync states of tables that are being copied, by schema and name.
    sync_states: HashMap<(String, String), TableSyncState>,
    open: Vec<(u32, OpenTarget)>,
    /// The number of cached executor states, at most [`MAX_OPEN`].
    cached: usize,
    /// The tables whose definition changed while they were open.
    outdated: Vec<u32>,
}

impl Tables {
    pub(crate) fn new(subscription_id: i32) -> Tables {
        inval::register();
        Tables {
            subscription_id,
            known: FxHashMap::default(),
            descriptions: 0,
            next_sweep: SWEEP_INTERVAL,
            sync_states: HashMap::new(),
            open: Vec::new(),
            cached: 0,
            outdated: Vec::new(),
        }
    }

    /// Stores or replaces the provider's description of a table.
    pub(crate) fn describe(&mut self, relation: &codec::Relation<'_>) {
        if let Some(index) = self.open.iter().position(|(id, _)| *id == relation.id) {
            self.open.swap_remove(index).1.close();
        }
        let remote = RemoteTable::new(relation);
        self.descriptions += 1;
        let known = MappedTable {
            serial: self.descriptions,
            sync_state: sync_state(&self.sync_states, &remote),
            shape: Rc::new(shape(&remote)),
            description: encoded(relation),
            remote: Rc::new(remote),
            target: None,
            dedup_table: None,
            counters: None,
            cached: None,
            seems_dropped: false,
        };
        if let Some(before) = self.known.insert(relation.id, known)
            && let Some(cached) = before.cached
        {
            self.cached -= 1;
            cached.discard();
        }
    }

    /// Replaces the sync states of all tables.
    pub(super) fn set_sync_states(&mut self, sync_states: HashMap<(String, String), TableSyncState>) {
        for known in self.known.values_mut() {
            known.sync_state = sync_state(&sync_states, &known.remote);
        }
        self.sync_states = sync_states;
    }

    /// Whether any table is being copied.
    pub(super) fn has_sync_states(&self) -> bool {
        !self.sync_states.is_empty()
    }

    /// Makes the stream skip one table until the sync states are replaced.
    pub(super) fn mark_copy_pending(&mut self, schema: String, name: String) {
        let mut sync_states = mem::take(&mut self.sync_states);
        sync_states.insert((schema, name), TableSyncState::Closed);
        self.set_sync_states(sync_states);
    }

    /// Whether a transaction that ends at this position of the provider may change the table.
    pub(super) fn may_change(&self, id: u32, end_lsn: u64) -> bool {
        if self.sync_states.is_empty() {
            return true;
        }
        match self.known.get(&id).map(|known| known.sync_state) {
            Some(TableSyncState::Closed) => false,
            Some(TableSyncState::Beyond(position)) => end_lsn > position,
            Some(TableSyncState::Open) | None => true,
        }
    }

    /// Whether a TRUNCATE that ends at this position of the provider may empty the table. It names the partition, while
    /// the table being copied may be an ancestor.
    pub(super) fn may_truncate(&mut self, id: u32, end_lsn: u64) -> Result<bool, TruncateError> {
        if self.sync_states.is_empty() {
            return Ok(true);
        }
        if !self.may_change(id, end_lsn) {
            return Ok(false);
        }
        self.resolve(id)?;
        Ok(self
            .ancestors(id)?
            .iter()
            .all(|name| match self.sync_states.get(name) {
                Some(TableSyncState::Closed) => false,
                Some(TableSyncState::Beyond(position)) => end_lsn > *position,
                Some(TableSyncState::Open) | None => true,
            }))
    }

    /// The local partition ancestors of a table, by schema and name.
    pub(super) fn ancestors(&self, id: u32) -> Result<Vec<(String, String)>, TruncateError> {
        let table = self.described(id)?.1;
        Ok(bgworker::with_latest_snapshot(|| {
            subscription_tables::partition_ancestors(&table.namespace, &table.name)
        })?)
    }

    /// Whether a copy of the table is pending.
    pub(super) fn awaits_copy(&self, id: u32) -> bool {
        self.known
            .get(&id)
            .is_some_and(|known| known.sync_state == TableSyncState::Closed)
    }

    /// The table, opened in the current transaction.
    pub(crate) fn open(
        &mut self,
        id: u32,
    ) -> Result<(&Target, &mut OpenTarget, Option<&'static TableCounters>), ApplyError> {
        let index = match self.open.iter().position(|(open, _)| *open == id) {
            // Tables in steady use come to the front, where they are found at once.
            Some(index) if index >= 8 => {
                self.open.swap(index, index / 2);
                index / 2
            }
            Some(index) => index,
            None => {
                if self.open.len() >= MAX_OPEN {
                    self.close();
                }
                let opened = self.open_now(id)?;
                applied_tables::note(self.target(id)?.oid);
                self.open.push((id, opened));
                self.open.len() - 1
            }
        };
        let known = self.known.get(&id).ok_or(ApplyError::UnknownTable(id))?;
        let target = known.target.as_ref().ok_or(ApplyError::UnknownTable(id))?;
        Ok((target, &mut self.open[index].1, known.counters))
    }

    fn open_now(&mut self, id: u32) -> Result<OpenTarget, ApplyError> {
        if let Some(known) = self.known.get_mut(&id)
            && known.cached.is_some()
        {
            let target = known.target.as_ref();
            let opened = target.and_then(|target| CachedEState::resume(&mut known.cached, target));
            self.cached -= 1;
            if let Some(opened) = opened {
                return Ok(opened);
            }
            if let Some(cached) = known.cached.take() {
                cached.discard();
            }
        }
        loop {
            self.resolve(id)?;
            let oid = self.target(id)?.oid;
            exec::lock_table(oid);
            // Taking the lock may have processed an invalidation of the target.
            self.process_invalidations();
            if let Some(target) = self.known.get(&id).and_then(|known| known.target.as_ref())
                && target.oid == oid
            {
                return OpenTarget::open(target);
            }
        }
    }

    /// The local counterpart of a table that the provider has described.
    pub(crate) fn resolve(&mut self, id: u32) -> Result<(), ApplyError> {
        self.process_invalidations();
        let subscription_id = self.subscription_id;
        if self.descriptions >= self.next_sweep {
            self.forget_dropped(id);
        }
        let known = self.known.get_mut(&id).ok_or(ApplyError::UnknownTable(id))?;
        known.seems_dropped = false;
        if known.target.is_none() {
            let mut target = Target::resolve(&known.remote)?;
            if !matches!(target.key, LookupKey::Index { .. }) || !target.merges.is_empty() {
                let (schema, name) = (&known.remote.namespace, &known.remote.name);
                target.sync_progress = bgworker::with_latest_snapshot(|| {
                    copied_progress::sync_progress(subscription_id, schema, name)
                })
                .map_err(ApplyError::Catalog)?;
            }
            known.counters = table_stats::counters(subscription_id, target.oid.to_u32());
            known.target = Some(target);
            known.dedup_table = None;
        }
        Ok(())
    }

    /// Forgets the tables that two sweeps in a row take for dropped, except the one that is `wanted`. In a transaction.
    ///
    /// The stream does not tell of a drop, so this goes by the name: this node has no such table, or the provider has
    /// described another one under it since. If a change arrives all the same, the stream starts again with new
    /// descriptions.
    fn forget_dropped(&mut self, wanted: u32) {
        let mut newest_first: Vec<(&u32, &mut MappedTable)> = self.known.iter_mut().collect();
        newest_first.sort_unstable_by_key(|(_, known)| Reverse(known.serial));
        let mut names = HashSet::new();
        let mut forgotten = Vec::new();
        let mut existing = 0;
        for (id, known) in newest_first {
            let RemoteTable { namespace, name, .. } = &*known.remote;
            let exists = names.insert((namespace.clone(), name.clone()))
                && session::find_relation(namespace, name).is_some();
            let is_in_use = *id == wanted || self.open.iter().any(|(open, _)| open == id);
            existing += u64::from(exists);
            if mem::replace(&mut known.seems_dropped, !exists) && !exists && !is_in_use {
                forgotten.push(*id);
            }
        }
        for id in forgotten {
            if let Some(mut known) = self.known.remove(&id)
                && let Some(cached) = known.cached.take()
            {
                self.cached -= 1;
                cached.discard();
            }
        }
        // So a description costs a constant share of a sweep.
        self.next_sweep = self.descriptions + SWEEP_INTERVAL.max(existing);
    }

    /// The table's shape on the provider, from which digests are computed.
    pub(crate) fn shape(&self, id: u32) -> Result<Rc<TableShape>, ApplyError> {
        let known = self.known.get(&id).ok_or(ApplyError::UnknownTable(id))?;
        Ok(Rc::clone(&known.shape))
    }

    /// The table's deduplication key on this node. A missing or incompatible table is assumed to be as on the provider,
    /// so that its changes are still recognized after it is fixed.
    pub(super) fn dedup_table(&mut self, id: u32) -> Result<Rc<DedupTable>, ApplyError> {
        let resolved = self.resolve(id).is_ok();
        let known = self.known.get_mut(&id).ok_or(ApplyError::UnknownTable(id))?;
        let (shape, remote) = (&known.shape, &known.remote);
        let dedup_table = |key, merges| {
            Rc::new(DedupTable::new(
                shape,
                remote.key_indexes().collect(),
                key,
                merges,
            ))
        };
        let Some(target) = known.target.as_ref().filter(|_| resolved) else {
            let key = remote.key_indexes().filter(|_| !remote.full_identity);
            return Ok(dedup_table(
                key.collect(),
                remote.columns.iter().any(|column| column.counted),
            ));
        };
        let of_target = || match &target.key {
            LookupKey::Index { columns, .. } => dedup_table(columns.clone(), !target.merges.is_empty()),
            LookupKey::Full | LookupKey::None => dedup_table(Vec::new(), !target.merges.is_empty()),
        };
        Ok(Rc::clone(known.dedup_table.get_or_insert_with(of_target)))
    }

    /// The provider's description of a table, encoded and decoded.
    pub(crate) fn described(&self, id: u32) -> Result<(&[u8], &RemoteTable), ApplyError> {
        let known = self.known.get(&id).ok_or(ApplyError::UnknownTable(id))?;
        Ok((&known.description, &known.remote))
    }

    /// The encoded description of a table, after a number that changes whenever it is described again.
    pub(super) fn description(&self, id: u32) -> Option<(u64, &[u8])> {
        self.known
            .get(&id)
            .map(|known| (known.serial, &known.description[..]))
    }

    /// The table's shared counters, once it is resolved.
    pub(super) fn counters(&self, id: u32) -> Option<&'static TableCounters> {
        self.known.get(&id)?.counters
    }

    pub(crate) fn target(&self, id: u32) -> Result<&Target, ApplyError> {
        self.known
            .get(&id)
            .and_then(|known| known.target.as_ref())
            .ok_or(ApplyError::UnknownTable(id))
    }

    /// Closes what the transaction opened; before its commit, or to open others.
    pub(crate) fn close(&mut self) {
        for (id, open) in self.open.drain(..) {
            if self.cached >= MAX_OPEN {
                open.close();
            } else if let Some(known) = self.known.get_mut(&id) {
                known.cached = open.close_and_cache();
                self.cached += usize::from(known.cached.is_some());
            } else {
                open.close();
            }
        }
        self.drop_outdated();
    }

    /// Abandons the open tables after an abort has released them.
    pub(super) fn abandon_open(&mut self) {
        for (_, open) in self.open.drain(..) {
            open.abandon();
        }
        self.drop_outdated();
    }

    fn drop_outdated(&mut self) {
        for id in self.outdated.drain(..) {
            if let Some(known) = self.known.get_mut(&id) {
                known.target = None;
            }
        }
    }

    /// Drops invalidated targets. An open one stays until it is closed: its table is locked, so its columns and
    /// key cannot change meanwhile.
    fn process_invalidations(&mut self) {
        let changed = inval::take();
        if matches!(changed, Invalidated::Nothing) {
            return;
        }
        let in_use: Vec<u32> = self.open.iter().map(|(id, _)| *id).collect();
        self.cached = 0;
        for (id, known) in &mut self.known {
            if let Some(cached) = known.cached.take() {
                cached.discard();
            }
            if !known
                .target
                .as_ref()
                .is_some_and(|target| target.is_changed_by(&changed))
            {
                continue;
            }
            if !in_use.contains(id) {
                known.target = None;
            } else if !self.outdated.contains(id) {
                self.outdated.push(*id);
            }
        }
    }
}

impl MappedTargets for Tables {
    fn mapped(&self, relation: u32) -> Option<&Target> {
        self.known.get(&relation)?.target.as_ref()
    }

    fn drop_invalidated(&mut self) {
        self.process_invalidations();
    }
}

/// Encodes a relation message. That cannot fail for one that was decoded.
fn encoded(relation: &codec::Relation<'_>) -> Vec<u8> {
    let mut encoder = codec::Encoder::new();
    match encoder.relation(relation) {
        Ok(()) => encoder.as_bytes().to_vec(),
        Err(_) => Vec::new(),
    }
}

fn shape(remote: &RemoteTable) -> TableShape {
    // With REPLICA IDENTITY FULL, several rows may be equal.
    let columns = remote.columns.iter();
    let columns = columns.map(|column| (column.name.as_str(), column.key && !remote.full_identity));
    TableShape::new(&remote.namespace, &remote.name, columns)
}

fn sync_state(
    sync_states: &HashMap<(String, String), TableSyncState>,
    remote: &RemoteTable,
) -> TableSyncState {
    if sync_states.is_empty() {
        return TableSyncState::Open;
    }
    let name = (remote.namespace.clone(), remote.name.clone());
    sync_states.get(&name).copied().unwrap_or(TableSyncState::Open)
}
