//! The relation map: the tables that the provider has described, and their local counterparts.

use std::collections::HashMap;
use std::rc::Rc;

use pg_ha_replication::origin::dedup::{Marks, Shape};
use pg_ha_replication::protocol::codec;
use rustc_hash::FxHashMap;

use super::exec::estate_cache::Kept;
use super::exec::target::{Key, RemoteTable, Target};
use super::exec::{self, ApplyError, Opened};
use crate::logical::catalog::{copied_progress, subscription_tables};
use crate::pg::inval::{self, Invalidated};
use crate::pg::{bgworker, spi};
use crate::shmem::layout::TableCounters;
use crate::shmem::table_stats;

/// Which transactions of the stream may change a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Gate {
    /// All.
    Open,
    /// Those that end beyond this provider LSN. The copy includes the earlier ones.
    Beyond(u64),
    /// None: a pending copy will include their changes.
    Closed,
}

/// A table of the provider.
pub(super) struct Known {
    remote: Rc<RemoteTable>,
    shape: Rc<Shape>,
    /// The encoded relation message.
    description: Vec<u8>,
    gate: Gate,
    /// Its local counterpart, until that changes.
    target: Option<Target>,
    /// The local table's deduplication key, computed on first use.
    marks: Option<Rc<Marks>>,
    counters: Option<&'static TableCounters>,
    /// The executor state cached from an earlier transaction.
    kept: Option<Kept>,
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

/// All described tables, and those that the current transaction has opened.
pub(crate) struct Tables {
    subscription_id: i32,
    known: FxHashMap<u32, Known>,
    /// The sync states of tables that are being copied, by schema and name.
    gates: HashMap<(String, String), Gate>,
    open: Vec<(u32, Opened)>,
    /// The number of cached executor states, at most [`MAX_OPEN`].
    kept: usize,
    /// Those whose definition changed while they were open.
    outdated: Vec<u32>,
}

impl Tables {
    pub(crate) fn new(subscription_id: i32) -> Tables {
        inval::register();
        Tables {
            subscription_id,
            known: FxHashMap::default(),
            gates: HashMap::new(),
            open: Vec::new(),
            kept: 0,
            outdated: Vec::new(),
        }
    }

    /// Stores or replaces the provider's description of a table.
    pub(crate) fn describe(&mut self, relation: &codec::Relation<'_>) {
        if let Some(place) = self.open.iter().position(|(id, _)| *id == relation.id) {
            self.open.swap_remove(place).1.close();
        }
        let remote = RemoteTable::new(relation);
        let known = Known {
            gate: gate(&self.gates, &remote),
            shape: Rc::new(shape(&remote)),
            description: encoded(relation),
            remote: Rc::new(remote),
            target: None,
            marks: None,
            counters: None,
            kept: None,
        };
        if let Some(before) = self.known.insert(relation.id, known)
            && let Some(kept) = before.kept
        {
            self.kept -= 1;
            kept.forget();
        }
    }

    /// Replaces the sync states of all tables.
    pub(super) fn set_gates(&mut self, gates: HashMap<(String, String), Gate>) {
        for known in self.known.values_mut() {
            known.gate = gate(&gates, &known.remote);
        }
        self.gates = gates;
    }

    /// Makes the stream skip one table until the sync states are replaced.
    pub(super) fn close_gate(&mut self, schema: String, name: String) {
        let mut gates = core::mem::take(&mut self.gates);
        gates.insert((schema, name), Gate::Closed);
        self.set_gates(gates);
    }

    /// Whether a transaction that ends at this position of the provider may change the table.
    pub(super) fn may_change(&self, id: u32, end_lsn: u64) -> bool {
        if self.gates.is_empty() {
            return true;
        }
        match self.known.get(&id).map(|known| known.gate) {
            Some(Gate::Closed) => false,
            Some(Gate::Beyond(position)) => end_lsn > position,
            Some(Gate::Open) | None => true,
        }
    }

