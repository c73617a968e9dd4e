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
    /// An applied delete gets no tombstone as soon as any peer is past it, rather than all.
    SkipsByOnePeer,
    /// An applied delete gets no tombstone although a peer has a subscriber that does not report here.
    SkipsDespiteNewcomer,
    /// A settled delete gets no tombstone in a table with merge columns either.
    SkipsWithMergeColumns,
    /// The horizon of a join is the applied watermark of its source alone.
    HorizonOfSource,
    /// The members report the horizon of a join when the newcomer's slots exist already.
    HorizonAfterSlots,
    /// A member reports a horizon that a crash can take back.
    HorizonNotDurable,
}

impl Breakage {
    /// The broken rules that [`super::run_with_newcomer`] detects.
    pub const WITH_NEWCOMER: [Breakage; 6] = [
        Breakage::SkipsByOnePeer,
        Breakage::SkipsDespiteNewcomer,
        Breakage::SkipsWithMergeColumns,
        Breakage::HorizonOfSource,
        Breakage::HorizonAfterSlots,
        Breakage::HorizonNotDurable,
    ];

    /// The broken rules that [`super::run`] detects.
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
