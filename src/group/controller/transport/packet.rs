//! The control packet. Requests and responses have the same format, so messages flow both ways over a connection,
//! whichever side opened it.

use std::cell::RefCell;
use std::collections::BTreeMap;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use pg_ha_compression::control::{self, PacketCodec};
use pg_ha_failover::packet::{self, GenerationReport, PeerReport, RejectReason, Rejection};
use pg_ha_failover::slots::protocol::{SlotCopies, SlotOffer, SlotReports};
use pg_ha_failover::stop::protocol::StopStage;
use pg_ha_model::group::MemberId;
use pg_ha_model::{Lsn, NodeId, Timeline, TooOld, require_node_release};
use serde::{Deserialize, Serialize};

use crate::group::archive::state::ArchiveReport;
use crate::group::concerns::Concerns;
use crate::group::controller::surveys::SurveyMessage;
use crate::group::rejoin::report::RejoinReport;
use crate::group::slot_sync::physical::SlotReport;
use crate::shmem::layout::MAX_MAIL_BYTES;
use crate::shmem::mailbox::request::MemberFault;

/// The version of the packet format. A controller rejects other versions with an error message.
pub(crate) const VERSION: u32 = 1;

/// Why a packet cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("it could not be decompressed: {0}")]
    Compression(#[from] pg_ha_compression::Error),
    #[error("its format version is {0}, but this server supports version {VERSION}")]
    Version(u32),
}

/// Runs `work` with this process's codec, which only a group with several regions needs.
fn with_codec(
    work: impl FnOnce(&mut PacketCodec) -> Result<Vec<u8>, pg_ha_compression::Error>,
) -> Result<Vec<u8>, pg_ha_compression::Error> {
    thread_local! {
        static CODEC: RefCell<Option<PacketCodec>> = const { RefCell::new(None) };
    }
    CODEC.with_borrow_mut(|codec| match codec {
        Some(codec) => work(codec),
        None => work(codec.insert(PacketCodec::new()?)),
    })
}

/// The status that a member sends with every packet.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct MemberStatus {
    pub(crate) in_recovery: bool,
    pub(crate) timeline: u32,
    pub(crate) lsn: u64,
    pub(crate) replayed: u64,
    /// Age of the last replayed commit in microseconds while something waits to be replayed.
    pub(crate) replay_lag: Option<i64>,
    /// The `state` column of `ha.status`.
    pub(crate) state: String,
    pub(crate) server_version_num: u32,
    pub(crate) extension_version: String,
    /// The timeline of the last checkpoint, which pg_rewind reads from its source.
    pub(crate) checkpoint_timeline: u32,
    /// The oldest WAL that is still here; 0: not known.
    #[serde(default)]
    pub(crate) oldest_wal: u64,
    /// Why the member may fail to take over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fault: Option<MemberFault>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) router: Option<RouterReport>,
    /// A changed parameter waits for a restart. None from a member that is being rewound or re-cloned.
    #[serde(default)]
    pub(crate) pending_restart: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) limits: Option<LimitsReport>,
    /// The checksum of its marked lines in `pg_hba.conf`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) access: Option<u32>,
    /// The standby is short of space, and needs a checkpoint to remove WAL.
    #[serde(default)]
    pub(crate) wants_checkpoint: bool,
    /// The member's server is being rewound or re-cloned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rejoin: Option<RejoinReport>,
    /// It runs as a primary, and refuses commits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) fenced: bool,
    /// Whether it could connect to each other member's port, by node id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) port_probes: BTreeMap<u16, bool>,
    /// Its WAL replay waits for a query.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) held_by_query: bool,
    /// It is being stopped as planned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) stop: Option<StopReport>,
    /// The start of the segment that its replay waits for after a torn record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) awaited_segment: Option<u64>,
    /// None from a member that does not report them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) concerns: Option<Concerns>,
}

/// How far a member's planned stop has come.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StopReport {
    /// It no longer waits for its turn.
    pub(crate) leaving: bool,
    /// What it does or waits for.
    pub(crate) activity: String,
}

impl StopReport {
    fn stage(&self) -> StopStage {
        if self.leaving {
            StopStage::Leaving
        } else {
            StopStage::Waiting
        }
    }
}

/// A member's [`Limits`](pg_ha_failover::restart::Limits), from which the order of a restart follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LimitsReport {
    /// The member's configuration files have the group's parameters as of this index of the Raft log.
    pub(crate) applied: u64,
    pub(crate) running: [i32; 5],
    pub(crate) next: [i32; 5],
}

/// What routers need to know of a member, and what its own router has done.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RouterReport {
    /// The read-write port of its router, if that runs.
    pub(crate) port: Option<u16>,
    pub(crate) http_port: Option<u16>,
    /// It is a primary whose fence is open.
    pub(crate) writable: bool,
    /// It refuses writes because the clients were moved to another group.
    pub(crate) moved: bool,
    /// In how many more databases than one it does.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) more_moved: usize,
    /// Its request to begin no more transactions on it.
    pub(crate) drain: Option<u64>,
    /// Its backends that wait for the switchover themselves, and so cannot be waited for.
    pub(crate) drain_ignores: Vec<i32>,
    /// The recent requests that its router has fulfilled.
    pub(crate) drained: Vec<u64>,
    /// A sharded coordinator's request to drain every member, because a shard group's primary is about to stop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) hold: Option<u64>,
    /// The hold for which this member is drained.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) held: Option<u64>,
    /// It has sharded data and cannot reach the other groups, as a new standby at first.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) isolated: bool,
    /// The routers' shared listeners on its server.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) listeners: u32,
}