    /// The same for a TRUNCATE. It names the partition, while the table being copied may be an ancestor.
    pub(super) fn may_truncate(&mut self, id: u32, end_lsn: u64) -> Result<bool, TruncateError> {
        if self.gates.is_empty() {
            return Ok(true);
        }
        if !self.may_change(id, end_lsn) {
            return Ok(false);
        }
        self.resolve(id)?;
        Ok(self.above(id)?.iter().all(|name| match self.gates.get(name) {
            Some(Gate::Closed) => false,
            Some(Gate::Beyond(position)) => end_lsn > *position,
            Some(Gate::Open) | None => true,
        }))
    }

    /// The local partition ancestors of a table, by schema and name.
    pub(super) fn above(&self, id: u32) -> Result<Vec<(String, String)>, TruncateError> {
        let table = self.described(id)?.1;
        Ok(bgworker::with_latest_snapshot(|| {
            subscription_tables::tables_above(&table.namespace, &table.name)
        })?)
    }

    /// Whether a copy of the table is pending.
    pub(super) fn awaits_copy(&self, id: u32) -> bool {
        self.known
            .get(&id)
            .is_some_and(|known| known.gate == Gate::Closed)
    }

    /// The table, opened in the current transaction.
    pub(crate) fn open(
        &mut self,
        id: u32,
    ) -> Result<(&Target, &mut Opened, Option<&'static TableCounters>), ApplyError> {
        let place = match self.open.iter().position(|(open, _)| *open == id) {
            // Those in steady use come to the front, where they are found at once.
            Some(place) if place >= 8 => {
                self.open.swap(place, place / 2);
                place / 2
            }
            Some(place) => place,
            None => {
                if self.open.len() >= MAX_OPEN {
                    self.close();
                }
                let opened = self.open_now(id)?;
                self.open.push((id, opened));
                self.open.len() - 1
            }
        };
        let known = self.known.get(&id).ok_or(ApplyError::UnknownTable(id))?;
        let target = known.target.as_ref().ok_or(ApplyError::UnknownTable(id))?;
        Ok((target, &mut self.open[place].1, known.counters))
    }

    fn open_now(&mut self, id: u32) -> Result<Opened, ApplyError> {
        if let Some(known) = self.known.get_mut(&id)
            && known.kept.is_some()
        {
            let target = known.target.as_ref();
            let opened = target.and_then(|target| Kept::resume(&mut known.kept, target));
            self.kept -= 1;
            if let Some(opened) = opened {
                return Ok(opened);
            }
            if let Some(kept) = known.kept.take() {
                kept.forget();
            }
        }
        loop {
            self.resolve(id)?;
            let oid = self.target(id)?.oid;
            exec::lock_table(oid);
            // Taking the lock may have processed an invalidation of the target.
            self.forget_changed();
            if let Some(target) = self.known.get(&id).and_then(|known| known.target.as_ref())
                && target.oid == oid
            {
                return Opened::open(target);
            }
        }
    }

    /// The local counterpart of a table that the provider has described.
    pub(crate) fn resolve(&mut self, id: u32) -> Result<(), ApplyError> {
        self.forget_changed();
        let subscription_id = self.subscription_id;
        let known = self.known.get_mut(&id).ok_or(ApplyError::UnknownTable(id))?;
        if known.target.is_none() {
            let mut target = Target::resolve(&known.remote)?;
            if !matches!(target.key, Key::Index { .. }) || !target.merges.is_empty() {
                let (schema, name) = (&known.remote.namespace, &known.remote.name);
                target.came =
                    bgworker::with_latest_snapshot(|| copied_progress::came(subscription_id, schema, name))
                        .map_err(|error| ApplyError::Catalog(error.to_string()))?;
            }
            known.counters = table_stats::counters(subscription_id, target.oid.to_u32());
            known.target = Some(target);
            known.marks = None;
        }
        Ok(())
    }

    /// The table's shape on the provider, from which digests are computed.
    pub(crate) fn shape(&self, id: u32) -> Result<Rc<Shape>, ApplyError> {
        let known = self.known.get(&id).ok_or(ApplyError::UnknownTable(id))?;
        Ok(Rc::clone(&known.shape))
    }

