//! Requests: the messages from a client to its backend.

use std::sync::atomic::Ordering::Acquire;

use pg_ha_router_api::backend::STATEMENT_PREFIX;
use pg_ha_router_api::directive::{Directive, TEXT_WITHIN};

use super::begin;
use super::flow::Flow;
use super::harmless::{self, Turn};
use super::link::Link;
use super::message::{LongText, Remainder, Request, string, text_of};
use super::outstanding::Phase;
use super::queue::{Reply, Sender, Undo};
use super::registry::{Registry, ServerName};
use super::state::Session;
use super::statements::Statements;
use super::type_oids::TypeUse;
use crate::lexer::{self, Kind, Statement};
use crate::memory::{self, LARGE};
use crate::wire::{self, HEADER, SqlError};

/// No further message is taken while this much waits to be sent. A short Bind can bring a long Parse with it.
const MAX_OUTPUT: usize = 256 << 10;
/// The number of replies that a backend may owe before no further message is taken. After an error it reads on without
/// answering.
const MAX_PENDING: usize = 1 << 16;

/// Sends the start of a Bind, with the statement's name on the backend. Returns the offset from which the rest is forwarded.
fn send_bind(
    statements: &mut Statements,
    link: &mut Link,
    request: &Request<'_>,
    now: u64,
    sender: &mut Sender<'_>,
) -> Result<Option<usize>, SqlError> {
    let (portal, rest) = string(request.head)?;
    let (name, parameters) = string(rest)?;
    let (copy, statement) = statements.resolve(link, name, now, sender)?;
    let target = copy.as_ref().map_or(name, |copy| &copy.0);
    statements.type_oids.note_parameters(parameters);
    statements.unnamed.awaits_bind &= !name.is_empty();
    statements.portals.bind(portal, statement);
    wire::put_header(sender.out, b'B', request.length - name.len() + target.len());
    for part in [portal, b"\0", target] {
        sender.out.extend_from_slice(part);
    }
    sender.expect_for(Reply::Bound, statement.kind);
    Ok(Some(HEADER + portal.len() + 1 + name.len()))
}

impl Session {
    /// Takes bytes from the client while it has a backend. Returns how many it has consumed.
    pub fn requests(
        &mut self,
        link: &mut Link,
        registry: &Registry,
        input: &[u8],
        now: u64,
        to_server: &mut Vec<u8>,
    ) -> Result<usize, SqlError> {
        self.statements.type_oids.enter(link.catalog)?;
        if !std::mem::replace(&mut self.outstanding.is_restored, true) {
            self.restore(input, to_server);
        }
        if self.flow == Flow::Preparing && self.pending.is_empty() && self.request.length == 0 {
            self.outstanding.forget_preparation();
        }
        let mut rest = input;
        loop {
            rest = self.pass_request(rest, to_server);
            if self.request.length == 0 && std::mem::take(&mut self.standby.owes_sync) {
                wire::put(to_server, b'S', &[]);
            }
            if self.is_congested() {
                // The server may be holding back the replies that would make room.
                wire::put(to_server, b'H', &[]);
                break;
            }
            if rest.is_empty() || self.is_terminated || to_server.len() >= MAX_OUTPUT {
                break;
            }
            let Some(request) = Request::read(rest)? else {
                break;
            };
            let turn = self.turn_of(rest);
            if turn == Turn::Undecided {
                break;
            }
            let (references, is_dependent) = match self.flow {
                Flow::Skipping => (None, false),
                _ => self.statements.dependencies(link, &request),
            };
            self.awaits_replies = is_dependent
                || (self.listening.holds_requests() && !self.flow.is_unsynced())
                || turn == Turn::AfterReplies;
            if self.is_congested() {
                continue;
            }
            self.awaits_replies = false;
            self.request = request.remainder(false);
            let waits = self.standby.position != 0 && {
                let text = self.statements.text(&request, None);
                let is_exempt = self.flow == Flow::Skipping || text.is_some_and(lexer::needs_no_snapshot);
                self.standby.must_wait(request.tag, !is_exempt)
            };
            let sender = &mut Sender::new(&mut self.pending, to_server);
            // At the start of a batch no error can make the server skip the Close of a copy that nobody can use.
            if self.flow == Flow::Synced && matches!(request.tag, b'P' | b'B' | b'D' | b'C' | b'Q') {
                sender.close_copies(link.copies.take_useless(registry.dropped.load(Acquire)));
            }
            if waits {
                sender.direct_within(&Directive::Await(self.standby.position));
            }
            let provide = |it| {
                self.statements
                    .provide(link, it, now, &mut self.outstanding, sender)
            };
            let may_fail = references.map_or(Ok(false), provide)?;
            let sent = self.send(link, registry, &request, now, to_server)?;
            if may_fail && request.tag == b'Q' {
                // After an error in what was provided, the server skips the query and waits for a Sync.
                to_server.extend_from_slice(&rest[..HEADER + request.length]);
                Sender::new(&mut self.pending, to_server).send(b'S', &[], Reply::Synced, Undo::Nothing);
            } else if let Some(sent) = sent {
                if waits && matches!(request.tag, b'Q' | b'F') {
                    self.standby.owes_sync = true;
                    Sender::new(&mut self.pending, to_server).expect(Reply::Synced, false, Undo::Nothing);
                }
                rest = &rest[sent..];
                self.request = Remainder {
                    length: HEADER + request.length - sent,
                    is_forwarded: true,
                };
            }
        }
        if to_server.len() >= LARGE {
            memory::check(0, to_server.len())?;
        }
        let used = input.len() - rest.len();
        self.outstanding.keep(&input[..used]);
        Ok(used)
    }

