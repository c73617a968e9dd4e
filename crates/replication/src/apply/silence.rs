//! The silence of a provider: how long it may last, and what the receiver does meanwhile.
//!
//! An idle stream is pinged. A walsender that is busy does not answer, so the receiver then *probes* the provider with a
//! new connection. The provider is *silent* if neither the stream nor a probe has brought anything for [`SILENT_AFTER`].
//! All times are milliseconds of one monotonic clock.

/// A failover takes less.
pub const SILENT_AFTER: u64 = 4_000;

/// The time between two pings, and between the starts of two probes.
pub const INTERVAL: u64 = 1_000;

/// A connection that has lacked an acknowledgement for so long is replaced when a probe succeeds. TCP doubles its delay
/// with each retransmission, and might not send again for seconds.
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
        let interval = timeout.map_or(INTERVAL, |timeout| (timeout / 2).clamp(1, INTERVAL));
        let ping_at = received_at.max(self.pinged_at) + interval;
        if now >= ping_at {
            self.pinged_at = now;
            return Step::Ping;
        }
        let is_due = now >= received_at + 2 * INTERVAL && now >= self.probed_at + INTERVAL;
        if is_due {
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

    #[test]
    fn probe_can_succeed_before_the_provider_is_silent() {
        assert_eq!(
            steps(None, 5, SILENT_AFTER),
            [
                (1_000, Step::Ping),
                (2_000, Step::Ping),
                (2_000, Step::Probe),
                (3_000, Step::Ping),
                (3_000, Step::Probe)
            ]
        );
    }

    #[test]
    fn slow_probes_follow_each_other_until_the_timeout() {
        let steps = steps(Some(7_000), 2_000, 60_000);
        let probes = steps.iter().filter(|(_, step)| *step == Step::Probe);
        assert_eq!(
            probes.map(|(at, _)| *at).collect::<Vec<_>>(),
            [2_000, 4_000, 6_000]
        );
        assert_eq!(steps.last(), Some(&(8_000, Step::TimeOut)));
    }

    #[test]
    fn short_timeout_leaves_time_for_a_ping() {
        assert_eq!(
            steps(Some(1_000), 0, 60_000),
            [(500, Step::Ping), (1_000, Step::TimeOut)]
        );
    }

    #[test]
    fn busy_stream_needs_no_ping() {
        let mut watchdog = Watchdog::default();
        for now in (START..START + 10_000).step_by(900) {
            assert_eq!(watchdog.step(now, now - 900, Some(60_000)), Step::Wait(100));
        }
    }
}
