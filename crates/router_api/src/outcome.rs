//! The outcome of a request whose backend was lost: the tag that a commit leaves in the WAL, the router's question to the
//! next primary, and its answer.

use std::ffi::CStr;
use std::fmt;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

/// The name of the ParameterStatus message that carries an [`Answer`].
pub const ANSWER: &str = "ha.router_outcome";
/// How a [`Tag`] begins. The last byte is the version of its format.
const MAGIC: [u8; 3] = *b"ha1";

/// What finds the tags of a backend's requests from one of them on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bookmark {
    /// The backend's random name. Only its router knows it.
    pub nonce: u64,
    /// The number that its server has drawn with its shared memory.
    pub instance: u64,
    /// A digest of its system identifier, its group and the group's generation.
    pub lineage: u64,
    /// The timeline that it writes.
    pub timeline: u32,
    /// No tag of that request or a later one lies before this position.
    pub position: u64,
    /// The number of that request. It grows with each ReadyForQuery, and wraps around.
    pub request: u32,
}

impl fmt::Display for Bookmark {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:x},{:x},{:x},", self.nonce, self.instance, self.lineage)?;
        write!(out, "{:x},{:x},{:x}", self.timeline, self.position, self.request)
    }
}

impl Bookmark {
    /// The reverse of its `Display`. Later versions may add fields at the end.
    pub fn decode(text: &str) -> Option<Bookmark> {
        let mut fields = text.split(',');
        let mut number = || u64::from_str_radix(fields.next()?, 16).ok();
        Some(Bookmark {
            nonce: number()?,
            instance: number()?,
            lineage: number()?,
            timeline: number()?.try_into().ok()?,
            position: number()?,
            request: number()?.try_into().ok()?,
        })
    }

    /// Whether this is one of its tags.
    pub fn has(&self, tag: &Tag) -> bool {
        tag.nonce == self.nonce && tag.request.wrapping_sub(self.request).cast_signed() >= 0
    }
}

/// A server between two starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerRun {
    /// The timeline that it writes. No other server writes the same.
    pub timeline: u32,
    /// The number that it has drawn with its shared memory.
    pub instance: u64,
}

impl fmt::Display for ServerRun {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:x},{:x}", self.timeline, self.instance)
    }
}

impl ServerRun {
    /// The reverse of its `Display`. Later versions may add fields at the end.
    pub fn decode(text: &str) -> Option<ServerRun> {
        let mut fields = text.split(',');
        Some(ServerRun {
            timeline: u32::from_str_radix(fields.next()?, 16).ok()?,
            instance: u64::from_str_radix(fields.next()?, 16).ok()?,
        })
    }

    /// Whether it is a later run of the same primary.
    pub fn is_restart_of(self, earlier: ServerRun) -> bool {
        self.timeline == earlier.timeline && self.instance != earlier.instance
    }
}

/// The message that ends a statement's answer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Completion {
    /// The first letter of INSERT, UPDATE, DELETE, MERGE or SELECT, or a constant of this type; 0 if it is unknown.
    pub verb: u8,
    /// The number of rows of those five.
    pub rows: u64,
    /// All of the text of a [named](Completion::NAMED) one.
    pub name: String,
}

const VERBS: [&str; 5] = ["INSERT 0 ", "UPDATE ", "DELETE ", "MERGE ", "SELECT "];
/// The server's own limit.
const MAX_NAME: usize = 64;

impl Completion {
    /// The verb of COMMIT.
    pub const COMMIT: u8 = b'C';
    /// The verb of PortalSuspended.
    pub const SUSPENDED: u8 = b'P';
    /// The verb of any other command.
    pub const NAMED: u8 = b'N';

    /// The completion of COMMIT.
    pub fn commit() -> Completion {
        Completion::of(Completion::COMMIT, 0)
    }

    /// One without a name.
    pub fn of(verb: u8, rows: u64) -> Completion {
        Completion {
            verb,
            rows,
            name: String::new(),
        }
    }

    /// Reads the body of a CommandComplete message. An empty one stands for PortalSuspended.
    pub fn parse(body: &[u8]) -> Completion {
        if body.is_empty() {
            return Completion::of(Completion::SUSPENDED, 0);
        }
        let text = body
            .strip_suffix(b"\0")
            .and_then(|text| str::from_utf8(text).ok());
        let Some(text) = text.filter(|text| text.len() <= MAX_NAME) else {
            return Completion::default();
        };
        let counted = VERBS.into_iter().find_map(|verb| {
            let rows = text.strip_prefix(verb)?.parse().ok()?;
            Some(Completion::of(verb.as_bytes()[0], rows))
        });
        match counted {
            Some(completion) => completion,
            None if text == "COMMIT" => Completion::commit(),
            None => Completion {
                verb: Completion::NAMED,
                rows: 0,
                name: text.to_owned(),
            },
        }
    }

