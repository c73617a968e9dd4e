//! The registry of prepared statements, which stores each once for all clients.
//!
//! On a backend a statement is named after a hash of its text, its parameter types and the settings that affect parsing.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Release;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use pg_ha_router_api::backend::{STATEMENT_PREFIX, SessionState};
use pg_ha_router_api::directive::PARSE_SETTINGS;
use sha2::{Digest, Sha256};

use super::mentions::Mentions;
use super::message::text_of;
use super::shape::SharedShape;
use super::type_oids::TypeUse;
use crate::lexer::{self, Syntax};
use crate::memory::Charge;

/// The settings by which a statement's names are looked up.
const LOOKUP_SETTINGS: [&str; 3] = ["role", "search_path", "session_authorization"];

/// What a statement takes beyond its text, and so does each name for it.
pub(super) const OVERHEAD: usize = 256;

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
    _memory: Charge,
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
    pub(super) _memory: Arc<Charge>,
}

/// The statements of all clients, so that each text is stored once. Only a named Parse takes its lock.
#[derive(Default)]
pub struct Registry {
    interned: Mutex<Interned>,
    /// Counts the statements that their last client has given up.
    pub(super) dropped: Arc<AtomicU64>,
}

#[derive(Default)]
struct Interned {
    statements: HashMap<StatementId, Weak<Statement>>,
    /// The size at which unused entries are removed.
    prune_at: usize,
}

impl Registry {
    /// The statement that a definition means in this [context](context_of).
    pub(super) fn intern(&self, context: &[u8], definition: &[u8], syntax: Syntax) -> Arc<Statement> {
        let digest = Sha256::new()
            .chain_update(context)
            .chain_update(definition)
            .finalize();
        let id = std::array::from_fn(|index| digest[index]);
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
            _memory: Charge::new(OVERHEAD + definition.len()),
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

/// A statement's name on a backend.
#[derive(Clone, Copy)]
pub(super) struct ServerName(pub(super) [u8; STATEMENT_PREFIX.len() + 32]);

impl ServerName {
    /// A name that no statement has, if a client's name could be that of another client's statement.
    pub(super) fn in_place_of(name: &[u8]) -> Option<ServerName> {
        let is_reserved = name.starts_with(STATEMENT_PREFIX.as_bytes());
        is_reserved.then(|| ServerName::of(&[0; 16]))
    }

    pub(super) fn of(id: &StatementId) -> ServerName {
        let mut name = [0; STATEMENT_PREFIX.len() + 32];
        let (prefix, digits) = name.split_at_mut(STATEMENT_PREFIX.len());
        prefix.copy_from_slice(STATEMENT_PREFIX.as_bytes());
        for (pair, byte) in digits.as_chunks_mut().0.iter_mut().zip(id) {
            *pair = [byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)]);
        }
        ServerName(name)
    }
}

/// A hash of all but the definition that makes two statements the same.
pub(super) fn context_of(scope: u64, state: &str) -> [u8; 32] {
    let state = SessionState::decode(state).unwrap_or_default();
    let mut hash = Sha256::new().chain_update(scope.to_be_bytes());
    for name in PARSE_SETTINGS.into_iter().chain(LOOKUP_SETTINGS) {
        hash.update(state.get(name).unwrap_or(b"\x01"));
        hash.update([0]);
    }
    hash.finalize().into()
}
