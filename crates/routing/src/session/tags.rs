//! What the router knows about a backend's tags, and the question for a request's outcome.

use pg_ha_router_api::backend::BackendReport;
use pg_ha_router_api::outcome::{Bookmark, Question, ServerRun, is_completion, is_result};

/// What one backend has sent and reported.
#[derive(Default)]
pub struct Tags {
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

    /// Counts one of its messages.
    #[inline]
    pub(super) fn note_message(&mut self, message: u8) {
        if is_result(message) {
            self.results = self.results.wrapping_add(1);
        } else if is_completion(message) {
            self.completions = self.completions.saturating_add(1);
        } else if message == b'Z' {
            self.note_ready();
        }
    }

    /// Takes note of a ReadyForQuery. Code that reads a backend's messages without a session must call it.
    pub fn note_ready(&mut self) {
        if let Some(bookmark) = &mut self.bookmark {
            bookmark.request = bookmark.request.wrapping_add(1);
            bookmark.position = bookmark.position.max(self.reported_position);
        }
        if self.reported.is_some() {
            self.bookmark = self.reported.take();
        }
        self.results = 0;
        self.completions = 0;
    }

    /// Takes a position that its server had flushed before the next request is sent. That shortens a search for the tag.
    pub fn note_flushed(&mut self, timeline: u32, position: u64) {
        if let Some(bookmark) = self.bookmark.as_mut().filter(|it| it.timeline == timeline) {
            bookmark.position = bookmark.position.max(position);
        }
    }

    /// The question for the requests that it has not answered, or why a commit may have left no tag.
    pub(super) fn question(&self, pid: u32) -> Result<Question, &'static str> {
        if self.acts_elsewhere {
            return Err("Transactions in this database can commit on other servers.");
        }
        let bookmark = self.bookmark.ok_or("Its server had no synchronous standby.")?;
        Ok(Question { bookmark, pid })
    }
}
