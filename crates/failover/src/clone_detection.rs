//! Clone detection: finds two running servers that claim to be the same member, as after a machine was cloned.
//!
//! Each start of a controller has a boot id. The controller that responds at the member's own address is the member.

use pg_ha_model::Millis;

/// The boot ids seen for one member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CloneDetector {
    /// The boot id that last responded at the member's address, and when.
    at_address: Option<(u64, Millis)>,
    /// Another boot id that claimed to be the member, and when it first did.
    claimant: Option<(u64, Millis)>,
}

/// The result of checking a sender's claim to be a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// The member, as far as is known.
    Member,
    /// The member may have restarted. The next response from its address decides.
    Unclear,
    /// Another server, while the member is running.
    Duplicate,
}

impl CloneDetector {
    /// Records a response from the member's address.
    pub fn record_response(&mut self, boot_id: u64, now: Millis) {
        self.at_address = Some((boot_id, now));
        if self.claimant.is_some_and(|(claimant, _)| claimant == boot_id) {
            self.claimant = None;
        }
    }

    /// The boot id that last answered at the member's address, and when.
    pub fn last_answer(&self) -> Option<(u64, Millis)> {
        self.at_address
    }

    /// Checks a request sent as this member. A response from its address within `recent` shows that it is running.
    pub fn check_claim(&mut self, boot_id: u64, now: Millis, recent: Millis) -> Claim {
        let Some((_, answered)) = self
            .at_address
            .filter(|(at_address, at)| *at_address != boot_id && now.since(*at) < recent)
        else {
            return Claim::Member;
        };
        let since = match self.claimant {
            Some((claimant, since)) if claimant == boot_id => since,
            _ => {
                self.claimant = Some((boot_id, now));
                now
            }
        };
        if answered > since {
            Claim::Duplicate
        } else {
            Claim::Unclear
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECENT: Millis = Millis(400);

    #[test]
    fn a_restarted_controller_is_the_member() {
        let mut detector = CloneDetector::default();
        assert_eq!(detector.check_claim(1, Millis(0), RECENT), Claim::Member);
        detector.record_response(1, Millis(100));
        assert_eq!(detector.check_claim(2, Millis(200), RECENT), Claim::Unclear);
        detector.record_response(2, Millis(300));
        assert_eq!(detector.check_claim(2, Millis(310), RECENT), Claim::Member);
        // Its address cannot be reached from here.
        assert_eq!(detector.check_claim(3, Millis(700), RECENT), Claim::Member);
    }

    #[test]
    fn a_clone_is_a_duplicate_while_the_member_responds() {
        let mut detector = CloneDetector::default();
        detector.record_response(1, Millis(0));
        assert_eq!(detector.check_claim(2, Millis(10), RECENT), Claim::Unclear);
        for now in 1..100 {
            detector.record_response(1, Millis(now * 100));
            assert_eq!(
                detector.check_claim(2, Millis(now * 100 + 10), RECENT),
                Claim::Duplicate
            );
            assert_eq!(
                detector.check_claim(1, Millis(now * 100 + 20), RECENT),
                Claim::Member
            );
        }
        assert_eq!(
            detector.check_claim(2, Millis(10_400), RECENT),
            Claim::Member,
            "the member is gone"
        );
    }
}
