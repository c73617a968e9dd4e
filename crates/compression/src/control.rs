//! Compression of control packets, which the members of a group exchange as JSON.
//!
//! A compressed packet is the byte 1, the format's version, and one Zstandard frame. Most of a packet is the names of its
//! fields, so the frame refers to a fixed dictionary. Each packet stands alone, and may be lost.

use zstd::bulk::{Compressor, Decompressor};

use crate::Error;

const VERSION: u8 = 1;
const LEVEL: i32 = 3;
/// The text of typical packets. It is part of the format, and must never change.
const DICTIONARY: &[u8] = include_bytes!("control_dictionary.txt");

/// Compresses and restores packets.
pub struct PacketCodec {
    compressor: Compressor<'static>,
    decompressor: Decompressor<'static>,
}

/// Whether a packet is compressed. JSON starts with no control character.
pub fn is_compressed(packet: &[u8]) -> bool {
    packet.first() == Some(&VERSION)
}

impl PacketCodec {
    /// Loads the dictionary.
    pub fn new() -> Result<PacketCodec, Error> {
        Ok(PacketCodec {
            compressor: Compressor::with_dictionary(LEVEL, DICTIONARY)?,
            decompressor: Decompressor::with_dictionary(DICTIONARY)?,
        })
    }

    /// The compressed form of a packet.
    pub fn compress(&mut self, packet: &[u8]) -> Result<Vec<u8>, Error> {
        Ok([&[VERSION], self.compressor.compress(packet)?.as_slice()].concat())
    }

    /// Restores a packet. Fails if it would be longer than `limit`.
    pub fn decompress(&mut self, compressed: &[u8], limit: usize) -> Result<Vec<u8>, Error> {
        match compressed.split_first() {
            Some((&VERSION, frame)) => Ok(self.decompressor.decompress(frame, limit)?),
            _ => Err(Error::Format),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_packet_beyond_the_limit_is_rejected() {
        let mut codec = PacketCodec::new().unwrap();
        let compressed = codec.compress(&[b' '; 100_000]).unwrap();
        assert!(codec.decompress(&compressed, 99_999).is_err());
        assert_eq!(codec.decompress(&compressed, 100_000).unwrap().len(), 100_000);
    }

    proptest! {
        #[test]
        fn a_packet_is_restored_also_after_a_damaged_one(
            tail in proptest::collection::vec(any::<u8>(), 0..300),
            place: prop::sample::Index,
            byte: u8,
        ) {
            let mut codec = PacketCodec::new().unwrap();
            let packet = [&DICTIONARY[..500], &tail].concat();
            let compressed = codec.compress(&packet).unwrap();
            prop_assert!(is_compressed(&compressed) && !is_compressed(&packet));
            prop_assert!(compressed.len() < tail.len() + 50);
            let mut damaged = compressed.clone();
            damaged[place.index(compressed.len())] = byte;
            prop_assert!(codec.decompress(&damaged, 1000).map_or(0, |text| text.len()) <= 1000);
            prop_assert_eq!(codec.decompress(&compressed, 1000).unwrap(), packet);
        }
    }
}
