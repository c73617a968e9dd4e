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
    /// The run id that its client sent. 0.1.0 and foreign clients send none.
    pub run_id: Option<u32>,
    /// When the controller first saw it.
    pub since: Millis,
    /// Whether it has counted as the member's so far, perhaps under an earlier controller.
    pub verified: bool,
}

/// The run of a member's server, as the member reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberRun {
    /// The run id of its postmaster.
    Id(u32),
    /// It runs 0.1.0, which has no run id, and it streams.
    LegacyStreaming,
    /// It runs 0.1.0 and has no stream.
    LegacyDetached,
    /// It runs 0.1.0 and is starting or stopping.
    LegacyOther,
}

/// A member's latest reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberReply {
    /// The run that it reported.
    pub run: MemberRun,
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
    match (reply.run, stream.run_id) {
        (MemberRun::Id(member), Some(client)) if member == client => Owner::Member,
        (MemberRun::LegacyStreaming, None) if stream.verified || reply.at > stream.since => Owner::Member,
        (MemberRun::LegacyOther, None) => Owner::Unknown,
        _ if reply.at.since(stream.since) > GRACE => Owner::Foreign,
        _ => Owner::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A new stream that began at 1000, and a reply at `at`.
    fn classified(run_id: Option<u32>, run: MemberRun, at: u64) -> Owner {
        let stream = Stream {
            run_id,
            since: Millis(1000),
            verified: false,
        };
        owner(stream, Some(MemberReply { run, at: Millis(at) }))
    }

    #[test]
    fn equal_run_ids_prove_the_member() {
        assert_eq!(classified(Some(7), MemberRun::Id(7), 0), Owner::Member);
    }

    #[test]
    fn a_copy_is_foreign_once_the_member_has_replied() {
        for copy in [None, Some(8)] {
            // The member may just have restarted.
            assert_eq!(classified(copy, MemberRun::Id(7), 900), Owner::Unknown);
            assert_eq!(classified(copy, MemberRun::Id(7), 1100), Owner::Unknown);
            assert_eq!(classified(copy, MemberRun::Id(7), 2000), Owner::Foreign);
        }
    }

    #[test]
    fn a_legacy_member_must_report_that_it_streams() {
        assert_eq!(classified(None, MemberRun::LegacyStreaming, 900), Owner::Unknown);
        assert_eq!(classified(None, MemberRun::LegacyStreaming, 1100), Owner::Member);
        assert_eq!(classified(None, MemberRun::LegacyOther, 2000), Owner::Unknown);
        assert_eq!(classified(None, MemberRun::LegacyDetached, 2000), Owner::Foreign);
        // The member was upgraded, or its clone was.
        assert_eq!(
            classified(Some(8), MemberRun::LegacyStreaming, 900),
            Owner::Unknown
        );
        assert_eq!(
            classified(Some(8), MemberRun::LegacyStreaming, 2000),
            Owner::Foreign
        );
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
