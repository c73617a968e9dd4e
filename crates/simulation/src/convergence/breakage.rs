//! Deliberately broken rules, to prove that the simulation detects them.

/// The rule that is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Breakage {
    /// Nothing.
    None,
    /// Of two versions with equal times the one that is there wins, on each node.
    TieByNode,
    /// No tombstones are recorded.
    NoTombstones,
    /// A row whose version is no longer known counts as the newest.
    FrozenIsNewest,
    /// `ha.row_versions` is not consulted.
    NoRowVersions,
    /// A column sent as unchanged is taken from whatever row is there.
    UnchangedFromAnywhere,
    /// Every change counts in the local row's generation.
    OneGeneration,
    /// A repeated transaction is applied again.
    AppliedTwice,
    /// The row that comes first keeps a unique value.
    FirstKeepsUnique,
    /// Clocks may run behind what is applied.
    NoClockFloor,
    /// NULL is nothing special: a sum is always a number.
    NoNull,
    /// A change that loses is not merged.
    LosersNotMerged,
    /// A TRUNCATE empties the table, newer rows included.
    TruncateTakesAll,
    /// Tombstones are pruned at the applied watermark, as in tables without merge columns.
    PrunesBeforeClusterWatermark,
    /// A writer prunes a tombstone that all others know before it has announced that it knows it too.
    PrunesBeforeAnnouncing,
    /// A fetched row does not raise the clock floor.
    FetchBelowFloor,
    /// A writer does not announce that it has fetched rows.
    FetchNotAnnounced,
    /// Versions are not compared: the last to arrive wins.
    LastArrivalWins,
}

impl Breakage {
    /// All that are broken.
    pub const ALL: [Breakage; 17] = [
        Breakage::TieByNode,
        Breakage::NoTombstones,
        Breakage::FrozenIsNewest,
        Breakage::NoRowVersions,
        Breakage::UnchangedFromAnywhere,
        Breakage::OneGeneration,
        Breakage::AppliedTwice,
        Breakage::FirstKeepsUnique,
        Breakage::NoClockFloor,
        Breakage::NoNull,
        Breakage::LosersNotMerged,
        Breakage::TruncateTakesAll,
        Breakage::PrunesBeforeClusterWatermark,
        Breakage::PrunesBeforeAnnouncing,
        Breakage::FetchBelowFloor,
        Breakage::FetchNotAnnounced,
        Breakage::LastArrivalWins,
    ];
}
