//! Turns: the state that the writers of a run share. Transactions are numbered from 0.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

/// The progress of a run. All zero bytes are an empty run.
#[derive(Debug, Default)]
#[repr(C)]
pub struct Turns {
    committed: AtomicU32,
    /// The first transaction that is not to be committed.
    end: AtomicU32,
}

/// What a transaction does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// It may go on.
    Proceed,
    /// It must wait for this many further commits.
    Wait(u32),
    /// The run has stopped before it.
    RollBack,
}

impl Turns {
    /// Begins a run of so many transactions. No writer of the previous run may be left.
    pub fn begin(&self, transactions: u32) {
        self.committed.store(0, SeqCst);
        self.end.store(transactions, SeqCst);
    }

    /// The number of committed transactions, which are always the first ones.
    pub fn committed(&self) -> u32 {
        self.committed.load(SeqCst)
    }

    /// Whether transaction `number` may take a step that needs the first `commits`. Its own commit needs `number`.
    pub fn permission(&self, number: u32, commits: u32) -> Permission {
        match commits.saturating_sub(self.committed()) {
            _ if number >= self.end.load(SeqCst) => Permission::RollBack,
            0 => Permission::Proceed,
            missing => Permission::Wait(missing),
        }
    }

    /// Records a commit. Returns the new value of [`Self::committed`].
    pub fn pass(&self) -> u32 {
        self.committed.fetch_add(1, SeqCst) + 1
    }

    /// Ends the run before this transaction, unless that is committing already. Returns false if it ends there anyway.
    pub fn stop_at(&self, number: u32) -> bool {
        self.end.fetch_min(number, SeqCst) > number
    }
}
