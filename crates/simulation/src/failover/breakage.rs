//! Rules broken on purpose, to prove that histories find it out. Each is a promise that the server's side of pg_ha makes
//! to the pure crates, or a rule of theirs that is kept from them.

/// What is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Breakage {
    /// Nothing.
    None,
    /// A stream counts as cut while it still runs for a while.
    ReportBeforeCut,
    /// The disk says that records are durable when they are not.
    LyingDisk,
    /// A promoted server takes the next timeline that it knows of, not the reserved one.
    OwnTimeline,
    /// Names are changed as soon as a change is wished for, before the log has it.
    NamesBeforeLog,
    /// Names count as in force when they are only written.
    WrittenIsInForce,
    /// A standby's flush position is taken for granted, so that nothing waits for what was acknowledged before.
    NoCatchingUp,
    /// Voters say that no lease that they granted can be in use any more.
    NoLeaseWait,
    /// A lease counts from the answer, not from the request.
    LeaseFromAnswer,
    /// The fence is looked at before the commit record is written, and not again.
    NoSecondCheck,
    /// Any member's report is enough, whatever commits waited for.
    AnyReport,
    /// The chosen node does not fetch what it lacks.
    NoFetching,
    /// A server that starts as primary accepts commits at once.
    StartsOpen,
    /// A standby takes any record for the primary's last one, wherever the primary stopped accepting commits.
    AlwaysDrained,
    /// A primary that was deposed goes on until somebody stops it, with or without a lease.
    NoFence,
    /// A member that has lost its records goes on as who it was.
    OldVote,
    /// A backend trusts PostgreSQL's wait for standbys.
    NoCommitVerification,
    /// A stream with a member's name and slot counts as that member's while the member is away.
    NameProvesMember,
}

impl Breakage {
    /// All that are broken.
    pub const ALL: [Breakage; 17] = [
        Breakage::ReportBeforeCut,
        Breakage::LyingDisk,
        Breakage::OwnTimeline,
        Breakage::NamesBeforeLog,
        Breakage::WrittenIsInForce,
        Breakage::NoCatchingUp,
        Breakage::NoLeaseWait,
        Breakage::LeaseFromAnswer,
        Breakage::NoSecondCheck,
        Breakage::AnyReport,
        Breakage::NoFetching,
        Breakage::StartsOpen,
        Breakage::AlwaysDrained,
        Breakage::NoFence,
        Breakage::OldVote,
        Breakage::NoCommitVerification,
        Breakage::NameProvesMember,
    ];
}
