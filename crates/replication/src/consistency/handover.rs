//! The giver's wait before a move: third groups must have its last write, or they could not follow the token if it died.
//! So must the recipient, and then a third group can relay the move if it is lost on the way.

use pg_ha_model::Millis;

/// How long a move waits for a group.
const GROUP_TIMEOUT: Millis = Millis(1000);

/// How long a third group waits for the recipient to announce a move. A relayed move has no leases, so it is the worse copy.
const RELAY_AFTER: Millis = Millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Ask the groups for a confirmation.
    Ask,
    Wait,
    Move,
}

#[derive(Debug, Clone, Default)]
pub struct Handover {
    /// The write whose confirmation was asked for, and when.
    asked: Option<(u64, u64)>,
    /// A group that has not confirmed this position does not keep up.
    given_up: u64,
}

impl Handover {
    /// The positions are those of the recipient, and of each other connected group. The wait for the recipient has no limit
    /// here: one that stops advancing is no longer the successor.
    pub fn step(&mut self, last_write: u64, recipient: u64, third: &[u64], now: u64) -> Next {
        // Without a third group nobody could relay, and the wait would add a round trip.
        let awaits_recipient = recipient < last_write && !third.is_empty();
        let is_awaited = |position| (self.given_up..last_write).contains(position);
        if !awaits_recipient && !third.iter().any(is_awaited) {
            return Next::Move;
        }
        match self.asked.filter(|(write, _)| *write == last_write) {
            Some((_, at)) if awaits_recipient || now < at + GROUP_TIMEOUT.0 => Next::Wait,
            Some(_) => {
                self.given_up = last_write;
                Next::Move
            }
            None => {
                self.asked = Some((last_write, now));
                Next::Ask
            }
        }
    }
}

/// The newest move of a token between two other groups. All zeros are none.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Relay {
    number: i64,
    last_write: u64,
    /// When it is relayed unless its recipient has announced it. 0 is never.
    due: u64,
}

impl Relay {
    pub fn note_move(&mut self, number: i64, last_write: u64, now: u64) {
        if number > self.number {
            let due = now + RELAY_AFTER.0;
            *self = Relay {
                number,
                last_write,
                due,
            };
        }
    }

    pub fn note_announcement(&mut self, number: i64) {
        if number >= self.number {
            *self = Relay {
                number,
                ..Relay::default()
            };
        }
    }

    /// The end of the giver's last write, if the move with this number is to be relayed.
    pub fn due(&self, number: i64, now: u64) -> Option<u64> {
        (number == self.number && (1..=now).contains(&self.due)).then_some(self.last_write)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_that_lags_delays_one_move() {
        let mut handover = Handover::default();
        let mut step = |write, confirmed, now| handover.step(write, write, &[confirmed], now);
        assert_eq!(
            [step(10, 5, 0), step(10, 5, 80), step(10, 10, 81)],
            [Next::Ask, Next::Wait, Next::Move]
        );
        assert_eq!(
            [step(20, 10, 100), step(20, 10, 1100), step(30, 10, 1200)],
            [Next::Ask, Next::Move, Next::Move]
        );
        assert_eq!(step(40, 20, 1300), Next::Ask);
    }

    #[test]
    fn a_move_waits_for_its_recipient_if_a_third_group_could_relay_it() {
        let mut handover = Handover::default();
        assert_eq!(handover.step(10, 5, &[], 0), Next::Move);
        let steps =
            [(5, 0), (5, 5000), (10, 5001)].map(|(recipient, now)| handover.step(10, recipient, &[10], now));
        assert_eq!(steps, [Next::Ask, Next::Wait, Next::Move]);
    }
}
