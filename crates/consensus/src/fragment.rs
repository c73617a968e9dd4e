//! Fragments: a message that is larger than a packet, in practice a snapshot, travels in pieces.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};

use pg_ha_model::wire::{MAX_LENGTH, Reader, WireError, Writer};

use crate::message::{FRAGMENT, VERSION};

/// The most bytes of Raft messages in one packet. They are hexadecimal there and not the only content, and a packet
/// stays within 64 KiB.
pub const MESSAGE_MAX_BYTES: usize = 24 * 1024;
/// The most bytes of log entries in one message, and of a message in one fragment.
pub(crate) const PAYLOAD_MAX_BYTES: usize = 20 * 1024;
/// The most fragments of one message. It bounds the memory that a peer can occupy.
const FRAGMENTS_MAX: u32 = (2 * MAX_LENGTH / PAYLOAD_MAX_BYTES) as u32;

/// Splits a message into fragments of less than [`MESSAGE_MAX_BYTES`].
pub fn split(message: &[u8]) -> Vec<Vec<u8>> {
    // The id follows from the content, so that a retransmission fills the gaps of an earlier attempt.
    let mut hasher = DefaultHasher::new();
    hasher.write(message);
    let id = hasher.finish();
    let count = message.len().div_ceil(PAYLOAD_MAX_BYTES) as u32;
    (0..)
        .zip(message.chunks(PAYLOAD_MAX_BYTES))
        .map(|(index, chunk)| {
            let mut writer = Writer::new(VERSION, FRAGMENT);
            writer.u64(id).u32(count).u32(index).bytes(chunk);
            writer.finish()
        })
        .collect()
}

/// The fragments received from one peer. They may be lost, repeated or reordered.
#[derive(Debug, Default)]
pub struct Reassembler {
    /// The id and the fragment count of the message being collected.
    message: (u64, u32),
    fragments: BTreeMap<u32, Vec<u8>>,
}

impl Reassembler {
    /// Takes a message or a fragment, and returns a whole message once there is one.
    pub fn accept(&mut self, bytes: Vec<u8>) -> Result<Option<Vec<u8>>, WireError> {
        let (mut reader, tag) = Reader::new(&bytes, VERSION)?;
        if tag != FRAGMENT {
            return Ok(Some(bytes));
        }
        let (id, count, index, chunk) = (reader.u64()?, reader.u32()?, reader.u32()?, reader.bytes()?);
        reader.end()?;
        if index >= count || count > FRAGMENTS_MAX || chunk.len() > PAYLOAD_MAX_BYTES {
            return Err(WireError::Inconsistent("fragment index or size is out of range"));
        }
        if self.message != (id, count) {
            self.message = (id, count);
            self.fragments.clear();
        }
        self.fragments.insert(index, chunk.to_vec());
        if self.fragments.len() < count as usize {
            return Ok(None);
        }
        let fragments = std::mem::take(&mut self.fragments);
        Ok(Some(fragments.into_values().flatten().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(seed: &mut u64) -> usize {
        *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (*seed >> 33) as usize
    }

    #[test]
    fn fragments_reassemble_despite_loss_repetition_and_reordering() {
        let mut reassembler = Reassembler::default();
        for mut seed in 0..20 {
            let length = 1 + next(&mut seed) % 200_000;
            let message: Vec<u8> = (0..length).map(|_| next(&mut seed) as u8).collect();
            let fragments = split(&message);
            assert!(fragments.iter().all(|bytes| bytes.len() <= MESSAGE_MAX_BYTES));
            let whole = (0..10_000).find_map(|_| {
                let fragment = fragments[next(&mut seed) % fragments.len()].clone();
                reassembler.accept(fragment).unwrap()
            });
            assert!(whole == Some(message));
        }
    }

    #[test]
    fn truncated_and_inconsistent_fragments_are_rejected() {
        let fragment = split(&[7; 100]).remove(0);
        for length in 0..fragment.len() {
            assert!(
                Reassembler::default()
                    .accept(fragment[..length].to_vec())
                    .is_err()
            );
        }
        for (count, index) in [(0, 0), (2, 2), (FRAGMENTS_MAX + 1, 0)] {
            let mut writer = Writer::new(VERSION, FRAGMENT);
            writer.u64(1).u32(count).u32(index).bytes(b"x");
            assert!(Reassembler::default().accept(writer.finish()).is_err());
        }
    }
}
