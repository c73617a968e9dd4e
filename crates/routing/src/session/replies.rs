//! Replies: the messages from a backend to its client.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::marker;
use pg_ha_router_api::directive::PARSE_REPORT;

use super::flow::Flow;
use super::link::Link;
use super::message::{Remainder, text_of};
use super::outstanding::Phase;
use super::queue::{Reply, Undo};
use super::standby;
use super::state::Session;
use super::transaction::IDLE;
use crate::lexer::Kind;
use crate::wire::{self, HEADER, SqlError};

/// A longer error or ParameterStatus passes unread. A backend's report is always shorter.
const MAX_READ: usize = 256 << 10;
/// The entries for which an empty queue keeps its memory.
const KEPT_PENDING: usize = 256;

fn unexpected(tag: u8) -> SqlError {
    SqlError::protocol(format!(
        "unexpected message type \"{}\" from the server",
        char::from(tag)
    ))
}

impl Session {
    /// Takes bytes from the backend. Returns how many it has consumed. Stops at an error that sets [`Link::fatal`].
    pub fn replies(
        &mut self,
        link: &mut Link,
        input: &[u8],
        to_client: &mut Vec<u8>,
    ) -> Result<usize, SqlError> {
        let start = to_client.len();
        let mut completion = start..start;
        let result = self.read_replies(link, input, to_client, &mut completion);
        if !(self.has_all_completions(link) && completion.end == to_client.len()) {
            self.outstanding.pass(to_client, start);
        } else if !completion.is_empty() {
            // However long the answer is, an error must be able to take the place of its last completion.
            let last = to_client.split_off(completion.start);
            self.outstanding.pass(to_client, start);
            self.outstanding.held.extend(last);
        }
        result
    }

    /// Whether the request is complete and has statements, each of which the backend has answered.
    pub(super) fn has_all_completions(&self, link: &Link) -> bool {
        let statements = self.outstanding.latest.statements;
        self.outstanding.phase == Phase::Sent && statements > 0 && link.tags.completions == statements
    }

    /// Sets `completion` to the place in `to_client` of the last CommandComplete that it passes on.
    fn read_replies(
        &mut self,
        link: &mut Link,
        input: &[u8],
        to_client: &mut Vec<u8>,
        completion: &mut Range<usize>,
    ) -> Result<usize, SqlError> {
        let mut rest = input;
        loop {
            rest = self.reply.pass(rest, to_client);
            if self.refuses_replies() {
                break;
            }
            let Some((tag, length)) = wire::header(rest)? else {
                break;
            };
            let is_read = match tag {
                b'D' => self.statements.type_oids.is_watching() && length <= MAX_READ,
                b't' => self.awaits_shape() || self.statements.type_oids.has_moved(),
                b'T' => self.awaits_shape(),
                _ => matches!(tag, b'Z' | b'S' | b'E' | b'C' | b'A' | b'N') && length <= MAX_READ,
            };
            let Some(body) = rest.get(HEADER..HEADER + if is_read { length } else { 0 }) else {
                break;
            };
            link.tags.note_message(tag);
            let is_forwarded = match self.next_reply().is_some_and(Reply::is_routers) {
                _ if tag == b'A' && is_read => {
                    self.listening.receive_notification(link, body, to_client)?;
                    false
                }
                true => self.receive_for_command(link, tag, body)?,
                false => self.receive(link, tag, body, to_client)?,
            };
            self.skip_copy_ends();
            if link.fatal.is_some() {
                return Ok(input.len());
            }
            if tag == b'C' && is_forwarded {
                *completion = to_client.len()..to_client.len() + HEADER + length;
            }
            self.reply = Remainder {
                length: HEADER + length,
                is_forwarded,
            };
        }
        Ok(input.len() - rest.len())
    }

    pub(super) fn next_reply(&self) -> Option<Reply> {
        self.pending.front().map(|first| first.reply)
    }

    /// Removes the marks of CopyDone and CopyFail messages that have met no COPY.
    fn skip_copy_ends(&mut self) {
        while self.next_reply() == Some(Reply::CopyEnd) {
            self.pending.pop_front();
        }
    }

    /// Whether the next description is a statement's shape.
    fn awaits_shape(&self) -> bool {
        let next = self.pending.front();
        next.is_some_and(|next| matches!(next.undo, Undo::Shape(_) | Undo::UnnamedShape(_)))
    }

    /// Handles a reply to the router's own query. Returns whether the client gets it.
    fn receive_for_command(&mut self, link: &mut Link, tag: u8, body: &[u8]) -> Result<bool, SqlError> {
        match tag {
            b'S' => _ = self.receive_parameter(link, body)?,
            b'E' if self.next_reply() != Some(Reply::FailingCommand) || is_fatal(body) => {
                link.has_failed_begin = self.next_reply() == Some(Reply::Begin) && !is_fatal(body);
                link.fatal = Some(SqlError::parse(body));
            }
            b'Z' => _ = self.pending.pop_front(),
            b'N' => _ = link.note_notice(body),
            _ => {}
        }
        Ok(false)
    }

