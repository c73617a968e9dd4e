//! Messages that members exchange outside the Raft log, and the status of the local server.

use pg_ha_model::group::{SyncRule, WalEnd};
use pg_ha_model::wire::{Reader, WireError, Writer};
use pg_ha_model::{Epoch, Lsn, Millis, NodeId, Timeline};

use crate::health::PrimaryHealth;
use crate::rejoin::Timelines;
use crate::state_table::Condition;
use crate::takeover::message::TakeoverMessage;

const VERSION: u8 = 1;

/// The role of the local server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerRole {
    /// There is none: a witness.
    Absent,
    /// Nothing answers, or a primary is in crash recovery.
    Down,
    /// An order to restart as a standby is being carried out.
    Stopping,
    /// It is being rewound or cloned.
    Rejoining,
    /// A standby that is not consistent yet.
    Recovering,
    /// A standby.
    Standby,
    /// A primary, writable or fenced.
    Primary,
}

/// The configured upstream of a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Upstream {
    /// None: the setting is durably empty, archive restore is off, and no walreceiver is left.
    Detached,
    /// A member.
    Node(NodeId),
    /// An unknown server, or a walreceiver is still running.
    Unknown,
}

/// A standby as its primary sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standby {
    /// The member.
    pub node: NodeId,
    /// Its flush position.
    pub flushed: Lsn,
}

/// The status of the local server. It is observed as a whole, on every change and at least at each heartbeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerStatus {
    /// The highest ticket of an order that was carried out, or given up, *before* everything else here was observed.
    pub done: u64,
    /// Its role.
    pub role: ServerRole,
    /// How far its WAL is durable. On a standby: what would be replayed, received or not; the timeline is that of the
    /// last record.
    pub end: WalEnd,
    /// On a primary: the start of the current WAL segment. A standby reaches it as soon as it has the segment switch
    /// record, but the primary's flush position does only after the rest of the previous segment is zeroed.
    pub segment: Lsn,
    /// On a standby: whether the last record is the shutdown checkpoint of that timeline's primary.
    pub ends_in_shutdown: bool,
    /// On a standby: how far it has replayed.
    pub replayed: Lsn,
    /// Its upstream.
    pub upstream: Upstream,
    /// The redo position of the last checkpoint.
    pub checkpoint: Lsn,
    /// On a primary: it can really work (postmaster alive, a WAL flush within the budget, a connection to itself).
    pub working: bool,
    /// On a primary: the standbys that stream from it now.
    pub standbys: Vec<Standby>,
    /// On a primary: the rule that is in force in every walsender and the checkpointer. None while it is unknown or
    /// changing.
    pub names: Option<SyncRule>,
    /// On a primary: `synchronous_standby_names` has a value that the group never set.
    pub foreign_names: bool,
    /// On a standby: it is streaming WAL.
    pub streams: bool,
    /// On a standby: it has had no stream for seconds, although its upstream works.
    pub is_stuck: bool,
    /// The ends of its past timelines.
    pub timelines: Timelines,
    /// Failed rejoin attempts since the server last followed a primary.
    pub rejoin_failures: u32,
    /// On a standby: it has copies of all logical slots that the primary has reported, so their consumers could
    /// continue here.
    pub has_slot_copies: bool,
    /// On a primary: the members that have not reported a complete copy of each of its logical slots. A standby that has
    /// not heard of a new slot claims to have all.
    pub lacking_slots: Vec<NodeId>,
    /// False if positions prove nothing: the timeline number belongs to another epoch, or files are incomplete.
    pub comparable: bool,
    /// On a standby: the primary that has removed the WAL that this server needs next.
    pub wal_gone: Option<NodeId>,
    /// On a standby: it may lack WAL that it once acknowledged, because its data is stale or was cloned from a peer.
    /// The missing WAL can be fetched.
    pub incomplete: bool,
    /// The timeline of a restored copy that is ready to replace its data.
    pub restored_copy: Option<Timeline>,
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
            is_stuck: false,
            timelines: Vec::new(),
            rejoin_failures: 0,
            has_slot_copies: false,
            lacking_slots: Vec::new(),
            comparable: true,
            wal_gone: None,
            incomplete: false,
            restored_copy: None,
        }
    }
}

