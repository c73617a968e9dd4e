//! The steps of a join or part, their order, and what follows a failed attempt.

use std::time::Duration;

/// What a node does next about its place in the cluster. Every step can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Waits until no other node joins, and takes the turn on every group.
    Queue,
    Roles,
    /// Subscribes, disabled, to every group but the source. Their slots must be older than the copy.
    Slots,
    /// Subscribes to the source, with its schema and replication sets.
    Structure,
    Copy,
    /// Enables the other subscriptions, and applies what they have retained.
    CatchUp,
    /// Unlogged tables, materialized views and statistics.
    Analyze,
    /// Compares the tables with the source's. What it finds does not hold up the join.
    Compare,
    /// Copies those that are not replicated. It comes late, because the copy misses later writes.
    LargeObjects,
    /// Every group subscribes to this node.
    Subscribe,
    Sequences,
    /// Proves each stream with a marker.
    Verify,
    /// Gives up the turn. The node takes writes from here on.
    Release,
    Done,
    /// Discards the copy after a slot was lost, to start again.
    Reset,
    /// Removes this node from the other groups.
    Withdraw,
    /// Removes this node from those other groups that can be reached.
    Abandon,
    /// Removes what the join has created here.
    Erase,
    /// Refuses writes, so that the other groups can receive the last ones.
    Drain,
    /// Drops the subscriptions and slots of a node that was parted in its absence.
    Leave,
    Parted,
}

use Step::*;

/// The stored names. They are a format.
const NAMES: [(Step, &str); 21] = [
    (Queue, "queue"),
    (Roles, "roles"),
    (Slots, "slots"),
    (Structure, "structure"),
    (Copy, "copy"),
    (CatchUp, "catch up"),
    (Analyze, "analyze"),
    (Compare, "compare"),
    (LargeObjects, "large objects"),
    (Subscribe, "subscribe"),
    (Sequences, "sequences"),
    (Verify, "verify"),
    (Release, "release"),
    (Done, "done"),
    (Reset, "reset"),
    (Withdraw, "withdraw"),
    (Abandon, "abandon"),
    (Erase, "erase"),
    (Drain, "drain"),
    (Leave, "leave"),
    (Parted, "parted"),
];

impl Step {
    pub fn name(self) -> &'static str {
        let found = NAMES.iter().find(|(step, _)| *step == self);
        found.map_or("", |(_, name)| name)
    }

    pub fn parse(name: &str) -> Option<Step> {
        let found = NAMES.iter().find(|(_, known)| *known == name);
        found.map(|(step, _)| *step)
    }

    /// The step that follows a success; `None` if the worker has nothing to do, or the node is gone afterwards.
    pub fn next(self) -> Option<Step> {
        match self {
            Queue => Some(Roles),
            Roles | Reset => Some(Slots),
            Slots => Some(Structure),
            Structure => Some(Copy),
            Copy => Some(CatchUp),
            CatchUp => Some(Analyze),
            Analyze => Some(Compare),
            Compare => Some(LargeObjects),
            LargeObjects => Some(Subscribe),
            Subscribe => Some(Sequences),
            Sequences => Some(Verify),
            Verify => Some(Release),
            Release => Some(Done),
            Withdraw | Abandon => Some(Erase),
            Leave => Some(Parted),
            Done | Erase | Drain | Parted => None,
        }
    }

    /// The state that `ha.status_join` shows.
    pub fn state(self) -> &'static str {
        match self {
            Queue => "waiting",
            Roles | Slots | Structure | Copy | CatchUp | Analyze | Subscribe | Sequences | Verify | Reset
            | Compare | LargeObjects | Release => "joining",
            Done => "ready",
            Withdraw | Abandon | Erase => "canceling",
            Drain => "parting",
            Leave | Parted => "parted",
        }
    }

    pub fn needs_worker(self) -> bool {
        !matches!(self, Done | Drain | Parted)
    }

    pub fn accepts_writes(self) -> bool {
        matches!(self, Release | Done)
    }

    /// Whether some streams of the joining node may not run yet.
    pub fn starts_streams(self) -> bool {
        self.is_joining() && !matches!(self, Verify | Release)
    }

    /// Whether a join is under way and has taken no local write, so that it can be canceled.
    pub fn is_joining(self) -> bool {
        matches!(self.state(), "waiting" | "joining") && !self.accepts_writes()
    }

    /// Whether DDL is suspended although nothing is copied yet. A join that fails here lets DDL resume.
    pub fn precedes_copy(self) -> bool {
        matches!(self, Roles | Slots | Structure)
    }

    pub fn is_canceling(self) -> bool {
        self.state() == "canceling"
    }

    pub fn has_parted(self) -> bool {
        self.state() == "parted"
    }
}

