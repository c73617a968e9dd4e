//! Row versions: key digests, and the recorded versions of rows in `ha.row_versions`.
//!
//! All rows of a table copy have the copy's commit time and replication origin. The true version of a row that is
//! younger than the conflict horizon is recorded in `ha.row_versions`. The origin shows whether a row was copied, so
//! most rows need no lookup.
//!
//! A row is identified by the oid of its table (the root, for a partition) and a [`KeyDigest`]. The digest covers,
//! for each column of the key ([`row_identity::key_index`]), the value's length in bytes, a colon and the value as text.
//! Every server computes the same digest.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;

use pg_ha_replication::conflict::key_text;
use pg_ha_replication::conflict::tombstone_batch::{self, DIGEST_BYTES};
use pgrx::pg_sys;
use rustc_hash::{FxBuildHasher, FxHashMap};
use sha2::{Digest, Sha256};

use super::commit_info::{CommitInfo, KeyTombstones};
use super::normal_key::{KeyType, append_part, decimal};
use super::{delete_buffer, sync_versions, tombstones};
use crate::logical::catalog::row_identity;
use crate::pg::origin::Origin;
use crate::pg::process_cell::{ProcessCell, ProcessRefCell};
use crate::pg::stored_row::StoredRow;
use crate::pg::systable::get_partition_ancestors;
use crate::pg::{compat, datum, inval, server, xact};
use crate::shmem::tombstone_hints;

/// The first microsecond of the year 1. Earlier times are printed with "BC" after the zone.
const FIRST_AD: i64 = -63_082_281_600_000_000;

/// The digests of a row's key.
#[derive(Clone)]
pub(crate) struct KeyDigest {
    /// Of the key as it is spelled. `ha.row_versions` uses it, since an entry there is about one stored row.
    pub(crate) exact: Vec<u8>,
    /// Of the key's normal form, where that is another text.
    normal: Option<Vec<u8>>,
    /// The packed key, if that form is one integer.
    packed: Option<[u8; DIGEST_BYTES]>,
}

impl KeyDigest {
    /// The bytes shared by all keys that the index treats as equal. Tombstones and parked rows are stored under it.
    pub(crate) fn identity(&self) -> &[u8] {
        self.normal.as_ref().unwrap_or(&self.exact)
    }

    /// The digests under which a tombstone or parked row may be found: version 0.1.0 stored the exact one.
    pub(crate) fn all(&self) -> impl Iterator<Item = &[u8]> {
        self.normal.as_deref().into_iter().chain([self.exact.as_slice()])
    }

    /// [`Self::all`], and the packed key.
    pub(super) fn of_tombstones(&self) -> impl Iterator<Item = &[u8]> {
        self.all()
            .chain(self.packed.as_ref().map(<[u8; DIGEST_BYTES]>::as_slice))
    }

    /// See [`KeyText::compact`].
    pub(super) fn compact(&self) -> &[u8] {
        self.packed.as_ref().map_or(self.identity(), |packed| packed)
    }
}

/// The texts that a [`KeyDigest`] is computed from.
pub(crate) struct KeyText {
    exact: Vec<u8>,
    /// None as long as it equals `exact`.
    normal: Option<Vec<u8>>,
}

impl KeyText {
    fn new() -> KeyText {
        KeyText {
            exact: Vec::with_capacity(64),
            normal: None,
        }
    }

    /// Appends a column's text and its normal form.
    fn append(&mut self, printed: &[u8], normal: Option<&[u8]>) {
        if self.normal.is_some() || normal.is_some_and(|normal| normal != printed) {
            append_part(
                self.normal.get_or_insert_with(|| self.exact.clone()),
                Some(normal.unwrap_or(printed)),
            );
        }
        append_part(&mut self.exact, Some(printed));
    }

    fn normal(&self) -> &[u8] {
        self.normal.as_ref().unwrap_or(&self.exact)
    }

    /// The packed key, if it is one integer. It follows from the text, like a digest, and so survives a change of the
    /// column's type.
    fn packed(&self) -> Option<[u8; DIGEST_BYTES]> {
        key_text::as_integer(self.normal()).map(tombstone_batch::pack)
    }

    /// What the delete buffer takes: the packed key, or else [`KeyDigest::identity`].
    pub(crate) fn compact(&self) -> [u8; DIGEST_BYTES] {
        self.packed().unwrap_or_else(|| hash(self.normal()))
    }

