//! What a router and its backends tell each other about `LISTEN`.

use std::fmt::Write;

use crate::backend::{Escaped, unescape};

/// The name of the ParameterStatus message that carries a [`ListenerReport`].
pub const LISTENER_REPORT: &str = "ha.router_listener";
/// Stands for a list of channels that is longer than [`MAX_LIST`].
pub const UNLISTED: &str = "*";
/// A session with a longer encoded list of channels is pinned.
pub const MAX_LIST: usize = 64 << 10;

/// A channel's name, in the server's encoding.
pub type Channel = Vec<u8>;

/// A list of channels as a text without spaces.
pub fn encode<'a>(channels: impl IntoIterator<Item = &'a Channel>) -> String {
    channels.into_iter().fold(String::new(), |mut list, channel| {
        // Writing to a string cannot fail.
        _ = write!(list, "{},", Escaped(channel));
        list
    })
}

/// The reverse of [`encode`]. [`UNLISTED`] has no channels.
pub fn decode(list: &str) -> impl Iterator<Item = Channel> {
    list.split_terminator(',').filter_map(unescape)
}

/// The channel on which a backend sends the mark with this random number.
pub fn mark_channel(mark: u64) -> Channel {
    format!("pg_ha_router_mark_{mark:x}").into_bytes()
}

/// What a shared listener's backend says just before ReadyForQuery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListenerReport {
    /// It has begun to listen before its server has accepted a commit as the primary.
    Early,
    /// Its server hands over, and it has sent every notification of this epoch: a generation and a number.
    Drained(u32, u64),
}

impl ListenerReport {
    /// The value of the ParameterStatus message.
    pub fn encode(self) -> String {
        match self {
            ListenerReport::Early => "early".to_owned(),
            ListenerReport::Drained(generation, number) => format!("drained {generation} {number}"),
        }
    }

    /// The reverse of [`ListenerReport::encode`].
    pub fn decode(value: &[u8]) -> Option<ListenerReport> {
        let mut words = str::from_utf8(value).ok()?.split(' ');
        match words.next()? {
            "early" => Some(ListenerReport::Early),
            "drained" => Some(ListenerReport::Drained(
                words.next()?.parse().ok()?,
                words.next()?.parse().ok()?,
            )),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_survives_its_list() {
        let channels = vec![
            b"jobs:insert".to_vec(),
            b"a, \"b\" *".to_vec(),
            (1..=255).collect(),
        ];
        let list = encode(&channels);
        assert!(!list.contains([' ', '*']));
        assert_eq!(decode(&list).collect::<Vec<_>>(), channels);
        assert_eq!(decode(UNLISTED).chain(decode("")).count(), 0);
    }

    #[test]
    fn a_listeners_report_keeps_its_form() {
        for (report, text) in [
            (ListenerReport::Early, "early"),
            (ListenerReport::Drained(1, 12), "drained 1 12"),
        ] {
            assert_eq!(report.encode(), text);
            assert_eq!(ListenerReport::decode(text.as_bytes()), Some(report));
        }
    }
}
