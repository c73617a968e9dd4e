//! Pre-image message: a transactional logical message that a table's trigger writes to the WAL before a change. The
//! output plugin of the same server turns it into a [`super::Prior`].
//!
//! `kind u8 (b'I' insert, b'U' update), relation u32, after u8 (0, 1), if 1: timestamp i64, origin u16, step u32;
//! varint count, and for each old value: column u16, null u8 (0, 1), unless null: byte string`. Numbers are
//! little-endian.
//!
//! A value is as the server has it in memory: what its type's length says, or the content of a variable-length value,
//! neither compressed nor out of line. Nothing but the same server reads it.

use pg_ha_model::PgTimestamp;

use super::error::{DecodeFault, EncodeError};
use super::wire::{Reader, put_bytes, put_count};
use crate::conflict::Tombstone;
use crate::conflict::types::Version;

/// Which change follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreImageKind {
    /// An insert.
    Insert,
    /// An update.
    Update,
}

/// A pre-image, borrowed from the WAL message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreImageMessage<'a> {
    /// Which change follows. If a different change follows, the pre-image is ignored: the row was not written after
    /// all.
    pub kind: PreImageKind,
    /// The table that has the row, by oid.
    pub relation: u32,
    /// The newest delete of the row's key that is known.
    pub after: Option<Tombstone>,
    /// Columns that are merged by difference and that an update changes: their number in the table, from 1, and their
    /// value before, None for NULL.
    pub old: Vec<(u16, Option<&'a [u8]>)>,
}

impl<'a> PreImageMessage<'a> {
    /// Appends it.
    pub fn write(&self, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        out.push(match self.kind {
            PreImageKind::Insert => b'I',
            PreImageKind::Update => b'U',
        });
        out.extend_from_slice(&self.relation.to_le_bytes());
        out.push(u8::from(self.after.is_some()));
        if let Some(Tombstone { version, step }) = self.after {
            out.extend_from_slice(&version.timestamp.0.to_le_bytes());
            out.extend_from_slice(&version.origin.get().to_le_bytes());
            out.extend_from_slice(&step.to_le_bytes());
        }
        put_count(out, self.old.len())?;
        for (column, value) in &self.old {
            out.extend_from_slice(&column.to_le_bytes());
            out.push(u8::from(value.is_none()));
            if let Some(value) = value {
                put_bytes(out, value)?;
            }
        }
        Ok(())
    }

    /// Reads a whole message.
    pub fn read(content: &'a [u8]) -> Result<PreImageMessage<'a>, DecodeFault> {
        let mut reader = Reader::new(content);
        let r = &mut reader;
        let kind = match r.u8()? {
            b'I' => PreImageKind::Insert,
            b'U' => PreImageKind::Update,
            found => {
                return Err(DecodeFault::UnknownCode {
                    field: "pre-image kind",
                    found,
                });
            }
        };
        let relation = r.u32()?;
        let after = if flag(r)? {
            Some(Tombstone {
                version: Version {
                    timestamp: PgTimestamp(r.i64()?),
                    origin: r.node_id()?,
                },
                step: r.u32()?,
            })
        } else {
            None
        };
        let count = r.varint()?;
        let mut old = Vec::new();
        for _ in 0..count {
            let column = r.u16()?;
            let null = flag(r)?;
            old.push((column, if null { None } else { Some(r.bytes()?) }));
        }
        match reader.rest().len() {
            0 => Ok(PreImageMessage {
                kind,
                relation,
                after,
                old,
            }),
            count => Err(DecodeFault::LeftOver { count }),
        }
    }
}

fn flag(r: &mut Reader<'_>) -> Result<bool, DecodeFault> {
    match r.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        found => Err(DecodeFault::UnknownCode {
            field: "pre-image flag",
            found,
        }),
    }
}

#[cfg(test)]
mod tests {
    use pg_ha_model::NodeId;
    use proptest::prelude::*;

    use super::*;

    fn tombstones() -> impl Strategy<Value = Option<Tombstone>> {
        prop::option::of((any::<i64>(), 1..=1023u32, any::<u32>())).prop_map(|tombstone| {
            tombstone.map(|(timestamp, origin, step)| Tombstone {
                version: Version {
                    timestamp: PgTimestamp(timestamp),
                    origin: NodeId::new(origin).unwrap(),
                },
                step,
            })
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn message_round_trips(
            insert in any::<bool>(),
            relation in any::<u32>(),
            after in tombstones(),
            old in prop::collection::vec(
                (any::<u16>(), prop::option::of(prop::collection::vec(any::<u8>(), 0..200))), 0..5),
            cut in any::<prop::sample::Index>(),
        ) {
            let message = PreImageMessage {
                kind: if insert { PreImageKind::Insert } else { PreImageKind::Update },
                relation,
                after,
                old: old.iter().map(|(column, value)| (*column, value.as_deref())).collect(),
            };
            let mut bytes = Vec::new();
            message.write(&mut bytes).unwrap();
            prop_assert_eq!(PreImageMessage::read(&bytes), Ok(message));
            prop_assert!(PreImageMessage::read(&bytes[..cut.index(bytes.len())]).is_err());
        }

        #[test]
        fn decoding_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let _ = PreImageMessage::read(&bytes);
        }
    }
}
