//! A standby's download of the snapshots that its copies begin with. They come one at a time, in pieces.

use std::collections::BTreeMap;

use pg_ha_model::Lsn;

/// The most bytes of a snapshot.
const MAX_BYTES: u64 = 64 * 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct Downloads {
    /// The snapshot that is under way, and its bytes so far.
    current: Option<(Lsn, Vec<u8>)>,
    finished: BTreeMap<Lsn, Vec<u8>>,
}

impl Downloads {
    /// Forgets all snapshots but the `wanted` ones, and begins with the next of these.
    pub(super) fn want(&mut self, wanted: &[Lsn]) {
        self.finished.retain(|lsn, _| wanted.contains(lsn));
        self.current.take_if(|(lsn, _)| !wanted.contains(lsn));
        if self.current.is_none() {
            let next = wanted.iter().find(|lsn| !self.finished.contains_key(lsn));
            self.current = next.map(|lsn| (*lsn, Vec::new()));
        }
    }

    /// The snapshot and the offset to ask for.
    pub(super) fn request(&self) -> Option<(u64, u64)> {
        self.current
            .as_ref()
            .map(|(lsn, bytes)| (lsn.0, bytes.len() as u64))
    }

    pub(super) fn get(&self, lsn: Lsn) -> Option<&Vec<u8>> {
        self.finished.get(&lsn)
    }

    /// Takes a piece, unless it answers an earlier request. Returns false if the snapshot cannot be had.
    pub(super) fn receive(&mut self, lsn: Lsn, offset: u64, length: u64, piece: &[u8]) -> bool {
        let is_awaited = self.request() == Some((lsn.0, offset));
        let Some((_, mut bytes)) = self.current.take_if(|_| is_awaited) else {
            return true;
        };
        if length == 0 || length > MAX_BYTES {
            return false;
        }
        bytes.extend(piece);
        if bytes.len() as u64 >= length {
            self.finished.insert(lsn, bytes);
        } else {
            self.current = Some((lsn, bytes));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_piece_that_was_asked_for_counts() {
        let mut downloads = Downloads::default();
        downloads.want(&[Lsn(7), Lsn(9)]);
        for (lsn, offset, piece) in [(7, 0, b"ab"), (7, 0, b"ab"), (9, 2, b"xy"), (7, 2, b"cd")] {
            assert!(downloads.receive(Lsn(lsn), offset, 4, piece));
        }
        assert_eq!(downloads.get(Lsn(7)).unwrap(), b"abcd");
        downloads.want(&[Lsn(7), Lsn(9)]);
        assert_eq!(downloads.request(), Some((9, 0)));
        assert!(!downloads.receive(Lsn(9), 0, 0, b""));
        downloads.want(&[]);
        assert_eq!((downloads.get(Lsn(7)), downloads.request()), (None, None));
    }
}
