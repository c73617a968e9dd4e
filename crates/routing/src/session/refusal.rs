//! Refusals: a standalone router's backend begins no transaction on a server that is about to stop. It has then run nothing
//! since its last ReadyForQuery, so the client's unanswered requests can go to the next primary.

use super::link::Link;
use super::queue::Reply;
use super::state::Session;
use crate::wire::{self, HEADER};

/// More unanswered bytes are not kept. A refusal of them is reported like a rollback.
const MAX_KEPT: usize = 16 << 20;
/// The answered requests of a pipeline are dropped when this much has been added, or the length has doubled.
const TRIM_STEP: usize = 256 << 10;
/// An empty buffer up to this size keeps its memory.
const KEPT_CAPACITY: usize = 4096;

/// What a client has sent, from the start of a message that is no later than its first unanswered request.
#[derive(Default)]
pub struct Unanswered {
    /// The messages.
    pub bytes: Vec<u8>,
    /// The length after the last trim.
    trimmed: usize,
    is_incomplete: bool,
}

impl Unanswered {
    /// The backend owes nothing.
    pub fn clear(&mut self) {
        self.bytes.clear();
        if self.bytes.capacity() > KEPT_CAPACITY {
            self.bytes = Vec::new();
        }
        (self.trimmed, self.is_incomplete) = (0, false);
    }

    /// Adds bytes that the session has consumed.
    pub fn add(&mut self, bytes: &[u8], session: &Session) {
        if self.is_incomplete {
            return;
        }
        self.bytes.extend_from_slice(bytes);
        let must_trim = self.bytes.len() > MAX_KEPT.min(2 * self.trimmed + TRIM_STEP);
        // The data of COPY belongs to a request that has begun.
        if must_trim
            && (session.flow.is_copying() || !self.trim(owed_readies(session)) || self.trimmed > MAX_KEPT)
        {
            self.clear();
            self.is_incomplete = true;
        }
    }

    /// Takes back the requests that a backend has refused, and gives their bytes. None if they cannot be sent again.
    pub fn take_back(&mut self, session: &mut Session, link: &mut Link) -> Option<Vec<u8>> {
        if link.pins.any() || session.statements.unnamed.awaits_bind && session.is_quiet() {
            return None;
        }
        if session.is_quiet() {
            self.clear();
        }
        if self.is_incomplete || !self.trim(owed_readies(session)) {
            return None;
        }
        session.abandon(link);
        Some(std::mem::take(self).bytes)
    }

    /// Keeps the last `count` complete requests, and what follows them. False if there are fewer.
    fn trim(&mut self, count: usize) -> bool {
        let (mut starts, mut at) = (vec![0], 0);
        while let Some(Ok(Some((tag, length)))) = self.bytes.get(at..).map(wire::header) {
            at += HEADER + length;
            if matches!(tag, b'Q' | b'F' | b'S') {
                starts.push(at);
            }
        }
        let start = starts
            .iter()
            .rev()
            .nth(count)
            .filter(|at| **at <= self.bytes.len());
        let Some(start) = start else { return false };
        self.bytes.drain(..*start);
        self.trimmed = self.bytes.len();
        true
    }
}

fn owed_readies(session: &Session) -> usize {
    let pending = session.pending.iter();
    pending
        .filter(|it| it.is_for_client && matches!(it.reply, Reply::Synced | Reply::Ready))
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::Registry;

    fn query(text: &str) -> Vec<u8> {
        let mut out = Vec::new();
        wire::put(&mut out, b'Q', &[text.as_bytes(), b"\0"]);
        out
    }

    /// Sends the requests in pieces, and has the first `answered` of them answered before the refusal.
    fn refused(requests: &[Vec<u8>], piece: usize, cut: usize, answered: usize) -> Option<Vec<u8>> {
        let (mut session, mut link) = (Session::new(1, 1, ";".into()), Link::default());
        let (all, mut unanswered, mut input) = (requests.concat(), Unanswered::default(), Vec::new());
        for bytes in all[..all.len() - cut].chunks(piece) {
            input.extend_from_slice(bytes);
            let used = session.requests(&mut link, &Registry::default(), &input, 0, &mut Vec::new());
            unanswered.add(&input.drain(..used.unwrap()).collect::<Vec<_>>(), &session);
        }
        let mut replies = Vec::new();
        for request in &requests[..answered] {
            if request.starts_with(b"P") {
                wire::put(&mut replies, b'1', &[]);
                wire::put(&mut replies, b'2', &[]);
            }
            wire::put(&mut replies, b'C', &[b"COMMIT\0"]);
            wire::put_ready(&mut replies, b'I');
        }
        session.replies(&mut link, &replies, &mut Vec::new()).unwrap();
        let bytes = unanswered.take_back(&mut session, &mut link)?;
        assert!(session.is_idle());
        Some([bytes, input].concat())
    }

    #[test]
    fn exactly_the_unanswered_requests_of_a_pipeline_come_back() {
        let extended = b"P\0\0\0\x0b\0END\0\0\0B\0\0\0\x0c\0\0\0\0\0\0\0\0E\0\0\0\x09\0\0\0\0\0S\0\0\0\x04";
        let requests = [query("a"), extended.to_vec(), query(&"b".repeat(600_000))];
        for (piece, cut) in [(7, 0), (64 << 10, 0), (64 << 10, 1000)] {
            for answered in 0..3 {
                let rest = requests[answered..].concat();
                assert!(refused(&requests, piece, cut, answered).unwrap() == rest[..rest.len() - cut]);
            }
        }
        assert_eq!(refused(&requests, 64 << 10, 0, 3), Some(Vec::new()));
    }

    #[test]
    fn a_request_beyond_the_limit_is_not_kept() {
        assert_eq!(refused(&[query(&"a".repeat(MAX_KEPT))], 64 << 10, 0, 0), None);
    }
}
