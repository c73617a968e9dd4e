//! A reader for the few WAL records that backups and `ha.lost_commits` depend on. `pg_waldump` would cost a process per segment and skip the
//! records that cross a segment's end. The layouts that are read here are the same in PostgreSQL 15 to 19.
//!
//! Checksums are not verified: a recovery does that, and nothing here replaces one.

mod commit;

use pg_ha_model::PgTimestamp;
use serde::{Deserialize, Serialize};

pub use commit::Commit;

const RECORD_HEADER: usize = 24;
/// Only this much of a record is kept. The records of interest have their data in it.
const KEPT: usize = 1200;
const RM_XLOG: u8 = 0;
const RM_XACT: u8 = 1;
const RM_DATABASE: u8 = 4;
const RM_TABLESPACE: u8 = 5;
const RM_HEAP: u8 = 10;
const RM_SEQUENCE: u8 = 15;

/// A record of interest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// A commit, with its time.
    Commit(i64),
    /// An abort, with its time.
    Abort(i64),
    /// `PREPARE TRANSACTION`, with its time.
    Prepare(i64),
    /// A change that stays whether or not its transaction commits: the removal of a database or a tablespace, an update
    /// of a catalog in place, or a new state of a sequence.
    Irreversible,
    /// `pg_create_restore_point()`, with its name and time.
    RestorePoint { name: Vec<u8>, time: i64 },
}

/// Reads consecutive segments.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Scanner {
    /// The start of the record that is being read.
    head: Vec<u8>,
    lsn: u64,
    /// Its bytes that are still to come.
    remaining: usize,
}

fn bytes<const N: usize>(data: &[u8], at: usize) -> Option<[u8; N]> {
    data.get(at..at.checked_add(N)?)?.try_into().ok()
}

fn word(data: &[u8], at: usize) -> Option<usize> {
    bytes(data, at).map(|word| u32::from_ne_bytes(word) as usize)
}

impl Scanner {
    /// The records that end in this segment, with the positions at which they begin.
    pub fn feed(&mut self, segment: &[u8]) -> Vec<(u64, Record)> {
        let mut found = Vec::new();
        self.read(segment, false, &mut |lsn, record| {
            found.extend(decode(record).map(|record| (lsn, record)))
        });
        found
    }

    /// The commit records that end in this segment, with their positions; None for one that cannot be read.
    /// `statistics_size` is that of the server's `xl_xact_stats_item`.
    pub fn commits(&mut self, segment: &[u8], statistics_size: usize) -> Vec<(u64, Option<Commit>)> {
        let mut found = Vec::new();
        self.read(segment, true, &mut |lsn, record| {
            if commit::is_commit(record) {
                found.push((lsn, commit::decode(record, statistics_size)));
            }
        });
        found
    }

    /// Passes the start of each record to `visit`, and with `whole_commits` all of a commit record.
    fn read(&mut self, segment: &[u8], whole_commits: bool, visit: &mut dyn FnMut(u64, &[u8])) {
        let page_size = word(segment, 36).unwrap_or(0).max(1024);
        let start = bytes(segment, 8).map_or(0, u64::from_ne_bytes);
        for (index, page) in segment.chunks(page_size).enumerate() {
            let address = start.wrapping_add((index * page_size) as u64);
            let header = if index == 0 { 40 } else { 24 };
            // A page with another address is left from the file's earlier use.
            if bytes(page, 8).map(u64::from_ne_bytes) != Some(address)
                || self
                    .read_page(page, header, address, whole_commits, visit)
                    .is_none()
            {
                self.remaining = 0;
                break;
            }
        }
    }

    /// None at the end of the WAL.
    fn read_page(
        &mut self,
        page: &[u8],
        header: usize,
        address: u64,
        whole_commits: bool,
        visit: &mut dyn FnMut(u64, &[u8]),
    ) -> Option<()> {
        let (mut at, continued) = (header, word(page, 16)?);
        if continued != self.remaining {
            // The start of that record was not seen, or a crash cut the previous record off.
            self.remaining = 0;
            at = at.saturating_add(continued).next_multiple_of(8);
        }
        while at < page.len() {
            if self.remaining == 0 {
                self.remaining = word(page, at).filter(|length| *length >= RECORD_HEADER)?;
                self.lsn = address.wrapping_add(at as u64);
                self.head.clear();
            }
            let length = self.remaining.min(page.len() - at);
            let kept = length.min(KEPT.saturating_sub(self.head.len()));
            self.head.extend_from_slice(page.get(at..at + kept)?);
            if whole_commits && commit::is_commit(&self.head) {
                self.head.extend_from_slice(page.get(at + kept..at + length)?);
            }
            self.remaining -= length;
            at = (at + length).next_multiple_of(8);
            if self.remaining == 0 {
                visit(self.lsn, &self.head);
            }
        }
        Some(())
    }
}

fn decode(record: &[u8]) -> Option<Record> {
    let text = |data: &[u8]| data.iter().copied().take_while(|byte| *byte != 0).collect();
    let time = |at| Some(PgTimestamp(i64::from_ne_bytes(bytes(main_data(record)?, at)?)).unix_micros());
    match (*record.get(17)?, record.get(16)? & 0x70) {
        (RM_XACT, 0x00 | 0x30) => time(0).map(Record::Commit),
        (RM_XACT, 0x20 | 0x40) => time(0).map(Record::Abort),
        (RM_XACT, 0x10) => time(16).map(Record::Prepare),
        (RM_DATABASE, 0x20) | (RM_TABLESPACE, 0x10) | (RM_HEAP, 0x70) | (RM_SEQUENCE, _) => {
            Some(Record::Irreversible)
        }
        (RM_XLOG, 0x70) if record.get(16)? & 0x80 == 0 => Some(Record::RestorePoint {
            name: text(main_data(record)?.get(8..)?),
            time: time(0)?,
        }),
        _ => None,
    }
}

