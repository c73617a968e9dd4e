//! Lookups by key in a user catalog table under a historic snapshot, without its index.
//!
//! The server finds the current file of such a table, but opens its indexes by their past files, which REINDEX, VACUUM FULL
//! and SET TABLESPACE remove. The current index would not do either: REINDEX CONCURRENTLY leaves out deleted rows.
//!
//! So the table is scanned once, and its rows are kept while the snapshot is the same. Invalidations could not tell when
//! they are outdated, because decoding moves back and forth between the snapshots of overlapping transactions.

use std::cell::RefCell;
use std::rc::Rc;

use pgrx::pg_sys::{self, Oid, TransactionId};
use rustc_hash::FxHashMap;

use super::CatalogRow;

thread_local! {
    // No catalog is read while the map is borrowed.
    static TABLES: RefCell<FxHashMap<Oid, Rc<Rows>>> = RefCell::default();
}

/// All that decides which rows a historic snapshot sees.
#[derive(PartialEq)]
struct Visibility {
    bounds: (TransactionId, TransactionId),
    committed: Vec<TransactionId>,
    own: Vec<TransactionId>,
    command: pg_sys::CommandId,
}

impl Visibility {
    /// # Safety
    /// A historic snapshot is set up.
    unsafe fn current(table: Oid) -> Visibility {
        // SAFETY: the server returns that snapshot, whose arrays are as long as their counts.
        unsafe {
            let snapshot = &*pg_sys::GetCatalogSnapshot(table);
            let list = |ids: *mut TransactionId, count: usize| (0..count).map(|at| *ids.add(at)).collect();
            Visibility {
                bounds: (snapshot.xmin, snapshot.xmax),
                committed: list(snapshot.xip, snapshot.xcnt as usize),
                own: list(snapshot.subxip, snapshot.subxcnt as usize),
                command: snapshot.curcid,
            }
        }
    }
}

/// Copies of the rows that a snapshot sees of one table.
struct Rows {
    visibility: Visibility,
    /// Ordered by key: the key, the row's start in `words`, and its length in bytes.
    places: Vec<(u32, usize, u32)>,
    /// Words, so that each row is aligned.
    words: Vec<u64>,
}

impl Rows {
    /// # Safety
    /// As for [`each_with`].
    unsafe fn read(table: Oid, visibility: Visibility) -> Rows {
        let (mut places, mut words) = (Vec::new(), Vec::new());
        // SAFETY: the first column is an oid and not null, so it starts the row's data. There is room for each copy.
        unsafe {
            super::scan(table, pg_sys::InvalidOid, None, |row| {
                let (data, length, start) = ((*row.tuple).t_data, (*row.tuple).t_len, words.len());
                let key = data.byte_add((*data).t_hoff.into()).cast::<u32>().read();
                words.resize(start + (length as usize).div_ceil(size_of::<u64>()), 0);
                std::ptr::copy_nonoverlapping(
                    data.cast::<u8>(),
                    words[start..].as_mut_ptr().cast(),
                    length as usize,
                );
                places.push((key, start, length));
            });
        }
        places.sort_unstable();
        Rows {
            visibility,
            places,
            words,
        }
    }
}

/// Visits the rows that have this oid in their first column.
///
/// # Safety
/// A historic snapshot is set up. The table is a user catalog table, and its first column is an oid that is not null.
pub(super) unsafe fn each_with(table: Oid, key: Oid, each: &mut dyn FnMut(CatalogRow)) {
    let (key, lock) = (key.to_u32(), pg_sys::AccessShareLock as i32);
    // SAFETY: the caller's promise. The copies are only read, while `rows` holds them and the table is open.
    unsafe {
        let visibility = Visibility::current(table);
        let known = TABLES.with_borrow(|tables| tables.get(&table).cloned());
        let rows = known
            .filter(|rows| rows.visibility == visibility)
            .unwrap_or_else(|| {
                let rows = Rc::new(Rows::read(table, visibility));
                TABLES.with_borrow_mut(|tables| tables.insert(table, Rc::clone(&rows)));
                rows
            });
        let first = rows.places.partition_point(|place| place.0 < key);
        let relation = pg_sys::table_open(table, lock);
        for &(_, start, length) in rows.places[first..].iter().take_while(|place| place.0 == key) {
            let mut tuple = pg_sys::HeapTupleData {
                t_len: length,
                t_data: rows.words[start..].as_ptr().cast_mut().cast(),
                ..Default::default()
            };
            each(CatalogRow {
                tuple: &raw mut tuple,
                desc: (*relation).rd_att,
            });
        }
        pg_sys::table_close(relation, lock);
    }
}
