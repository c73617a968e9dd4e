//! What members tell each other beside the log, and what a member knows of its own server.

use pg_ha_model::group::{SyncRule, WalEnd};
use pg_ha_model::wire::{Reader, WireError, Writer};
use pg_ha_model::{Epoch, Lsn, Millis, NodeId};

use crate::health::Sight;
use crate::rejoin::Timelines;
use crate::state_table::Condition;

const VERSION: u8 = 1;

/// What the local server is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerRole {
    /// There is none: a witness.
    Absent,
    /// Nothing answers, or a primary is in crash recovery.
    Down,
    /// An order to restart as a standby is being carried out.
    Stopping,
    /// It is being rewound or cloned.
    Mending,
    /// A standby that is not consistent yet.
    Recovering,
    /// A standby.
    Standby,
    /// A primary, writable or fenced.
    Primary,
}

/// Whom a standby streams from, or would.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Upstream {
    /// Nobody: the setting is empty, durably, archive restore is off, and no walreceiver is left.
    Nobody,
    /// A member.
    Node(NodeId),
    /// Somebody, or a walreceiver is still there.
    Unknown,
}

/// A standby as its primary sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standby {
    /// Who.
    pub node: NodeId,
    /// What it has flushed.
    pub flushed: Lsn,
}

/// What is known of the local server; observed as a whole, as often as it changes and at least at each heartbeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerStatus {
    /// The highest ticket of an order that was carried out, or given up, *before* everything else here was observed.
    pub done: u64,
    /// What it is.
    pub role: ServerRole,
    /// How far its WAL is durable. On a standby: what would be replayed, received or not; the timeline is that of the
    /// last record.
    pub end: WalEnd,
    /// On a primary: where the segment begins that it inserts into. A standby is there as soon as it has the record that ends the one
    /// before, and the primary's WAL is durable up to there only once it has filled the rest with zeros.
    pub segment: Lsn,
    /// On a standby: whether the last record is the shutdown checkpoint of the primary whose timeline it bears.
    pub ends_in_shutdown: bool,
    /// On a standby: how far it has replayed.
    pub replayed: Lsn,
    /// Whom it streams from.
    pub upstream: Upstream,
    /// From where a recovery by the last checkpoint begins.
    pub checkpoint: Lsn,
    /// On a primary: it can really work (postmaster alive, a WAL flush within the budget, a connection to itself).
    pub working: bool,
    /// On a primary: the standbys that stream from it now.
    pub standbys: Vec<Standby>,
    /// On a primary: the rule whose names every walsender and the checkpointer have in force; none where that is
    /// unknown or under way.
    pub names: Option<SyncRule>,
    /// On a primary: the names are none that the group has ever published.
    pub foreign_names: bool,
    /// On a standby: WAL comes by a stream now.
    pub streams: bool,
    /// The ends of its past timelines.
    pub timelines: Timelines,
    /// How often mending has failed since the server last followed somebody.
    pub mend_failures: u32,
    /// On a standby: it has copies of all logical slots that the primary has told it of, so that their readers can go on
    /// here.
    pub copies: bool,
    /// False where positions prove nothing: the timeline bears a number of another reign, or the files are not whole.
    pub comparable: bool,
    /// On a standby: the primary that does not have the WAL any more that is needed here next.
    pub wal_gone: Option<NodeId>,
    /// On a standby: it may lack what it has once acknowledged, since its data are those of an earlier time or of somebody
    /// else. What is missing can be fetched.
    pub incomplete: bool,
}

impl ServerStatus {
    /// A server of which nothing is known yet.
    pub fn unknown() -> ServerStatus {
        ServerStatus {
            done: 0,
            role: ServerRole::Down,
            end: WalEnd::default(),
            segment: Lsn(0),
            ends_in_shutdown: false,
            replayed: Lsn(0),
            upstream: Upstream::Unknown,
            checkpoint: Lsn(0),
            working: false,
            standbys: Vec::new(),
            names: None,
            foreign_names: false,
            streams: false,
            timelines: Vec::new(),
            mend_failures: 0,
            copies: false,
            comparable: true,
            wal_gone: None,
            incomplete: false,
        }
    }
}

