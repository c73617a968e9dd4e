//! A restore of the whole group, as its log has it: the last attempt, and the last one that was finished.
//!
//! Both are entries, so that every process of a member can read them. Only a [`RestoreCommand`] changes them.

use std::fmt;

use super::{GroupState, WalEnd};
use crate::{Epoch, Lsn, NodeId, Timeline};

/// A step of a restore. Each names its attempt, so a late one has no effect, and only one of the last two can succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreCommand {
    /// Announces an attempt, so that it can be canceled. It replaces one that has come no further.
    Prepare {
        /// One more than that of the last attempt.
        number: u32,
    },
    /// Stops writes: no primary opens its fence until the attempt ends.
    Begin {
        /// The attempt.
        number: u32,
        /// The member that has a restored copy.
        node: NodeId,
    },
    /// The confirmed primary has closed its fence.
    Seal {
        /// The attempt.
        number: u32,
        /// The primary's epoch.
        epoch: Epoch,
        /// Where its WAL ended then.
        end: WalEnd,
    },
    /// Abandons the group's history for the copy's, and ends the epoch.
    Finish {
        /// The attempt.
        number: u32,
        /// The timeline on which the copy has left recovery. It must be higher than any that the group has reserved.
        timeline: Timeline,
    },
    /// Lets writes go on.
    Cancel {
        /// The attempt.
        number: u32,
    },
}

/// How far an attempt has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreStage {
    /// A copy is being restored, while the group serves.
    Preparing,
    /// The group accepts no commits.
    Stopping {
        /// The member that has the copy.
        node: NodeId,
        /// No acknowledged commit lies beyond this position. None until a primary has said so.
        sealed: Option<WalEnd>,
    },
    /// The copy's history is the group's.
    Finished,
    /// The group has kept its history.
    Canceled,
}

/// An attempt to restore the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoreAttempt {
    /// From 1.
    pub number: u32,
    /// How far it has come.
    pub stage: RestoreStage,
}

/// A finished restore. A server on a lower timeline has the abandoned history, or has not reached the restored one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restored {
    /// The first timeline of the restored history.
    pub timeline: Timeline,
    /// The member that has brought it.
    pub node: NodeId,
    /// Whether a primary had closed its fence. Otherwise one may have had a lease.
    pub was_sealed: bool,
}

impl RestoreAttempt {
    /// Its entry.
    pub const KEY: &str = "restore.attempt";

    /// None for any other text than its own.
    pub fn parse(text: &str) -> Option<RestoreAttempt> {
        let mut words = text.split(' ');
        let number = words.next()?.parse().ok()?;
        let stage = match words.next()? {
            "preparing" => RestoreStage::Preparing,
            "stopping" => RestoreStage::Stopping {
                node: NodeId::new(words.next()?.parse().ok()?).ok()?,
                sealed: words.next().zip(words.next()).and_then(|(timeline, lsn)| {
                    Some(WalEnd {
                        timeline: Timeline(timeline.parse().ok()?),
                        lsn: Lsn(lsn.parse().ok()?),
                    })
                }),
            },
            "finished" => RestoreStage::Finished,
            "canceled" => RestoreStage::Canceled,
            _ => return None,
        };
        Some(RestoreAttempt { number, stage })
    }

    /// The last attempt of a group. Before the first it is a canceled one with the number 0.
    pub fn last(state: &GroupState) -> RestoreAttempt {
        let stored = state
            .entries
            .get(RestoreAttempt::KEY)
            .and_then(RestoreAttempt::parse);
        stored.unwrap_or(RestoreAttempt {
            number: 0,
            stage: RestoreStage::Canceled,
        })
    }

    /// Whether it keeps the group from accepting commits.
    pub fn stops_writes(self) -> bool {
        matches!(self.stage, RestoreStage::Stopping { .. })
    }

    /// Whether it is neither finished nor canceled.
    pub fn is_open(self) -> bool {
        self.stops_writes() || self.stage == RestoreStage::Preparing
    }

    /// See [`RestoreStage::Stopping`].
    pub fn sealed(self) -> Option<WalEnd> {
        match self.stage {
            RestoreStage::Stopping { sealed, .. } => sealed,
            _ => None,
        }
    }
}

impl fmt::Display for RestoreAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.number)?;
        match self.stage {
            RestoreStage::Preparing => write!(f, "preparing"),
            RestoreStage::Stopping { node, sealed } => {
                write!(f, "stopping {node}")?;
                sealed.map_or(Ok(()), |end| write!(f, " {} {}", end.timeline.0, end.lsn.0))
            }
            RestoreStage::Finished => write!(f, "finished"),
            RestoreStage::Canceled => write!(f, "canceled"),
        }
    }
}

impl Restored {
    /// Its entry.
    pub const KEY: &str = "restore.finished";

    /// None for any other text than its own.
    pub fn parse(text: &str) -> Option<Restored> {
        let mut words = text.split(' ');
        Some(Restored {
            timeline: Timeline(words.next()?.parse().ok()?),
            node: NodeId::new(words.next()?.parse().ok()?).ok()?,
            was_sealed: words.next()?.parse().ok()?,
        })
    }

    /// The last finished restore of a group.
    pub fn of(state: &GroupState) -> Option<Restored> {
        Restored::parse(state.entries.get(Restored::KEY)?)
    }

    /// The same, while no primary has been confirmed since.
    pub fn unconfirmed(state: &GroupState) -> Option<Restored> {
        let confirmed = state.history.last().map(|row| row.timeline);
        Restored::of(state)
            .filter(|restored| state.confirmed().is_none() && confirmed < Some(restored.timeline))
    }
}

impl fmt::Display for Restored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.timeline.0, self.node, self.was_sealed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entries_keep_their_stored_form() {
        let node = NodeId::new(7).unwrap();
        let end = WalEnd {
            timeline: Timeline(2),
            lsn: Lsn(500),
        };
        let stopping = |sealed| RestoreStage::Stopping { node, sealed };
        for (text, stage) in [
            ("3 preparing", RestoreStage::Preparing),
            ("3 stopping 7", stopping(None)),
            ("3 stopping 7 2 500", stopping(Some(end))),
            ("3 finished", RestoreStage::Finished),
            ("3 canceled", RestoreStage::Canceled),
        ] {
            let attempt = RestoreAttempt { number: 3, stage };
            assert_eq!(attempt.to_string(), text);
            assert_eq!(RestoreAttempt::parse(text), Some(attempt));
        }
        let restored = Restored {
            timeline: Timeline(9),
            node,
            was_sealed: true,
        };
        assert_eq!(restored.to_string(), "9 7 true");
        assert_eq!(Restored::parse("9 7 true"), Some(restored));
    }
}
