//! Long texts: a query or an unnamed statement that passes without being kept is scanned on its way.

use super::Session;
use crate::lexer::{Scanner, Statement, Syntax};

/// What the statements of a long text are needed for.
pub(super) enum Purpose {
    /// The backend runs them.
    Query,
    /// The first is the unnamed statement.
    Parse(Option<Statement>),
}

pub(super) struct LongText {
    /// The bytes of the message that lie before the text, and have not passed.
    header: usize,
    scanner: Scanner,
    purpose: Purpose,
}

impl LongText {
    pub(super) fn new(header: usize, syntax: Syntax, purpose: Purpose) -> Box<LongText> {
        Box::new(LongText {
            header,
            scanner: Scanner::new(syntax),
            purpose,
        })
    }
}

impl Session {
    /// Forwards or drops as much of the client's present message as `input` has, and gives the rest of `input`.
    #[inline]
    pub(super) fn pass_request<'a>(&mut self, input: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
        let rest = self.request.pass(input, out);
        if let Some(text) = self.long_text.take() {
            self.scan_long_text(text, &input[..input.len() - rest.len()]);
        }
        rest
    }

    #[cold]
    fn scan_long_text(&mut self, mut text: Box<LongText>, bytes: &[u8]) {
        let (header, bytes) = bytes.split_at(text.header.min(bytes.len()));
        text.header -= header.len();
        let is_last = self.request.length == 0;
        let mut each = |statement: Statement| match &mut text.purpose {
            Purpose::Query => self.note_statement(statement),
            Purpose::Parse(first) => _ = first.get_or_insert(statement),
        };
        text.scanner.feed(bytes, &mut each);
        if !is_last {
            self.long_text = Some(text);
            return;
        }
        text.scanner.finish(&mut each);
        if let Purpose::Parse(first) = text.purpose {
            self.unnamed.statement = first.unwrap_or_default();
        }
    }
}
