//! The spool: buffers streamed transactions in memory and on disk, and applies or discards them when they end.
//!
//! Chunks are stored as received and decoded only at commit, when aborted subtransactions are skipped. The spool does
//! not survive the applier: a restarted stream sends unfinished transactions again from their beginning.

mod file;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::Instant;

use pg_ha_replication::apply::spool::{SpoolAction, SpoolFull, SpoolIndex, SpoolLimits, UnknownTransaction};
use pg_ha_replication::protocol::codec::{CodecError, Decoder, Message, StreamCommit};

use super::dispatch::{Dispatcher, inserts};
use super::early::Feeder;
use super::error::{ApplierError, out_of_order, undecodable};
use super::feedback::Positions;
use super::retry::{Streamed, attempt};
use super::worker::OptimisticInsert;
use crate::guc;
use crate::pg::bgworker;
use crate::pg::error::{Report, sentence};
use crate::shmem::layout;
use file::SpoolFile;

/// The spooled frames of one transaction.
#[derive(Default)]
pub(super) struct SpooledTransaction {
    /// The frames on disk, in order of arrival.
    file: Option<SpoolFile>,
    /// The frames in memory; empty if there is a file.
    frames: Vec<Box<[u8]>>,
    /// The size of all chunks.
    bytes: u64,
}

/// A reader's position in a transaction that is still growing, and may move to disk.
#[derive(Default)]
pub(super) struct Cursor {
    frames: usize,
    /// The position in the file, whether or not there is one yet.
    offset: u64,
    buffer: Vec<u8>,
}

/// The invalid xid under which a failed, unstreamed transaction is spooled.
const UNSTREAMED_XID: u32 = 0;

fn limits() -> SpoolLimits {
    SpoolLimits {
        memory: guc::spool_mem(),
        disk: guc::spool_max_size(),
    }
}

/// All transactions in progress of one stream.
pub(super) struct Spool {
    shared: &'static layout::Subscription,
    pub(super) subscription_id: i32,
    index: SpoolIndex,
    spooled: HashMap<u32, SpooledTransaction>,
    /// An unstreamed transaction of several frames that failed before: its end LSN and its frames so far.
    unstreamed: Option<(u64, SpooledTransaction)>,
    early: Feeder,
}

impl Spool {
    pub(super) fn new(
        shared: &'static layout::Subscription,
        subscription_id: i32,
        applies_early: bool,
    ) -> Spool {
        let spool = Spool {
            shared,
            subscription_id,
            index: SpoolIndex::new(),
            spooled: HashMap::new(),
            unstreamed: None,
            early: Feeder::new(shared, applies_early),
        };
        spool.publish_size();
        spool
    }

    /// Handles a frame of a streamed or prepared transaction.
    pub(super) fn frame(
        &mut self,
        frame: &[u8],
        apply: &mut Dispatcher,
        positions: &mut Positions,
        optimistic: &mut OptimisticInsert,
    ) -> Result<(), Report> {
        if apply.in_transaction() {
            return Err(out_of_order("streamed transaction inside another transaction"));
        }
        let mut decoder = Decoder::new(frame);
        while let Some(message) = decoder.next().map_err(|error| undecodable(&error))? {
            match message {
                // The rest of the frame is the chunk.
                Message::StreamStart(start) => {
                    self.store(start.xid, frame)?;
                    let spooled = self.spooled.entry(start.xid).or_default();
                    spooled.bytes += frame.len() as u64;
                    self.early.grew(start.xid, spooled.bytes);
                    break;
                }
                Message::StreamAbortSub(abort) => {
                    self.index.aborted(abort.xid, abort.subxid).map_err(unknown)?;
                    self.early.subtransaction_aborted(abort.xid);
                }
                Message::StreamAbort(abort) => {
                    self.index.ended(abort.xid).map_err(unknown)?;
                    self.spooled.remove(&abort.xid);
                    self.early.ended(abort.xid);
                }
                Message::StreamCommit(commit) => self.committed(&commit, apply, positions, optimistic)?,
                Message::Prepare(prepare) => self.prepared(&prepare, apply, positions, optimistic)?,
                Message::CommitPrepared(commit) => {
                    self.commit_prepared(&commit, apply, positions, optimistic)?
                }
                Message::RollbackPrepared(rollback) => {
                    self.rollback_prepared(&rollback, apply, positions, optimistic)?;
                }
                other => {
                    return Err(out_of_order(&format!(
                        "unexpected {} at the end of a streamed transaction",
                        other.name()
                    )));
                }
            }
        }
        self.publish_size();
        Ok(())
    }

