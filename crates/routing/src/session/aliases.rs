//! SQL that refers to the statements of the protocol: EXECUTE, DEALLOCATE, PREPARE and `pg_prepared_statements`.
//!
//! Before such a text runs, the backend gets an *alias*: a statement under the client's own name. The server then finds
//! it, or complains about it, by itself. Aliases are closed before the backend serves its next transaction.

use std::collections::HashSet;

use pg_ha_router_api::backend::STATEMENT_PREFIX;
use pg_ha_router_api::directive::{self, Directive, ListedStatement};

use super::requests::MAX_NAMES;
use super::{Link, Reply, Session, Undo};
use crate::lexer::Kind;
use crate::lexer::uses::{self, Use, Verb};
use crate::wire;

/// What the text of a Parse says about other statements. It is read once, however often the statement is bound.
#[derive(Default)]
pub(super) struct Mentions {
    /// With `standard_conforming_strings` off and on. The server refuses a Parse of several commands before it looks at
    /// any name, so the first use is the only one that can matter.
    first_use: [Option<Use>; 2],
    lists_statements: bool,
}

impl Mentions {
    pub(super) fn of(text: &[u8]) -> Mentions {
        let first_use = |is_conforming| {
            let (verb, mut name) = uses::uses(text, is_conforming).next()?;
            // Each Bind looks it up.
            name.truncate(MAX_NAMES);
            Some((verb, name))
        };
        Mentions {
            first_use: match uses::may_have_uses(text) {
                true => [false, true].map(first_use),
                false => [None, None],
            },
            lists_statements: uses::lists_statements(text),
        }
    }
}

/// What a message needs on the backend.
pub(super) struct References {
    uses: Vec<Use>,
    lists_statements: bool,
}

fn is_conforming(link: &Link) -> bool {
    link.parameter(b"standard_conforming_strings") != Some(b"off")
}

impl Session {
    /// What a simple query needs, if anything.
    pub(super) fn query_references(&self, link: &Link, text: &[u8]) -> Option<References> {
        let uses = match uses::may_have_uses(text) {
            true => uses::uses(text, is_conforming(link)).collect(),
            false => Vec::new(),
        };
        self.references(uses, uses::lists_statements(text), true)
    }

    /// What a Parse, Describe or Bind needs, if anything. Only the last `runs` its statement.
    pub(super) fn statement_references(
        &self,
        link: &Link,
        mentions: &Mentions,
        runs: bool,
    ) -> Option<References> {
        let first_use = match &mentions.first_use {
            [None, None] => None,
            by_setting => by_setting[usize::from(is_conforming(link))].clone(),
        };
        self.references(Vec::from_iter(first_use), mentions.lists_statements, runs)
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
        out: &mut Vec<u8>,
    ) -> bool {
        let mut may_fail = references.lists_statements;
        if references.lists_statements {
            let list = self.list(now);
            self.direct_within(&Directive::List(list), out);
        }
        let mut provided = HashSet::new();
        for (verb, name) in &references.uses {
            let Some(named) = self.names.get(name).cloned() else {
                continue;
            };
            if name.starts_with(STATEMENT_PREFIX.as_bytes()) || !provided.insert(name) {
                continue;
            }
            if *verb == Verb::Execute {
                // Unlike PREPARE, the protocol can prepare any statement.
                let summary = named.statement.summary;
                if summary.calls_own || !matches!(summary.kind, Kind::Read | Kind::Write) {
                    self.outstanding.facts.earlier_is_untagged = true;
                    self.outstanding.lose_track();
                }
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
    pub(super) fn note_deallocation(&mut self, aliases: &mut HashSet<Box<[u8]>>) {
        if let Some(name) = self.deallocating.pop_front() {
            aliases.remove(&*name);
            self.names.set(&name, None);
        }
    }

    fn list(&self, now: u64) -> Vec<ListedStatement> {
        let mut all: Vec<_> = self.names.confirmed().collect();
        all.sort_by_key(|(_, named)| named.parsed_at);
        let rows = all.into_iter().map(|(name, named)| ListedStatement {
            name: name.to_vec(),
            text: named.statement.text().to_vec(),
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
