//! Recovery from the loss of a backend: which request has an outcome that the next primary can tell, and what its client
//! gets then.

use pg_ha_model::sql::lexer::{split_word, tokens};
use pg_ha_router_api::directive::Directive;
use pg_ha_router_api::outcome::{ANSWER, Answer, Question, Tag};

use super::flight::{Phase, Purpose};
use super::statements::text_of;
use super::{IDLE, Link, Loss, Reply, Session, put_between};
use crate::wire::{self, HEADER, SqlError};

/// The longest message that a backend sends with an [`Answer`].
const MAX_MESSAGE: usize = 256 << 10;

/// What the caller must do after the loss of a backend.
#[derive(Debug, PartialEq, Eq)]
pub enum Recovery {
    /// Nothing: the client has its answer, or was owed none.
    Done,
    /// Hold the client, ask the next primary, and pass its answer and the lost link to [`Session::conclude`].
    Ask(Question),
    /// Pass these bytes to the session again, before the client's later ones.
    Resend(Vec<u8>),
}

/// The error for a commit whose outcome nobody can tell. `reason` is a sentence, or empty.
pub fn in_doubt(reason: &str) -> SqlError {
    let detail =
        format!("The transaction may or may not have been committed. It was not sent again. {reason}");
    lost_in_commit(detail.trim_end())
}

fn lost_in_commit(detail: &str) -> SqlError {
    let message = "connection to the server was lost while a commit may have been in progress";
    SqlError::new("08007", message).detail(detail)
}

/// The tag and body of each message. The last may be cut short.
fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (tag, length) = wire::header(bytes).ok()??;
        let body;
        (body, bytes) = bytes[HEADER..].split_at(length.min(bytes.len() - HEADER));
        Some((tag, body))
    })
}

/// The second string of a Parse or Bind: its text, or its statement's name.
fn second(body: &[u8]) -> &[u8] {
    wire::string(body).map_or(&[], |(_, rest)| text_of(rest))
}

/// Whether a statement may have an effect that no rollback takes back: `COPY`, or a call of a function in schema `ha`.
fn has_lasting_effect(text: &[u8]) -> bool {
    let calls_own = |is_conforming| {
        let mut matched = 0;
        tokens(text, is_conforming).any(|token| {
            matched = match matched {
                1 if token.is(".") => 2,
                2 => 3,
                3 if token.is("(") => 4,
                _ => u8::from(token.name().is_some_and(|name| name == b"ha")),
            };
            matched == 4
        })
    };
    split_word(text).0.eq_ignore_ascii_case(b"copy") || calls_own(true) || calls_own(false)
}

/// Whether the messages mean the same when they are sent again: none replaces or closes a statement that an earlier one
/// has taken from before the request.
fn is_repeatable(request: &[u8]) -> bool {
    let (mut has_parsed, mut uses_unnamed, mut has_used) = (false, false, false);
    messages(request).all(|(tag, body)| match (tag, body) {
        (b'P', [0, ..]) => {
            has_parsed = true;
            !uses_unnamed
        }
        (b'C', [b'S', ..]) => !has_used,
        (b'B', _) | (b'D', [b'S', ..]) => {
            let name = if tag == b'B' {
                second(body)
            } else {
                text_of(&body[1..])
            };
            uses_unnamed |= name.is_empty() && !has_parsed;
            has_used = true;
            true
        }
        _ => true,
    })
}

impl Session {
    /// Handles the loss of the backend. An error ends the client's connection.
    pub fn recover(
        &mut self,
        link: &mut Link,
        loss: Loss,
        to_client: &mut Vec<u8>,
    ) -> Result<Recovery, SqlError> {
        // A backend's own error, or its termination on a server that stays, is the client's to hear.
        let is_servers_loss = link.fatal.as_ref().is_none_or(|fatal| {
            matches!(&*fatal.code, "57P01" | "57P02") && (loss.is_server_leaving || !link.is_terminated)
        });
        if !is_servers_loss {
            return self.give_up(link, loss, to_client);
        }
        if self.flight.phase == Phase::Nothing
            && !self.is_mid_reply()
            && self.may_retry(link)
            && self.keep_block()
        {
            self.abandon(link);
            return Ok(Recovery::Done);
        }
        if self.flight.phase != Phase::Sent || self.request.length > 0 {
            return self.give_up(link, loss, to_client);
        }
        match (self.flight.purpose, link.question()) {
            (Purpose::Rollback, _)
                if !(link.pins.any()
                    || self.may_have_unreported_pins(link)
                    || self.reply.length > 0
                    || self.flight.has_failed) =>
            {
                self.acknowledge(link, "ROLLBACK", to_client);
                Ok(Recovery::Done)
            }
            (Purpose::Rollback, _) => self.give_up(link, loss, to_client),
            _ if self.texts(&self.flight.request).any(has_lasting_effect) => {
                self.give_up(link, loss, to_client)
            }
            (Purpose::Single | Purpose::Commit, Some(question)) => Ok(Recovery::Ask(question)),
            (Purpose::Single | Purpose::Commit, None) if !loss.was_standby => {
                self.give_up(link, loss, to_client)
            }
            _ => self.start_over(link, to_client),
        }
    }