    /// See [`Feeder::advance`].
    pub(super) fn advance_early(&mut self, apply: &Dispatcher) -> Result<(), Report> {
        self.early.advance(apply, |xid| self.spooled.get(&xid))
    }

    /// Stores a chunk in memory or on disk.
    fn store(&mut self, xid: u32, frame: &[u8]) -> Result<(), Report> {
        let bytes = frame.len() as u64;
        loop {
            let step = self.index.next(xid, bytes, limits()).map_err(|full| {
                spool_full(full).hint(
                    "Raise \"ha.spool_max_size\", or set the subscription option \"streaming\" to false.",
                )
            })?;
            match step {
                SpoolAction::Buffer => {
                    self.spooled.entry(xid).or_default().frames.push(frame.into());
                    self.index.buffered(xid, bytes);
                    return Ok(());
                }
                SpoolAction::Write => {
                    if let Some(file) = self.spooled.entry(xid).or_default().file.as_mut() {
                        file.append(frame)?;
                    }
                    self.index.written(xid, bytes);
                    return Ok(());
                }
                SpoolAction::Spill(victim) => self.move_to_disk(victim)?,
            }
        }
    }

    fn move_to_disk(&mut self, xid: u32) -> Result<(), crate::node::state_dir::Error> {
        let spooled = self.spooled.entry(xid).or_default();
        let mut file = SpoolFile::create(self.subscription_id, xid)?;
        for frame in spooled.frames.drain(..) {
            file.append(&frame)?;
        }
        spooled.frames = Vec::new();
        spooled.file = Some(file);
        self.index.spilled(xid);
        Ok(())
    }

    /// Applies a streamed transaction that has committed. A retry starts from its beginning.
    fn committed(
        &mut self,
        commit: &StreamCommit<'_>,
        apply: &mut Dispatcher,
        positions: &mut Positions,
        optimistic: &mut OptimisticInsert,
    ) -> Result<(), Report> {
        self.shared.set_action("applying a large transaction");
        let is_applied = match self.spooled.get(&commit.begin.xid) {
            Some(spooled) => self.early.commit(commit, spooled, apply, positions)?,
            None => false,
        };
        let (spooled, aborted) = self
            .take(commit.begin.xid)
            .ok_or_else(|| unknown(UnknownTransaction(commit.begin.xid)))?;
        if is_applied {
            self.shared.set_action("streaming");
            return Ok(());
        }
        let whole = Streamed {
            begin: &commit.begin,
            wal_end: commit.wal_end,
            aborted: &aborted,
            chunks: |visit: &mut dyn FnMut(&[u8]) -> Result<(), ApplierError>| spooled.each(visit),
        };
        let outcome = attempt(
            apply,
            positions,
            optimistic,
            Some(&whole),
            |apply, again, mode, positions| {
                apply.start_frame(again, mode);
                apply.next(&Message::Begin(commit.begin), positions)?;
                // Applied before a restart, all of it.
                if !apply.was_applied() {
                    spooled.play(&aborted, apply, positions)?;
                }
                let commit = commit.begin.commit(commit.wal_end);
                apply.next(&Message::Commit(commit), positions)
            },
        );
        self.shared.set_action("streaming");
        outcome
    }

