//! Decoder: parses a frame into messages.

use pg_ha_model::PgTimestamp;

use super::error::{CodecError, DecodeFault};
use super::insert_run::InsertRun;
use super::list::List;
use super::message::{
    Begin, Commit, CommitPrepared, Delete, Hello, Insert, Logical, Message, OldKind, Prepare, Prior,
    Relation, ReplicaIdentity, RollbackPrepared, StreamAbort, StreamAbortSub, StreamCommit, StreamStart,
    Truncate, Update,
};
use super::tuple::Tuple;
use super::wire::Reader;
use super::{MAX_BODY_BYTES, MAX_COLUMNS, OPTIONAL_TAG, tag};
use crate::conflict::Tombstone;
use crate::conflict::types::Version;

/// Reads a frame's messages one by one. Only a run allocates: messages borrow from the frame, and every length is checked
/// against what is left of it.
#[derive(Clone)]
pub struct Decoder<'a> {
    frame_len: usize,
    reader: Reader<'a>,
    failed: Option<CodecError>,
}

impl<'a> Decoder<'a> {
    /// At the beginning of a frame.
    pub fn new(frame: &'a [u8]) -> Decoder<'a> {
        Decoder {
            frame_len: frame.len(),
            reader: Reader::new(frame),
            failed: None,
        }
    }

    /// How many bytes of the frame have been read.
    pub fn offset(&self) -> usize {
        self.frame_len - self.reader.rest().len()
    }

    /// The next message, fully checked; none at the end of the frame. After an error it returns the same error again,
    /// because the rest of the frame cannot be trusted.
    #[allow(
        clippy::should_implement_trait,
        reason = "Result<Option<_>> lets callers write `while let Some(m) = d.next()?`"
    )]
    pub fn next(&mut self) -> Result<Option<Message<'a>>, CodecError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        while !self.reader.rest().is_empty() {
            let offset = self.offset();
            let (fault, message) = match self.header() {
                Ok((tag, _)) if tag & OPTIONAL_TAG != 0 => continue,
                Ok((tag, body)) => match decode_body(tag, body) {
                    Ok(message) => return Ok(Some(message)),
                    Err(fault) => (fault, kind(tag)),
                },
                Err(fault) => (fault, "message header"),
            };
            let error = CodecError {
                fault,
                message,
                offset,
            };
            self.failed = Some(error);
            return Err(error);
        }
        Ok(None)
    }

    /// If the message that was read last begins a run of inserts, reads the rest of it. A run ends before a faulty
    /// message, which [`Self::next`] then reports.
    #[inline]
    pub fn insert_run(&mut self, last: &Message<'a>) -> Option<InsertRun<'a>> {
        match last {
            Message::Insert(first) if self.reader.rest().first() == Some(&tag::INSERT) => {
                self.read_run(first)
            }
            _ => None,
        }
    }

    fn read_run(&mut self, first: &Insert<'a>) -> Option<InsertRun<'a>> {
        let mut ahead = self.clone();
        // Only the headers, since most sequences of inserts are short or change tables.
        let relation = first.relation.to_le_bytes();
        let continues = |_| matches!(ahead.header(), Ok((tag::INSERT, body)) if body.starts_with(&relation));
        if !(1..InsertRun::MIN_ROWS).all(continues) {
            return None;
        }
        let mut rows = vec![first.new];
        let mut bytes = first.new.encoded_len();
        let mut ahead = self.clone();
        let mut end = self.reader.clone();
        while rows.len() < InsertRun::MAX_ROWS
            && bytes < InsertRun::MAX_BYTES
            && let Ok(Some(Message::Insert(insert))) = ahead.next()
            && insert.relation == first.relation
        {
            rows.push(insert.new);
            bytes += insert.new.encoded_len();
            end = ahead.reader.clone();
        }
        (rows.len() >= InsertRun::MIN_ROWS).then(|| {
            self.reader = end;
            InsertRun {
                relation: first.relation,
                rows,
            }
        })
    }

    fn header(&mut self) -> Result<(u8, &'a [u8]), DecodeFault> {
        let tag = self.reader.u8()?;
        let length = self.reader.u32()? as usize;
        if length > MAX_BODY_BYTES {
            return Err(DecodeFault::BodyTooLong { length });
        }
        Ok((tag, self.reader.take(length)?))
    }
}

fn kind(tag: u8) -> &'static str {
    match tag {
        tag::HELLO => "Hello",
        tag::BEGIN => "Begin",
        tag::COMMIT => "Commit",
        tag::RELATION => "Relation",
        tag::INSERT => "Insert",
        tag::UPDATE => "Update",
        tag::DELETE => "Delete",
        tag::PRIOR => "Prior",
        tag::TRUNCATE => "Truncate",
        tag::LOGICAL => "Logical",
        tag::STREAM_START => "StreamStart",
        tag::STREAM_COMMIT => "StreamCommit",
        tag::STREAM_ABORT => "StreamAbort",
        tag::STREAM_ABORT_SUB => "StreamAbortSub",
        tag::PREPARE => "Prepare",
        tag::COMMIT_PREPARED => "CommitPrepared",
        tag::ROLLBACK_PREPARED => "RollbackPrepared",
        _ => "message header",
    }
}

