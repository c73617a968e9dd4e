//! `PrefetchTable`: a table or partition opened for one batch of prefetch, with the remote columns of its keys.
#![allow(unsafe_code)]

use pg_ha_replication::protocol::codec::{Column, OldKind, Tuple};
use pgrx::pg_sys;

use crate::logical::apply::exec::build_tuple::datum_of;
use crate::logical::apply::exec::lookup;
use crate::logical::apply::exec::target::{LookupKey, Target};
use crate::pg::datum::same_image;
use crate::pg::prefetch::btree::Btree;
use crate::pg::prefetch::{open_without_waiting, routing};
use crate::pg::{compat, datum, xact};

/// The most row versions whose pages are requested for one key.
const MAX_VERSIONS: usize = 4;

/// A row of the stream, whose values are converted on demand.
pub(super) struct RemoteRow<'a> {
    target: &'a Target,
    columns: Vec<Column<'a>>,
}

impl<'a> RemoteRow<'a> {
    pub(super) fn new(target: &'a Target, kind: OldKind, tuple: &Tuple<'a>) -> RemoteRow<'a> {
        let mut columns = vec![Column::Unchanged; target.columns.len()];
        for (position, value) in tuple.columns().enumerate() {
            let col_idx = match kind {
                OldKind::Full => Some(position),
                OldKind::Key => target.key_columns.get(position).copied(),
            };
            if let Some(column) = col_idx.and_then(|col_idx| columns.get_mut(col_idx)) {
                *column = value;
            }
        }
        RemoteRow { target, columns }
    }

    /// The value of a column, which is None for null; or None if it was not sent or is invalid.
    fn value(&self, col_idx: usize) -> Option<Option<pg_sys::Datum>> {
        xact::require();
        match &self.columns[col_idx] {
            Column::Unchanged => None,
            value => datum_of(self.target, &self.target.columns[col_idx], value).ok(),
        }
    }

    /// The values of several columns, if all are known.
    pub(super) fn values(&self, columns: &[usize]) -> Option<Vec<Option<pg_sys::Datum>>> {
        xact::require();
        let value = |col_idx: &usize| self.value(*col_idx);
        columns.iter().map(value).collect()
    }
}

/// A B-tree whose keys can be made from remote rows.
pub(super) struct PrefetchIndex {
    pub(super) btree: Btree,
    /// The remote column of each key column.
    pub(super) columns: Vec<usize>,
}

/// Everything here is released by the rollback of the batch's subtransaction.
pub(super) struct PrefetchTable {
    pub(super) relation: pg_sys::Relation,
    /// For a partitioned table: the remote columns of its partition key.
    pub(super) partition_key: Option<Vec<usize>>,
    pub(super) indexes: Vec<PrefetchIndex>,
    /// The position in `indexes` of the one by which the applier finds rows.
    key_index: Option<usize>,
    /// The attribute number and remote column of each indexed column. A change of one rules out a HOT update.
    indexed: Vec<(i16, usize)>,
    /// Set up by the first search.
    search: Option<Search>,
}

/// The state for searches by key.
struct Search {
    scan: pg_sys::IndexScanDesc,
    keys: Vec<pg_sys::ScanKeyData>,
    row: *mut pg_sys::TupleTableSlot,
}

