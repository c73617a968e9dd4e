//! A statement's mentions of other prepared statements.

use super::message::MAX_NAMES;
use crate::lexer::uses::{self, Use};

/// What the text of a Parse says about other statements. It is read once, however often the statement is bound.
#[derive(Default)]
pub(super) struct Mentions {
    /// With `standard_conforming_strings` off and on. The server refuses a Parse of several commands before it looks at
    /// any name, so the first use is the only one that can matter.
    pub(super) first_use: [Option<Use>; 2],
    pub(super) lists_statements: bool,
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
            first_use: if uses::may_have_uses(text) {
                [false, true].map(first_use)
            } else {
                [None, None]
            },
            lists_statements: uses::lists_statements(text),
        }
    }
}
