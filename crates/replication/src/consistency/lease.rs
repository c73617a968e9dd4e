//! Read leases: while a group has one for a token, commits on that write set wait for it, so its reads miss none.
//!
//! A reader asks through its stream, and the holder answers through its own. The answer follows every commit that has not
//! waited for the reader. All times are milliseconds of one group's monotonic clock; no two clocks are compared.

use pg_ha_model::Millis;
use serde::{Deserialize, Serialize};

use super::token::GroupId;

/// How long a lease lasts for its reader, from the moment that it asked.
pub const LEASE_DURATION: Millis = Millis(2000);

/// How long others honour it, from a later moment. The excess allows for the drift of clocks.
pub const HONOURED_FOR: Millis = Millis(LEASE_DURATION.0 + LEASE_DURATION.0 / 20);

/// The time between two requests.
pub const RENEWAL_INTERVAL: Millis = Millis(500);

/// How long a reader is granted leases while it has not applied an answer.
const ANSWER_GRACE: Millis = Millis(700);

/// The time within which a reader must have applied an answer to keep up.
const ANSWER_TIMEOUT: Millis = Millis(1200);

/// Identifies a request. All zeros are none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[repr(C)]
pub struct Ticket {
    /// Differs between two primaries, and between two runs of one.
    pub incarnation: u64,
    pub asked_at: u64,
}

impl Ticket {
    /// The end of the lease that answers this request. None if another server has asked, with another clock.
    pub fn end_for(self, incarnation: u64) -> Option<u64> {
        (self.incarnation == incarnation).then_some(self.asked_at + LEASE_DURATION.0)
    }
}

/// Whether a group's primary may ask for leases, confirm under them and acknowledge commits: those of its predecessor must have ended.
pub fn has_succeeded(primary_since: u64, now: u64) -> bool {
    now >= primary_since + HONOURED_FOR.0
}

/// A running lease, as a move of the token carries it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Carried {
    pub reader: GroupId,
    pub ticket: Ticket,
    pub left_ms: u64,
}

#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
struct Entry {
    reader: GroupId,
    ticket: Ticket,
    until: u64,
}

/// The leases that a group's commits honour, for up to `N` readers. All zeros are none.
#[derive(Debug, Clone, Copy)]
#[repr(C)]
pub struct Honoured<const N: usize>([Entry; N]);

impl<const N: usize> Default for Honoured<N> {
    fn default() -> Self {
        Honoured([Entry::default(); N])
    }
}

impl<const N: usize> Honoured<N> {
    /// A ticket that is known keeps its end. Each move would otherwise prolong it by the time in transit.
    pub fn add(&mut self, reader: GroupId, ticket: Ticket, until: u64) {
        let Some(entry) = self
            .0
            .iter_mut()
            .min_by_key(|entry| (entry.reader != reader, entry.until))
        else {
            return;
        };
        let known = if entry.reader == reader {
            *entry
        } else {
            Entry::default()
        };
        let is_later = if known.ticket.incarnation == ticket.incarnation {
            known.ticket.asked_at < ticket.asked_at
        } else {
            known.until < until
        };
        if is_later {
            let until = until.max(known.until);
            *entry = Entry {
                reader,
                ticket,
                until,
            };
        }
    }

    /// Takes over what a move has brought to group `here`.
    pub fn adopt(&mut self, leases: &[Carried], here: GroupId, now: u64) {
        for lease in leases.iter().filter(|lease| lease.reader != here) {
            self.add(lease.reader, lease.ticket, now + lease.left_ms);
        }
    }

    /// A commit looks once, after its record is written, and waits for each reader no longer than that. A later lease
    /// follows the commit in the stream.
    pub fn running(&self, now: u64) -> Vec<Carried> {
        let carried = |entry: &Entry| Carried {
            reader: entry.reader,
            ticket: entry.ticket,
            left_ms: entry.until - now,
        };
        self.0
            .iter()
            .filter(|entry| entry.until > now)
            .map(carried)
            .collect()
    }
}

/// Whether one reader keeps up. One that does not gets empty answers, so that it delays commits only once.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pace {
    /// The position and time of the oldest answer that it has not applied.
    pending: Option<(u64, u64)>,
    was_late: bool,
}

impl Pace {
    /// Whether to grant a request that has come at `now`, from a reader that has applied this group's stream up to `applied`.
    pub fn keeps_up(&mut self, applied: u64, now: u64) -> bool {
        if let Some((_, at)) = self.pending.take_if(|(position, _)| applied >= *position) {
            self.was_late = now > at + ANSWER_TIMEOUT.0;
        }
        !self.was_late && self.pending.is_none_or(|(_, at)| now <= at + ANSWER_GRACE.0)
    }

    pub fn answered(&mut self, position: u64, now: u64) {
        self.pending.get_or_insert((position, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_do_not_prolong_the_lease_of_a_dead_reader() {
        let mut groups = [Honoured::<4>::default(); 2];
        let ticket = Ticket {
            incarnation: 7,
            asked_at: 5,
        };
        groups[0].add(3, ticket, HONOURED_FOR.0);
        for hop in 0..60 {
            let (from, now) = (hop as usize % 2, hop * 40);
            let carried = groups[from].running(now);
            groups[1 - from].adopt(&carried, 0, now + 40);
        }
        assert_eq!(
            groups.map(|group| group.running(HONOURED_FOR.0 + 40).len()),
            [0, 0]
        );
    }

    #[test]
    fn a_late_reader_must_apply_an_answer_in_time_before_it_is_granted_more() {
        let mut pace = Pace::default();
        // The answer at each time has that time as its position.
        let requests = [(0, 1), (0, 500), (0, 1000), (1, 5000), (1, 5500), (5000, 6000)];
        let granted = requests.map(|(applied, now)| {
            let keeps_up = pace.keeps_up(applied, now);
            pace.answered(now, now);
            keeps_up
        });
        assert_eq!(granted, [true, true, false, false, false, true]);
    }
}
