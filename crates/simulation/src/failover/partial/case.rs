//! Cases: what fails, where and during what, and what must remain possible in spite of it.

use std::collections::BTreeSet;

use pg_ha_model::NodeId;
use pg_ha_model::group::{GroupState, MemberKind, SyncPolicy};

use crate::failover::Settings;
use crate::random::Random;

/// What fails on a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failure {
    /// Its walreceiver stops.
    Receiver,
    /// Its startup process stops.
    Replay,
    /// The walsender that serves it stops.
    Sender,
    /// Its checkpointer stops.
    Checkpointer,
    /// Its postmaster stops.
    Postmaster,
    /// Its controller stops.
    Controller,
    /// All its processes stop.
    Everything,
    /// Its disk completes no write.
    FrozenDisk,
    /// Its disk completes writes only at this interval, in milliseconds.
    SlowDisk(u64),
    /// Packets vanish between it and the primary. One direction is enough, since connections need both.
    Link,
    /// Packets vanish between it and all members.
    Isolated,
    /// A firewall blocks new connections to its port.
    NewConnections,
    /// A firewall blocks all connections to its port. Its own connections work.
    Port,
}

/// Where it fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// On n1.
    Primary,
    /// On n2, which is the target of a switchover and comes first under the policy `sync`.
    FirstStandby,
    /// On the last member with data.
    LastStandby,
    /// On every standby.
    AllStandbys,
    /// On the witness.
    Witness,
}

/// What else goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    /// Only the clients' writes.
    Nothing,
    /// A switchover to the first standby.
    Switchover,
    /// A switchover to the best standby.
    AnySwitchover,
    /// A planned restart of the primary.
    Restart,
    /// A rewind or clone of the last standby, which outlasts the fault.
    Rebuild,
}

/// One combination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Case {
    /// What fails.
    pub failure: Failure,
    /// Where.
    pub place: Place,
    /// During what.
    pub activity: Activity,
    /// Milliseconds from the start of the fault to the start of the activity. Negative if the activity comes first.
    pub activity_after: i64,
    /// The group.
    pub settings: Settings,
}

impl Failure {
    const ALL: [Failure; 14] = [
        Failure::Receiver,
        Failure::Replay,
        Failure::Sender,
        Failure::Checkpointer,
        Failure::Postmaster,
        Failure::Controller,
        Failure::Everything,
        Failure::FrozenDisk,
        Failure::SlowDisk(1_500),
        Failure::SlowDisk(4_000),
        Failure::Link,
        Failure::Isolated,
        Failure::NewConnections,
        Failure::Port,
    ];

    fn can_happen(self, place: Place) -> bool {
        use Failure::*;
        match self {
            Receiver | Replay | Sender => !matches!(place, Place::Primary | Place::Witness),
            Link => place != Place::Primary,
            _ => true,
        }
    }

    /// Whether the member still takes part in Raft and grants leases.
    fn votes(self) -> bool {
        use Failure::*;
        !matches!(self, Controller | Everything | FrozenDisk | Isolated)
    }

    /// Whether the member can still be the primary.
    pub(super) fn serves(self) -> bool {
        use Failure::*;
        self.votes() && !matches!(self, Postmaster | NewConnections | Port)
    }

    /// Whether a standby keeps the stream that it has.
    pub(super) fn streams(self) -> bool {
        use Failure::*;
        !matches!(
            self,
            Receiver | Sender | Everything | FrozenDisk | Link | Isolated
        )
    }
}

/// A known limit of the product, for which a check of progress has another bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// A controller waits for its disk, so Raft cannot keep a leader if a majority's writes outlast an election. This one
    /// has no bound.
    SlowMajority,
    /// The waits for a new leader and for the standby's return add up.
    RestartWithoutStandby,
    /// A primary that hangs in a planned restart is replaced only after two minutes.
    HungRestart,
    /// A new primary with a blocked port stays if no other member has all of its commits. Its open sessions must go on.
    BlockedSuccessor,
}

impl Case {
    /// Draws a combination that can happen.
    pub fn draw(random: &mut Random) -> Case {
        loop {
            let case = Case::draw_any(random);
            let has_place = case.place != Place::Witness || case.settings.witness;
            // The member that is rebuilt has no server whose processes could fail.
            let is_apart =
                case.activity != Activity::Rebuild || !case.affected().contains(&case.last_standby());
            if has_place && is_apart && case.failure.can_happen(case.place) {
                return case;
            }
        }
    }

