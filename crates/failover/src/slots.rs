//! Slot sync and holdback: logical slots that survive a change of primary, and how much their consumers may be sent.
//!
//! Each standby keeps a copy of the primary's logical slots. A copy is of use only if the standby could decode from it
//! on its own: it must have the WAL, the snapshot that decoding begins with, and all catalog rows that the slot still
//! needs. Rows are removed on the primary, so that the primary has to keep them for every copy ([`guard`]).
//! [`sync`] is the machine that each member runs for this.
//!
//! No consumer may be ahead of a member that can become primary. Changes are held back until enough standbys have them
//! ([`holds`]).

pub mod archive;
pub mod bridge;
pub mod feedback;
pub mod physical;
pub mod protocol;
pub mod registry;
pub mod rewind;
pub mod server;
pub mod shortfall;
pub mod sync;
pub mod wal;

use std::collections::BTreeSet;

use pg_ha_model::group::{GroupState, PrimaryState};
use pg_ha_model::{Lsn, NodeId};

/// How the `last_error` of a standby begins that lacks a complete copy of a slot.
pub const CANNOT_CONTINUE: &str = "could not continue logical";

/// The most logical slots that are copied.
pub const MAX_SLOTS: usize = 100;

/// A logical slot that outlives its session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogicalSlot {
    /// Its name.
    pub name: String,
    /// Its output plugin.
    pub plugin: String,
    /// The OID of its database.
    pub database: u32,
    /// Where it is.
    pub position: SlotPosition,
    /// It decodes prepared transactions.
    pub two_phase: bool,
    /// From this position on.
    pub two_phase_at: u64,
    /// It has PostgreSQL's option `failover`.
    pub failover: bool,
    /// The server has marked it as synchronized from a primary.
    pub synced: bool,
    /// It has not lost what its reader needs.
    pub valid: bool,
}

/// The positions of a logical slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotPosition {
    /// Decoding begins here.
    pub restart: Lsn,
    /// The consumer has everything that was committed before this position.
    pub confirmed: Lsn,
    /// The oldest transaction whose removed catalog rows it needs.
    pub catalog_xmin: u32,
}

/// A standby's knowledge when it syncs one of the primary's slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotSyncInput {
    /// Up to where it has replayed.
    pub replayed: Lsn,
    /// The oldest transaction whose catalog rows the primary retained for this standby when it read the slot. None if
    /// the primary has not confirmed any.
    pub guarded: Option<u32>,
    /// The snapshot that decoding begins with is here, or there is none to be had.
    pub has_snapshot: bool,
}

/// Why a copy has to wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitReason {
    /// The primary does not keep catalog rows for it yet.
    Guard,
    /// WAL that the consumer has confirmed is not replayed here yet.
    Replay,
    /// The snapshot has to be fetched first.
    Snapshot,
}

/// A standby's action for one of the primary's slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotSyncStep {
    /// The copy is current, or ahead because the consumer confirmed more to another primary.
    Keep,
    /// Creates the copy.
    Create,
    /// Advances the copy to the slot's position.
    Advance,
    /// Not yet.
    Wait(WaitReason),
}

/// The next step for the primary's slot at `remote`, whose copy, if any, is at `local`.
pub fn follow(remote: &SlotPosition, local: Option<&SlotPosition>, input: &SlotSyncInput) -> SlotSyncStep {
    let behind = |local: &SlotPosition| {
        local.restart > remote.restart
            || local.confirmed > remote.confirmed
            || precedes(remote.catalog_xmin, local.catalog_xmin)
    };
    match local {
        Some(local) if local == remote || behind(local) => return SlotSyncStep::Keep,
        None if !is_guarded(remote.catalog_xmin, input.guarded) => {
            return SlotSyncStep::Wait(WaitReason::Guard);
        }
        _ => {}
    }
    if input.replayed < remote.confirmed {
        SlotSyncStep::Wait(WaitReason::Replay)
    } else if !input.has_snapshot {
        SlotSyncStep::Wait(WaitReason::Snapshot)
    } else if local.is_some() {
        SlotSyncStep::Advance
    } else {
        SlotSyncStep::Create
    }
}

/// Whether the primary retains the catalog rows from `catalog_xmin` on, see [`SlotSyncInput::guarded`]. If not, waiting
/// does not help: the primary must report the slot again, with what it retains by then.
pub fn is_guarded(catalog_xmin: u32, guarded: Option<u32>) -> bool {
    guarded.is_some_and(|guarded| !precedes(catalog_xmin, guarded))
}

/// Whether transaction `a` precedes `b`, allowing for wraparound.
pub fn precedes(a: u32, b: u32) -> bool {
    a.wrapping_sub(b).cast_signed() < 0
}

