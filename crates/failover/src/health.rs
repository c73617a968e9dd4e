//! Failure detection: one member's view of the primary's health.

use pg_ha_model::Millis;

/// The result of a protocol-level handshake with a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// Nothing listens.
    Refused,
    /// No answer in time.
    Silent,
    /// It is starting, stopping or recovering.
    Starting,
    /// It takes sessions.
    Accepting,
}

/// How a member sees the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sight {
    /// It holds its lease and its server works.
    Writing,
    /// It is too early to decide.
    Unclear,
    /// It does not write, whatever else it does.
    Gone,
}

/// Tracks the health of the current epoch's primary.
#[derive(Debug, Clone, Copy)]
pub struct Watch {
    /// When it last reported that it holds its lease, or when this member first saw it as primary.
    last_writing: Millis,
    /// Consecutive refused connections since then.
    refused: u32,
    /// Whether the last probe found it starting.
    starting: bool,
    /// Whether this member was suspended since then, and has extended the timeout for that.
    excused: bool,
}

/// Two heartbeats may be lost or late before silence means anything.
fn patience_for_beats(heartbeat: Millis) -> Millis {
    Millis(heartbeat.0 * 2 + heartbeat.0 / 2)
}

/// A connection refused once may be a full queue; twice in a row nothing listens.
const REFUSALS: u32 = 2;
/// A server that restarts after a crash of one backend is given this many lease durations.
const STARTING_LEASES: u64 = 3;

impl Watch {
    /// Starts to monitor a new primary.
    pub fn new(now: Millis) -> Watch {
        Watch {
            last_writing: now,
            refused: 0,
            starting: false,
            excused: false,
        }
    }

    /// The primary has said that it holds its lease.
    pub fn writing(&mut self, now: Millis) {
        *self = Watch::new(now);
    }

    /// Allows for a pause of this member. After a suspend it may run before it has read the primary's messages, so it
    /// waits a moment before it suspects the primary. It does so only once, or a slow member would never suspect it.
    pub fn idled(&mut self, now: Millis, idle: Millis, heartbeat: Millis, lease: Millis) {
        if self.excused || idle < Millis(lease.0 / 2).max(patience_for_beats(heartbeat)) {
            return;
        }
        self.excused = true;
        let latest = Millis((now.0 + patience_for_beats(heartbeat).0).saturating_sub(lease.0));
        self.last_writing = self.last_writing.max(latest.min(now));
        self.refused = 0;
    }

    /// A probe of the primary's port has ended.
    pub fn probed(&mut self, probe: Probe) {
        self.starting = probe == Probe::Starting;
        match probe {
            Probe::Refused => self.refused = self.refused.saturating_add(1),
            // Silence may be a full network; it neither proves nor disproves.
            Probe::Silent => {}
            Probe::Starting | Probe::Accepting => self.refused = 0,
        }
    }

    /// The primary's health. Refused connections only speed up detection; safety never depends on them.
    pub fn sight(&self, now: Millis, heartbeat: Millis, lease: Millis) -> Sight {
        let quiet = now.since(self.last_writing);
        let patience = if self.starting {
            Millis(lease.0.saturating_mul(STARTING_LEASES))
        } else {
            lease
        };
        if quiet < patience_for_beats(heartbeat) && self.refused < REFUSALS {
            Sight::Writing
        } else if self.refused >= REFUSALS || quiet >= patience {
            Sight::Gone
        } else {
            Sight::Unclear
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Millis = Millis(200);
    const LEASE: Millis = Millis(2000);

    #[test]
    fn silence_takes_a_lease_and_refusals_take_two() {
        let mut watch = Watch::new(Millis(0));
        let sight = |watch: &Watch, now| watch.sight(Millis(now), HEARTBEAT, LEASE);
        assert_eq!(sight(&watch, 499), Sight::Writing);
        assert_eq!(sight(&watch, 500), Sight::Unclear);
        assert_eq!(sight(&watch, 2000), Sight::Gone);
        watch.probed(Probe::Refused);
        assert_eq!(sight(&watch, 300), Sight::Writing);
        watch.probed(Probe::Refused);
        assert_eq!(sight(&watch, 300), Sight::Gone);
        watch.probed(Probe::Starting);
        assert_eq!(sight(&watch, 5999), Sight::Unclear);
        assert_eq!(sight(&watch, 6000), Sight::Gone);
        watch.writing(Millis(6000));
        assert_eq!(sight(&watch, 6100), Sight::Writing);
    }

    #[test]
    fn who_was_asleep_listens_first() {
        let mut watch = Watch::new(Millis(0));
        watch.idled(Millis(60_000), Millis(999), HEARTBEAT, LEASE);
        assert_eq!(watch.sight(Millis(60_000), HEARTBEAT, LEASE), Sight::Gone);
        watch.idled(Millis(60_000), Millis(60_000), HEARTBEAT, LEASE);
        let sight = |watch: &Watch, now| watch.sight(Millis(now), HEARTBEAT, LEASE);
        assert_eq!(sight(&watch, 60_000), Sight::Unclear);
        assert_eq!(sight(&watch, 60_499), Sight::Unclear);
        assert_eq!(sight(&watch, 60_500), Sight::Gone);
        watch.idled(Millis(61_500), Millis(1000), HEARTBEAT, LEASE);
        assert_eq!(sight(&watch, 61_500), Sight::Gone);
        watch.writing(Millis(60_600));
        watch.idled(Millis(60_700), Millis(1000), HEARTBEAT, LEASE);
        assert_eq!(sight(&watch, 60_700), Sight::Writing);
    }

    #[test]
    fn a_server_that_listens_but_does_not_write_is_gone_as_well() {
        let mut watch = Watch::new(Millis(0));
        watch.probed(Probe::Accepting);
        assert_eq!(watch.sight(Millis(2500), HEARTBEAT, LEASE), Sight::Gone);
    }
}
