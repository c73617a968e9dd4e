//! A share: the message with one writer's transactions of a run. It never leaves the server, so it has no version.

use pg_ha_model::{NodeId, PgTimestamp};

const SEEN_BYTES: usize = 10;
const WAIT_BYTES: usize = 4;

/// Writes a [`Share`].
#[derive(Debug)]
pub struct ShareEncoder(Vec<u8>);

impl ShareEncoder {
    /// Begins a share without transactions.
    pub fn new(watermark: PgTimestamp, descriptions: &[u8]) -> ShareEncoder {
        let mut share = ShareEncoder(watermark.0.to_le_bytes().to_vec());
        share.field(|bytes| bytes.extend_from_slice(descriptions));
        share
    }

    pub(super) fn task(
        &mut self,
        number: u32,
        seen: &[(NodeId, PgTimestamp)],
        waits: &[u32],
        frames: &[&[u8]],
    ) {
        self.0.extend_from_slice(&number.to_le_bytes());
        self.field(|bytes| {
            for (node, time) in seen {
                bytes.extend_from_slice(&node.get().to_le_bytes());
                bytes.extend_from_slice(&time.0.to_le_bytes());
            }
        });
        self.field(|bytes| bytes.extend(waits.iter().flat_map(|wait| wait.to_le_bytes())));
        self.field(|bytes| frames.iter().for_each(|frame| bytes.extend_from_slice(frame)));
    }

    /// Puts its length in front of what `write` appends.
    fn field(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.0.extend_from_slice(&[0; 4]);
        let start = self.0.len();
        write(&mut self.0);
        let length = (self.0.len() - start) as u32;
        self.0[start - 4..start].copy_from_slice(&length.to_le_bytes());
    }

    /// The message.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// What one writer needs for a run.
#[derive(Debug)]
pub struct Share<'a> {
    /// The provider's applied watermark.
    pub watermark: PgTimestamp,
    /// A frame with the Relation messages that the writer lacks.
    pub descriptions: &'a [u8],
    /// In ascending order.
    pub tasks: Vec<Task<'a>>,
}

/// A transaction in a share.
#[derive(Debug)]
pub struct Task<'a> {
    /// Its number in the run.
    pub number: u32,
    seen: &'a [u8],
    waits: &'a [u8],
    /// Its messages, from Begin to Commit.
    pub frame: &'a [u8],
}

impl<'a> Share<'a> {
    /// None if the message is malformed.
    pub fn decode(mut bytes: &'a [u8]) -> Option<Share<'a>> {
        let rest = &mut bytes;
        let mut share = Share {
            watermark: PgTimestamp(i64::from_le_bytes(take(rest)?)),
            descriptions: field(rest)?,
            tasks: Vec::new(),
        };
        while !rest.is_empty() {
            share.tasks.push(Task {
                number: u32::from_le_bytes(take(rest)?),
                seen: field(rest)?,
                waits: field(rest)?,
                frame: field(rest)?,
            });
        }
        Some(share)
    }
}

impl Task<'_> {
    /// What its version vector has beyond that of the share's previous task.
    pub fn seen(&self) -> impl Iterator<Item = (NodeId, PgTimestamp)> {
        let entries = self.seen.as_chunks::<SEEN_BYTES>().0.iter();
        entries.filter_map(|[low, high, time @ ..]| {
            let node = NodeId::new(u16::from_le_bytes([*low, *high]).into()).ok()?;
            Some((node, PgTimestamp(i64::from_le_bytes(*time))))
        })
    }

    /// For each row change, the number of commits that must precede it.
    pub fn waits(&self) -> impl Iterator<Item = u32> {
        let waits = self.waits.as_chunks::<WAIT_BYTES>().0.iter();
        waits.map(|wait| u32::from_le_bytes(*wait))
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

fn field<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::from_le_bytes(take(rest)?);
    rest.split_off(..length as usize)
}
