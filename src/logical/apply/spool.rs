//! The spool: buffers streamed transactions in memory and on disk, and applies or discards them when they end.
//!
//! Chunks are stored as received and decoded only at commit, when aborted subtransactions are skipped. The spool does
//! not survive the applier: a restarted stream sends unfinished transactions again from their beginning.

mod file;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::Instant;

use pg_ha_replication::apply::spool::{Full, Ledger, Limits, Step, Unknown};
use pg_ha_replication::protocol::codec::{CodecError, Decoder, Message, StreamCommit};
use pgrx::PgSqlErrorCode;

use super::dispatch::Apply;
use super::error::{Failure, out_of_order, undecodable};
use super::feedback::Positions;
use super::retry::{Streamed, attempt};
use super::worker::Leaps;
use crate::guc;
use crate::pg::bgworker;
use crate::pg::error::{Report, sentence};
use crate::shmem::layout;
use file::SpoolFile;

/// The spooled frames of one transaction.
#[derive(Default)]
pub(super) struct Held {
    /// The frames on disk, in order of arrival.
    file: Option<SpoolFile>,
    /// The frames in memory; empty if there is a file.
    frames: Vec<Box<[u8]>>,
}

/// The invalid xid under which a failed, unstreamed transaction is spooled.
const GATHERED: u32 = 0;

fn limits() -> Limits {
    Limits {
        memory: guc::spool_mem(),
        disk: guc::spool_max_size(),
    }
}

/// All transactions in progress of one stream.
pub(super) struct Spool {
    place: &'static layout::Subscription,
    pub(super) subscription_id: i32,
    ledger: Ledger,
    held: HashMap<u32, Held>,
    /// An unstreamed transaction of several frames that failed before: its end LSN and its frames so far.
    gathering: Option<(u64, Held)>,
}

impl Spool {
    pub(super) fn new(place: &'static layout::Subscription, subscription_id: i32) -> Spool {
        let spool = Spool {
            place,
            subscription_id,
            ledger: Ledger::new(),
            held: HashMap::new(),
            gathering: None,
        };
        spool.show();
        spool
    }

    /// Handles a frame of a streamed or prepared transaction.
    pub(super) fn frame(
        &mut self,
        frame: &[u8],
        apply: &mut Apply,
        positions: &mut Positions,
        leaps: &mut Leaps,
    ) -> Result<(), Report> {
        if apply.in_transaction() {
            return Err(out_of_order("streamed transaction inside another transaction"));
        }
        let mut decoder = Decoder::new(frame);
        while let Some(message) = decoder.next().map_err(|error| undecodable(&error))? {
            match message {
                // The rest of the frame is the chunk.
                Message::StreamStart(start) => {
                    self.keep(start.xid, frame)?;
                    break;
                }
                Message::StreamAbortSub(abort) => {
                    self.ledger.aborted(abort.xid, abort.subxid).map_err(unknown)?
                }
                Message::StreamAbort(abort) => {
                    self.ledger.ended(abort.xid).map_err(unknown)?;
                    self.held.remove(&abort.xid);
                }
                Message::StreamCommit(commit) => self.committed(&commit, apply, positions, leaps)?,
                Message::Prepare(prepare) => self.prepared(&prepare, apply, positions, leaps)?,
                Message::CommitPrepared(commit) => self.commit_prepared(&commit, apply, positions, leaps)?,
                Message::RollbackPrepared(rollback) => {
                    self.rollback_prepared(&rollback, apply, positions, leaps)?;
                }
                other => {
                    return Err(out_of_order(&format!(
                        "unexpected {} at the end of a streamed transaction",
                        other.name()
                    )));
                }
            }
        }
        self.show();
        Ok(())
    }

