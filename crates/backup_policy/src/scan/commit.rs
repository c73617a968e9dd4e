//! Commit records, with all transaction ids that they commit.

use pg_ha_model::PgTimestamp;

use super::{RM_XACT, bytes, main_data};

/// The bit of `xl_info` for a record that has more than its time.
const HAS_INFO: u8 = 0x80;
/// The bits of `xinfo`, in the order of their parts.
const DATABASE: u32 = 1;
const SUBTRANSACTIONS: u32 = 1 << 1;
const RELATIONS: u32 = 1 << 2;
const STATISTICS: u32 = 1 << 8;
const INVALIDATIONS: u32 = 1 << 3;
const PREPARED: u32 = 1 << 4;

/// A `COMMIT` or `COMMIT PREPARED`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Commit {
    /// The top-level transaction.
    pub xid: u32,
    /// Its subtransactions that were not rolled back. Their rows have these ids in `xmin`.
    pub subtransactions: Vec<u32>,
    /// The database's oid. Always there under `wal_level = logical`.
    pub database: Option<u32>,
    pub time: PgTimestamp,
}

/// Whether the record that begins with these bytes is a commit.
pub(super) fn is_commit(record: &[u8]) -> bool {
    record.get(17) == Some(&RM_XACT)
        && record
            .get(16)
            .is_some_and(|info| matches!(info & 0x70, 0x00 | 0x30))
}

/// Reads a whole commit record. `statistics_size` is that of `xl_xact_stats_item`, which differs between versions.
pub(super) fn decode(record: &[u8], statistics_size: usize) -> Option<Commit> {
    let data = main_data(record)?;
    let word = |at: usize| bytes(data, at).map(u32::from_ne_bytes);
    let parts = if record.get(16)? & HAS_INFO == 0 {
        0
    } else {
        word(8)?
    };
    let mut at = 12;
    let mut database = None;
    if parts & DATABASE != 0 {
        database = Some(word(at)?);
        at += 8;
    }
    let mut list = |part: u32, size: usize| {
        if parts & part == 0 {
            return Some(&[][..]);
        }
        let start = at + 4;
        at = start.checked_add((word(at)? as usize).checked_mul(size)?)?;
        data.get(start..at)
    };
    let (subtransactions, _) = list(SUBTRANSACTIONS, 4)?.as_chunks();
    for (part, size) in [
        (RELATIONS, 12),
        (STATISTICS, statistics_size),
        (INVALIDATIONS, 16),
    ] {
        list(part, size)?;
    }
    Some(Commit {
        // The session that commits a prepared transaction has no id of its own.
        xid: match parts & PREPARED {
            0 => u32::from_ne_bytes(bytes(record, 4)?),
            _ => word(at)?,
        },
        subtransactions: subtransactions
            .iter()
            .map(|xid| u32::from_ne_bytes(*xid))
            .collect(),
        database,
        time: PgTimestamp(i64::from_ne_bytes(bytes(data, 0)?)),
    })
}
