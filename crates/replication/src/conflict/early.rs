//! Early apply: the plans for changes whose transaction has not committed yet, and what they assume about its commit.
//!
//! Only changes without a conflict get a plan, in tables without merge columns. If the assumptions hold at the commit,
//! [`super::resolve`] would have returned the same plans, whatever the table's resolvers are.

use std::collections::BTreeMap;

use pg_ha_model::{NodeId, PgTimestamp};

use super::types::{Version, VersionVector};
use super::{ChangeKind, LocalRowState, Plan, RowVersion, Side, Tombstone, WriteAction};

/// What the changes of one transaction assume: that it is newer than each version that it replaced, and that its writer
/// had seen them.
#[derive(Debug, Clone)]
pub struct Assumptions {
    own: Version,
    /// The newest replaced version of each origin.
    replaced: BTreeMap<NodeId, PgTimestamp>,
    /// The newest bound of a replaced row whose version is no longer known.
    bound: PgTimestamp,
}

impl Assumptions {
    /// For a transaction of this origin.
    pub fn new(origin: NodeId) -> Assumptions {
        Assumptions {
            own: Version {
                timestamp: PgTimestamp(i64::MAX),
                origin,
            },
            replaced: BTreeMap::new(),
            bound: PgTimestamp::BEGIN,
        }
    }

    /// The placeholder for the transaction's version, in plans and for its own rows. It must never be stored.
    pub fn own(&self) -> Version {
        self.own
    }

    /// Assumes that the transaction follows this version.
    pub fn follow(&mut self, version: RowVersion) {
        match version {
            RowVersion::Known(version) if version == self.own => {}
            RowVersion::Known(version) => {
                let newest = self.replaced.entry(version.origin).or_insert(version.timestamp);
                *newest = version.timestamp.max(*newest);
            }
            RowVersion::NotAfter(bound) => self.bound = self.bound.max(bound),
        }
    }

    /// The plan for a change that has all its values. None if it must wait for the commit.
    pub fn plan(&mut self, kind: ChangeKind, local: &LocalRowState) -> Option<Plan> {
        let write = match (kind, local.row, local.tombstone) {
            (ChangeKind::Insert, None, _) => WriteAction::Insert,
            (ChangeKind::Update, Some(_), None) => WriteAction::Update,
            (ChangeKind::Delete, Some(_), None) => WriteAction::Delete,
            _ => return None,
        };
        let tombstone = local.tombstone.map(|tombstone| tombstone.version);
        if let Some(replaced) = local.row.or(tombstone.map(RowVersion::Known)) {
            self.follow(replaced);
        }
        let deletes = write == WriteAction::Delete;
        Some(Plan {
            write,
            plain: Side::Remote,
            merge_local: write == WriteAction::Update,
            version: (!deletes).then_some(RowVersion::Known(self.own)),
            tombstone: deletes.then_some(Tombstone {
                version: self.own,
                step: 0,
            }),
            conflict: None,
        })
    }

