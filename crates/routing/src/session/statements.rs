//! Prepared statements of the extended protocol, which follow their client.
//!
//! On a backend a statement is named after a hash of its text, its parameter types and the settings that affect
//! parsing. A client's Parse always reaches the server, so errors appear when they would without the router. A backend's
//! copy that is older than the client's Parse is prepared again, so it cannot be staler than the client's own would be.
//! So is a copy with another [shape](super::shape); the backend then refuses it unless it gets the client's shape.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use pg_ha_router_api::backend::{STATEMENT_PREFIX, SessionState};
use pg_ha_router_api::directive::{Directive, PARSE_SETTINGS};
use sha2::{Digest, Sha256};

use super::aliases::Mentions;
use super::shape::{Shape, SharedShape};
use super::type_oids::TypeUse;
use super::{Flow, Link, Reply, Session, Undo};
use crate::lexer::{self, Kind, Syntax};
use crate::wire::{self, SqlError};

/// A name that stands for no client's statement.
pub(super) const PLACEHOLDER: &[u8] = b"pg_ha_router_unused";
/// The settings by which a statement's names are looked up.
const LOOKUP_SETTINGS: [&str; 3] = ["role", "search_path", "session_authorization"];

pub(super) type StatementId = [u8; 16];

/// A statement, shared by the clients that have prepared it.
pub(super) struct Statement {
    pub(super) id: StatementId,
    /// The part of Parse after the name: the text and the parameter types.
    pub(super) definition: Box<[u8]>,
    text_length: usize,
    pub(super) summary: lexer::Statement,
    pub(super) mentions: Mentions,
    pub(super) type_use: TypeUse,
    /// A server has accepted it.
    pub(super) is_valid: AtomicBool,
    /// [`Registry::dropped`].
    dropped: Arc<AtomicU64>,
}

impl Statement {
    pub(super) fn text(&self) -> &[u8] {
        &self.definition[..self.text_length]
    }
}

impl Drop for Statement {
    fn drop(&mut self) {
        self.dropped.fetch_add(1, Release);
    }
}

/// A client's name for a statement.
#[derive(Clone)]
pub(super) struct Named {
    pub(super) statement: Arc<Statement>,
    pub(super) parsed_at: u64,
    pub(super) shape: SharedShape,
}

/// A client's unnamed statement.
#[derive(Default)]
pub(super) struct Unnamed {
    /// As in [`Statement`]; empty if there is none, or it was too large to keep.
    pub(super) definition: Vec<u8>,
    pub(super) statement: lexer::Statement,
    mentions: OnceCell<Mentions>,
    pub(super) type_use: TypeUse,
    pub(super) shape: Shape,
    /// Tells it from the client's earlier ones.
    pub(super) serial: u64,
    /// The client has neither bound nor described it, so its shape must be asked for before the backend is given up.
    pub(super) is_unused: bool,
    pub(super) is_on_backend: bool,
    /// It was too large to keep, so the client keeps the backend until it has used it.
    pub(super) awaits_bind: bool,
}

impl Unnamed {
    pub(super) fn mentions(&self) -> &Mentions {
        self.mentions
            .get_or_init(|| Mentions::of(text_of(&self.definition)))
    }

    /// Forgets it, because the backend is about to replace or drop it.
    pub(super) fn clear(&mut self) {
        self.definition.clear();
        self.definition.shrink_to(4096);
        self.mentions.take();
        self.type_use = TypeUse::default();
        self.shape.clear();
        self.statement = lexer::Statement::default();
        self.serial += 1;
        (self.is_on_backend, self.awaits_bind, self.is_unused) = (true, false, false);
    }
}

/// The statements of all clients, so that each text is stored once. Only a named Parse takes its lock.
#[derive(Default)]
pub struct Registry {
    interned: Mutex<Interned>,
    /// Counts the statements that their last client has given up.
    dropped: Arc<AtomicU64>,
}

#[derive(Default)]
struct Interned {
    statements: HashMap<StatementId, Weak<Statement>>,
    /// The size at which unused entries are removed.
    prune_at: usize,
}

impl Registry {
    fn intern(&self, id: StatementId, definition: &[u8], syntax: Syntax) -> Arc<Statement> {
        let lock = || self.interned.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = lock().get(&id) {
            return known;
        }
        // A long text is read without the lock, for which other threads would wait.
        let text = text_of(definition);
        let statement = Arc::new(Statement {
            id,
            definition: definition.into(),
            text_length: text.len(),
            summary: lexer::Statement::parse(text, syntax),
            mentions: Mentions::of(text),
            type_use: TypeUse::of(definition),
            is_valid: AtomicBool::new(false),
            dropped: Arc::clone(&self.dropped),
        });
        lock().get_or_insert(statement)
    }
}

