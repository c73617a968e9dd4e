//! The group's replicated state: members, the epoch and its primary, sync rules and settings. `pg_ha_consensus` stores
//! and changes it; `pg_ha_failover` decides by it.

mod command;
mod entries;
mod generation;
pub mod passwords;
mod regions;
mod restart;
mod restore;
mod settings;
mod sync;
mod turn;

use std::collections::BTreeMap;
use std::fmt;

use crate::{Epoch, Lsn, Millis, NodeId, PgTimestamp, Timeline};

pub use command::{Command, MemberChange};
pub use entries::{Entries, EntryError};
pub use generation::{Generation, RETURNING, Readmission};
pub use regions::{FailoverScope, RELAYS, SWITCH_TARGET, SyncRegion};
pub use restart::{RestartPlan, RestartStep, StepState};
pub use restore::{RestoreAttempt, RestoreCommand, RestoreStage, Restored};
pub use settings::{GroupSettings, SETTINGS, SettingError, SettingInfo, SyncPolicy};
pub use sync::SyncRule;
pub use turn::Turn;

/// A member's Raft identity: a node and its incarnation. A node that lost its state returns as a new incarnation, so
/// it never reuses its old vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId {
    /// The node.
    pub node: NodeId,
    /// From 1.
    pub incarnation: u32,
}

impl MemberId {
    /// One number for both, never 0.
    pub const fn to_u64(self) -> u64 {
        (self.incarnation as u64) << 16 | self.node.get() as u64
    }

    /// The member with this number.
    pub fn from_u64(number: u64) -> Option<MemberId> {
        let node = NodeId::new((number & 0xFFFF) as u32).ok()?;
        let incarnation = u32::try_from(number >> 16).ok()?;
        Some(MemberId { node, incarnation })
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.node, self.incarnation)
    }
}

/// The kind of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberKind {
    /// It has the data: the primary or a standby.
    Data,
    /// It votes only; it never counts as a copy of the data.
    Witness,
}

/// Whether a member's vote counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    /// It receives the log and has no vote: it is new, reporting, or outside the region that votes.
    Learner,
    /// It votes.
    Voter,
}

/// A member of the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its number and incarnation.
    pub id: MemberId,
    /// Its name.
    pub name: String,
    /// Its kind.
    pub kind: MemberKind,
    /// Whether it votes.
    pub raft_role: RaftRole,
    /// How to reach it. May hold a password: never show it as it is.
    pub dsn: String,
    /// Its region; empty if not set.
    pub region: String,
    /// The higher is preferred as primary; 0 is never promoted.
    pub priority: u32,
    /// Never promoted automatically.
    pub nofailover: bool,
    /// Not used for reading by the router.
    pub noloadbalance: bool,
    /// Never waited for by commits.
    pub nosync: bool,
}

impl Member {
    /// Whether it has data and a vote.
    pub fn data_voter(&self) -> bool {
        self.kind == MemberKind::Data && self.raft_role == RaftRole::Voter
    }

    /// Whether its options let an automatic failover choose it.
    fn electable(&self) -> bool {
        self.data_voter() && self.priority > 0 && !self.nofailover
    }
}

/// The end of a server's durable WAL. The timeline is that of the last record, not the one that a standby has asked
/// for. Ordered by timeline, then position: timelines are reserved through the log, so a higher one belongs to a later
/// epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct WalEnd {
    /// The timeline of the last record.
    pub timeline: Timeline,
    /// The end of the last record.
    pub lsn: Lsn,
}

impl fmt::Display for WalEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on timeline {}", self.lsn, self.timeline)
    }
}

