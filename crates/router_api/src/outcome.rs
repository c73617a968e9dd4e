//! The outcome of a request whose backend was lost: the tag that a commit leaves in the WAL, the router's question to the
//! next primary, and its answer.

use std::fmt;

/// The name of the ParameterStatus message that carries an [`Answer`].
pub const ANSWER: &str = "ha.router_outcome";
/// How a [`Tag`] begins. The last byte is the version of its format.
const MAGIC: [u8; 3] = *b"ha1";

/// What finds the tags of a backend's requests from one of them on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Trail {
    /// The backend's random name. Only its router knows it.
    pub token: u64,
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

impl fmt::Display for Trail {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:x},{:x},{:x},", self.token, self.instance, self.lineage)?;
        write!(out, "{:x},{:x},{:x}", self.timeline, self.position, self.request)
    }
}

impl Trail {
    /// The reverse of its `Display`. Later versions may add fields at the end.
    pub fn decode(text: &str) -> Option<Trail> {
        let mut fields = text.split(',');
        let mut number = || u64::from_str_radix(fields.next()?, 16).ok();
        Some(Trail {
            token: number()?,
            instance: number()?,
            lineage: number()?,
            timeline: number()?.try_into().ok()?,
            position: number()?,
            request: number()?.try_into().ok()?,
        })
    }

    /// Whether this is one of its tags.
    pub fn has(&self, tag: &Tag) -> bool {
        tag.token == self.token && tag.request.wrapping_sub(self.request).cast_signed() >= 0
    }
}

/// The content of a CommandComplete message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Completion {
    /// The first letter of INSERT, UPDATE, DELETE, MERGE or SELECT; 0 for any other command, or none.
    pub verb: u8,
    /// Its number of rows.
    pub rows: u64,
}

const VERBS: [&str; 5] = ["INSERT 0 ", "UPDATE ", "DELETE ", "MERGE ", "SELECT "];

impl Completion {
    /// Reads the body of the message.
    pub fn parse(body: &[u8]) -> Completion {
        let read = |verb: &str| {
            let digits = body.strip_prefix(verb.as_bytes())?.strip_suffix(b"\0")?;
            Some(Completion {
                verb: verb.as_bytes()[0],
                rows: str::from_utf8(digits).ok()?.parse().ok()?,
            })
        };
        VERBS.into_iter().find_map(read).unwrap_or_default()
    }

    /// The text of the message, if it is known.
    pub fn text(self) -> Option<String> {
        let verb = VERBS.iter().find(|verb| verb.as_bytes()[0] == self.verb)?;
        Some(format!("{verb}{}", self.rows))
    }
}

/// What a transaction writes into the WAL just before its commit record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tag {
    /// [`Trail::token`].
    pub token: u64,
    /// [`Trail::request`].
    pub request: u32,
    /// The request's completion.
    pub completion: Completion,
    /// How many [results](is_result) the backend has sent for the request.
    pub results: u32,
    /// A sum of the constants of this type.
    pub flags: u8,
}

/// Whether a message is one that only the backend could write: a row, or the description of rows or parameters.
#[inline]
pub fn is_result(message: u8) -> bool {
    matches!(message, b'D' | b'T' | b't')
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
    /// The length of the encoded form.
    pub const LENGTH: usize = 29;

    /// The data of its WAL record.
    pub fn encode(&self) -> [u8; Tag::LENGTH] {
        let mut bytes = [0; Tag::LENGTH];
        bytes[..3].copy_from_slice(&MAGIC);
        (bytes[3], bytes[4]) = (self.flags, self.completion.verb);
        bytes[5..13].copy_from_slice(&self.token.to_le_bytes());
        bytes[13..17].copy_from_slice(&self.request.to_le_bytes());
        bytes[17..21].copy_from_slice(&self.results.to_le_bytes());
        bytes[21..].copy_from_slice(&self.completion.rows.to_le_bytes());
        bytes
    }

    /// The reverse of [`Tag::encode`]. Later versions may add bytes at the end.
    pub fn decode(bytes: &[u8]) -> Option<Tag> {
        let (&[flags, verb], rest) = bytes.strip_prefix(&MAGIC)?.split_first_chunk()?;
        let (token, rest) = rest.split_first_chunk()?;
        let (request, rest) = rest.split_first_chunk()?;
        let (results, rest) = rest.split_first_chunk()?;
        let rows = u64::from_le_bytes(*rest.first_chunk()?);
        Some(Tag {
            token: u64::from_le_bytes(*token),
            request: u32::from_le_bytes(*request),
            completion: Completion { verb, rows },
            results: u32::from_le_bytes(*results),
            flags,
        })
    }
}

/// A router's question: has the request that this backend did not answer committed?
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Question {
    /// The backend's trail, from its last ReadyForQuery that the router has received.
    pub trail: Trail,
    /// Its process id.
    pub pid: u32,
}

/// A primary's answer to a [`Question`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The request has committed with this tag, before this position.
    Committed(Tag, u64),
    /// It has not, and never will.
    NotCommitted,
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
                let digits: String = tag.encode().iter().map(|byte| format!("{byte:02x}")).collect();
                format!("committed {digits} {position:x}")
            }
            Answer::NotCommitted => "not_committed".to_owned(),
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
                let byte = |pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
                let bytes: Vec<u8> = words
                    .next()?
                    .as_bytes()
                    .chunks(2)
                    .map(byte)
                    .collect::<Option<_>>()?;
                Answer::Committed(Tag::decode(&bytes)?, u64::from_str_radix(words.next()?, 16).ok()?)
            }
            ("not_committed", _) => Answer::NotCommitted,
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
        let tag = Tag {
            token: 0x0807_0605_0403_0201,
            request: 9,
            completion: Completion::parse(b"INSERT 0 258\0"),
            results: 3,
            flags: Tag::DREW_VALUES,
        };
        let stored = b"ha1\x08I\x01\x02\x03\x04\x05\x06\x07\x08\x09\0\0\0\x03\0\0\0\x02\x01\0\0\0\0\0\0";
        assert_eq!(&tag.encode(), stored);
        assert_eq!(Tag::decode(stored), Some(tag));
        assert!((0..Tag::LENGTH).all(|length| Tag::decode(&stored[..length]).is_none()));
        assert_eq!(tag.completion.text().unwrap(), "INSERT 0 258");
        assert_eq!(Completion::parse(b"SET\0").text(), None);
        let unknown = Answer::Unknown("No standby is left.".to_owned());
        for answer in [
            Answer::Committed(tag, 77),
            Answer::NotCommitted,
            Answer::Later,
            unknown,
        ] {
            assert_eq!(Answer::decode(answer.encode().as_bytes()), Some(answer));
        }
    }

    #[test]
    fn a_trail_has_no_earlier_tag_and_none_of_another_backend() {
        let trail = Trail {
            token: 5,
            request: u32::MAX,
            ..Trail::default()
        };
        let has = |token, request| {
            trail.has(&Tag {
                token,
                request,
                ..Tag::default()
            })
        };
        assert!(has(5, u32::MAX) && has(5, 1) && !has(5, u32::MAX - 1) && !has(6, u32::MAX));
        assert_eq!(Trail::decode(&format!("{trail},7")), Some(trail));
    }
}
