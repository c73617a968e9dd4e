//! Compression of the CopyData messages that a provider sends: those of the change stream, and the rows of copies.
//!
//! All messages of a connection form one Zstandard stream, each behind its length (4 bytes, little-endian). That stream
//! travels in *packets*, which are CopyData messages themselves. The first packet starts with the bytes 0 and 1, the
//! format's version. No uncompressed stream or copy starts with a zero byte, so a reader needs no other notice.
#![forbid(unsafe_code)]

pub mod control;

use zstd::stream::raw::{Decoder, Encoder, InBuffer, Operation, OutBuffer};

const PREAMBLE: [u8; 2] = [0, 1];
const LEVEL: i32 = 1;
/// A packet is due when it holds so many bytes of messages. It is the size of a Zstandard block.
const PACKET_BYTES: usize = 128 * 1024;
/// Buffers that have grown beyond this for a large row are given back.
const KEPT_BYTES: usize = 8 * PACKET_BYTES;
/// PostgreSQL cannot build a longer message.
const MAX_MESSAGE: usize = 1 << 30;

/// Why a connection's data cannot be compressed or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Damaged data, or no memory.
    #[error("{0}")]
    Library(#[from] std::io::Error),
    /// The first packet is of another format.
    #[error("unrecognized compression format")]
    Format,
    /// No server sends such a message.
    #[error("invalid message length {0}")]
    Length(usize),
}

/// Whether the connection whose first CopyData message is this one is compressed.
pub fn is_compressed(first: &[u8]) -> bool {
    first.first() == PREAMBLE.first()
}

/// Feeds all of `input` to the library, and appends what it gives to `output`.
fn run(operation: &mut impl Operation, input: &[u8], output: &mut Vec<u8>) -> Result<(), Error> {
    let mut input = InBuffer::around(input);
    loop {
        output.reserve(PACKET_BYTES);
        operation.run(&mut input, &mut OutBuffer::around_pos(output, output.len()))?;
        if input.pos() == input.src.len() && output.len() < output.capacity() {
            return Ok(());
        }
    }
}

/// The provider's side.
pub struct Compressor {
    encoder: Encoder<'static>,
    /// Small messages are collected, since a call of the library costs more than copying them.
    collected: Vec<u8>,
    /// The bytes of messages since the last packet.
    unsent: usize,
    packet: Vec<u8>,
}

impl Compressor {
    /// Starts a connection's stream.
    pub fn new() -> Result<Compressor, Error> {
        Ok(Compressor {
            encoder: Encoder::new(LEVEL)?,
            collected: Vec::new(),
            unsent: 0,
            packet: PREAMBLE.to_vec(),
        })
    }

    /// Adds a message. Returns whether it is time to [`flush`](Self::flush).
    pub fn push(&mut self, message: &[u8]) -> Result<bool, Error> {
        let length = (message.len() as u32).to_le_bytes();
        self.collected.extend_from_slice(&length);
        if message.len() < PACKET_BYTES {
            self.collected.extend_from_slice(message);
        } else {
            self.compress_collected()?;
            run(&mut self.encoder, message, &mut self.packet)?;
        }
        self.unsent += length.len() + message.len();
        Ok(self.unsent >= PACKET_BYTES)
    }

    fn compress_collected(&mut self) -> Result<(), Error> {
        run(&mut self.encoder, &self.collected, &mut self.packet)?;
        self.collected.clear();
        Ok(())
    }

    /// Whether there are messages that no packet has carried yet.
    pub fn has_unsent(&self) -> bool {
        self.unsent > 0
    }

    /// Passes `send` the packet with which the reader has all messages so far.
    pub fn flush<R>(&mut self, send: impl FnOnce(&[u8]) -> R) -> Result<R, Error> {
        self.compress_collected()?;
        let mut left = PACKET_BYTES;
        while left > 0 {
            self.packet.reserve(left);
            let length = self.packet.len();
            left = self
                .encoder
                .flush(&mut OutBuffer::around_pos(&mut self.packet, length))?;
        }
        let result = send(&self.packet);
        self.packet.clear();
        self.packet.shrink_to(KEPT_BYTES);
        self.unsent = 0;
        Ok(result)
    }
}

/// The subscriber's side.
pub struct Decompressor {
    decoder: Decoder<'static>,
    messages: Vec<u8>,
    /// The place of the current message in `messages`.
    current: std::ops::Range<usize>,
}

