//! Records of the Raft log file. Each is one payload in the state directory's checksummed format
//! (`pg_ha_model::record`).

use pg_ha_model::group::{GroupState, MemberId};
use pg_ha_model::wire::{Reader, WireError, Writer};

use crate::encoding::{decode_state, encode_state};

const VERSION: u8 = 1;

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// From 1, without gaps.
    pub index: u64,
    /// The term of the leader that made it.
    pub term: u64,
    /// Whether it is a configuration change.
    pub membership: bool,
    /// An encoded command; empty at the beginning of a leader's term.
    pub command: Vec<u8>,
}

/// A record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// The term, the vote in it, and up to where the log is decided. The last one counts.
    HardState {
        /// The term.
        term: u64,
        /// The member that was voted for.
        vote: Option<MemberId>,
        /// Up to here the log is decided.
        commit: u64,
    },
    /// An entry; it replaces an earlier one with its index and all that followed that.
    Entry(Entry),
    /// The state after the entry with this index; it replaces the log up to there, and all of it where the log has no
    /// entry with this index and term.
    Snapshot {
        /// The last entry that it contains.
        index: u64,
        /// That entry's term.
        term: u64,
        /// The state.
        state: Box<GroupState>,
    },
}

pub(crate) fn write_entry(writer: &mut Writer, entry: &Entry) {
    writer
        .u64(entry.index)
        .u64(entry.term)
        .bool(entry.membership)
        .bytes(&entry.command);
}

pub(crate) fn read_entry(reader: &mut Reader<'_>) -> Result<Entry, WireError> {
    let entry = Entry {
        index: reader.u64()?,
        term: reader.u64()?,
        membership: reader.bool()?,
        command: reader.bytes()?.to_vec(),
    };
    if entry.index == 0 || entry.term == 0 {
        return Err(WireError::Inconsistent("entry has no index or term"));
    }
    Ok(entry)
}

pub(crate) fn read_voted(reader: &mut Reader<'_>) -> Result<MemberId, WireError> {
    reader.member()
}

impl Record {
    /// The payload.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Record::HardState { term, vote, commit } => {
                let mut writer = Writer::new(VERSION, 1);
                writer
                    .u64(*term)
                    .option(*vote, |writer, member| {
                        writer.member(member);
                    })
                    .u64(*commit);
                writer.finish()
            }
            Record::Entry(entry) => {
                let mut writer = Writer::new(VERSION, 2);
                write_entry(&mut writer, entry);
                writer.finish()
            }
            Record::Snapshot { index, term, state } => {
                let mut writer = Writer::new(VERSION, 3);
                writer.u64(*index).u64(*term).bytes(&encode_state(state));
                writer.finish()
            }
        }
    }

    /// Decodes a payload.
    pub fn decode(payload: &[u8]) -> Result<Record, WireError> {
        let (mut reader, tag) = Reader::new(payload, VERSION)?;
        let record = match tag {
            1 => Record::HardState {
                term: reader.u64()?,
                vote: reader.option(read_voted)?,
                commit: reader.u64()?,
            },
            2 => Record::Entry(read_entry(&mut reader)?),
            3 => Record::Snapshot {
                index: reader.u64()?,
                term: reader.u64()?,
                state: Box::new(decode_state(reader.bytes()?)?),
            },
            found => {
                return Err(WireError::Unknown {
                    what: "record tag",
                    found: u64::from(found),
                });
            }
        };
        reader.end()?;
        Ok(record)
    }
}
