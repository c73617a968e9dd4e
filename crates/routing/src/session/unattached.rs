//! The requests of a client that has no backend: what the router answers itself, and what kind of backend the rest needs.

use std::sync::atomic::Ordering::Relaxed;

use pg_ha_router_api::directive::digest;

use super::begin::{self, Form};
use super::requests::{Request, string};
use super::statements::text_of;
use super::{FAILED, IDLE, IN_BLOCK, Registry, Reply, Session, lost_transaction};
use crate::lexer::{self, Kind, Statement, uses};
use crate::wire::{self, HEADER, SqlError};

/// A longer request is not tried on a standby, because it must be kept for a second attempt.
const MAX_READ_REQUEST: usize = 64 << 10;

/// What a client without a backend needs next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// More input.
    Input,
    /// A backend, for the first message that was not consumed.
    Backend,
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
            let Some(request) = Request::read(rest)?.filter(|_| !self.is_terminated) else {
                break Need::Input;
            };
            match request.tag {
                b'X' => self.is_terminated = true,
                b'S' => {
                    self.is_skipping = false;
                    if std::mem::take(&mut self.is_implicit_transaction_lost) {
                        lost_transaction().put(to_client);
                    }
                    wire::put_ready(to_client, self.status);
                }
                b'H' | b'd' | b'c' | b'f' => {}
                _ if self.is_skipping => {}
                _ if std::mem::take(&mut self.is_implicit_transaction_lost) => {
                    self.fail(request.tag, &lost_transaction(), false, to_client);
                }
                _ if self.refusal.is_some() && !self.may_have_lost_lock => {
                    self.answer_refused(&request, to_client)?
                }
                _ if !self.is_block_lost => break Need::Backend,
                _ => {
                    if self.answer_in_lost_block(registry, &request, now, to_client)? == Need::Backend {
                        break Need::Backend;
                    }
                }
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
            && self.refusal.is_none()
            && self.outstanding.second_attempt.is_none();
        if !may_defer {
            return false;
        }
        let Some(form) = Form::read(input) else {
            return false;
        };
        let Some((text, tag)) = form
            .text()
            .and_then(|text| Some((text, begin::completion(text)?)))
        else {
            return false;
        };
        if self.listens() {
            return false;
        }
        self.status = IN_BLOCK;
        self.answer_control(&form, Kind::Begin, tag, to_client);
        self.outstanding.begin.clear();
        wire::put(&mut self.outstanding.begin, b'Q', &[text, b"\0"]);
        self.outstanding.unsent_begin = Some(text.into());
        true
    }

    /// Whether all of `input` is a `ROLLBACK` of a block that no backend has begun.
    pub fn rolls_back_unsent_begin(&self, input: &[u8]) -> bool {
        self.has_unsent_begin()
            && self.is_between_requests()
            && Form::read(input)
                .and_then(|form| form.text())
                .is_some_and(begin::is_rollback)
    }

    /// Answers such a `ROLLBACK`, and returns whether it has. It must neither wait for a backend nor fail, since no driver
    /// sends a second one.
    pub fn drop_unsent_begin(&mut self, input: &[u8], to_client: &mut Vec<u8>) -> bool {
        let form = self.rolls_back_unsent_begin(input).then(|| Form::read(input));
        let Some(form) = form.flatten() else {
            return false;
        };
        self.outstanding.end(IDLE);
        self.end_block();
        self.answer_control(&form, Kind::Rollback, b"ROLLBACK\0", to_client);
        self.progress.transactions += 1;
        true
    }

    fn answer_control(&mut self, form: &Form<'_>, kind: Kind, tag: &[u8], to_client: &mut Vec<u8>) {
        self.unnamed.clear();
        if let Form::Extended { definition, .. } = form {
            self.unnamed.statement = Statement::of(kind);
            self.unnamed.definition.extend_from_slice(definition);
        }
        form.put_answer(tag, self.status, to_client);
        self.progress.queries += 1;
    }

    /// Whether its next backend would get a `BEGIN`, even without a request.
    pub fn has_unsent_begin(&self) -> bool {
        self.outstanding.unsent_begin.is_some() && self.refusal.is_none()
    }

    /// Whether the backend owes only the answer to that `BEGIN`, so that the client has nothing to cancel.
    pub fn only_begins(&self) -> bool {
        self.pending.back().is_some_and(|last| last.reply == Reply::Begin) && self.is_between_requests()
    }

    /// Answers a message with the error of [`Session::refuse`]. That aborts a block which no backend has begun yet.
    fn answer_refused(&mut self, request: &Request<'_>, to_client: &mut Vec<u8>) -> Result<(), SqlError> {
        let has_unsent_begin = self.outstanding.unsent_begin.is_some();
        self.outstanding.end(FAILED);
        let kind = match request.tag {
            b'Q' => lexer::kind_of_query(text_of(request.head), self.syntax()),
            _ => self.statement_in(request)?.kind,
        };
        if let Some(error) = self.refusal.take() {
            if has_unsent_begin && !self.is_block_lost {
                self.abort_block(&error);
            }
            let ends_block = kind.commits_block() || has_unsent_begin && kind.rolls_block_back();
            self.fail(request.tag, &error, ends_block, to_client);
        }
        Ok(())
    }

    /// The SQL text that a message holds or names. `parse` is the Parse message before it.
    pub(super) fn text<'a>(&'a self, request: &Request<'a>, parse: Option<&'a [u8]>) -> Option<&'a [u8]> {
        let second = || wire::string(request.head).map(|(_, rest)| text_of(rest));
        let name = match request.tag {
            b'Q' => return Some(text_of(request.head)),
            b'P' => return second(),
            b'B' => second()?,
            _ => return None,
        };
        Some(match parse.and_then(wire::string) {
            Some((parsed, definition)) if parsed == name => text_of(definition),
            Some(_) => return None,
            None if name.is_empty() => text_of(&self.unnamed.definition),
            None => self.names.get(name)?.statement.text(),
        })
    }

    /// The request at the start of `input`, if it is a read that a standby may be able to run.
    pub fn read_request(&self, input: &[u8]) -> Option<ReadRequest> {
        // The router's own commands may be in front of it.
        if self.status != IDLE
            || self.has_open_request()
            || !self.is_between_requests()
            || self.unnamed.awaits_bind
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
                (0, b'P') if self.names.get(text_of(body)).is_none() => parse = Some(body),
                (0 | b'P', b'B') => text = self.text(&request, parse),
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
            self.names.set(text_of(name), None);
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
            || self.names.get(name).is_some()
            || self.status != IDLE
            || !input[length..].starts_with(b"S\0\0\0\x04")
        {
            return Ok(None);
        }
        let statement = self.statement(registry, definition);
        if !statement.is_valid.load(Relaxed) {
            return Ok(None);
        }
        let named = self.new_meaning(statement, now);
        self.names.check_room(name, &named)?;
        self.names.set(name, Some(named));
        wire::put(to_client, b'1', &[]);
        wire::put_ready(to_client, IDLE);
        Ok(Some(length + HEADER))
    }
}
