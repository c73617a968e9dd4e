//! The server as slot sync sees it: what a driver observes, and the commands that it performs.

use std::collections::BTreeSet;

use pg_ha_model::Lsn;

use super::LogicalSlot;
use super::protocol::KnownSlot;
use super::wal::{LocalWal, WalRoom};

/// What a driver has read. It reads `retained` before `slots`, so that the rows of their positions are protected.
#[derive(Debug, Clone)]
pub struct SlotObservation<'a> {
    /// The catalog xmin that this server retains for the group; 0: none. None: it has no slot for that yet.
    pub retained: Option<u32>,
    /// Its logical slots.
    pub slots: Vec<LogicalSlot>,
    /// The last [`SlotCommand::StoreManaged`]; None if that is lost.
    pub managed: Option<&'a BTreeSet<String>>,
    /// The last [`SlotCommand::StoreKnown`].
    pub known: Option<&'a [KnownSlot]>,
    /// Up to where it has replayed.
    pub replayed: Lsn,
    /// Its WAL. None if that cannot be read.
    pub wal: Option<&'a LocalWal>,
    /// Its walsenders refuse earlier positions.
    pub sendable_from: Lsn,
    /// None if the disk's size is not known.
    pub room: Option<WalRoom>,
    /// The disk guard has let go of the WAL before this position.
    pub released: Lsn,
    /// The last attempt to fetch WAL has failed.
    pub fetch_has_failed: bool,
    /// The positions of its snapshots, in order.
    pub snapshots: Vec<Lsn>,
    /// The positions of the catalog rewrites whose mapping files it has, in order.
    pub mappings: Vec<Lsn>,
    /// PostgreSQL's own synchronization (17 and later) handles the slots with the option `failover`.
    pub has_native_sync: bool,
    /// Users can create logical slots on a standby (16 and later).
    pub allows_standby_slots: bool,
}

impl SlotObservation<'_> {
    pub(crate) fn slot(&self, name: &str) -> Option<&LogicalSlot> {
        self.slots.iter().find(|slot| slot.name == name)
    }

    /// Whether a slot is the group's, and not one that a user has created on a standby.
    pub(crate) fn is_copy(&self, slot: &LogicalSlot) -> bool {
        slot.synced || self.managed.is_some_and(|managed| managed.contains(&slot.name))
    }
}

/// A copy as it is to be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotCopy {
    /// Its fields.
    pub slot: LogicalSlot,
    /// The snapshot that it begins with. The command fails without that file.
    pub snapshot: Option<Lsn>,
    /// The content of that file, if it has been downloaded.
    pub snapshot_bytes: Option<Vec<u8>>,
}

/// What a driver must do. It tells the machine the outcome of each, and steps it again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotCommand {
    /// Retain the catalog rows from this transaction on; 0: none.
    Retain(u32),
    /// Store the names of the group's slots on this server. A name is there from before its copy until after it.
    StoreManaged(BTreeSet<String>),
    /// Store the slots that a promotion must account for. None: this server is a primary, and has done that.
    StoreKnown(Option<Vec<KnownSlot>>),
    /// Create a copy. Once it exists, the mapping files of this rewrite must be there.
    Create(SlotCopy, Option<Lsn>),
    /// Move a copy.
    Advance(SlotCopy),
    /// Drop a copy.
    Discard(LogicalSlot),
    /// Invalidate the slot of this name, or create it invalidated. Its consumer then gets an error, and cannot take a new
    /// slot for the old one.
    MarkLost(KnownSlot),
    /// Log the running transactions, so that the slots can release older WAL.
    LogRunningTransactions,
    /// Report that a slot is not copied.
    Warn {
        /// Its name.
        slot: String,
        /// The error's message.
        why: String,
    },
}
