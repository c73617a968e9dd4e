//! A client's portals, as far as the router must know what an Execute runs.

use std::collections::HashMap;

use pg_ha_router_api::directive::digest;

use crate::lexer::{Kind, Statement};

/// What a portal without an entry runs. Drivers name a portal to fetch its rows in parts, and so does DECLARE.
const USUAL: Statement = Statement::of(Kind::Write);
/// A Bind that fails has an entry too, so the server does not limit them.
const MAX_NAMED: usize = 256;

#[derive(Default)]
pub(super) struct Portals {
    unnamed: Statement,
    /// Only those that run neither a query nor a write, by the digests of their names.
    named: HashMap<u64, Statement>,
    /// One of those has no entry.
    is_incomplete: bool,
}

impl Portals {
    pub(super) fn bind(&mut self, name: &[u8], statement: Statement) {
        if name.is_empty() {
            self.unnamed = statement;
        } else if matches!(statement.kind, Kind::Read | Kind::Write) && !statement.calls_own {
            self.close(name);
        } else if self.named.len() < MAX_NAMED {
            self.named.insert(digest(name), statement);
        } else {
            self.close(name);
            self.is_incomplete = true;
        }
    }

    pub(super) fn get(&self, name: &[u8]) -> Statement {
        if name.is_empty() {
            return self.unnamed;
        }
        match self.named.get(&digest(name)) {
            Some(statement) => *statement,
            None if self.is_incomplete => Statement::default(),
            None => USUAL,
        }
    }

    pub(super) fn close(&mut self, name: &[u8]) {
        if !self.named.is_empty() {
            self.named.remove(&digest(name));
        }
    }

    /// Their transaction has ended.
    pub(super) fn clear(&mut self) {
        self.unnamed = USUAL;
        self.is_incomplete = false;
        if self.named.capacity() > 0 {
            self.named = HashMap::new();
        }
    }
}
