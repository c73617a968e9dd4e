//! Prepared statements of the extended protocol, which follow their client.
//!
//! On a backend a statement is named after a hash of its text, its parameter types and the settings that affect
//! parsing. A client's Parse always reaches the server, so errors appear when they would without the router. A backend's
//! copy that is older than the client's Parse is prepared again, so it cannot be staler than the client's own would be.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use pg_ha_router_api::backend::{STATEMENT_PREFIX, SessionState};
use sha2::{Digest, Sha256};

use super::{Link, Reply, Session, Undo};
use crate::lexer::{self, Kind};
use crate::wire::{self, SqlError};

/// The statements that one backend keeps; the least recently used is closed first.
const MAX_ON_BACKEND: usize = 500;
/// The memory for one client's statements, and what each costs beyond its text.
const MAX_CLIENT_BYTES: usize = 64 << 20;
const OVERHEAD: usize = 256;
/// A name that stands for no client's statement.
pub(super) const PLACEHOLDER: &[u8] = b"pg_ha_router_unused";
pub(super) const DEALLOCATE_PLACEHOLDER: &[u8] = b"DEALLOCATE pg_ha_router_unused\0";
/// The settings that change the meaning of a statement's text.
const PARSE_SETTINGS: [&str; 15] = [
    "array_nulls",
    "backslash_quote",
    "client_encoding",
    "DateStyle",
    "escape_string_warning",
    "IntervalStyle",
    "lc_monetary",
    "role",
    "search_path",
    "session_authorization",
    "standard_conforming_strings",
    "TimeZone",
    "timezone_abbreviations",
    "transform_null_equals",
    "xmloption",
];

pub(super) type StatementId = [u8; 16];

/// A statement, shared by the clients that have prepared it.
pub(super) struct Statement {
    pub(super) id: StatementId,
    /// The part of Parse after the name: the text and the parameter types.
    pub(super) definition: Box<[u8]>,
    pub(super) kind: Kind,
    /// A server has accepted it.
    pub(super) is_valid: AtomicBool,
}

/// A client's name for a statement.
#[derive(Clone)]
pub(super) struct Named {
    pub(super) statement: Arc<Statement>,
    parsed_at: u64,
}

/// A backend's copy of a statement.
#[derive(Clone, Copy)]
pub(super) struct Prepared {
    parsed_at: u64,
    used_at: u64,
}

impl Prepared {
    /// A copy that may exist, and must be replaced before it is used.
    pub(super) const STALE: Prepared = Prepared {
        parsed_at: 0,
        used_at: 0,
    };
}

/// A client's unnamed statement.
#[derive(Default)]
pub(super) struct Unnamed {
    /// As in [`Statement`]; empty if there is none, or it was too large to keep.
    pub(super) definition: Vec<u8>,
    pub(super) kind: Kind,
    /// The client's statement that it deallocates.
    pub(super) deallocates: Option<Vec<u8>>,
    pub(super) is_on_backend: bool,
    /// It was too large to keep, so the client keeps the backend until it has used it.
    pub(super) awaits_bind: bool,
}

impl Unnamed {
    /// Forgets it, because the backend is about to replace or drop it.
    pub(super) fn clear(&mut self) {
        self.definition.clear();
        self.definition.shrink_to(4096);
        (self.kind, self.deallocates) = (Kind::Other, None);
        (self.is_on_backend, self.awaits_bind) = (true, false);
    }
}

/// The statements of all clients, so that each text is stored once. Only a named Parse takes its lock.
#[derive(Default)]
pub struct Registry(Mutex<Interned>);

#[derive(Default)]
struct Interned {
    statements: HashMap<StatementId, Weak<Statement>>,
    /// The size at which unused entries are removed.
    prune_at: usize,
}

impl Interned {
    fn intern(&mut self, id: StatementId, definition: &[u8]) -> Arc<Statement> {
        if let Some(known) = self.statements.get(&id).and_then(Weak::upgrade) {
            return known;
        }
        if self.statements.len() >= self.prune_at {
            self.statements
                .retain(|_, statement| statement.strong_count() > 0);
            self.prune_at = 2 * self.statements.len() + 64;
        }
        let statement = Arc::new(Statement {
            id,
            definition: definition.into(),
            kind: lexer::kind_of_statement(text_of(definition)),
            is_valid: AtomicBool::new(false),
        });
        self.statements.insert(id, Arc::downgrade(&statement));
        statement
    }
}

