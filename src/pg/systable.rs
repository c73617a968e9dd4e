//! Catalog scans without SPI, which also work under the historic snapshot of logical decoding.

mod historic;

use std::ffi::{CStr, CString};

use pgrx::pg_sys;

use super::{compat, datum};

// Exported by the server and not bound by pgrx.
unsafe extern "C-unwind" {
    pub(crate) fn get_partition_ancestors(relation: pg_sys::Oid) -> *mut pg_sys::List;
}

/// A row of a small catalog table, read column by column.
pub(crate) struct CatalogRow {
    tuple: pg_sys::HeapTuple,
    desc: pg_sys::TupleDesc,
}

impl CatalogRow {
    fn value(&self, column: &CStr) -> Option<pg_sys::Datum> {
        // SAFETY: the tuple belongs to the descriptor; the attribute number was found in it.
        unsafe {
            for index in 0..(*self.desc).natts as usize {
                let attribute = compat::attribute(self.desc, index);
                if CStr::from_ptr(attribute.attname.data.as_ptr()) == column {
                    let mut null = true;
                    let datum = pg_sys::heap_getattr(self.tuple, index as i32 + 1, self.desc, &mut null);
                    return (!null).then_some(datum);
                }
            }
        }
        None
    }

    pub(crate) fn integer(&self, column: &CStr) -> i32 {
        self.value(column).map_or(0, |datum| datum.value() as i32)
    }

    pub(crate) fn oid(&self, column: &CStr) -> pg_sys::Oid {
        pg_sys::Oid::from_u32(self.integer(column).cast_unsigned())
    }

    /// A column of type `"char"`.
    pub(crate) fn letter(&self, column: &CStr) -> char {
        char::from(self.integer(column) as u8)
    }

    pub(crate) fn bigint(&self, column: &CStr) -> i64 {
        self.value(column).map_or(0, |datum| datum.value() as i64)
    }

    pub(crate) fn boolean(&self, column: &CStr) -> bool {
        self.value(column).is_some_and(|datum| datum.value() as u8 != 0)
    }

    pub(crate) fn text(&self, column: &CStr) -> Option<CString> {
        // SAFETY: the column is of type text; the copy lives until the current memory context is reset.
        self.value(column)
            .map(|datum| unsafe { CStr::from_ptr(pg_sys::text_to_cstring(datum.cast_mut_ptr())).to_owned() })
    }

    /// The elements of a column of type text[], as identifiers.
    pub(crate) fn names(&self, column: &CStr) -> Option<Vec<String>> {
        let datum = self.value(column)?;
        let (mut elements, mut nulls, mut count) = (core::ptr::null_mut(), core::ptr::null_mut(), 0);
        // SAFETY: the array is detoasted, its elements are text; both live until the current memory context is reset.
        unsafe {
            pg_sys::deconstruct_array(
                pg_sys::pg_detoast_datum(datum.cast_mut_ptr()).cast(),
                pg_sys::TEXTOID,
                -1,
                false,
                pg_sys::TYPALIGN_INT as core::ffi::c_char,
                &mut elements,
                &mut nulls,
                &mut count,
            );
            let names = (0..count as usize)
                .filter(|index| !*nulls.add(*index))
                .map(|index| {
                    let element: pg_sys::Datum = *elements.add(index);
                    datum::identifier(pg_sys::text_to_cstring(element.cast_mut_ptr()))
                });
            Some(names.collect())
        }
    }

    pub(crate) fn name(&self, column: &CStr) -> String {
        // SAFETY: the column is of type name, whose datum points to a nul-terminated array.
        self.value(column).map_or_else(String::new, |datum| unsafe {
            datum::identifier(datum.cast_mut_ptr::<pg_sys::NameData>().cast())
        })
    }
}

/// Scans a catalog table, by its index's first column (an oid) where a key is given. Under a historic snapshot only the
/// indexes of system catalogs are used, see [`historic`].
///
/// # Safety
/// In a transaction; the relations exist. With a key, the table's first column is that of the index, and is not null.
pub(crate) unsafe fn scan(
    table: pg_sys::Oid,
    index: pg_sys::Oid,
    key: Option<pg_sys::Oid>,
    mut each: impl FnMut(CatalogRow),
) {
    // SAFETY: in a transaction; the relations exist, and a key is for the first column of both.
    unsafe { scan_dyn(table, index, key.map(|key| (1, key)).as_slice(), &mut each) }
}

/// # Safety
/// As for [`scan`].
#[inline(never)]
unsafe fn scan_dyn(
    table: pg_sys::Oid,
    index: pg_sys::Oid,
    keys: &[(i16, pg_sys::Oid)],
    each: &mut dyn FnMut(CatalogRow),
) {
    // SAFETY: the server's own way to read catalogs under the current catalog snapshot.
    unsafe {
        let is_historic = table.to_u32() >= pg_sys::FirstNormalObjectId && pg_sys::HistoricSnapshotActive();
        if let Some((_, key)) = keys.first().filter(|_| is_historic) {
            return historic::each_with(table, *key, each);
        }
        let relation = pg_sys::table_open(table, pg_sys::AccessShareLock as i32);
        if is_historic {
            compat::storage::use_current_tablespace(relation);
        }
        let mut conditions = [pg_sys::ScanKeyData::default(); 2];
        for (condition, (column, key)) in conditions.iter_mut().zip(keys) {
            pg_sys::ScanKeyInit(
                condition,
                *column,
                pg_sys::BTEqualStrategyNumber as u16,
                pg_sys::F_OIDEQ.into(),
                pg_sys::Datum::from(*key),
            );
        }
        let scan = pg_sys::systable_beginscan(
            relation,
            index,
            !keys.is_empty(),
            core::ptr::null_mut(),
            keys.len().min(conditions.len()) as i32,
            conditions.as_mut_ptr(),
        );
        loop {
            let tuple = pg_sys::systable_getnext(scan);
            if tuple.is_null() {
                break;
            }
            each(CatalogRow {
                tuple,
                desc: (*relation).rd_att,
            });
        }
        pg_sys::systable_endscan(scan);
        pg_sys::table_close(relation, pg_sys::AccessShareLock as i32);
    }
}