fn decode_body(tag: u8, body: &[u8]) -> Result<Message<'_>, DecodeFault> {
    let mut reader = Reader::new(body);
    let r = &mut reader;
    let message = match tag {
        tag::INSERT => Message::Insert(Insert {
            relation: r.u32()?,
            new: Tuple::read(r)?,
        }),
        tag::UPDATE => Message::Update(Update {
            relation: r.u32()?,
            old: old_row(r)?,
            new: Tuple::read(r)?,
        }),
        tag::DELETE => Message::Delete(delete(r)?),
        tag::PRIOR => Message::Prior(prior(r)?),
        tag::BEGIN => Message::Begin(begin(r)?),
        tag::COMMIT => Message::Commit(Commit {
            commit_lsn: r.lsn()?,
            end_lsn: r.lsn()?,
            commit_ts: PgTimestamp(r.i64()?),
            wal_end: r.lsn()?,
        }),
        tag::RELATION => Message::Relation(relation(r)?),
        tag::TRUNCATE => Message::Truncate(Truncate {
            flags: r.u8()?,
            relations: List::read(r)?,
        }),
        tag::LOGICAL => Message::Logical(logical(r)?),
        tag::HELLO => Message::Hello(hello(r)?),
        tag::STREAM_START => Message::StreamStart(StreamStart {
            xid: r.u32()?,
            subxid: r.u32()?,
        }),
        tag::STREAM_COMMIT => Message::StreamCommit(StreamCommit {
            wal_end: r.lsn()?,
            begin: begin(r)?,
        }),
        tag::STREAM_ABORT => Message::StreamAbort(StreamAbort { xid: r.u32()? }),
        tag::STREAM_ABORT_SUB => Message::StreamAbortSub(StreamAbortSub {
            xid: r.u32()?,
            subxid: r.u32()?,
        }),
        tag::PREPARE => Message::Prepare(Prepare {
            gid: r.string()?,
            begin: begin(r)?,
        }),
        tag::COMMIT_PREPARED => Message::CommitPrepared(CommitPrepared {
            gid: r.string()?,
            wal_end: r.lsn()?,
            begin: begin(r)?,
        }),
        tag::ROLLBACK_PREPARED => Message::RollbackPrepared(RollbackPrepared {
            gid: r.string()?,
            xid: r.u32()?,
            end_lsn: r.lsn()?,
        }),
        tag => return Err(DecodeFault::UnknownTag { tag }),
    };
    match reader.rest().len() {
        0 => Ok(message),
        count => Err(DecodeFault::LeftOver { count }),
    }
}

fn hello<'a>(r: &mut Reader<'a>) -> Result<Hello<'a>, DecodeFault> {
    Ok(Hello {
        protocol: r.u16()?,
        server_version_num: r.u32()?,
        node_id: r.node_id()?,
        system_identifier: r.u64()?,
        flags: r.u32()?,
        extension_version: r.string()?,
        node_name: r.string()?,
        encoding: r.string()?,
    })
}

fn begin<'a>(r: &mut Reader<'a>) -> Result<Begin<'a>, DecodeFault> {
    Ok(Begin {
        xid: r.u32()?,
        commit_lsn: r.lsn()?,
        end_lsn: r.lsn()?,
        commit_ts: PgTimestamp(r.i64()?),
        origin: r.node_id()?,
        origin_lsn: r.lsn()?,
        lane: r.u16()?,
        via: List::read(r)?,
        seen: List::read(r)?,
    })
}

fn relation<'a>(r: &mut Reader<'a>) -> Result<Relation<'a>, DecodeFault> {
    let id = r.u32()?;
    let identity = r.u8()?;
    let replica_identity = ReplicaIdentity::from_byte(identity).ok_or(DecodeFault::UnknownCode {
        field: "replica identity",
        found: identity,
    })?;
    let relation = Relation {
        id,
        replica_identity,
        namespace: r.string()?,
        name: r.string()?,
        columns: List::read(r)?,
    };
    match relation.columns.len() {
        found if found > usize::from(MAX_COLUMNS) => Err(DecodeFault::TooManyColumns { found: found as u32 }),
        _ => Ok(relation),
    }
}

fn old_row<'a>(r: &mut Reader<'a>) -> Result<Option<(OldKind, Tuple<'a>)>, DecodeFault> {
    let kind = match r.u8()? {
        0 => return Ok(None),
        1 => OldKind::Key,
        2 => OldKind::Full,
        found => {
            return Err(DecodeFault::UnknownCode {
                field: "old row kind",
                found,
            });
        }
    };
    Ok(Some((kind, Tuple::read(r)?)))
}

fn delete<'a>(r: &mut Reader<'a>) -> Result<Delete<'a>, DecodeFault> {
    let relation = r.u32()?;
    let old = old_row(r)?.ok_or(DecodeFault::UnknownCode {
        field: "old row kind",
        found: 0,
    })?;
    Ok(Delete { relation, old })
}

fn prior<'a>(r: &mut Reader<'a>) -> Result<Prior<'a>, DecodeFault> {
    Ok(Prior {
        relation: r.u32()?,
        after: if read_flag(r, "delete flag")? {
            Some(Tombstone {
                version: Version {
                    timestamp: PgTimestamp(r.i64()?),
                    origin: r.node_id()?,
                },
                step: r.u32()?,
            })
        } else {
            None
        },
        old: if read_flag(r, "old values flag")? {
            Some(Tuple::read(r)?)
        } else {
            None
        },
    })
}

fn read_flag(r: &mut Reader<'_>, field: &'static str) -> Result<bool, DecodeFault> {
    match r.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        found => Err(DecodeFault::UnknownCode { field, found }),
    }
}

fn logical<'a>(r: &mut Reader<'a>) -> Result<Logical<'a>, DecodeFault> {
    Ok(Logical {
        transactional: read_flag(r, "transactional flag")?,
        lsn: r.lsn()?,
        prefix: r.string()?,
        content: r.bytes()?,
    })
}
