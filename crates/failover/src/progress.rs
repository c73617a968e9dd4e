//! Progress: whether each standby keeps up with the primary.
//!
//! A standby is *stalled* if it lacks WAL and its flush position does not move. A burst of WAL does not stall it, since
//! the position moves. Its *lag* is the time that it needs to reach a position of the primary. The sync set, planned
//! operations and the status all use this one judgement.

use pg_ha_model::{Lsn, Millis, marker};

/// A position that has work to do counts as stalled when it has not moved for this long. A lag this long counts too.
pub const STALL_TIME: Millis = Millis(3_000);
/// A standby that was far behind has recovered when its lag has stayed below the first time for the second.
const SMALL_LAG: Millis = Millis(1_000);
const RECOVERY_TIME: Millis = Millis(2_000);

/// For how long a position has stood still although it had work to do.
#[derive(Debug, Clone, Copy, Default)]
pub struct Standstill {
    /// The position, and since when it has had work to do there.
    start: Option<(Lsn, Millis)>,
    duration: Millis,
}

impl Standstill {
    /// Notes where the position was at a time.
    pub fn observe(&mut self, at: Millis, position: Lsn, has_work: bool) {
        self.start.take_if(|(known, _)| *known != position || !has_work);
        self.duration = if has_work {
            at.since(self.start.get_or_insert((position, at)).1)
        } else {
            Millis(0)
        };
    }

    /// Its duration at the last observation, if that makes it a stall.
    pub fn stall(&self) -> Option<Millis> {
        Some(self.duration).filter(|duration| *duration >= STALL_TIME)
    }
}

/// How long a position takes to get where the primary was. One position of the primary is followed at a time.
#[derive(Debug, Clone, Copy, Default)]
struct Lag {
    /// That position, and when the primary was there.
    goal: Option<(Lsn, Millis)>,
    /// The time that the last goal took, or this one so far if that is longer.
    time: Millis,
}

impl Lag {
    fn observe(&mut self, at: Millis, position: Lsn, end: Lsn) {
        match self.goal {
            _ if position >= end => *self = Lag::default(),
            Some((goal, since)) if position < goal => self.time = self.time.max(at.since(since)),
            Some((_, since)) => (self.goal, self.time) = (Some((end, at)), at.since(since)),
            None => self.goal = Some((end, at)),
        }
    }
}

/// One standby's progress.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Progress {
    standstill: Standstill,
    flush: Lag,
    replay: Lag,
    /// Set while it is far behind: when its lag was last more than small.
    behind_at: Option<Millis>,
    /// Its first flush position that was observed.
    first: Option<Lsn>,
    /// It has been seen to advance, or to have all WAL. One that is stalled from the start never is.
    pub(crate) is_proven: bool,
}

impl Progress {
    pub(crate) fn stall(&self) -> Option<Millis> {
        self.standstill.stall()
    }

    /// How long it takes to flush the primary's WAL, if that is seconds.
    pub(crate) fn long_lag(&self) -> Option<Millis> {
        Some(self.flush.time).filter(|lag| *lag >= STALL_TIME)
    }

    /// Whether it lags, or has not kept up for long since it did.
    pub(crate) fn is_far_behind(&self) -> bool {
        self.behind_at.is_some()
    }

    /// Whether it replays the primary's WAL within moments.
    pub(crate) fn replays_promptly(&self) -> bool {
        self.replay.time < STALL_TIME
    }

    pub(crate) fn observe_replay(&mut self, at: Millis, replayed: Lsn, end: Lsn) {
        self.replay.observe(at, replayed, end);
    }

    pub(crate) fn observe_flush(&mut self, at: Millis, flushed: Lsn, end: Lsn) {
        self.standstill.observe(at, flushed, flushed < end);
        self.flush.observe(at, flushed, end);
        self.is_proven |= flushed >= end || flushed > *self.first.get_or_insert(flushed);
        let limit = self.behind_at.map_or(STALL_TIME, |_| SMALL_LAG);
        if self.flush.time >= limit {
            self.behind_at = Some(at);
        }
        self.behind_at.take_if(|last| at.since(*last) >= RECOVERY_TIME);
    }
}

/// A clause for messages about a stalled standby.
pub fn describe_stall(duration: Millis) -> String {
    format!(
        "it lacks WAL of the primary, and {} for {} s",
        marker::NOT_FLUSHING,
        duration.0 / 1000
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A standby after `seconds`, given its position and the primary's at each tenth of a second.
    fn after(seconds: u64, positions: impl Fn(u64) -> (u64, u64)) -> Progress {
        let mut progress = Progress::default();
        for tenth in 0..=seconds * 10 {
            let (flushed, end) = positions(tenth);
            progress.observe_flush(Millis(tenth * 100), Lsn(flushed), Lsn(end));
        }
        progress
    }

    #[test]
    fn only_a_standby_that_lacks_wal_and_stands_still_is_stalled() {
        assert_eq!(after(60, |_| (5, 5)).stall(), None, "the primary is idle");
        assert_eq!(after(60, |tenth| (tenth, 1 << 40)).stall(), None, "a burst");
        assert_eq!(after(2, |_| (5, 6)).stall(), None);
        assert_eq!(after(4, |_| (5, 6)).stall(), Some(Millis(4_000)));
        let after_idling = |seconds| after(seconds, |tenth| (5, if tenth < 600 { 5 } else { 6 })).stall();
        assert_eq!((after_idling(62), after_idling(63)), (None, Some(STALL_TIME)));
    }

    #[test]
    fn a_standby_stays_far_behind_until_it_has_kept_up_for_a_while() {
        let flushes_every = |tenths: u64| move |tenth: u64| (tenth / tenths * tenths, tenth);
        for seconds in 4..20 {
            assert!(after(seconds, flushes_every(40)).behind_at.is_some(), "{seconds}");
            assert!(after(seconds, flushes_every(20)).behind_at.is_none(), "{seconds}");
        }
        let recovers = |tenth: u64| (if tenth < 100 { 0 } else { tenth }, tenth);
        assert!(after(11, recovers).behind_at.is_some());
        assert!(after(12, recovers).behind_at.is_none());
    }
}