    #[inline]
    fn turn_of(&self, input: &[u8]) -> Turn {
        if self.outstanding.phase == Phase::Sent && self.flow == Flow::Synced {
            harmless::turn_behind(&self.outstanding.latest, input, self.syntax())
        } else {
            Turn::Now
        }
    }

    /// Gives a new backend the block that it has not begun, and announces a second attempt.
    fn restore(&mut self, input: &[u8], to_server: &mut Vec<u8>) {
        if let Some(text) = &self.outstanding.unsent_begin {
            begin::put_marked(text, input, to_server);
            Sender::new(&mut self.pending, to_server).expect(Reply::Begin, false, Undo::Nothing);
        }
        if self
            .outstanding
            .second_attempt
            .is_some_and(|it| it.needs_same_data)
        {
            Directive::Repeat.put(TEXT_WITHIN, to_server);
            Sender::new(&mut self.pending, to_server).send(b'S', &[], Reply::Command, Undo::Nothing);
        }
    }

    /// Forwards or drops as much of the client's present message as `input` has, and gives the rest of `input`.
    #[inline]
    pub(super) fn pass_request<'a>(&mut self, input: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
        let rest = self.request.pass(input, out);
        if let Some(text) = self.long_text.take() {
            self.scan_long_text(text, &input[..input.len() - rest.len()]);
        }
        rest
    }

    #[cold]
    fn scan_long_text(&mut self, mut text: Box<LongText>, bytes: &[u8]) {
        let (header, bytes) = bytes.split_at(text.header.min(bytes.len()));
        text.header -= header.len();
        let is_last = self.request.length == 0;
        let mut each = |statement| {
            if text.is_query {
                self.note_statement(statement);
            } else if !std::mem::replace(&mut text.has_statement, true) {
                self.statements.unnamed.statement = statement;
            }
        };
        text.scanner.feed(bytes, &mut each);
        if is_last {
            return text.scanner.finish(&mut each);
        }
        self.long_text = Some(text);
    }

    /// Whether the backend must answer before [`Session::requests`] is called again.
    pub fn is_congested(&self) -> bool {
        (self.pending.len() >= MAX_PENDING && self.request.length == 0)
            || (self.awaits_replies && !self.flow.is_copying() && self.has_open_request())
    }

    /// Handles one message. Returns the offset from which it is forwarded, or None if it is dropped or replaced.
    fn send(
        &mut self,
        link: &mut Link,
        registry: &Registry,
        request: &Request<'_>,
        now: u64,
        out: &mut Vec<u8>,
    ) -> Result<Option<usize>, SqlError> {
        const UNCHANGED: Option<usize> = Some(0);
        let statements = &mut self.statements;
        let sender = &mut Sender::new(&mut self.pending, out);
        match request.tag {
            b'X' => {
                self.is_terminated = true;
                return Ok(None);
            }
            b'S' if self.flow.is_copying() => return Ok(None),
            b'S' => {
                if std::mem::take(&mut statements.unnamed.is_unused) && self.flow != Flow::Skipping {
                    sender.describe(b"", Undo::UnnamedShape(statements.unnamed.serial));
                }
                self.outstanding.note_message(b'S', self.transaction.status);
                link.batch += 1;
                self.flow = Flow::Synced;
                sender.expect(Reply::Synced, true, Undo::Nothing);
                return Ok(UNCHANGED);
            }
            _ if self.flow == Flow::Skipping => return Ok(None),
            b'H' => {
                self.outstanding.facts.has_flush |= self.flow.is_unsynced();
                return Ok(UNCHANGED);
            }
            b'd' => return Ok(UNCHANGED),
            b'c' | b'f' => {
                if !self.flow.is_copying() && !sender.pending.is_empty() {
                    sender.expect(Reply::CopyEnd, false, Undo::Nothing);
                }
                self.flow.end_copy();
                return Ok(UNCHANGED);
            }
            tag => {
                self.outstanding.note_message(tag, self.transaction.status);
                self.flow.note_message(tag);
            }
        }
        Ok(match (request.tag, request.head) {
            (b'Q' | b'F', _) => self.send_query(request, out)?,
            (b'P', _) => self.send_parse(link, registry, request, now, out)?,
            (b'B', _) => send_bind(statements, link, request, now, sender)?,
            (b'D', [b'S', name @ ..]) => {
                let name = string(name)?.0;
                let (copy, statement) = statements.resolve(link, name, now, sender)?;
                self.outstanding.facts.describes = true;
                let undo = match name {
                    b"" => Undo::UnnamedShape(statements.unnamed.serial),
                    _ => Undo::Nothing,
                };
                let describe = sender.describe(copy.as_ref().map_or(name, |copy| &copy.0), undo);
                describe.is_for_client = true;
                describe.kinds.push(statement.kind);
                None
            }
            (b'D', target) => {
                let statement = statements
                    .portals
                    .get(text_of(target.get(1..).unwrap_or_default()));
                sender.expect_for(Reply::Described(false), statement.kind);
                UNCHANGED
            }
            (b'C', [b'S', 0, ..]) => {
                statements.unnamed.clear();
                sender.expect(Reply::Closed, true, Undo::Unnamed);
                UNCHANGED
            }
            // The backend keeps its copy for other clients.
            (b'C', [b'S', name @ ..]) => {
                let name = string(name)?.0;
                let undo = Undo::Name(statements.names.begin(name, None, link.batch));
                link.aliases.remove(name);
                let other = ServerName::in_place_of(name);
                let target = other.as_ref().map_or(name, |other| &other.0);
                sender.close(target, undo).is_for_client = true;
                None
            }
            (b'C', target) => {
                statements
                    .portals
                    .close(text_of(target.get(1..).unwrap_or_default()));
                sender.expect(Reply::Closed, true, Undo::Nothing);
                UNCHANGED
            }
            (_, portal) => {
                let statement = statements.portals.get(text_of(portal));
                self.outstanding.latest.add(statement);
                sender.expect_for(Reply::Executed, statement.kind);
                UNCHANGED
            }
        })
    }

    /// Adds a statement to the text that is being sent.
    pub(super) fn note_statement(&mut self, statement: Statement) {
        self.outstanding.latest.add(statement);
        if let Some(latest) = self.pending.iter_mut().rfind(|pending| pending.is_for_client) {
            latest.kinds.push(statement.kind);
        }
    }

    fn send_query(&mut self, request: &Request<'_>, out: &mut Vec<u8>) -> Result<Option<usize>, SqlError> {
        self.statements
            .type_oids
            .note_statement(TypeUse::of(request.head))?;
        let mut syntax = self.syntax();
        if self.has_open_request() {
            syntax.is_conforming = None;
        }
        Sender::new(&mut self.pending, out).expect(Reply::Ready, true, Undo::Unnamed);
        if request.tag == b'F' {
            self.note_statement(Statement::of(Kind::Other));
            return Ok(Some(0));
        }
        self.statements.unnamed.clear();
        if request.is_whole() {
            lexer::scan(text_of(request.head), syntax, |statement| {
                self.note_statement(statement)
            });
        } else {
            self.long_text = Some(LongText::new(true, syntax));
        }
        Ok(Some(0))
    }

    fn send_parse(
        &mut self,
        link: &mut Link,
        registry: &Registry,
        request: &Request<'_>,
        now: u64,
        out: &mut Vec<u8>,
    ) -> Result<Option<usize>, SqlError> {
        let (name, definition) = string(request.head)?;
        if self.statements.names.get(name).is_some() && !name.starts_with(STATEMENT_PREFIX.as_bytes()) {
            // The server refuses the second statement of this name, after any error in its text.
            link.aliases.insert(name.into());
            let mut sender = Sender::new(&mut self.pending, out);
            sender.prepare_empty(name);
            sender.expect_for(Reply::Parsed, Kind::Unknown);
            return Ok(Some(0));
        }
        if !name.is_empty() {
            let named = self.meaning(registry, name, definition, now)?;
            self.statements
                .type_oids
                .note_statement(named.statement.type_use)?;
            let undo = Undo::Name(self.statements.names.begin(name, Some(named.clone()), link.batch));
            let sender = &mut Sender::new(&mut self.pending, out);
            sender.close_copies(link.copies.add(&named, now, link.batch));
            sender.prepare_first(&ServerName::of(&named.statement.id).0, &named, undo);
            return Ok(None);
        }
        let syntax = self.syntax();
        let unnamed = &mut self.statements.unnamed;
        unnamed.clear();
        unnamed.type_use = TypeUse::of(definition);
        self.statements.type_oids.note_statement(unnamed.type_use)?;
        (unnamed.awaits_bind, unnamed.is_unused) = (!request.is_whole(), true);
        if request.is_whole() {
            unnamed.statement = Statement::parse(text_of(definition), syntax);
        } else {
            self.long_text = Some(LongText::new(false, syntax));
        }
        unnamed.definition.extend_from_slice(definition);
        let mut sender = Sender::new(&mut self.pending, out);
        let parse = sender.expect(Reply::Parsed, true, Undo::UnnamedParse(unnamed.serial));
        parse.kinds.push(unnamed.statement.kind);
        Ok(Some(0))
    }
}
