//! The Raft member: drives `RawNode` and applies committed commands.

use std::collections::{BTreeMap, VecDeque};

use pg_ha_model::NodeId;
use pg_ha_model::group::{Command, GroupState, MEMBERS_MAX, Member, MemberId};
use raft::eraftpb::{ConfChange, ConfChangeType, Entry as RaftEntry, EntryType, Message, MessageType};
use raft::{Config, ProgressState, RawNode, SnapshotStatus, StateRole};

use crate::encoding::{decode_command, decode_state, encode_command};
use crate::event::{Applied, ConsensusError, Envelope, Options, Output, Persist};
use crate::fragment::PAYLOAD_MAX_BYTES;
use crate::log::{Log, from_raft};
use crate::message::{self, Body, Header};
use crate::record::Record;

fn raft_error(error: raft::Error) -> ConsensusError {
    match error {
        raft::Error::ProposalDropped => ConsensusError::NoLeader,
        error => ConsensusError::Raft(error.to_string()),
    }
}

/// The part of a `Ready` that waits for its records to become durable.
#[derive(Debug)]
struct PendingReady {
    number: u64,
    messages: Vec<Message>,
    snapshot: Option<(u64, GroupState)>,
    entries: Vec<RaftEntry>,
}

/// The initial records of a bootstrapped group, or of a new generation after a forced promotion.
pub fn bootstrap_records(state: &GroupState) -> Vec<Record> {
    vec![
        Record::Snapshot {
            index: 1,
            term: 1,
            state: Box::new(state.clone()),
        },
        Record::HardState {
            term: 1,
            vote: None,
            commit: 1,
        },
    ]
}

/// A member.
pub struct Consensus {
    me: MemberId,
    options: Options,
    raft: RawNode<Log>,
    /// The state after the last applied entry. None until the first snapshot arrives.
    state: Option<GroupState>,
    applied: u64,
    /// On a member without state: the group, generation and founder of the last message.
    peer_group: Option<(u64, u32, MemberId)>,
    waiting: VecDeque<PendingReady>,
    /// Ticks since a snapshot was sent to a member that has not answered.
    snapshots: BTreeMap<u64, usize>,
    /// Ticks until leadership may be handed away again.
    transfer_in: usize,
}

impl Consensus {
    /// A member from its records, in the order in which they were written; without any it waits to be added to a group.
    /// Earlier decisions are in [`Consensus::state`] at once.
    pub fn start(
        me: MemberId,
        options: Options,
        records: Vec<Record>,
    ) -> Result<(Consensus, Output), ConsensusError> {
        let log = Log::load(records).map_err(ConsensusError::Damaged)?;
        let config = Config {
            id: me.to_u64(),
            election_tick: options.election_ticks.max(options.heartbeat_ticks + 1),
            heartbeat_tick: options.heartbeat_ticks.max(1),
            applied: log.base_index(),
            max_size_per_msg: PAYLOAD_MAX_BYTES as u64,
            max_inflight_msgs: 16,
            check_quorum: true,
            pre_vote: true,
            min_election_tick: options.election_ticks.max(options.heartbeat_ticks + 1),
            max_election_tick: options.election_ticks
                + options.heartbeat_ticks
                + longest_spread(&options)
                + 2,
            max_uncommitted_size: 16 << 20,
            ..Config::default()
        };
        let state = log.base.clone();
        let applied = log.base_index();
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raft = RawNode::new(&config, log, &logger).map_err(raft_error)?;
        let mut member = Consensus {
            me,
            options,
            raft,
            state,
            applied,
            peer_group: None,
            waiting: VecDeque::new(),
            snapshots: BTreeMap::new(),
            transfer_in: 0,
        };
        // Nothing is unwritten, so that what was decided before comes out of this.
        let mut output = member.drain()?;
        if member.is_sole_voter() {
            member.raft.campaign().map_err(raft_error)?;
            let more = member.drain()?;
            output.persist = more.persist;
            output.send.extend(more.send);
            output.applied.extend(more.applied);
        }
        output.applied.clear();
        Ok((member, output))
    }

    /// This member's id.
    pub fn me(&self) -> MemberId {
        self.me
    }

    /// The group's replicated state, as far as this member knows; none if it has not been added yet.
    pub fn state(&self) -> Option<&GroupState> {
        self.state.as_ref()
    }

