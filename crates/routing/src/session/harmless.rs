//! Harmless requests: those that run no statement, such as a lone Sync, a Close, a preparation or an empty ping.
//!
//! Drivers send them around other requests without waiting. After a loss, only a request that was under way alone has an
//! outcome, or can be sent again. So a backend never has a harmless request together with another kind: the later one waits.

use super::message::text_of;
use super::outline::Outline;
use crate::lexer::{self, Kind, Syntax};
use crate::wire::{self, HEADER};

/// A longer text is not examined twice, and counts as a statement.
const LONGEST_PING: usize = 256;
/// The router looks no further for the first statement of a request.
const MAX_AHEAD: usize = 64 << 10;

/// What the first request in a client's input is.
enum Ahead {
    /// It ends after so many bytes.
    Harmless(usize),
    Statement,
    /// It is harmless so far, but too long, or its client waits for an answer before it sends the rest.
    Open,
    /// More input will tell.
    Incomplete,
}

fn look_ahead(input: &[u8], syntax: Syntax) -> Ahead {
    let mut end = 0;
    while let Ok(Some((tag, length))) = wire::header(&input[end..]) {
        match tag {
            b'H' if end > 0 => return Ahead::Open,
            b'Q' if length > LONGEST_PING => return Ahead::Statement,
            b'Q' | b'S' | b'H' | b'C' | b'P' | b'D' if end + length > MAX_AHEAD => return Ahead::Open,
            b'Q' | b'S' | b'H' | b'C' | b'P' | b'D' => {}
            _ => return Ahead::Statement,
        }
        let Some(body) = input.get(end + HEADER..end + HEADER + length) else {
            return Ahead::Incomplete;
        };
        end += HEADER + length;
        match tag {
            b'Q' if lexer::kind_of_query(text_of(body), syntax) != Kind::Empty => return Ahead::Statement,
            b'Q' | b'S' => return Ahead::Harmless(end),
            _ => {}
        }
    }
    // The session reports a header that is invalid when it gets there.
    match wire::header(&input[end..]) {
        Ok(_) => Ahead::Incomplete,
        Err(_) => Ahead::Statement,
    }
}

/// When a message may go to the backend.
#[derive(PartialEq, Eq)]
pub(super) enum Turn {
    Now,
    AfterReplies,
    /// That depends on what its client sends next, unless the replies come first.
    Undecided,
}

/// The turn of the message at the start of `input`, which follows a whole request that is not answered yet.
pub(super) fn turn_behind(previous: &Outline, input: &[u8], syntax: Syntax) -> Turn {
    if matches!(input.first(), Some(b'H' | b'X' | b'd' | b'c' | b'f')) {
        return Turn::Now;
    }
    match (look_ahead(input, syntax), previous.is_harmless()) {
        (Ahead::Incomplete, _) => Turn::Undecided,
        (Ahead::Harmless(_), true) | (Ahead::Statement, false) => Turn::Now,
        _ => Turn::AfterReplies,
    }
}

/// Whether `input` is nothing but whole harmless requests.
pub(super) fn is_all(mut input: &[u8], syntax: Syntax) -> bool {
    while let Ahead::Harmless(length) = look_ahead(input, syntax) {
        input = &input[length..];
    }
    input.is_empty()
}