    pub(crate) fn digest(self) -> KeyDigest {
        let digest = |text: Vec<u8>| hash(&text).to_vec();
        KeyDigest {
            packed: self.packed(),
            exact: digest(self.exact),
            normal: self.normal.map(digest),
        }
    }
}

fn hash(text: &[u8]) -> [u8; DIGEST_BYTES] {
    let mut digest = [0; DIGEST_BYTES];
    digest.copy_from_slice(&Sha256::digest(text)[..DIGEST_BYTES]);
    digest
}

/// The digest that a packed key stands for. A digest is returned as it is.
pub(super) fn expand(compact: [u8; DIGEST_BYTES]) -> [u8; DIGEST_BYTES] {
    tombstone_batch::unpack(&compact).map_or(compact, |number| {
        let mut text = KeyText::new();
        text.append(decimal(number, &mut [0; 20]), None);
        hash(&text.exact)
    })
}

/// A key of one integer column, whose values need no text.
#[derive(Clone, Copy)]
pub(crate) struct IntegerKey {
    root: pg_sys::Oid,
    number: i16,
    /// The high bits of a datum that the type does not use.
    unused_bits: u32,
}

impl IntegerKey {
    /// Like [`record_local_delete`], for a table without merge columns.
    ///
    /// # Safety
    /// In a transaction; `row` holds a row of the key's table.
    pub(crate) unsafe fn record_delete(self, row: *mut pg_sys::TupleTableSlot) {
        let mut null = false;
        // SAFETY: the column is the table's.
        let bits = unsafe { pg_sys::slot_getattr(row, self.number.into(), &mut null) }.value() as i64;
        if !null {
            let number = bits << self.unused_bits >> self.unused_bits;
            delete_buffer::record(self.root, tombstone_batch::pack(number));
        }
    }
}

/// The columns that identify a table's rows.
pub(crate) struct KeyColumns {
    /// The table itself, or the root of the partitions that it is one of.
    pub(crate) root: pg_sys::Oid,
    columns: Vec<KeyColumn>,
}

struct KeyColumn {
    /// In the table itself, from 1.
    number: i16,
    output: pg_sys::Oid,
    /// How it looks as text may depend on the time zone.
    zoned: bool,
    /// Its type, if equal values can have different texts.
    variants: Option<KeyType>,
}

static KEYS: ProcessRefCell<FxHashMap<pg_sys::Oid, Option<Rc<KeyColumns>>>> =
    ProcessRefCell::new(FxHashMap::with_hasher(FxBuildHasher));
/// The invalidation generation of `KEYS`.
static GENERATION: ProcessCell<u64> = ProcessCell::new(0);

thread_local! {
    // A backend has one thread, and nothing is called while one of these is borrowed.
    /// Whether each origin is a table sync origin. A mapped origin number is never reused.
    static SYNC_ORIGINS: RefCell<HashMap<u16, bool>> = RefCell::new(HashMap::new());
    /// The most recent origin that is not a table sync origin.
    static ORDINARY: Cell<u16> = const { Cell::new(0) };
}

fn is_sync_origin(origin: u16) -> bool {
    if origin == ORDINARY.get() {
        return false;
    }
    let known = SYNC_ORIGINS.with_borrow(|known| known.get(&origin).copied());
    let is = known.unwrap_or_else(|| {
        let is = Origin(origin).is_tablesync_origin();
        if let Some(is) = is {
            SYNC_ORIGINS.with_borrow_mut(|known| known.insert(origin, is));
        }
        is.unwrap_or(false)
    });
    if !is && known.is_some() {
        ORDINARY.set(origin);
    }
    is
}

/// The recorded version of a row that `xmin` wrote, if any. Only looked up for copied rows, and in tables that have
/// recorded versions.
pub(crate) fn true_version(
    commit: CommitInfo,
    xmin: pg_sys::TransactionId,
    row: StoredRow,
) -> Option<CommitInfo> {
    let unrecorded = matches!(commit, CommitInfo::CurrentTransaction)
        .then(sync_versions::unrecorded)
        .flatten();
    let copied = unrecorded.is_some()
        || matches!(commit, CommitInfo::Transaction { origin, .. } | CommitInfo::InDoubt { origin, .. }
            if origin != 0 && is_sync_origin(origin));
    // SAFETY: the slot's table is open; its columns are read as its own definition says.
    unsafe {
        let table = row.table();
        if !copied && !tombstone_hints::has_versions(table.to_u32()) {
            return None;
        }
        let Some(key) = key_columns(table) else {
            // Only a rewrite records anything about rows without a key.
            return tombstones::recorded_version((table, table), tombstones::WHOLE_TABLE, xmin);
        };
        tombstones::recorded_version((key.root, table), &key.digest_of_row(row.slot())?.exact, xmin)
            .or(unrecorded)
    }
}

