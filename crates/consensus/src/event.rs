//! Options, outputs and errors of a Raft member.

use pg_ha_model::group::{Command, GroupState, MemberId};
use pg_ha_model::wire::WireError;
use thiserror::Error;

use crate::apply::{CommandError, apply};
use crate::record::Record;

/// Raft's timing, log compaction and state machine. They should be the same on all members.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Ticks between a leader's heartbeats, at least 1.
    pub heartbeat_ticks: usize,
    /// Ticks without a heartbeat after which the first member stands for election; above `heartbeat_ticks`.
    pub election_ticks: usize,
    /// Ticks that each further member waits longer, so that they do not stand at once; the primary is the last.
    pub spread_ticks: usize,
    /// The log is compacted when it has grown to this many entries.
    pub compact_after: u64,
    /// The only group that a member without state may join. None: the first that contacts it.
    pub group: Option<u64>,
    /// The state machine. Only the simulation passes another than [`apply()`], to break one of its rules.
    pub apply: fn(&mut GroupState, &Command) -> Result<(), CommandError>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            heartbeat_ticks: 1,
            election_ticks: 5,
            spread_ticks: 2,
            compact_after: 1000,
            group: None,
            apply,
        }
    }
}

/// A message for another member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The recipient.
    pub to: MemberId,
    /// The encoded message.
    pub bytes: Vec<u8>,
    /// It is a heartbeat or the response to one, which may wait for the next packet.
    pub is_heartbeat: bool,
}

/// Records that must be durable before [`Consensus::persisted`] is called with `number`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Persist {
    /// Grows from one to the next.
    pub number: u64,
    /// The records to append, in order.
    pub records: Vec<Record>,
    /// The records are a whole new file, to be put in place of the old one in one step.
    pub rewrite: bool,
}

/// A committed change, in log order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Applied {
    /// A command and its result. [`Consensus::state`] already reflects the whole output.
    Command {
        /// Its index in the log.
        index: u64,
        /// The command.
        command: Command,
        /// Why it changed nothing.
        rejected: Option<CommandError>,
    },
    /// A snapshot replaced the state.
    Restored {
        /// The last entry that it contains.
        index: u64,
    },
}

/// The work for the caller: first `send`, then any `persist` followed by [`Consensus::persisted`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Output {
    /// Records to make durable.
    pub persist: Option<Persist>,
    /// Messages that may be sent at once. Raft recovers from lost ones.
    pub send: Vec<Envelope>,
    /// The committed changes.
    pub applied: Vec<Applied>,
}

/// An error of a Raft member. The member continues, except after `Damaged`.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ConsensusError {
    /// A message could not be decoded.
    #[error("could not decode Raft message: {0}")]
    Unreadable(#[from] WireError),
    /// A message of another group.
    #[error("received a message of group {found:x}, but this member is in group {ours:x}")]
    OtherGroup {
        /// Theirs.
        found: u64,
        /// Ours.
        ours: u64,
    },
    /// A message of another generation. If it is higher, this member is stale after a forced promotion and needs
    /// `ha.rejoin`. If it is equal with another founder, two promotions were forced independently.
    #[error(
        "received a message of generation {found} (created by {founder}), but this member is in generation {ours}"
    )]
    OtherGeneration {
        /// Theirs.
        found: u32,
        /// The member that bootstrapped it.
        founder: MemberId,
        /// Ours.
        ours: u32,
    },
    /// A message for another member, or for an earlier incarnation of this one.
    #[error("received a message addressed to member {0}")]
    OtherMember(MemberId),
    /// A message that no correct member can have sent.
    #[error("invalid Raft message from member {from}: {what}")]
    Implausible {
        /// The sender.
        from: MemberId,
        /// The violated invariant.
        what: &'static str,
    },
    /// The member's own records are corrupt, or entries that it acknowledged are missing. It must not continue under
    /// this incarnation.
    #[error("Raft log of this member is damaged: {0}")]
    Damaged(&'static str),
    /// There is no leader now, or it cannot take it; try again.
    #[error("group has no leader that can accept a proposal")]
    NoLeader,
    /// The command would change nothing.
    #[error(transparent)]
    Rejected(#[from] CommandError),
    /// The Raft library returned an unexpected error.
    #[error("raft: {0}")]
    Raft(String),
}
