//! Clone detection: finds two running servers that claim to be the same member, as after a machine was cloned.
//!
//! Each start of a controller has a boot id. The controller that responds at the member's own address is the member.

use pg_ha_model::Millis;

/// The boot ids seen for one member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lives {
    /// The boot id that last responded at the member's address, and when.
    home: Option<(u64, Millis)>,
    /// Another boot id that claimed to be the member, and when it first did.
    stranger: Option<(u64, Millis)>,
}

/// The result of checking a sender's claim to be a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// The member, as far as is known.
    Member,
    /// The member may have restarted. The next response from its address decides.
    Unclear,
    /// Another server, while the member is running.
    Stranger,
}

impl Lives {
    /// Records a response from the member's address.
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

    /// Checks a request sent as this member. A response from its address within `recent` shows that it is running.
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
