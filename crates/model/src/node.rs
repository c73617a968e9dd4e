//! Node ids and node names.

use std::fmt;

use thiserror::Error;

/// The longest node name in bytes: PostgreSQL's `name` holds 63 bytes and a terminating zero.
pub const NODE_NAME_MAX_BYTES: usize = 63;

/// A number that no node can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("node id {found} is not between {min} and {max}", min = NodeId::MIN.get(), max = NodeId::MAX.get())]
pub struct NodeIdError {
    /// The number that was given.
    pub found: i64,
}

/// A node's number, 1..=1023, unique among all nodes known to one another.
///
/// Ten bits, because a snowflake identifier has room for ten. The number of a group's first node is also the
/// number of the group as an *origin*, and the higher number wins between equal commit timestamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(u16);

impl NodeId {
    /// The lowest number, 1.
    pub const MIN: NodeId = NodeId(1);
    /// The highest number, 1023.
    pub const MAX: NodeId = NodeId(1023);

    /// The node with this number; an error outside 1..=1023.
    pub const fn new(number: u32) -> Result<NodeId, NodeIdError> {
        if number < Self::MIN.0 as u32 || number > Self::MAX.0 as u32 {
            return Err(NodeIdError { found: number as i64 });
        }
        Ok(NodeId(number as u16))
    }

    /// The number, 1..=1023.
    pub const fn get(self) -> u16 {
        self.0
    }

    /// The number that a name suggests by its trailing digits: `n12` gives 12, `berlin` and `n0` give none.
    pub fn suggested_by(name: &str) -> Option<NodeId> {
        trailing_number(name).and_then(|number| NodeId::new(number).ok())
    }

    /// The id for a new member of group `own`, which knows `groups`; each group is given by its origin. None if the
    /// group's share is used up.
    ///
    /// Every id belongs to the group with the highest weight for it (rendezvous hashing). So two groups that know each
    /// other never choose the same id, whichever further groups each of them knows. Beside other groups the search
    /// starts at the top, since nodes that join and earlier releases start at the bottom.
    pub fn for_member(
        name: &str,
        own: NodeId,
        groups: &[NodeId],
        is_taken: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let mut all: Vec<NodeId> = (Self::MIN.0..=Self::MAX.0).map(NodeId).collect();
        if groups.iter().any(|group| *group != own) {
            all.reverse();
        }
        let is_own = |id: NodeId| groups.iter().all(|group| group.weight(id) <= own.weight(id));
        let mut candidates = NodeId::suggested_by(name).into_iter().chain(all);
        candidates.find(|id| is_own(*id) && !is_taken(*id))
    }

