//! The request in flight: as much as the session must know about it to go on after the loss of its backend.
//!
//! This is the part that every request passes. [`super::recovery`] uses it after a loss.

use pg_ha_router_api::backend::BackendReport;
use pg_ha_router_api::outcome::{Question, Trail};

use super::{IDLE, Link};
use crate::lexer::Kind;

/// A longer request is not sent again, and a longer answer is not held back.
const MAX_KEPT: usize = 64 << 10;
/// The memory that a buffer keeps between two requests.
const KEPT_CAPACITY: usize = 1024;

/// How much of the request the router has sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Nothing,
    Open,
    /// Its last message was Execute.
    Executed,
    /// All, up to its Sync or Query.
    Sent,
    /// It has a form that the router does not follow, or another request is behind it.
    Opaque,
}

/// What the request does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It runs no statement.
    #[default]
    Prepare,
    Begin,
    /// It runs the first statements of a block, perhaps with their BEGIN.
    First,
    /// It runs one statement outside a block.
    Single,
    Commit,
    Rollback,
}

#[derive(Default)]
pub(super) struct Flight {
    pub(super) phase: Phase,
    pub(super) purpose: Purpose,
    /// The start of the client's messages, if no statement of its transaction has run before them.
    pub(super) request: Vec<u8>,
    /// `request` has all of them so far.
    pub(super) is_whole: bool,
    /// The statements that it has prepared.
    pub(super) prepared: Vec<Box<[u8]>>,
    /// The start of the answer.
    pub(super) held: Vec<u8>,
    /// The client has nothing of the answer.
    pub(super) is_unanswered: bool,
    /// It asks for the description of a statement.
    pub(super) describes: bool,
    pub(super) has_completion: bool,
    pub(super) has_failed: bool,
    pub(super) is_cancelled: bool,
    /// It is being sent for the second time.
    pub(super) is_repeated: bool,
    /// The request that began the open block, while no statement has run in that.
    pub(super) begin: Vec<u8>,
    /// The BEGIN of such a block whose backend was lost, and whether the present backend has got it.
    pub(super) lost_begin: Option<Box<[u8]>>,
    pub(super) has_begun_again: bool,
}

fn empty(buffer: &mut Vec<u8>) {
    buffer.clear();
    if buffer.capacity() > KEPT_CAPACITY {
        *buffer = Vec::new();
    }
}

impl Flight {
    /// Takes note of a client's message, before [`Flight::note_execution`] does.
    pub(super) fn note_message(&mut self, message: u8, status: u8) {
        if self.phase == Phase::Nothing {
            self.is_whole = status == IDLE || !self.begin.is_empty();
            self.is_unanswered = true;
        }
        let may_go_on = matches!(self.purpose, Purpose::Begin | Purpose::First);
        self.phase = match (self.phase, message) {
            (Phase::Sent | Phase::Opaque, _) | (_, b'F' | b'd' | b'c' | b'f') => Phase::Opaque,
            (Phase::Nothing, b'Q') | (_, b'S') => Phase::Sent,
            (Phase::Executed, _) if !may_go_on => Phase::Opaque,
            (_, b'Q') => Phase::Opaque,
            (_, b'E') => Phase::Executed,
            _ => Phase::Open,
        };
    }

    pub(super) fn note_execution(&mut self, kind: Kind, status: u8) {
        self.purpose = match (self.purpose, kind, status == IDLE) {
            (Purpose::Prepare, Kind::Begin, true) => Purpose::Begin,
            (Purpose::Prepare, Kind::Read | Kind::Write | Kind::Session, true) => Purpose::Single,
            (Purpose::Prepare, Kind::Read | Kind::Write | Kind::Session, false) if !self.begin.is_empty() => {
                Purpose::First
            }
            (Purpose::Begin | Purpose::First, Kind::Read | Kind::Write | Kind::Session, _) => Purpose::First,
            (Purpose::Prepare, Kind::Commit, false) => Purpose::Commit,
            (Purpose::Prepare, Kind::Rollback, false) => Purpose::Rollback,
            _ => return self.phase = Phase::Opaque,
        };
    }