/// The older of two transactions; 0 is none.
pub fn older(a: u32, b: u32) -> u32 {
    match (a, b) {
        (0, other) | (other, 0) => other,
        (a, b) if precedes(a, b) => a,
        (_, b) => b,
    }
}

/// The `catalog_xmin` to retain for the copies on other members; 0 means none. `announced` is what each member needs
/// (0: nothing). It is None for a member that has not reported to this server yet, for which `before` is retained.
pub fn guard(before: u32, announced: impl IntoIterator<Item = Option<u32>>) -> u32 {
    announced
        .into_iter()
        .map(|announced| announced.unwrap_or(before))
        .fold(0, older)
}

/// A holdback rule: WAL that is sent to subscribers must be durable on `required` of these standbys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holdback {
    /// The standbys that count.
    pub standbys: Vec<NodeId>,
    /// How many of them; never 0.
    pub required: u32,
}

/// The holdbacks of this primary's subscribers. They ensure that no subscriber is ahead of an automatic successor.
///
/// Under a sync policy, subscribers wait for the same standbys as commits. Under `async`, a failover still takes the
/// most advanced member of a reporting majority. So enough standbys must have a change that any majority without the
/// primary includes one of them. Without such a majority, as with two members, there is no automatic failover and no
/// holdback. `reachable` are the members that respond. A lost standby must not block subscribers for ever, unless the
/// group has lost its majority with it: then it may be the deciding member.
pub fn holds(state: &GroupState, primary: NodeId, reachable: &BTreeSet<NodeId>) -> Vec<Holdback> {
    // Until a chosen node is confirmed, both the old rules and its own apply.
    let chosen = match &state.primary_state {
        PrimaryState::Chosen { rule, .. } => Some(rule),
        _ => None,
    };
    let rules = || state.coverage.iter().chain(chosen);
    let mut holds: Vec<Holdback> = rules()
        .filter_map(|rule| {
            let standbys: Vec<NodeId> = rule
                .standbys
                .iter()
                .copied()
                .filter(|node| *node != primary)
                .collect();
            // The sender has everything that it sends.
            let own = u32::from(standbys.len() < rule.standbys.len());
            let required = rule.required.saturating_sub(own);
            (required > 0).then_some(Holdback { standbys, required })
        })
        .collect();
    if rules().any(|rule| rule.is_async())
        && let Some(hold) = async_holdback(state, primary, reachable)
    {
        holds.push(hold);
    }
    holds.dedup();
    holds
}

fn async_holdback(state: &GroupState, primary: NodeId, reachable: &BTreeSet<NodeId>) -> Option<Holdback> {
    let others = || state.voters().filter(|member| member.id.node != primary);
    let standbys: Vec<NodeId> = others()
        .filter(|member| member.data_voter())
        .map(|member| member.id.node)
        .collect();
    let electable = others().any(|member| state.is_electable(member));
    let witnesses = others().count() - standbys.len();
    // Of a majority without the primary at least so many have data.
    let reporting = state.majority().saturating_sub(witnesses);
    if !electable || others().count() < state.majority() || reporting > standbys.len() {
        return None;
    }
    let wanted = standbys.len() + 1 - reporting.max(1);
    let present = standbys
        .iter()
        .filter(|node| reachable.contains(node) && !state.is_delayed(**node))
        .count();
    let majority_there = 1 + others()
        .filter(|member| reachable.contains(&member.id.node))
        .count()
        >= state.majority();
    let required = if majority_there {
        wanted.min(present)
    } else {
        wanted
    };
    (required > 0).then_some(Holdback {
        standbys,
        required: u32::try_from(required).unwrap_or(u32::MAX),
    })
}

/// The position up to which subscribers may be sent changes. `Lsn(u64::MAX)` means no holdback.
pub fn released(holds: &[Holdback], flushed: impl Fn(NodeId) -> Lsn) -> Lsn {
    holds
        .iter()
        .map(|hold| {
            let mut ends: Vec<Lsn> = hold.standbys.iter().map(|node| flushed(*node)).collect();
            ends.sort_unstable_by(|a, b| b.cmp(a));
            let last = (hold.required as usize).saturating_sub(1);
            ends.get(last).copied().unwrap_or(Lsn(0))
        })
        .min()
        .unwrap_or(Lsn(u64::MAX))
}