/// The topmost partitioned table above a partition; any other table itself. In a transaction.
pub(crate) fn partition_root(table: pg_sys::Oid) -> pg_sys::Oid {
    with_ancestors(table).pop().unwrap_or(table)
}

/// Visits a table's rows, whatever the transaction's snapshot shows.
pub(crate) fn each(table: pg_sys::Oid, visit: impl FnMut(CatalogRow)) {
    // SAFETY: in a transaction; opening a relation that does not exist raises.
    unsafe { scan(table, pg_sys::InvalidOid, None, visit) };
}

/// Whether a table has no row, whatever the transaction's snapshot shows. False if it would take long to find that out.
pub(crate) fn is_surely_empty(table: pg_sys::Oid) -> bool {
    const MOST_PAGES: u32 = 32;
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: in a transaction; opening a relation that does not exist, or is no table, raises.
    unsafe {
        let relation = pg_sys::table_open(table, lock);
        let has_no_row = || {
            let scan = pg_sys::systable_beginscan(
                relation,
                pg_sys::InvalidOid,
                false,
                core::ptr::null_mut(),
                0,
                core::ptr::null_mut(),
            );
            let first = pg_sys::systable_getnext(scan);
            pg_sys::systable_endscan(scan);
            first.is_null()
        };
        let pages = pg_sys::RelationGetNumberOfBlocksInFork(relation, pg_sys::ForkNumber::MAIN_FORKNUM);
        let is_empty = pages == 0 || pages <= MOST_PAGES && has_no_row();
        pg_sys::table_close(relation, lock);
        is_empty
    }
}

/// Visits the rows with this oid in the first column of an index, whatever the transaction's snapshot shows.
pub(crate) fn each_with(
    table: pg_sys::Oid,
    index: pg_sys::Oid,
    key: pg_sys::Oid,
    visit: impl FnMut(CatalogRow),
) {
    // SAFETY: in a transaction; opening a relation that does not exist raises.
    unsafe { scan(table, index, Some(key), visit) };
}

/// Visits the rows of a system catalog with these oids in the first two columns of an index. Each comes with the number of
/// its column in the table.
pub(crate) fn each_matching(
    table: pg_sys::Oid,
    index: pg_sys::Oid,
    keys: &[(i16, pg_sys::Oid); 2],
    mut visit: impl FnMut(CatalogRow),
) {
    // SAFETY: in a transaction; opening a relation that does not exist raises, and so does a column that the index lacks.
    unsafe { scan_dyn(table, index, keys, &mut visit) };
}

/// The owner of an object in any system catalog. None if it is missing, or if such objects have no owner.
pub(crate) fn owner_of(catalog: pg_sys::Oid, object: pg_sys::Oid) -> Option<pg_sys::Oid> {
    // SAFETY: the server's description of its catalogs, which is only asked for one that it has.
    let (column, index) = unsafe {
        if !pg_sys::is_objectclass_supported(catalog) {
            return None;
        }
        (
            pg_sys::get_object_attnum_owner(catalog),
            pg_sys::get_object_oid_index(catalog),
        )
    };
    let mut owner = None;
    if column > 0 {
        each_with(catalog, index, object, |row| {
            // SAFETY: the tuple belongs to the descriptor, which has this column. An owner is never null.
            let datum = unsafe { pg_sys::heap_getattr(row.tuple, column.into(), row.desc, &mut false) };
            owner = Some(pg_sys::Oid::from_u32(datum.value() as u32));
        });
    }
    owner
}

/// Reads each row of a small table, whatever the transaction's snapshot shows.
pub(crate) fn all<T>(table: pg_sys::Oid, read: impl Fn(&CatalogRow) -> T) -> Vec<T> {
    let mut rows = Vec::new();
    // SAFETY: in a transaction; opening a relation that does not exist raises.
    unsafe { scan(table, pg_sys::InvalidOid, None, |row| rows.push(read(&row))) };
    rows
}

/// A table, and then the partitioned tables above it. In a transaction.
pub(crate) fn with_ancestors(table: pg_sys::Oid) -> Vec<pg_sys::Oid> {
    let mut found = vec![table];
    // SAFETY: catalog lookups; the list of ancestors holds oids.
    unsafe {
        if pg_sys::get_rel_relispartition(table) {
            let above = pg_sys::ffi::pg_guard_ffi_boundary(|| get_partition_ancestors(table));
            let count = above.as_ref().map_or(0, |list| list.length);
            found.extend((0..count).map(|index| pg_sys::list_nth_oid(above, index)));
        }
    }
    found
}
