//! The token of a write set: the right to change its tables. Its moves are numbered, and every group applies them in order.

use serde::{Deserialize, Serialize};

/// A group, by the id of the node that created it.
pub type GroupId = i32;

/// A token after one of its moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub number: i64,
    pub holder: GroupId,
    /// The previous holder, whose stream carries this move.
    pub giver: GroupId,
}

/// What an applier does when its provider announces that it has a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// This group has the move too, and so all earlier writes.
    Proceed,
    /// This group has all earlier writes, and lacks only the move. Take it from the announcement.
    Take,
    /// The provider's next writes would overtake earlier ones.
    Wait,
    /// The move will never arrive. Take it from the announcement; the part of its giver brings the missing writes.
    Skip,
}

impl Token {
    pub fn new(holder: GroupId) -> Token {
        Token {
            number: 1,
            holder,
            giver: holder,
        }
    }

    pub fn handed_to(self, holder: GroupId) -> Token {
        Token {
            number: self.number + 1,
            holder,
            giver: self.holder,
        }
    }

    /// `has_last_write`: this group has applied the giver's last write before that move.
    pub fn order(self, announced: Token, has_last_write: bool, giver_has_parted: bool) -> Order {
        match announced.number - self.number {
            ..=0 => Order::Proceed,
            1 if has_last_write => Order::Take,
            _ if giver_has_parted => Order::Skip,
            _ => Order::Wait,
        }
    }

    /// The next holder among the groups that have asked. They take turns, so none waits for more than one round.
    /// The giver comes last, since it may have skipped a group that it does not hear.
    pub fn successor(self, requesters: impl IntoIterator<Item = GroupId>) -> Option<GroupId> {
        let others = requesters.into_iter().filter(|group| *group != self.holder);
        others.min_by_key(|group| (*group == self.giver, *group < self.holder, *group))
    }
}

/// The move that revives a token which was lost with a parted group. Its holder must apply it as if it had arrived.
///
/// `known` has the token as each survivor knows it. No survivor may still receive from, or hand over to, any other group.
pub fn recover(known: &[(GroupId, Token)]) -> Option<Token> {
    let newest = known
        .iter()
        .map(|(_, token)| *token)
        .max_by_key(|token| token.number)?;
    let known_to = |wanted| {
        known
            .iter()
            .find(|(group, _)| *group == wanted)
            .map(|(_, token)| token)
    };
    match known_to(newest.holder) {
        None => Some(newest.handed_to(known.iter().map(|(group, _)| *group).min()?)),
        Some(own) if own.number < newest.number && known_to(newest.giver).is_none() => Some(newest),
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requesters_take_turns() {
        assert_eq!(Token::new(2).successor([1, 2, 4, 3]), Some(3));
        assert_eq!(Token::new(4).successor([3, 1]), Some(1));
        assert_eq!(Token::new(4).successor([4]), None);
        assert_eq!(Token::new(2).handed_to(1).successor([2, 3]), Some(3));
    }

    #[test]
    fn only_the_next_move_is_taken_from_an_announcement() {
        let (known, next) = (Token::new(1), Token::new(1).handed_to(2));
        assert_eq!(known.order(next, true, false), Order::Take);
        assert_eq!(known.order(next, false, false), Order::Wait);
        // The writes of the holder in between may be missing.
        assert_eq!(known.order(next.handed_to(3), true, false), Order::Wait);
    }

    #[test]
    fn only_a_lost_token_is_recovered() {
        let (with_lost, given) = (Token::new(9), Token::new(9).handed_to(2));
        assert_eq!(
            recover(&[(2, with_lost), (1, with_lost)]),
            Some(with_lost.handed_to(1))
        );
        assert_eq!(recover(&[(1, given), (2, with_lost)]), Some(given));
        assert_eq!(recover(&[(1, with_lost), (2, given)]), None);
        // It is on its way between two survivors.
        assert_eq!(recover(&[(1, given), (2, given.handed_to(1))]), None);
    }
}
