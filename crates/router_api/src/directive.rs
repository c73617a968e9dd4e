//! Directives: what a router tells a backend.
//!
//! A directive travels in the parameter types of a Parse message, whose statement never runs. So it takes no snapshot,
//! and shows neither in the log nor in `pg_stat_activity` or `pg_stat_statements`.

use std::io::Write;

use crate::backend::{Escaped, unescape};
use crate::outcome::{Bookmark, Question};

/// The name of the statement that carries a directive. The backend drops it at once.
pub const CARRIER: &str = "pg_ha_router_directive";
/// Its text between two transactions. Any error there ends the backend.
pub const TEXT_BETWEEN: &str = "DISCARD SEQUENCES /*pg_ha directive*/";
/// How that text begins. A router that is too old runs such a statement, with its order in the comment.
pub const BETWEEN_PREFIX: &str = "DISCARD SEQUENCES /*pg_ha ";
/// Its text among a client's messages. An empty statement is accepted in a failed transaction too.
pub const TEXT_WITHIN: &str = "/*pg_ha directive*/";
/// The name of the ParameterStatus message that answers [`Directive::Prepare`] with the values of [`PARSE_SETTINGS`].
pub const PARSE_REPORT: &str = "ha.router_parse";
/// The settings that change the meaning of a statement's text. When `search_path` or the role has changed, the server
/// analyzes a statement again by itself.
pub const PARSE_SETTINGS: [&str; 11] = [
    "array_nulls",
    "backslash_quote",
    "client_encoding",
    "DateStyle",
    "IntervalStyle",
    "lc_monetary",
    "standard_conforming_strings",
    "TimeZone",
    "timezone_abbreviations",
    "transform_null_equals",
    "xmloption",
];
/// The most bytes that one Parse message carries. A longer directive takes several.
const MAX_PART: usize = 4 * i16::MAX as usize;
/// Ends a part that is not the last.
const CONTINUED: &[u8] = b"++++";