impl Interned {
    fn get(&self, id: &StatementId) -> Option<Arc<Statement>> {
        self.statements.get(id)?.upgrade()
    }

    fn get_or_insert(&mut self, statement: Arc<Statement>) -> Arc<Statement> {
        if let Some(known) = self.get(&statement.id) {
            return known;
        }
        if self.statements.len() >= self.prune_at {
            self.statements
                .retain(|_, statement| statement.strong_count() > 0);
            self.prune_at = 2 * self.statements.len() + 64;
            self.statements.shrink_to(self.prune_at);
        }
        self.statements.insert(statement.id, Arc::downgrade(&statement));
        statement
    }
}

/// The SQL text of a definition or of a Query message.
pub(super) fn text_of(definition: &[u8]) -> &[u8] {
    wire::string(definition).map_or(definition, |(text, _)| text)
}

/// A statement's name on a backend.
#[derive(Clone, Copy)]
pub(super) struct ServerName(pub(super) [u8; STATEMENT_PREFIX.len() + 32]);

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

/// A hash of all but the definition that makes two statements the same.
fn context_of(scope: u64, state: &str) -> [u8; 32] {
    let state = SessionState::decode(state).unwrap_or_default();
    let mut hash = Sha256::new().chain_update(scope.to_be_bytes());
    for name in PARSE_SETTINGS.into_iter().chain(LOOKUP_SETTINGS) {
        hash.update(state.get(name).unwrap_or(b"\x01"));
        hash.update([0]);
    }
    hash.finalize().into()
}

impl Session {
    /// The statement that a definition means in the session's present state.
    pub(super) fn statement(&self, registry: &Registry, definition: &[u8]) -> Arc<Statement> {
        let context = self
            .parse_context
            .get_or_init(|| context_of(self.scope, &self.state));
        let digest = Sha256::new()
            .chain_update(context)
            .chain_update(definition)
            .finalize();
        registry.intern(
            std::array::from_fn(|index| digest[index]),
            definition,
            self.syntax(),
        )
    }

    /// The meaning that a Parse of this statement gives its name.
    pub(super) fn new_meaning(&mut self, statement: Arc<Statement>, now: u64) -> Named {
        self.parsed_at = now.max(self.parsed_at + 1);
        Named {
            statement,
            parsed_at: self.parsed_at,
            shape: SharedShape::default(),
        }
    }

    pub(super) fn close_hidden(&mut self, name: &[u8], undo: Undo, out: &mut Vec<u8>) {
        wire::put(out, b'C', &[b"S", name, b"\0"]);
        self.expect(Reply::Closed, false, undo);
    }

    /// Enters a new copy of a statement in the backend's list, and makes room for it.
    pub(super) fn add_copy(
        &mut self,
        link: &mut Link,
        named: &Named,
        now: u64,
        out: &mut Vec<u8>,
    ) -> ServerName {
        self.close_copies(link.copies.add(named, now, link.batch), out);
        ServerName::of(&named.statement.id)
    }

    /// Closes the backend's copies that nobody can use. At the start of a batch no error can make the server skip that.
    pub(super) fn close_useless_copies(&mut self, link: &mut Link, registry: &Registry, out: &mut Vec<u8>) {
        if self.flow == Flow::Synced {
            self.close_copies(link.copies.take_useless(registry.dropped.load(Acquire)), out);
        }
    }

    fn close_copies(&mut self, ids: Vec<StatementId>, out: &mut Vec<u8>) {
        for id in ids {
            self.close_hidden(&ServerName::of(&id).0, Undo::Closed(id), out);
        }
    }

    /// Sends a statement whose shape is not known, and asks for that. `parsed` is the entry for its ParseComplete.
    pub(super) fn prepare_first(
        &mut self,
        name: &[u8],
        named: &Named,
        parsed: (bool, Undo),
        out: &mut Vec<u8>,
    ) {
        // Closing a statement that does not exist is no error, so a wrong belief about the backend cannot hurt.
        self.close_hidden(name, Undo::Nothing, out);
        self.direct_within(
            &Directive::Prepare {
                name: name.to_vec(),
                expected: None,
            },
            out,
        );
        wire::put(out, b'P', &[name, b"\0", &named.statement.definition]);
        self.expect(Reply::Parsed, parsed.0, parsed.1);
        self.describe_hidden(name, Undo::Shape(named.shape.clone()), out);
    }