    /// Stores a chunk in memory or on disk.
    fn keep(&mut self, xid: u32, frame: &[u8]) -> Result<(), Report> {
        let bytes = frame.len() as u64;
        loop {
            let step = self.ledger.next(xid, bytes, limits()).map_err(|full| {
                spool_full(full).hint(
                    "Raise \"ha.spool_max_size\", or set the subscription option \"streaming\" to false.",
                )
            })?;
            match step {
                Step::Keep => {
                    self.held.entry(xid).or_default().frames.push(frame.into());
                    self.ledger.kept(xid, bytes);
                    return Ok(());
                }
                Step::Write => {
                    if let Some(file) = self.held.entry(xid).or_default().file.as_mut() {
                        file.append(frame)?;
                    }
                    self.ledger.written(xid, bytes);
                    return Ok(());
                }
                Step::Move(victim) => self.move_to_disk(victim)?,
            }
        }
    }

    fn move_to_disk(&mut self, xid: u32) -> Result<(), crate::node::state_dir::Error> {
        let held = self.held.entry(xid).or_default();
        let mut file = SpoolFile::create(self.subscription_id, xid)?;
        for frame in held.frames.drain(..) {
            file.append(&frame)?;
        }
        held.frames = Vec::new();
        held.file = Some(file);
        self.ledger.moved(xid);
        Ok(())
    }

    /// Applies a streamed transaction that has committed. A retry starts from its beginning.
    fn committed(
        &mut self,
        commit: &StreamCommit<'_>,
        apply: &mut Apply,
        positions: &mut Positions,
        leaps: &mut Leaps,
    ) -> Result<(), Report> {
        let (held, aborted) = self
            .take(commit.begin.xid)
            .ok_or_else(|| unknown(Unknown(commit.begin.xid)))?;
        self.place.set_action("applying a large transaction");
        let whole = Streamed {
            begin: &commit.begin,
            wal_end: commit.wal_end,
            aborted: &aborted,
            chunks: |show: &mut dyn FnMut(&[u8]) -> Result<(), Failure>| held.each(show),
        };
        let outcome = attempt(
            apply,
            positions,
            leaps,
            Some(&whole),
            |apply, again, look, positions| {
                apply.start_frame(again, look);
                apply.next(&Message::Begin(commit.begin), positions)?;
                // Applied before a restart, all of it.
                if !apply.was_applied() {
                    held.play(&aborted, apply, positions)?;
                }
                let commit = commit.begin.commit(commit.wal_end);
                apply.next(&Message::Commit(commit), positions)
            },
        );
        self.place.set_action("streaming");
        outcome
    }

    /// Whether a failed transaction is being spooled.
    pub(super) fn is_gathering(&self) -> bool {
        self.gathering.is_some()
    }

    /// Whether a frame belongs to the failed transaction that must be spooled before its next attempt.
    pub(super) fn gathers(&mut self, frame: &[u8]) -> Result<bool, Report> {
        let wanted = self.place.to_gather.load(Acquire);
        if self.gathering.is_some() || wanted == 0 {
            return Ok(self.gathering.is_some());
        }
        let (begun, ended) = ends(frame).map_err(|error| undecodable(&error))?;
        if begun != Some(wanted) || ended {
            return Ok(false);
        }
        let file = SpoolFile::create(self.subscription_id, GATHERED)?;
        let held = Held {
            file: Some(file),
            frames: Vec::new(),
        };
        self.ledger.moved(GATHERED);
        self.gathering = Some((wanted, held));
        Ok(true)
    }