/// The first snapshot from `restart` on, unless it is after `confirmed`: a later one does not affect the slot's output.
pub fn needed_snapshot(known: &[Lsn], restart: Lsn, confirmed: Lsn) -> Option<Lsn> {
    let first = known.partition_point(|lsn| *lsn < restart);
    known.get(first).copied().filter(|lsn| *lsn <= confirmed)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use pg_ha_model::group::{
        GroupSettings, Member, MemberId, MemberKind, RaftRole, SyncPolicy, SyncRule, WalEnd,
    };
    use pg_ha_model::{Epoch, Timeline};

    use super::*;

    fn node(number: u32) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn member(number: u32, kind: MemberKind) -> Member {
        Member {
            id: MemberId {
                node: node(number),
                incarnation: 1,
            },
            name: format!("n{number}"),
            kind,
            raft_role: RaftRole::Voter,
            dsn: String::new(),
            region: String::new(),
            priority: 100,
            nofailover: false,
            noloadbalance: false,
            nosync: false,
        }
    }

    /// Node 1 is primary; `data` members with data, itself included, and `witnesses`.
    fn group(data: u32, witnesses: u32, coverage: Vec<SyncRule>) -> GroupState {
        let kind = |number| {
            if number <= data {
                MemberKind::Data
            } else {
                MemberKind::Witness
            }
        };
        let settings = GroupSettings::default();
        GroupState {
            group: 1,
            founder: member(1, MemberKind::Data).id,
            members: (1..=data + witnesses)
                .map(|number| (node(number), member(number, kind(number))))
                .collect(),
            incarnations: BTreeMap::new(),
            detached: Vec::new(),
            epoch: Epoch {
                generation: 1,
                number: 1,
            },
            primary_state: PrimaryState::Confirmed {
                node: node(1),
                timeline: Timeline(1),
            },
            reason: String::new(),
            last_timeline: Timeline(1),
            coverage,
            floor: WalEnd::default(),
            sync_plan: 0,
            lease_ceiling: settings.lease_duration,
            settings,
            paused: false,
            switchover: None,
            schedule: None,
            history: Vec::new(),
            entries: Default::default(),
        }
    }

    fn alone() -> Vec<SyncRule> {
        vec![SyncRule::alone(SyncPolicy::Async, node(1))]
    }

    fn nodes(numbers: impl IntoIterator<Item = u32>) -> BTreeSet<NodeId> {
        numbers.into_iter().map(node).collect()
    }

    fn position(restart: u64, confirmed: u64, catalog_xmin: u32) -> SlotPosition {
        SlotPosition {
            restart: Lsn(restart),
            confirmed: Lsn(confirmed),
            catalog_xmin,
        }
    }

    const READY: SlotSyncInput = SlotSyncInput {
        replayed: Lsn(100),
        guarded: Some(7),
        has_snapshot: true,
    };

    #[test]
    fn a_copy_is_made_once_everything_that_it_needs_is_there() {
        let remote = position(50, 100, 7);
        let with = |change: fn(&mut SlotSyncInput)| {
            let mut input = READY;
            change(&mut input);
            follow(&remote, None, &input)
        };
        assert_eq!(with(|_| {}), SlotSyncStep::Create);
        assert_eq!(
            with(|input| input.guarded = None),
            SlotSyncStep::Wait(WaitReason::Guard)
        );
        assert_eq!(
            with(|input| input.guarded = Some(8)),
            SlotSyncStep::Wait(WaitReason::Guard)
        );
        assert_eq!(with(|input| input.guarded = Some(u32::MAX)), SlotSyncStep::Create);
        assert_eq!(
            with(|input| input.replayed = Lsn(99)),
            SlotSyncStep::Wait(WaitReason::Replay)
        );
        assert_eq!(
            with(|input| input.has_snapshot = false),
            SlotSyncStep::Wait(WaitReason::Snapshot)
        );
    }

    #[test]
    fn a_copy_follows_and_never_goes_back() {
        let remote = position(50, 100, 7);
        let step = |local: SlotPosition| follow(&remote, Some(&local), &READY);
        assert_eq!(step(remote), SlotSyncStep::Keep);
        assert_eq!(step(position(40, 90, 6)), SlotSyncStep::Advance);
        assert_eq!(step(position(60, 90, 6)), SlotSyncStep::Keep);
        assert_eq!(step(position(40, 101, 6)), SlotSyncStep::Keep);
        assert_eq!(step(position(40, 90, 8)), SlotSyncStep::Keep);
        let blind = SlotSyncInput {
            guarded: None,
            ..READY
        };
        assert_eq!(
            follow(&remote, Some(&position(40, 90, 6)), &blind),
            SlotSyncStep::Advance
        );
    }

    #[test]
    fn rows_are_kept_for_the_oldest_copy_and_for_silent_members() {
        assert_eq!(guard(5, []), 0);
        assert_eq!(guard(5, [Some(0), Some(0)]), 0);
        assert_eq!(guard(5, [Some(9), Some(0), Some(8)]), 8);
        assert_eq!(guard(5, [Some(9), None]), 5);
        assert_eq!(guard(0, [Some(9), None]), 9);
        assert_eq!(guard(0, [Some(3), Some(u32::MAX - 3)]), u32::MAX - 3);
    }

    #[test]
    fn under_a_sync_policy_subscribers_wait_as_commits_do() {
        let old = SyncRule::of(SyncPolicy::Quorum, node(1), &[node(2)], 1);
        let new = SyncRule::of(SyncPolicy::Quorum, node(1), &[node(2), node(3)], 2);
        let state = group(3, 0, vec![old, new]);
        let holds = holds(&state, node(1), &nodes([]));
        let flushed =
            |two: u64, three: u64| released(&holds, move |id| Lsn(if id == node(2) { two } else { three }));
        assert_eq!(flushed(7, 5), Lsn(5));
        assert_eq!(flushed(5, 7), Lsn(5));
        let rule = SyncRule::alone(SyncPolicy::Quorum, node(1));
        let state = group(3, 0, vec![rule]);
        assert!(super::holds(&state, node(1), &nodes([2, 3])).is_empty());
    }

    /// Exhaustive: any member that can be chosen without the primary has everything that subscribers were sent.
    #[test]
    fn under_async_any_majority_has_what_subscribers_have() {
        for (data, witnesses) in [(2, 0), (2, 1), (3, 0), (3, 2), (4, 0), (4, 1), (5, 0)] {
            let state = group(data, witnesses, alone());
            let all = data + witnesses;
            let holds = holds(&state, node(1), &nodes(2..=all));
            for reached in 0..1_u32 << (data - 1) {
                let has = |id: NodeId| reached >> (u32::from(id.get()) - 2) & 1 == 1;
                let announced = released(&holds, |id| Lsn(u64::from(has(id)))) >= Lsn(1);
                for reported in 0..1_u32 << (all - 1) {
                    if (reported.count_ones() as usize) < state.majority() {
                        continue;
                    }
                    let chosen_has =
                        (2..=data).any(|number| reported >> (number - 2) & 1 == 1 && has(node(number)));
                    assert!(
                        !announced || chosen_has,
                        "{data}+{witnesses} {reached:b} {reported:b}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_chosen_node_holds_back_by_the_old_rules_and_its_own() {
        let old = SyncRule::of(SyncPolicy::Quorum, node(1), &[node(2), node(3)], 2);
        let mut state = group(3, 0, vec![old]);
        let rule = SyncRule::of(SyncPolicy::Quorum, node(2), &[node(1), node(3)], 1);
        state.primary_state = PrimaryState::Chosen {
            node: node(2),
            timeline: Timeline(2),
            at_least: WalEnd::default(),
            source: None,
            rule,
        };
        let hold = |standbys: &[u32]| Holdback {
            standbys: standbys.iter().map(|number| node(*number)).collect(),
            required: 1,
        };
        assert_eq!(holds(&state, node(2), &nodes([])), [hold(&[3]), hold(&[1, 3])]);
    }

    #[test]
    fn a_lost_standby_holds_nothing_back_while_there_is_a_majority() {
        let with_witness = group(2, 1, alone());
        let required = |state: &GroupState, reachable| {
            holds(state, node(1), &nodes(reachable))
                .first()
                .map_or(0, |hold| hold.required)
        };
        assert_eq!(required(&with_witness, vec![2, 3]), 1);
        assert_eq!(required(&with_witness, vec![3]), 0);
        assert_eq!(required(&with_witness, vec![]), 1);
        assert_eq!(required(&group(5, 0, alone()), vec![2, 3, 4, 5]), 2);
        assert_eq!(required(&group(5, 0, alone()), vec![2, 3]), 2);
        assert_eq!(required(&group(2, 0, alone()), vec![2]), 0);
        let mut never = group(3, 0, alone());
        for member in never.members.values_mut() {
            member.nofailover = true;
        }
        assert_eq!(required(&never, vec![2, 3]), 0);
    }

    #[test]
    fn the_first_snapshot_after_restart_is_needed() {
        let known = [Lsn(10), Lsn(20), Lsn(30)];
        assert_eq!(needed_snapshot(&known, Lsn(10), Lsn(30)), Some(Lsn(10)));
        assert_eq!(needed_snapshot(&known, Lsn(11), Lsn(30)), Some(Lsn(20)));
        assert_eq!(needed_snapshot(&known, Lsn(21), Lsn(29)), None);
        assert_eq!(needed_snapshot(&known, Lsn(31), Lsn(40)), None);
    }
}