    /// Handles a reply to the client's request. Returns whether the client gets it.
    fn receive(
        &mut self,
        link: &mut Link,
        tag: u8,
        body: &[u8],
        to_client: &mut Vec<u8>,
    ) -> Result<bool, SqlError> {
        let next = self.next_reply();
        match (tag, next) {
            (b'1', Some(Reply::Parsed)) | (b'2', Some(Reply::Bound)) | (b'3', Some(Reply::Closed)) => {
                return Ok(self.complete());
            }
            (b't', Some(Reply::Described(_))) => {
                self.statements.described.set_parameters(body);
                let is_for_client = self.pending.front().is_some_and(|first| first.is_for_client);
                if is_for_client {
                    self.statements.type_oids.note_parameter_types(body);
                }
                return Ok(is_for_client);
            }
            (b'D', _) => self.statements.type_oids.note_values(body),
            (b'T' | b'n', Some(Reply::Described(_))) => {
                let undo = self.pending.front().map(|first| &first.undo);
                self.statements.receive_shape(undo, link, body);
                return Ok(self.complete());
            }
            // The client has had the notices about a statement when it prepared it.
            (b'N', Some(Reply::Parsed)) if self.pending.front().is_some_and(|first| !first.is_for_client) => {
                return Ok(false);
            }
            // The warning of a crash or an immediate shutdown is no part of the answer. Other notices must not wait.
            (b'N', _) if link.note_notice(body) => return Ok(false),
            (b'N' | b'A' | b'H' | b'W', _) => self.outstanding.facts.is_unanswered = false,
            (b'1' | b'2' | b'3', _) => return Err(unexpected(tag)),
            (b'C' | b'I' | b's', _) => {
                link.has_ignored_sync = false;
                let kind = self.pop_kind();
                self.outstanding.note_completion(kind);
                self.statements.note_completion(&mut link.aliases, body);
                if next == Some(Reply::Executed) {
                    self.complete();
                }
            }
            (b'S', _) => return self.receive_parameter(link, body),
            (b'G', _) => self.begin_copy_in(link),
            (b'E', _) if is_fatal(body) => link.fatal = Some(SqlError::parse(body)),
            (b'E', _) => return Ok(self.receive_error(link, body, to_client)),
            (b'Z', _) => {
                if link.is_guarded && self.standby.has_hidden_refusal(link) {
                    self.refuse_split_read(to_client);
                }
                let is_for_client = match next {
                    Some(Reply::Synced | Reply::Ready) => self.complete(),
                    _ if link.is_tainted => {
                        self.flow = Flow::Synced;
                        true
                    }
                    _ => return Err(unexpected(tag)),
                };
                self.transaction.status = *body.first().ok_or_else(|| unexpected(tag))?;
                self.skip_copy_ends();
                if is_for_client {
                    self.outstanding.note_ready(self.transaction.status);
                }
                if self.pending.is_empty() && !self.flow.is_unsynced() {
                    self.pending.shrink_to(KEPT_PENDING);
                    self.statements.type_oids.end_lookup();
                    link.settled_batch = link.batch;
                    if self.outstanding.phase != Phase::Nothing {
                        self.outstanding.end(self.transaction.status);
                    }
                    if self.transaction.status == IDLE {
                        self.statements.deallocating.clear();
                        self.statements.portals.clear();
                    }
                }
                if is_for_client {
                    self.progress.queries += 1;
                    self.progress.transactions += u64::from(self.transaction.status == IDLE);
                    self.parameters.follow(&link.parameters, to_client);
                }
                let is_held = self.transaction.status == IDLE
                    && self.listening.pause_for_notifications(link, is_for_client);
                return Ok(is_for_client && !is_held);
            }
            _ => {}
        }
        Ok(true)
    }

    /// Takes the statement that the backend's next answer is for.
    fn pop_kind(&mut self) -> Kind {
        let first = self.pending.front_mut();
        first.and_then(|first| first.kinds.pop()).unwrap_or_default()
    }

    /// Removes the first owed reply. Returns whether it is the client's.
    pub(super) fn complete(&mut self) -> bool {
        self.pending.pop_front().is_some_and(|pending| {
            if let Undo::Name(change) = pending.undo {
                if let Some(named) = &change.meaning {
                    named.statement.is_valid.store(true, Relaxed);
                    if self.outstanding.facts.is_kept {
                        self.outstanding.prepared.push(change.name.clone());
                    }
                }
                self.statements.names.confirm(change);
            }
            pending.is_for_client
        })
    }

