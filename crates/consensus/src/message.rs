//! Raft messages and forwarded proposals, in this crate's own encoding.

use pg_ha_model::group::{GroupState, MemberId};
use pg_ha_model::wire::{Reader, WireError, Writer};
use raft::eraftpb::{Message, MessageType, Snapshot};

use crate::encoding::{decode_state, encode_state};
use crate::log::{conf_state, from_raft, to_raft};
use crate::record::{Entry, read_entry, write_entry};

pub(crate) const VERSION: u8 = 1;
const RAFT: u8 = 1;
const PROPOSAL: u8 = 2;
/// See [`crate::fragment`].
pub(crate) const FRAGMENT: u8 = 3;
/// raft's mark of an election that the leader itself asked for.
const TRANSFER: &[u8] = raft::CAMPAIGN_TRANSFER;

/// The group, sender and recipient of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) group: u64,
    pub(crate) generation: u32,
    pub(crate) founder: MemberId,
    pub(crate) from: MemberId,
    pub(crate) to: MemberId,
}

#[derive(Debug, Clone)]
pub(crate) enum Body {
    Raft(Box<Message>),
    /// A command for the leader.
    Proposal(Vec<u8>),
}

/// The message types and their numbers on the wire.
const TYPES: [(u8, MessageType); 11] = [
    (1, MessageType::MsgAppend),
    (2, MessageType::MsgAppendResponse),
    (3, MessageType::MsgRequestVote),
    (4, MessageType::MsgRequestVoteResponse),
    (5, MessageType::MsgSnapshot),
    (6, MessageType::MsgHeartbeat),
    (7, MessageType::MsgHeartbeatResponse),
    (8, MessageType::MsgTimeoutNow),
    (9, MessageType::MsgRequestPreVote),
    (10, MessageType::MsgRequestPreVoteResponse),
    (11, MessageType::MsgUnreachable),
];

fn write_header(writer: &mut Writer, header: &Header) {
    writer
        .u64(header.group)
        .u32(header.generation)
        .member(header.founder)
        .member(header.from)
        .member(header.to);
}

/// A message that carries a command to the leader.
pub(crate) fn encode_proposal(header: &Header, command: &[u8]) -> Vec<u8> {
    let mut writer = Writer::new(VERSION, PROPOSAL);
    write_header(&mut writer, header);
    writer.bytes(command);
    writer.finish()
}

/// Encodes a Raft message. None for local message types.
pub(crate) fn encode_raft(header: &Header, message: &Message) -> Option<Vec<u8>> {
    let kind = message.get_msg_type();
    let (number, _) = TYPES
        .iter()
        .find(|(_, known)| *known == kind && kind != MessageType::MsgUnreachable)?;
    let mut writer = Writer::new(VERSION, RAFT);
    write_header(&mut writer, header);
    writer
        .u8(*number)
        .u64(message.term)
        .u64(message.log_term)
        .u64(message.index)
        .u64(message.commit)
        .u64(message.commit_term)
        .bool(message.reject)
        .u64(message.reject_hint)
        .u64(message.request_snapshot)
        .bool(&message.context[..] == TRANSFER);
    let entries: Vec<Entry> = message.entries.iter().map(from_raft).collect();
    writer.list(&entries, write_entry);
    if kind == MessageType::MsgSnapshot {
        let snapshot = message.get_snapshot();
        let meta = snapshot.get_metadata();
        writer.u64(meta.index).u64(meta.term).bytes(&snapshot.data);
    }
    Some(writer.finish())
}

/// Decodes and validates a message.
pub(crate) fn decode(bytes: &[u8]) -> Result<(Header, Body), WireError> {
    let (mut reader, tag) = Reader::new(bytes, VERSION)?;
    let r = &mut reader;
    let header = Header {
        group: r.u64()?,
        generation: r.u32()?,
        founder: r.member()?,
        from: r.member()?,
        to: r.member()?,
    };
    let body = match tag {
        PROPOSAL => Body::Proposal(r.bytes()?.to_vec()),
        RAFT => Body::Raft(Box::new(decode_raft(r, &header)?)),
        found => {
            return Err(WireError::Unknown {
                what: "message tag",
                found: u64::from(found),
            });
        }
    };
    reader.end()?;
    Ok((header, body))
}

fn decode_raft(r: &mut Reader<'_>, header: &Header) -> Result<Message, WireError> {
    let number = r.u8()?;
    let kind = TYPES
        .iter()
        .find(|(known, kind)| *known == number && *kind != MessageType::MsgUnreachable)
        .map(|(_, kind)| *kind)
        .ok_or(WireError::Unknown {
            what: "message type",
            found: u64::from(number),
        })?;
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.from = header.from.to_u64();
    message.to = header.to.to_u64();
    message.term = r.u64()?;
    message.log_term = r.u64()?;
    message.index = r.u64()?;
    message.commit = r.u64()?;
    message.commit_term = r.u64()?;
    message.reject = r.bool()?;
    message.reject_hint = r.u64()?;
    message.request_snapshot = r.u64()?;
    if r.bool()? {
        message.context = TRANSFER.to_vec().into();
    }
    let entries = r.list(read_entry)?;
    if message.term == 0 {
        return Err(WireError::Inconsistent("message has no term"));
    }
    // Sums of indexes must not overflow.
    if [message.term, message.index, message.commit, message.reject_hint]
        .iter()
        .any(|number| *number > u64::MAX / 4)
    {
        return Err(WireError::Inconsistent("index or term is out of range"));
    }
    for (offset, entry) in entries.iter().enumerate() {
        if kind != MessageType::MsgAppend
            || entry.index != message.index + 1 + offset as u64
            || entry.term > message.term
        {
            return Err(WireError::Inconsistent("entries do not match their message"));
        }
    }
    if entries
        .windows(2)
        .any(|pair| matches!(pair, [a, b] if b.term < a.term))
        || entries.first().is_some_and(|entry| entry.term < message.log_term)
    {
        return Err(WireError::Inconsistent("terms of entries decrease"));
    }
    message.entries = entries.iter().map(to_raft).collect::<Vec<_>>().into();
    if kind == MessageType::MsgSnapshot {
        let (index, term) = (r.u64()?, r.u64()?);
        let state: GroupState = decode_state(r.bytes()?)?;
        if index == 0 || term == 0 || term > message.term || index > u64::MAX / 4 {
            return Err(WireError::Inconsistent("snapshot has an invalid index or term"));
        }
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        meta.index = index;
        meta.term = term;
        meta.set_conf_state(conf_state(&state));
        snapshot.data = encode_state(&state).into();
        message.set_snapshot(snapshot);
    }
    Ok(message)
}