/// A directive to a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Directive<'a> {
    /// Take on a client's session. The backend exits if it cannot.
    Adopt {
        /// The encoded [`crate::backend::SessionState`].
        state: &'a str,
        /// Encoded [`crate::sequences::SequenceValues`].
        sequences: &'a str,
        /// The client is new: make the checks of a login, and report what a login would find now.
        is_login: bool,
    },
    /// Take on these sequence values. The answer is sent with that of the client's request, which follows.
    Handover(&'a str),
    /// Wait briefly until this WAL position is replayed, and report the replay position. Among a client's messages, the
    /// backend waits longer, and then fails.
    Await(u64),
    /// A Parse and a Describe of this statement follow.
    Prepare {
        /// Its name on the backend.
        name: Vec<u8>,
        /// The [`result_digest`] that it must have, and the values of [`PARSE_SETTINGS`] to parse it with. None if the
        /// client prepares it for the first time.
        expected: Option<(u64, &'a str)>,
    },
    /// Show these in `pg_prepared_statements` until the transaction ends.
    List(Vec<ListedStatement>),
    /// Listen on this [list of channels](crate::listen) and no others, and send nothing: a shared listener has them too.
    Channels(&'a str),
    /// Send notifications, and put this [mark](crate::listen::mark_channel) among them.
    Mark(u64),
    /// Stop listening for a mark.
    Unmark {
        /// Its number.
        mark: u64,
        /// From now on a shared listener has all of the session's channels; otherwise it has none.
        is_shared: bool,
    },
    /// To a shared listener: change the channels by these two lists.
    Listen {
        /// The channels to listen on.
        added: &'a str,
        /// Those to listen on no longer.
        removed: &'a str,
    },
    /// To a shared listener: if the server is handing over, send its last notifications and report that.
    Drain,
    /// Send the [answer](crate::outcome::Answer) to this question.
    Outcome(Question),
    /// The request behind this directive's Sync is a second attempt, and must meet the same data.
    Repeat,
    /// Pass this [`Stall`](crate::statistics::Stall) on to the server's owner. It is JSON.
    Stall(Vec<u8>),
}

/// A client's row of `pg_prepared_statements`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListedStatement {
    /// The client's name for it.
    pub name: Vec<u8>,
    /// Its SQL.
    pub text: Vec<u8>,
    /// The `client_encoding` of its name and text. Empty if the server has not described it yet.
    pub encoding: Vec<u8>,
    /// The microseconds since it was prepared.
    pub age: u64,
    /// The types of its parameters.
    pub parameters: Vec<u32>,
    /// The types of its columns.
    pub columns: Vec<u32>,
}

impl<'a> Directive<'a> {
    fn write(&self, out: &mut Vec<u8>) -> std::io::Result<()> {
        match self {
            Directive::Adopt {
                state,
                sequences,
                is_login,
            } => {
                let verb = if *is_login { "login" } else { "adopt" };
                write!(out, "{verb} {state} {sequences}")
            }
            Directive::Handover(sequences) => write!(out, "handover {sequences}"),
            Directive::Await(position) => write!(out, "await {position:x}"),
            Directive::Prepare { name, expected } => {
                write!(out, "prepare :{}", Escaped(name))?;
                expected.map_or(Ok(()), |(result, settings)| write!(out, " {result:x} {settings}"))
            }
            Directive::List(statements) => {
                write!(out, "list")?;
                for statement in statements {
                    let (name, text) = (Escaped(&statement.name), Escaped(&statement.text));
                    let encoding = Escaped(&statement.encoding);
                    write!(out, " {name};{text};{encoding};{:x}", statement.age)?;
                    for types in [&statement.parameters, &statement.columns] {
                        write!(out, ";")?;
                        types.iter().try_for_each(|oid| write!(out, "{oid:x},"))?;
                    }
                }
                Ok(())
            }
            Directive::Channels(list) => write!(out, "channels :{list}"),
            Directive::Mark(mark) => write!(out, "mark {mark:x}"),
            Directive::Unmark { mark, is_shared } => write!(out, "unmark {mark:x} {is_shared}"),
            Directive::Listen { added, removed } => write!(out, "listen :{added} :{removed}"),
            Directive::Drain => write!(out, "drain"),
            Directive::Repeat => write!(out, "repeat"),
            Directive::Stall(json) => write!(out, "stall :{}", Escaped(json)),
            Directive::Outcome(Question { bookmark, pid }) => write!(out, "outcome {bookmark} {pid:x}"),
        }
    }

    /// Writes the Parse messages that carry it, with one of the two texts. Returns how many there are.
    pub fn put(&self, text: &str, out: &mut Vec<u8>) -> usize {
        let begin = |out: &mut Vec<u8>| {
            let message = out.len();
            for part in [
                &b"P\0\0\0\0"[..],
                CARRIER.as_bytes(),
                b"\0",
                text.as_bytes(),
                b"\0\0\0",
            ] {
                out.extend_from_slice(part);
            }
            (message, out.len())
        };
        let end = |out: &mut Vec<u8>, (message, payload): (usize, usize)| {
            let count = (out.len() - payload).div_ceil(4);
            out.resize(payload + 4 * count, b' ');
            let length = (out.len() - message - 1) as u32;
            out[message + 1..message + 5].copy_from_slice(&length.to_be_bytes());
            out[payload - 2..payload].copy_from_slice(&(count as u16).to_be_bytes());
        };
        let first = begin(out);
        // Writing to a vector cannot fail.
        _ = self.write(out);
        if out.len() - first.1 <= MAX_PART {
            end(out, first);
            return 1;
        }
        let payload = out.split_off(first.1);
        out.truncate(first.0);
        let parts = payload.chunks(MAX_PART - CONTINUED.len());
        let count = parts.len();
        for (index, part) in parts.enumerate() {
            let message = begin(out);
            out.extend_from_slice(part);
            if index + 1 < count {
                out.extend_from_slice(CONTINUED);
            }
            end(out, message);
        }
        count
    }

    /// Adds the parameter types of one Parse message to `payload`. Returns whether the directive is complete.
    pub fn receive(types: impl Iterator<Item = u32>, payload: &mut Vec<u8>) -> bool {
        payload.extend(types.flat_map(u32::to_be_bytes));
        let is_continued = payload.ends_with(CONTINUED);
        if is_continued {
            payload.truncate(payload.len() - CONTINUED.len());
        }
        !is_continued
    }

    /// Reads a complete payload.
    pub fn decode(payload: &'a [u8]) -> Option<Directive<'a>> {
        let mut words = str::from_utf8(payload).ok()?.split_ascii_whitespace();
        let number = |text: &str| u64::from_str_radix(text, 16).ok();
        let listed = |text: &str| {
            let types = |list: &str| {
                let oids = list.split_terminator(',');
                oids.map(|oid| number(oid)?.try_into().ok())
                    .collect::<Option<_>>()
            };
            let mut fields = text.split(';');
            Some(ListedStatement {
                name: unescape(fields.next()?)?,
                text: unescape(fields.next()?)?,
                encoding: unescape(fields.next()?)?,
                age: number(fields.next()?)?,
                parameters: types(fields.next()?)?,
                columns: types(fields.next()?)?,
            })
        };
        Some(match words.next()? {
            verb @ ("adopt" | "login") => Directive::Adopt {
                state: words.next()?,
                sequences: words.next().unwrap_or_default(),
                is_login: verb == "login",
            },
            "handover" => Directive::Handover(words.next().unwrap_or_default()),
            "await" => Directive::Await(number(words.next()?)?),
            "prepare" => {
                let name = unescape(words.next()?.strip_prefix(':')?)?;
                let expected = match words.next() {
                    Some(result) => Some((number(result)?, words.next().unwrap_or_default())),
                    None => None,
                };
                Directive::Prepare { name, expected }
            }
            "list" => Directive::List(words.map(listed).collect::<Option<_>>()?),
            "channels" => Directive::Channels(words.next()?.strip_prefix(':')?),
            "mark" => Directive::Mark(number(words.next()?)?),
            "unmark" => Directive::Unmark {
                mark: number(words.next()?)?,
                is_shared: words.next()?.parse().ok()?,
            },
            "listen" => Directive::Listen {
                added: words.next()?.strip_prefix(':')?,
                removed: words.next()?.strip_prefix(':')?,
            },
            "drain" => Directive::Drain,
            "repeat" => Directive::Repeat,
            "stall" => Directive::Stall(unescape(words.next()?.strip_prefix(':')?)?),
            "outcome" => Directive::Outcome(Question {
                bookmark: Bookmark::decode(words.next()?)?,
                pid: number(words.next()?)?.try_into().ok()?,
            }),
            _ => return None,
        })
    }
}

/// The `client_encoding` among the values of a [`PARSE_REPORT`].
pub fn client_encoding(settings: &str) -> Option<Vec<u8>> {
    let mut values = PARSE_SETTINGS.into_iter().zip(settings.split(','));
    unescape(values.find(|(name, _)| *name == "client_encoding")?.1)
}

/// FNV-1a, which is the same in every build.
pub fn digest<'a>(bytes: impl IntoIterator<Item = &'a u8>) -> u64 {
    bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}

/// Each column in the body of a RowDescription: its name with the zero byte, and its type's OID, size and modifier.
pub fn columns(description: &[u8]) -> impl Iterator<Item = (&[u8], &[u8; 10])> {
    let mut rest = description.get(2..).unwrap_or_default();
    std::iter::from_fn(move || {
        let (name, fields) = rest.split_at(rest.iter().position(|byte| *byte == 0)? + 1);
        rest = fields.get(18..)?;
        Some((name, fields.get(6..)?.first_chunk()?))
    })
}

/// What a client relies on in a statement's RowDescription. The body of NoData is empty.
pub fn result_digest(description: &[u8]) -> u64 {
    digest(columns(description).flat_map(|(name, column_type)| name.iter().chain(column_type)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directives_survive_their_messages() {
        let long = ListedStatement {
            name: b"a b".to_vec(),
            text: b"SELECT 1 ++++ 2;".repeat(20_000),
            encoding: b"LATIN1".to_vec(),
            age: 7,
            parameters: vec![23, 25],
            columns: Vec::new(),
        };
        let prepare = |name: &[u8], expected| Directive::Prepare {
            name: name.to_vec(),
            expected,
        };
        for sent in [
            Directive::Adopt {
                state: ";a=1",
                sequences: "",
                is_login: true,
            },
            Directive::Handover(""),
            Directive::Await(u64::MAX),
            prepare(b"s 1", None),
            prepare(b"", None),
            prepare(b"", Some((5, ""))),
            prepare(b"s", Some((5, "on,ISO"))),
            Directive::List(Vec::new()),
            Directive::Channels(""),
            Directive::Mark(u64::MAX),
            Directive::Stall(br#"{"member": "n 1"}"#.to_vec()),
            Directive::Unmark {
                mark: 7,
                is_shared: true,
            },
            Directive::Listen {
                added: "",
                removed: "a,b,",
            },
            Directive::Drain,
            Directive::Outcome(Question {
                bookmark: Bookmark::default(),
                pid: 7,
            }),
            Directive::List(vec![long.clone(), long]),
        ] {
            let (mut bytes, mut payload) = (Vec::new(), Vec::new());
            let count = sent.put(TEXT_WITHIN, &mut bytes);
            let mut rest = &bytes[..];
            for number in 1..=count {
                let length = u32::from_be_bytes(rest[1..5].try_into().unwrap()) as usize;
                let (head, types) = rest[..=length].split_at(9 + CARRIER.len() + TEXT_WITHIN.len());
                assert!(head.ends_with(&((types.len() / 4) as u16).to_be_bytes()));
                let types = types
                    .chunks(4)
                    .map(|oid| u32::from_be_bytes(oid.try_into().unwrap()));
                assert_eq!(Directive::receive(types, &mut payload), number == count);
                rest = &rest[length + 1..];
            }
            assert_eq!((Directive::decode(&payload), rest.len()), (Some(sent), 0));
        }
    }
}
