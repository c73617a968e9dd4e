//! The adaptive lease: a primary whose renewals have been punctual asks for a shorter lease, and is missed sooner.

use pg_ha_model::Millis;

/// The lease outlasts a renewal that is so many times as late as the latest one that is remembered.
const MARGIN: u64 = 5;
/// A delay is remembered for one to two of these periods. That spans the default time between checkpoints.
const PERIOD: Millis = Millis(300_000);
/// How long a new primary measures before it shortens its lease.
const WARM_UP: Millis = Millis(10_000);

/// The times that the leases of one primary have had to last.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RenewalTimes {
    since: Millis,
    /// When the last request that a majority has granted was sent.
    last_sent: Millis,
    period_start: Millis,
    /// In the previous period, and in the current one.
    longest: [Millis; 2],
}

impl RenewalTimes {
    pub(crate) fn new(now: Millis) -> RenewalTimes {
        RenewalTimes {
            since: now,
            last_sent: now,
            period_start: now,
            longest: [Millis(0); 2],
        }
    }

    /// A majority has granted the request that was `sent`.
    pub(crate) fn renewed(&mut self, sent: Millis, now: Millis) {
        if now.since(self.period_start) >= PERIOD {
            (self.period_start, self.longest) = (now, [self.longest[1], Millis(0)]);
        }
        self.longest[1] = self.longest[1].max(now.since(self.last_sent));
        self.last_sent = sent;
    }

    /// The shortest lease that the measured delays allow. None if that is not known yet.
    pub(crate) fn needed(&self, now: Millis, heartbeat: Millis) -> Option<Millis> {
        let longest = self
            .longest
            .into_iter()
            .fold(now.since(self.last_sent), Millis::max);
        let room = longest
            .since(heartbeat)
            .0
            .saturating_mul(MARGIN)
            .max(2 * heartbeat.0);
        (now.since(self.since) >= WARM_UP).then_some(heartbeat.saturating_add(Millis(room)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renews every 200 ms, and returns the lease for the next request.
    fn run(times: &mut RenewalTimes, span: std::ops::Range<u64>, round_trip: u64) -> Option<u64> {
        for sent in span.clone().step_by(200) {
            times.renewed(Millis(sent), Millis(sent + round_trip));
        }
        times.needed(Millis(span.end), Millis(200)).map(|lease| lease.0)
    }

    #[test]
    fn the_lease_follows_the_round_trip_after_a_warm_up() {
        let mut times = RenewalTimes::new(Millis(0));
        assert_eq!(run(&mut times, 0..9_800, 1), None);
        assert_eq!(run(&mut times, 9_800..10_000, 1), Some(600));
        assert_eq!(run(&mut times, 10_000..11_000, 150), Some(950));
    }

    #[test]
    fn a_stall_counts_at_once_and_for_five_minutes() {
        let mut times = RenewalTimes::new(Millis(0));
        run(&mut times, 0..299_000, 0);
        assert_eq!(times.needed(Millis(299_400), Millis(200)), Some(Millis(2200)));
        assert_eq!(run(&mut times, 299_400..599_400, 0), Some(2200));
        assert_eq!(run(&mut times, 599_400..601_000, 0), Some(600));
    }
}
