//! The owner of a WAL stream on a member's replication slot: the member itself, or a copy that has its settings.
//!
//! Only the member's own stream may confirm a commit. A standby sends its run id when it connects, and the server at the
//! member's address reports its run id to the primary's controller. The stream is the member's if they are equal.

use pg_ha_model::Millis;

/// A reply that arrives this long after a stream began was sent after it began.
const GRACE: Millis = Millis(500);

/// A walsender on a member's slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stream {
    /// The run id that its client sent. A foreign client may send none.
    pub run_id: Option<u32>,
    /// When the controller first saw it.
    pub since: Millis,
    /// Whether it has counted as the member's so far, perhaps under an earlier controller.
    pub verified: bool,
}

/// A member's latest reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberReply {
    /// The run id of its postmaster.
    pub run_id: u32,
    /// When it arrived.
    pub at: Millis,
}

/// Whose a stream is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// The member's. It confirms commits.
    Member,
    /// Not known yet. It may go on, and confirms nothing.
    Unknown,
    /// Another server's, while the member is running. It must free the slot.
    Foreign,
}

/// Decides whose a stream is.
pub fn owner(stream: Stream, reply: Option<MemberReply>) -> Owner {
    let Some(reply) = reply else {
        return if stream.verified {
            Owner::Member
        } else {
            Owner::Unknown
        };
    };
    if stream.run_id == Some(reply.run_id) {
        Owner::Member
    } else if reply.at.since(stream.since) > GRACE {
        Owner::Foreign
    } else {
        Owner::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A new stream that began at 1000, and a reply at `at`.
    fn classified(run_id: Option<u32>, member: u32, at: u64) -> Owner {
        let stream = Stream {
            run_id,
            since: Millis(1000),
            verified: false,
        };
        owner(
            stream,
            Some(MemberReply {
                run_id: member,
                at: Millis(at),
            }),
        )
    }

    #[test]
    fn equal_run_ids_prove_the_member() {
        assert_eq!(classified(Some(7), 7, 0), Owner::Member);
    }

    #[test]
    fn a_copy_is_foreign_once_the_member_has_replied() {
        for copy in [None, Some(8)] {
            // The member may just have restarted.
            assert_eq!(classified(copy, 7, 900), Owner::Unknown);
            assert_eq!(classified(copy, 7, 1100), Owner::Unknown);
            assert_eq!(classified(copy, 7, 2000), Owner::Foreign);
        }
    }

    #[test]
    fn a_new_controller_keeps_what_the_last_one_verified() {
        for (verified, wanted) in [(true, Owner::Member), (false, Owner::Unknown)] {
            let stream = Stream {
                run_id: Some(7),
                since: Millis(1000),
                verified,
            };
            assert_eq!(owner(stream, None), wanted);
        }
    }
}
