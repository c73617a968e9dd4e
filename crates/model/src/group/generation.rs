//! Generations: which of two logs of a group counts, and the members that a takeover has not got back yet.

use super::{Command, Entries, GroupState, Member, MemberId};
use crate::NodeId;

/// The member option with the incarnation under which a detached member was dropped.
const DROPPED: &str = "dropped";

/// The member option of a learner that a takeover has carried into its generation, until that member is heard from.
pub const RETURNING: &str = "returning";
/// Its value after `ha.rejoin`. It is empty before.
const ORDERED: &str = "ordered";

/// One log of a group. The greater supersedes the lesser. Two members that are promoted by force without knowing of each
/// other get the same number; then the founder decides, who also has the higher timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation {
    /// From 1.
    pub number: u32,
    /// The member that started it.
    pub founder: NodeId,
}

/// On which terms a member of an earlier generation returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readmission {
    /// Unless it is the last member that has commits which the new generation lacks.
    UnlessLastCopy,
    /// In any case: an operator has said so.
    Ordered,
}

impl GroupState {
    /// The members of a stale generation that may still be readmitted.
    pub fn left_behind(&self) -> impl Iterator<Item = &Member> {
        self.detached.iter().filter(|member| {
            let dropped = self.entries.get(&Entries::member_key(member.id.node, DROPPED));
            dropped != Some(member.id.incarnation.to_string().as_str())
        })
    }

    /// The command that drops such a member. The command sets an entry.
    pub fn drop_left_behind(&self, id: MemberId) -> Command {
        let key = Entries::member_key(id.node, DROPPED);
        Command::SetEntry {
            expected: self.entries.get(&key).map(str::to_owned),
            key,
            value: Some(id.incarnation.to_string()),
        }
    }

    /// The generation of this state.
    pub fn generation(&self) -> Generation {
        Generation {
            number: self.epoch.generation,
            founder: self.founder.node,
        }
    }

    /// The terms for a member that has not returned since a takeover.
    pub fn readmission(&self, node: NodeId) -> Option<Readmission> {
        if self.epoch.generation < 2 {
            return None;
        }
        Some(match self.entries.get(&Entries::member_key(node, RETURNING))? {
            ORDERED => Readmission::Ordered,
            _ => Readmission::UnlessLastCopy,
        })
    }

    /// The command that changes those terms. None: the member has returned.
    pub fn set_readmission(&self, node: NodeId, terms: Option<Readmission>) -> Command {
        let key = Entries::member_key(node, RETURNING);
        Command::SetEntry {
            expected: self.entries.get(&key).map(str::to_owned),
            value: terms.map(|terms| match terms {
                Readmission::UnlessLastCopy => String::new(),
                Readmission::Ordered => ORDERED.to_owned(),
            }),
            key,
        }
    }
}
