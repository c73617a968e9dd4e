//! The in-memory Raft log, which implements raft's `Storage`. Entries are added when their write begins, and raft acts
//! on them only when they are durable.

use pg_ha_model::group::{GroupState, MemberId, RaftRole};
use raft::eraftpb::{ConfState, Entry as RaftEntry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::encoding::encode_state;
use crate::record::{Entry, Record};

/// The voters and learners in raft's form.
pub(crate) fn conf_state(state: &GroupState) -> ConfState {
    let mut conf = ConfState::default();
    for member in state.members.values() {
        match member.raft_role {
            RaftRole::Voter => conf.voters.push(member.id.to_u64()),
            RaftRole::Learner => conf.learners.push(member.id.to_u64()),
        }
    }
    conf
}

pub(crate) fn to_raft(entry: &Entry) -> RaftEntry {
    let mut raft = RaftEntry {
        index: entry.index,
        term: entry.term,
        ..RaftEntry::default()
    };
    if entry.membership {
        // The membership change follows from the command; raft never has to parse it.
        raft.set_entry_type(EntryType::EntryConfChange);
        raft.context = entry.command.clone().into();
    } else {
        raft.data = entry.command.clone().into();
    }
    raft
}

pub(crate) fn from_raft(raft: &RaftEntry) -> Entry {
    let membership = raft.get_entry_type() != EntryType::EntryNormal;
    Entry {
        index: raft.index,
        term: raft.term,
        membership,
        command: if membership { &raft.context } else { &raft.data }.to_vec(),
    }
}

#[derive(Debug, Default)]
pub(crate) struct Log {
    pub(crate) hard: HardState,
    /// The state after the last compacted entry. None on a member that has received nothing yet.
    pub(crate) base: Option<GroupState>,
    base_index: u64,
    base_term: u64,
    entries: Vec<Entry>,
    /// The state after the last applied entry, for members that lag too far behind.
    live: Option<(u64, GroupState)>,
}

impl Log {
    /// The log of a file.
    pub(crate) fn load(records: Vec<Record>) -> Result<Log, &'static str> {
        let mut log = Log::default();
        for record in records {
            let has_entries = !matches!(record, Record::HardState { .. });
            match record {
                Record::HardState { term, vote, commit } => {
                    log.hard.term = term;
                    log.hard.vote = vote.map_or(0, MemberId::to_u64);
                    log.hard.commit = commit;
                }
                Record::Entry(entry) => log.append(&entry)?,
                Record::Snapshot { index, term, state } => log.replace(index, term, *state)?,
            }
            // A write has its hard state last, so a power failure can leave the entries of a new term without it. The
            // member has then sent no vote in that term.
            if has_entries && log.hard.term < log.last_term() {
                (log.hard.term, log.hard.vote) = (log.last_term(), 0);
            }
        }
        if log.hard.commit < log.base_index {
            log.hard.commit = log.base_index;
        }
        if log.hard.term < log.last_term() {
            return Err("an entry is from a later term than the last one known");
        }
        if log.hard.commit > log.last() {
            return Err("committed entries are missing");
        }
        if log.base.is_none() && !log.entries.is_empty() {
            return Err("the initial snapshot is missing");
        }
        Ok(log)
    }

    fn first(&self) -> u64 {
        self.base_index + 1
    }

    pub(crate) fn last(&self) -> u64 {
        self.base_index + self.entries.len() as u64
    }

    fn last_term(&self) -> u64 {
        self.entries.last().map_or(self.base_term, |entry| entry.term)
    }

    pub(crate) fn base_index(&self) -> u64 {
        self.base_index
    }

    pub(crate) fn append(&mut self, entry: &Entry) -> Result<(), &'static str> {
        if entry.index < self.first() || entry.index > self.last() + 1 {
            return Err("the log has a gap");
        }
        self.entries.truncate((entry.index - self.first()) as usize);
        self.entries.push(entry.clone());
        Ok(())
    }

    /// A snapshot in place of the log up to its index.
    pub(crate) fn replace(&mut self, index: u64, term: u64, state: GroupState) -> Result<(), &'static str> {
        if index < self.base_index || index == 0 {
            return Err("a snapshot is older than the start of the log");
        }
        if self.term_at(index) == Some(term) && index >= self.base_index {
            self.entries.drain(..(index - self.base_index) as usize);
        } else {
            self.entries.clear();
        }
        self.base_index = index;
        self.base_term = term;
        self.live = Some((index, state.clone()));
        self.base = Some(state);
        Ok(())
    }

    pub(crate) fn set_live(&mut self, index: u64, state: GroupState) {
        self.live = Some((index, state));
    }

    /// The entries after this index.
    pub(crate) fn entries_after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.index > index)
    }

    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base_index {
            return Some(self.base_term);
        }
        let offset = index.checked_sub(self.first())?;
        self.entries.get(offset as usize).map(|entry| entry.term)
    }

    /// The whole log, as the records of a new file.
    pub(crate) fn records(&self) -> Vec<Record> {
        let mut records = Vec::new();
        if let Some(state) = &self.base {
            records.push(Record::Snapshot {
                index: self.base_index,
                term: self.base_term,
                state: Box::new(state.clone()),
            });
        }
        records.push(Record::HardState {
            term: self.hard.term,
            vote: MemberId::from_u64(self.hard.vote),
            commit: self.hard.commit,
        });
        records.extend(self.entries.iter().cloned().map(Record::Entry));
        records
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState {
            hard_state: self.hard.clone(),
            conf_state: self.base.as_ref().map(conf_state).unwrap_or_default(),
        })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<RaftEntry>> {
        if low < self.first() {
            return Err(StorageError::Compacted.into());
        }
        let range = (low - self.first()) as usize..high.saturating_sub(self.first()) as usize;
        let found = self.entries.get(range).ok_or(StorageError::Unavailable)?;
        let limit = max_size.into().unwrap_or(u64::MAX);
        let mut bytes = 0_u64;
        Ok(found
            .iter()
            .take_while(|entry| {
                let first = bytes == 0;
                bytes = bytes.saturating_add(entry.command.len() as u64 + 32);
                first || bytes <= limit
            })
            .map(to_raft)
            .collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if let Some(term) = self.term_at(index) {
            return Ok(term);
        }
        Err(if index < self.base_index {
            StorageError::Compacted
        } else {
            StorageError::Unavailable
        }
        .into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let unavailable = StorageError::SnapshotTemporarilyUnavailable;
        let (index, state) = self.live.as_ref().ok_or(unavailable)?;
        let term = self
            .term_at(*index)
            .ok_or(StorageError::SnapshotTemporarilyUnavailable)?;
        if *index < request_index {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        meta.index = *index;
        meta.term = term;
        meta.set_conf_state(conf_state(state));
        snapshot.data = encode_state(state).into();
        Ok(snapshot)
    }
}
