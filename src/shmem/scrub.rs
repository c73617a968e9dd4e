//! The state of the scrub, and the page that a failed query has named.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64};

use pg_ha_failover::scrub::{Page, Record};

#[repr(C)]
pub(crate) struct ScrubState {
    /// These three repeat the stored [`Record`].
    damaged_pages: AtomicU32,
    pub(crate) sliced_at: AtomicI64,
    pub(crate) total_bytes: AtomicU64,
    /// When the files were last compared with another member's, and how many microseconds that took.
    pub(crate) compared_at: AtomicI64,
    pub(crate) comparison_cost: AtomicU64,
    /// A session waits for a comparison. The worker clears it.
    pub(crate) is_comparison_asked: AtomicBool,
    /// Any process writes it, without a lock. Two at once name a wrong page, which is read in vain.
    suspect: [AtomicU32; 4],
    has_suspect: AtomicBool,
}

impl ScrubState {
    pub(crate) fn publish(&self, record: &Record) {
        self.damaged_pages.store(record.marks.len() as u32, Relaxed);
        self.sliced_at.store(record.sliced_at, Relaxed);
        self.total_bytes.store(record.total_bytes, Relaxed);
    }

    pub(crate) fn suspect(&self, page: Page) {
        let numbers = [page.tablespace, page.database, page.relation, page.block];
        for (place, number) in self.suspect.iter().zip(numbers) {
            place.store(number, Relaxed);
        }
        self.has_suspect.store(true, Release);
    }

    pub(crate) fn has_suspect(&self) -> bool {
        self.has_suspect.load(Acquire)
    }

    pub(crate) fn take_suspect(&self) -> Option<Page> {
        self.has_suspect.swap(false, AcqRel).then(|| {
            let [tablespace, database, relation, block] = self.suspect.each_ref().map(|it| it.load(Relaxed));
            Page {
                tablespace,
                database,
                relation,
                block,
            }
        })
    }
}

/// How many damaged pages this server is known to have.
pub(crate) fn damaged_pages() -> u32 {
    super::area().map_or(0, |area| area.scrub.damaged_pages.load(Relaxed))
}
