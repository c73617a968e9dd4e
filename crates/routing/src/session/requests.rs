//! Requests: the messages from a client to its backend.

use pg_ha_router_api::backend::STATEMENT_PREFIX;

use super::statements::{DEALLOCATE_PLACEHOLDER, PLACEHOLDER, text_of};
use super::{IDLE, Link, Registry, Remainder, Reply, Session, Undo};
use crate::lexer::{self, Kind};
use crate::wire::{self, HEADER, SqlError};

/// The names in a message must lie within this many bytes.
const MAX_NAMES: usize = 4096;
/// A longer simple query passes unread.
const MAX_QUERY: usize = 32 << 10;
/// A longer unnamed statement passes without being kept.
const MAX_UNNAMED: usize = 1 << 20;
/// A longer named statement is refused.
const MAX_NAMED: usize = 16 << 20;
/// No further message is taken while this much waits to be sent. A short Bind can bring a long Parse with it.
const MAX_OUTPUT: usize = 256 << 10;
/// The same for replies that the backend owes. After an error it reads on without answering.
const MAX_PENDING: usize = 1 << 16;

/// As much of a client's message as the router must read.
pub(super) struct Request<'a> {
    pub(super) tag: u8,
    /// The length of the whole body.
    pub(super) length: usize,
    /// The start of the body.
    pub(super) head: &'a [u8],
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
        Ok(body.get(..needed).map(|head| Request { tag, length, head }))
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
        let mut rest = input;
        loop {
            rest = self.request.pass(rest, to_server);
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
            self.request = request.remainder(false);
            if let Some(sent) = self.send(link, registry, &request, now, to_server)? {
                rest = &rest[sent..];
                self.request = Remainder {
                    length: HEADER + request.length - sent,
                    is_forwarded: true,
                };
            }
        }
        Ok(input.len() - rest.len())
    }

    /// Whether the backend must answer before [`Session::requests`] is called again.
    pub fn is_congested(&self) -> bool {
        self.pending.len() >= MAX_PENDING && self.request.length == 0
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
            b'S' if self.is_copying_in => return Ok(None),
            b'S' => {
                (self.is_unsynced, self.is_skipping) = (false, false);
                self.expect(Reply::Synced, true, Undo::Nothing);
                return Ok(UNCHANGED);
            }
            _ if self.is_skipping => return Ok(None),
            b'H' | b'd' => return Ok(UNCHANGED),
            b'c' | b'f' => {
                if !std::mem::take(&mut self.is_copying_in) && !self.pending.is_empty() {
                    self.expect(Reply::CopyEnd, false, Undo::Nothing);
                }
                return Ok(UNCHANGED);
            }
            b'Q' | b'F' => return Ok(self.send_query(request, out)),
            _ => self.is_unsynced = true,
        }
        Ok(match (request.tag, request.head) {
            (b'P', _) => self.send_parse(link, registry, request, now, out)?,
            (b'B', head) => {
                let (portal, rest) = string(head)?;
                let (name, _) = string(rest)?;
                let (target, kind) = self.resolve(link, name, now, out);
                let mut undo = Undo::Nothing;
                if name.is_empty() {
                    self.unnamed.awaits_bind = false;
                    if let Some(removed) = self.unnamed.deallocates.take() {
                        self.prepare_placeholder(out);
                        undo = self.undefine(&removed);
                    }
                }
                if portal.is_empty() {
                    self.portal = kind;
                }
                wire::put_header(out, b'B', request.length - name.len() + target.name().len());
                for part in [portal, b"\0", target.name()] {
                    out.extend_from_slice(part);
                }
                self.expect(Reply::Bound, true, undo);
                Some(HEADER + portal.len() + 1 + name.len())
            }
            (b'D', [b'S', name @ ..]) => {
                let (target, _) = self.resolve(link, string(name)?.0, now, out);
                wire::put(out, b'D', &[b"S", target.name(), b"\0"]);
                self.expect(Reply::Described, true, Undo::Nothing);
                None
            }
            (b'D', _) => {
                self.expect(Reply::Described, true, Undo::Nothing);
                UNCHANGED
            }
            (b'C', [b'S', name @ ..]) => self.send_close(string(name)?.0, out),
            (b'C', _) => {
                self.expect(Reply::Closed, true, Undo::Nothing);
                UNCHANGED
            }
            (_, portal) => {
                self.note_execution(if portal.starts_with(b"\0") {
                    self.portal
                } else {
                    Kind::Other
                });
                self.expect(Reply::Executed, true, Undo::Nothing);
                UNCHANGED
            }
        })
    }

    /// Keeps track of whether the loss of the backend would leave a commit in doubt.
    fn note_execution(&mut self, kind: Kind) {
        match kind {
            Kind::Begin => self.has_begun = true,
            Kind::Read | Kind::Plain if self.status != IDLE || self.has_begun => {}
            _ => self.may_commit = true,
        }
    }

    /// The client's statement that this text deallocates.
    fn deallocated(&self, kind: Kind, text: &[u8]) -> Option<Vec<u8>> {
        let name = (kind == Kind::Deallocate).then(|| lexer::deallocated_name(text))??;
        self.named.contains_key(&*name).then_some(name)
    }

    fn send_query(&mut self, request: &Request<'_>, out: &mut Vec<u8>) -> Option<usize> {
        let text = text_of(request.head);
        let kind = lexer::kind_of_query(text);
        self.note_execution(kind);
        self.is_unsynced = false;
        if request.tag == b'Q' {
            self.unnamed.clear();
        }
        let Some(name) = self.deallocated(kind, text) else {
            self.expect(Reply::Ready, true, Undo::Unnamed);
            return Some(0);
        };
        self.prepare_placeholder(out);
        wire::put(out, b'Q', &[DEALLOCATE_PLACEHOLDER]);
        let undo = self.undefine(&name);
        self.expect(Reply::Ready, true, undo);
        None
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
        if !name.is_empty() {
            let statement = self.statement(registry, definition);
            let undo = self.define(name, &statement, now)?;
            self.prepare(link, &statement, now, out);
            self.expect(Reply::Parsed, true, undo);
            return Ok(None);
        }
        self.expect(Reply::Parsed, true, Undo::Unnamed);
        self.unnamed.clear();
        self.unnamed.awaits_bind = !request.is_whole();
        self.unnamed.kind = lexer::kind_of_statement(text_of(definition));
        self.unnamed.deallocates = self.deallocated(self.unnamed.kind, text_of(definition));
        if self.unnamed.deallocates.is_none() {
            self.unnamed.definition.extend_from_slice(definition);
            return Ok(Some(0));
        }
        self.unnamed
            .definition
            .extend([DEALLOCATE_PLACEHOLDER, b"\0\0"].concat());
        wire::put(out, b'P', &[b"\0", &self.unnamed.definition]);
        Ok(None)
    }

    fn send_close(&mut self, name: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        if name.is_empty() {
            self.unnamed.clear();
        }
        if !self.named.contains_key(name) && !name.starts_with(STATEMENT_PREFIX.as_bytes()) {
            self.expect(Reply::Closed, true, Undo::Unnamed);
            return Some(0);
        }
        // The backend keeps its copy for other clients.
        wire::put(out, b'C', &[b"S", PLACEHOLDER, b"\0"]);
        let undo = self.undefine(name);
        self.expect(Reply::Closed, true, undo);
        None
    }
}
