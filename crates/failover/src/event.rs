//! What goes into a member's policy and what comes out of it.

use pg_ha_model::group::{Command, GroupState, MemberId, SyncRule};
use pg_ha_model::{Epoch, Millis, NodeId, PgTimestamp, Timeline};

use crate::health::Probe;
use crate::impairment::Impairments;
use crate::message::{Message, ServerStatus};
use crate::rejoin::Mend;

/// What was observed.
#[derive(Debug, Clone)]
pub enum Input {
    /// Time has passed; at least twice in each heartbeat.
    Tick,
    /// The group's state has changed, or who leads has. `leading` is true where this member is Raft's leader and has
    /// applied everything that was decided before it became that.
    Group {
        /// The state as applied here.
        state: Box<GroupState>,
        /// Whether this member leads.
        leading: bool,
    },
    /// This member was left behind by a forced promotion: what the group says no longer counts here.
    Superseded,
    /// A member's server has no state of it: it cannot vote, nor report.
    Stateless(MemberId),
    /// The local server, as it is.
    Server(Box<ServerStatus>),
    /// A message of a member.
    Message {
        /// Who sent it.
        from: NodeId,
        /// What.
        message: Message,
    },
    /// A probe of a member's port has ended.
    Probed {
        /// Whose.
        node: NodeId,
        /// How.
        probe: Probe,
    },
    /// The members that report an impairment, this one included.
    Impaired(Impairments),
    /// The time of day, for schedules and for people.
    Wall(PgTimestamp),
    /// Raft's leader finds that a learner has the whole log.
    LearnerCaughtUp(NodeId),
}

/// Something that the local server is to do. Doing it again must be harmless.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Order {
    /// Cut the stream, durably and with archive restore off.
    Cut,
    /// Stream from this node, durably.
    Follow(NodeId),
    /// Become primary on this timeline and on no other.
    Promote {
        /// The epoch, for the notes.
        epoch: Epoch,
        /// The reserved timeline.
        timeline: Timeline,
    },
    /// Put the names of this rule in force.
    Publish(SyncRule),
    /// Restart as a standby without a stream. A lease is worth nothing from then on.
    Demote,
    /// Stop so that the last record reaches the standbys, start as a standby without a stream.
    HandOver,
    /// Rewind or clone from this node; what is discarded is exported first.
    Mend {
        /// How.
        how: Mend,
        /// From whom.
        source: NodeId,
    },
}

/// Why commits are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceReason {
    /// Nothing is known yet.
    Starting,
    /// The server is a standby, or something is done to it.
    NotPrimary,
    /// No majority has confirmed this primary for a lease's duration.
    LeaseLapsed,
    /// Another node is primary, or nobody is.
    Deposed,
    /// What was recovered is not on enough standbys yet.
    Unconfirmed,
    /// A planned change of primary is under way.
    HandingOver,
    /// `synchronous_standby_names` is not yet what the group agreed on.
    NamesUnknown,
    /// Fewer standbys than `sync_strict` asks for.
    TooFewStandbys,
    /// The member has left the group, or was left behind by a forced promotion.
    Out,
}

/// What is to be done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// To be sent; may get lost.
    Send {
        /// To whom.
        to: NodeId,
        /// What.
        message: Message,
    },
    /// To be proposed to the group; may get lost.
    Propose(Command),
    /// This member leads, and another one should: one that the primary can reach.
    LetLead(NodeId),
    /// A checkpoint, soon; told by [`ServerStatus::checkpoint`].
    Checkpoint,
    /// Something for the server.
    Order {
        /// To be noted in [`ServerStatus::done`] once it is carried out or given up.
        ticket: u64,
        /// What.
        order: Order,
    },
    /// Commits are permitted in this epoch until then.
    Open {
        /// The epoch.
        epoch: Epoch,
        /// By the clock that `now` is from; `u64::MAX`: without end.
        until: Millis,
    },
    /// Commits are refused from now on.
    Fence {
        /// To be noted in [`ServerStatus::done`].
        ticket: u64,
        /// Why.
        reason: FenceReason,
    },
    /// For the log and for `ha.events`.
    Note(String),
}
