//! The WAL fetch worker: it copies a run of old segments from this standby's upstream into `pg_wal`, and exits.

use std::collections::VecDeque;
use std::fs;
use std::io::{self, Read};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use pg_ha_durable as durable;
use pg_ha_failover::slots::archive::{FileStatus, WalFile};
use pg_ha_failover::slots::wal::SegmentRun;
use pg_ha_model::{Conninfo, Lsn};

use crate::group::{rejoin, settings};
use crate::pg::error::Report;
use crate::pg::slot::logical::{self, LogicalSlot};
use crate::pg::wal::files::archiver;
use crate::pg::walreceiver::{Connection, Received};
use crate::pg::{bgworker, server, wal};

/// How long the upstream may send no WAL.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn run() {
    let conninfo = settings::stored_conninfo().filter(|conninfo| !conninfo.is_empty());
    let Some((run, conninfo)) = SegmentRun::parse(bgworker::own_extra()).zip(conninfo) else {
        return;
    };
    if let Err(error) = fetch(&run, &conninfo) {
        Report::io(io::Error::other(rejoin::redacted(&error.to_string(), &conninfo)))
            .prefixed("pg_ha: could not fetch WAL for the copies of logical slots")
            .log();
    }
}

/// PostgreSQL removes files with this prefix after a crash.
fn temporary_path() -> PathBuf {
    server::data_directory().join("pg_wal/xlogtemp.pg_ha")
}

/// Removes what a worker has left that failed or was stopped.
pub(crate) fn clean_up() {
    let _absent = fs::remove_file(temporary_path());
}

fn fetch(run: &SegmentRun, conninfo: &str) -> io::Result<()> {
    let size = wal::segment_size();
    // A restartpoint that began before the copy existed invalidates it, and would remove what has been fetched.
    wal::await_checkpoint().map_err(|report| io::Error::other(report.to_string()))?;
    let is_retained = |slot: &LogicalSlot| slot.valid && slot.position.restart.0 / size <= run.numbers.start;
    if !logical::logical_slots().iter().any(is_retained) {
        return Ok(());
    }
    let mut stream = WalStream::open(conninfo, run)?;
    for number in run.numbers.clone() {
        let segment = WalFile::Segment {
            timeline: run.timeline,
            number,
        };
        durable::replace(
            &archiver::wal_path(segment),
            &temporary_path(),
            durable::AS_DATA_FILES,
            |file| {
                io::copy(&mut stream.by_ref().take(size), file)?;
                // Archiving it is the task of the members that had it first.
                archiver::set_status(segment, FileStatus::Unmarked, FileStatus::Done)
            },
        )?;
    }
    Ok(())
}

/// The bytes of a physical replication stream. Its end is an error.
struct WalStream {
    connection: Connection,
    /// Where the next message must begin.
    position: Lsn,
    unread: VecDeque<u8>,
}

impl WalStream {
    fn open(conninfo: &str, run: &SegmentRun) -> io::Result<WalStream> {
        let position = Lsn(run.numbers.start * wal::segment_size());
        let conninfo = Conninfo::parse(conninfo).map_err(io::Error::other)?;
        // Under the standby's own name, the stream would count as a synchronous standby.
        let mut connection =
            Connection::open_physical(conninfo, "pg_ha WAL fetch").map_err(io::Error::other)?;
        let command = format!(
            "START_REPLICATION PHYSICAL {position} TIMELINE {}",
            run.timeline.0
        );
        connection.start_copy(&command).map_err(io::Error::other)?;
        Ok(WalStream {
            connection,
            position,
            unread: VecDeque::new(),
        })
    }
}

impl Read for WalStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let began = Instant::now();
        while self.unread.is_empty() {
            bgworker::handle_interrupts(0);
            if began.elapsed() >= SILENCE_TIMEOUT {
                return Err(io::ErrorKind::TimedOut.into());
            }
            match self.connection.receive().map_err(io::Error::other)? {
                Received::Data { start, payload, .. } if start == self.position.0 => {
                    self.position.0 += payload.len() as u64;
                    self.unread.extend(payload);
                }
                Received::Data { .. } | Received::End => {
                    return Err(io::Error::other(format!(
                        "the stream breaks off at {}",
                        self.position
                    )));
                }
                Received::Keepalive { .. } => {
                    let sender = self.connection.status_sender();
                    sender.send(0, 0, 0, false).map_err(io::Error::other)?;
                }
                Received::Nothing => self.connection.wait(Duration::from_secs(1)),
            }
        }
        self.unread.read(buffer)
    }
}
