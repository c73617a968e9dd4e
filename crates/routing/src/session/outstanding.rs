//! The outstanding requests: as much as the session must know about them to go on after the loss of its backend.
//!
//! A request is a simple query, or the messages up to a Sync. This is the part that every request passes.
//! [`super::recovery`] uses it after a loss.

use std::collections::VecDeque;

use pg_ha_router_api::outcome::ServerRun;

use super::outline::Outline;
use super::transaction::{FAILED, IDLE, IN_BLOCK};
use crate::lexer::Kind;

/// A longer request is not sent again, and a longer answer is not held back.
const MAX_KEPT: usize = 64 << 10;
/// The memory that a buffer keeps between two requests.
const KEPT_CAPACITY: usize = 1024;

/// How much of the latest request the router has sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// There is none.
    #[default]
    Nothing,
    Open,
    /// All, up to its Sync or Query.
    Sent,
}

/// What is known of the requests until the backend has answered all of them.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Facts {
    /// One before the latest may have committed, or may act without a tag.
    pub(super) earlier_may_commit: bool,
    pub(super) earlier_is_untagged: bool,
    /// The router has lost track of where a request or a block ends.
    pub(super) is_uncertain: bool,
    /// The latest is a simple query.
    pub(super) is_text: bool,
    /// Its last statement is followed by no Parse, Bind or Describe.
    pub(super) ends_with_statement: bool,
    /// It asks for the description of a statement.
    pub(super) describes: bool,
    /// Its client has asked for results before its end.
    pub(super) has_flush: bool,
    /// [`Outstanding::request`] has all of its messages so far.
    pub(super) is_kept: bool,
    /// The client has nothing of its answer.
    pub(super) is_unanswered: bool,
    /// The backend has sent an error for the first.
    pub(super) has_failed: bool,
    pub(super) is_cancelled: bool,
}

/// What must hold for a request that is sent again.
#[derive(Debug, Clone, Copy)]
pub(super) struct SecondAttempt {
    /// The run of the server that it may have crashed.
    pub(super) suspect_of: Option<ServerRun>,
    /// It must not meet an unlogged table, which a failover has emptied.
    pub(super) needs_same_data: bool,
    /// A pool may have sent it to reset its connection.
    pub(super) may_be_pools_own: bool,
    /// The losses that it has met. The backends of one server that end together count as one.
    pub(super) losses: u8,
}

#[derive(Default)]
pub(super) struct Outstanding {
    pub(super) phase: Phase,
    pub(super) latest: Outline,
    /// For each request before the latest, whether it ends in a block.
    pub(super) earlier: VecDeque<bool>,
    pub(super) facts: Facts,
    /// The start of the client's messages, if no statement of its transaction has run before them.
    pub(super) request: Vec<u8>,
    /// The statements that they have prepared.
    pub(super) prepared: Vec<Box<[u8]>>,
    /// The start of the answer, or only its last completion.
    pub(super) held: Vec<u8>,
    pub(super) second_attempt: Option<SecondAttempt>,
    /// The request that began the open block, while no statement has run in that.
    pub(super) begin: Vec<u8>,
    /// The [BEGIN](super::begin) of such a block that each new backend gets, until a request in it has been answered.
    pub(super) unsent_begin: Option<Box<[u8]>>,
    /// The present backend has got that BEGIN, and what a second attempt needs.
    pub(super) is_restored: bool,
    /// The status after the statements that the backend has answered.
    pub(super) status: u8,
    /// The statements of the first request have done what a commit would keep.
    pub(super) has_work: bool,
}

fn empty(buffer: &mut Vec<u8>) {
    buffer.clear();
    if buffer.capacity() > KEPT_CAPACITY {
        *buffer = Vec::new();
    }
}

impl Outstanding {
    /// Takes note of a message that the server will act on, before its statements are added to [`Outstanding::latest`].
    #[inline]
    pub(super) fn note_message(&mut self, message: u8, status: u8) {
        let is_first = self.phase != Phase::Open;
        match self.phase {
            Phase::Nothing => {
                self.latest = Outline::new(status != IDLE);
                self.facts.is_kept = status == IDLE || !self.begin.is_empty();
                self.status = status;
                self.facts.is_unanswered = true;
            }
            Phase::Sent => self.begin_next(),
            Phase::Open => {}
        }
        self.phase = Phase::Open;
        match message {
            b'Q' | b'F' => {
                self.phase = Phase::Sent;
                self.facts.is_text = is_first;
                self.facts.ends_with_statement = true;
            }
            b'S' => self.phase = Phase::Sent,
            b'E' => self.facts.ends_with_statement = true,
            b'C' => {}
            _ => self.facts.ends_with_statement = false,
        }
    }

