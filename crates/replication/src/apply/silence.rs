//! The silence of a provider: how long it may last, and what the receiver does meanwhile.
//!
//! An idle stream is pinged. A walsender that is busy does not answer, so the receiver then *probes* the provider with a
//! new connection. The provider is *silent* if neither the stream nor a probe has brought anything for [`SILENT_AFTER`].
//! All times are milliseconds of one monotonic clock.

/// A failover takes less.
pub const SILENT_AFTER: u64 = 4_000;

/// The time between two pings. If only the direction to the provider is cut, a lost ping is the first sign.
pub const PING_INTERVAL: u64 = 500;

/// The time without data before the first probe, and the time between the starts of two.
const PROBE_AFTER: u64 = 2_000;
const PROBE_INTERVAL: u64 = 1_000;

/// TCP doubles its delay with each retransmission. A connection on which that has reached this time is replaced when a
/// probe succeeds.
pub const REPLACE_AFTER: u64 = 3_000;

/// What the receiver does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Waits for messages, at most so long.
    Wait(u64),
    /// Requests a reply.
    Ping,
    /// Looks for the provider's primary with a new connection.
    Probe,
    /// Ends the stream.
    TimeOut,
}

/// The receiver's pings and probes during one stream.
#[derive(Debug, Default)]
pub struct Watchdog {
    pinged_at: u64,
    probed_at: u64,
}

impl Watchdog {
    /// `received_at`: when the stream last brought anything. `timeout`: `wal_receiver_timeout`.
    pub fn step(&mut self, now: u64, received_at: u64, timeout: Option<u64>) -> Step {
        if timeout.is_some_and(|timeout| now >= received_at + timeout) {
            return Step::TimeOut;
        }
        let interval = timeout.map_or(PING_INTERVAL, |timeout| (timeout / 2).clamp(1, PING_INTERVAL));
        let ping_at = received_at.max(self.pinged_at) + interval;
        if now >= ping_at {
            self.pinged_at = now;
            return Step::Ping;
        }
        if now >= received_at + PROBE_AFTER && now >= self.probed_at + PROBE_INTERVAL {
            self.probed_at = now;
            return Step::Probe;
        }
        Step::Wait(ping_at - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 100_000;

    /// The steps other than waits, with their times, on a stream that brings nothing. Each probe takes `probe_time`.
    fn steps(timeout: Option<u64>, probe_time: u64, duration: u64) -> Vec<(u64, Step)> {
        let (mut watchdog, mut now, mut steps) = (Watchdog::default(), START, Vec::new());
        while now < START + duration {
            let step = watchdog.step(now, START, timeout);
            if let Step::Wait(time) = step {
                now += time;
                continue;
            }
            steps.push((now - START, step));
            match step {
                Step::Probe => now += probe_time,
                Step::TimeOut => break,
                _ => {}
            }
        }
        steps
    }

    fn probe_times(steps: &[(u64, Step)]) -> Vec<u64> {
        let probes = steps.iter().filter(|(_, step)| *step == Step::Probe);
        probes.map(|(at, _)| *at).collect()
    }

    #[test]
    fn probe_can_succeed_before_the_provider_is_silent() {
        let steps = steps(None, 5, SILENT_AFTER);
        assert_eq!(steps.first(), Some(&(500, Step::Ping)));
        assert_eq!(probe_times(&steps), [2_000, 3_000]);
    }

    #[test]
    fn slow_probes_follow_each_other_until_the_timeout() {
        let steps = steps(Some(7_000), 2_000, 60_000);
        assert_eq!(probe_times(&steps), [2_000, 4_000, 6_000]);
        assert_eq!(steps.last(), Some(&(8_000, Step::TimeOut)));
    }

    #[test]
    fn short_timeout_leaves_time_for_a_ping() {
        assert_eq!(
            steps(Some(600), 0, 60_000),
            [(300, Step::Ping), (600, Step::TimeOut)]
        );
    }

    #[test]
    fn busy_stream_needs_no_ping() {
        let mut watchdog = Watchdog::default();
        for now in (START..START + 10_000).step_by(400) {
            assert_eq!(watchdog.step(now, now - 400, Some(60_000)), Step::Wait(100));
        }
    }
}