    /// The tag and body of the message, if it is known.
    pub fn message(&self) -> Option<(u8, Vec<u8>)> {
        let text = match self.verb {
            Completion::SUSPENDED => return Some((b's', Vec::new())),
            Completion::COMMIT => "COMMIT\0".to_owned(),
            Completion::NAMED if !self.name.is_empty() => format!("{}\0", self.name),
            letter => {
                let verb = VERBS.iter().find(|verb| verb.as_bytes()[0] == letter)?;
                format!("{verb}{}\0", self.rows)
            }
        };
        Some((b'C', text.into_bytes()))
    }
}

/// What a transaction writes into the WAL just before its commit record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tag {
    /// [`Bookmark::nonce`].
    pub nonce: u64,
    /// [`Bookmark::request`].
    pub request: u32,
    /// The completion of the statement that commits, or after which a Sync does.
    pub completion: Completion,
    /// How many [results](is_result) the backend has sent for the request.
    pub results: u32,
    /// A sum of the constants of this type.
    pub flags: u8,
    /// How many [completions](is_completion) it has sent.
    pub statements: u32,
}

/// Whether a message is one that only the backend could write: a row, a description of rows or parameters, or a part of COPY.
#[inline]
pub fn is_result(message: u8) -> bool {
    matches!(message, b'D' | b'T' | b't' | b'G' | b'H' | b'd' | b'c')
}

/// Whether a message ends the answer to a statement.
#[inline]
pub fn is_completion(message: u8) -> bool {
    matches!(message, b'C' | b's' | b'I')
}

impl Tag {
    /// The commit is acknowledged only once other groups have it.
    pub const AWAITS_GROUPS: u8 = 1;
    /// The transaction has written an unlogged table.
    pub const UNLOGGED: u8 = 2;
    /// It may have changed the session's state, which the router has not heard of.
    pub const CHANGED_SESSION: u8 = 4;
    /// The same for the values of `currval` and `lastval`.
    pub const DREW_VALUES: u8 = 8;
    /// The request goes on after this commit: it is within a statement, before the last of a text, or chained.
    pub const PARTIAL: u8 = 16;
    /// The length of the fields before the count of statements.
    const FIXED_LENGTH: usize = 29;
    /// In place of a count, says that four bytes with it follow. A usual tag so takes no more WAL than its fixed fields.
    const LONG_COUNT: u8 = u8::MAX;

    /// The data of its WAL record.
    pub fn encode(&self) -> Vec<u8> {
        let mut fixed = [0; Tag::FIXED_LENGTH];
        fixed[..3].copy_from_slice(&MAGIC);
        fixed[3] = self.flags;
        fixed[4] = self.completion.verb;
        fixed[5..13].copy_from_slice(&self.nonce.to_le_bytes());
        fixed[13..17].copy_from_slice(&self.request.to_le_bytes());
        fixed[17..21].copy_from_slice(&self.results.to_le_bytes());
        fixed[21..].copy_from_slice(&self.completion.rows.to_le_bytes());
        let mut bytes = Vec::with_capacity(Tag::FIXED_LENGTH + 1);
        bytes.extend_from_slice(&fixed);
        match u8::try_from(self.statements) {
            Ok(count) if count != Tag::LONG_COUNT => bytes.push(count),
            _ => {
                bytes.push(Tag::LONG_COUNT);
                bytes.extend_from_slice(&self.statements.to_le_bytes());
            }
        }
        if self.completion.verb == Completion::NAMED {
            bytes.extend_from_slice(self.completion.name.as_bytes());
            bytes.push(0);
        }
        bytes
    }

    /// The reverse of [`Tag::encode`]. Later versions may add bytes at the end.
    pub fn decode(bytes: &[u8]) -> Option<Tag> {
        let (&[flags, verb], rest) = bytes.strip_prefix(&MAGIC)?.split_first_chunk()?;
        let (nonce, rest) = rest.split_first_chunk()?;
        let (request, rest) = rest.split_first_chunk()?;
        let (results, rest) = rest.split_first_chunk()?;
        let (rows, rest) = rest.split_first_chunk()?;
        let (statements, rest) = match rest {
            // As release 0.6.0 has stored it.
            [] => (0, rest),
            [Tag::LONG_COUNT, rest @ ..] => {
                let (count, rest) = rest.split_first_chunk()?;
                (u32::from_le_bytes(*count), rest)
            }
            [count, rest @ ..] => (u32::from(*count), rest),
        };
        let mut completion = Completion::of(verb, u64::from_le_bytes(*rows));
        if verb == Completion::NAMED && !rest.is_empty() {
            CStr::from_bytes_until_nul(rest)
                .ok()?
                .to_str()
                .ok()?
                .clone_into(&mut completion.name);
        }
        Some(Tag {
            nonce: u64::from_le_bytes(*nonce),
            request: u32::from_le_bytes(*request),
            completion,
            results: u32::from_le_bytes(*results),
            flags,
            statements,
        })
    }
}