/// How far a member's WAL reaches, told after its stream was cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Report {
    /// The vacant epoch for which it was cut.
    pub epoch: Epoch,
    /// Its WAL's end; a witness has none.
    pub end: Option<WalEnd>,
    /// Its last record is the shutdown checkpoint of the primary whose timeline it bears.
    pub drained: bool,
}

/// What a member tells all others at each heartbeat, and at once when it matters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The epoch that it has applied.
    pub epoch: Epoch,
    /// Its server.
    pub condition: Condition,
    /// Its WAL's end, where it is consistent and has all that it has ever acknowledged up to there.
    pub end: Option<WalEnd>,
    /// Its last record is a shutdown checkpoint.
    pub drained: bool,
    /// On a standby: how far it has replayed.
    pub replayed: Lsn,
    /// Once it is cut in a vacant epoch.
    pub report: Option<Report>,
    /// For how long a lease that it granted may still be in use.
    pub lease_left: Millis,
    /// How it sees the primary.
    pub sight: Sight,
    /// The furthest position of the primary that it has heard of.
    pub primary_end: WalEnd,
    /// Whom it streams from.
    pub upstream: Option<NodeId>,
    /// On a primary: the ends of its past timelines.
    pub timelines: Timelines,
    /// On a standby: it has copies of the primary's logical slots.
    pub copies: bool,
    /// On a standby: WAL comes by a stream now.
    pub streams: bool,
}

/// A message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// The primary asks for its lease.
    Renew {
        /// Its epoch.
        epoch: Epoch,
        /// Tells this life of its controller from earlier ones.
        instance: u64,
        /// The request.
        sequence: u64,
        /// For how long.
        duration: Millis,
        /// Whether it holds a lease, so that it really writes.
        holding: bool,
        /// Its WAL's end.
        end: WalEnd,
    },
    /// A voter grants it.
    Grant {
        /// The request's epoch.
        epoch: Epoch,
        /// The request's instance.
        instance: u64,
        /// The request.
        sequence: u64,
    },
    /// How a member is.
    Status(Box<Status>),
}

fn write_end(writer: &mut Writer, end: WalEnd) {
    writer.u32(end.timeline.0).u64(end.lsn.0);
}

fn read_end(reader: &mut Reader<'_>) -> Result<WalEnd, WireError> {
    Ok(WalEnd {
        timeline: reader.timeline()?,
        lsn: reader.lsn()?,
    })
}

fn one_of<T: Copy>(what: &'static str, all: &[T], number: u8) -> Result<T, WireError> {
    all.get(usize::from(number)).copied().ok_or(WireError::Unknown {
        what,
        found: u64::from(number),
    })
}

const SIGHTS: [Sight; 3] = [Sight::Writing, Sight::Unclear, Sight::Gone];