/// The SQL text of a definition or of a Query message.
pub(super) fn text_of(definition: &[u8]) -> &[u8] {
    wire::string(definition).map_or(definition, |(text, _)| text)
}

/// A statement's name on a backend.
#[derive(Clone, Copy)]
pub(super) struct ServerName([u8; STATEMENT_PREFIX.len() + 32]);

impl ServerName {
    fn of(id: &StatementId) -> ServerName {
        let mut name = [0; STATEMENT_PREFIX.len() + 32];
        let (prefix, digits) = name.split_at_mut(STATEMENT_PREFIX.len());
        prefix.copy_from_slice(STATEMENT_PREFIX.as_bytes());
        for (pair, byte) in digits.chunks_exact_mut(2).zip(id) {
            pair.copy_from_slice(
                &[byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)]),
            );
        }
        ServerName(name)
    }
}

/// The name under which a backend knows the statement that a client names.
pub(super) enum Target<'a> {
    Shared(ServerName),
    Literal(&'a [u8]),
}

impl Target<'_> {
    pub(super) fn name(&self) -> &[u8] {
        match self {
            Target::Shared(name) => &name.0,
            Target::Literal(name) => name,
        }
    }
}

fn cost(name: &[u8], named: &Named) -> usize {
    OVERHEAD + name.len() + named.statement.definition.len()
}

impl Session {
    /// The statement that a definition means in the session's present state.
    pub(super) fn statement(&self, registry: &Registry, definition: &[u8]) -> Arc<Statement> {
        let state = SessionState::decode(&self.state).unwrap_or_default();
        let mut hash = Sha256::new().chain_update(self.scope.to_be_bytes());
        for name in PARSE_SETTINGS {
            hash.update(state.get(name).unwrap_or(b"\x01"));
            hash.update([0]);
        }
        let digest = hash.chain_update(definition).finalize();
        let mut interned = registry.0.lock().unwrap_or_else(PoisonError::into_inner);
        interned.intern(std::array::from_fn(|index| digest[index]), definition)
    }

    /// Gives a name its meaning, or removes it. Returns the previous meaning.
    pub(super) fn set_name(&mut self, name: &[u8], named: Option<Named>) -> Option<Named> {
        self.named_bytes += named.as_ref().map_or(0, |named| cost(name, named));
        let previous = match named {
            Some(named) => self.named.insert(name.into(), named),
            None => self.named.remove(name),
        };
        self.named_bytes -= previous.as_ref().map_or(0, |named| cost(name, named));
        previous
    }

    /// Records a client's Parse. Returns how to take it back.
    pub(super) fn define(
        &mut self,
        name: &[u8],
        statement: &Arc<Statement>,
        now: u64,
    ) -> Result<Undo, SqlError> {
        let previous = self.set_name(
            name,
            Some(Named {
                statement: statement.clone(),
                parsed_at: now.max(1),
            }),
        );
        if self.named_bytes > MAX_CLIENT_BYTES {
            return Err(SqlError::new("54000", "too many prepared statements")
                .detail("The router keeps at most 64 MB of statements for one client.")
                .hint("Close statements that are no longer used."));
        }
        Ok(Undo::Name {
            name: name.into(),
            previous,
            parsed: Some(statement.clone()),
        })
    }

    /// Removes a client's name. Returns how to take that back.
    pub(super) fn undefine(&mut self, name: &[u8]) -> Undo {
        Undo::Name {
            name: name.into(),
            previous: self.set_name(name, None),
            parsed: None,
        }
    }

    /// Forgets the client's names after DEALLOCATE ALL or DISCARD ALL, except those that it has prepared since.
    pub(super) fn undefine_all(&mut self) {
        let mut old = std::mem::take(&mut self.named);
        for pending in &mut self.pending {
            if let Undo::Name { name, previous, .. } = &mut pending.undo {
                *previous = None;
                self.named.extend(old.remove_entry(&**name));
            }
        }
        self.named_bytes = self.named.iter().map(|(name, named)| cost(name, named)).sum();
    }

