//! Relay: a WAL message with the original change, which an applier writes for the output plugin of the same server when
//! its local write differs from the change. Downstream subscribers need the change, not its effect here.
//!
//! `origin u16, tag u8`, then by the tag: `N` a [`PreImageMessage`]; `I`, `U`, `D` relation u32 and two byte strings,
//! the old and the new row, empty where there is none; `T` subtransaction u32, partial u8, varint count and the
//! relations u32; `E` nothing; `R` position u64. Numbers are little-endian. Rows are as the server has them in memory,
//! without values out of line, except those that an update left alone.

use super::PreImageMessage;
use super::error::{DecodeFault, EncodeError};
use super::wire::{Reader, put_bytes, put_count};
use crate::conflict::types::Operation;

/// One such message, borrowed from its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Relay<'a> {
    /// The pre-image of the next change to its table, like one that a trigger writes.
    PreImage(PreImageMessage<'a>),
    /// A change that the WAL does not show: a delete that found no row, a parked row, or an update or delete in a table
    /// without a key. A backend writes the last kind too.
    Row {
        /// The operation.
        operation: Operation,
        /// The table, by oid.
        relation: u32,
        /// The row before, where the server would have logged its identity; else empty.
        old: &'a [u8],
        /// The row after; empty for a delete.
        new: &'a [u8],
    },
    /// A TRUNCATE that is executed row by row: it replaces the following deletes from these tables.
    TruncateBegin {
        /// The subtransaction that does it, or the transaction.
        subtransaction: u32,
        /// Rows that are newer stay.
        partial: bool,
        /// The table and all below it, by oid.
        relations: Vec<u32>,
    },
    /// The end of these deletes.
    TruncateEnd,
    /// The transaction was quarantined here, and is out of its origin's order.
    Retried {
        /// Where it ends at its origin; the position that it commits with may have been raised.
        position: u64,
    },
}

impl<'a> Relay<'a> {
    /// Appends it. `origin`: the server's number for the replication origin of the transaction's changes.
    pub fn write(&self, origin: u16, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        out.extend_from_slice(&origin.to_le_bytes());
        match self {
            Relay::PreImage(pre_image) => {
                out.push(b'N');
                pre_image.write(out)?;
            }
            Relay::Row {
                operation,
                relation,
                old,
                new,
            } => {
                out.push(match operation {
                    Operation::Insert => b'I',
                    Operation::Update => b'U',
                    Operation::Delete => b'D',
                });
                out.extend_from_slice(&relation.to_le_bytes());
                put_bytes(out, old)?;
                put_bytes(out, new)?;
            }
            Relay::TruncateBegin {
                subtransaction,
                partial,
                relations,
            } => {
                out.push(b'T');
                out.extend_from_slice(&subtransaction.to_le_bytes());
                out.push(u8::from(*partial));
                put_count(out, relations.len())?;
                out.extend(relations.iter().flat_map(|relation| relation.to_le_bytes()));
            }
            Relay::TruncateEnd => out.push(b'E'),
            Relay::Retried { position } => {
                out.push(b'R');
                out.extend_from_slice(&position.to_le_bytes());
            }
        }
        Ok(())
    }

    /// The origin of a message, without reading the rest: most streams want nothing of it.
    pub fn origin(content: &[u8]) -> Option<u16> {
        Reader::new(content).u16().ok()
    }

    /// Reads a whole message.
    pub fn read(content: &'a [u8]) -> Result<Relay<'a>, DecodeFault> {
        let mut reader = Reader::new(content);
        let row = |operation, reader: &mut Reader<'a>| -> Result<_, DecodeFault> {
            Ok(Relay::Row {
                operation,
                relation: reader.u32()?,
                old: reader.bytes()?,
                new: reader.bytes()?,
            })
        };
        reader.u16()?;
        let relay = match reader.u8()? {
            b'N' => return PreImageMessage::read(reader.rest()).map(Relay::PreImage),
            b'I' => row(Operation::Insert, &mut reader)?,
            b'U' => row(Operation::Update, &mut reader)?,
            b'D' => row(Operation::Delete, &mut reader)?,
            b'T' => Relay::TruncateBegin {
                subtransaction: reader.u32()?,
                partial: reader.u8()? != 0,
                relations: (0..reader.varint()?)
                    .map(|_| reader.u32())
                    .collect::<Result<_, _>>()?,
            },
            b'E' => Relay::TruncateEnd,
            b'R' => Relay::Retried {
                position: reader.u64()?,
            },
            found => {
                return Err(DecodeFault::UnknownCode {
                    field: "relay kind",
                    found,
                });
            }
        };
        match reader.rest().len() {
            0 => Ok(relay),
            count => Err(DecodeFault::LeftOver { count }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::codec::PreImageKind;

    #[test]
    fn each_kind_round_trips_and_prefixes_are_rejected() {
        let row = |operation, old, new| Relay::Row {
            operation,
            relation: 16384,
            old,
            new,
        };
        let pre_image = PreImageMessage {
            kind: PreImageKind::Update,
            relation: 7,
            after: None,
            old: vec![(2, None)],
        };
        for relay in [
            Relay::PreImage(pre_image),
            row(Operation::Insert, b"", b"new"),
            row(Operation::Update, b"old", b"new"),
            row(Operation::Delete, b"old", b""),
            Relay::TruncateBegin {
                subtransaction: 9,
                partial: true,
                relations: vec![1, u32::MAX],
            },
            Relay::TruncateEnd,
            Relay::Retried { position: 1 << 40 },
        ] {
            let mut bytes = Vec::new();
            relay.write(513, &mut bytes).unwrap();
            assert_eq!(Relay::origin(&bytes), Some(513));
            assert_eq!(Relay::read(&bytes), Ok(relay));
            assert!((0..bytes.len()).all(|cut| Relay::read(&bytes[..cut]).is_err()));
        }
    }
}
