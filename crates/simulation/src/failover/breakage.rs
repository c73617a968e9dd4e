//! Breakages: rules that are broken on purpose, to prove that the simulation detects it. Each is a guarantee that the
//! extension gives to the pure crates, or one of their own rules.

use pg_ha_consensus::{CommandError, apply};
use pg_ha_failover::member::Options;
use pg_ha_model::Lsn;
use pg_ha_model::group::{Command, GroupState, PrimaryState, SyncPolicy, SyncRule, WalEnd};

/// The state machine of [`Breakage::DemotesSyncStandby`], in which a demotion does not see the sync rules' standbys.
fn apply_without_sync_condition(state: &mut GroupState, command: &Command) -> Result<(), CommandError> {
    if !matches!(command, Command::DemoteVoter(_)) {
        return apply(state, command);
    }
    let coverage = state.coverage.clone();
    state.coverage.iter_mut().for_each(|rule| rule.standbys.clear());
    let outcome = apply(state, command);
    state.coverage = coverage;
    outcome
}

fn apply_without_fetching(state: &mut GroupState, command: &Command) -> Result<(), CommandError> {
    let mut command = command.clone();
    if let Command::Choose { at_least, source, .. } = &mut command {
        (*at_least, *source) = (WalEnd::default(), None);
    }
    apply(state, &command)
}

fn apply_without_fence_position(state: &mut GroupState, command: &Command) -> Result<(), CommandError> {
    let mut command = command.clone();
    if let Command::FenceSwitchover { end, .. } = &mut command {
        end.lsn = Lsn(0);
    }
    apply(state, &command)
}

fn hide_coverage(state: &mut GroupState) {
    if matches!(state.primary_state, PrimaryState::Vacant { .. }) {
        for rule in &mut state.coverage {
            *rule = SyncRule::alone(SyncPolicy::Async, rule.primary);
        }
    }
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
    /// Breaks the rules that are in the state machine, or that read its state.
    pub(super) fn configure(self, options: &mut Options) {
        match self {
            Breakage::DemotesSyncStandby => options.raft.apply = apply_without_sync_condition,
            Breakage::NoFetching => options.raft.apply = apply_without_fetching,
            Breakage::AlwaysDrained => options.raft.apply = apply_without_fence_position,
            Breakage::AnyReport => options.distort = hide_coverage,
            _ => {}
        }
    }

    /// What a leader proposes although the rules would not.
    pub(super) fn premature_proposal(self, state: &GroupState) -> Option<Command> {
        match self {
            Breakage::UnconfirmedVotes => state.confirm_voters(),
            Breakage::DemotesSyncStandby => {
                let mut surplus = state.voters().filter(|member| !state.should_vote(member));
                let member = surplus.find(|member| state.is_in_sync_rule(member.id.node))?;
                Some(Command::DemoteVoter(member.id))
            }
            _ => None,
        }
    }
    /// The breakages that only a history on two sites can show.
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
