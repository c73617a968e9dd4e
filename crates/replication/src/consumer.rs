//! Consumers of logical slots: whether the position at which one starts belongs to this server's WAL.
//!
//! A consumer names an LSN, but no timeline. If it has read beyond the fork on a former primary, the server would skip its
//! own commits up to that LSN. The consumer's timeline is that of its slot's confirmed position, unless it has started
//! on a later one since. A [`LastStart`] records that, because a consumer may confirm nothing for a long time.

use std::fmt;

use pg_ha_model::{Lsn, Timeline};

use crate::apply::timeline_history::TimelineHistory;

/// What a group remembers of a slot's consumer. Written as `2 0/3000028`, followed by a refused position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LastStart {
    /// The latest timeline on which it was allowed to start; 0 if none is known.
    pub timeline: Timeline,
    /// Where that timeline begins.
    pub begins: Lsn,
    /// The position at which it has been refused since.
    pub refused: Option<Lsn>,
}

impl LastStart {
    /// A start on the current timeline.
    pub fn on(history: &TimelineHistory) -> LastStart {
        LastStart {
            timeline: history.current(),
            begins: history.past().last().map_or(Lsn::INVALID, |(_, end)| *end),
            refused: None,
        }
    }

    /// Further words are ignored, so that a later release can add some.
    pub fn parse(text: &str) -> Option<LastStart> {
        let mut words = text.split(' ');
        Some(LastStart {
            timeline: Timeline(words.next()?.parse().ok()?),
            begins: words.next()?.parse().ok()?,
            refused: words.next().and_then(|word| word.parse().ok()),
        })
    }
}

impl fmt::Display for LastStart {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.timeline, self.begins)?;
        self.refused.map_or(Ok(()), |start| write!(out, " {start}"))
    }
}

/// The last position that means the same to the consumer and to this server. None: the consumer is on the current
/// timeline. `confirmed` is the position of its slot.
pub fn fork(history: &TimelineHistory, confirmed: Lsn, last: LastStart) -> Option<Lsn> {
    let past = history.past();
    let &(timeline, end) = past.iter().find(|(_, end)| *end >= confirmed)?;
    if last.timeline <= timeline {
        return Some(end);
    }
    if last.timeline == history.current() {
        return None;
    }
    // A timeline that is not in the history has been abandoned as a whole.
    let later = past.iter().find(|(timeline, _)| *timeline == last.timeline);
    Some(later.map_or(end.min(last.begins), |(_, end)| *end))
}

/// The position in a command `START_REPLICATION SLOT name LOGICAL X/X` that the server has accepted. No slot has a slash
/// in its name.
pub fn start_position(command: &str) -> Option<Lsn> {
    let (before, after) = command.split_once('/')?;
    let is_other = |character: char| !character.is_ascii_hexdigit();
    let half = |digits: &str| u32::from_str_radix(digits, 16).ok().map(u64::from);
    let (high, low) = (before.rsplit(is_other).next()?, after.split(is_other).next()?);
    Some(Lsn(half(high)? << 32 | half(low)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_fork_is_where_the_consumers_timeline_ends() {
        for (history, confirmed, last, wanted) in [
            ("1", 0x20, "", None),
            ("1@0/30,2", 0x20, "", Some(0x30)),
            ("1@0/30,2", 0x30, "", Some(0x30)),
            // The slot is younger than the fork, or has passed it.
            ("1@0/30,2", 0x38, "", None),
            // The consumer has started here before, and confirmed nothing.
            ("1@0/30,2", 0x20, "2 0/30", None),
            ("1@0/30,2@0/50,3", 0x20, "2 0/30", Some(0x50)),
            // It has missed a whole timeline, or was refused on it.
            ("1@0/30,2@0/50,3", 0x20, "", Some(0x30)),
            ("1@0/30,2@0/50,3", 0x20, "0 0/0 0/40", Some(0x30)),
            // The slot knows better than an old record.
            ("1@0/30,2@0/50,3@0/70,4", 0x60, "2 0/30", Some(0x70)),
            // Its timeline was abandoned.
            ("1@0/40,18", 0x20, "2 0/30", Some(0x30)),
            ("1@0/28,18", 0x20, "2 0/30", Some(0x28)),
        ] {
            let record = LastStart::parse(last).unwrap_or_default();
            let found = fork(&history.parse().unwrap(), Lsn(confirmed), record);
            assert_eq!(found, wanted.map(Lsn), "{history}, {confirmed:X}, {last:?}");
        }
    }

    #[test]
    fn the_start_position_is_found_as_clients_write_it() {
        for (command, wanted) in [
            ("START_REPLICATION SLOT \"a\" LOGICAL 0/0", Some(0)),
            (
                "START_REPLICATION SLOT face LOGICAL 1A/00000b(\"x\" 'y/z')",
                Some(0x1A_0000_000B),
            ),
            (
                "start_replication slot s logical\n00000000/03000028;",
                Some(0x300_0028),
            ),
            ("IDENTIFY_SYSTEM", None),
        ] {
            assert_eq!(start_position(command), wanted.map(Lsn), "{command}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_record_round_trips(timeline: u32, begins: u64, refused: Option<u64>) {
            let record = LastStart { timeline: Timeline(timeline), begins: Lsn(begins), refused: refused.map(Lsn) };
            prop_assert_eq!(LastStart::parse(&record.to_string()), Some(record));
        }

        #[test]
        fn any_position_is_found_before_any_options(start: u64, name in "[a-z0-9_]{1,63}", options: String) {
            let command = format!("START_REPLICATION SLOT {name} LOGICAL {} ({options})", Lsn(start));
            prop_assert_eq!(start_position(&command), Some(Lsn(start)));
            let _ = (start_position(&options), LastStart::parse(&options));
        }
    }
}
