//! A subscription's entry in shared memory.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::fence;

pub(crate) use pg_ha_model::report::StreamStatus as Status;

use super::layout::Subscription;
use super::tablesync;
use crate::pg::latch;

/// The entry of a subscription, if it has one.
pub(crate) fn find(id: i32) -> Option<&'static Subscription> {
    super::database()?
        .subscriptions
        .iter()
        .find(|entry| entry.id.load(Acquire) == id)
}

impl super::layout::Database {
    /// The entry of the subscription to a group.
    pub(crate) fn subscription_from(&self, group: u32) -> Option<&Subscription> {
        let mut entries = self.subscriptions.iter();
        entries.find(|entry| entry.id.load(Acquire) != 0 && entry.provider_node.load(Acquire) == group)
    }
}

/// Finds or claims an entry. None when all are taken.
pub(crate) fn claim(
    id: i32,
    provider_node: u32,
    name: &str,
    slot_name: &str,
    provider: &str,
) -> Option<usize> {
    let entries = &super::database()?.subscriptions;
    let known = entries.iter().position(|entry| entry.id.load(Acquire) == id);
    let index = known.or_else(|| {
        entries
            .iter()
            .position(|entry| entry.id.load(Acquire) == 0 && !entry.has_workers())
    })?;
    let entry = &entries[index];
    if known.is_none() {
        super::watermarks::hold_back(index, None, None);
        entry.reset();
    }
    entry.provider_node.store(provider_node, Relaxed);
    entry.text.write(|text| {
        text.name.set(name);
        text.slot_name.set(slot_name);
        text.provider.set(provider);
    });
    entry.id.store(id, Release);
    Some(index)
}

/// Releases an entry; the supervisor calls this once the workers are gone. The subscription's quarantined changes can
/// no longer be applied, so they stop holding back the watermarks.
pub(crate) fn release(index: usize) {
    super::watermarks::hold_back(index, None, None);
    if let Some(entry) = super::database().and_then(|database| database.subscriptions.get(index)) {
        entry.id.store(0, Release);
    }
}

impl Subscription {
    fn reset(&self) {
        self.set_status(Status::Initializing);
        self.wanted.store(0, Relaxed);
        self.sync_state_generation.store(0, Relaxed);
        self.sync_requested.store(0, Relaxed);
        self.synchronous.store(0, Relaxed);
        self.failed_in_applier.store(0, Relaxed);
        for position in [
            &self.provider_lsn,
            &self.received_lsn,
            &self.applied_lsn,
            &self.last_commit_lsn,
            &self.flushed_lsn,
            &self.to_gather,
        ] {
            position.store(0, Relaxed);
        }
        for count in [
            &self.transactions,
            &self.inserted,
            &self.updated,
            &self.deleted,
            &self.conflicts,
            &self.skipped,
            &self.retries,
            &self.writers.transactions,
            &self.writers.handed_back,
            &self.spool_memory,
            &self.spool_disk,
            &self.spool_transactions,
        ] {
            count.store(0, Relaxed);
        }
        self.clock_measured.store(0, Relaxed);
        self.last_message.store(0, Relaxed);
        self.applied_commit.store(0, Relaxed);
        self.confirmation.write(|known| *known = Default::default());
        self.contact.reset();
        self.contact.walsender_pid.store(0, Relaxed);
        self.peer.reset();
        self.text.write(|text| {
            text.action.clear();
            text.is_waiting = false;
            text.last_error.clear();
        });
    }

    /// A stream whose provider is silent is down, although its workers still run.
    pub(crate) fn status(&self) -> Status {
        match self.reported_status() {
            Status::Replicating if self.is_silent() => Status::Down,
            status => status,
        }
    }

    /// The status that the workers have last set.
    pub(super) fn reported_status(&self) -> Status {
        let status = Status::ALL.get(self.status.load(Acquire) as usize);
        status.copied().unwrap_or(Status::Initializing)
    }

    /// Returns true when that is a change, so that the caller logs once per change and not once per loop.
    pub(crate) fn set_status(&self, status: Status) -> bool {
        self.status.swap(status as u32, AcqRel) != status as u32
    }

    pub(crate) fn set_action(&self, action: &str) {
        self.text.write(|text| {
            text.action.set(action);
            text.is_waiting = false;
        });
    }

    /// Sets an action that keeps the stream from flowing.
    pub(crate) fn set_waiting(&self, action: &str) {
        self.text.write(|text| {
            text.action.set(action);
            text.is_waiting = true;
        });
    }

    /// Whether the stream runs, and its applier has not said that it waits for something.
    pub(crate) fn is_flowing(&self) -> bool {
        self.status() == Status::Replicating
            && self.applier_pid.load(Acquire) != 0
            && !self.text.read(|text| text.is_waiting)
    }

    /// Returns true when the error is not the one already shown.
    pub(crate) fn set_error(&self, error: &str) -> bool {
        self.text.write(|text| {
            let new = text.last_error.as_str() != error;
            text.last_error.set(error);
            new
        })
    }

    pub(crate) fn clear_error(&self) {
        self.text.write(|text| text.last_error.clear());
    }

    /// A worker that starts now is either found by [`Self::has_workers`], or finds that it is not wanted. That needs a full
    /// barrier on both sides: the worker enters its process id with `SeqCst`.
    pub(crate) fn stop(&self) {
        self.wanted.store(0, Release);
        fence(SeqCst);
    }

    pub(crate) fn is_wanted(&self) -> bool {
        self.wanted.load(SeqCst) == 1
    }

    /// The position of this entry in shared memory.
    pub(crate) fn index(&self) -> Option<usize> {
        let mut entries = super::database()?.subscriptions.iter();
        entries.position(|entry| std::ptr::eq(entry, self))
    }

    /// Tells the early applier, if there is one, to roll back and exit.
    pub(crate) fn cancel_early_apply(&self) {
        self.early_queue.store(0, Release);
        // As in `stop`.
        fence(SeqCst);
        latch::wake(self.early_applier_pid.load(Acquire));
    }

    /// Whether the receiver, the applier, the early applier or a writer runs.
    pub(crate) fn has_stream(&self) -> bool {
        [&self.receiver_pid, &self.applier_pid, &self.early_applier_pid]
            .iter()
            .any(|pid| pid.load(Acquire) != 0)
            || self.writers.pids().next().is_some()
    }

    /// Whether any worker runs: of the stream, or one that copies a table.
    pub(crate) fn has_workers(&self) -> bool {
        self.has_stream() || tablesync::of(self.id.load(Acquire)).next().is_some()
    }

    /// Asks those to end.
    pub(crate) fn terminate_stream(&self) {
        self.stream_terminated.store(1, SeqCst);
        latch::terminate(self.receiver_pid.load(Acquire));
        latch::terminate(self.applier_pid.load(Acquire));
        latch::terminate(self.early_applier_pid.load(Acquire));
    }

    /// Asks all workers to end.
    pub(crate) fn terminate_workers(&self) {
        self.terminate_stream();
        for copy in tablesync::of(self.id.load(Acquire)) {
            latch::terminate(copy.pid.load(Acquire));
        }
    }

    /// Positions only grow; a worker that starts over must not show less than its predecessor.
    pub(crate) fn raise(position: &std::sync::atomic::AtomicU64, to: u64) {
        position.fetch_max(to, AcqRel);
    }
}
