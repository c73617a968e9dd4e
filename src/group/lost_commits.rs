//! Lost commits: the commits in this server's WAL that a later generation lacks. A member lists them when it returns after
//! a forced promotion, in the file `lost-commits` of the state directory. The list outlasts the rewind.

pub(super) mod locks;

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::PathBuf;

use pg_ha_backup_policy::scan::Scanner;
use pg_ha_backup_policy::wal::History;
use pg_ha_durable as durable;
use pg_ha_failover::returning::Divergence;
use pg_ha_model::group::WalEnd;
use pg_ha_model::wire::{Reader, WireError, Writer};
use pg_ha_model::{Lsn, PgTimestamp};
use pgrx::pg_sys;

use super::membership;
use crate::node::state_dir::{self, Error};
use crate::pg::error::{Report, SqlResult};
use crate::pg::server;
use crate::pg::wal::{self, files};

/// The file has a [`Summary`] and then its [`LostTransaction`]s. Each begins with this version and its tag.
const VERSION: u8 = 1;
const SUMMARY: u8 = 1;
const TRANSACTION: u8 = 2;
const SUMMARY_BYTES: usize = 43;
const TRANSACTION_BYTES: usize = 30;

/// What a list is of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) wal: Divergence,
    pub(crate) commits: u64,
    /// Commits and their subtransactions.
    transactions: u64,
    /// All WAL after the fork was still there.
    pub(crate) is_complete: bool,
}

/// A row of `ha.lost_commits`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LostTransaction {
    pub(crate) xid: u32,
    pub(crate) top_xid: u32,
    /// 0: not known.
    pub(crate) database: u32,
    pub(crate) lsn: Lsn,
    pub(crate) committed_at: PgTimestamp,
}

impl Summary {
    /// Whether this member may have commits that the later generation lacks.
    pub(crate) fn may_have_commits(&self) -> bool {
        self.commits > 0 || !self.is_complete
    }

    /// For messages: "3 commits".
    pub(crate) fn describe(&self) -> String {
        match (self.commits, self.is_complete) {
            (1, true) => "1 commit".to_owned(),
            (count, true) => format!("{count} commits"),
            (count, false) => format!("{count} or more commits"),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::new(VERSION, SUMMARY);
        for end in [self.wal.fork, self.wal.end] {
            writer.u32(end.timeline.0).u64(end.lsn.0);
        }
        writer
            .u64(self.commits)
            .u64(self.transactions)
            .bool(self.is_complete);
        writer.finish()
    }

    fn decode(bytes: &[u8]) -> Result<Summary, WireError> {
        let (mut reader, _) = Reader::new(bytes, VERSION)?;
        let mut end = || {
            Ok::<_, WireError>(WalEnd {
                timeline: reader.timeline()?,
                lsn: reader.lsn()?,
            })
        };
        Ok(Summary {
            wal: Divergence {
                fork: end()?,
                end: end()?,
            },
            commits: reader.u64()?,
            transactions: reader.u64()?,
            is_complete: reader.bool()?,
        })
    }
}

impl LostTransaction {
    fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::new(VERSION, TRANSACTION);
        writer.u32(self.xid).u32(self.top_xid).u32(self.database);
        writer.u64(self.lsn.0).u64(self.committed_at.0.cast_unsigned());
        writer.finish()
    }

    fn decode(bytes: &[u8]) -> Result<LostTransaction, WireError> {
        let (mut reader, _) = Reader::new(bytes, VERSION)?;
        Ok(LostTransaction {
            xid: reader.u32()?,
            top_xid: reader.u32()?,
            database: reader.u32()?,
            lsn: reader.lsn()?,
            committed_at: PgTimestamp(reader.u64()?.cast_signed()),
        })
    }
}

fn path() -> PathBuf {
    state_dir::directory().join("lost-commits")
}

/// Removes the list of an earlier forced promotion.
pub(super) fn remove() -> Result<(), Error> {
    state_dir::remove(&path())
}