    fn draw_any(random: &mut Random) -> Case {
        use {Activity::*, Place::*};
        fn pick<T: Copy, const N: usize>(random: &mut Random, from: [T; N]) -> T {
            from[random.below(N)]
        }
        let (data, witness) = pick(random, [(3, false), (3, false), (2, true), (4, true), (5, false)]);
        let policy = pick(
            random,
            [
                SyncPolicy::Quorum,
                SyncPolicy::Quorum,
                SyncPolicy::Sync,
                SyncPolicy::Async,
            ],
        );
        let activity = pick(random, [Nothing, Switchover, AnySwitchover, Restart, Rebuild]);
        Case {
            failure: pick(random, Failure::ALL),
            place: pick(
                random,
                [Primary, Primary, FirstStandby, LastStandby, AllStandbys, Witness],
            ),
            activity,
            activity_after: match activity {
                Rebuild => -3_000,
                _ if random.percent(50) => random.between(-2_000, 1_000),
                _ => 12_000,
            },
            settings: Settings {
                data,
                witness,
                policy,
                count: if data > 3 { pick(random, [1, 2]) } else { 1 },
                strict: random.percent(25),
                delay: pick(random, [2, 20]),
                ..Settings::without_faults()
            },
        }
    }

    pub(super) fn last_standby(&self) -> NodeId {
        super::super::node_id(self.settings.data - 1)
    }

    /// The members on which it fails.
    pub(super) fn affected(&self) -> BTreeSet<NodeId> {
        let data = self.settings.data;
        let indexes = match self.place {
            Place::Primary => 0..1,
            Place::FirstStandby => 1..2,
            Place::LastStandby => data - 1..data,
            Place::AllStandbys => 1..data,
            Place::Witness => data..data + 1,
        };
        indexes.map(super::super::node_id).collect()
    }

    /// The known limit that this combination may meet. The manual names each.
    pub fn limit(&self) -> Option<Limit> {
        let is_switchover = matches!(self.activity, Activity::Switchover | Activity::AnySwitchover);
        let is_restarting = self.activity == Activity::Restart && self.activity_after < 0;
        let is_on_only_standby = self.settings.data == 2 && self.affected().contains(&self.last_standby());
        match (self.failure, self.place) {
            (Failure::SlowDisk(_), Place::AllStandbys) => Some(Limit::SlowMajority),
            (Failure::Link, _) if is_restarting && is_on_only_standby => Some(Limit::RestartWithoutStandby),
            (Failure::FrozenDisk, Place::Primary) if is_restarting => Some(Limit::HungRestart),
            (Failure::Port | Failure::NewConnections, _)
                if is_switchover && is_on_only_standby && self.activity_after < super::NOTICED =>
            {
                Some(Limit::BlockedSuccessor)
            }
            _ => None,
        }
    }

    /// Whether writes must go on while the fault lasts, given the group's state when it begins. That takes a majority
    /// that can reach a member which is fit to be primary. If that is not the present one, the others' reports must cover
    /// every sync rule.
    pub(super) fn allows_writes(&self, state: &GroupState) -> bool {
        let affected = self.affected();
        let failure = |node: NodeId| affected.contains(&node).then_some(self.failure);
        let is_cut = |one: NodeId, other: NodeId| {
            let from_first = |a: NodeId, b: NodeId| a == NodeId::MIN && affected.contains(&b);
            self.failure == Failure::Link && (from_first(one, other) || from_first(other, one))
        };
        let has_data = |node: NodeId| {
            let is_rebuilt = self.activity == Activity::Rebuild && node == self.last_standby();
            !is_rebuilt && state.members[&node].kind == MemberKind::Data
        };
        let members = || state.members.keys().copied();
        let can_lead = |primary: NodeId| {
            let reached = || members().filter(|node| !is_cut(primary, *node));
            let voters = reached().filter(|node| failure(*node).is_none_or(Failure::votes));
            // A stream that has to start again needs more than one that goes on.
            let restarts = self.activity != Activity::Nothing && self.activity != Activity::Rebuild
                || state.primary() != Some(primary);
            let streams = |failure: Failure| failure.streams() && !restarts;
            let standbys = reached()
                .filter(|node| *node != primary && has_data(*node) && failure(*node).is_none_or(streams));
            let needed = match self.settings.policy {
                SyncPolicy::Async => 0,
                _ if self.settings.strict => self.settings.count as usize,
                _ => usize::from(self.settings.data > 2),
            };
            has_data(primary)
                && failure(primary).is_none_or(Failure::serves)
                && voters.count() >= state.majority()
                && standbys.count() >= needed
        };
        let reports = |node: NodeId| has_data(node) && failure(node).is_none();
        let is_covered = state.coverage.iter().all(|rule| rule.covered_by(reports, false));
        let stays = state.confirmed().is_some_and(can_lead);
        stays || is_covered && members().any(|node| reports(node) && can_lead(node))
    }
}