/// The state of an epoch's primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrimaryState {
    /// The epoch has no primary yet. Members detach and report their positions.
    Vacant {
        /// After a switchover: where the old primary stopped accepting commits. A shutdown checkpoint at or after this
        /// position, on this timeline, is its last record.
        clean: Option<WalEnd>,
        /// The requested successor, if any.
        wanted: Option<NodeId>,
    },
    /// This node is to become primary. It has not acknowledged anything yet.
    Chosen {
        /// The node.
        node: NodeId,
        /// The timeline reserved for it.
        timeline: Timeline,
        /// The WAL position that it must reach before it is promoted.
        at_least: WalEnd,
        /// The member from which it fetches missing WAL, if it lacks any.
        source: Option<NodeId>,
        /// Which standbys its commits will wait for.
        rule: SyncRule,
    },
    /// This node is primary, and its recovered WAL satisfies `coverage`.
    Confirmed {
        /// The node.
        node: NodeId,
        /// Its timeline.
        timeline: Timeline,
    },
}

/// A switchover in progress. The primary shuts down cleanly, so that its last record reaches the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Switchover {
    /// The member that is to become primary. None: the best candidate.
    pub target: Option<NodeId>,
    /// Where the primary's WAL ended when it had stopped accepting commits; none: it has not yet.
    pub fenced: Option<WalEnd>,
}

/// A scheduled switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    /// The member that is to become primary.
    pub target: Option<NodeId>,
    /// When.
    pub at: PgTimestamp,
}

/// One confirmed primary in the group's history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryRow {
    /// The epoch.
    pub epoch: Epoch,
    /// The primary.
    pub node: NodeId,
    /// The primary's name at that time.
    pub node_name: String,
    /// The timeline.
    pub timeline: Timeline,
    /// Where it began.
    pub start: Lsn,
    /// When it began, by the primary's clock.
    pub started_at: PgTimestamp,
    /// Why.
    pub reason: String,
}

/// The longest history that is kept; the oldest rows go first. The state travels whole to members that join, in one
/// message.
pub const HISTORY_MAX: usize = 150;
/// The longest history that is accepted when reading. Earlier versions kept this many rows.
pub const HISTORY_READABLE: usize = 1000;
/// The most members of a group, learners and witnesses included.
pub const MEMBERS_MAX: usize = 32;
/// The longest text of a member or a reason in bytes.
pub const TEXT_MAX_BYTES: usize = 8192;

/// The member option with which a delayed standby marks itself.
pub const DELAYED: &str = "delayed";
/// The member option of a standby for reports.
pub const REPORTING: &str = "reporting";
/// The option of a member that has streamed. Its value is the last generation in which it has.
pub const STREAMED: &str = "streamed";
/// The value of [`STREAMED`] for a member that counts, but has not streamed the group's present history.
pub const NO_GENERATION: &str = "0";

/// The replicated state of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupState {
    /// The group's id, chosen at bootstrap.
    pub group: u64,
    /// The member that bootstrapped this generation.
    pub founder: MemberId,
    /// The members.
    pub members: BTreeMap<NodeId, Member>,
    /// The highest incarnation of each node that ever was a member: a lower one never comes back.
    pub incarnations: BTreeMap<NodeId, u32>,
    /// Members of the generation before, which are refused until they rejoin.
    pub detached: Vec<Member>,
    /// The current epoch.
    pub epoch: Epoch,
    /// The state of its primary.
    pub primary_state: PrimaryState,
    /// Why the current epoch began.
    pub reason: String,
    /// The highest timeline that was ever used or reserved.
    pub last_timeline: Timeline,
    /// The sync rules. Every acknowledged commit satisfies *each* of them. There is more than one only while the sync
    /// set changes, and the last is the one to publish.
    pub coverage: Vec<SyncRule>,
    /// The least WAL that a new primary must have. Commits up to here were acknowledged under a sync policy, before the
    /// group changed to `async`.
    pub floor: WalEnd,
    /// The number of sync set changes planned so far.
    pub sync_plan: u64,
    /// The group's settings.
    pub settings: GroupSettings,
    /// The longest lease that may have been granted to the current primary.
    pub lease_ceiling: Millis,
    /// No automatic failover.
    pub paused: bool,
    /// The switchover in progress.
    pub switchover: Option<Switchover>,
    /// The scheduled switchover.
    pub schedule: Option<Schedule>,
    /// The confirmed primaries, oldest first.
    pub history: Vec<HistoryRow>,
    /// Named texts for all members.
    pub entries: Entries,
}

