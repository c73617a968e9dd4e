//! Sync rules: guarantees about which members have an acknowledged commit.

use super::SyncPolicy;
use crate::NodeId;

/// A guarantee for every commit that was acknowledged under it: the commit is durable on `primary` and on at least
/// `required` of `standbys`. Under `async` there is no guarantee about standbys. Under a sync policy without standbys
/// only the primary has the commits, and no other member can take over without losing some.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncRule {
    /// The group's sync policy.
    pub policy: SyncPolicy,
    /// The primary that acknowledges.
    pub primary: NodeId,
    /// The standbys that it waits for, in ascending order: voters with data, never the primary itself.
    pub standbys: Vec<NodeId>,
    /// How many of them; 0 exactly where there are none.
    pub required: u32,
}

impl SyncRule {
    /// A promise of nothing beyond the primary.
    pub fn alone(policy: SyncPolicy, primary: NodeId) -> SyncRule {
        SyncRule {
            policy,
            primary,
            standbys: Vec::new(),
            required: 0,
        }
    }

    /// Waits for `required` of these, at most for all of them. Sorted here, without duplicates and the primary.
    pub fn of(policy: SyncPolicy, primary: NodeId, standbys: &[NodeId], required: u32) -> SyncRule {
        if policy == SyncPolicy::Async {
            return SyncRule::alone(policy, primary);
        }
        let mut standbys: Vec<NodeId> = standbys.iter().copied().filter(|node| *node != primary).collect();
        standbys.sort_unstable();
        standbys.dedup();
        let required = required.min(standbys.len() as u32);
        if required == 0 {
            standbys.clear();
        }
        SyncRule {
            policy,
            primary,
            standbys,
            required,
        }
    }

    /// Whether it is one that [`SyncRule::of`] could have made.
    pub fn is_sound(&self) -> bool {
        SyncRule::of(self.policy, self.primary, &self.standbys, self.required) == *self
    }

    /// Whether commits may be acknowledged that only the primary has.
    pub fn is_async(&self) -> bool {
        self.policy == SyncPolicy::Async
    }

    /// Whether the most advanced of the `reported` has every commit that was acknowledged under this rule, and no more
    /// can be acknowledged: any `required` standbys include one of them. `ended` means that the primary has stopped for
    /// good and is among them, or that one of them has its last record.
    ///
    /// This is R + W > N, with only the standbys that may have been waited for counted, and for any set of them.
    pub fn covered_by(&self, reported: impl Fn(NodeId) -> bool, ended: bool) -> bool {
        if self.is_async() || ended {
            return true;
        }
        let missing = self.standbys.iter().filter(|node| !reported(**node)).count();
        missing < self.required as usize
    }

    /// Whether enough standbys satisfy `has`, for instance have flushed a position.
    pub fn satisfied_by(&self, has: impl Fn(NodeId) -> bool) -> bool {
        self.standbys.iter().filter(|node| has(**node)).count() >= self.required as usize
    }

    /// The value of `synchronous_standby_names`, without quoting of names.
    pub fn names(&self, name_of: impl Fn(NodeId) -> String) -> String {
        if self.required == 0 {
            return String::new();
        }
        let names: Vec<String> = self.standbys.iter().map(|node| name_of(*node)).collect();
        let word = match self.policy {
            SyncPolicy::Sync => "FIRST",
            _ => "ANY",
        };
        format!("{word} {} ({})", self.required, names.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u32) -> NodeId {
        NodeId::new(number).unwrap()
    }

    #[test]
    fn reported_standbys_meet_every_acknowledgement() {
        // By exhaustion: whichever `required` standbys had acknowledged, the reported ones share one with them.
        for size in 0..5_u32 {
            let standbys: Vec<NodeId> = (2..2 + size).map(node).collect();
            for required in 0..=size {
                let rule = SyncRule::of(SyncPolicy::Quorum, node(1), &standbys, required);
                for reported in 0..1_u32 << size {
                    let has = |mask: u32, id: NodeId| mask >> (u32::from(id.get()) - 2) & 1 == 1;
                    let covered = rule.covered_by(|id| has(reported, id), false);
                    let overlaps = (0..1_u32 << size)
                        .filter(|mask| mask.count_ones() == required)
                        .all(|acknowledged| acknowledged & reported != 0);
                    assert_eq!(covered, overlaps && required > 0, "{rule:?} {reported:b}");
                }
            }
        }
    }

    #[test]
    fn only_the_primary_covers_an_empty_set() {
        let rule = SyncRule::alone(SyncPolicy::Quorum, node(1));
        assert!(!rule.covered_by(|_| true, false));
        assert!(rule.covered_by(|_| false, true));
        assert!(SyncRule::alone(SyncPolicy::Async, node(1)).covered_by(|_| false, false));
    }

    #[test]
    fn names_are_what_postgresql_reads() {
        let name = |node: NodeId| format!("n{node}");
        let rule = SyncRule::of(SyncPolicy::Quorum, node(1), &[node(3), node(2), node(1)], 1);
        assert_eq!(rule.names(name), "ANY 1 (n2, n3)");
        let rule = SyncRule::of(SyncPolicy::Sync, node(1), &[node(3), node(2)], 9);
        assert_eq!(rule.names(name), "FIRST 2 (n2, n3)");
        assert_eq!(SyncRule::alone(SyncPolicy::Sync, node(1)).names(name), "");
    }

    #[test]
    fn unsound_rules_are_seen() {
        let mut rule = SyncRule::of(SyncPolicy::Quorum, node(1), &[node(2)], 1);
        assert!(rule.is_sound());
        rule.required = 2;
        assert!(!rule.is_sound());
    }
}