impl Message {
    /// As bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer;
        match self {
            Message::Renew {
                epoch,
                instance,
                sequence,
                duration,
                holding,
                end,
            } => {
                writer = Writer::new(VERSION, 1);
                writer
                    .epoch(*epoch)
                    .u64(*instance)
                    .u64(*sequence)
                    .u64(duration.0)
                    .bool(*holding);
                write_end(&mut writer, *end);
            }
            Message::Grant {
                epoch,
                instance,
                sequence,
            } => {
                writer = Writer::new(VERSION, 2);
                writer.epoch(*epoch).u64(*instance).u64(*sequence);
            }
            Message::Status(status) => {
                writer = Writer::new(VERSION, 3);
                let place = |found: usize| found as u8;
                let condition = Condition::ALL.iter().position(|c| *c == status.condition);
                let sight = SIGHTS.iter().position(|sight| *sight == status.sight);
                writer.epoch(status.epoch).u8(condition.map_or(u8::MAX, place));
                writer
                    .option(status.end, write_end)
                    .bool(status.drained)
                    .u64(status.replayed.0);
                writer.option(status.report, |writer, report| {
                    writer
                        .epoch(report.epoch)
                        .option(report.end, write_end)
                        .bool(report.drained);
                });
                writer.u64(status.lease_left.0).u8(sight.map_or(u8::MAX, place));
                write_end(&mut writer, status.primary_end);
                writer.option(status.upstream, |writer, node| {
                    writer.node(node);
                });
                writer.list(&status.timelines, |writer, end| write_end(writer, *end));
                writer.bool(status.copies).bool(status.streams);
            }
        }
        writer.finish()
    }

    /// From bytes.
    pub fn decode(bytes: &[u8]) -> Result<Message, WireError> {
        let (mut reader, tag) = Reader::new(bytes, VERSION)?;
        let r = &mut reader;
        let message = match tag {
            1 => Message::Renew {
                epoch: r.epoch()?,
                instance: r.u64()?,
                sequence: r.u64()?,
                duration: r.millis()?,
                holding: r.bool()?,
                end: read_end(r)?,
            },
            2 => Message::Grant {
                epoch: r.epoch()?,
                instance: r.u64()?,
                sequence: r.u64()?,
            },
            3 => Message::Status(Box::new(Status {
                epoch: r.epoch()?,
                condition: one_of("a condition", &Condition::ALL, r.u8()?)?,
                end: r.option(read_end)?,
                drained: r.bool()?,
                replayed: r.lsn()?,
                report: r.option(|r| {
                    Ok(Report {
                        epoch: r.epoch()?,
                        end: r.option(read_end)?,
                        drained: r.bool()?,
                    })
                })?,
                lease_left: r.millis()?,
                sight: one_of("a sight", &SIGHTS, r.u8()?)?,
                primary_end: read_end(r)?,
                upstream: r.option(Reader::node)?,
                timelines: r.list(read_end)?,
                copies: r.bool()?,
                streams: r.bool()?,
            })),
            found => {
                return Err(WireError::Unknown {
                    what: "a message's tag",
                    found: u64::from(found),
                });
            }
        };
        reader.end()?;
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_ha_model::Timeline;
    use proptest::prelude::*;

    fn samples() -> Vec<Message> {
        let epoch = Epoch {
            generation: 1,
            number: 4,
        };
        let end = WalEnd {
            timeline: Timeline(3),
            lsn: Lsn(0x1_0000_0010),
        };
        let status = Status {
            epoch,
            condition: Condition::Wrongful,
            end: Some(end),
            drained: true,
            replayed: Lsn(77),
            report: Some(Report {
                epoch,
                end: None,
                drained: false,
            }),
            lease_left: Millis(17),
            sight: Sight::Gone,
            primary_end: end,
            upstream: NodeId::new(7).ok(),
            timelines: vec![end, end],
            copies: true,
            streams: true,
        };
        vec![
            Message::Renew {
                epoch,
                instance: 9,
                sequence: 10,
                duration: Millis(2000),
                holding: true,
                end,
            },
            Message::Grant {
                epoch,
                instance: 9,
                sequence: 10,
            },
            Message::Status(Box::new(status)),
        ]
    }

    #[test]
    fn messages_come_as_they_went() {
        for message in samples() {
            assert_eq!(Message::decode(&message.encode()), Ok(message));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn broken_messages_are_refused(
            which in 0..3_usize,
            at in any::<prop::sample::Index>(),
            value in any::<u8>(),
            cut in any::<prop::sample::Index>(),
        ) {
            let mut bytes = samples()[which].encode();
            let whole = bytes.len();
            let place = at.index(whole);
            bytes[place] = value;
            let _ = Message::decode(&bytes);
            bytes.truncate(cut.index(whole));
            prop_assert!(Message::decode(&bytes).is_err());
        }
    }
}
