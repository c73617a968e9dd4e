//! A block that no backend has begun: the router has answered its `BEGIN` itself, or has lost the backend that did.
//!
//! The `BEGIN` goes to the next backend in front of the block's first request. If it fails, that request would commit by
//! itself. So a mark in its text makes the backend exit then.

use pg_ha_router_api::backend::{BEGIN_ALONE, BEGIN_WITH_REQUEST};

use super::transaction::IN_BLOCK;
use crate::wire::{self, HEADER};

/// No request that only begins a block is longer.
pub(super) const MAX_REQUEST: usize = 256;
const SYNC: &[u8] = b"S\0\0\0\x04";
/// An Execute of the unnamed portal without a limit, and a Sync.
const EXECUTE_AND_SYNC: &[u8] = b"E\0\0\0\x09\0\0\0\0\0S\0\0\0\x04";
const DESCRIBE_PORTAL: &[u8] = b"D\0\0\0\x06P\0";

/// The transaction modes. None of them can fail on a primary, outside a block.
const MODES: [&str; 8] = [
    "isolation level read committed",
    "isolation level repeatable read",
    "isolation level serializable",
    "isolation level read uncommitted",
    "read write",
    "read only",
    "deferrable",
    "not deferrable",
];

/// The rest of `text` after these words, and after the spaces that follow them.
fn after<'a>(text: &'a [u8], words: &str) -> Option<&'a [u8]> {
    let (start, rest) = text.split_at_checked(words.len())?;
    let is_whole = matches!(rest.first(), None | Some(b' ' | b',' | b';'));
    (is_whole && start.eq_ignore_ascii_case(words.as_bytes())).then(|| rest.trim_ascii_start())
}

/// The command tag of a text that is one `BEGIN` as drivers write it.
pub(super) fn completion(text: &[u8]) -> Option<&'static [u8]> {
    let (tag, mut rest): (&[u8], _) = match after(text, "begin") {
        Some(rest) => (
            b"BEGIN\0",
            after(rest, "transaction").or(after(rest, "work")).unwrap_or(rest),
        ),
        None => (b"START TRANSACTION\0", after(text, "start transaction")?),
    };
    while !matches!(rest.trim_ascii_end(), b"" | b";") {
        rest = MODES.iter().find_map(|mode| after(rest, mode))?;
        if let Some(next) = rest.strip_prefix(b",") {
            rest = next.trim_ascii_start();
            MODES.iter().find_map(|mode| after(rest, mode))?;
        }
    }
    Some(tag)
}

/// A whole request that runs one unnamed statement without parameters.
///
/// A named `BEGIN` goes to a backend. pgbench uses one, and blocks its thread while it prepares a later statement of the
/// block. Without a backend of its own, it would wait there for its other connections.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Form<'a> {
    Query(&'a [u8]),
    Extended {
        /// The text and the types of its Parse.
        definition: &'a [u8],
        is_described: bool,
    },
}

fn first_message(input: &[u8], wanted: u8) -> Option<(&[u8], &[u8])> {
    let (tag, body) = wire::message(input, MAX_REQUEST).ok()??;
    (tag == wanted).then(|| (body, &input[HEADER + body.len()..]))
}