    /// Takes the client's bytes that the session has consumed.
    pub(super) fn keep(&mut self, bytes: &[u8]) {
        if self.is_whole && !matches!(self.phase, Phase::Nothing | Phase::Opaque) {
            let room = MAX_KEPT - self.request.len();
            self.request.extend_from_slice(&bytes[..bytes.len().min(room)]);
            self.is_whole = bytes.len() <= room;
        }
    }

    /// Whether the answer is held back until it is complete.
    pub(super) fn holds(&self) -> bool {
        self.phase == Phase::Sent && self.is_unanswered
    }

    /// Holds back what `to_client` has from `start` on, or else puts what was held in front of that.
    pub(super) fn pass(&mut self, to_client: &mut Vec<u8>, start: usize) {
        if self.holds() && self.held.len() + to_client.len() - start <= MAX_KEPT {
            self.held.extend_from_slice(&to_client[start..]);
            return to_client.truncate(start);
        }
        if !self.held.is_empty() {
            to_client.splice(start..start, std::mem::take(&mut self.held));
        }
        self.is_unanswered &= to_client.len() == start;
    }

    /// The client has its answer, and the backend owes nothing more.
    pub(super) fn end(&mut self, status: u8) {
        let is_plain = self.phase == Phase::Sent && !self.has_failed && status == b'T';
        match self.purpose {
            Purpose::Begin if is_plain && self.is_whole => std::mem::swap(&mut self.begin, &mut self.request),
            Purpose::Prepare if is_plain => {}
            _ => empty(&mut self.begin),
        }
        (self.is_repeated, self.lost_begin) = (false, None);
        self.take_back();
    }

    /// Forgets the request, as if it had not been sent.
    pub(super) fn take_back(&mut self) {
        (self.phase, self.purpose) = Default::default();
        (self.has_completion, self.has_failed, self.is_cancelled) = (false, false, false);
        self.describes = false;
        empty(&mut self.request);
        self.prepared.clear();
    }
}

/// What the router knows about a backend's tags.
#[derive(Default)]
pub(super) struct Tags {
    /// As of the last ReadyForQuery.
    trail: Option<Trail>,
    /// What was reported since. It holds for the next request: a commit's own position lies behind its tag.
    reported: Option<Trail>,
    reported_position: u64,
    /// The rows and descriptions since the last ReadyForQuery.
    pub(super) results: u32,
    acts_elsewhere: bool,
    answers_questions: bool,
}

impl Tags {
    pub(super) fn note_report(&mut self, report: &BackendReport<'_>) {
        (self.acts_elsewhere, self.answers_questions) = (report.acts_elsewhere, report.answers_questions);
        self.reported = report.trail.or(self.reported);
        self.reported_position = self.reported_position.max(report.position);
    }
}

impl Link {
    /// Takes note of a ReadyForQuery. Code that reads a backend's messages without a session must call it.
    pub fn note_ready(&mut self) {
        let tags = &mut self.tags;
        if let Some(trail) = &mut tags.trail {
            trail.request = trail.request.wrapping_add(1);
            trail.position = trail.position.max(tags.reported_position);
        }
        if tags.reported.is_some() {
            tags.trail = tags.reported.take();
        }
        tags.results = 0;
    }

    /// Takes a position that its server had flushed before the next request is sent. That shortens a search for the tag.
    pub fn note_flushed(&mut self, timeline: u32, position: u64) {
        if let Some(trail) = self
            .tags
            .trail
            .as_mut()
            .filter(|trail| trail.timeline == timeline)
        {
            trail.position = trail.position.max(position);
        }
    }

    /// Whether its server runs release 0.6.0 or later.
    pub fn answers_questions(&self) -> bool {
        self.tags.answers_questions
    }

    /// The question for the request that it has not answered, if a commit would have left a tag.
    pub(super) fn question(&self) -> Option<Question> {
        let trail = self.tags.trail.filter(|_| !self.tags.acts_elsewhere)?;
        Some(Question { trail, pid: self.pid })
    }
}
