//! The messages of a takeover.

use pg_ha_model::group::WalEnd;
use pg_ha_model::wire::{Reader, WireError, Writer};
use pg_ha_model::{Millis, NodeId};

/// A member's reason against a takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Objection {
    /// It has not missed the primary for a lease.
    HearsPrimary,
    /// It sees a group that can recover without force.
    HasQuorum,
    /// It has not run for long enough to tell.
    Starting,
    /// It is of a stale generation, and hears a later one.
    LaterGeneration,
    /// It supports the claim of this member.
    Rival(NodeId),
}

/// A member's answer to a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// It does not support the claim.
    Objects(Objection),
    /// It supports the claim, and its WAL may still grow.
    Detaching,
    /// It supports the claim, and has this WAL, if any that can be fetched.
    Detached(Option<WalEnd>),
}

/// A message between a claimant and another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakeoverMessage {
    /// The sender is to be promoted by force.
    Claim {
        /// When it was sent, by the claimant's clock.
        sent: Millis,
    },
    /// The answer.
    Answer {
        /// The claim's time.
        sent: Millis,
        /// The answer.
        answer: Answer,
    },
    /// An operator ends the wait of a site that has restarted.
    Release,
}

impl TakeoverMessage {
    pub(crate) fn write(self, writer: &mut Writer) {
        let (TakeoverMessage::Claim { sent } | TakeoverMessage::Answer { sent, .. }) = self else {
            writer.u64(0).u8(8);
            return;
        };
        writer.u64(sent.0);
        let TakeoverMessage::Answer { answer, .. } = self else {
            writer.u8(0);
            return;
        };
        match answer {
            Answer::Detaching => writer.u8(1),
            Answer::Detached(end) => writer.u8(2).option(end, |writer, end| {
                writer.u32(end.timeline.0).u64(end.lsn.0);
            }),
            Answer::Objects(Objection::HearsPrimary) => writer.u8(3),
            Answer::Objects(Objection::HasQuorum) => writer.u8(4),
            Answer::Objects(Objection::Starting) => writer.u8(5),
            Answer::Objects(Objection::LaterGeneration) => writer.u8(6),
            Answer::Objects(Objection::Rival(node)) => writer.u8(7).node(node),
        };
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<TakeoverMessage, WireError> {
        let sent = reader.millis()?;
        let answer = match reader.u8()? {
            0 => return Ok(TakeoverMessage::Claim { sent }),
            1 => Answer::Detaching,
            2 => Answer::Detached(reader.option(|reader| {
                Ok(WalEnd {
                    timeline: reader.timeline()?,
                    lsn: reader.lsn()?,
                })
            })?),
            3 => Answer::Objects(Objection::HearsPrimary),
            4 => Answer::Objects(Objection::HasQuorum),
            5 => Answer::Objects(Objection::Starting),
            6 => Answer::Objects(Objection::LaterGeneration),
            7 => Answer::Objects(Objection::Rival(reader.node()?)),
            8 => return Ok(TakeoverMessage::Release),
            found => {
                return Err(WireError::Unknown {
                    what: "takeover message",
                    found: u64::from(found),
                });
            }
        };
        Ok(TakeoverMessage::Answer { sent, answer })
    }
}