impl GroupState {
    /// The latest restart plan.
    pub fn restart_plan(&self) -> Option<RestartPlan> {
        RestartPlan::parse(self.entries.get(RestartPlan::KEY)?)
    }

    /// The turn of a member that stops or restarts. It may have expired.
    pub fn turn(&self) -> Option<Turn> {
        Turn::parse(self.entries.get(Turn::KEY)?)
    }

    /// The member that is about to stop for a planned restart, or has not returned from it yet.
    pub fn restarting(&self) -> Option<NodeId> {
        let plan = self.restart_plan()?;
        let step = plan.current()?;
        (step.state != StepState::Waiting).then_some(step.node)
    }

    /// Whether an automatic failover may choose a member.
    pub fn is_electable(&self, member: &Member) -> bool {
        let node = member.id.node;
        member.electable() && !self.is_delayed(node) && !self.is_reporting(node) && !self.is_remote(node)
    }

    /// Whether a member is a standby for reports, which has no part in the group's decisions. The option rests while a
    /// forced promotion has made it the primary.
    pub fn is_reporting(&self, node: NodeId) -> bool {
        self.entries.get(&Entries::member_key(node, REPORTING)).is_some()
            && self.primary() != Some(node)
            && self.coverage.last().is_none_or(|rule| rule.primary != node)
    }

    /// Whether a member is a standby with `recovery_min_apply_delay`.
    pub fn is_delayed(&self, node: NodeId) -> bool {
        self.entries.get(&Entries::member_key(node, DELAYED)).is_some()
    }

    /// The node that is, or is to become, primary in the current epoch.
    pub fn primary(&self) -> Option<NodeId> {
        match &self.primary_state {
            PrimaryState::Vacant { .. } => None,
            PrimaryState::Chosen { node, .. } | PrimaryState::Confirmed { node, .. } => Some(*node),
        }
    }

    /// The node that may acknowledge commits in the current epoch.
    pub fn confirmed(&self) -> Option<NodeId> {
        match &self.primary_state {
            PrimaryState::Confirmed { node, .. } => Some(*node),
            _ => None,
        }
    }

    /// Whether a sync rule names a member: one that is in force, planned, or agreed for the chosen node.
    pub fn is_in_sync_rule(&self, node: NodeId) -> bool {
        let names = |rule: &SyncRule| rule.primary == node || rule.standbys.contains(&node);
        let is_chosen = matches!(&self.primary_state, PrimaryState::Chosen { rule, .. } if names(rule));
        is_chosen || self.coverage.iter().any(names)
    }

    /// The members whose votes count.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members
            .values()
            .filter(|member| member.raft_role == RaftRole::Voter)
    }

    /// How many voters are more than half of them.
    pub fn majority(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// The timeline for the next chosen node.
    pub fn next_timeline(&self) -> Timeline {
        Timeline(self.last_timeline.0.saturating_add(1))
    }

    /// The first timeline after a forced promotion of `founder`. The stale generation may keep counting, and another
    /// member may be forced too, so each gets numbers that the others will not reach soon. The step is no larger
    /// because a server needs a history file for each skipped number.
    pub fn forced_timeline(&self, founder: NodeId) -> Timeline {
        const APART: u32 = 16;
        let position = self.members.keys().take_while(|node| **node != founder).count() as u32;
        Timeline(
            self.last_timeline
                .0
                .saturating_add(APART.saturating_mul(position + 1)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_have_numbers() {
        let member = MemberId {
            node: NodeId::MAX,
            incarnation: 7,
        };
        assert_eq!(MemberId::from_u64(member.to_u64()), Some(member));
        assert_eq!(MemberId::from_u64(0), None);
        assert_eq!(MemberId::from_u64(u64::MAX), None);
        assert_eq!(member.to_string(), "1023#7");
    }

    #[test]
    fn a_higher_timeline_is_further() {
        let end = |timeline, lsn| WalEnd {
            timeline: Timeline(timeline),
            lsn: Lsn(lsn),
        };
        assert!(end(2, 5) > end(1, 900));
        assert!(end(2, 6) > end(2, 5));
    }
}
