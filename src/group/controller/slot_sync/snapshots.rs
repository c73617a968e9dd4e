//! The snapshots that logical decoding begins with: `pg_logical/snapshots/<position>.snap`.
//!
//! Without the snapshot at a slot's position, decoding may become consistent only later and skip the transactions
//! before that. WAL does not carry these files, so they are copied with the slots.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;

use pg_ha_durable as durable;
use pg_ha_model::Lsn;

use super::super::transport::packet::{SnapshotChunk, to_hex};
use crate::pg::server;

/// The most bytes of a snapshot in one packet.
const CHUNK_BYTES: u64 = 8 * 1024;

fn directory() -> PathBuf {
    server::data_directory().join("pg_logical/snapshots")
}

/// The path of a snapshot, in PostgreSQL's naming.
fn path(lsn: Lsn) -> PathBuf {
    directory().join(format!("{:X}-{:X}.snap", lsn.0 >> 32, lsn.0 & 0xFFFF_FFFF))
}

/// The positions of which there is a snapshot, in order.
pub(super) fn list() -> Vec<Lsn> {
    let Ok(listing) = fs::read_dir(directory()) else {
        return Vec::new();
    };
    let mut found: Vec<Lsn> = listing
        .filter_map(|entry| {
            let name = entry.ok()?.file_name().to_string_lossy().into_owned();
            let (high, low) = name.strip_suffix(".snap")?.split_once('-')?;
            let half = |text| u64::from_str_radix(text, 16).ok();
            Some(Lsn(half(high)? << 32 | half(low)?))
        })
        .collect();
    found.sort_unstable();
    found
}

pub(super) fn exists(lsn: Lsn) -> bool {
    path(lsn).is_file()
}

/// The piece of a snapshot that a member has asked for. A removed snapshot has length 0: the slot has advanced.
pub(in crate::group::controller) fn chunk((lsn, offset): (Lsn, u64)) -> SnapshotChunk {
    let (length, bytes) = read(lsn, offset).unwrap_or_default();
    SnapshotChunk {
        lsn: lsn.0,
        offset,
        length,
        bytes: to_hex(&bytes),
    }
}

/// Returns a snapshot's length, and a piece from `offset`.
fn read(lsn: Lsn, offset: u64) -> io::Result<(u64, Vec<u8>)> {
    let mut file = File::open(path(lsn))?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::new();
    file.take(CHUNK_BYTES).read_to_end(&mut bytes)?;
    Ok((length, bytes))
}

/// Writes a snapshot durably and atomically.
pub(crate) fn write(lsn: Lsn, bytes: &[u8]) -> io::Result<()> {
    let target = path(lsn);
    // PostgreSQL cleans up files with such a name after a crash.
    let temporary = target.with_extension(format!("snap.{}.tmp", server::process_id()));
    durable::replace(&target, &temporary, durable::AS_DATA_FILES, |file| {
        file.write_all(bytes)
    })
}
