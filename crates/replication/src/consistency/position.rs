//! The text of `ha.commit_position()`: an LSN for each group, such as `1:0/16B3748,2:0/3000060`.

use std::fmt;
use std::str::FromStr;

use pg_ha_model::{Lsn, NodeId};

/// How far the changes of each group, by its origin, must be applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position(pub Vec<(NodeId, Lsn)>);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid commit position")]
pub struct PositionError;

impl fmt::Display for Position {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> = self
            .0
            .iter()
            .map(|(origin, lsn)| format!("{}:{lsn}", origin.get()))
            .collect();
        out.write_str(&parts.join(","))
    }
}

impl FromStr for Position {
    type Err = PositionError;

    fn from_str(text: &str) -> Result<Position, PositionError> {
        let part = |part: &str| {
            let (origin, lsn) = part.split_once(':')?;
            Some((NodeId::new(origin.parse().ok()?).ok()?, lsn.parse().ok()?))
        };
        text.split(',')
            .map(part)
            .collect::<Option<_>>()
            .map(Position)
            .ok_or(PositionError)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_position_reads_as_it_was_written(parts in prop::collection::vec((1..1024u32, any::<u64>()), 1..5)) {
            let position = Position(parts.iter().map(|(id, lsn)| (NodeId::new(*id).unwrap(), Lsn(*lsn))).collect());
            prop_assert_eq!(position.to_string().parse(), Ok(position));
        }

        #[test]
        fn other_text_is_refused_or_means_the_same_again(text in "[0-9A:/,x -]{0,12}") {
            if let Ok(position) = text.parse::<Position>() {
                prop_assert!(text.contains(':') && text.contains('/'));
                prop_assert_eq!(position.to_string().parse(), Ok(position));
            }
        }
    }
}