fn is_zero<T: Default + PartialEq>(count: &T) -> bool {
    *count == T::default()
}

/// The identity that a new member is given.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Invitation {
    pub(crate) group_id: i32,
    pub(crate) group_name: String,
    pub(crate) database: String,
    pub(crate) database_oid: u32,
    pub(crate) node_uid: String,
}

/// A piece of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    pub(crate) lsn: u64,
    pub(crate) offset: u64,
    /// The length of the whole snapshot; 0: it was removed.
    pub(crate) length: u64,
    pub(crate) bytes: String,
}

/// One packet.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Packet {
    pub(crate) version: u32,
    pub(crate) group: u64,
    pub(crate) system_identifier: String,
    pub(crate) from: u64,
    pub(crate) from_name: String,
    /// The sender's uid in the catalog.
    pub(crate) from_uid: String,
    pub(crate) to: u64,
    pub(crate) to_name: String,
    /// Whether the receiver is to be a witness.
    pub(crate) to_witness: bool,
    /// Set while the receiver is a learner. A server without a group becomes this member.
    pub(crate) invitation: Option<Invitation>,
    /// Messages of the consensus, in hexadecimal.
    pub(crate) consensus: Vec<String>,
    /// Messages of the failover rules, in hexadecimal.
    pub(crate) failover: Vec<String>,
    pub(crate) vitals: MemberStatus,
    /// The boot id of the sender's controller; 0: not sent.
    #[serde(default)]
    pub(crate) life: u64,
    /// When the packet was built, by the sender's clock (TimestampTz); 0: not sent.
    #[serde(default)]
    pub(crate) sent_at: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) offer: Option<SlotOffer>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) copies: Option<SlotCopies>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) piece: Option<SnapshotChunk>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) archive: Option<ArchiveReport>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) physical_slots: Option<SlotReport>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) survey: Option<SurveyMessage>,
    /// Absent in the first generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) generation: Option<GenerationReport>,
    /// In a response: why the request was rejected.
    pub(crate) refused: Option<String>,
    pub(crate) verdict: Option<RejectReason>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) awaits_rejoin: bool,
    /// The sender is of a stale generation, and its operator has requested its readmission.
    pub(crate) wants_back: bool,
}

impl Packet {
    /// The response that rejects a request.
    pub(crate) fn rejecting(rejection: Rejection) -> Packet {
        Packet {
            version: VERSION,
            refused: Some(rejection.why),
            verdict: rejection.reason,
            generation: rejection.generation,
            awaits_rejoin: rejection.awaits_rejoin,
            ..Packet::default()
        }
    }

    /// Refuses a sender that is too old. A rejection has no version, and passes.
    pub(crate) fn require_release(&self) -> Result<(), TooOld> {
        require_node_release(&self.from_name, &self.vitals.extension_version)
    }

    /// What the member loop reads of this packet.
    pub(crate) fn contents(&self) -> Result<(packet::Packet, PeerReport), Rejection> {
        let generation = self.generation.clone();
        if let Some(why) = self.refused.clone() {
            return Err(Rejection {
                why,
                reason: self.verdict,
                awaits_rejoin: self.awaits_rejoin,
                generation,
            });
        }
        let contents = packet::Packet {
            to: MemberId::from_u64(self.to).ok_or("the packet has no valid addressee")?,
            to_name: self.to_name.clone(),
            from: MemberId::from_u64(self.from).ok_or("the packet has no valid sender")?,
            from_name: self.from_name.clone(),
            boot_id: self.life,
            consensus: self.consensus.iter().filter_map(|text| from_hex(text)).collect(),
            failover: self.failover.iter().filter_map(|text| from_hex(text)).collect(),
            slots: SlotReports {
                offer: self.offer.clone(),
                copies: self.copies.clone(),
            },
            generation,
            invites: self.invitation.is_some(),
            wants_back: self.wants_back,
        };
        Ok((contents, self.vitals.report()))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        // A structure of numbers and strings always serializes.
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub(crate) fn encode_compressed(&self) -> Vec<u8> {
        let plain = self.encode();
        with_codec(|codec| codec.compress(&plain)).unwrap_or(plain)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Packet, DecodeError> {
        let packet: Packet = if control::is_compressed(bytes) {
            serde_json::from_slice(&with_codec(|codec| codec.decompress(bytes, MAX_MAIL_BYTES))?)?
        } else {
            serde_json::from_slice(bytes)?
        };
        if packet.version != VERSION {
            return Err(DecodeError::Version(packet.version));
        }
        Ok(packet)
    }
}

impl MemberStatus {
    fn report(&self) -> PeerReport {
        let probes = self.port_probes.iter();
        PeerReport {
            stop: self.stop.as_ref().map(StopReport::stage),
            impairment: self.fault.clone().map(Into::into),
            is_damaged: self.concerns.as_ref().is_some_and(Concerns::comes_last),
            port_probes: probes
                .filter_map(|(node, result)| Some((NodeId::new(u32::from(*node)).ok()?, *result)))
                .collect(),
        }
    }

    /// Without a checkpoint on its source's timeline, pg_rewind cannot detect the fork.
    pub(crate) fn can_be_rewound_to(&self) -> bool {
        self.checkpoint_timeline == self.timeline
    }

    pub(crate) fn timeline(&self) -> Timeline {
        Timeline(self.timeline)
    }

    pub(crate) fn lsn(&self) -> Lsn {
        Lsn(self.lsn)
    }
}

/// Encodes bytes as hexadecimal digits.
pub(crate) fn to_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// The inverse of [`to_hex`]; None for invalid input.
pub(crate) fn from_hex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}
