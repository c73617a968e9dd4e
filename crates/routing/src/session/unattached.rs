//! The requests of a client that has no backend: what the router answers itself, and what kind of backend the rest needs.

use std::collections::HashSet;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_router_api::directive::digest;

use super::begin::{self, Form};
use super::flow::Flow;
use super::harmless;
use super::message::{Request, string, text_of};
use super::queue::Reply;
use super::registry::Registry;
use super::state::Session;
use super::transaction::{IDLE, IN_BLOCK, command_tag, lost_transaction};
use crate::lexer::{self, Kind, Scanner, Statement, uses};
use crate::wire::{self, HEADER, SqlError};

/// A longer request is not tried on a standby, because it must be kept for a second attempt.
const MAX_READ_REQUEST: usize = 64 << 10;

/// What a client without a backend needs next.
#[derive(Debug, PartialEq, Eq)]
pub enum Need {
    /// More input.
    Input,
    /// A backend, for the first message that was not consumed.
    Backend,
    /// These bytes in front of the rest of its input, which they make a message again.
    Resend(Vec<u8>),
    /// Nothing. A request outside a block was refused, and the client has counted on it if it has sent more already. This
    /// error must then end its connection.
    Silence(Box<SqlError>),
}

/// A complete request that runs one read outside a transaction block. It may be sent twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadRequest {
    /// Its length in bytes.
    pub length: usize,
    /// A hash of its text without the digits, so that it is the same for other numbers.
    pub fingerprint: u64,
}

impl Session {
    /// Takes bytes from the client while it has no backend. Returns how many it has consumed.
    pub fn advance(
        &mut self,
        registry: &Registry,
        input: &[u8],
        now: u64,
        to_client: &mut Vec<u8>,
    ) -> Result<(usize, Need), SqlError> {
        let mut rest = input;
        let need = loop {
            self.request.is_forwarded = false;
            rest = self.pass_request(rest, to_client);
            if self.flow == Flow::Ending && self.request.length == 0 {
                self.flow = Flow::Synced;
                wire::put_ready(to_client, self.transaction.status);
                if let Some(error) = self.transaction.end_refusal() {
                    let detail =
                        "The connection ends, because the client had sent more behind the refused request.";
                    break Need::Silence(Box::new(error.detail(detail)));
                }
            }
            let Some(request) = Request::read(rest)?.filter(|_| !self.is_terminated) else {
                break Need::Input;
            };
            match request.tag {
                b'X' => self.is_terminated = true,
                b'H' | b'd' | b'c' | b'f' => {}
                b'S' => {
                    self.answer(Reply::Synced, Kind::Unknown, to_client)?;
                    self.flow = Flow::Ending;
                }
                _ if self.flow == Flow::Skipping => {}
                _ if self.transaction.is_alive() => break Need::Backend,
                b'Q' | b'F' => {
                    if let Some(answered) = self.answer_query(&request, to_client)? {
                        let mut header = Vec::new();
                        wire::put_header(&mut header, b'Q', request.length - answered);
                        rest = &rest[HEADER + answered..];
                        break Need::Resend(header);
                    }
                    self.flow = Flow::Ending;
                }
                _ if self.answer_extended(registry, &request, now, to_client)? => {}
                _ => self.flow = Flow::Skipping,
            }
            self.request = request.remainder(false);
        };
        Ok((input.len() - rest.len(), need))
    }

    /// Answers a request that only [begins a block](begin), if it is all of `input`. Returns whether it has. The session has no
    /// backend, and its next one is on a primary.
    pub fn defer_begin(&mut self, input: &[u8], to_client: &mut Vec<u8>) -> bool {
        let may_defer = input.len() <= begin::MAX_REQUEST
            && self.is_idle()
            && self.is_checked()
            && !self.listening.listens()
            && self.outstanding.second_attempt.is_none();
        let Some(form) = may_defer.then(|| Form::read(input)).flatten() else {
            return false;
        };
        let text = form.text().unwrap_or_default();
        let Some(tag) = begin::completion(text) else {
            return false;
        };
        self.transaction.status = IN_BLOCK;
        self.statements.unnamed.clear();
        if let Form::Extended { definition, .. } = form {
            self.statements.unnamed.statement = Statement::parse(text, self.syntax());
            self.statements.unnamed.definition.extend_from_slice(definition);
        }
        form.put_answer(tag, to_client);
        self.progress.queries += 1;
        self.outstanding.begin.clear();
        wire::put(&mut self.outstanding.begin, b'Q', &[text, b"\0"]);
        self.outstanding.unsent_begin = Some(text.into());
        true
    }