/// The attribute numbers of the row's delta columns that are NULL in its newest version but hold a number here.
pub(crate) fn recorded_nulls(row: StoredRow) -> Vec<i16> {
    // SAFETY: the key is that of the row's own table.
    unsafe {
        let table = row.table();
        if !tombstone_hints::has_versions(table.to_u32()) {
            return Vec::new();
        }
        let identity = key_columns(table).and_then(|key| Some((key.root, key.digest_of_row(row.slot())?)));
        identity.map_or_else(Vec::new, |(root, name)| {
            tombstones::recorded_nulls(root, &name.exact, row.writer())
        })
    }
}

/// The identity of the row in a slot: its table and key digest.
///
/// # Safety
/// In a transaction; `row` holds a row of the table, which is locked.
pub(crate) unsafe fn name_of_slot(
    table: pg_sys::Oid,
    row: *mut pg_sys::TupleTableSlot,
) -> Option<(pg_sys::Oid, KeyDigest)> {
    // SAFETY: the key is that of the table whose row is in the slot.
    unsafe {
        let key = key_columns(table)?;
        Some((key.root, key.digest_of_row(row)?))
    }
}

/// The relation under which a table's rows are identified. In a transaction, with the table locked.
pub(crate) fn root_of(table: pg_sys::Oid) -> Option<pg_sys::Oid> {
    key_columns(table).map(|key| key.root)
}

/// Records a tombstone for a row that a local backend deleted or whose key it changed.
///
/// # Safety
/// In a transaction; `row` holds a row of the table that its slot names.
pub(crate) unsafe fn record_local_delete(
    table: pg_sys::Oid,
    row: *mut pg_sys::TupleTableSlot,
    has_generations: bool,
) {
    // SAFETY: the caller's promise; the table is locked by the statement that deletes.
    unsafe {
        if let Some(key) = key_columns(table)
            && let Some(text) = key.text_of_row(row)
        {
            if !has_generations {
                return delete_buffer::record(key.root, text.compact());
            }
            let name = text.digest();
            let step = name
                .of_tombstones()
                .map(|digest| (key.root, digest))
                .chain([(table, tombstones::WHOLE_TABLE)])
                .filter(|(relation, _)| tombstone_hints::tombstone_count(relation.to_u32()) != 0)
                .filter_map(|(relation, key)| tombstones::own_tombstone_step(relation, key))
                .max()
                .map_or(0, |step| step.saturating_add(1));
            tombstones::record_tombstone(key.root, name.identity(), step, None);
        }
    }
}

/// The newest tombstone for the key of a row that a backend is about to write. `before`: the row that it replaces, if
/// any. `newer`: returns the newer of two tombstones.
///
/// A row can take a key only after a concurrent delete of that key has ended. The server waits for that when it writes
/// the row, which is too late for the pre-image, so this function waits for the deleting transaction.
///
/// # Safety
/// In a transaction; the slots hold rows of the table, which is locked.
pub(crate) unsafe fn newest_tombstone(
    table: pg_sys::Oid,
    row: *mut pg_sys::TupleTableSlot,
    before: Option<*mut pg_sys::TupleTableSlot>,
    newer: &mut dyn FnMut((CommitInfo, u32), (CommitInfo, u32)) -> (CommitInfo, u32),
) -> Option<KeyTombstones> {
    // SAFETY: the key is that of the table whose rows are in the slots.
    unsafe {
        let key = key_columns(table)?;
        if tombstone_hints::tombstone_count(key.root.to_u32()) == 0
            && tombstone_hints::tombstone_count(table.to_u32()) == 0
        {
            return None;
        }
        let name = key.digest_of_row(row)?;
        let found = tombstones::newest_tombstone(key.root, table, &name, newer);
        // If this transaction deleted the key, others wait for it, so it must not wait for them.
        let is_own = found
            .as_ref()
            .is_some_and(|found_tombstones| found_tombstones.own.is_some());
        let takes_key = before.is_none_or(|before| !key.is_same(before, row));
        if takes_key && !is_own && tombstones::wait_for_tombstones(key.root, &name) {
            return tombstones::newest_tombstone(key.root, table, &name, newer);
        }
        found
    }
}

