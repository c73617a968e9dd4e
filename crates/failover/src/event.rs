//! Inputs and actions of a member's policy.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::group::{Command, GroupState, MemberId, SyncRule};
use pg_ha_model::{Epoch, Millis, NodeId, PgTimestamp, Timeline};

use crate::blocked_port::PortProbe;
use crate::health::Probe;
use crate::impairment::Impairments;
use crate::message::{Message, ServerStatus};
use crate::rejoin::RejoinMethod;
use crate::stop::protocol::{StopRequest, StopStage};

/// An observation.
#[derive(Debug, Clone)]
pub enum Input {
    /// Time has passed; at least twice in each heartbeat.
    Tick,
    /// The group's state or its Raft leader has changed. `leading` is true if this member is the leader and has
    /// applied all entries of earlier terms.
    Group {
        /// The state as applied here.
        state: Box<GroupState>,
        /// Whether this member leads.
        leading: bool,
    },
    /// This member belongs to a stale generation after a forced promotion. Its group state no longer counts.
    Superseded,
    /// A member has lost its state. It can neither vote nor report.
    Stateless(MemberId),
    /// The status of the local server.
    Server(Box<ServerStatus>),
    /// A message from a member.
    Message {
        /// The sender.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// A probe of a member's port has ended.
    Probed {
        /// The member.
        node: NodeId,
        /// The result.
        probe: Probe,
    },
    /// What is known of planned stops.
    Stops {
        /// The stop that is asked of this member.
        request: Option<StopRequest>,
        /// The other members that report one.
        others: BTreeMap<NodeId, StopStage>,
    },
    /// The members that report an impairment, this one included.
    Impaired(Impairments),
    /// The members that report damaged pages, this one included.
    Damaged(BTreeSet<NodeId>),
    /// The members' last probes of each other's ports, this one's included.
    PortProbes(Vec<PortProbe>),
    /// Whether a switchover need not wait for routers. True until it is first passed.
    RoutersDrained(bool),
    /// The wall-clock time, for schedules and the history.
    Wall(PgTimestamp),
    /// Raft's leader finds that a learner has the whole log.
    LearnerCaughtUp(NodeId),
}

/// An order to the local server. It must be idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Order {
    /// Stop streaming, durably and with archive restore off.
    Detach,
    /// Stream from this node, durably.
    Follow(NodeId),
    /// Become primary on this timeline and on no other.
    Promote {
        /// The epoch, for the log.
        epoch: Epoch,
        /// The reserved timeline.
        timeline: Timeline,
    },
    /// Set `synchronous_standby_names` to this rule.
    Publish(SyncRule),
    /// Restart as a detached standby. Any lease is void from then on.
    Demote,
    /// Shut down cleanly, so that the last record reaches the standbys, and start as a detached standby.
    Switchover,
    /// Rewind or re-clone from this node. Diverged WAL is saved first.
    Rejoin {
        /// The method.
        method: RejoinMethod,
        /// The member to copy from.
        source: NodeId,
    },
    /// Replace the data with the restored copy on this timeline, and restart as a detached standby.
    Install(Timeline),
}

/// Why commits are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceReason {
    /// Nothing is known yet.
    Starting,
    /// The server is a standby, or is being restarted or rejoined.
    NotPrimary,
    /// No majority has confirmed this primary for a lease's duration.
    LeaseLapsed,
    /// Another node is primary, or none is.
    Deposed,
    /// The recovered WAL is not on enough standbys yet.
    Unconfirmed,
    /// A switchover is in progress.
    Switchover,
    /// `synchronous_standby_names` is not yet what the group agreed on.
    NamesUnknown,
    /// Fewer standbys than `sync_strict` asks for.
    TooFewStandbys,
    /// The site has restarted, and `isolated_start_delay` has not passed.
    AwaitsRegion,
    /// The member has left the group, or belongs to a stale generation.
    Removed,
    /// The group is [retired](crate::retirement).
    Retired,
    /// The group is about to be [restored](crate::restore).
    Restoring,
    /// The server's data are from before a restore of the group, so it must serve no reads either.
    Abandoned,
}

/// An action for the caller to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a message. It may be lost.
    Send {
        /// The recipient.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Propose a command to the group. It may be lost.
    Propose(Command),
    /// Transfer Raft leadership to this member, which the primary can reach.
    TransferLeadership(NodeId),
    /// Request a checkpoint. [`ServerStatus::checkpoint`] shows when it is done.
    Checkpoint,
    /// Give an order to the server.
    Order {
        /// To be recorded in [`ServerStatus::done`] once the order is executed or abandoned.
        ticket: u64,
        /// The order.
        order: Order,
    },
    /// Permit commits in this epoch.
    Open {
        /// The epoch.
        epoch: Epoch,
        /// The deadline, on the clock of `now`. `u64::MAX` means none.
        until: Millis,
    },
    /// Reject commits from now on.
    Fence {
        /// To be recorded in [`ServerStatus::done`].
        ticket: u64,
        /// Why.
        reason: FenceReason,
    },
    /// Write a message to the server log and `ha.events`.
    Log(String),
}