impl PrefetchTable {
    /// Opens a target or one of its partitions. None if it is locked, or if its pages cannot be predicted.
    ///
    /// # Safety
    /// In a transaction. `root` is the target's table, open and locked, and the target is up to date.
    pub(super) unsafe fn open(
        target: &Target,
        root: pg_sys::Relation,
        oid: pg_sys::Oid,
    ) -> Option<PrefetchTable> {
        // SAFETY: the caller's promise; relations stay open, and their catalog rows readable, until the rollback.
        unsafe {
            let relation = open_without_waiting(oid)?;
            let remote = |attribute: &i16| remote_column(target, root, relation, *attribute);
            let mut table = PrefetchTable {
                relation,
                partition_key: None,
                indexes: Vec::new(),
                key_index: None,
                indexed: Vec::new(),
                search: None,
            };
            let form = &*(*relation).rd_rel;
            if form.relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE {
                let attributes = routing::key_attributes(relation)?;
                table.partition_key = Some(attributes.iter().map(remote).collect::<Option<_>>()?);
                return Some(table);
            }
            if form.relam != pg_sys::HEAP_TABLE_AM_OID {
                return None;
            }
            let list = pg_sys::RelationGetIndexList(relation);
            for position in 0..list.as_ref().map_or(0, |list| list.length) {
                let Some(index) = open_without_waiting(pg_sys::list_nth_oid(list, position)) else {
                    continue;
                };
                let form = &*(*index).rd_index;
                let attributes = form.indkey.values.as_slice(form.indnatts as usize);
                let columns: Vec<Option<usize>> = attributes.iter().map(remote).collect();
                for (attribute, col_idx) in attributes.iter().zip(&columns) {
                    let column = col_idx.map(|col_idx| (*attribute, col_idx));
                    let column = column.filter(|column| !table.indexed.contains(column));
                    table.indexed.extend(column);
                }
                let is_partial = !pg_sys::heap_attisnull(
                    (*index).rd_indextuple,
                    pg_sys::Anum_pg_index_indpred as i32,
                    core::ptr::null_mut(),
                );
                let key_columns = columns[..form.indnkeyatts as usize].iter().copied();
                if form.indisvalid
                    && !is_partial
                    && let Some(columns) = key_columns.collect::<Option<Vec<usize>>>()
                    && let Some(btree) = Btree::of(index)
                {
                    if form.indisunique
                        && matches!(&target.key, LookupKey::Index { columns: key, .. } if *key == columns)
                    {
                        table.key_index.get_or_insert(table.indexes.len());
                    }
                    table.indexes.push(PrefetchIndex { btree, columns });
                }
            }
            Some(table)
        }
    }

    /// The index by which the applier finds rows.
    pub(super) fn key_index(&self) -> Option<&PrefetchIndex> {
        self.indexes.get(self.key_index?)
    }

    /// The locations that the key index has for a key. Reads the leaf, but not the table.
    ///
    /// # Safety
    /// `key` has a value for each column of [`Self::key_index`].
    pub(super) unsafe fn locations(&mut self, key: &[pg_sys::Datum]) -> Vec<pg_sys::ItemPointerData> {
        // SAFETY: an ordinary index scan; the keys are copied by each rescan.
        unsafe {
            if self.search.is_none() {
                self.search = self.begin_search();
            }
            let Some(search) = &mut self.search else {
                return Vec::new();
            };
            for (scan_key, value) in search.keys.iter_mut().zip(key) {
                scan_key.sk_argument = *value;
            }
            let (keys, count) = (search.keys.as_mut_ptr(), search.keys.len() as i32);
            pg_sys::index_rescan(search.scan, keys, count, core::ptr::null_mut(), 0);
            let forward = pg_sys::ScanDirection::ForwardScanDirection;
            core::iter::from_fn(|| pg_sys::index_getnext_tid(search.scan, forward).as_ref().copied())
                .take(MAX_VERSIONS)
                .collect()
        }
    }

    /// # Safety
    /// The table is still open, and a snapshot active.
    unsafe fn begin_search(&self) -> Option<Search> {
        let index = self.key_index()?;
        let mut keys = vec![pg_sys::ScanKeyData::default(); index.columns.len()];
        let (index, count) = (index.btree.index, keys.len() as i32);
        // SAFETY: the caller's promise; the snapshot stays active for the whole batch.
        unsafe {
            lookup::equality_keys(index, &mut keys).then(|| Search {
                scan: compat::index_beginscan(self.relation, index, pg_sys::GetActiveSnapshot(), count),
                keys,
                row: pg_sys::table_slot_create(self.relation, core::ptr::null_mut()),
            })
        }
    }