/// Whether an update changes the key.
///
/// # Safety
/// In a transaction, with the table locked; both slots hold rows of it.
pub(crate) unsafe fn changes_key(
    table: pg_sys::Oid,
    old: *mut pg_sys::TupleTableSlot,
    new: *mut pg_sys::TupleTableSlot,
) -> bool {
    // SAFETY: the key is that of the table whose rows are in the slots.
    unsafe { key_columns(table).is_some_and(|key| !key.is_same(old, new)) }
}

impl KeyColumns {
    /// Their attribute numbers in the table itself.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = i16> {
        self.columns.iter().map(|column| column.number)
    }

    pub(crate) fn integer_key(&self) -> Option<IntegerKey> {
        let [column] = &self.columns[..] else { return None };
        Some(IntegerKey {
            root: self.root,
            number: column.number,
            unused_bits: match column.output.to_u32() {
                pg_sys::F_INT2OUT => 48,
                pg_sys::F_INT4OUT => 32,
                pg_sys::F_INT8OUT => 0,
                _ => return None,
            },
        })
    }

    /// The text of a key whose values `value_of` gives by attribute number. None if it lacks one.
    ///
    /// # Safety
    /// Each value has the type of its column.
    pub(crate) unsafe fn text_of_values<E>(
        &self,
        mut value_of: impl FnMut(i16) -> Result<Option<pg_sys::Datum>, E>,
    ) -> Result<Option<KeyText>, E> {
        let mut text = KeyText::new();
        for column in &self.columns {
            let Some(value) = value_of(column.number)? else {
                return Ok(None);
            };
            // SAFETY: the value is this column's.
            unsafe { column.append(value, &mut text) };
        }
        Ok(Some(text))
    }

    /// Whether two rows have the same bytes in all columns of the key.
    ///
    /// # Safety
    /// Both slots hold rows of the table.
    unsafe fn is_same(&self, one: *mut pg_sys::TupleTableSlot, other: *mut pg_sys::TupleTableSlot) -> bool {
        self.columns.iter().all(|column| {
            let number = i32::from(column.number);
            let (mut null, mut other_null) = (false, false);
            // SAFETY: the columns are the table's, and their values of its types.
            unsafe {
                let value = pg_sys::slot_getattr(one, number, &mut null);
                let other_value = pg_sys::slot_getattr(other, number, &mut other_null);
                let attribute = compat::attribute((*one).tts_tupleDescriptor, column.number as usize - 1);
                null == other_null
                    && (null || datum::same_image(value, other_value, attribute.attbyval, attribute.attlen))
            }
        })
    }

    /// # Safety
    /// In a transaction; `row` holds a row of the table.
    pub(crate) unsafe fn digest_of_row(&self, row: *mut pg_sys::TupleTableSlot) -> Option<KeyDigest> {
        // SAFETY: the slot holds a row of the key's table.
        unsafe { self.text_of_row(row) }.map(KeyText::digest)
    }

    /// # Safety
    /// In a transaction; `row` holds a row of the table.
    unsafe fn text_of_row(&self, row: *mut pg_sys::TupleTableSlot) -> Option<KeyText> {
        let mut text = KeyText::new();
        // SAFETY: the columns are the table's.
        unsafe {
            for column in &self.columns {
                let mut null = false;
                let value = pg_sys::slot_getattr(row, i32::from(column.number), &mut null);
                if null {
                    return None;
                }
                column.append(value, &mut text);
            }
            Some(text)
        }
    }
}

impl KeyColumn {
    /// # Safety
    /// The value is one of the column's type.
    unsafe fn append(&self, value: pg_sys::Datum, text: &mut KeyText) {
        // SAFETY: an output function for the value's type; it returns nul-terminated text.
        let print = |output| unsafe {
            core::ffi::CStr::from_ptr(pg_sys::OidOutputFunctionCall(output, value)).to_bytes()
        };
        // SAFETY: reads a setting of this process.
        let is_iso = unsafe { pg_sys::DateStyle } == pg_sys::USE_ISO_DATES as i32;
        let number = value.value() as i64;
        let mut digits = [0; 20];
        // The common types have no variants. Their canonical text costs a fraction if no setting is changed for it.
        match self.output.to_u32() {
            pg_sys::F_INT2OUT => text.append(decimal(i64::from(number as i16), &mut digits), None),
            pg_sys::F_INT4OUT => text.append(decimal(i64::from(number as i32), &mut digits), None),
            pg_sys::F_INT8OUT => text.append(decimal(number, &mut digits), None),
            pg_sys::F_DATE_OUT | pg_sys::F_TIMESTAMP_OUT if is_iso => text.append(print(self.output), None),
            pg_sys::F_TIMESTAMPTZ_OUT if is_iso && (FIRST_AD..i64::MAX).contains(&number) => {
                text.append(&[print(pg_sys::F_TIMESTAMP_OUT.into()), b"+00"].concat(), None);
            }
            _ => {
                // SAFETY: the value has the column's type, or one that its index compares it as.
                let normalize = |compared: KeyType| unsafe { compared.normalize(value) };
                let both = || (print(self.output), self.variants.map(normalize));
                let (printed, normal) = if self.zoned {
                    server::with_canonical(both)
                } else {
                    both()
                };
                text.append(printed, normal.as_deref());
            }
        }
    }
}

