//! Commands: the changes to a group's state that go through the Raft log.

use super::{Member, MemberId, RestoreCommand, SyncRule, WalEnd};
use crate::{Epoch, Lsn, NodeId, PgTimestamp, Timeline};

/// A change of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// `dsn`
    Dsn(String),
    /// `region`
    Region(String),
    /// `priority`
    Priority(u32),
    /// `nofailover`
    NoFailover(bool),
    /// `noloadbalance`
    NoLoadBalance(bool),
    /// `nosync`
    NoSync(bool),
}

/// A command. Each names the epoch or rule that it was based on, and is rejected if that has changed. Late and
/// duplicate commands thus have no effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Adds a member without a vote. Its Raft role must be `Learner`.
    AddLearner(Member),
    /// A member gets its vote.
    PromoteLearner(MemberId),
    /// A voter becomes a learner.
    DemoteVoter(MemberId),
    /// Removes a member other than the primary.
    RemoveMember(MemberId),
    /// A member whose server has lost its state goes on as another incarnation, without a vote.
    RenewMember(MemberId),
    /// A member changes.
    SetMember {
        /// The member.
        node: NodeId,
        /// The change.
        change: MemberChange,
    },
    /// The current epoch ends; the next one has no primary yet.
    Depose {
        /// The epoch that ends.
        epoch: Epoch,
        /// The requested successor, if any.
        wanted: Option<NodeId>,
        /// The reason, for the history.
        reason: String,
    },
    /// A node is to become primary. A timeline is reserved for it with this command.
    Choose {
        /// The vacant epoch.
        epoch: Epoch,
        /// The node.
        node: NodeId,
        /// The WAL position that it must reach before it is promoted.
        at_least: WalEnd,
        /// The member from which it fetches missing WAL.
        source: Option<NodeId>,
        /// Which standbys its commits will wait for.
        rule: SyncRule,
    },
    /// Replaces the chosen node's sync rule. That is safe because it has acknowledged nothing yet.
    AmendChoice {
        /// The epoch.
        epoch: Epoch,
        /// Which standbys its commits will wait for.
        rule: SyncRule,
    },
    /// The chosen node is primary on its timeline, its sync rule is in force, and its recovered WAL is on standbys that
    /// satisfy the rule.
    Confirm {
        /// The epoch.
        epoch: Epoch,
        /// The node.
        node: NodeId,
        /// Its timeline, the reserved one.
        timeline: Timeline,
        /// Where the timeline begins.
        start: Lsn,
        /// When, by its clock.
        at: PgTimestamp,
        /// The rule that is in force.
        rule: SyncRule,
    },
    /// The primary is about to wait for other standbys.
    PlanSync {
        /// The epoch.
        epoch: Epoch,
        /// The number of the last plan.
        plan: u64,
        /// The new rule.
        rule: SyncRule,
    },
    /// Removes the older rules: the new one is in force, and its standbys have all earlier commits.
    FinishSync {
        /// The epoch.
        epoch: Epoch,
        /// The number of the plan. It must be the last, or a late command would finish an outdated change.
        plan: u64,
        /// Where the primary's WAL ended when the rule came into force.
        since: WalEnd,
        /// The rule that is in force.
        rule: SyncRule,
    },
    /// Begins a switch of regions: the target's region gets votes, and a switchover follows.
    BeginRegionSwitch {
        /// The epoch.
        epoch: Epoch,
        /// The member that is to become primary.
        target: NodeId,
    },
    /// Begins a switchover.
    BeginSwitchover {
        /// The epoch.
        epoch: Epoch,
        /// The member that is to become primary.
        target: Option<NodeId>,
    },
    /// The primary has stopped accepting commits and will stop altogether.
    FenceSwitchover {
        /// The epoch.
        epoch: Epoch,
        /// Where its WAL ended then.
        end: WalEnd,
    },
    /// Abandons a switchover, or a switch of regions.
    CancelSwitchover {
        /// The epoch.
        epoch: Epoch,
    },
    /// Schedules a switchover, or cancels the schedule.
    SetSchedule(Option<(Option<NodeId>, PgTimestamp)>),
    /// A setting.
    SetSetting {
        /// Its name.
        name: String,
        /// Its value.
        value: String,
    },
    /// Whether automatic failover is off.
    SetPaused(bool),
    /// Sets or removes an entry.
    SetEntry {
        /// Its key.
        key: String,
        /// The value that it must have now.
        expected: Option<String>,
        /// Its new value.
        value: Option<String>,
    },
    /// A step of a restore of the whole group.
    Restore(RestoreCommand),
}
