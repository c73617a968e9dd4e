//! A client's message, as far as the router reads it. The rest passes, and a long text is scanned on its way.

use crate::lexer::{Scanner, Syntax};
use crate::wire::{self, HEADER, SqlError};

/// The names in a message must lie within this many bytes.
pub(super) const MAX_NAMES: usize = 4096;
/// A longer simple query is only [scanned](LongText) as it passes.
const MAX_QUERY: usize = 32 << 10;
/// A longer unnamed statement passes without being kept.
const MAX_UNNAMED: usize = 1 << 20;
/// A longer named statement is refused.
const MAX_NAMED: usize = 16 << 20;

/// As much of a client's message as the router must read.
pub(super) struct Request<'a> {
    pub(super) tag: u8,
    /// The length of the whole body.
    pub(super) length: usize,
    /// The start of the body.
    pub(super) head: &'a [u8],
    /// The same, but of a long query more than nothing.
    pub(super) start: &'a [u8],
}

impl<'a> Request<'a> {
    /// The first message, once enough of it is there.
    pub(super) fn read(input: &'a [u8]) -> Result<Option<Request<'a>>, SqlError> {
        let Some((tag, length)) = wire::header(input)? else {
            return Ok(None);
        };
        let body = &input[HEADER..];
        let needed = match tag {
            b'P' if length > MAX_UNNAMED && body.first().is_none_or(|byte| *byte == 0) => 1,
            b'P' if length > MAX_NAMED => {
                return Err(SqlError::new("54000", "prepared statement is too long")
                    .detail("The router takes named statements of at most 16 MB."));
            }
            b'P' => length,
            b'Q' if length <= MAX_QUERY => length,
            b'B' => length.min(MAX_NAMES),
            b'C' | b'D' | b'E' if length <= MAX_NAMES => length,
            b'S' | b'H' | b'X' | b'c' if length == 0 => 0,
            b'Q' | b'F' | b'd' | b'f' => 0,
            b'C' | b'D' | b'E' | b'S' | b'H' | b'X' | b'c' => {
                return Err(SqlError::protocol("invalid message length"));
            }
            _ => return Err(SqlError::protocol(format!("invalid frontend message type {tag}"))),
        };
        let is_long_query = tag == b'Q' && needed < length;
        let wanted = if is_long_query { MAX_NAMES } else { needed };
        Ok(body.get(..wanted).map(|start| Request {
            tag,
            length,
            head: &start[..needed],
            start,
        }))
    }

    pub(super) fn is_whole(&self) -> bool {
        self.head.len() == self.length
    }

    /// The whole message, as it has yet to pass.
    pub(super) fn remainder(&self, is_forwarded: bool) -> Remainder {
        Remainder {
            length: HEADER + self.length,
            is_forwarded,
        }
    }
}

pub(super) fn string(input: &[u8]) -> Result<(&[u8], &[u8]), SqlError> {
    wire::string(input).ok_or_else(|| SqlError::protocol("invalid string in message"))
}

/// The SQL text of a definition or of a Query message.
pub(super) fn text_of(definition: &[u8]) -> &[u8] {
    wire::string(definition).map_or(definition, |(text, _)| text)
}

/// The part of a message that has not passed yet.
#[derive(Default)]
pub(super) struct Remainder {
    pub(super) length: usize,
    pub(super) is_forwarded: bool,
}

impl Remainder {
    /// Forwards or drops as much of it as `input` has, and gives the rest of `input`.
    pub(super) fn pass<'a>(&mut self, input: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
        let (part, rest) = input.split_at(self.length.min(input.len()));
        if self.is_forwarded {
            out.extend_from_slice(part);
        }
        self.length -= part.len();
        rest
    }
}

/// A query or an unnamed statement that passes without being kept.
pub(super) struct LongText {
    /// The bytes of the message that lie before the text, and have not passed.
    pub(super) header: usize,
    pub(super) scanner: Scanner,
    pub(super) is_query: bool,
    pub(super) has_statement: bool,
}

impl LongText {
    pub(super) fn new(is_query: bool, syntax: Syntax) -> Box<LongText> {
        Box::new(LongText {
            header: HEADER + usize::from(!is_query),
            scanner: Scanner::new(syntax),
            is_query,
            has_statement: false,
        })
    }
}