    /// Takes the next primary's answer to [`Recovery::Ask`]. An error ends the client's connection, after what it was sent.
    pub fn conclude(
        &mut self,
        link: &mut Link,
        answer: &Answer,
        to_client: &mut Vec<u8>,
    ) -> Result<Recovery, SqlError> {
        match answer {
            Answer::Committed(tag, _) => self.confirm(link, tag, to_client).map(|()| Recovery::Done),
            Answer::NotCommitted => self.start_over(link, to_client),
            Answer::Later => Err(in_doubt("")),
            Answer::Unknown(reason) => Err(in_doubt(reason)),
        }
    }

    /// Its request must not be sent again, because the client has tried to cancel it.
    pub fn note_cancel(&mut self) {
        self.flight.is_cancelled = self.flight.phase != Phase::Nothing;
    }

    /// Whether the client has a part of a message, and nothing else can be sent to it.
    pub fn has_sent_part(&self) -> bool {
        self.is_mid_reply() && self.flight.held.is_empty()
    }

    /// The texts of the statements that these messages prepare or run.
    fn texts<'a>(&'a self, request: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        messages(request).filter_map(|(tag, body)| match tag {
            b'Q' => Some(text_of(body)),
            b'P' => Some(second(body)),
            b'B' if second(body).is_empty() => Some(text_of(&self.unnamed.definition)),
            b'B' => Some(self.names.get(second(body))?.statement.text()),
            _ => None,
        })
    }

    fn may_retry(&self, link: &Link) -> bool {
        self.preferences.retry && !(link.pins.any() || link.is_terminated || self.listens())
    }

    /// Lets the next backend begin a block in which no statement has run. False if it is not such a block.
    fn keep_block(&mut self) -> bool {
        if self.flight.lost_begin.is_none() {
            // Only its own Parse tells what the unnamed statement was then.
            let mut messages = messages(&self.flight.begin);
            let text = messages.find_map(|(tag, body)| match tag {
                b'Q' => Some(text_of(body)),
                b'P' => Some(second(body)),
                b'B' => Some(
                    self.names
                        .get(second(body))
                        .map_or(&[][..], |named| named.statement.text()),
                ),
                _ => None,
            });
            let is_begin =
                |text: &&[u8]| crate::lexer::kind_of_query(text, self.syntax()) == crate::lexer::Kind::Begin;
            self.flight.lost_begin = text.filter(is_begin).map(Box::from);
        }
        self.flight.lost_begin.is_some()
    }

    /// Begins that block, unless the backend has it.
    pub(super) fn begin_again(&mut self, to_server: &mut Vec<u8>) {
        if let Some(text) = &self.flight.lost_begin
            && !std::mem::replace(&mut self.flight.has_begun_again, true)
        {
            wire::put(to_server, b'Q', &[text, b"\0"]);
            self.expect(Reply::Command, false, super::Undo::Nothing);
        }
    }

    /// Sends what was held back, without a last message that is incomplete.
    fn release_answer(&mut self, to_client: &mut Vec<u8>) {
        let held = std::mem::take(&mut self.flight.held);
        let mut length = 0;
        while let Ok(Some((_, body))) = wire::message(&held[length..], usize::MAX) {
            length += HEADER + body.len();
        }
        to_client.extend_from_slice(&held[..length]);
        if length < held.len() {
            self.reply = Default::default();
        }
    }

    fn give_up(
        &mut self,
        link: &mut Link,
        loss: Loss,
        to_client: &mut Vec<u8>,
    ) -> Result<Recovery, SqlError> {
        self.release_answer(to_client);
        let result = self.lose(link, loss, to_client);
        self.flight.end(IDLE);
        result.map(|()| Recovery::Done)
    }

    /// The request has not committed, and never will.
    fn start_over(&mut self, link: &mut Link, to_client: &mut Vec<u8>) -> Result<Recovery, SqlError> {
        let flight = &self.flight;
        let may_repeat = flight.purpose != Purpose::Commit
            && flight.is_whole
            && flight.is_unanswered
            && !(flight.is_repeated || flight.is_cancelled)
            && is_repeatable(&flight.request);
        if may_repeat && self.may_retry(link) && (self.status == IDLE || self.keep_block()) {
            let request = std::mem::take(&mut self.flight.request);
            let prepared = std::mem::take(&mut self.flight.prepared);
            self.abandon(link);
            prepared.iter().for_each(|name| self.names.set(name, None));
            self.flight.is_repeated = true;
            return Ok(Recovery::Resend(request));
        }
        // A COMMIT that fails ends its block.
        if self.flight.purpose == Purpose::Commit && link.reports_pins_at_once {
            self.status = IDLE;
        }
        (link.fatal, self.may_commit) = (None, false);
        self.give_up(link, Loss::default(), to_client)
    }

    /// The request has committed with this tag.
    fn confirm(&mut self, link: &mut Link, tag: &Tag, to_client: &mut Vec<u8>) -> Result<(), SqlError> {
        const UNDERSTOOD: u8 = Tag::CHANGED_SESSION | Tag::DREW_VALUES;
        let completion = match self.flight.purpose {
            Purpose::Commit => Some("COMMIT".to_owned()),
            _ if self.flight.has_completion => Some(String::new()),
            _ => tag.completion.text(),
        };
        // The results of a COMMIT are descriptions, as a rule only those that the router has asked for.
        let needs_results = self.flight.purpose != Purpose::Commit || self.flight.describes;
        let is_whole = (tag.results == link.tags.results || !needs_results)
            && self.reply.length == 0
            && !self.flight.has_failed;
        let Some(completion) = completion.filter(|_| is_whole && tag.flags & !UNDERSTOOD == 0) else {
            return Err(lost_in_commit(if tag.flags & Tag::UNLOGGED != 0 {
                "The transaction was committed, but its changes of unlogged tables may be lost."
            } else if tag.flags & Tag::AWAITS_GROUPS != 0 {
                "The transaction was committed in this group, but other groups may not have confirmed it."
            } else {
                "The transaction was committed, but its result was lost."
            }));
        };
        self.acknowledge(link, &completion, to_client);
        if tag.flags & Tag::DREW_VALUES != 0 {
            self.sequences.replace("");
            self.sequences_version += 1;
        }
        let changed =
            || (tag.flags & Tag::CHANGED_SESSION != 0).then(|| "changes of its last transaction".to_owned());
        link.pins
            .describe()
            .or_else(changed)
            .map_or(Ok(()), |state| Err(super::unmovable(&state)))
    }

    /// Writes the rest of the answer to a request that has ended its transaction.
    fn acknowledge(&mut self, link: &mut Link, completion: &str, to_client: &mut Vec<u8>) {
        self.release_answer(to_client);
        while let Some(reply) = self.next_reply() {
            if !self.complete() {
                continue;
            }
            match reply {
                Reply::Parsed => wire::put(to_client, b'1', &[]),
                Reply::Bound => wire::put(to_client, b'2', &[]),
                Reply::Closed => wire::put(to_client, b'3', &[]),
                // A description of rows would have arrived with the other results.
                Reply::Described => wire::put(to_client, b'n', &[]),
                Reply::Executed | Reply::Ready if !self.flight.has_completion => {
                    wire::put(to_client, b'C', &[completion.as_bytes(), b"\0"])
                }
                _ => {}
            }
        }
        self.status = IDLE;
        wire::put_ready(to_client, IDLE);
        self.flight.end(IDLE);
        self.abandon(link);
    }
}

/// A question to a backend that has no client's session.
#[derive(Default)]
pub struct Inquiry {
    answer: Option<Answer>,
}

impl Inquiry {
    /// Writes the question. The backend must [answer questions](Link::answers_questions).
    pub fn begin(link: &mut Link, question: Question, to_server: &mut Vec<u8>) -> Inquiry {
        // Its last client does not hear what it reports meanwhile.
        link.last_client = 0;
        put_between(&Directive::Outcome(question), to_server);
        Inquiry::default()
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