    /// Whether they hold for a commit at this time, by a writer with this version vector. `force_pruned`: the time up
    /// to which tombstones were pruned early.
    pub fn hold(&self, commit: PgTimestamp, seen: &VersionVector, force_pruned: PgTimestamp) -> bool {
        let follows = |(&origin, &timestamp): (&NodeId, &PgTimestamp)| {
            timestamp < commit && (origin == self.own.origin || seen.covers(Version { timestamp, origin }))
        };
        commit > force_pruned && commit > self.bound && self.replaced.iter().all(follows)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::types::ConflictType;
    use super::super::{CausalKnowledge, Outcome, RemoteChange, Resolver, TableRules, resolve};
    use super::*;

    fn version(timestamp: i64, origin: u32) -> Version {
        Version {
            timestamp: PgTimestamp(timestamp),
            origin: NodeId::new(origin).unwrap(),
        }
    }

    /// A key's state for the transaction whose version is `own`. `shape` selects what is there.
    fn state(shape: u8, other: Version, own: Version) -> LocalRowState {
        let dead = |version| Some(Tombstone { version, step: 0 });
        let (row, tombstone) = match shape {
            0 => (None, None),
            1 => (None, dead(other)),
            2 => (None, dead(own)),
            3 => (Some(RowVersion::Known(other)), None),
            4 => (Some(RowVersion::Known(own)), None),
            _ => (Some(RowVersion::NotAfter(other.timestamp)), None),
        };
        LocalRowState { row, tombstone }
    }

    fn committed(plan: Plan, own: Version) -> Plan {
        Plan {
            version: plan.version.map(|_| RowVersion::Known(own)),
            tombstone: plan.tombstone.map(|dead| Tombstone { version: own, ..dead }),
            ..plan
        }
    }

    #[test]
    fn a_replaced_row_must_be_older_and_seen() {
        let (own, row) = (version(20, 1), version(10, 2));
        let mut assumptions = Assumptions::new(own.origin);
        assert!(
            assumptions
                .plan(ChangeKind::Update, &state(3, row, own))
                .is_some()
        );
        let mut seen = VersionVector::new(PgTimestamp(0));
        assert!(!assumptions.hold(own.timestamp, &seen, PgTimestamp::BEGIN));
        seen.advance(row.origin, row.timestamp);
        assert!(assumptions.hold(own.timestamp, &seen, PgTimestamp::BEGIN));
        assert!(!assumptions.hold(row.timestamp, &seen, PgTimestamp::BEGIN));
        assert!(!assumptions.hold(own.timestamp, &seen, own.timestamp));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 20_000,
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn plans_whose_assumptions_hold_are_those_of_the_rule(
            changes in prop::collection::vec((0..5usize, 0..6u8, 1..12i64, 1..4u32), 1..4),
            (commit, since, reached, pruned) in (6..14i64, 0..6i64, 0..14i64, 0..8i64),
            (complete, saw_change) in any::<(bool, bool)>(),
            resolver in prop::sample::select(vec![
                Resolver::LastUpdateWins, Resolver::FirstUpdateWins, Resolver::KeepLocal, Resolver::Error,
            ]),
        ) {
            use ChangeKind::{Delete, Insert, MoveAway, MoveHere, Update};
            let own = version(commit, 1);
            let mut seen = VersionVector::new(PgTimestamp(since));
            seen.advance(version(0, 2).origin, PgTimestamp(reached));
            let mut assumptions = Assumptions::new(own.origin);
            let mut planned = Vec::new();
            for (kind, shape, time, origin) in changes {
                let (kind, other) = ([Insert, Update, Delete, MoveAway, MoveHere][kind], version(time, origin));
                let before = state(shape, other, assumptions.own());
                if let Some(plan) = assumptions.plan(kind, &before) {
                    planned.push((kind, state(shape, other, own), plan));
                }
            }
            if !assumptions.hold(own.timestamp, &seen, PgTimestamp(pruned)) {
                return Ok(());
            }
            let saw = |version: Version| if version.origin == own.origin {
                version <= own
            } else {
                seen.covers(version)
            };
            let mut rules = TableRules::default();
            for kind in ConflictType::ALL {
                rules.resolvers.set(kind, resolver);
            }
            for (kind, local, plan) in planned {
                let change = RemoteChange {
                    kind,
                    version: own,
                    row_version: RowVersion::Known(own),
                    step: 0,
                    after: None,
                    applied_watermark: PgTimestamp::BEGIN,
                    incomplete: false,
                };
                let known = CausalKnowledge {
                    saw_row: matches!(local.row, Some(RowVersion::Known(row)) if saw(row)),
                    saw_tombstone: local.tombstone.is_some_and(|dead| saw(dead.version)),
                    row_saw: saw_change,
                    tombstone_saw: saw_change,
                    complete,
                    certain: complete,
                    cluster_watermark: PgTimestamp::BEGIN,
                    force_pruned: PgTimestamp(pruned),
                    skipped_until: PgTimestamp::BEGIN,
                };
                prop_assert_eq!(resolve(&change, &local, &rules, &known), Outcome::Execute(committed(plan, own)));
            }
        }
    }
}