    /// The states that the entries after [`Consensus::applied`] lead to. This member does not know whether they are
    /// committed, but others may.
    pub fn unapplied_states(&self) -> Result<Vec<GroupState>, ConsensusError> {
        let Some(mut state) = self.state.clone() else {
            return Ok(Vec::new());
        };
        let mut states = Vec::new();
        for entry in self.raft.store().entries_after(self.applied) {
            if entry.command.is_empty() {
                continue;
            }
            let command = decode_command(&entry.command)?;
            let has_effect = entry.membership || membership(&command).is_none();
            if has_effect && (self.options.apply)(&mut state, &command).is_ok() {
                states.push(state.clone());
            }
        }
        Ok(states)
    }

    /// The last entry whose effect is in the state.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// raft's term.
    pub fn term(&self) -> u64 {
        self.raft.raft.term
    }

    /// Whether this member leads, and has applied everything that was decided before it did.
    pub fn is_leader(&self) -> bool {
        self.raft.raft.state == StateRole::Leader && self.raft.raft.apply_to_current_term()
    }

    /// The leader, as far as this member knows.
    pub fn leader(&self) -> Option<MemberId> {
        MemberId::from_u64(self.raft.raft.leader_id)
    }

    /// On a leader: whether a member has everything, so that a learner may get its vote.
    pub fn has_caught_up(&self, member: MemberId) -> bool {
        self.raft.raft.state == StateRole::Leader
            && self.raft.raft.prs().get(member.to_u64()).is_some_and(|progress| {
                progress.recent_active && progress.matched >= self.raft.raft.raft_log.committed
            })
    }

    /// A step of time; all members' steps should be about equally long.
    pub fn tick(&mut self) -> Result<Output, ConsensusError> {
        self.raft.tick();
        self.fix_timeout();
        self.retry_snapshots();
        self.move_leadership();
        self.drain()
    }

