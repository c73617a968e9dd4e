//! Requests: the messages from a client to its backend.

use pg_ha_router_api::backend::STATEMENT_PREFIX;

use super::aliases::{Mentions, References};
use super::long_text::{LongText, Purpose};
use super::statements::{PLACEHOLDER, text_of};
use super::type_oids::TypeUse;
use super::{Flow, Link, Registry, Remainder, Reply, Session, Undo};
use crate::lexer::{self, Kind, Statement};
use crate::wire::{self, HEADER, SqlError};

/// The names in a message must lie within this many bytes.
pub(super) const MAX_NAMES: usize = 4096;
/// A longer simple query is only [scanned](super::long_text) as it passes.
const MAX_QUERY: usize = 32 << 10;
/// A longer unnamed statement passes without being kept.
const MAX_UNNAMED: usize = 1 << 20;
/// A longer named statement is refused.
const MAX_NAMED: usize = 16 << 20;
/// No further message is taken while this much waits to be sent. A short Bind can bring a long Parse with it.
const MAX_OUTPUT: usize = 256 << 10;
/// The number of replies that a backend may owe before no further message is taken. After an error it reads on without
/// answering.
const MAX_PENDING: usize = 1 << 16;

/// As much of a client's message as the router must read.
pub(super) struct Request<'a> {
    pub(super) tag: u8,
    /// The length of the whole body.
    pub(super) length: usize,
    /// The start of the body.
    pub(super) head: &'a [u8],
    /// The same, but of a long query more than nothing.
    pub(super) start: &'a [u8],
}

impl<'a> Request<'a> {
    /// The first message, once enough of it is there.
    pub(super) fn read(input: &'a [u8]) -> Result<Option<Request<'a>>, SqlError> {
        let Some((tag, length)) = wire::header(input)? else {
            return Ok(None);
        };
        let body = &input[HEADER..];
        let needed = match tag {
            b'P' if length > MAX_UNNAMED && body.first().is_none_or(|byte| *byte == 0) => 1,
            b'P' if length > MAX_NAMED => {
                return Err(SqlError::new("54000", "prepared statement is too long")
                    .detail("The router takes named statements of at most 16 MB."));
            }
            b'P' => length,
            b'Q' if length <= MAX_QUERY => length,
            b'B' => length.min(MAX_NAMES),
            b'C' | b'D' | b'E' if length <= MAX_NAMES => length,
            b'S' | b'H' | b'X' | b'c' if length == 0 => 0,
            b'Q' | b'F' | b'd' | b'f' => 0,
            b'C' | b'D' | b'E' | b'S' | b'H' | b'X' | b'c' => {
                return Err(SqlError::protocol("invalid message length"));
            }
            _ => return Err(SqlError::protocol(format!("invalid frontend message type {tag}"))),
        };
        let wanted = if tag == b'Q' && needed < length {
            MAX_NAMES
        } else {
            needed
        };
        Ok(body.get(..wanted).map(|start| Request {
            tag,
            length,
            head: &start[..needed],
            start,
        }))
    }

    pub(super) fn is_whole(&self) -> bool {
        self.head.len() == self.length
    }

    /// The whole message, as it has yet to pass.
    pub(super) fn remainder(&self, is_forwarded: bool) -> Remainder {
        Remainder {
            length: HEADER + self.length,
            is_forwarded,
        }
    }
}

pub(super) fn string(input: &[u8]) -> Result<(&[u8], &[u8]), SqlError> {
    wire::string(input).ok_or_else(|| SqlError::protocol("invalid string in message"))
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
        self.type_oids.enter(link.catalog)?;
        self.restore(input, to_server);
        if self.flow == Flow::Preparing && self.pending.is_empty() && self.request.length == 0 {
            self.outstanding.forget_preparation();
        }
        let mut rest = input;
        loop {
            rest = self.pass_request(rest, to_server);
            self.put_owed_sync(to_server);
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
            let (references, is_dependent) = self.dependencies(link, &request);
            self.awaits_replies =
                is_dependent || (self.listening.holds_requests() && !self.flow.is_unsynced());
            if self.is_congested() {
                continue;
            }
            self.awaits_replies = false;
            self.request = request.remainder(false);
            if matches!(request.tag, b'P' | b'B' | b'D' | b'C' | b'Q') {
                self.close_useless_copies(link, registry, to_server);
            }
            let waits = self.wait_before(&request, to_server);
            let may_fail =
                references.is_some_and(|references| self.provide(link, references, now, to_server));
            let sent = self.send(link, registry, &request, now, to_server)?;
            if may_fail && request.tag == b'Q' {
                // After an error in what was provided, the server skips the query and waits for a Sync.
                to_server.extend_from_slice(&rest[..HEADER + request.length]);
                wire::put(to_server, b'S', &[]);
                self.expect(Reply::Synced, false, Undo::Nothing);
            } else if let Some(sent) = sent {
                if waits && matches!(request.tag, b'Q' | b'F') {
                    self.sync_after_request();
                }
                rest = &rest[sent..];
                self.request = Remainder {
                    length: HEADER + request.length - sent,
                    is_forwarded: true,
                };
            }
        }
        let used = input.len() - rest.len();
        self.outstanding.keep(&input[..used]);
        Ok(used)
    }

