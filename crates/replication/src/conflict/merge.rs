//! Merge columns: the rules that combine concurrent changes to one column.

use super::{ChangeKind, Plan};

/// How a column's concurrent changes become one value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum MergeRule {
    /// The newest change's value.
    #[default]
    LastUpdate,
    /// Differences are added up; an insert adds its value.
    Delta,
    /// The greatest.
    Max,
    /// The least.
    Min,
}

impl MergeRule {
    /// All of them.
    pub const ALL: [MergeRule; 4] = [
        MergeRule::LastUpdate,
        MergeRule::Delta,
        MergeRule::Max,
        MergeRule::Min,
    ];

    /// The name, as in `ha.column_set_merge`.
    pub fn as_str(self) -> &'static str {
        match self {
            MergeRule::LastUpdate => "last_update",
            MergeRule::Delta => "delta",
            MergeRule::Max => "max",
            MergeRule::Min => "min",
        }
    }

    /// The rule of this name.
    pub fn from_name(name: &str) -> Option<MergeRule> {
        Self::ALL.into_iter().find(|rule| rule.as_str() == name)
    }
}

/// One of the two sides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The change's.
    Remote,
    /// The local row's.
    Local,
}

/// How to make one column's new value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColumnAction {
    /// The remote value; the local one if the column was sent as unchanged.
    Remote,
    /// The local value.
    Local,
    /// A sum, in which NULL counts as 0: the local value if `local`, plus the remote new value, minus the remote old
    /// value if `minus_old`. [`nullable_sum`] decides whether a sum of 0 is stored as NULL.
    Sum {
        /// Add the local value.
        local: bool,
        /// Subtract the value before the remote change.
        minus_old: bool,
    },
    /// The greater of both; NULL is no value.
    Greater,
    /// The lesser of both; NULL is no value.
    Lesser,
}

impl Plan {
    /// How to make the value of a column with this rule, for a change of this kind.
    pub fn column_action(&self, kind: ChangeKind, rule: MergeRule) -> ColumnAction {
        let local = self.merge_local;
        match (rule, self.plain) {
            (MergeRule::LastUpdate, Side::Local) => ColumnAction::Local,
            (MergeRule::LastUpdate, Side::Remote) => ColumnAction::Remote,
            (MergeRule::Delta, _) => ColumnAction::Sum {
                local,
                minus_old: kind == ChangeKind::Update,
            },
            (MergeRule::Max, _) if local => ColumnAction::Greater,
            (MergeRule::Min, _) if local => ColumnAction::Lesser,
            (MergeRule::Max | MergeRule::Min, _) => ColumnAction::Remote,
        }
    }
}

/// The stored value of a sum: NULL if the sum is 0 and the row's newest version has NULL, otherwise the number.
///
/// If the plan takes the remote plain columns, `newest_is_null` describes the remote new value. Otherwise it comes from
/// `ha.row_versions`, or from the local value if there is no entry. The caller must record it in `ha.row_versions` if
/// it is true and the sum is not 0.
pub fn nullable_sum<N>(sum: N, is_zero: bool, newest_is_null: bool) -> Option<N> {
    (!(is_zero && newest_is_null)).then_some(sum)
}

/// The greater of two values, where NULL is no value.
pub fn greater<N: Ord>(one: Option<N>, other: Option<N>) -> Option<N> {
    one.max(other)
}

/// The lesser of two values, where NULL is no value.
pub fn lesser<N: Ord>(one: Option<N>, other: Option<N>) -> Option<N> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}