    fn close_hidden(&mut self, name: &[u8], undo: Undo, out: &mut Vec<u8>) {
        wire::put(out, b'C', &[b"S", name, b"\0"]);
        self.expect(Reply::Closed, false, undo);
    }

    /// Sends a statement to the backend. The caller expects the ParseComplete.
    pub(super) fn prepare(&mut self, link: &mut Link, statement: &Statement, now: u64, out: &mut Vec<u8>) {
        if link.statements.len() >= MAX_ON_BACKEND
            && !link.statements.contains_key(&statement.id)
            && let Some((&oldest, _)) = link
                .statements
                .iter()
                .min_by_key(|(_, prepared)| prepared.used_at)
        {
            link.statements.remove(&oldest);
            self.close_hidden(&ServerName::of(&oldest).0, Undo::Closed(oldest), out);
        }
        // Closing a statement that does not exist is no error, so a wrong belief about the backend cannot hurt.
        let name = ServerName::of(&statement.id);
        let was_known = link
            .statements
            .insert(
                statement.id,
                Prepared {
                    parsed_at: now.max(1),
                    used_at: now,
                },
            )
            .is_some();
        self.close_hidden(
            &name.0,
            if was_known {
                Undo::Closed(statement.id)
            } else {
                Undo::Nothing
            },
            out,
        );
        wire::put(out, b'P', &[&name.0, b"\0", &statement.definition]);
    }

    /// Prepares the statement that a rewritten DEALLOCATE removes.
    pub(super) fn prepare_placeholder(&mut self, out: &mut Vec<u8>) {
        self.close_hidden(PLACEHOLDER, Undo::Nothing, out);
        wire::put(out, b'P', &[PLACEHOLDER, b"\0\0\0\0"]);
        self.expect(Reply::Parsed, false, Undo::Nothing);
    }

    /// Makes sure that the backend has the statement that the client names, and no other under that name.
    pub(super) fn resolve<'a>(
        &mut self,
        link: &mut Link,
        name: &'a [u8],
        now: u64,
        out: &mut Vec<u8>,
    ) -> (Target<'a>, Kind) {
        if name.is_empty() {
            if !std::mem::replace(&mut self.unnamed.is_on_backend, true) {
                if self.unnamed.definition.is_empty() {
                    self.close_hidden(b"", Undo::Unnamed, out);
                } else {
                    wire::put(out, b'P', &[b"\0", &self.unnamed.definition]);
                    self.expect(Reply::Parsed, false, Undo::Unnamed);
                }
            }
            return (Target::Literal(name), self.unnamed.kind);
        }
        let Some(named) = self.named.get(name) else {
            // A statement made by PREPARE, or none at all; but never one of another client.
            let is_reserved = name.starts_with(STATEMENT_PREFIX.as_bytes());
            return (
                Target::Literal(if is_reserved { PLACEHOLDER } else { name }),
                Kind::Other,
            );
        };
        let (id, kind) = (named.statement.id, named.statement.kind);
        match link.statements.get_mut(&id) {
            Some(prepared) if prepared.parsed_at >= named.parsed_at => prepared.used_at = now,
            _ => {
                let (statement, parsed_at) = (named.statement.clone(), named.parsed_at);
                self.prepare(link, &statement, now.max(parsed_at), out);
                self.expect(Reply::Parsed, false, Undo::Parsed(id));
            }
        }
        (Target::Shared(ServerName::of(&id)), kind)
    }

    pub(super) fn undo(&mut self, link: &mut Link, undo: Undo) {
        match undo {
            Undo::Nothing => {}
            Undo::Unnamed => self.unnamed.is_on_backend = false,
            Undo::Closed(id) => _ = link.statements.insert(id, Prepared::STALE),
            Undo::Parsed(id) => _ = link.statements.remove(&id),
            Undo::Name {
                name,
                previous,
                parsed,
            } => {
                self.set_name(&name, previous);
                if let Some(statement) = parsed {
                    link.statements.remove(&statement.id);
                }
            }
        }
    }
}