    /// Whether the backend must answer before [`Session::requests`] is called again.
    pub fn is_congested(&self) -> bool {
        (self.pending.len() >= MAX_PENDING && self.request.length == 0)
            || (self.awaits_replies && !self.flow.is_copying() && self.has_open_request())
    }

    /// What a message needs on the backend, and whether its handling depends on the outcome of earlier messages.
    fn dependencies(&self, link: &Link, request: &Request<'_>) -> (Option<References>, bool) {
        let second = || wire::string(request.head).map_or(&[][..], |(_, rest)| rest);
        let name = match (request.tag, request.head) {
            _ if self.flow == Flow::Skipping || self.names.is_empty() => return (None, false),
            (b'Q', text) => {
                let references = self.query_references(link, text_of(text));
                let has_references = references.is_some();
                return (references, has_references);
            }
            (b'P', head) => text_of(head),
            (b'B', _) => text_of(second()),
            (b'D' | b'C', [b'S', name @ ..]) => text_of(name),
            _ => return (None, false),
        };
        let named = (!name.is_empty()).then(|| self.names.get(name)).flatten();
        let references = |mentions: &Mentions| self.statement_references(link, mentions, request.tag == b'B');
        let references = match (request.tag, named) {
            (b'P', _) => references(&Mentions::of(text_of(second()))),
            (b'B' | b'D', Some(named)) => references(&named.statement.mentions),
            (b'B' | b'D', None) if name.is_empty() => references(self.unnamed.mentions()),
            _ => None,
        };
        let is_deallocating = named.is_some() && !self.deallocating.is_empty();
        let is_dependent = match request.tag {
            _ if references.is_some() => true,
            _ if name.is_empty() => false,
            b'C' => is_deallocating,
            _ if self.names.is_unsettled(name, link.batch) => true,
            b'P' => named.is_some() || self.names.is_crowded(request.length),
            _ => is_deallocating || named.is_some_and(|named| Session::is_unsettled(link, named)),
        };
        (references, is_dependent)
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
        match request.tag {
            b'X' => {
                self.is_terminated = true;
                return Ok(None);
            }
            b'S' if self.flow.is_copying() => return Ok(None),
            b'S' => {
                if std::mem::take(&mut self.unnamed.is_unused) && self.flow != Flow::Skipping {
                    self.describe_hidden(b"", Undo::UnnamedShape(self.unnamed.serial), out);
                }
                self.outstanding.note_message(b'S', self.transaction.status);
                link.batch += 1;
                self.flow = Flow::Synced;
                self.expect(Reply::Synced, true, Undo::Nothing);
                return Ok(UNCHANGED);
            }
            _ if self.flow == Flow::Skipping => return Ok(None),
            b'H' => {
                self.outstanding.facts.has_flush |= self.flow.is_unsynced();
                return Ok(UNCHANGED);
            }
            b'd' => return Ok(UNCHANGED),
            b'c' | b'f' => {
                if !self.flow.is_copying() && !self.pending.is_empty() {
                    self.expect(Reply::CopyEnd, false, Undo::Nothing);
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
            (b'Q' | b'F', _) => self.send_query(request)?,
            (b'P', _) => self.send_parse(link, registry, request, now, out)?,
            (b'B', head) => {
                let (portal, rest) = string(head)?;
                let (name, parameters) = string(rest)?;
                let (target, statement) = self.resolve(link, name, now, out)?;
                self.type_oids.note_parameters(parameters);
                self.unnamed.awaits_bind &= !name.is_empty();
                self.portals.bind(portal, statement);
                wire::put_header(out, b'B', request.length - name.len() + target.name().len());
                for part in [portal, b"\0", target.name()] {
                    out.extend_from_slice(part);
                }
                self.expect_for(Reply::Bound, statement.kind, Undo::Nothing);
                Some(HEADER + portal.len() + 1 + name.len())
            }
            (b'D', [b'S', name @ ..]) => {
                let (target, statement) = self.resolve(link, string(name)?.0, now, out)?;
                wire::put(out, b'D', &[b"S", target.name(), b"\0"]);
                self.outstanding.facts.describes = true;
                let undo = match target.name() {
                    b"" => Undo::UnnamedShape(self.unnamed.serial),
                    _ => Undo::Nothing,
                };
                self.expect_for(Reply::Described { is_statement: true }, statement.kind, undo);
                None
            }
            (b'D', target) => {
                let statement = self.portals.get(text_of(target.get(1..).unwrap_or_default()));
                self.expect_for(
                    Reply::Described { is_statement: false },
                    statement.kind,
                    Undo::Nothing,
                );
                UNCHANGED
            }
            (b'C', [b'S', name @ ..]) => self.send_close(link, string(name)?.0, out),
            (b'C', target) => {
                self.portals.close(text_of(target.get(1..).unwrap_or_default()));
                self.expect(Reply::Closed, true, Undo::Nothing);
                UNCHANGED
            }
            (_, portal) => {
                let statement = self.portals.get(text_of(portal));
                self.outstanding.latest.add(statement);
                self.expect_for(Reply::Executed, statement.kind, Undo::Nothing);
                UNCHANGED
            }
        })
    }

    /// Adds a statement to the text that is being sent.
    pub(super) fn note_statement(&mut self, statement: Statement) {
        self.outstanding.latest.add(statement);
        self.note_kind(statement.kind);
    }

    fn expect_for(&mut self, reply: Reply, kind: Kind, undo: Undo) {
        self.expect(reply, true, undo);
        self.note_kind(kind);
    }

    fn send_query(&mut self, request: &Request<'_>) -> Result<Option<usize>, SqlError> {
        self.type_oids.note_statement(TypeUse::of(request.head))?;
        let mut syntax = self.syntax();
        if self.has_open_request() {
            syntax.is_conforming = None;
        }
        self.expect(Reply::Ready, true, Undo::Unnamed);
        if request.tag == b'F' {
            self.note_statement(Statement::of(Kind::Other));
            return Ok(Some(0));
        }
        self.unnamed.clear();
        if request.is_whole() {
            lexer::scan(text_of(request.head), syntax, |statement| {
                self.note_statement(statement)
            });
        } else {
            self.long_text = Some(LongText::new(HEADER, syntax, Purpose::Query));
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
        if self.names.get(name).is_some() && !name.starts_with(STATEMENT_PREFIX.as_bytes()) {
            // The server refuses the second statement of this name, after any error in its text.
            self.put_empty_alias(link, name, out);
            self.expect(Reply::Parsed, true, Undo::Nothing);
            return Ok(Some(0));
        }
        if !name.is_empty() {
            let statement = self.statement(registry, definition);
            self.type_oids.note_statement(statement.type_use)?;
            let named = self.new_meaning(statement, now);
            self.names.check_room(name, &named)?;
            let undo = Undo::Name(self.names.begin(name, Some(named.clone()), link.batch));
            let copy = self.add_copy(link, &named, now, out);
            self.prepare_first(&copy.0, &named, (true, undo), out);
            self.note_kind(named.statement.summary.kind);
            return Ok(None);
        }
        self.unnamed.clear();
        self.unnamed.type_use = TypeUse::of(definition);
        self.type_oids.note_statement(self.unnamed.type_use)?;
        self.expect(Reply::Parsed, true, Undo::UnnamedParse(self.unnamed.serial));
        (self.unnamed.awaits_bind, self.unnamed.is_unused) = (!request.is_whole(), true);
        if request.is_whole() {
            self.unnamed.statement = Statement::parse(text_of(definition), self.syntax());
            self.note_kind(self.unnamed.statement.kind);
        } else {
            self.long_text = Some(LongText::new(HEADER + 1, self.syntax(), Purpose::Parse(None)));
        }
        self.unnamed.definition.extend_from_slice(definition);
        Ok(Some(0))
    }

    fn send_close(&mut self, link: &mut Link, name: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        if name.is_empty() {
            self.unnamed.clear();
            self.expect(Reply::Closed, true, Undo::Unnamed);
            return Some(0);
        }
        // The backend keeps its copy for other clients.
        let is_reserved = name.starts_with(STATEMENT_PREFIX.as_bytes());
        wire::put(
            out,
            b'C',
            &[b"S", if is_reserved { PLACEHOLDER } else { name }, b"\0"],
        );
        let undo = Undo::Name(self.names.begin(name, None, link.batch));
        link.aliases.remove(name);
        self.expect(Reply::Closed, true, undo);
        None
    }
}
