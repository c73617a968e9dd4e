//! The lookahead: the applier's end of its receiver's queue. It copies the messages that prefetch or parallel apply
//! want to see in advance. All others go to the dispatcher uncopied.

use std::collections::VecDeque;
use std::ops::Range;

use pg_ha_replication::protocol::codec::is_streamed;

use super::dispatch::Dispatcher;
use super::worker::frame;
use crate::pg::shm_mq::{ReceiveResult, Receiver};

/// A batch of prefetch ends at this many messages or bytes. That is enough to fill a disk's queue.
const BATCH_MESSAGES: usize = 256;
const BATCH_BYTES: usize = 64 * 1024;

/// The most bytes of a run of parallel apply.
const RUN_BYTES: usize = 4 * 1024 * 1024;

/// A larger message is not copied. It is mostly one large value.
const MAX_MESSAGE_BYTES: usize = 256 * 1024;

pub(super) struct Lookahead {
    queue: Receiver,
    /// The copies, and where those are that remain to be applied.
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
            self.fill(BATCH_MESSAGES, BATCH_BYTES);
            // Chunks are prefetched when they leave the spool.
            apply.prefetch(
                self.copies()
                    .filter_map(frame)
                    .filter(|frame| !is_streamed(frame)),
            );
        }
        match self.messages.pop_front() {
            Some(range) => ReceiveResult::Message(&self.bytes[range]),
            None => self.queue.take(),
        }
    }

    /// The frames that have arrived, for a run of so many transactions. They stay in the queue.
    pub(super) fn frames(&mut self, transactions: usize) -> Vec<&[u8]> {
        // A large transaction has several frames, each of which is as large as a batch.
        let count = transactions + RUN_BYTES / BATCH_BYTES;
        self.fill(count, RUN_BYTES);
        self.copies().take(count).map_while(frame).collect()
    }

    /// Removes so many of [`Self::frames`], and returns their size.
    pub(super) fn discard(&mut self, count: usize) -> usize {
        self.messages.drain(..count).map(|range| range.len()).sum()
    }

    fn copies(&self) -> impl Iterator<Item = &[u8]> {
        self.messages.iter().map(|range| &self.bytes[range.clone()])
    }

    /// Copies messages until there are so many, or so many bytes. It never waits for more.
    fn fill(&mut self, count: usize, bytes: usize) {
        let mut applied = self
            .messages
            .front()
            .map_or(self.bytes.len(), |first| first.start);
        if applied >= self.bytes.len() / 2 {
            self.bytes.drain(..applied);
            for range in &mut self.messages {
                *range = range.start - applied..range.end - applied;
            }
            applied = 0;
        }
        while self.messages.len() < count
            && self.bytes.len() - applied < bytes
            && let ReceiveResult::Message(message) = self.queue.take_up_to(MAX_MESSAGE_BYTES)
        {
            let start = self.bytes.len();
            self.bytes.extend_from_slice(message);
            self.messages.push_back(start..self.bytes.len());
        }
    }
}
