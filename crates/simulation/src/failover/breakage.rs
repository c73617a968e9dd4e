//! Breakages: rules that are broken on purpose, to prove that the simulation detects it. Each is a guarantee that the
//! extension gives to the pure crates, or one of their own rules.

use pg_ha_consensus::{CommandError, apply};
use pg_ha_model::group::{Command, GroupState};

/// The state machine of [`Breakage::DemotesSyncStandby`], in which a demotion does not see the sync rules' standbys.
pub(super) fn apply_without_sync_condition(
    state: &mut GroupState,
    command: &Command,
) -> Result<(), CommandError> {
    if !matches!(command, Command::DemoteVoter(_)) {
        return apply(state, command);
    }
    let coverage = state.coverage.clone();
    state.coverage.iter_mut().for_each(|rule| rule.standbys.clear());
    let outcome = apply(state, command);
    state.coverage = coverage;
    outcome
}

/// A rule to break.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Breakage {
    /// Nothing.
    None,
    /// A standby counts as detached while it still streams for a while.
    ReportBeforeDetach,
    /// The disk says that records are durable when they are not.
    LyingDisk,
    /// A promoted server takes the next timeline that it knows of, not the reserved one.
    OwnTimeline,
    /// `synchronous_standby_names` changes as soon as a rule is proposed, before the log has it.
    NamesBeforeLog,
    /// `synchronous_standby_names` counts as in force when it is only written.
    WrittenIsInForce,
    /// Standbys count as caught up, so that nothing waits for earlier commits to reach them.
    NoCatchingUp,
    /// Voters say that no lease that they granted can be in use any more.
    NoLeaseWait,
    /// A lease counts from the answer, not from the request.
    LeaseFromAnswer,
    /// The fence is checked only before the commit record is written.
    NoSecondCheck,
    /// Any member's report is enough, whatever commits waited for.
    AnyReport,
    /// The chosen node does not fetch what it lacks.
    NoFetching,
    /// A server that starts as primary accepts commits at once.
    StartsOpen,
    /// A standby takes any record for the primary's last one, wherever the primary stopped accepting commits.
    AlwaysDrained,
    /// A deposed primary accepts commits until it is stopped, with or without a lease.
    NoFence,
    /// A member that has lost its state keeps its incarnation.
    OldVote,
    /// A backend trusts PostgreSQL's wait for standbys.
    NoCommitVerification,
    /// A stream with a member's name and slot counts as that member's while the member is away.
    NameProvesMember,
    /// The leader confirms the voters in the primary's place, so the next vote moves before the primary has applied the
    /// last move.
    UnconfirmedVotes,
    /// The log demotes a voter although a sync rule names it, and the leader asks for that.
    DemotesSyncStandby,
}

impl Breakage {
    /// Those that only a history on two sites can show.
    pub const OF_SITES: [Breakage; 2] = [Breakage::UnconfirmedVotes, Breakage::DemotesSyncStandby];

    /// All others that are broken.
    pub const ALL: [Breakage; 17] = [
        Breakage::ReportBeforeDetach,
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
