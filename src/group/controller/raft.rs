//! The Raft driver: queues outgoing messages for the transport, makes records durable at once, and collects the applied
//! entries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pg_ha_consensus::fragment::{self, MESSAGE_MAX_BYTES, Reassembler};
use pg_ha_consensus::{Applied, Consensus, ConsensusError, Options, Output, Record};
use pg_ha_model::NodeId;
use pg_ha_model::group::{Command, GroupState, MemberId};
use pgrx::PgSqlErrorCode;

use crate::group::membership;
use crate::node::state_dir;
use crate::pg::error::Report;

/// The most messages queued for one peer; the oldest are dropped. Raft resends lost messages.
const MAX_QUEUED: usize = 128;

/// An error of Raft or its storage.
#[derive(Debug, thiserror::Error)]
pub(super) enum RaftError {
    #[error("could not access the Raft log: {0}")]
    Disk(#[from] state_dir::Error),
    #[error(transparent)]
    Fault(#[from] ConsensusError),
    #[error("could not decode the Raft log: {0}")]
    Record(#[from] pg_ha_model::wire::WireError),
}

/// The Raft node and its queues.
pub(super) struct RaftDriver {
    consensus: Consensus,
    /// Messages for each peer, oldest first.
    outbox: BTreeMap<MemberId, VecDeque<Vec<u8>>>,
    /// The peers whose queue has more than heartbeats.
    urgent: BTreeSet<MemberId>,
    /// The fragments received from each peer.
    inbox: BTreeMap<NodeId, Reassembler>,
    /// Applied entries that the controller has not processed yet.
    applied: Vec<Applied>,
    /// The log file has records.
    begun: bool,
}

impl RaftError {
    /// The error as users see it.
    pub(super) fn into_report(self) -> Report {
        let message = self.to_string();
        let code = match self {
            RaftError::Disk(error) => Report::from(error).code(),
            RaftError::Fault(_) => PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            RaftError::Record(_) => PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
        };
        Report::new(code, message)
    }

    /// Whether Raft cannot go on in this process.
    pub(super) fn is_fatal(&self) -> bool {
        self.is_state_loss() || !matches!(self, RaftError::Fault(_))
    }

    /// Whether a proposal came too late, or there is no leader.
    pub(super) fn is_expected(&self) -> bool {
        matches!(
            self,
            RaftError::Fault(ConsensusError::NoLeader | ConsensusError::Rejected(_))
        )
    }

    /// Whether this member's stored state is corrupt or missing.
    pub(super) fn is_state_loss(&self) -> bool {
        matches!(
            self,
            RaftError::Disk(state_dir::Error::Damaged { .. })
                | RaftError::Record(_)
                | RaftError::Fault(ConsensusError::Damaged(_))
        )
    }
}

impl RaftDriver {
    /// Starts from this member's log file.
    pub(super) fn start(me: MemberId, group: u64) -> Result<RaftDriver, RaftError> {
        let records = membership::load_log()?
            .iter()
            .map(|payload| Record::decode(payload))
            .collect::<Result<Vec<_>, _>>()?;
        let options = Options {
            group: Some(group),
            ..Options::default()
        };
        let begun = !records.is_empty();
        let (consensus, output) = Consensus::start(me, options, records)?;
        let mut core = RaftDriver {
            consensus,
            outbox: BTreeMap::new(),
            urgent: BTreeSet::new(),
            inbox: BTreeMap::new(),
            applied: Vec::new(),
            begun,
        };
        core.drive(output)?;
        Ok(core)
    }

    /// The replicated state; None on a member that has received nothing yet.
    pub(super) fn state(&self) -> Option<&GroupState> {
        self.consensus.state()
    }

    /// Whether this member's log file has records.
    pub(super) fn has_records(&self) -> bool {
        self.begun
    }

    pub(super) fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// Advances the logical clock by one tick.
    pub(super) fn tick(&mut self) -> Result<(), RaftError> {
        let output = self.consensus.tick()?;
        self.drive(output)
    }

    /// Receives a message or fragment. An invalid one returns an error and changes nothing.
    pub(super) fn receive(&mut self, from: NodeId, bytes: Vec<u8>) -> Result<(), RaftError> {
        let whole = self.inbox.entry(from).or_default().accept(bytes);
        let Some(message) = whole.map_err(ConsensusError::Unreadable)? else {
            return Ok(());
        };
        let output = self.consensus.receive(&message)?;
        self.drive(output)
    }

    /// Proposes a change.
    pub(super) fn propose(&mut self, command: &Command) -> Result<(), RaftError> {
        let output = self.consensus.propose(command)?;
        self.drive(output)
    }

    /// Transfers leadership to another member.
    pub(super) fn transfer_leadership(&mut self, node: NodeId) -> Result<(), RaftError> {
        let output = self.consensus.transfer_leadership(node)?;
        self.drive(output)
    }

    /// The entries applied since the last call.
    pub(super) fn take_applied(&mut self) -> Vec<Applied> {
        std::mem::take(&mut self.applied)
    }

    /// Whether messages are queued for a peer.
    pub(super) fn has_messages(&self, peer: MemberId) -> bool {
        self.outbox.get(&peer).is_some_and(|waiting| !waiting.is_empty())
    }

    /// Whether they are more than heartbeats.
    pub(super) fn has_urgent_messages(&self, peer: MemberId) -> bool {
        self.urgent.contains(&peer) && self.has_messages(peer)
    }

    /// Takes the messages for a peer that fit into one packet. `reassembles`: the peer accepts fragments.
    ///
    /// Returns None, and drops the message, if the next one cannot be made to fit.
    pub(super) fn take_messages(&mut self, peer: MemberId, reassembles: bool) -> Option<Vec<Vec<u8>>> {
        let Some(waiting) = self.outbox.get_mut(&peer) else {
            return Some(Vec::new());
        };
        if let Some(large) = waiting.pop_front_if(|next| next.len() > MESSAGE_MAX_BYTES) {
            let parts = match reassembles {
                true => fragment::split(&large),
                false => vec![fragment::shrink(&large)?],
            };
            parts.into_iter().rev().for_each(|part| waiting.push_front(part));
        }
        let mut taken = Vec::new();
        let mut bytes = 0;
        while let Some(next) = waiting.front() {
            bytes += next.len();
            if bytes > MESSAGE_MAX_BYTES {
                break;
            }
            taken.extend(waiting.pop_front());
        }
        if waiting.is_empty() {
            self.urgent.remove(&peer);
        }
        Some(taken)
    }

    /// A peer could not be reached.
    pub(super) fn unreachable(&mut self, peer: MemberId) {
        self.consensus.unreachable(peer);
        self.outbox.remove(&peer);
    }

    /// Processes Raft's output: writes records to disk before anything that depends on them.
    fn drive(&mut self, output: Output) -> Result<(), RaftError> {
        let mut next = Some(output);
        while let Some(output) = next.take() {
            for envelope in output.send {
                let waiting = self.outbox.entry(envelope.to).or_default();
                if waiting.len() >= MAX_QUEUED {
                    waiting.pop_front();
                }
                if !envelope.is_heartbeat {
                    self.urgent.insert(envelope.to);
                }
                waiting.push_back(envelope.bytes);
            }
            self.applied.extend(output.applied);
            if let Some(persist) = output.persist {
                let payloads: Vec<Vec<u8>> = persist.records.iter().map(Record::encode).collect();
                if persist.rewrite {
                    membership::replace_log(&payloads)?;
                } else {
                    membership::append_log(&payloads, self.begun)?;
                }
                self.begun = true;
                next = Some(self.consensus.persisted(persist.number)?);
            }
        }
        Ok(())
    }
}
