//! Whether two servers speak as the same member: a machine was cloned, say, with the state of its server, and both run.
//!
//! Each start of a controller has a number, its life. Whoever answers at the member's own address is the member.

use pg_ha_model::Millis;

/// Who was heard as one member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lives {
    /// Who answered at the member's address last, and when.
    home: Option<(u64, Millis)>,
    /// Another one that asked, and when it did first.
    stranger: Option<(u64, Millis)>,
}

/// What to make of who asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// The member, as far as anybody knows.
    Member,
    /// The member may have started again, or not: the next answer from its address tells.
    Unclear,
    /// Another server, while the member is there.
    Stranger,
}

impl Lives {
    /// Somebody answered at the member's address.
    pub fn answered(&mut self, life: u64, now: Millis) {
        self.home = Some((life, now));
        if self.stranger.is_some_and(|(stranger, _)| stranger == life) {
            self.stranger = None;
        }
    }

    /// The boot id that last answered at the member's address, and when.
    pub fn last_answer(&self) -> Option<(u64, Millis)> {
        self.home
    }

    /// Somebody asks as the member. `recent`: for how long an answer from its address means that it is still there.
    pub fn asks(&mut self, life: u64, now: Millis, recent: Millis) -> Claim {
        let Some((_, answered)) = self
            .home
            .filter(|(home, at)| *home != life && now.since(*at) < recent)
        else {
            return Claim::Member;
        };
        let since = match self.stranger {
            Some((stranger, since)) if stranger == life => since,
            _ => {
                self.stranger = Some((life, now));
                now
            }
        };
        match answered > since {
            true => Claim::Stranger,
            false => Claim::Unclear,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECENT: Millis = Millis(400);

    #[test]
    fn who_starts_again_is_the_member() {
        let mut lives = Lives::default();
        assert_eq!(lives.asks(1, Millis(0), RECENT), Claim::Member);
        lives.answered(1, Millis(100));
        assert_eq!(lives.asks(2, Millis(200), RECENT), Claim::Unclear);
        lives.answered(2, Millis(300));
        assert_eq!(lives.asks(2, Millis(310), RECENT), Claim::Member);
        // Its address cannot be reached from here.
        assert_eq!(lives.asks(3, Millis(700), RECENT), Claim::Member);
    }

    #[test]
    fn a_clone_is_a_stranger_while_the_member_is_there() {
        let mut lives = Lives::default();
        lives.answered(1, Millis(0));
        assert_eq!(lives.asks(2, Millis(10), RECENT), Claim::Unclear);
        for now in 1..100 {
            lives.answered(1, Millis(now * 100));
            assert_eq!(lives.asks(2, Millis(now * 100 + 10), RECENT), Claim::Stranger);
            assert_eq!(lives.asks(1, Millis(now * 100 + 20), RECENT), Claim::Member);
        }
        assert_eq!(
            lives.asks(2, Millis(10_400), RECENT),
            Claim::Member,
            "the member is gone"
        );
    }
}
