//! What the router knows about a backend's tags, and the question for a request's outcome.

use pg_ha_router_api::backend::BackendReport;
use pg_ha_router_api::directive::Directive;
use pg_ha_router_api::outcome::{ANSWER, Answer, Bookmark, Question, ServerRun, is_completion, is_result};

use super::statements::text_of;
use super::{Link, put_between};
use crate::wire::{self, HEADER, SqlError};

/// The longest message that a backend sends with an [`Answer`].
const MAX_MESSAGE: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Tags {
    /// As of the last ReadyForQuery.
    pub(super) bookmark: Option<Bookmark>,
    /// What was reported since. It holds for the next request: a commit's own position lies behind its tag.
    reported: Option<Bookmark>,
    reported_position: u64,
    /// The [results](is_result) and the [completions](is_completion) since the last ReadyForQuery.
    pub(super) results: u32,
    pub(super) completions: u32,
    /// As in [`BackendReport`].
    pub(super) acts_elsewhere: bool,
    pub(super) server_run: Option<ServerRun>,
}

impl Tags {
    pub(super) fn note_report(&mut self, report: &BackendReport<'_>) {
        self.acts_elsewhere = report.acts_elsewhere;
        self.server_run = report.server_run.or(self.server_run);
        self.reported = report.bookmark.or(self.reported);
        self.reported_position = self.reported_position.max(report.position);
    }
}

impl Link {
    /// Counts one of its messages.
    #[inline]
    pub(super) fn note_message(&mut self, message: u8) {
        if is_result(message) {
            self.tags.results = self.tags.results.wrapping_add(1);
        } else if is_completion(message) {
            self.tags.completions = self.tags.completions.saturating_add(1);
        } else if message == b'Z' {
            self.note_ready();
        }
    }

    /// Takes note of a ReadyForQuery. Code that reads a backend's messages without a session must call it.
    pub fn note_ready(&mut self) {
        let tags = &mut self.tags;
        if let Some(bookmark) = &mut tags.bookmark {
            bookmark.request = bookmark.request.wrapping_add(1);
            bookmark.position = bookmark.position.max(tags.reported_position);
        }
        if tags.reported.is_some() {
            tags.bookmark = tags.reported.take();
        }
        tags.results = 0;
        tags.completions = 0;
    }

    /// Takes a position that its server had flushed before the next request is sent. That shortens a search for the tag.
    pub fn note_flushed(&mut self, timeline: u32, position: u64) {
        if let Some(bookmark) = self.tags.bookmark.as_mut().filter(|it| it.timeline == timeline) {
            bookmark.position = bookmark.position.max(position);
        }
    }

    /// The question for the requests that it has not answered, or why a commit may have left no tag.
    pub(super) fn question(&self) -> Result<Question, &'static str> {
        if self.tags.acts_elsewhere {
            return Err("Transactions in this database can commit on other servers.");
        }
        let bookmark = self
            .tags
            .bookmark
            .ok_or("Its server had no synchronous standby.")?;
        Ok(Question {
            bookmark,
            pid: self.pid,
        })
    }
}

/// A question to a backend that has no client's session.
#[derive(Default)]
pub struct OutcomeQuery {
    answer: Option<Answer>,
}

impl OutcomeQuery {
    /// Writes the question.
    pub fn begin(link: &mut Link, question: Question, to_server: &mut Vec<u8>) -> OutcomeQuery {
        // Its last client does not hear what it reports meanwhile.
        link.last_client = 0;
        put_between(&Directive::Outcome(question), to_server);
        OutcomeQuery::default()
    }

    /// Takes bytes from the backend. Returns how many it has consumed, and the answer once the backend is free again.
    pub fn replies(&mut self, link: &mut Link, input: &[u8]) -> Result<(usize, Option<Answer>), SqlError> {
        let mut used = 0;
        while let Some((tag, body)) = wire::message(&input[used..], MAX_MESSAGE)? {
            used += HEADER + body.len();
            match (tag, wire::string(body)) {
                (b'S', Some((name, value))) if name == ANSWER.as_bytes() => {
                    self.answer = Answer::decode(text_of(value))
                }
                (b'S', _) => _ = link.note_parameter(body)?,
                (b'N', _) => _ = link.note_notice(body),
                (b'E', _) => return Err(SqlError::parse(body)),
                (b'Z', _) => {
                    link.note_ready();
                    let answer = self.answer.take();
                    let answer =
                        answer.ok_or_else(|| SqlError::protocol("invalid answer from the server"))?;
                    return Ok((used, Some(answer)));
                }
                _ => {}
            }
        }
        Ok((used, None))
    }
}
