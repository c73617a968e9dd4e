//! Splits a script of pg_dump's into statements and tokens. It assumes `standard_conforming_strings = on`.

use std::ops::Range;

/// Tokens up to a semicolon, or one line that is a psql command.
///
/// The body of a rule or of `BEGIN ATOMIC` has semicolons of its own, and counts as several statements. That does no
/// harm: the statements that are edited cannot stand in such a body.
pub(crate) struct Statement<'s> {
    /// Where it stands in the script, without the comments and white space around it.
    pub(crate) range: Range<usize>,
    /// With their quotes, and with the semicolon.
    pub(crate) tokens: Vec<&'s str>,
    /// Where each token begins in the script.
    pub(crate) starts: Vec<usize>,
}

pub(crate) fn statements(script: &str) -> impl Iterator<Item = Statement<'_>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let (mut tokens, mut starts) = (Vec::new(), Vec::new());
        let mut end = at;
        while let Some(rest) = script.get(at..).filter(|rest| !rest.is_empty()) {
            if let Some(length) = blank(rest.as_bytes()) {
                at += length;
                continue;
            }
            let is_command = tokens.is_empty() && rest.starts_with('\\');
            let length = match is_command {
                true => line(rest.as_bytes()),
                false => token(rest),
            };
            let token = rest.get(..length).unwrap_or(rest);
            tokens.push(token);
            starts.push(at);
            at += token.len();
            end = at;
            if is_command || token == ";" {
                break;
            }
        }
        let range = *starts.first()?..end;
        Some(Statement {
            range,
            tokens,
            starts,
        })
    })
}

fn line(rest: &[u8]) -> usize {
    rest.iter()
        .position(|byte| matches!(byte, b'\n' | b'\r'))
        .unwrap_or(rest.len())
}

/// The length of the white space or comment that begins here.
fn blank(rest: &[u8]) -> Option<usize> {
    match rest {
        [first, ..] if first.is_ascii_whitespace() => Some(1),
        [b'-', b'-', ..] => Some(line(rest)),
        [b'/', b'*', ..] => {
            let (mut at, mut depth) = (2, 1_usize);
            while depth > 0 && at < rest.len() {
                (at, depth) = match rest.get(at..at + 2) {
                    Some(b"/*") => (at + 2, depth + 1),
                    Some(b"*/") => (at + 2, depth - 1),
                    _ => (at + 1, depth),
                };
            }
            Some(at)
        }
        _ => None,
    }
}

fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// The length of the token that begins here. One that is not closed takes the rest.
fn token(rest: &str) -> usize {
    let bytes = rest.as_bytes();
    match bytes {
        [quote @ (b'\'' | b'"'), ..] => quoted(bytes, 1, *quote, false),
        [b'E' | b'e', b'\'', ..] => quoted(bytes, 2, b'\'', true),
        [b'$', ..] => dollar_quoted(rest).unwrap_or(1),
        [first, ..] if is_word(*first) => bytes
            .iter()
            .take_while(|byte| is_word(**byte) || **byte == b'$')
            .count(),
        _ => 1,
    }
}

fn quoted(bytes: &[u8], mut at: usize, quote: u8, backslash_escapes: bool) -> usize {
    while let Some(&byte) = bytes.get(at) {
        if byte == quote && bytes.get(at + 1) != Some(&quote) {
            return at + 1;
        }
        at += if byte == quote || backslash_escapes && byte == b'\\' {
            2
        } else {
            1
        };
    }
    bytes.len()
}

fn dollar_quoted(rest: &str) -> Option<usize> {
    let name = rest.bytes().skip(1).take_while(|byte| is_word(*byte)).count();
    let (tag, body) = rest.split_at_checked(name + 2)?;
    if !tag.ends_with('$') || tag.as_bytes().get(1).is_some_and(u8::is_ascii_digit) {
        return None;
    }
    Some(body.find(tag).map_or(rest.len(), |end| end + 2 * tag.len()))
}