/// A router's question: has the request that this backend did not answer committed?
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Question {
    /// The backend's bookmark, from its last ReadyForQuery that the router has received.
    pub bookmark: Bookmark,
    /// Its process id.
    pub pid: u32,
}

/// Why a primary says that a request has not committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    /// Neither it nor a later request has a tag.
    NoTag,
    /// The transaction of the first tag has aborted, and that was the end of its request.
    AbortedTag,
}

/// A primary's answer to a [`Question`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The request has committed with this tag, before this position.
    Committed(Tag, u64),
    /// It has not, and never will.
    NotCommitted(Evidence),
    /// This server cannot tell yet.
    Later,
    /// No server can tell, for the reason in this sentence.
    Unknown(String),
}

impl Answer {
    /// The value of the ParameterStatus message.
    pub fn encode(&self) -> String {
        match self {
            Answer::Committed(tag, position) => {
                let digits = HEXLOWER.encode(&tag.encode());
                format!("committed {digits} {position:x}")
            }
            Answer::NotCommitted(Evidence::NoTag) => "not_committed no_tag".to_owned(),
            Answer::NotCommitted(Evidence::AbortedTag) => "not_committed aborted".to_owned(),
            Answer::Later => "later".to_owned(),
            Answer::Unknown(reason) => format!("unknown {reason}"),
        }
    }

    /// The reverse of [`Answer::encode`].
    pub fn decode(value: &[u8]) -> Option<Answer> {
        let text = str::from_utf8(value).ok()?;
        Some(match text.split_once(' ').unwrap_or((text, "")) {
            ("committed", rest) => {
                let mut words = rest.split(' ');
                let bytes = HEXLOWER_PERMISSIVE.decode(words.next()?.as_bytes()).ok()?;
                Answer::Committed(Tag::decode(&bytes)?, u64::from_str_radix(words.next()?, 16).ok()?)
            }
            ("not_committed", rest) => Answer::NotCommitted(match rest.split(' ').next() {
                Some("no_tag") => Evidence::NoTag,
                Some("aborted") => Evidence::AbortedTag,
                _ => return None,
            }),
            ("later", _) => Answer::Later,
            ("unknown", reason) => Answer::Unknown(reason.to_owned()),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_keeps_its_form() {
        let mut tag = Tag {
            nonce: 0x0807_0605_0403_0201,
            request: 9,
            completion: Completion::parse(b"INSERT 0 258\0"),
            results: 3,
            flags: Tag::DREW_VALUES,
            statements: 0,
        };
        let stored = b"ha1\x08I\x01\x02\x03\x04\x05\x06\x07\x08\x09\0\0\0\x03\0\0\0\x02\x01\0\0\0\0\0\0";
        assert!(tag.encode().starts_with(stored));
        assert!((0..stored.len()).all(|length| Tag::decode(&stored[..length]).is_none()));
        assert_eq!(Tag::decode(stored), Some(tag.clone()));
        for (statements, completion, appended) in [
            (2, &b"INSERT 0 258\0"[..], &b"\x02"[..]),
            (255, b"COMMIT\0", b"\xff\xff\0\0\0"),
            (0, b"COPY 7\0", b"\0COPY 7\0"),
            (1, b"", b"\x01"),
        ] {
            tag.statements = statements;
            tag.completion = Completion::parse(completion);
            assert_eq!(tag.encode()[stored.len()..], *appended);
            assert_eq!(Tag::decode(&tag.encode()).as_ref(), Some(&tag));
            assert_eq!(tag.completion.message().unwrap().1, completion);
        }
        for answer in [
            Answer::Committed(tag, 77),
            Answer::NotCommitted(Evidence::NoTag),
            Answer::NotCommitted(Evidence::AbortedTag),
            Answer::Later,
            Answer::Unknown("No standby is left.".to_owned()),
        ] {
            assert_eq!(Answer::decode(answer.encode().as_bytes()), Some(answer));
        }
    }

    #[test]
    fn a_bookmark_has_no_earlier_tag_and_none_of_another_backend() {
        let bookmark = Bookmark {
            nonce: 5,
            request: u32::MAX,
            ..Bookmark::default()
        };
        let has = |nonce, request| {
            bookmark.has(&Tag {
                nonce,
                request,
                ..Tag::default()
            })
        };
        assert!(has(5, u32::MAX) && has(5, 1) && !has(5, u32::MAX - 1) && !has(6, u32::MAX));
        assert_eq!(Bookmark::decode(&format!("{bookmark},7")), Some(bookmark));
    }
}