    /// Whether a failed transaction is being spooled.
    pub(super) fn is_spooling_unstreamed(&self) -> bool {
        self.unstreamed.is_some()
    }

    /// Whether a frame belongs to the failed transaction that must be spooled before its next attempt.
    pub(super) fn must_spool(&mut self, frame: &[u8]) -> Result<bool, Report> {
        let wanted = self.shared.to_gather.load(Acquire);
        if self.unstreamed.is_some() || wanted == 0 {
            return Ok(self.unstreamed.is_some());
        }
        let (begun, ended) = ends(frame).map_err(|error| undecodable(&error))?;
        if begun != Some(wanted) || ended {
            return Ok(false);
        }
        let file = SpoolFile::create(self.subscription_id, UNSTREAMED_XID)?;
        let spooled = SpooledTransaction {
            file: Some(file),
            ..SpooledTransaction::default()
        };
        self.index.spilled(UNSTREAMED_XID);
        self.unstreamed = Some((wanted, spooled));
        Ok(true)
    }

    /// Spools a frame of that transaction, and applies it after the last one.
    pub(super) fn spool_unstreamed(
        &mut self,
        frame: &[u8],
        apply: &mut Dispatcher,
        positions: &mut Positions,
        optimistic: &mut OptimisticInsert,
    ) -> Result<(), Report> {
        let Some((_, spooled)) = &mut self.unstreamed else {
            return Ok(());
        };
        let bytes = frame.len() as u64;
        self.index.next(UNSTREAMED_XID, bytes, limits()).map_err(|full| {
            spool_full(full)
                .more_detail("A transaction that failed must be spooled before it can be retried.")
                .hint("Raise \"ha.spool_max_size\".")
        })?;
        if let Some(file) = &mut spooled.file {
            file.append(frame)?;
        }
        self.index.written(UNSTREAMED_XID, bytes);
        self.publish_size();
        if !ends(frame).map_err(|error| undecodable(&error))?.1 {
            return Ok(());
        }
        self.index.ended(UNSTREAMED_XID).map_err(unknown)?;
        let Some((_, spooled)) = self.unstreamed.take() else {
            return Ok(());
        };
        attempt(
            apply,
            positions,
            optimistic,
            Some(&spooled),
            |apply, again, mode, positions| {
                apply.start_frame(again, mode);
                spooled.each(|frame| {
                    let mut decoder = Decoder::new(frame);
                    while let Some(message) = decoder.next()? {
                        inserts::next(apply, &message, &mut decoder, positions)?;
                    }
                    bgworker::handle_interrupts(0);
                    Ok(())
                })
            },
        )?;
        self.shared.to_gather.store(0, Release);
        self.publish_size();
        Ok(())
    }

    /// Removes a transaction from the spool. Returns its frames and its aborted subtransactions.
    pub(super) fn take(&mut self, xid: u32) -> Option<(SpooledTransaction, HashSet<u32>)> {
        self.early.ended(xid);
        let aborted = self.index.ended(xid).ok()?;
        Some((self.spooled.remove(&xid).unwrap_or_default(), aborted))
    }

    /// Publishes the spool's size for `ha.status_subscriptions`.
    fn publish_size(&self) {
        self.shared.spool_memory.store(self.index.memory(), Relaxed);
        self.shared.spool_disk.store(self.index.disk(), Relaxed);
        self.shared
            .spool_transactions
            .store(self.index.open() as u64, Relaxed);
    }
}

impl SpooledTransaction {
    /// Applies all of it, in the open transaction.
    pub(super) fn play(
        &self,
        aborted: &HashSet<u32>,
        apply: &mut Dispatcher,
        positions: &mut Positions,
    ) -> Result<(), ApplierError> {
        let mut published_at = Instant::now();
        self.each(|frame| {
            chunk(frame, aborted, apply, positions)?;
            bgworker::handle_interrupts(0);
            // Earlier commits become durable meanwhile.
            if published_at.elapsed() >= positions.publish_interval() {
                published_at = Instant::now();
                positions.publish(false).map_err(ApplierError::Bookkeeping)?;
            }
            Ok(())
        })
    }

