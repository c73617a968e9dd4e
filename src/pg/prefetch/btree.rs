//! B-tree descents that pause at a page which is not in shared buffers, so that many of them can wait at once.
//!
//! The server's own search reads each page before it returns. A descent here holds no pin between two pages and does not
//! follow concurrent splits, so it may end at the wrong leaf. That only wastes a read. The file of a B-tree does not
//! shrink while the index is locked, and its pages hold no other keys than its own.

use core::ffi::c_void;

use pgrx::pg_sys;

use crate::pg::compat;

// access/nbtree.h, which pgrx does not bind. The page layout is part of the on-disk format.
unsafe extern "C-unwind" {
    fn _bt_mkscankey(index: pg_sys::Relation, tuple: pg_sys::IndexTuple) -> *mut c_void;
    fn _bt_compare(index: pg_sys::Relation, key: *mut c_void, page: pg_sys::Page, item: u16) -> i32;
}

/// BTPageOpaqueData.
#[repr(C)]
struct PageTrailer {
    _previous: pg_sys::BlockNumber,
    next: pg_sys::BlockNumber,
    level: u32,
    flags: u16,
    _cycle: u16,
}

/// The beginning of BTMetaPageData.
#[repr(C)]
struct MetaPage {
    magic: u32,
    _version: u32,
    _root: pg_sys::BlockNumber,
    _level: u32,
    fast_root: pg_sys::BlockNumber,
    fast_level: u32,
}

const MAGIC: u32 = 0x0005_3162;
/// The metapage, and as a link: none.
const META_BLOCK: pg_sys::BlockNumber = 0;
/// BTP_LEAF, BTP_DELETED, BTP_META and BTP_HALF_DEAD: a page with one of these has no downlinks.
const NO_DOWNLINKS: u16 = 1 | 1 << 2 | 1 << 3 | 1 << 4;
const HEADER_BYTES: usize = core::mem::offset_of!(pg_sys::PageHeaderData, pd_linp);

/// An open B-tree.
#[derive(Clone, Copy)]
pub(crate) struct Btree {
    pub(crate) index: pg_sys::Relation,
    root: pg_sys::BlockNumber,
    level: u32,
}

/// Which leaf a descent seeks if equal keys fill several.
#[derive(Clone, Copy)]
pub(crate) enum Duplicates {
    /// Where a search starts.
    First,
    /// Where the entry of a row at the end of the table goes.
    Last,
}

/// A search for the leaf page of one key.
pub(crate) struct Descent {
    index: pg_sys::Relation,
    key: *mut c_void,
    /// The next page, and its height above the leaves.
    block: pg_sys::BlockNumber,
    level: u32,
}

impl Btree {
    /// Reads the metapage. None if the index is empty or of another kind.
    ///
    /// # Safety
    /// The index is open, locked and valid.
    pub(crate) unsafe fn of(index: pg_sys::Relation) -> Option<Btree> {
        // SAFETY: the caller's promise; the metadata follow the page header, whose size is aligned.
        unsafe {
            if (*(*index).rd_rel).relam != pg_sys::BTREE_AM_OID {
                return None;
            }
            with_page(index, META_BLOCK, |page| {
                let meta = &*page.add(HEADER_BYTES).cast::<MetaPage>();
                (meta.magic == MAGIC && meta.fast_root != META_BLOCK).then_some(Btree {
                    index,
                    root: meta.fast_root,
                    level: meta.fast_level,
                })
            })
        }
    }

    /// Starts at the root. The key is allocated in the current memory context.
    ///
    /// # Safety
    /// The index is still open. `key` has a value of the right type, or None for null, for each key column.
    pub(crate) unsafe fn descent(self, key: &[Option<pg_sys::Datum>], duplicates: Duplicates) -> Descent {
        let mut values = [pg_sys::Datum::from(0); pg_sys::INDEX_MAX_KEYS as usize];
        // Included columns stay null.
        let mut nulls = [true; pg_sys::INDEX_MAX_KEYS as usize];
        for ((value, null), datum) in values.iter_mut().zip(&mut nulls).zip(key) {
            if let Some(datum) = datum {
                (*value, *null) = (*datum, false);
            }
        }
        let heap_block = match duplicates {
            Duplicates::First => 0,
            Duplicates::Last => pg_sys::InvalidBlockNumber - 1,
        };
        // SAFETY: the caller's promise; the arrays are as long as an index can be wide.
        let key = unsafe {
            let tuple =
                pg_sys::index_form_tuple((*self.index).rd_att, values.as_mut_ptr(), nulls.as_mut_ptr());
            (*tuple).t_tid = crate::pg::datum::item_pointer(heap_block, 1);
            pg_sys::ffi::pg_guard_ffi_boundary(|| _bt_mkscankey(self.index, tuple))
        };
        Descent {
            index: self.index,
            key,
            block: self.root,
            level: self.level,
        }
    }
}

