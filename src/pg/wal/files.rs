//! WAL file access: this server's timeline history, and whether its last record is a shutdown checkpoint. The files are
//! read directly, since the server shows neither to a process without a database.

pub(crate) mod archiver;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use pg_ha_model::group::WalEnd;
use pg_ha_model::wal::{SegmentName, history_name, parse_history, parse_history_name};
use pg_ha_model::{Lsn, Timeline};

/// XLOG_BLCKSZ of every build that pg_ha runs on; a server with another one finds no record, which is safe.
const PAGE: u64 = 8192;
/// Page headers: that of a segment's first page is longer.
const SHORT_HEADER: u64 = 24;
const LONG_HEADER: u64 = 40;
/// 88 bytes, and 96 from PostgreSQL 19 on.
const CHECKPOINT: u8 = size_of::<pgrx::pg_sys::CheckPoint>() as u8;
/// A record's header, a short data header, and a CheckPoint.
const RECORD: u32 = 24 + 2 + CHECKPOINT as u32;
/// Records begin at multiples of eight bytes.
const ALIGNED: usize = (RECORD as usize).next_multiple_of(8);

/// The ends of the timelines that came before `current`, the oldest first; none where the file is not here.
pub(crate) fn past_timelines(directory: &Path, current: Timeline) -> Vec<WalEnd> {
    let path = directory.join(history_name(current));
    let text = crate::pg::encoding::read_file(path).unwrap_or_default();
    parse_history(&text)
}

/// All timelines of which there is a history file.
pub(crate) fn known_timelines(directory: &Path) -> Vec<Timeline> {
    let Ok(listing) = std::fs::read_dir(directory) else {
        return Vec::new();
    };
    listing
        .filter_map(|entry| parse_history_name(entry.ok()?.file_name().to_str()?))
        .collect()
}

/// The names of all segments, including those that wait to be reused.
pub(crate) fn segments(directory: &Path) -> Option<Vec<SegmentName>> {
    let listing = std::fs::read_dir(directory).ok()?;
    let names = listing.filter_map(|entry| SegmentName::parse(entry.ok()?.file_name().to_str()?));
    Some(names.collect())
}

/// Where the oldest segment begins that is still there.
pub(crate) fn oldest(directory: &Path, segment_size: u64) -> Option<Lsn> {
    segments(directory)?
        .into_iter()
        .map(|name| name.number(segment_size))
        .min()
        .map(|segment| Lsn(segment * segment_size))
}

/// Whether the record that ends at `end` is a shutdown checkpoint.
pub(crate) fn ends_in_shutdown(directory: &Path, end: WalEnd, segment_size: u64) -> bool {
    last_bytes(directory, end, segment_size).is_some_and(|bytes| is_shutdown_checkpoint(&bytes))
}

/// The last bytes of records before `end`, without page headers. None: that WAL is not here.
pub(crate) fn last_bytes(directory: &Path, end: WalEnd, segment_size: u64) -> Option<[u8; ALIGNED]> {
    let mut bytes = [0; ALIGNED];
    let mut position = end.lsn.0;
    let mut left = ALIGNED;
    while left > 0 {
        // The byte before the position, and where records begin on its page.
        let last = position.checked_sub(1)?;
        let page = last - last % PAGE;
        let header = if page.is_multiple_of(segment_size) {
            LONG_HEADER
        } else {
            SHORT_HEADER
        };
        let from = page + header;
        if position <= from {
            // The position is within the header: records end before the page.
            position = page;
            continue;
        }
        let take = usize::try_from(position - from).ok()?.min(left);
        let start = position - take as u64;
        read(
            directory,
            end.timeline,
            Lsn(start),
            segment_size,
            bytes.get_mut(left - take..left)?,
        )?;
        left -= take;
        position = start;
    }
    Some(bytes)
}

fn read(directory: &Path, timeline: Timeline, at: Lsn, segment_size: u64, into: &mut [u8]) -> Option<()> {
    let name = SegmentName::new(timeline, at.0 / segment_size, segment_size).to_string();
    let file = File::open(directory.join(name)).ok()?;
    file.read_exact_at(into, at.0 % segment_size).ok()
}

fn is_shutdown_checkpoint(bytes: &[u8; ALIGNED]) -> bool {
    let length = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
    // xl_info and xl_rmid: the WAL's own resource manager, XLOG_CHECKPOINT_SHUTDOWN; then a short data header with the size.
    length == RECORD && bytes[16] & 0xF0 == 0 && bytes[17] == 0 && bytes[24] == 255 && bytes[25] == CHECKPOINT
}