    /// Whether an update of the row at one of these locations will probably be HOT, and so write to no index. Reads the
    /// row's page, and prunes it as the applier would.
    ///
    /// # Safety
    /// The locations are from [`Self::locations`].
    pub(super) unsafe fn is_hot_update(
        &self,
        locations: &[pg_sys::ItemPointerData],
        new: &RemoteRow<'_>,
    ) -> bool {
        let Some(Search { scan, row, .. }) = self.search else {
            return false;
        };
        // SAFETY: the table is a heap, so the scan has a heap's state; the slot pins the row's page.
        unsafe {
            let fetch = (*scan).xs_heapfetch;
            let found = locations.iter().copied().any(|mut location| {
                let (snapshot, mut again, mut dead) = ((*scan).xs_snapshot, false, false);
                pg_sys::table_index_fetch_tuple(fetch, &mut location, snapshot, row, &mut again, &mut dead)
            });
            if !found {
                return false;
            }
            let buffer = (*fetch.cast::<pg_sys::IndexFetchHeapData>()).xs_cbuf;
            pg_sys::LockBuffer(buffer, pg_sys::BUFFER_LOCK_SHARE as compat::heap::BufferLockMode);
            let free = pg_sys::PageGetHeapFreeSpace(pg_sys::BufferGetPage!(buffer).get());
            pg_sys::LockBuffer(buffer, pg_sys::BUFFER_LOCK_UNLOCK as compat::heap::BufferLockMode);
            let length = (*pg_sys::ExecFetchSlotHeapTuple(row, false, core::ptr::null_mut())).t_len;
            let is_unchanged = |(attribute, col_idx): &(i16, usize)| {
                let column = compat::attribute((*self.relation).rd_att, *attribute as usize - 1);
                let mut null = false;
                let old = pg_sys::slot_getattr(row, i32::from(*attribute), &mut null);
                match new.value(*col_idx) {
                    None => true,
                    Some(None) => null,
                    Some(Some(_)) if null => false,
                    // Fetching it could wait for a lock on the TOAST table.
                    Some(Some(_)) if column.attlen == -1 && datum::is_external_ondisk(old) => false,
                    Some(Some(new)) => same_image(old, new, column.attbyval, column.attlen),
                }
            };
            free >= length as usize && self.indexed.iter().all(is_unchanged)
        }
    }
}

/// The remote column that fills an attribute of the target or of one of its partitions. None for an expression, for a
/// column that is not sent, and if converting its values could run a user's code.
///
/// # Safety
/// As [`PrefetchTable::open`]; `relation` is open, and has this attribute unless it is 0.
unsafe fn remote_column(
    target: &Target,
    root: pg_sys::Relation,
    relation: pg_sys::Relation,
    attribute: i16,
) -> Option<usize> {
    let index = usize::try_from(attribute).ok()?.checked_sub(1)?;
    // SAFETY: both descriptors belong to open relations, and have the columns that are read.
    unsafe {
        let wanted = compat::attribute((*relation).rd_att, index);
        let col_idx = target.columns.iter().position(|column| {
            let local = compat::attribute((*root).rd_att, column.index);
            local.atttypid == wanted.atttypid && local.attname.data == wanted.attname.data
        })?;
        has_plain_input(wanted.atttypid).then_some(col_idx)
    }
}

/// Whether a type's input cannot reach a domain's constraints: a built-in type, an enum, or an extension's base type.
/// OID alias types are left out, because their input needs privileges on schemas.
fn has_plain_input(type_oid: pg_sys::Oid) -> bool {
    xact::require();
    if type_oid.to_u32() < pg_sys::FirstGenbkiObjectId {
        return !datum::is_oid_alias(type_oid);
    }
    // SAFETY: catalog look-ups.
    unsafe {
        match pg_sys::get_typtype(type_oid) as u8 {
            pg_sys::TYPTYPE_ENUM => true,
            pg_sys::TYPTYPE_BASE => pg_sys::get_element_type(type_oid) == pg_sys::InvalidOid,
            _ => false,
        }
    }
}