/// The failed attempts at one step. A step is retried until it succeeds or the join is canceled.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Attempts {
    all: u32,
    /// The latest ones that a retry alone is unlikely to cure.
    permanent: u32,
}

impl Attempts {
    /// A server that stops or fails over causes errors of many kinds, but not the same kind for long.
    const PERMANENT_LIMIT: u32 = 4;

    pub fn record(&mut self, sqlstate: &str) {
        self.all = self.all.saturating_add(1);
        self.permanent = if is_transient(sqlstate) {
            0
        } else {
            self.permanent.saturating_add(1)
        };
    }

    /// Whether the join needs an administrator.
    pub fn has_failed(self) -> bool {
        self.permanent >= Self::PERMANENT_LIMIT
    }

    /// The time until the next attempt.
    pub fn delay(self) -> Duration {
        let longest = Duration::from_secs(if self.has_failed() { 10 } else { 2 });
        (Duration::from_millis(100) * (1 << self.all.min(7))).min(longest)
    }
}

/// Lost connections, servers that stop, start or are fenced, and conflicts with other sessions.
pub fn is_transient(sqlstate: &str) -> bool {
    ["08", "40", "57", "25006", "53300", "55006", "55P03"]
        .iter()
        .any(|prefix| sqlstate.starts_with(prefix))
}

/// The SQLSTATE in a `last_error` of a status view.
pub fn sqlstate_in(last_error: &str) -> Option<&str> {
    last_error.split_once("[SQLSTATE ")?.1.get(..5)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(first: Step) -> Vec<Step> {
        std::iter::successors(Some(first), |step| step.next()).collect()
    }

    #[test]
    fn names_are_read_back() {
        for (step, name) in NAMES {
            assert_eq!((Step::parse(name), step.name()), (Some(step), name));
        }
        assert_eq!(Step::parse("later"), None);
    }

    #[test]
    fn writes_begin_only_after_every_stream_is_verified() {
        for first in [Queue, Reset] {
            let steps = from(first);
            let at = |wanted| steps.iter().position(|step| *step == wanted).unwrap();
            assert!(at(Slots) < at(Structure) && at(Copy) < at(CatchUp) && at(Subscribe) < at(Verify));
            for (index, step) in steps.iter().enumerate() {
                assert_eq!(step.accepts_writes(), index > at(Verify), "{step:?}");
                assert_eq!(step.is_joining(), !step.accepts_writes(), "{step:?}");
            }
        }
    }

    #[test]
    fn a_node_that_cancels_or_parts_never_takes_writes() {
        for step in [Withdraw, Abandon, Drain, Leave].into_iter().flat_map(from) {
            assert!(!step.accepts_writes() && !step.is_joining(), "{step:?}");
        }
    }

    #[test]
    fn only_a_lasting_permanent_error_fails_the_join() {
        let mut attempts = Attempts::default();
        for sqlstate in ["08006", "57P01", "38000", "38000", "08001", "25006"].repeat(20) {
            attempts.record(sqlstate);
            assert!(!attempts.has_failed());
        }
        assert_eq!(attempts.delay(), Duration::from_secs(2));
        (0..4).for_each(|_| attempts.record("42501"));
        assert!(attempts.has_failed());
        assert_eq!(attempts.delay(), Duration::from_secs(10));
    }

    #[test]
    fn finds_the_sqlstate() {
        assert_eq!(sqlstate_in("no [SQLSTATE 42501] HINT: x"), Some("42501"));
        assert_eq!(sqlstate_in("no [SQLSTATE 4"), None);
        assert_eq!(sqlstate_in("no"), None);
    }
}