    fn receive_parameter(&mut self, link: &mut Link, body: &[u8]) -> Result<bool, SqlError> {
        if body.is_empty() {
            return Ok(true);
        }
        if let Some((name, value)) = wire::string(body)
            && name == PARSE_REPORT.as_bytes()
        {
            self.statements.described.settings = String::from_utf8_lossy(text_of(value)).into_owned();
            return Ok(false);
        }
        // The client hears of changed settings just before ReadyForQuery.
        let Some(report) = link.note_parameter(body)? else {
            return Ok(false);
        };
        if !report.sequences.is_empty() {
            self.sequences.apply(report.sequences);
            self.sequences_version += 1;
            link.sequences = self.sequences_stamp();
        }
        if report.state.is_some() {
            self.state = link.state.clone();
            self.parse_context.take();
        }
        if report.has_shown_pid {
            self.listening.known_pid = Some(link.pid);
        }
        self.listening.note_report(&report);
        self.preferences = link.preferences;
        self.progress.needs_primary |= report.needs_primary;
        if report.awaits_switchover {
            self.progress.awaits_switchover = true;
            self.outstanding.latest.is_untagged = true;
            self.outstanding.facts.earlier_is_untagged = true;
        }
        Ok(false)
    }

    /// The server ignores every Sync until the client ends the copy. Any other request makes the copy fail.
    fn begin_copy_in(&mut self, link: &mut Link) {
        self.outstanding.facts.is_unanswered = false;
        let copy = self.pending.pop_front();
        while self.next_reply() == Some(Reply::Synced) {
            self.pending.pop_front();
            link.has_ignored_sync = true;
        }
        let is_copying = self.pending.is_empty();
        if link.has_ignored_sync && is_copying && self.outstanding.earlier.is_empty() {
            // The client sends another Sync after its rows.
            self.outstanding.phase = Phase::Open;
        } else if link.has_ignored_sync {
            self.outstanding.lose_track();
        }
        if self.next_reply() == Some(Reply::CopyEnd) {
            self.pending.pop_front();
        }
        if let Some(copy) = copy {
            self.pending.push_front(copy);
        }
        if self
            .pending
            .back()
            .is_some_and(|last| last.reply == Reply::Executed)
        {
            self.flow = Flow::Running;
        }
        if is_copying {
            let is_unsynced = self.flow.is_unsynced();
            self.flow = Flow::Copying { is_unsynced };
        }
    }

    fn refuse_split_read(&mut self, to_client: &mut Vec<u8>) {
        self.progress.needs_primary = true;
        standby::needs_primary().put(to_client);
    }

    fn receive_error(&mut self, link: &mut Link, body: &[u8], to_client: &mut Vec<u8>) -> bool {
        // The error may have come before the server read that Sync, which it then answers. Nobody else may get that.
        link.is_tainted |= std::mem::take(&mut link.has_ignored_sync);
        self.flow.end_copy();
        let runs = matches!(self.next_reply(), Some(Reply::Executed | Reply::Ready));
        let is_commit = runs && self.pop_kind().commits_block();
        self.outstanding.note_error(is_commit);
        match self.pending.front_mut() {
            Some(query) if query.reply == Reply::Ready => {
                let undo = std::mem::replace(&mut query.undo, Undo::Nothing);
                self.statements.undo(link, undo);
            }
            _ => {
                let sync = self
                    .pending
                    .iter()
                    .position(|pending| pending.reply == Reply::Synced);
                if sync.is_none() {
                    self.flow = Flow::Skipping;
                }
                let skipped: Vec<_> = self.pending.drain(..sync.unwrap_or(self.pending.len())).collect();
                // The router's own Sync stands in for the query that it follows.
                if let Some(sync) = self.pending.front_mut() {
                    sync.is_for_client = true;
                }
                for pending in skipped {
                    if pending.reply == Reply::Ready {
                        self.outstanding.lose_track();
                    }
                    self.statements.undo(link, pending.undo);
                }
            }
        }
        let code = wire::error_field(body, b'C').unwrap_or_default();
        self.progress.failed |= code != b"57014";
        if link.is_guarded {
            let is_refusal = self.standby.note_error(code);
            if is_refusal {
                self.refuse_split_read(to_client);
            }
            return !is_refusal;
        }
        // A fenced primary has rolled the transaction back, and a retry will reach its successor.
        let is_fenced = code == b"25006"
            && wire::error_field(body, b'M').is_some_and(|text| text.ends_with(marker::FENCED.as_bytes()));
        if is_fenced {
            let error = SqlError {
                code: "40001".to_owned(),
                ..SqlError::parse(body)
            };
            error
                .hint("The transaction might succeed if retried.")
                .put(to_client);
        }
        !is_fenced
    }
}

fn is_fatal(error: &[u8]) -> bool {
    matches!(wire::error_field(error, b'V'), Some(b"FATAL" | b"PANIC"))
}
