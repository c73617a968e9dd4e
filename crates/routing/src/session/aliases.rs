//! SQL that refers to the statements of the protocol: EXECUTE, DEALLOCATE, PREPARE and `pg_prepared_statements`.
//!
//! Before such a text runs, the backend gets an *alias*: a statement under the client's own name. The server then finds
//! it, or complains about it, by itself. Aliases are closed before the backend serves its next transaction.

use std::collections::HashSet;

use pg_ha_router_api::backend::STATEMENT_PREFIX;
use pg_ha_router_api::directive::{self, Directive, ListedStatement};

use super::link::Link;
use super::mentions::Mentions;
use super::message::{Request, text_of};
use super::outstanding::Outstanding;
use super::queue::{Sender, Undo};
use super::registry::Named;
use super::statements::Statements;
use crate::lexer::Kind;
use crate::lexer::uses::{self, Use, Verb};
use crate::memory;
use crate::wire::{self, SqlError};

/// What a message needs on the backend.
pub(super) struct References {
    uses: Vec<Use>,
    lists_statements: bool,
}

/// Whether the backend's copy of a statement was sent in an earlier batch, which may yet fail.
fn is_unsettled(link: &Link, named: &Named) -> bool {
    link.settled_batch < link.batch
        && (link.copies.batch_of(&named.statement.id))
            .is_some_and(|batch| (link.settled_batch..link.batch).contains(&batch))
}

impl Statements {
    /// What a message needs on the backend, and whether its handling depends on the outcome of earlier messages.
    pub(super) fn dependencies(&self, link: &Link, request: &Request<'_>) -> (Option<References>, bool) {
        let is_conforming = link.parameters.syntax.is_conforming != Some(false);
        let second = || wire::string(request.head).map_or(&[][..], |(_, rest)| rest);
        let name = match (request.tag, request.head) {
            _ if self.names.is_empty() => return (None, false),
            (b'Q', text) => {
                let text = text_of(text);
                let uses = uses::may_have_uses(text).then(|| uses::uses(text, is_conforming).collect());
                let references =
                    self.references(uses.unwrap_or_default(), uses::lists_statements(text), true);
                let has_references = references.is_some();
                return (references, has_references);
            }
            (b'P', head) => text_of(head),
            (b'B', _) => text_of(second()),
            (b'D' | b'C', [b'S', name @ ..]) => text_of(name),
            _ => return (None, false),
        };
        let named = (!name.is_empty()).then(|| self.names.get(name)).flatten();
        let references = |mentions: &Mentions| {
            let uses = Vec::from_iter(mentions.first_use[usize::from(is_conforming)].clone());
            // Only a Bind runs its statement.
            self.references(uses, mentions.lists_statements, request.tag == b'B')
        };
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
            _ => is_deallocating || named.is_some_and(|named| is_unsettled(link, named)),
        };
        (references, is_dependent)
    }

    fn references(&self, uses: Vec<Use>, names_list: bool, may_list: bool) -> Option<References> {
        let executes_list = |(verb, name): &Use| {
            let named = self.names.get(name).filter(|_| *verb == Verb::Execute);
            named.is_some_and(|named| named.statement.mentions.lists_statements)
        };
        let lists_statements = may_list && (names_list || uses.iter().any(executes_list));
        (lists_statements || !uses.is_empty()).then_some(References {
            uses,
            lists_statements,
        })
    }

    /// Sends what a text needs. Returns whether the server may answer that with an error.
    pub(super) fn provide(
        &mut self,
        link: &mut Link,
        references: References,
        now: u64,
        outstanding: &mut Outstanding,
        sender: &mut Sender<'_>,
    ) -> Result<bool, SqlError> {
        let mut may_fail = references.lists_statements;
        if references.lists_statements {
            // The texts are copied, escaped to three times their length, and copied again.
            memory::check(0, 8 * self.names.bytes())?;
            sender.direct_within(&Directive::List(self.list(now)));
        }
        let mut provided = HashSet::new();
        for (verb, name) in &references.uses {
            let Some(named) = self.names.get(name) else {
                continue;
            };
            if name.starts_with(STATEMENT_PREFIX.as_bytes()) || !provided.insert(name) {
                continue;
            }
            link.aliases.insert(name[..].into());
            if *verb == Verb::Execute {
                // Unlike PREPARE, the protocol can prepare any statement.
                let summary = named.statement.summary;
                if summary.calls_own || !matches!(summary.kind, Kind::Read | Kind::Write) {
                    outstanding.facts.earlier_is_untagged = true;
                    outstanding.lose_track();
                }
                sender.prepare_again(link.catalog, name, named, Undo::Nothing);
                memory::check(0, 2 * sender.out.len())?;
                may_fail = true;
            } else {
                sender.prepare_empty(name);
            }
        }
        self.expect_deallocations(references.uses);
        Ok(may_fail)
    }

    /// Takes the uses of the text that is about to run.
    pub(super) fn expect_deallocations(&mut self, uses: impl IntoIterator<Item = Use>) {
        let deallocated = uses.into_iter().filter(|(verb, _)| *verb == Verb::Deallocate);
        self.deallocating = deallocated.map(|(_, name)| name).collect();
    }

    /// Follows what a CommandComplete says about the client's statements.
    #[inline]
    pub(super) fn note_completion(&mut self, aliases: &mut HashSet<Box<[u8]>>, body: &[u8]) {
        let drops_all = matches!(body, b"DEALLOCATE ALL\0" | b"DISCARD ALL\0");
        if (drops_all || body == b"DEALLOCATE\0")
            && let Some(name) = self.deallocating.pop_front()
        {
            aliases.remove(&*name);
            self.names.set(&name, None);
        }
        if drops_all {
            self.names.clear();
            *aliases = HashSet::new();
        }
    }

    fn list(&self, now: u64) -> Vec<ListedStatement> {
        let mut all: Vec<_> = self.names.confirmed().collect();
        all.sort_by_key(|(_, named)| named.parsed_at);
        let rows = all.into_iter().map(|(name, named)| {
            let shape = named.shape.get();
            ListedStatement {
                name: name.to_vec(),
                text: named.statement.text().to_vec(),
                encoding: shape
                    .and_then(|shape| directive::client_encoding(&shape.settings))
                    .unwrap_or_default(),
                age: now.saturating_sub(named.parsed_at),
                parameters: shape.map(|shape| shape.parameter_types()).unwrap_or_default(),
                columns: shape.map(|shape| shape.columns.clone()).unwrap_or_default(),
            }
        });
        rows.collect()
    }
}