impl Decompressor {
    /// Starts with a connection's first packet.
    pub fn new(first: &[u8]) -> Result<Decompressor, Error> {
        let mut reader = Decompressor {
            decoder: Decoder::new()?,
            messages: Vec::new(),
            current: 0..0,
        };
        reader.push(first.strip_prefix(&PREAMBLE).ok_or(Error::Format)?)?;
        Ok(reader)
    }

    /// Adds a further packet, and discards the current message.
    pub fn push(&mut self, packet: &[u8]) -> Result<(), Error> {
        self.messages.drain(..std::mem::take(&mut self.current).end);
        self.messages.shrink_to(KEPT_BYTES);
        run(&mut self.decoder, packet, &mut self.messages)
    }

    /// Makes the next message the current one. False if that needs another packet.
    pub fn advance(&mut self) -> Result<bool, Error> {
        let Some((prefix, rest)) = self.messages[self.current.end..].split_first_chunk() else {
            return Ok(false);
        };
        let (start, length) = (
            self.current.end + prefix.len(),
            u32::from_le_bytes(*prefix) as usize,
        );
        if length > MAX_MESSAGE {
            return Err(Error::Length(length));
        }
        if length <= rest.len() {
            self.current = start..start + length;
        }
        Ok(length <= rest.len())
    }

    /// The current message.
    pub fn message(&self) -> &[u8] {
        &self.messages[self.current.clone()]
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// One packet for each batch of messages.
    fn write(batches: &[Vec<Vec<u8>>]) -> Vec<Vec<u8>> {
        let mut writer = Compressor::new().unwrap();
        let packet = |batch: &Vec<Vec<u8>>| {
            for message in batch {
                writer.push(message).unwrap();
            }
            writer.flush(<[u8]>::to_vec).unwrap()
        };
        batches.iter().map(packet).collect()
    }

    /// The messages that each packet completes.
    fn read(packets: &[Vec<u8>]) -> Result<Vec<Vec<Vec<u8>>>, Error> {
        let mut reader = Decompressor::new(&packets[0])?;
        let mut batches = vec![Vec::new(); packets.len()];
        for (number, packet) in packets.iter().enumerate() {
            if number > 0 {
                reader.push(packet)?;
            }
            while reader.advance()? {
                batches[number].push(reader.message().to_vec());
            }
        }
        Ok(batches)
    }

    #[test]
    fn version_1_stays_readable() {
        let packet = b"\x00\x01\x28\xb5\x2f\xfd\x00\x48\x38\x00\x00\x03\x00\x00\x00row".to_vec();
        assert!(is_compressed(&packet));
        assert_eq!(read(&[packet]).unwrap(), [[b"row"]]);
        assert!(matches!(read(&[vec![0, 2]]), Err(Error::Format)));
        for plain in [&b"w"[..], b"k", b"PGCOPY\n", b"\n"] {
            assert!(!is_compressed(plain));
        }
    }

    #[test]
    fn a_message_may_be_larger_than_all_buffers() {
        let noise = (0..3_000_000_u64).map(|n| (n * n).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()[0]);
        let batches = [vec![vec![1], noise.collect(), vec![7; 3_000_000]], vec![vec![2]]];
        assert!(read(&write(&batches)).unwrap() == batches);
    }

    #[test]
    fn a_packet_refers_to_earlier_ones() {
        let batch = vec![(0..=255).collect::<Vec<u8>>()];
        let packets = write(&[batch.clone(), batch]);
        assert!(packets[0].len() > 256 && packets[1].len() < 32);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_message_waits_for_a_later_packet(batches in vec(vec(vec(0..4_u8, 0..300), 1..5), 1..5)) {
            prop_assert_eq!(read(&write(&batches)).unwrap(), batches);
        }

        #[test]
        fn a_damaged_packet_is_refused_or_leaves_earlier_messages_alone(
            batches in vec(vec(vec(0..4_u8, 0..300), 1..5), 2),
            place: prop::sample::Index,
            byte: u8,
        ) {
            let mut packets = write(&batches);
            *place.get_mut(&mut packets[1]) = byte;
            if let Ok(found) = read(&packets) {
                prop_assert_eq!(&found[0], &batches[0]);
            }
        }
    }
}