/// Takes all descents to their leaves, and requests those. Returns the number of pages requested.
///
/// # Safety
/// The indexes are still open, and the keys allocated.
pub(crate) unsafe fn request_leaves(mut descents: Vec<Descent>) -> usize {
    let mut requested = 0;
    while !descents.is_empty() {
        pgrx::check_for_interrupts();
        descents.retain_mut(|descent| {
            // SAFETY: the descent's index is open, and its keys are allocated.
            let paused = unsafe { descent.advance() };
            requested += usize::from(paused);
            paused && descent.level > 0
        });
    }
    requested
}

impl Descent {
    /// Descends until it has requested a page that is not in shared buffers. False if there is no such page.
    ///
    /// # Safety
    /// As [`request_leaves`].
    unsafe fn advance(&mut self) -> bool {
        while self.level > 0 {
            // SAFETY: the index is open, and the page is pinned and locked while it is read.
            unsafe {
                let Some(child) = with_page(self.index, self.block, |page| self.downlink(page)) else {
                    return false;
                };
                (self.block, self.level) = (child, self.level - 1);
                if super::request(self.index, child) {
                    return true;
                }
            }
        }
        false
    }

    /// The child that covers the key. None if the page was deleted or reused since its link was read.
    ///
    /// # Safety
    /// `page` is a page of the index, locked.
    unsafe fn downlink(&self, page: pg_sys::Page) -> Option<pg_sys::BlockNumber> {
        // SAFETY: the trailer and the items are read only after the header has shown that they exist.
        unsafe {
            let header = page.cast::<pg_sys::PageHeaderData>();
            let trailer_offset = pg_sys::BLCKSZ as usize - size_of::<PageTrailer>();
            if usize::from((*header).pd_special) != trailer_offset {
                return None;
            }
            let trailer = &*page.add(trailer_offset).cast::<PageTrailer>();
            if trailer.level != self.level || trailer.flags & NO_DOWNLINKS != 0 {
                return None;
            }
            let items =
                usize::from((*header).pd_lower).checked_sub(HEADER_BYTES)? / size_of::<pg_sys::ItemIdData>();
            // Items count from 1, and all pages but the rightmost begin with their high key.
            let first = if trailer.next == META_BLOCK { 1 } else { 2 };
            let (index, key) = (self.index, self.key);
            let beyond = pg_sys::ffi::pg_guard_ffi_boundary(|| {
                let (mut low, mut high) = (first, items as u16 + 1);
                while low < high {
                    let middle = low + (high - low) / 2;
                    if _bt_compare(index, key, page, middle) > 0 {
                        low = middle + 1
                    } else {
                        high = middle
                    }
                }
                low
            });
            if beyond == first {
                return None;
            }
            // The last item that is less than the key.
            let item = page
                .add(HEADER_BYTES)
                .cast::<pg_sys::ItemIdData>()
                .add(usize::from(beyond) - 2);
            let tuple = page
                .add((*item).lp_off() as usize)
                .cast::<pg_sys::IndexTupleData>();
            Some(pgrx::itemptr::item_pointer_get_both((*tuple).t_tid).0)
        }
    }
}

/// Reads a page under a share lock. After an error the abort releases it.
///
/// # Safety
/// The index is open and locked.
unsafe fn with_page<T>(
    index: pg_sys::Relation,
    block: pg_sys::BlockNumber,
    read: impl FnOnce(pg_sys::Page) -> T,
) -> T {
    // SAFETY: the caller's promise; the page is used only while it is pinned and locked.
    unsafe {
        let buffer = pg_sys::ReadBuffer(index, block);
        pg_sys::LockBuffer(buffer, pg_sys::BUFFER_LOCK_SHARE as compat::heap::BufferLockMode);
        let result = read(pg_sys::BufferGetPage!(buffer).get());
        pg_sys::UnlockReleaseBuffer(buffer);
        result
    }
}