/// The key columns of a table, cached.
pub(crate) fn key_columns(table: pg_sys::Oid) -> Option<Rc<KeyColumns>> {
    xact::require();
    inval::register();
    let generation = inval::generation();
    if GENERATION.replace(generation) != generation {
        KEYS.with_borrow_mut(FxHashMap::clear);
    }
    if let Some(known) = KEYS.with_borrow(|known| known.get(&table).cloned()) {
        return known;
    }
    let found = read_key_columns(table).map(Rc::new);
    KEYS.with_borrow_mut(|known| known.insert(table, found.clone()));
    found
}

fn read_key_columns(table: pg_sys::Oid) -> Option<KeyColumns> {
    // SAFETY: relations are closed before return; a table above a locked one cannot go away. Columns are those of valid
    // indexes and descriptors.
    unsafe {
        let root = if pg_sys::get_rel_relispartition(table) {
            let ancestors = pg_sys::ffi::pg_guard_ffi_boundary(|| get_partition_ancestors(table));
            if ancestors.is_null() {
                table
            } else {
                pg_sys::list_nth_oid(ancestors, (*ancestors).length - 1)
            }
        } else {
            table
        };
        let relation = pg_sys::table_open(root, pg_sys::AccessShareLock as i32);
        let index = row_identity::key_index(relation);
        let mut names = Vec::new();
        if index != pg_sys::InvalidOid {
            let index = pg_sys::index_open(index, pg_sys::AccessShareLock as i32);
            let form = &*(*index).rd_index;
            let attributes = form.indkey.values.as_slice(form.indnkeyatts as usize);
            for (position, attribute) in attributes.iter().enumerate() {
                if *attribute > 0 {
                    let column = compat::attribute((*relation).rd_att, *attribute as usize - 1);
                    // An index may compare a citext column as text, and has its own collation.
                    let compared = match *(*index).rd_opcintype.add(position) {
                        pg_sys::TEXTOID => pg_sys::TEXTOID,
                        _ => column.atttypid,
                    };
                    let compared = KeyType::new(
                        compared,
                        column.atttypmod,
                        *(*index).rd_indcollation.add(position),
                    );
                    names.push((datum::identifier(column.attname.data.as_ptr()), compared));
                }
            }
            pg_sys::index_close(index, pg_sys::AccessShareLock as i32);
        }
        pg_sys::table_close(relation, pg_sys::AccessShareLock as i32);
        if names.is_empty() {
            return None;
        }
        let relation = pg_sys::table_open(table, pg_sys::AccessShareLock as i32);
        let descriptor = (*relation).rd_att;
        let columns = names
            .into_iter()
            .map(|(name, compared)| {
                let number = (0..(*descriptor).natts as usize).find(|number| {
                    let column = compat::attribute(descriptor, *number);
                    !column.attisdropped && datum::identifier(column.attname.data.as_ptr()) == name
                })?;
                let type_oid = compat::attribute(descriptor, number).atttypid;
                let (mut output, mut varlena) = (pg_sys::InvalidOid, false);
                pg_sys::getTypeOutputInfo(type_oid, &mut output, &mut varlena);
                let (mut category, mut preferred) = (0, false);
                pg_sys::get_type_category_preferred(type_oid, &mut category, &mut preferred);
                Some(KeyColumn {
                    number: number as i16 + 1,
                    output,
                    variants: compared.has_variants().then_some(compared),
                    // Strings, booleans, and numbers that are written in one way.
                    zoned: !matches!(category as u8, b'N' | b'S' | b'B') && type_oid != pg_sys::UUIDOID
                        || matches!(type_oid, pg_sys::FLOAT4OID | pg_sys::FLOAT8OID | pg_sys::MONEYOID),
                })
            })
            .collect::<Option<Vec<_>>>();
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        columns.map(|columns| KeyColumns { root, columns })
    }
}