/// A member's WAL position, reported after it has detached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PositionReport {
    /// The vacant epoch in which it detached.
    pub epoch: Epoch,
    /// Its WAL's end; a witness has none.
    pub end: Option<WalEnd>,
    /// Its last record is the shutdown checkpoint of that timeline's primary.
    pub drained: bool,
}

/// The status that a member sends to all others at each heartbeat, and at once after a relevant change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The epoch that it has applied.
    pub epoch: Epoch,
    /// The condition of its server.
    pub condition: Condition,
    /// Its WAL's end, where it is consistent and has all that it has ever acknowledged up to there.
    pub end: Option<WalEnd>,
    /// Its last record is a shutdown checkpoint.
    pub drained: bool,
    /// On a standby: how far it has replayed.
    pub replayed: Lsn,
    /// Present once it has detached in a vacant epoch.
    pub report: Option<PositionReport>,
    /// For how long a lease that it granted may still be in use.
    pub lease_left: Millis,
    /// How it sees the primary.
    pub primary_health: PrimaryHealth,
    /// The furthest position of the primary that it knows.
    pub primary_end: WalEnd,
    /// Its upstream.
    pub upstream: Option<NodeId>,
    /// On a primary: the ends of its past timelines.
    pub timelines: Timelines,
    /// On a standby: it has copies of the primary's logical slots.
    pub has_slot_copies: bool,
    /// On a standby: it is streaming WAL.
    pub streams: bool,
}

/// A message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// The primary asks for its lease.
    Renew {
        /// Its epoch.
        epoch: Epoch,
        /// The boot id of its controller.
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
    /// A member's status.
    Status(Box<Status>),
    /// A step of a forced promotion.
    Takeover(TakeoverMessage),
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

const HEALTH_VALUES: [PrimaryHealth; 3] = [
    PrimaryHealth::Writing,
    PrimaryHealth::Unclear,
    PrimaryHealth::Gone,
];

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
            Message::Takeover(message) => {
                writer = Writer::new(VERSION, 16);
                message.write(&mut writer);
            }
            Message::Status(status) => {
                writer = Writer::new(VERSION, 3);
                let position = |found: usize| found as u8;
                let condition = Condition::ALL.iter().position(|c| *c == status.condition);
                let health = HEALTH_VALUES
                    .iter()
                    .position(|health| *health == status.primary_health);
                writer.epoch(status.epoch).u8(condition.map_or(u8::MAX, position));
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
                writer
                    .u64(status.lease_left.0)
                    .u8(health.map_or(u8::MAX, position));
                write_end(&mut writer, status.primary_end);
                writer.option(status.upstream, |writer, node| {
                    writer.node(node);
                });
                writer.list(&status.timelines, |writer, end| write_end(writer, *end));
                writer.bool(status.has_slot_copies).bool(status.streams);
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
                condition: one_of("server condition", &Condition::ALL, r.u8()?)?,
                end: r.option(read_end)?,
                drained: r.bool()?,
                replayed: r.lsn()?,
                report: r.option(|r| {
                    Ok(PositionReport {
                        epoch: r.epoch()?,
                        end: r.option(read_end)?,
                        drained: r.bool()?,
                    })
                })?,
                lease_left: r.millis()?,
                primary_health: one_of("primary health", &HEALTH_VALUES, r.u8()?)?,
                primary_end: read_end(r)?,
                upstream: r.option(Reader::node)?,
                timelines: r.list(read_end)?,
                has_slot_copies: r.bool()?,
                streams: r.bool()?,
            })),
            16 => Message::Takeover(TakeoverMessage::read(r)?),
            found => {
                return Err(WireError::Unknown {
                    what: "message tag",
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
            condition: Condition::StalePrimary,
            end: Some(end),
            drained: true,
            replayed: Lsn(77),
            report: Some(PositionReport {
                epoch,
                end: None,
                drained: false,
            }),
            lease_left: Millis(17),
            primary_health: PrimaryHealth::Gone,
            primary_end: end,
            upstream: NodeId::new(7).ok(),
            timelines: vec![end, end],
            has_slot_copies: true,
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
    fn messages_round_trip() {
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
            let position = at.index(whole);
            bytes[position] = value;
            let _ = Message::decode(&bytes);
            bytes.truncate(cut.index(whole));
            prop_assert!(Message::decode(&bytes).is_err());
        }
    }
}
