//! Prefetch: the applier looks ahead in its backlog, and has the kernel read the pages of many changes at once.
//!
//! It needs no other process, and changes no outcome: the changes are then applied as always, and find their pages
//! cached. [`super::exec::prefetch`] finds the pages.

use pg_ha_replication::apply::prefetch::{MIN_CHANGES, ReadCredit, queued_changes};
use pgrx::{PgSqlErrorCode, debug1};

use super::exec::prefetch::request_pages;
use super::relation_map::Tables;
use crate::guc::{self, AutoSetting};
use crate::pg::error::Report;
use crate::pg::prefetch::pages_from_storage;

/// The kernel is asked for the applier's reads once per this many changes.
const SAMPLE_CHANGES: u64 = 128;

/// Decides when to prefetch, and does it.
pub(super) struct Prefetcher {
    credit: ReadCredit,
    /// The applier's reads at the last sample, and its changes since.
    pages: u64,
    changes: u64,
}

impl Prefetcher {
    pub(super) fn new() -> Prefetcher {
        Prefetcher {
            credit: ReadCredit::default(),
            pages: pages_from_storage(),
            changes: 0,
        }
    }

    /// Counts a change, also one that is skipped: it has been looked up too.
    pub(super) fn count_change(&mut self) {
        self.changes += 1;
        if self.changes >= SAMPLE_CHANGES {
            let pages = pages_from_storage();
            self.credit.record(pages.saturating_sub(self.pages), self.changes);
            (self.pages, self.changes) = (pages, 0);
        }
    }

    /// Whether looking ahead pays at present.
    pub(super) fn is_wanted(&self) -> bool {
        match guc::apply_prefetch() {
            AutoSetting::auto => self.credit.is_available(),
            AutoSetting::on => true,
            AutoSetting::off => false,
        }
    }

    /// Requests the pages for frames that are next to be applied. An error only ends this batch: if it matters, the
    /// applier meets it again.
    pub(super) fn run<'a>(&self, tables: &mut Tables, frames: impl IntoIterator<Item = &'a [u8]>) {
        if !self.is_wanted() {
            return;
        }
        let changes = queued_changes(frames);
        if changes.len() < MIN_CHANGES {
            return;
        }
        match request_pages(tables, &changes) {
            Ok(pages) => debug1!("pg_ha prefetched {pages} pages for {} changes", changes.len()),
            // A cancel request is meant for the applier.
            Err(error) if error.sqlstate == PgSqlErrorCode::ERRCODE_QUERY_CANCELED => {
                Report::from(error).raise()
            }
            Err(error) => debug1!("pg_ha could not prefetch: {}", error.describe()),
        }
    }
}
