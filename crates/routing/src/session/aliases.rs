//! SQL that refers to the statements of the protocol: EXECUTE, DEALLOCATE, PREPARE and `pg_prepared_statements`.
//!
//! Before such a text runs, the backend gets an *alias*: a statement under the client's own name. The server then finds
//! it, or complains about it, by itself. Aliases are closed before the backend serves its next transaction.

use pg_ha_router_api::backend::STATEMENT_PREFIX;
use pg_ha_router_api::directive::{self, Directive, ListedStatement};

use super::statements::text_of;
use super::{Link, Reply, Session, Undo};
use crate::lexer::uses::{self, Verb};
use crate::wire;

/// What a text needs on the backend.
#[derive(Default)]
pub(super) struct References {
    uses: Vec<(Verb, Vec<u8>)>,
    lists_statements: bool,
}

/// Whether a text may have [`References`].
pub(super) fn may_refer(text: &[u8]) -> bool {
    uses::may_have_uses(text) || uses::lists_statements(text)
}

impl Session {
    /// None if the text needs nothing.
    pub(super) fn references(&self, link: &Link, text: &[u8]) -> Option<References> {
        if self.named.is_empty() {
            return None;
        }
        let mut references = References::default();
        if uses::may_have_uses(text) {
            let is_conforming = link.parameter(b"standard_conforming_strings") != Some(b"off");
            references.uses = uses::uses(text, is_conforming);
        }
        let executes_list = references.uses.iter().any(|(verb, name)| {
            let named = self.named.get(&name[..]).filter(|_| *verb == Verb::Execute);
            named.is_some_and(|named| uses::lists_statements(&named.statement.definition))
        });
        references.lists_statements =
            link.takes_directives() && (executes_list || uses::lists_statements(text));
        (references.lists_statements || !references.uses.is_empty()).then_some(references)
    }

    /// Sends what a text needs. Returns whether the server may answer that with an error.
    pub(super) fn provide(
        &mut self,
        link: &mut Link,
        references: References,
        now: u64,
        out: &mut Vec<u8>,
    ) -> bool {
        let mut may_fail = references.lists_statements;
        if references.lists_statements {
            let list = self.list(now);
            self.direct_within(&Directive::List(list), out);
        }
        for (index, (_, name)) in references.uses.iter().enumerate() {
            let is_same = |(_, other): &(Verb, Vec<u8>)| other == name;
            let Some(named) = self.named.get(&**name).cloned() else {
                continue;
            };
            if references.uses[..index].iter().any(is_same) || name.starts_with(STATEMENT_PREFIX.as_bytes()) {
                continue;
            }
            if references.uses[index].0 == Verb::Execute {
                link.aliases.insert(name[..].into());
                self.prepare_again(link, name, &named, Undo::Nothing, out);
                may_fail = true;
            } else {
                self.put_empty_alias(link, name, out);
            }
        }
        let deallocated = references
            .uses
            .into_iter()
            .filter(|(verb, _)| *verb == Verb::Deallocate);
        self.deallocating = deallocated.map(|(_, name)| name).collect();
        may_fail
    }

    /// An alias that only has to exist. Even a failed transaction accepts it.
    pub(super) fn put_empty_alias(&mut self, link: &mut Link, name: &[u8], out: &mut Vec<u8>) {
        link.aliases.insert(name.into());
        self.close_hidden(name, Undo::Nothing, out);
        wire::put(out, b'P', &[name, b"\0\0\0\0"]);
        self.expect(Reply::Parsed, false, Undo::Nothing);
    }

    /// The server has completed the next DEALLOCATE of the running text.
    pub(super) fn note_deallocation(&mut self, link: &mut Link) {
        if let Some(name) = self.deallocating.pop_front() {
            link.aliases.remove(&*name);
            self.set_name(&name, None);
        }
    }

    fn list(&self, now: u64) -> Vec<ListedStatement> {
        let mut all: Vec<_> = self.named.iter().collect();
        all.sort_by_key(|(_, named)| named.parsed_at);
        let rows = all.into_iter().map(|(name, named)| ListedStatement {
            name: name.to_vec(),
            text: text_of(&named.statement.definition).to_vec(),
            encoding: named
                .shape
                .get()
                .and_then(|shape| directive::client_encoding(&shape.settings))
                .unwrap_or_default(),
            age: now.saturating_sub(named.parsed_at),
            parameters: named
                .shape
                .get()
                .map(|shape| shape.parameter_types())
                .unwrap_or_default(),
            columns: named
                .shape
                .get()
                .map(|shape| shape.columns.clone())
                .unwrap_or_default(),
        });
        rows.collect()
    }
}