    /// Spools a frame of that transaction, and applies it after the last one.
    pub(super) fn gathered(
        &mut self,
        frame: &[u8],
        apply: &mut Apply,
        positions: &mut Positions,
        leaps: &mut Leaps,
    ) -> Result<(), Report> {
        let Some((_, held)) = &mut self.gathering else {
            return Ok(());
        };
        let bytes = frame.len() as u64;
        self.ledger.next(GATHERED, bytes, limits()).map_err(|full| {
            spool_full(full)
                .more_detail("A transaction that failed must be spooled before it can be retried.")
                .hint("Raise \"ha.spool_max_size\".")
        })?;
        if let Some(file) = &mut held.file {
            file.append(frame)?;
        }
        self.ledger.written(GATHERED, bytes);
        self.show();
        if !ends(frame).map_err(|error| undecodable(&error))?.1 {
            return Ok(());
        }
        self.ledger.ended(GATHERED).map_err(unknown)?;
        let Some((_, held)) = self.gathering.take() else {
            return Ok(());
        };
        attempt(
            apply,
            positions,
            leaps,
            Some(&held),
            |apply, again, look, positions| {
                apply.start_frame(again, look);
                held.each(|frame| {
                    let mut decoder = Decoder::new(frame);
                    while let Some(message) = decoder.next()? {
                        apply.next(&message, positions)?;
                    }
                    bgworker::heed_signals(0);
                    Ok(())
                })
            },
        )?;
        self.place.to_gather.store(0, Release);
        self.show();
        Ok(())
    }

    /// Removes a transaction from the spool. Returns its frames and its aborted subtransactions.
    pub(super) fn take(&mut self, xid: u32) -> Option<(Held, HashSet<u32>)> {
        let aborted = self.ledger.ended(xid).ok()?;
        Some((self.held.remove(&xid).unwrap_or_default(), aborted))
    }

    /// Publishes the spool's size for `ha.status_subscriptions`.
    fn show(&self) {
        self.place.spool_memory.store(self.ledger.memory(), Relaxed);
        self.place.spool_disk.store(self.ledger.disk(), Relaxed);
        self.place
            .spool_transactions
            .store(self.ledger.open() as u64, Relaxed);
    }
}

impl Held {
    /// Applies all of it, in the open transaction.
    pub(super) fn play(
        &self,
        aborted: &HashSet<u32>,
        apply: &mut Apply,
        positions: &mut Positions,
    ) -> Result<(), Failure> {
        let mut looked = Instant::now();
        self.each(|frame| {
            chunk(frame, aborted, apply, positions)?;
            bgworker::heed_signals(0);
            // Earlier commits become durable meanwhile.
            if looked.elapsed() >= positions.look() {
                looked = Instant::now();
                positions.publish(false).map_err(Failure::Bookkeeping)?;
            }
            Ok(())
        })
    }

    /// Whether there are no frames.
    pub(super) fn is_empty(&self) -> bool {
        self.file.is_none() && self.frames.is_empty()
    }

    /// Visits all frames in order of arrival.
    pub(super) fn each(&self, mut show: impl FnMut(&[u8]) -> Result<(), Failure>) -> Result<(), Failure> {
        if let Some(file) = &self.file {
            let (mut place, mut frame) = (0, Vec::new());
            while file.read(&mut place, &mut frame)? {
                show(&frame)?;
            }
        }
        self.frames.iter().try_for_each(|frame| show(frame))
    }
}

/// Applies a chunk, except for aborted subtransactions.
pub(super) fn chunk(
    frame: &[u8],
    aborted: &HashSet<u32>,
    apply: &mut Apply,
    positions: &mut Positions,
) -> Result<(), Failure> {
    each_of_chunk(frame, aborted, &mut |message| apply.next(message, positions))
}

/// Visits the messages of a chunk, except for those of aborted subtransactions.
pub(super) fn each_of_chunk(
    frame: &[u8],
    aborted: &HashSet<u32>,
    show: &mut dyn FnMut(&Message<'_>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut decoder = Decoder::new(frame);
    let mut counts = true;
    while let Some(message) = decoder.next()? {
        match message {
            Message::StreamStart(start) => counts = aborted.is_empty() || !aborted.contains(&start.subxid),
            // Later changes need the table description even if its subtransaction aborted.
            Message::Relation(_) => show(&message)?,
            _ if counts => show(&message)?,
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

fn unknown(error: Unknown) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, error.to_string())
}

fn spool_full(full: Full) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
        "spool is full",
    )
    .detail(sentence(&full.to_string()))
}