    /// Whether there are no frames.
    pub(super) fn is_empty(&self) -> bool {
        self.file.is_none() && self.frames.is_empty()
    }

    /// The frame at the cursor, which moves past it. None at the present end.
    pub(super) fn next<'f>(&'f self, cursor: &'f mut Cursor) -> Result<Option<&'f [u8]>, Report> {
        if let Some(file) = &self.file {
            let found = file.read(&mut cursor.offset, &mut cursor.buffer)?;
            return Ok(found.then_some(&cursor.buffer));
        }
        let frame = self.frames.get(cursor.frames);
        if let Some(frame) = frame {
            cursor.frames += 1;
            cursor.offset += SpoolFile::size_of(frame);
        }
        Ok(frame.map(|frame| &**frame))
    }

    /// Visits all frames in order of arrival.
    pub(super) fn each(
        &self,
        mut visit: impl FnMut(&[u8]) -> Result<(), ApplierError>,
    ) -> Result<(), ApplierError> {
        if let Some(file) = &self.file {
            let (mut offset, mut frame) = (0, Vec::new());
            while file.read(&mut offset, &mut frame)? {
                visit(&frame)?;
            }
        }
        self.frames.iter().try_for_each(|frame| visit(frame))
    }
}

/// Applies a chunk, except for aborted subtransactions.
pub(super) fn chunk(
    frame: &[u8],
    aborted: &HashSet<u32>,
    apply: &mut Dispatcher,
    positions: &mut Positions,
) -> Result<(), ApplierError> {
    apply.prefetch([frame]);
    read_chunk(frame, aborted, |message, rest| {
        inserts::next(apply, message, rest, positions)
    })
}

/// Visits the messages of a chunk, except for those of aborted subtransactions.
pub(super) fn each_of_chunk(
    frame: &[u8],
    aborted: &HashSet<u32>,
    visit: &mut dyn FnMut(&Message<'_>) -> Result<(), ApplierError>,
) -> Result<(), ApplierError> {
    read_chunk(frame, aborted, |message, _| visit(message))
}

/// Like [`each_of_chunk`]. `visit` may take further changes from the decoder, up to the next `StreamStart`.
fn read_chunk<'f>(
    frame: &'f [u8],
    aborted: &HashSet<u32>,
    mut visit: impl FnMut(&Message<'f>, &mut Decoder<'f>) -> Result<(), ApplierError>,
) -> Result<(), ApplierError> {
    let mut decoder = Decoder::new(frame);
    let mut counts = true;
    while let Some(message) = decoder.next()? {
        match message {
            Message::StreamStart(start) => counts = aborted.is_empty() || !aborted.contains(&start.subxid),
            // Later changes need the table description even if its subtransaction aborted.
            Message::Relation(_) => visit(&message, &mut decoder)?,
            _ if counts => visit(&message, &mut decoder)?,
            _ => {}
        }
    }
    Ok(())
}

/// The end LSN of the transaction that begins in a frame, and whether the frame completes a transaction.
fn ends(frame: &[u8]) -> Result<(Option<u64>, bool), CodecError> {
    let (mut begun, mut ended) = (None, false);
    let mut decoder = Decoder::new(frame);
    while let Some(message) = decoder.next()? {
        match message {
            Message::Begin(begin) => (begun, ended) = (Some(begin.end_lsn.0), false),
            Message::Commit(_) => ended = true,
            _ => {}
        }
    }
    Ok((begun, ended))
}

fn unknown(error: UnknownTransaction) -> Report {
    report!(ERRCODE_PROTOCOL_VIOLATION, error.to_string())
}

fn spool_full(full: SpoolFull) -> Report {
    report!(ERRCODE_CONFIGURATION_LIMIT_EXCEEDED, "spool is full").detail(sentence(&full.to_string()))
}