    /// Sends a statement that the backend must refuse unless it gets this shape.
    fn prepare_as(&mut self, name: &[u8], definition: &[u8], shape: &Shape, undo: Undo, out: &mut Vec<u8>) {
        self.close_hidden(name, Undo::Nothing, out);
        let prepare = Directive::Prepare {
            name: name.to_vec(),
            expected: Some((shape.result, &shape.settings)),
        };
        self.direct_within(&prepare, out);
        let [text, end, types] = shape.definition(definition);
        wire::put(out, b'P', &[name, b"\0", text, end, types]);
        self.expect(Reply::Parsed, false, Undo::Nothing);
        self.describe_hidden(name, undo, out);
    }

    /// Sends a statement that the client has prepared before.
    pub(super) fn prepare_again(
        &mut self,
        link: &Link,
        name: &[u8],
        named: &Named,
        undo: Undo,
        out: &mut Vec<u8>,
    ) {
        match named.shape.get().filter(|shape| shape.holds_in(link.catalog)) {
            Some(shape) => self.prepare_as(name, &named.statement.definition, shape, undo, out),
            None => self.prepare_first(name, named, (false, undo), out),
        }
    }

    pub(super) fn describe_hidden(&mut self, name: &[u8], undo: Undo, out: &mut Vec<u8>) {
        wire::put(out, b'D', &[b"S", name, b"\0"]);
        self.expect(Reply::Described { is_statement: true }, false, undo);
    }

    /// Whether the backend's copy of a statement was sent in an earlier batch, which may yet fail.
    pub(super) fn is_unsettled(link: &Link, named: &Named) -> bool {
        link.settled_batch < link.batch
            && (link.copies.batch_of(&named.statement.id))
                .is_some_and(|batch| (link.settled_batch..link.batch).contains(&batch))
    }

    fn restore_unnamed(&mut self, link: &Link, out: &mut Vec<u8>) {
        let unnamed = std::mem::take(&mut self.unnamed);
        if unnamed.definition.is_empty() {
            self.close_hidden(b"", Undo::Unnamed, out);
        } else if unnamed.shape.holds_in(link.catalog) {
            self.prepare_as(b"", &unnamed.definition, &unnamed.shape, Undo::Unnamed, out);
        } else {
            wire::put(out, b'P', &[b"\0", &unnamed.definition]);
            self.expect(Reply::Parsed, false, Undo::Unnamed);
        }
        self.unnamed = unnamed;
    }

    /// Makes sure that the backend has the statement that the client names, and no other under that name.
    pub(super) fn resolve<'a>(
        &mut self,
        link: &mut Link,
        name: &'a [u8],
        now: u64,
        out: &mut Vec<u8>,
    ) -> Result<(Target<'a>, lexer::Statement), SqlError> {
        if name.is_empty() {
            self.type_oids.note_statement(self.unnamed.type_use)?;
            self.unnamed.is_unused = false;
            if !std::mem::replace(&mut self.unnamed.is_on_backend, true) {
                self.restore_unnamed(link, out);
            }
            return Ok((Target::Literal(name), self.unnamed.statement));
        }
        let Some(named) = self.names.get_mut(name) else {
            // A statement made by PREPARE, or none at all; but never one of another client.
            let is_reserved = name.starts_with(STATEMENT_PREFIX.as_bytes());
            return Ok((
                Target::Literal(if is_reserved { PLACEHOLDER } else { name }),
                lexer::Statement::of(Kind::Other),
            ));
        };
        self.type_oids.note_statement(named.statement.type_use)?;
        // After a move to another group, the same types have other OIDs.
        if named
            .shape
            .get()
            .is_some_and(|shape| shape.catalog != link.catalog)
        {
            named.shape = SharedShape::default();
        }
        let id = named.statement.id;
        let summary = named.statement.summary;
        if !link.copies.reuse(named) {
            let named = named.clone();
            let copy = self.add_copy(link, &named, now, out);
            self.prepare_again(link, &copy.0, &named, Undo::Closed(id), out);
        }
        Ok((Target::Shared(ServerName::of(&id)), summary))
    }

    /// Takes back a request. Those before it must have been completed or taken back.
    pub(super) fn undo(&mut self, link: &mut Link, undo: Undo) {
        match undo {
            Undo::Nothing | Undo::Shape(_) | Undo::UnnamedShape(_) => {}
            Undo::Unnamed => self.unnamed.is_on_backend = false,
            Undo::UnnamedParse(serial) if serial != self.unnamed.serial => {}
            Undo::UnnamedParse(_) => {
                self.unnamed.clear();
                self.unnamed.is_on_backend = false;
            }
            Undo::Closed(id) => link.copies.doubt(id),
            Undo::Name(change) => {
                let has_meaning = self.names.cancel(&change);
                match change.meaning {
                    Some(named) => link.copies.doubt(named.statement.id),
                    // The skipped Close would have removed an alias too.
                    None if has_meaning => _ = link.aliases.insert(change.name),
                    None => {}
                }
            }
        }
    }
}