    /// Dooms a block that no backend has begun, if all of `input` is its `ROLLBACK`. Returns whether it has. That must
    /// neither wait for a backend nor fail, since no driver sends a second one.
    pub fn drop_unsent_begin(&mut self, input: &[u8]) -> bool {
        let text = Form::read(input).and_then(|form| form.text()).unwrap_or_default();
        let rolls_back = self.has_unsent_begin()
            && self.is_between_requests()
            && text.len() < 32
            && lexer::kind_of_query(text, self.syntax()) == Kind::Rollback;
        if rolls_back {
            self.refuse(&lost_transaction());
        }
        rolls_back
    }

    /// Whether `input` has only requests that run no statement.
    pub fn is_harmless(&self, input: &[u8]) -> bool {
        harmless::is_all(input, self.syntax())
    }

    /// Whether its next backend would get a `BEGIN`, even without a request.
    pub fn has_unsent_begin(&self) -> bool {
        self.outstanding.unsent_begin.is_some()
    }

    /// Whether the backend owes only the answer to that `BEGIN`, so that the client has nothing to cancel.
    pub fn only_begins(&self) -> bool {
        self.pending.back().is_some_and(|last| last.reply == Reply::Begin) && self.is_between_requests()
    }

    /// Lets a transaction that no backend has answer a message. Returns whether that has succeeded.
    pub(super) fn answer(&mut self, reply: Reply, kind: Kind, out: &mut Vec<u8>) -> Result<bool, SqlError> {
        // Outside a block the client may be pinned by a PREPARE, whose statement only its backend can drop.
        let name = self.statements.deallocating.front();
        let is_backends = (reply, kind, self.transaction.status) == (Reply::Executed, Kind::Deallocate, IDLE)
            && name.is_none_or(|name| self.statements.names.get(name).is_none());
        let kind = if is_backends { Kind::Session } else { kind };
        let has_succeeded = self.transaction.answer(reply, kind, out)?;
        if has_succeeded && reply == Reply::Executed {
            self.statements
                .note_completion(&mut HashSet::new(), command_tag(kind).unwrap_or_default());
            if kind == Kind::RollbackAndChain {
                self.outstanding.unsent_begin = Some(Box::from(&b"BEGIN"[..]));
                self.outstanding.is_restored = false;
            }
        }
        Ok(has_succeeded)
    }

    /// Answers a text statement by statement. Gives the length of those that it has answered, if others must follow: they
    /// lie behind the end of the block, or in the part of a long text that is not there yet.
    fn answer_query(&mut self, request: &Request<'_>, out: &mut Vec<u8>) -> Result<Option<usize>, SqlError> {
        if request.tag == b'F' {
            return self.answer(Reply::Executed, Kind::Other, out).map(|_| None);
        }
        self.statements.unnamed.clear();
        let mut scanner = Scanner::new(self.syntax());
        let mut answered = 0;
        let text = text_of(request.start);
        let uses = uses::uses(text, self.syntax().is_conforming != Some(false));
        self.statements.expect_deallocations(uses);
        for (at, byte) in text.iter().chain(b"\0").enumerate() {
            let mut found = None;
            scanner.feed(&[*byte], &mut |statement| _ = found.get_or_insert(statement.kind));
            let is_cut = at == request.start.len() && !request.is_whole();
            if answered > 0 && (is_cut || found.is_some() && self.transaction.is_alive()) {
                return Ok(Some(answered));
            }
            let Some(kind) = found else { continue };
            // Where a statement ends matters only if it does not fail like any other.
            if (is_cut || scanner.is_ambiguous()) && (command_tag(kind).is_some() || kind.commits_block()) {
                let detail =
                    "The connection ends, because the router cannot tell where a statement of the text ends.";
                return Err(self.transaction.error().detail(detail));
            }
            if !self.answer(Reply::Executed, kind, out)? {
                break;
            }
            answered = at + 1;
        }
        Ok(None)
    }