    /// Another request begins before the latest is answered.
    fn begin_next(&mut self) {
        let previous = self.latest;
        self.earlier.push_back(previous.ends_in_block);
        self.latest = Outline::new(previous.ends_in_block);
        self.facts = Facts {
            // If its BEGIN fails, the requests behind it commit by themselves.
            earlier_may_commit: self.facts.earlier_may_commit
                || previous.may_commit(true)
                || previous.has_begin,
            earlier_is_untagged: self.facts.earlier_is_untagged || previous.is_untagged,
            is_uncertain: self.facts.is_uncertain || previous.goes_on_after_commit,
            has_failed: self.facts.has_failed,
            ..Facts::default()
        };
    }

    /// The client has all answers to a request that has only prepared so far. What follows can be sent again by itself.
    pub(super) fn forget_preparation(&mut self) {
        if self.facts.is_kept {
            self.request.clear();
            self.prepared.clear();
            self.facts.is_unanswered = true;
            self.facts.has_flush = false;
        }
    }

    /// The backend has completed a statement.
    #[inline]
    pub(super) fn note_completion(&mut self, kind: Kind) {
        self.has_work = kind != Kind::Rollback;
        match kind {
            Kind::Rollback | Kind::Commit | Kind::PrepareTransaction => self.status = IDLE,
            Kind::Begin | Kind::Start | Kind::RollbackTo | Kind::RollbackAndChain => self.status = IN_BLOCK,
            Kind::Unknown if self.latest.has_begin => self.status = IN_BLOCK,
            _ => {}
        }
    }

    /// The backend has sent an error. One for a commit ends the block.
    pub(super) fn note_error(&mut self, is_commit: bool) {
        self.facts.has_failed = true;
        self.facts.is_unanswered = false;
        self.has_work = false;
        let ends = is_commit || self.status == IDLE;
        self.status = if ends { IDLE } else { FAILED };
    }

    /// Takes the client's bytes that the session has consumed.
    pub(super) fn keep(&mut self, bytes: &[u8]) {
        if self.facts.is_kept {
            let room = MAX_KEPT - self.request.len();
            self.request.extend_from_slice(&bytes[..bytes.len().min(room)]);
            self.facts.is_kept = bytes.len() <= room;
        }
    }

    /// Holds back what `to_client` has from `start` on, or else puts what was held in front of that.
    pub(super) fn pass(&mut self, to_client: &mut Vec<u8>, start: usize) {
        let holds = self.phase == Phase::Sent && self.facts.is_unanswered && !self.facts.has_flush;
        if holds && self.held.len() + to_client.len() - start <= MAX_KEPT {
            self.held.extend_from_slice(&to_client[start..]);
            return to_client.truncate(start);
        }
        if !self.held.is_empty() {
            to_client.splice(start..start, std::mem::take(&mut self.held));
        }
        self.facts.is_unanswered &= to_client.len() == start;
    }

    /// The backend has sent a ReadyForQuery for the client.
    #[inline]
    pub(super) fn note_ready(&mut self, status: u8) {
        let is_expected = match self.earlier.pop_front() {
            None if self.phase != Phase::Open => return self.end(status),
            expected => expected == Some(status != IDLE),
        };
        self.facts.has_failed = false;
        self.status = status;
        self.has_work = false;
        if !is_expected {
            self.lose_track();
        }
    }

    /// The statements that are under way may run in another transaction than their outlines say.
    pub(super) fn lose_track(&mut self) {
        self.facts.is_uncertain = true;
        self.facts.earlier_may_commit = true;
    }

    /// Whether one request is outstanding, and its outline holds.
    pub(super) fn is_single(&self) -> bool {
        self.phase != Phase::Nothing && self.earlier.is_empty() && !self.facts.is_uncertain
    }

    /// Whether the loss of the backend leaves a commit in doubt.
    pub(super) fn may_commit(&self) -> bool {
        self.latest.may_commit(self.phase == Phase::Sent)
            || (!self.is_single() && self.facts.earlier_may_commit)
    }

    /// Whether a request may take effect without a tag.
    pub(super) fn is_untagged(&self) -> bool {
        self.latest.is_untagged || (!self.is_single() && self.facts.earlier_is_untagged)
    }

    /// The client has its answers.
    pub(super) fn end(&mut self, status: u8) {
        let is_plain = self.is_single() && !self.facts.has_failed && status == IN_BLOCK;
        let only_begins = self.latest.statements == 1 && self.latest.has_begin;
        if is_plain && only_begins && !self.latest.starts_in_block && self.facts.is_kept {
            std::mem::swap(&mut self.begin, &mut self.request);
        } else if !is_plain || self.latest.statements > 0 {
            empty(&mut self.begin);
        }
        self.second_attempt = None;
        self.unsent_begin = None;
        self.take_back();
    }

    /// Forgets the requests, as if they had not been sent.
    pub(super) fn take_back(&mut self) {
        self.phase = Phase::Nothing;
        self.has_work = false;
        self.latest = Outline::default();
        self.facts = Facts::default();
        if self.earlier.capacity() > 0 {
            self.earlier = VecDeque::new();
        }
        empty(&mut self.request);
        self.prepared.clear();
    }
}
