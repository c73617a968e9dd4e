//! The schedule of the doctor's stored findings, which `pg_ha status` shows where the doctor is slow.

use crate::{Millis, PgTimestamp};

/// A doctor that takes less is simply run.
const QUICK: Millis = Millis(250);
/// Between two runs that no status has asked for.
const INTERVAL: Millis = Millis(600_000);
/// Older findings are not shown: the monitor has failed to renew them.
const MAX_AGE: Millis = Millis(900_000);
/// A status that is repeated makes the doctor run for at most one part in so many of the time.
const PAUSE_FACTOR: i64 = 5;

/// All zero bytes: nothing has happened yet.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Schedule {
    /// How long all checks take, in microseconds.
    cost: i64,
    /// When a status last asked for the findings.
    asked_at: i64,
    /// When the monitor was last sent for.
    started_at: i64,
}

impl Schedule {
    pub fn note_question(&mut self, now: PgTimestamp) {
        self.asked_at = now.0;
    }

    /// A session has run all checks.
    pub fn note_full_run(&mut self, began: PgTimestamp, now: PgTimestamp) {
        self.cost = now.0 - began.0;
    }

    /// The monitor has run them. Its caches are warm, so a session may take longer.
    pub fn note_periodic_run(&mut self, began: PgTimestamp, now: PgTimestamp) {
        self.cost = self.cost.max(now.0 - began.0);
    }

    /// Whether the findings are worth renewing. They cost nothing on a server whose status nobody has asked for.
    pub fn is_followed(&self) -> bool {
        self.asked_at != 0 && self.cost >= QUICK.micros()
    }

    /// Whether the monitor is to run the doctor now. If so, it counts as started.
    pub fn take_run(&mut self, now: PgTimestamp) -> bool {
        let pause = if self.asked_at > self.started_at {
            self.cost.saturating_mul(PAUSE_FACTOR).min(INTERVAL.micros())
        } else {
            INTERVAL.micros()
        };
        // A clock that was set back ends the pause.
        let is_due = self.is_followed() && !(0..pause).contains(&(now.0 - self.started_at));
        if is_due {
            self.started_at = now.0;
        }
        is_due
    }

    /// Whether a status may show the findings of a run that began at this time.
    pub fn accepts(&self, began: PgTimestamp, now: PgTimestamp) -> bool {
        self.is_followed() && (0..MAX_AGE.micros()).contains(&(now.0 - began.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> PgTimestamp {
        PgTimestamp((1_000_000 + seconds) * 1_000_000)
    }

    /// A status at second 0 has run a doctor that takes 2 s, and the monitor was started at second 3.
    fn followed() -> Schedule {
        let mut schedule = Schedule::default();
        schedule.note_question(at(0));
        schedule.note_full_run(at(0), at(2));
        assert!(schedule.take_run(at(3)));
        schedule
    }

    #[test]
    fn nothing_runs_unasked_or_for_a_quick_doctor() {
        let mut schedule = Schedule::default();
        schedule.note_full_run(at(0), at(2));
        assert!(!schedule.take_run(at(3)));
        schedule.note_question(at(4));
        schedule.note_full_run(at(4), PgTimestamp(at(4).0 + 100_000));
        assert!(!schedule.take_run(at(5)));
        assert!(!schedule.accepts(at(4), at(5)));
    }

    #[test]
    fn a_question_shortens_the_pause() {
        let mut schedule = followed();
        assert!(!schedule.take_run(at(602)));
        assert!(schedule.take_run(at(603)));
        schedule.note_question(at(604));
        assert!(!schedule.take_run(at(612)));
        assert!(schedule.take_run(at(613)));
    }

    #[test]
    fn a_run_of_the_monitor_does_not_make_the_doctor_quick() {
        let mut schedule = followed();
        schedule.note_periodic_run(at(3), at(3));
        assert!(schedule.accepts(at(3), at(4)));
    }

    #[test]
    fn findings_expire_also_when_the_clock_goes_back() {
        let mut schedule = followed();
        assert!(schedule.accepts(at(3), at(902)));
        assert!(!schedule.accepts(at(3), at(903)));
        assert!(!schedule.accepts(at(3), at(2)));
        assert!(schedule.take_run(at(2)));
    }
}
