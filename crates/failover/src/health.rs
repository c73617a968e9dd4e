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
pub enum PrimaryHealth {
    /// It holds its lease and its server works.
    Writing,
    /// It is too early to decide.
    Unclear,
    /// It does not write, whatever else it does.
    Gone,
}

/// Tracks the health of the current epoch's primary.
#[derive(Debug, Clone, Copy)]
pub struct HealthMonitor {
    /// When it last reported that it holds its lease, or when this member first saw it as primary.
    last_writing: Millis,
    /// How long after that its leases last, if it has said so. That may be less than `lease_duration`.
    lease: Option<Millis>,
    /// Consecutive refused connections since then.
    refused: u32,
    /// Whether the last probe found it starting.
    starting: bool,
    /// Whether this member was suspended since then, and has extended the timeout for that.
    pause_allowed_for: bool,
}

/// Two heartbeats may be lost or late before silence means anything.
pub(crate) fn heartbeat_timeout(heartbeat: Millis) -> Millis {
    Millis(heartbeat.0 * 2 + heartbeat.0 / 2)
}

/// A connection refused once may be a full queue; twice in a row nothing listens.
const MAX_REFUSED: u32 = 2;
/// A server that restarts after a crash of one backend is given this many lease durations.
const STARTING_LEASES: u64 = 3;

impl HealthMonitor {
    /// Starts to monitor a new primary.
    pub fn new(now: Millis) -> HealthMonitor {
        HealthMonitor {
            last_writing: now,
            lease: None,
            refused: 0,
            starting: false,
            pause_allowed_for: false,
        }
    }

    /// The primary has said that it holds its lease.
    pub fn writing(&mut self, now: Millis) {
        *self = HealthMonitor::new(now);
    }

    /// Notes that the primary holds its lease and asks for one of this duration. An earlier lease may last longer.
    pub fn renewing(&mut self, now: Millis, duration: Millis) {
        let left = self
            .lease
            .map(|lease| self.last_writing.saturating_add(lease).since(now));
        self.writing(now);
        self.lease = left.max(Some(duration));
    }

    fn lease_within(&self, longest: Millis) -> Millis {
        self.lease.map_or(longest, |lease| lease.min(longest))
    }

    /// Allows for a pause of this member. After a suspend it may run before it has read the primary's messages, so it
    /// waits a moment before it suspects the primary. It does so only once, or a slow member would never suspect it.
    pub fn idled(&mut self, now: Millis, idle: Millis, heartbeat: Millis, lease: Millis) {
        let lease = self.lease_within(lease);
        if self.pause_allowed_for || idle < Millis(lease.0 / 2).max(heartbeat_timeout(heartbeat)) {
            return;
        }
        self.pause_allowed_for = true;
        let latest = Millis((now.0 + heartbeat_timeout(heartbeat).0).saturating_sub(lease.0));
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
    pub fn health(&self, now: Millis, heartbeat: Millis, lease: Millis) -> PrimaryHealth {
        let quiet = now.since(self.last_writing);
        let timeout = if self.starting {
            Millis(lease.0.saturating_mul(STARTING_LEASES))
        } else {
            self.lease_within(lease)
        };
        if quiet < heartbeat_timeout(heartbeat) && self.refused < MAX_REFUSED {
            PrimaryHealth::Writing
        } else if self.refused >= MAX_REFUSED || quiet >= timeout {
            PrimaryHealth::Gone
        } else {
            PrimaryHealth::Unclear
        }
    }
}

/// After this many heartbeats, every live member has sent its status.
pub(crate) const STATUS_HEARTBEATS: u64 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Millis = Millis(200);
    const LEASE: Millis = Millis(2000);

    #[test]
    fn the_primary_is_gone_after_a_silent_lease_or_two_refused_connections() {
        let mut watch = HealthMonitor::new(Millis(0));
        let health = |watch: &HealthMonitor, now| watch.health(Millis(now), HEARTBEAT, LEASE);
        assert_eq!(health(&watch, 499), PrimaryHealth::Writing);
        assert_eq!(health(&watch, 500), PrimaryHealth::Unclear);
        assert_eq!(health(&watch, 2000), PrimaryHealth::Gone);
        watch.probed(Probe::Refused);
        assert_eq!(health(&watch, 300), PrimaryHealth::Writing);
        watch.probed(Probe::Refused);
        assert_eq!(health(&watch, 300), PrimaryHealth::Gone);
        watch.probed(Probe::Starting);
        assert_eq!(health(&watch, 5999), PrimaryHealth::Unclear);
        assert_eq!(health(&watch, 6000), PrimaryHealth::Gone);
        watch.writing(Millis(6000));
        assert_eq!(health(&watch, 6100), PrimaryHealth::Writing);
    }

    #[test]
    fn a_primary_is_gone_when_all_leases_that_it_asked_for_have_ended() {
        let mut watch = HealthMonitor::new(Millis(0));
        let gone_at = |watch: &HealthMonitor| {
            (0..9000).find(|now| watch.health(Millis(*now), HEARTBEAT, LEASE) == PrimaryHealth::Gone)
        };
        watch.renewing(Millis(0), LEASE);
        watch.renewing(Millis(200), Millis(700));
        assert_eq!(gone_at(&watch), Some(2000));
        watch.renewing(Millis(1800), Millis(700));
        assert_eq!(gone_at(&watch), Some(2500));
    }

    #[test]
    fn a_member_that_was_suspended_waits_for_heartbeats() {
        let mut watch = HealthMonitor::new(Millis(0));
        watch.idled(Millis(60_000), Millis(999), HEARTBEAT, LEASE);
        assert_eq!(
            watch.health(Millis(60_000), HEARTBEAT, LEASE),
            PrimaryHealth::Gone
        );
        watch.idled(Millis(60_000), Millis(60_000), HEARTBEAT, LEASE);
        let health = |watch: &HealthMonitor, now| watch.health(Millis(now), HEARTBEAT, LEASE);
        assert_eq!(health(&watch, 60_000), PrimaryHealth::Unclear);
        assert_eq!(health(&watch, 60_499), PrimaryHealth::Unclear);
        assert_eq!(health(&watch, 60_500), PrimaryHealth::Gone);
        watch.idled(Millis(61_500), Millis(1000), HEARTBEAT, LEASE);
        assert_eq!(health(&watch, 61_500), PrimaryHealth::Gone);
        watch.writing(Millis(60_600));
        watch.idled(Millis(60_700), Millis(1000), HEARTBEAT, LEASE);
        assert_eq!(health(&watch, 60_700), PrimaryHealth::Writing);
    }

    #[test]
    fn a_server_that_listens_but_does_not_write_is_gone_as_well() {
        let mut watch = HealthMonitor::new(Millis(0));
        watch.probed(Probe::Accepting);
        assert_eq!(watch.health(Millis(2500), HEARTBEAT, LEASE), PrimaryHealth::Gone);
    }
}