impl<'a> Form<'a> {
    /// None if its Parse declares a parameter.
    pub(super) fn text(&self) -> Option<&'a [u8]> {
        match *self {
            Form::Query(text) => Some(text),
            Form::Extended { definition, .. } => definition.strip_suffix(b"\0\0\0"),
        }
    }

    /// Writes what a server would answer.
    pub(super) fn put_answer(&self, tag: &[u8], to_client: &mut Vec<u8>) {
        if let Form::Extended { is_described, .. } = *self {
            wire::put(to_client, b'1', &[]);
            wire::put(to_client, b'2', &[]);
            if is_described {
                wire::put(to_client, b'n', &[]);
            }
        }
        wire::put(to_client, b'C', &[tag]);
        wire::put_ready(to_client, IN_BLOCK);
    }

    /// None unless `input` is exactly one such request.
    pub(super) fn read(input: &'a [u8]) -> Option<Self> {
        if let Some((body, rest)) = first_message(input, b'Q') {
            return body
                .strip_suffix(b"\0")
                .filter(|_| rest.is_empty())
                .map(Form::Query);
        }
        let (parse, input) = first_message(input, b'P')?;
        let definition = parse.strip_prefix(b"\0")?;
        let (bind, rest) = first_message(input, b'B')?;
        let formats = bind.strip_prefix(b"\0\0")?;
        let has_no_parameters = matches!(formats, [0, 0, 0, 0, 0, 0] | [0, 0, 0, 0, 0, 1, 0, 0 | 1]);
        let is_described = rest.starts_with(DESCRIBE_PORTAL);
        let ends_there = rest.strip_prefix(DESCRIBE_PORTAL).unwrap_or(rest) == EXECUTE_AND_SYNC;
        (has_no_parameters && ends_there).then_some(Form::Extended {
            definition,
            is_described,
        })
    }
}

/// Writes the `BEGIN` for a backend. `input` is what the client has sent after it.
pub(super) fn put_marked(text: &[u8], input: &[u8], to_server: &mut Vec<u8>) {
    // The backend then sends its answer with the request's, so one must be due.
    let has_request =
        input.ends_with(SYNC) || matches!(wire::message(input, usize::MAX), Ok(Some((b'Q', _))));
    let mark = if has_request {
        BEGIN_WITH_REQUEST
    } else {
        BEGIN_ALONE
    };
    let end_of_comment: &[u8] = if text.contains(&b'-') { b"\n" } else { b"" };
    wire::put(to_server, b'Q', &[text, end_of_comment, mark.as_bytes(), b"\0"]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::Session;

    #[test]
    fn the_forms_of_drivers_are_known() {
        for text in [
            "BEGIN",
            "begin;",
            "BEGIN ;",
            "BEGIN TRANSACTION",
            "begin work",
            "BEGIN ISOLATION LEVEL SERIALIZABLE READ ONLY DEFERRABLE",
            "BEGIN READ WRITE, NOT DEFERRABLE;",
        ] {
            assert_eq!(completion(text.as_bytes()), Some(&b"BEGIN\0"[..]), "{text}");
        }
        let start = completion(b"START TRANSACTION ISOLATION LEVEL READ COMMITTED");
        assert_eq!(start, Some(&b"START TRANSACTION\0"[..]));
    }

    #[test]
    fn no_other_text_is() {
        for text in [
            "",
            "BEGINS",
            "BEGIN,",
            "BEGIN; SELECT 1",
            "BEGIN; READ ONLY",
            "BEGIN READ ONLY,",
            "BEGIN READ ONLY,;",
            "BEGIN , READ ONLY",
            "BEGIN READONLY",
            "BEGIN WORK TRANSACTION",
            "BEGIN ISOLATION LEVEL",
            "BEGIN \0",
            "START",
            "START TRANSACTION WORK",
            "/* */ BEGIN",
        ] {
            assert_eq!(completion(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn a_request_with_any_other_byte_is_left_to_the_server() {
        let mut request = Vec::new();
        wire::put(&mut request, b'P', &[b"\0BEGIN\0\0\0"]);
        wire::put(&mut request, b'B', &[&[0; 8]]);
        request.extend_from_slice(DESCRIBE_PORTAL);
        request.extend_from_slice(EXECUTE_AND_SYNC);
        let defers = |request: &[u8]| {
            let mut session = Session::new(1, 1, ";".into());
            session.inherit_check(1, 1);
            session.defer_begin(request, &mut Vec::new())
        };
        assert!(defers(&request));
        for index in 0..request.len() {
            assert!(!defers(&request[..index]), "cut at {index}");
            for bit in [1, 2, 4, 8, 16, 64, 128] {
                let mut changed = request.clone();
                changed[index] ^= bit;
                assert!(!defers(&changed), "bit {bit} of byte {index}");
            }
        }
    }
}