    /// Bytes from a peer that the transport knows to be a member.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<Output, ConsensusError> {
        let (header, body) = message::decode(bytes)?;
        self.check_header(&header)?;
        match body {
            Body::Raft(message) => {
                self.check(&message, header.from)?;
                match self.raft.step(*message) {
                    // A member that has left, or that this one has not heard of yet.
                    Ok(()) | Err(raft::Error::StepPeerNotFound) => {}
                    Err(error) => return Err(raft_error(error)),
                }
            }
            Body::Proposal(command) => {
                if self.is_leader() {
                    return self.propose(&decode_command(&command)?);
                }
            }
        }
        self.fix_timeout();
        self.drain()
    }

    /// Proposes a command, through the leader where that is another member. There is no promise that it is decided:
    /// look at the state, and propose again.
    pub fn propose(&mut self, command: &Command) -> Result<Output, ConsensusError> {
        let bytes = encode_command(command);
        let state = self.state.as_ref().ok_or(ConsensusError::NoLeader)?;
        // Fail at once if the local state already rejects the command.
        (self.options.apply)(&mut state.clone(), command)?;
        if self.raft.raft.state != StateRole::Leader {
            let to = self
                .leader()
                .filter(|leader| *leader != self.me)
                .ok_or(ConsensusError::NoLeader)?;
            let bytes = message::encode_proposal(&self.header(to).ok_or(ConsensusError::NoLeader)?, &bytes);
            return Ok(Output {
                send: vec![Envelope {
                    to,
                    bytes,
                    is_heartbeat: false,
                }],
                ..Output::default()
            });
        }
        if let Some(change) = membership(command) {
            if self.raft.raft.has_pending_conf() {
                return Err(ConsensusError::NoLeader);
            }
            self.raft.propose_conf_change(bytes, change)
        } else {
            self.raft.propose(Vec::new(), bytes)
        }
        .map_err(raft_error)?;
        self.drain()
    }

    /// Everything up to this number is durable.
    pub fn persisted(&mut self, number: u64) -> Result<Output, ConsensusError> {
        self.raft.on_persist_ready(number);
        let mut output = Output::default();
        while self
            .waiting
            .front()
            .is_some_and(|waiting| waiting.number <= number)
        {
            let Some(waiting) = self.waiting.pop_front() else {
                break;
            };
            self.release(waiting, &mut output)?;
        }
        let more = self.drain()?;
        output.persist = more.persist;
        output.send.extend(more.send);
        output.applied.extend(more.applied);
        Ok(output)
    }

    /// A member could not be reached: do not send it more than it can be expected to get.
    pub fn unreachable(&mut self, member: MemberId) {
        self.raft.report_unreachable(member.to_u64());
    }

    fn is_sole_voter(&self) -> bool {
        self.state.as_ref().is_some_and(|state| {
            state.voters().count() == 1 && state.voters().all(|member| member.id == self.me)
        })
    }

    fn header(&self, to: MemberId) -> Option<Header> {
        let (group, generation, founder) = match &self.state {
            Some(state) => (state.group, state.epoch.generation, state.founder),
            None => self.peer_group?,
        };
        Some(Header {
            group,
            generation,
            founder,
            from: self.me,
            to,
        })
    }

    fn check_header(&mut self, header: &Header) -> Result<(), ConsensusError> {
        let expected = self
            .state
            .as_ref()
            .map(|state| state.group)
            .or(self.options.group);
        if let Some(ours) = expected.filter(|ours| *ours != header.group) {
            return Err(ConsensusError::OtherGroup {
                found: header.group,
                ours,
            });
        }
        if header.to != self.me {
            return Err(ConsensusError::OtherMember(header.to));
        }
        match &self.state {
            Some(state) => {
                let ours = state.epoch.generation;
                if header.generation != ours || header.founder != state.founder {
                    return Err(ConsensusError::OtherGeneration {
                        found: header.generation,
                        founder: header.founder,
                        ours,
                    });
                }
            }
            None => self.peer_group = Some((header.group, header.generation, header.founder)),
        }
        Ok(())
    }

    /// Checks raft's assumptions about a message, since raft would panic otherwise.
    fn check(&self, message: &Message, from: MemberId) -> Result<(), ConsensusError> {
        let raft = &self.raft.raft;
        let log = &raft.raft_log;
        let implausible = |what| Err(ConsensusError::Implausible { from, what });
        if message.term < raft.term {
            // raft ignores it.
            return Ok(());
        }
        match message.get_msg_type() {
            MessageType::MsgHeartbeat if message.commit > log.last_index() => {
                Err(ConsensusError::Damaged("acknowledged entries are missing"))
            }
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
                if message.term == raft.term && raft.state == StateRole::Leader =>
            {
                implausible("there cannot be two leaders in a term")
            }
            MessageType::MsgAppend if message.index >= log.committed => {
                if log.term(log.committed).is_ok_and(|term| message.log_term < term) {
                    return implausible("its previous entry has an earlier term than a committed entry");
                }
                Ok(())
            }
            MessageType::MsgAppend => {
                let contradicts = message
                    .entries
                    .iter()
                    .filter(|entry| entry.index <= log.committed)
                    .any(|entry| {
                        log.term(entry.index)
                            .is_ok_and(|term| term != 0 && term != entry.term)
                    });
                if contradicts {
                    return implausible("an entry conflicts with a committed entry");
                }
                Ok(())
            }
            MessageType::MsgAppendResponse
                if raft.state == StateRole::Leader
                    && (message.index > log.last_index() || message.reject_hint > log.last_index()) =>
            {
                implausible("it acknowledges entries that do not exist")
            }
            _ => Ok(()),
        }
    }

    /// Overwrites what raft has drawn at random: members stand for election in the order of their numbers, the primary
    /// last, so that leadership stays off it.
    fn fix_timeout(&mut self) {
        let rank = self.state.as_ref().map_or(0, |state| {
            let primary = state.primary();
            let before = |member: &&Member| {
                let key = |id: MemberId| (primary == Some(id.node), id.node);
                key(member.id) < key(self.me)
            };
            state.voters().filter(before).count()
        });
        let ticks = self.raft.raft.election_timeout() + rank * self.options.spread_ticks;
        self.raft.raft.set_randomized_election_timeout(ticks);
    }

    /// Reports unanswered snapshots as failed, or raft would wait for a lost one for ever.
    fn retry_snapshots(&mut self) {
        let pending: Vec<u64> = self
            .raft
            .raft
            .prs()
            .iter()
            .filter(|(_, progress)| progress.state == ProgressState::Snapshot)
            .map(|(id, _)| *id)
            .collect();
        self.snapshots.retain(|id, _| pending.contains(id));
        for id in pending {
            let ticks = self.snapshots.entry(id).or_insert(0);
            *ticks += 1;
            if *ticks > 2 * self.options.election_ticks {
                *ticks = 0;
                self.raft.report_snapshot(id, SnapshotStatus::Failure);
            }
        }
    }

    /// Transfers leadership to an up-to-date voter: from the primary, so that one failure does not remove both roles, and
    /// from a member that is to lose its vote or has lost it, which raft would keep in office.
    fn move_leadership(&mut self) {
        self.transfer_in = self.transfer_in.saturating_sub(1);
        let raft = &self.raft.raft;
        let Some(state) = &self.state else { return };
        if raft.state != StateRole::Leader || raft.lead_transferee.is_some() || self.transfer_in > 0 {
            return;
        }
        let is_primary = |id: MemberId| state.primary() == Some(id.node);
        let lasting = || {
            state
                .voters()
                .filter(|member| state.should_vote(member))
                .map(|member| member.id)
        };
        if lasting().any(|id| id == self.me) && !is_primary(self.me) {
            return;
        }
        let target = lasting()
            .filter(|id| *id != self.me && self.could_lead(*id))
            .min_by_key(|id| is_primary(*id));
        if let Some(target) = target {
            self.transfer(target);
        }
    }

    /// Whether a member is active and has the whole log, so that a transfer to it causes no delay.
    fn could_lead(&self, id: MemberId) -> bool {
        let raft = &self.raft.raft;
        let last = raft.raft_log.last_index();
        raft.prs()
            .get(id.to_u64())
            .is_some_and(|progress| progress.recent_active && progress.matched == last)
    }

    fn transfer(&mut self, target: MemberId) {
        self.transfer_in = 4 * self.options.election_ticks;
        self.raft.transfer_leader(target.to_u64());
    }

    /// Transfers leadership to another voter, if this member leads. Transfers are rate-limited.
    pub fn transfer_leadership(&mut self, node: NodeId) -> Result<Output, ConsensusError> {
        let target = self
            .state
            .as_ref()
            .and_then(|state| state.voters().find(|member| member.id.node == node))
            .map(|member| member.id);
        if let Some(target) = target
            && self.raft.raft.state == StateRole::Leader
            && self.raft.raft.lead_transferee.is_none()
            && self.transfer_in == 0
            && self.could_lead(target)
        {
            self.transfer(target);
        }
        self.drain()
    }

    /// Processes all of raft's `Ready` batches.
    fn drain(&mut self) -> Result<Output, ConsensusError> {
        let mut output = Output::default();
        let mut records = Vec::new();
        let mut number = None;
        while self.raft.has_ready() {
            let mut ready = self.raft.ready();
            let before = records.len();
            let mut snapshot = None;
            if !ready.snapshot().is_empty() {
                let meta = ready.snapshot().get_metadata();
                let state = decode_state(&ready.snapshot().data)?;
                let (index, term) = (meta.index, meta.term);
                self.raft
                    .mut_store()
                    .replace(index, term, state.clone())
                    .map_err(ConsensusError::Damaged)?;
                records.push(Record::Snapshot {
                    index,
                    term,
                    state: Box::new(state.clone()),
                });
                snapshot = Some((index, state));
            }
            for entry in ready.entries() {
                let entry = from_raft(entry);
                self.raft
                    .mut_store()
                    .append(&entry)
                    .map_err(ConsensusError::Damaged)?;
                records.push(Record::Entry(entry));
            }
            if let Some(hard) = ready.hs() {
                self.raft.mut_store().hard = hard.clone();
                records.push(Record::HardState {
                    term: hard.term,
                    vote: MemberId::from_u64(hard.vote),
                    commit: hard.commit,
                });
            }
            let now = ready.take_messages();
            self.envelopes(now, &mut output);
            let waiting = PendingReady {
                number: ready.number(),
                messages: ready.take_persisted_messages(),
                snapshot,
                entries: ready.take_committed_entries(),
            };
            let durable = records.len() == before && number.is_none() && self.waiting.is_empty();
            let this = ready.number();
            self.raft.advance_append_async(ready);
            if durable {
                // No write is pending.
                self.raft.on_persist_ready(this);
                self.release(waiting, &mut output)?;
            } else {
                number = Some(this);
                self.waiting.push_back(waiting);
            }
        }
        if let Some(number) = number {
            output.persist = Some(Persist {
                number,
                records,
                rewrite: false,
            });
            self.compact(&mut output);
        }
        Ok(output)
    }

    fn envelopes(&self, messages: Vec<Message>, output: &mut Output) {
        for message in messages {
            let Some(to) = MemberId::from_u64(message.to) else {
                continue;
            };
            let Some(header) = self.header(to) else { continue };
            if let Some(bytes) = message::encode_raft(&header, &message) {
                let is_heartbeat = matches!(
                    message.get_msg_type(),
                    MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse
                );
                output.send.push(Envelope {
                    to,
                    bytes,
                    is_heartbeat,
                });
            }
        }
    }

    /// Applies the entries and sends the messages that waited for a write.
    fn release(&mut self, waiting: PendingReady, output: &mut Output) -> Result<(), ConsensusError> {
        if let Some((index, state)) = waiting.snapshot {
            self.state = Some(state);
            self.applied = index;
            output.applied.push(Applied::Restored { index });
            self.raft.advance_apply_to(index);
        }
        for entry in &waiting.entries {
            self.apply_entry(entry, output)?;
        }
        if let Some(last) = waiting.entries.last() {
            self.applied = last.index;
            self.raft.advance_apply_to(last.index);
            if let Some(state) = &self.state {
                self.raft.mut_store().set_live(last.index, state.clone());
            }
        }
        self.fix_timeout();
        self.envelopes(waiting.messages, output);
        Ok(())
    }

    fn apply_entry(&mut self, raft: &RaftEntry, output: &mut Output) -> Result<(), ConsensusError> {
        let entry = from_raft(raft);
        if entry.command.is_empty() {
            return Ok(());
        }
        let command = decode_command(&entry.command)?;
        let state = self
            .state
            .as_mut()
            .ok_or(ConsensusError::Damaged("the initial snapshot is missing"))?;
        let change = membership(&command).filter(|_| raft.get_entry_type() != EntryType::EntryNormal);
        if change.is_none() && membership(&command).is_some() {
            // raft made an ordinary entry of it, since another change was under way: it has no effect.
            return Ok(());
        }
        let rejected = (self.options.apply)(state, &command).err();
        if let (Some(change), None) = (change, &rejected) {
            self.raft.apply_conf_change(&change).map_err(raft_error)?;
            if let Command::RenewMember(old) = &command
                && let Some(member) = state.members.get(&old.node)
            {
                // The new one has no vote, so that both together change a single vote.
                let joins = conf_change(ConfChangeType::AddLearnerNode, member.id);
                self.raft.apply_conf_change(&joins).map_err(raft_error)?;
            }
        }
        output.applied.push(Applied::Command {
            index: entry.index,
            command,
            rejected,
        });
        Ok(())
    }

    /// Turns an append into a rewrite of the file when the log has become long.
    fn compact(&mut self, output: &mut Output) {
        let (Some(state), Some(persist)) = (&self.state, &mut output.persist) else {
            return;
        };
        let log = self.raft.store();
        if self.applied.saturating_sub(log.base_index()) < self.options.compact_after.max(1) {
            return;
        }
        let Some(term) = log.term_at(self.applied) else {
            return;
        };
        let (state, applied) = (state.clone(), self.applied);
        let log = self.raft.mut_store();
        if log.replace(applied, term, state).is_ok() {
            persist.records = log.records();
            persist.rewrite = true;
        }
    }
}

fn longest_spread(options: &Options) -> usize {
    options.spread_ticks * MEMBERS_MAX
}

/// The Raft configuration change that a command implies.
fn membership(command: &Command) -> Option<ConfChange> {
    let (kind, member) = match command {
        Command::AddLearner(member) => (ConfChangeType::AddLearnerNode, member.id),
        Command::DemoteVoter(member) => (ConfChangeType::AddLearnerNode, *member),
        Command::PromoteLearner(member) => (ConfChangeType::AddNode, *member),
        Command::RemoveMember(member) | Command::RenewMember(member) => (ConfChangeType::RemoveNode, *member),
        _ => return None,
    };
    Some(conf_change(kind, member))
}

fn conf_change(kind: ConfChangeType, member: MemberId) -> ConfChange {
    let mut change = ConfChange::default();
    change.set_change_type(kind);
    change.node_id = member.to_u64();
    change
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus")
            .field("me", &self.me)
            .field("term", &self.term())
            .field("applied", &self.applied)
            .finish_non_exhaustive()
    }
}
