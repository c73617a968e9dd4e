//! Prepared statements of the extended protocol, which follow their client.
//!
//! A client's Parse always reaches the server, so errors appear when they would without the router. A backend's
//! copy that is older than the client's Parse is prepared again, so it cannot be staler than the client's own would be.
//! So is a copy with another [shape](super::shape); the backend then refuses it unless it gets the client's shape.

use std::cell::OnceCell;
use std::collections::VecDeque;

use super::link::Link;
use super::mentions::Mentions;
use super::message::{Request, text_of};
use super::names::Names;
use super::portals::Portals;
use super::queue::{Reply, Sender, Undo};
use super::registry::ServerName;
use super::shape::{Shape, SharedShape};
use super::type_oids::{TypeOids, TypeUse};
use crate::lexer::{self, Kind};
use crate::memory::Charge;
use crate::wire::{self, SqlError};

/// A client's unnamed statement.
#[derive(Default)]
pub(super) struct Unnamed {
    /// As for a named statement; empty if there is none, or it was too large to keep.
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

/// One client's statements and portals.
#[derive(Default)]
pub(super) struct Statements {
    pub(super) names: Names,
    pub(super) unnamed: Unnamed,
    pub(super) portals: Portals,
    pub(super) type_oids: TypeOids,
    /// The shape that the backend is describing.
    pub(super) described: Shape,
    /// The names in the DEALLOCATE statements of the running text that have not completed.
    pub(super) deallocating: VecDeque<Vec<u8>>,
}

impl Statements {
    fn restore_unnamed(&self, link: &Link, sender: &mut Sender<'_>) {
        let unnamed = &self.unnamed;
        if unnamed.definition.is_empty() {
            sender.close(b"", Undo::Unnamed);
        } else if unnamed.shape.holds_in(link.catalog) {
            sender.prepare_as(b"", &unnamed.definition, &unnamed.shape, Undo::Unnamed);
        } else {
            sender.send(b'P', &[b"\0", &unnamed.definition], Reply::Parsed, Undo::Unnamed);
        }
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

    /// Takes RowDescription or NoData, which ends a description.
    pub(super) fn receive_shape(&mut self, undo: Option<&Undo>, link: &Link, body: &[u8]) {
        match undo {
            Some(Undo::Shape(shape)) => {
                self.described.complete(body, link.catalog);
                let bytes = self.described.parameters.capacity() + 4 * self.described.columns.capacity();
                self.described.memory = Charge::new(bytes);
                // The first description is the one that counts.
                _ = shape.set(std::mem::take(&mut self.described));
            }
            Some(Undo::UnnamedShape(serial))
                if *serial == self.unnamed.serial && self.unnamed.shape.catalog == 0 =>
            {
                self.described.settings.clear();
                self.described.complete(body, link.catalog);
                std::mem::swap(&mut self.described, &mut self.unnamed.shape);
            }
            _ => {}
        }
    }

    /// Makes sure that the backend has the statement that the client names, and no other under that name. Gives the
    /// backend's name for it, if that is another.
    pub(super) fn resolve(
        &mut self,
        link: &mut Link,
        name: &[u8],
        now: u64,
        sender: &mut Sender<'_>,
    ) -> Result<(Option<ServerName>, lexer::Statement), SqlError> {
        if name.is_empty() {
            self.type_oids.note_statement(self.unnamed.type_use)?;
            self.unnamed.is_unused = false;
            if !std::mem::replace(&mut self.unnamed.is_on_backend, true) {
                self.restore_unnamed(link, sender);
            }
            return Ok((None, self.unnamed.statement));
        }
        let Some(named) = self.names.get_mut(name) else {
            // A statement made by PREPARE, or none at all; but never one of another client.
            return Ok((ServerName::in_place_of(name), lexer::Statement::of(Kind::Other)));
        };
        self.type_oids.note_statement(named.statement.type_use)?;
        // After a move to another group, the same types have other OIDs.
        let shape = named.shape.get();
        if shape.is_some_and(|shape| shape.catalog != link.catalog) {
            named.shape = SharedShape::default();
        }
        let id = named.statement.id;
        if !link.copies.reuse(named) {
            sender.close_copies(link.copies.add(named, now, link.batch));
            sender.prepare_again(link.catalog, &ServerName::of(&id).0, named, Undo::Closed(id));
        }
        Ok((Some(ServerName::of(&id)), named.statement.summary))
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