/// Prepares the listing of the commits in `wal`. `history` has this server's timelines, the current one last. The work
/// that is returned reads all that WAL, and calls nothing of PostgreSQL.
pub(super) fn lister(
    wal: Divergence,
    history: &[WalEnd],
) -> impl FnOnce() -> io::Result<Summary> + Send + use<> {
    let (path, directory, size) = (
        path(),
        server::data_directory().join("pg_wal"),
        wal::segment_size(),
    );
    let mut past: Vec<(u32, u64)> = history.iter().map(|end| (end.timeline.0, end.lsn.0)).collect();
    past.pop();
    let timeline = wal.end.timeline.0;
    let history = History { timeline, past };
    let fill = move |file: &mut File| -> io::Result<Summary> {
        let (start, end) = (wal.fork.lsn.0, wal.end.lsn.0);
        let oldest = files::oldest(&directory, size).map_or(end, |oldest| oldest.0);
        let mut summary = Summary {
            wal,
            commits: 0,
            transactions: 0,
            is_complete: start == end || oldest <= start,
        };
        let mut file = BufWriter::new(file);
        file.write_all(&summary.encode())?;
        let mut scanner = Scanner::default();
        for number in (start.max(oldest) / size..end.div_ceil(size)).filter(|_| start < end) {
            let segment = match fs::read(directory.join(history.segment(number, size).name(size))) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                read => read?,
            };
            // A recycled file has older WAL.
            summary.is_complete &= segment.get(8..16) == Some((number * size).to_ne_bytes().as_slice());
            for (lsn, commit) in scanner.commits(&segment, size_of::<pg_sys::xl_xact_stats_item>()) {
                if !(start..end).contains(&lsn) {
                    continue;
                }
                let Some(commit) = commit else {
                    summary.is_complete = false;
                    continue;
                };
                summary.commits += 1;
                for &xid in [commit.xid].iter().chain(&commit.subtransactions) {
                    let transaction = LostTransaction {
                        xid,
                        top_xid: commit.xid,
                        database: commit.database.unwrap_or(0),
                        lsn: Lsn(lsn),
                        committed_at: commit.time,
                    };
                    summary.transactions += 1;
                    file.write_all(&transaction.encode())?;
                }
            }
        }
        file.rewind()?;
        file.write_all(&summary.encode())?;
        file.flush()?;
        Ok(summary)
    };
    move || durable::replace(&path, &path.with_extension("new"), durable::PRIVATE, fill)
}

/// The list, positioned at its first transaction. None: there is none.
fn open() -> io::Result<Option<(Summary, BufReader<File>)>> {
    let mut file = match File::open(path()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => BufReader::new(opened?),
    };
    let mut bytes = [0; SUMMARY_BYTES];
    file.read_exact(&mut bytes)?;
    let summary = Summary::decode(&bytes).map_err(io::Error::other)?;
    Ok(Some((summary, file)))
}

/// The summary of the stored list, if there is one that can be read.
pub(crate) fn summary() -> Option<Summary> {
    open().ok().flatten().map(|(summary, _)| summary)
}

/// Whether a rewind of this member could discard commits. That is unknown until it has listed them.
pub(crate) fn may_exist() -> bool {
    !is_witness() && (!are_readable() || summary().is_none_or(|summary| summary.may_have_commits()))
}

/// A witness has no commits, and never makes a list.
fn is_witness() -> bool {
    matches!(membership::load(), Ok(Some(own)) if own.witness.is_some())
}

/// Whether this member still has the rows of its lost commits. Once it has rejoined, the ids in the list are those of
/// other transactions.
pub(crate) fn are_readable() -> bool {
    matches!(membership::load(), Ok(Some(own)) if own.left_behind.is_some())
}

/// The rows of `ha.lost_commits`. They are read as they are needed.
pub(crate) fn read() -> SqlResult<impl Iterator<Item = SqlResult<LostTransaction>>> {
    let unreadable = |error| Report::from(Error::io("read", &path())(error));
    let mut list = open().map_err(unreadable)?;
    match &list {
        None if are_readable() && !is_witness() => {
            return Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "this member has not listed its lost commits yet"
            )
            .detail("It must run as a standby, have replayed its WAL, and have reached the new primary.")
            .hint("Try again in a moment. See ha.doctor() if this lasts."));
        }
        Some((summary, _)) if summary.commits > 0 && !are_readable() => {
            report!(
                ERRCODE_WARNING,
                "this member no longer has the rows of its lost commits"
            )
            .detail("It has rejoined its group, where their ids belong to other transactions.")
            .hint("If another member keeps them, ha.status on the primary shows it as detached.")
            .warn();
        }
        Some((summary, _)) if !summary.is_complete => {
            report!(ERRCODE_WARNING, "the list of lost commits is incomplete")
                .detail(format!(
                    "Some of the WAL after {} had been removed.",
                    summary.wal.fork
                ))
                .hint("Compare the tables with those of the primary.")
                .warn();
        }
        _ => {}
    }
    Ok(std::iter::from_fn(move || {
        let (summary, file) = list.as_mut()?;
        summary.transactions = summary.transactions.checked_sub(1)?;
        let mut bytes = [0; TRANSACTION_BYTES];
        let read = file.read_exact(&mut bytes);
        let decoded = read.and_then(|()| LostTransaction::decode(&bytes).map_err(io::Error::other));
        Some(decoded.map_err(unreadable))
    }))
}