    /// The table's deduplication key on this node. A missing or incompatible table is assumed to be as on the provider,
    /// so that its changes are still recognized after it is fixed.
    pub(super) fn marks(&mut self, id: u32) -> Result<Rc<Marks>, ApplyError> {
        let resolved = self.resolve(id).is_ok();
        let known = self.known.get_mut(&id).ok_or(ApplyError::UnknownTable(id))?;
        let (shape, remote) = (&known.shape, &known.remote);
        let marks = |key, merges| Rc::new(Marks::new(shape, remote.key_places().collect(), key, merges));
        let Some(target) = known.target.as_ref().filter(|_| resolved) else {
            let key = remote.key_places().filter(|_| !remote.full_identity);
            return Ok(marks(
                key.collect(),
                remote.columns.iter().any(|column| column.counted),
            ));
        };
        let of_target = || match &target.key {
            Key::Index { columns, .. } => marks(columns.clone(), !target.merges.is_empty()),
            Key::Full | Key::None => marks(Vec::new(), !target.merges.is_empty()),
        };
        Ok(Rc::clone(known.marks.get_or_insert_with(of_target)))
    }

    /// The provider's description of a table, encoded and decoded.
    pub(crate) fn described(&self, id: u32) -> Result<(&[u8], &RemoteTable), ApplyError> {
        let known = self.known.get(&id).ok_or(ApplyError::UnknownTable(id))?;
        Ok((&known.description, &known.remote))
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
            if self.kept >= MAX_OPEN {
                open.close();
            } else if let Some(known) = self.known.get_mut(&id) {
                known.kept = open.close_and_keep();
                self.kept += usize::from(known.kept.is_some());
            } else {
                open.close();
            }
        }
        self.forget_outdated();
    }

    /// Abandons the open tables after an abort has released them.
    pub(super) fn forget_open(&mut self) {
        for (_, open) in self.open.drain(..) {
            open.abandon();
        }
        self.forget_outdated();
    }

    fn forget_outdated(&mut self) {
        for id in self.outdated.drain(..) {
            if let Some(known) = self.known.get_mut(&id) {
                known.target = None;
            }
        }
    }

    /// Drops invalidated targets. An open one stays until it is closed: its table is locked, so only privileges and
    /// indexes can change meanwhile.
    fn forget_changed(&mut self) {
        let changed = inval::take();
        let is_changed = |target: &Target| match &changed {
            Invalidated::Nothing => false,
            Invalidated::All => true,
            Invalidated::Relations(oids) => oids.contains(&target.oid),
        };
        if matches!(changed, Invalidated::Nothing) {
            return;
        }
        let in_use: Vec<u32> = self.open.iter().map(|(id, _)| *id).collect();
        self.kept = 0;
        for (id, known) in &mut self.known {
            if let Some(kept) = known.kept.take() {
                kept.forget();
            }
            if !known.target.as_ref().is_some_and(&is_changed) {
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

/// Encodes a relation message. That cannot fail for one that was decoded.
fn encoded(relation: &codec::Relation<'_>) -> Vec<u8> {
    let mut encoder = codec::Encoder::new();
    match encoder.relation(relation) {
        Ok(()) => encoder.as_bytes().to_vec(),
        Err(_) => Vec::new(),
    }
}

fn shape(remote: &RemoteTable) -> Shape {
    // With REPLICA IDENTITY FULL, several rows may be equal.
    let columns = remote.columns.iter();
    let columns = columns.map(|column| (column.name.as_str(), column.key && !remote.full_identity));
    Shape::new(&remote.namespace, &remote.name, columns)
}

fn gate(gates: &HashMap<(String, String), Gate>, remote: &RemoteTable) -> Gate {
    if gates.is_empty() {
        return Gate::Open;
    }
    let name = (remote.namespace.clone(), remote.name.clone());
    gates.get(&name).copied().unwrap_or(Gate::Open)
}