    /// This group's weight for an id. SplitMix64's finalizer is a bijection, so no two groups tie. All releases must agree
    /// on it.
    fn weight(self, id: NodeId) -> u64 {
        let mut bits = u64::from(self.0) << 16 | u64::from(id.0);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        bits ^ (bits >> 31)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl TryFrom<i32> for NodeId {
    type Error = NodeIdError;

    /// From SQL's `integer`.
    fn try_from(number: i32) -> Result<NodeId, NodeIdError> {
        u32::try_from(number)
            .map_err(|_| NodeIdError {
                found: i64::from(number),
            })
            .and_then(NodeId::new)
    }
}

impl From<NodeId> for i32 {
    fn from(id: NodeId) -> i32 {
        i32::from(id.0)
    }
}

/// Why a text cannot be a node's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum NodeNameError {
    /// The name is the empty string.
    #[error("a node name cannot be empty")]
    Empty,
    /// The name does not fit into PostgreSQL's type `name`.
    #[error("node name is too long ({found} bytes, maximum {max} bytes)", max = NODE_NAME_MAX_BYTES)]
    TooLong {
        /// Its length in bytes.
        found: usize,
    },
    /// The name has a line break, a tab or another control character, which would garble logs and slot names.
    #[error("node name contains control character U+{code:04X} at byte {position}")]
    ControlCharacter {
        /// The character's code point.
        code: u32,
        /// Its byte offset in the name.
        position: usize,
    },
}

/// Checks that `name` can be a node's name: 1..=63 bytes, without control characters.
pub fn validate_node_name(name: &str) -> Result<(), NodeNameError> {
    if name.is_empty() {
        return Err(NodeNameError::Empty);
    }
    if name.len() > NODE_NAME_MAX_BYTES {
        return Err(NodeNameError::TooLong { found: name.len() });
    }
    match name.char_indices().find(|(_, c)| c.is_control()) {
        Some((position, c)) => Err(NodeNameError::ControlCharacter {
            code: u32::from(c),
            position,
        }),
        None => Ok(()),
    }
}

/// The number that a name ends in: `n12` gives 12, `n007` gives 7; none where there are no trailing ASCII digits or
/// where they are too many for a `u32`.
pub fn trailing_number(name: &str) -> Option<u32> {
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
    name.get(stem.len()..)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use proptest::prelude::*;

    #[test]
    fn ids_have_bounds() {
        assert_eq!(NodeId::new(1), Ok(NodeId::MIN));
        assert_eq!(NodeId::new(1023), Ok(NodeId::MAX));
        assert_eq!(NodeId::new(0), Err(NodeIdError { found: 0 }));
        assert_eq!(NodeId::try_from(-3), Err(NodeIdError { found: -3 }));
        assert_eq!(
            NodeId::new(1024).unwrap_err().to_string(),
            "node id 1024 is not between 1 and 1023"
        );
        assert!(NodeId::new(2).unwrap() > NodeId::MIN);
    }

    #[test]
    fn names_suggest_ids() {
        assert_eq!(trailing_number("n12"), Some(12));
        assert_eq!(trailing_number("n007"), Some(7));
        assert_eq!(trailing_number("12"), Some(12));
        assert_eq!(trailing_number("n"), None);
        assert_eq!(trailing_number(""), None);
        assert_eq!(trailing_number("n99999999999"), None);
        assert_eq!(NodeId::suggested_by("eu-3"), NodeId::new(3).ok());
        assert_eq!(NodeId::suggested_by("n0"), None);
        assert_eq!(NodeId::suggested_by("n2024"), None);
    }

    /// All ids that a group can give to members.
    fn share(own: u16, groups: &[u16]) -> BTreeSet<NodeId> {
        let groups: Vec<NodeId> = groups.iter().copied().map(NodeId).collect();
        let mut taken = BTreeSet::new();
        while let Some(id) = NodeId::for_member("s2", NodeId(own), &groups, |id| taken.contains(&id)) {
            taken.insert(id);
        }
        taken
    }

    #[test]
    fn a_group_on_its_own_follows_the_name() {
        let choose = |name| NodeId::for_member(name, NodeId(1), &[NodeId(1)], |id| id.0 < 3);
        assert_eq!(choose("n7"), Some(NodeId(7)));
        assert_eq!(choose("n2"), Some(NodeId(3)));
    }

    #[test]
    fn groups_that_know_each_other_never_choose_the_same_id() {
        let many: Vec<u16> = (1..=16).collect();
        assert!(share(1, &[1, 3]).is_disjoint(&share(3, &[1, 3])));
        assert!(share(1, &[1, 3]).is_disjoint(&share(3, &many)));
        assert!(many.iter().all(|own| share(*own, &many).len() >= 32));
    }

    #[test]
    fn names_are_checked() {
        assert_eq!(validate_node_name("München-1"), Ok(()));
        assert_eq!(validate_node_name(&"x".repeat(63)), Ok(()));
        assert_eq!(validate_node_name(""), Err(NodeNameError::Empty));
        assert_eq!(
            validate_node_name(&"ü".repeat(32)),
            Err(NodeNameError::TooLong { found: 64 })
        );
        assert_eq!(
            validate_node_name("a\nb"),
            Err(NodeNameError::ControlCharacter {
                code: 10,
                position: 1
            })
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn arbitrary_names_never_panic(name in any::<String>()) {
            let _ = validate_node_name(&name);
            let _ = trailing_number(&name);
        }
    }
}
