//! Prefetch: the applier looks ahead in its backlog, and has the kernel read the pages of many changes at once.
//!
//! It needs no other process, and changes no outcome: the changes are then applied as always, and find their pages
//! cached. [`super::exec::prefetch`] finds the pages.

use std::collections::VecDeque;
use std::ops::Range;

use pg_ha_replication::apply::prefetch::{MIN_CHANGES, ReadCredit, queued_changes};
use pg_ha_replication::protocol::codec::is_streamed;
use pgrx::{PgSqlErrorCode, debug1};

use super::dispatch::Dispatcher;
use super::exec::prefetch::request_pages;
use super::relation_map::Tables;
use super::worker::frame;
use crate::guc::{self, AutoSetting};
use crate::pg::error::Report;
use crate::pg::prefetch::pages_from_storage;
use crate::pg::shm_mq::{ReceiveResult, Receiver};

/// The kernel is asked for the applier's reads once per this many changes.
const SAMPLE_CHANGES: u64 = 128;

/// A batch ends at this many messages or bytes. That is enough to fill a disk's queue.
const BATCH_MESSAGES: usize = 256;
const BATCH_BYTES: usize = 64 * 1024;

/// A larger message is not copied, and so not prefetched. It is mostly one large value.
const MAX_MESSAGE_BYTES: usize = 256 * 1024;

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

/// The applier's end of the queue. While prefetch is wanted, it takes the messages out in batches.
pub(super) struct Lookahead {
    queue: Receiver,
    /// The current batch, and where its remaining messages are.
    bytes: Vec<u8>,
    messages: VecDeque<Range<usize>>,
}

impl Lookahead {
    pub(super) fn new(queue: Receiver) -> Lookahead {
        Lookahead {
            queue,
            bytes: Vec::new(),
            messages: VecDeque::new(),
        }
    }

    /// The next message, if there is one; valid until the next call. All earlier ones must have been handled.
    pub(super) fn take(&mut self, apply: &mut Dispatcher) -> ReceiveResult<'_> {
        if self.messages.is_empty() && apply.wants_prefetch() {
            self.fill();
            let messages = self.messages.iter().map(|range| &self.bytes[range.clone()]);
            // Chunks are prefetched when they leave the spool.
            apply.prefetch(messages.filter_map(frame).filter(|frame| !is_streamed(frame)));
        }
        match self.messages.pop_front() {
            Some(range) => ReceiveResult::Message(&self.bytes[range]),
            None => self.queue.take(),
        }
    }

    /// Copies the messages that have arrived already. It never waits for more.
    fn fill(&mut self) {
        self.bytes.clear();
        while self.messages.len() < BATCH_MESSAGES
            && self.bytes.len() < BATCH_BYTES
            && let ReceiveResult::Message(message) = self.queue.take_up_to(MAX_MESSAGE_BYTES)
        {
            let start = self.bytes.len();
            self.bytes.extend_from_slice(message);
            self.messages.push_back(start..self.bytes.len());
        }
    }
}