/// The data of a record that refers to no block.
fn main_data(record: &[u8]) -> Option<&[u8]> {
    let mut at = RECORD_HEADER;
    loop {
        match record.get(at)? {
            255 => return record.get(at + 2..),
            254 => return record.get(at + 5..),
            // The replication origin, and the top-level transaction.
            253 => at += 3,
            252 => at += 5,
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const PAGE: usize = 1024;
    const SEGMENT: usize = 4 * PAGE;

    fn record(manager: u8, info: u8, data: &[u8]) -> Vec<u8> {
        let mut record = ((RECORD_HEADER + 5 + data.len()) as u32).to_ne_bytes().to_vec();
        record.extend([0; 12]);
        record.extend([info, manager, 0, 0, 0, 0, 0, 0, 254]);
        record.extend((data.len() as u32).to_ne_bytes());
        record.extend(data);
        record
    }

    /// Lays records out in pages, as the server does.
    fn write(records: &[Vec<u8>]) -> Vec<u8> {
        let mut wal = Vec::new();
        for record in records {
            for (index, byte) in record.iter().enumerate() {
                if wal.len().is_multiple_of(PAGE) {
                    let position = wal.len();
                    let continued = if index == 0 { 0 } else { record.len() - index };
                    wal.extend([0; 8]);
                    wal.extend(((SEGMENT + position) as u64).to_ne_bytes());
                    wal.extend((continued as u32).to_ne_bytes());
                    wal.extend([0; 4]);
                    if position.is_multiple_of(SEGMENT) {
                        wal.extend([0; 12]);
                        wal.extend((PAGE as u32).to_ne_bytes());
                    }
                }
                wal.push(*byte);
            }
            wal.resize(wal.len().next_multiple_of(8), 0);
        }
        wal.resize(wal.len().next_multiple_of(SEGMENT), 0);
        wal
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn finds_records_wherever_pages_cut_them(fillers in prop::collection::vec(0..5000usize, 1..8)) {
            let (mut records, mut wanted) = (Vec::new(), Vec::new());
            for filler in fillers {
                records.push(record(10, 0, &vec![0xFF; filler]));
                records.push(record(RM_XLOG, 0x70, &[&7i64.to_ne_bytes()[..], b"point\0"].concat()));
                records.push(record(RM_XACT, 0x80, &5i64.to_ne_bytes()));
                records.push(record(RM_HEAP, 0x70, &[0; 2]));
                records.push(record(RM_XACT, 0x10, &[&[0; 16][..], &6i64.to_ne_bytes()].concat()));
                wanted.push(Record::RestorePoint { name: b"point".to_vec(), time: PgTimestamp(7).unix_micros() });
                wanted.push(Record::Commit(PgTimestamp(5).unix_micros()));
                wanted.extend([Record::Irreversible, Record::Prepare(PgTimestamp(6).unix_micros())]);
            }
            let wal = write(&records);
            let mut scanner = Scanner::default();
            let found: Vec<Record> = wal.chunks(SEGMENT).flat_map(|segment| scanner.feed(segment)).map(|(_, record)| record).collect();
            prop_assert_eq!(&found, &wanted);
            // A scan that starts within a record finds the later ones.
            let mut scanner = Scanner::default();
            let later: Vec<Record> = wal.chunks(SEGMENT).skip(1).flat_map(|segment| scanner.feed(segment)).map(|(_, record)| record).collect();
            prop_assert!(wanted.ends_with(&later));
        }

        #[test]
        fn a_prepared_commit_has_all_its_ids(filler in 0..5000usize, count in 0..3000u32, statistics in 3..5usize) {
            let subtransactions: Vec<u32> = (901..901 + count).collect();
            // The time; all parts; the database and its tablespace; the subtransactions.
            let mut words = [&[5, 0, 0x11F, 77, 1663, count][..], &subtransactions].concat();
            for size in [3, statistics, 4] {
                words.push(2);
                words.extend(vec![8; 2 * size]);
            }
            words.push(900);
            let data: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
            let wal = write(&[record(10, 0, &vec![0xFF; filler]), record(RM_XACT, 0xB0, &data), record(RM_XACT, 0x20, &[0; 8])]);
            let mut scanner = Scanner::default();
            let found: Vec<_> = wal.chunks(SEGMENT).flat_map(|segment| scanner.commits(segment, 4 * statistics)).collect();
            let found: Vec<_> = found.into_iter().map(|(_, commit)| commit.map(|commit| (commit.xid, commit.database, commit.subtransactions))).collect();
            prop_assert_eq!(found, vec![Some((900, Some(77), subtransactions))]);
        }

        #[test]
        fn damage_is_safe(changes in prop::collection::vec((0..SEGMENT, any::<u8>()), 0..60), length in 0..=SEGMENT) {
            let mut wal = write(&vec![record(RM_XLOG, 0x70, &[b'a'; 72]); 30]);
            for (at, byte) in changes {
                wal[at] = byte;
            }
            Scanner::default().feed(&wal[..length]);
        }
    }
}