    /// Answers Parse, Bind, Describe, Execute or Close. Returns whether it has succeeded.
    fn answer_extended(
        &mut self,
        registry: &Registry,
        request: &Request<'_>,
        now: u64,
        out: &mut Vec<u8>,
    ) -> Result<bool, SqlError> {
        let (names, portals) = (&self.statements.names, &self.statements.portals);
        let of_name = |name: &[u8]| match names.get(text_of(name)) {
            _ if text_of(name).is_empty() => self.statements.unnamed.statement.kind,
            named => named.map_or(Kind::Unknown, |named| named.statement.summary.kind),
        };
        let of_text = |text| lexer::kind_of_query(text_of(text), self.syntax());
        let is_new = |name| request.is_whole() && names.get(text_of(name)).is_none();
        let (reply, kind) = match (request.tag, request.head) {
            (b'P', head) if is_new(head) => (Reply::Parsed, of_text(string(head)?.1)),
            (b'P', _) => (Reply::Parsed, Kind::Unknown),
            (b'B', head) => (Reply::Bound, of_name(string(head)?.1)),
            (b'D', [b'S', name @ ..]) => (Reply::Described(true), of_name(name)),
            (b'D', [_, portal @ ..]) => (Reply::Described(false), portals.get(text_of(portal)).kind),
            (b'C', _) => (Reply::Closed, Kind::Unknown),
            (_, portal) => (Reply::Executed, portals.get(text_of(portal)).kind),
        };
        if let (b'P', [0, ..]) | (b'C', [b'S', 0]) = (request.tag, request.head) {
            self.statements.unnamed.clear();
            self.statements.unnamed.is_on_backend = false;
        }
        if !self.answer(reply, kind, out)? {
            return Ok(false);
        }
        match (request.tag, request.head) {
            (b'P', [0, definition @ ..]) => {
                self.statements.unnamed.statement = Statement::of(kind);
                self.statements.unnamed.definition.extend_from_slice(definition);
            }
            (b'P', head) => {
                let (name, definition) = string(head)?;
                let named = self.meaning(registry, name, definition, now)?;
                self.statements.names.set(name, Some(named));
            }
            (b'B', head) => {
                self.statements.portals.bind(text_of(head), Statement::of(kind));
                let text = self.statements.text(request, None).unwrap_or_default();
                let first_use = uses::uses(text, self.syntax().is_conforming != Some(false)).next();
                self.statements.expect_deallocations(first_use);
            }
            (b'C', [b'S', name @ ..]) => self.statements.names.set(text_of(name), None),
            (b'C', [_, portal @ ..]) => self.statements.portals.close(text_of(portal)),
            _ => {}
        }
        Ok(true)
    }

    /// The request at the start of `input`, if it is a read that a standby may be able to run.
    pub fn read_request(&self, input: &[u8]) -> Option<ReadRequest> {
        // The router's own commands may be in front of it.
        if self.transaction.status != IDLE
            || self.has_open_request()
            || !self.is_between_requests()
            || self.statements.unnamed.awaits_bind
            || self.outstanding.second_attempt.is_some()
        {
            return None;
        }
        let (mut length, mut parse, mut text, mut previous) = (0, None, None, 0);
        loop {
            let (tag, body) = wire::message(&input[length..], MAX_READ_REQUEST).ok()??;
            let request = Request {
                tag,
                length: body.len(),
                head: body,
                start: body,
            };
            length += HEADER + body.len();
            match (previous, tag) {
                (0, b'Q') if lexer::kind_of_query(text_of(body), self.syntax()) == Kind::Read => {
                    text = Some(text_of(body));
                    break;
                }
                (0, b'P') if self.statements.names.get(text_of(body)).is_none() => parse = Some(body),
                (0 | b'P', b'B') => text = self.statements.text(&request, parse),
                (b'P', b'D') => continue,
                (b'B', b'D') | (b'B' | b'D', b'E') => {}
                (b'E', b'S') => break,
                _ => return None,
            }
            previous = tag;
        }
        let text = text.filter(|text| {
            length.max(text.len()) <= MAX_READ_REQUEST
                && Statement::parse(text, self.syntax()).kind == Kind::Read
                && !uses::lists_statements(text)
                && !uses::may_have_uses(text)
        })?;
        let fingerprint = digest(text.iter().filter(|byte| !byte.is_ascii_digit()));
        Some(ReadRequest { length, fingerprint })
    }

    /// Takes back the Parse of a [`ReadRequest`] that has failed on a standby, so that it can be sent again.
    pub fn retract(&mut self, request: &[u8]) {
        if let [b'P', _, _, _, _, name @ ..] = request {
            self.statements.names.set(text_of(name), None);
        }
    }

    /// Answers a request that only prepares a statement which a server has accepted before. Returns its length.
    ///
    /// For when no backend is free. A program that prepares synchronously, with other connections of the same thread
    /// in open transactions, would otherwise wait for itself.
    pub fn prepare_without_backend(
        &mut self,
        registry: &Registry,
        input: &[u8],
        now: u64,
        to_client: &mut Vec<u8>,
    ) -> Result<Option<usize>, SqlError> {
        let Some(request) = Request::read(input)?.filter(|request| request.tag == b'P' && request.is_whole())
        else {
            return Ok(None);
        };
        let length = HEADER + request.length;
        let (name, definition) = string(request.head)?;
        if name.is_empty()
            || self.statements.names.get(name).is_some()
            || self.transaction.status != IDLE
            || !input[length..].starts_with(b"S\0\0\0\x04")
        {
            return Ok(None);
        }
        let named = self.meaning(registry, name, definition, now)?;
        if !named.statement.is_valid.load(Relaxed) {
            return Ok(None);
        }
        self.statements.names.set(name, Some(named));
        wire::put(to_client, b'1', &[]);
        wire::put_ready(to_client, IDLE);
        Ok(Some(length + HEADER))
    }
}
