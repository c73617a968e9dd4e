//! The source's part of a rewind: it leaves the WAL segments that the target does not need out of pg_rewind's list of
//! files. No file of this server is touched.
//!
//! This applies only to a session in which the target has set [`SETTING`], and only to that one query. Should pg_rewind
//! ever list files in another way, it copies them all.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::CStr;

use pg_ha_failover::rejoin::shared_wal::OwnSegments;
use pg_ha_model::group::WalEnd;
use pgrx::{FromDatum, pg_guard, pg_sys};

use crate::pg::text::Text;
use crate::pg::{server, wal};

/// The target's [`OwnSegments`]. It is a placeholder, which the reserved prefix `ha` does not allow.
pub(super) const SETTING: &str = "pg_ha_rewind.own_segments";
/// How pg_rewind's query begins. Its first column is a path within the data directory.
const LISTING: &CStr = c"WITH RECURSIVE files (path, filename, size, isdir) AS (";

type NextRow = unsafe extern "C-unwind" fn(*mut pg_sys::PlanState) -> *mut pg_sys::TupleTableSlot;

thread_local! {
    /// The filter of the session's last listing.
    static FILTER: RefCell<Option<Filter>> = const { RefCell::new(None) };
}

#[derive(Clone)]
struct Filter {
    /// The query's top node, and the function that it had.
    node: *mut pg_sys::PlanState,
    next: NextRow,
    target: OwnSegments,
    past: Vec<WalEnd>,
}

/// Whether [`filter`] may have anything to do. Raises nothing.
#[inline]
pub(crate) fn is_listing(query: &pg_sys::QueryDesc) -> bool {
    // SAFETY: a query has a plan, and a text that is null or zero-terminated.
    unsafe {
        !(*query.plannedstmt).subplans.is_null()
            && !query.sourceText.is_null()
            && libc::strncmp(query.sourceText, LISTING.as_ptr(), LISTING.count_bytes()) == 0
    }
}

/// # Safety
/// The executor has started this query, and has not run it.
pub(crate) unsafe fn filter(query: &pg_sys::QueryDesc) {
    let target = server::setting(SETTING).and_then(|text| OwnSegments::parse(&text));
    let Some(target) = target.filter(|_| !server::in_recovery()) else {
        return;
    };
    let directory = server::data_directory().join("pg_wal");
    let past = wal::files::past_timelines(&directory, wal::end().timeline);
    // SAFETY: a started query has a top node, and a row type if it returns rows.
    unsafe {
        let has_path = !query.tupDesc.is_null() && pg_sys::SPI_gettypeid(query.tupDesc, 1) == pg_sys::TEXTOID;
        if let Some(next) = (*query.planstate).ExecProcNodeReal.filter(|_| has_path) {
            let node = query.planstate;
            FILTER.set(Some(Filter {
                node,
                next,
                target,
                past,
            }));
            pg_sys::ExecSetExecProcNode(node, Some(next_needed));
        }
    }
}

/// Guarded, so that an ERROR of the listing unwinds.
#[pg_guard]
unsafe extern "C-unwind" fn next_needed(node: *mut pg_sys::PlanState) -> *mut pg_sys::TupleTableSlot {
    let Some(filter) = FILTER
        .with_borrow(Clone::clone)
        .filter(|filter| filter.node == node)
    else {
        report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot list the files for two rewinds at once in one session"
        )
        .raise();
    };
    loop {
        // SAFETY: the node's own function. It returns null, an empty slot, or a row that begins with a text.
        let (row, path) = unsafe {
            let row = pg_sys::ffi::pg_guard_ffi_boundary(|| (filter.next)(node));
            if row.is_null() || u32::from((*row).tts_flags) & pg_sys::TTS_FLAG_EMPTY != 0 {
                return row;
            }
            if (*row).tts_nvalid < 1 {
                pg_sys::slot_getsomeattrs_int(row, 1);
            }
            (row, Text::from_datum(*(*row).tts_values, *(*row).tts_isnull))
        };
        let file = path.as_ref().and_then(|Text(path)| path.strip_prefix("pg_wal/"));
        if file.is_none_or(|file| {
            filter
                .target
                .needs(file, &filter.past, wal::end(), wal::segment_size())
        }) {
            return row;
        }
    }
}
