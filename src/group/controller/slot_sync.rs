//! Slot sync: logical slots that survive a change of primary. The primary sends its slots to the standbys, and each
//! standby keeps copies, by the rules of [`pg_ha_failover::slots`].
//!
//! The primary reads its slots from shared memory and a standby sets the fields of its copies, so neither needs a
//! session or a database. PostgreSQL's own synchronization (17 and later) is not enough: it copies only slots with the
//! `failover` option and needs its own connection. If it is enabled, those slots are left to it.

mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_failover::slots::{
    Holdback, SlotSyncInput, SlotSyncStep, WaitReason, follow, guard, holds, is_guarded, older,
};
use pg_ha_model::group::{GroupState, MemberKind};
use pg_ha_model::{Epoch, Lsn, NodeId};
use pgrx::prelude::*;

use super::log_throttle::log_once;
use super::transport::packet::{OfferedSlot, SlotCopies, SlotOffer, SnapshotChunk, from_hex, to_hex};
use super::{LocalMember, View};
use crate::group::rejoin::REWIND_SLOT;
use crate::group::slot_sync::state;
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::state_dir;
use crate::pg::error::{Report, SqlResult};
use crate::pg::slot::logical::{self, LogicalSlot};
use crate::pg::{server, wal};
use crate::shmem::layout::MAX_SLOTS;
use crate::shmem::{self, holdback};

/// Between two checks of the slots, and between two reports to a member.
const PAUSE: Duration = Duration::from_millis(200);
/// After an attempt that failed.
const RETRY: Duration = Duration::from_secs(2);
/// A standby that is silent for this long is lost: subscribers wait for it only if it may decide a failover.
const LOST: Duration = Duration::from_secs(10);
/// Between two running-transactions records written for a standby that lacks old WAL.
const RUNNING_XACTS_INTERVAL: Duration = Duration::from_secs(5);

/// The most bytes of a snapshot in one packet, and in total.
const CHUNK_BYTES: u64 = 8 * 1024;
const MAX_SNAPSHOT: u64 = 64 * 1024 * 1024;

/// A slot of the primary that the copy here does not follow yet.
struct PendingSlot {
    slot: OfferedSlot,
    /// The catalog xmin that the primary retained for this standby when it offered the slot.
    guarded: Option<u32>,
    /// After a failure, until the next attempt.
    not_before: Option<Instant>,
}

/// A snapshot that is being fetched.
struct SnapshotFetch {
    lsn: Lsn,
    bytes: Vec<u8>,
}

#[derive(Default)]
pub(super) struct SlotSync {
    checked_at: Option<Instant>,
    /// This server's logical slots.
    local: Vec<LogicalSlot>,
    /// On a primary: the slots it offers; None before the first check. Standbys drop copies that are not offered.
    offered: Option<Vec<OfferedSlot>>,
    /// When each member was last sent a report.
    reported_at: BTreeMap<NodeId, Instant>,
    /// Each member's last report on its copies.
    members: BTreeMap<NodeId, SlotCopies>,
    /// The catalog xmin retained here for each member.
    guarded: BTreeMap<NodeId, u32>,
    /// On a standby: the names of the primary's slots, once they are known.
    names: Option<BTreeSet<String>>,
    waiting: BTreeMap<String, PendingSlot>,
    /// The epoch in which the pending slots were offered.
    epoch: Option<Epoch>,
    fetching: Option<SnapshotFetch>,
    fetched: BTreeMap<Lsn, Vec<u8>>,
    /// WAL that some copies need was removed here. They can be created once the primary's slots have advanced.
    lacks_wal: bool,
    running_xacts_at: Option<Instant>,
    /// The holdback of logical senders, as last published.
    holdbacks: Option<Vec<Holdback>>,
    /// The local slots that the group manages.
    managed: Option<Vec<String>>,
    /// The error last logged for each slot that cannot be copied.
    logged_errors: BTreeMap<String, Report>,
}

impl SlotSync {
    /// The managed slots; None if the state directory has no list of them.
    fn managed(&mut self) -> Option<&Vec<String>> {
        if self.managed.is_none() {
            self.managed = state::list();
        }
        self.managed.as_ref()
    }

    /// Releases the catalog rows of a member that has lost its WAL and will be re-cloned.
    pub(super) fn release_member(&mut self, member: NodeId) {
        self.members.insert(member, SlotCopies::default());
    }

    /// Discards offers from another epoch: their positions may lie after the fork, where the next primary writes
    /// different WAL.
    fn enter_epoch(&mut self, view: &View) {
        let epoch = view.state().map(|state| state.epoch);
        if core::mem::replace(&mut self.epoch, epoch) != epoch {
            self.waiting.clear();
            self.fetching = None;
            self.fetched.clear();
        }
    }

    /// Stores the list of managed slots. A name is added before its slot is created, and removed after it is dropped.
    fn set_managed(&mut self, names: BTreeSet<String>) -> SqlResult<()> {
        if self.managed().is_some_and(|ours| ours.iter().eq(names.iter())) {
            return Ok(());
        }
        let listed: Vec<&str> = names.iter().map(String::as_str).collect();
        state::replace(&listed).map_err(state_dir::Error::into_brief_report)?;
        self.managed = Some(names.into_iter().collect());
        Ok(())
    }

    /// Logs once why a slot is not copied.
    fn log_once(&mut self, name: &str, why: Report) {
        if self.logged_errors.get(name) != Some(&why) {
            let text = format!("could not synchronize replication slot \"{name}\" to this standby: {why}");
            log!("pg_ha controller: {text}");
            events::record(
                "slot_not_copied",
                Severity::Warning,
                &text,
                serde_json::json!({ "slot": name }),
            );
            self.logged_errors.insert(name.to_owned(), why);
        }
    }

    /// The oldest catalog xmin of this server's slots and of the copies that it is about to create.
    fn oldest_catalog_xmin(&self) -> u32 {
        let local = self.local.iter().filter(|slot| slot.valid);
        let coming = self.waiting.values().map(|waiting| waiting.slot.catalog_xmin);
        local
            .map(|slot| slot.position.catalog_xmin)
            .chain(coming)
            .fold(0, older)
    }

    fn is_here(&self, name: &str) -> bool {
        self.local.iter().any(|slot| slot.name == name && slot.valid)
    }

    /// On a standby: whether every slot that the primary has offered exists here.
    pub(super) fn has_all(&self) -> bool {
        self.names
            .as_ref()
            .is_some_and(|names| names.iter().all(|name| self.is_here(name)))
    }

    /// The snapshot to fetch next.
    fn wanted_snapshot(&self) -> Option<Lsn> {
        self.waiting
            .values()
            .filter(|waiting| waiting.not_before.is_none())
            .filter_map(|waiting| waiting.slot.snapshot.map(Lsn))
            .find(|lsn| !self.has_snapshot(*lsn))
    }

    fn has_snapshot(&self, lsn: Lsn) -> bool {
        self.fetched.contains_key(&lsn) || snapshots::exists(lsn)
    }
}

/// Whether PostgreSQL's own synchronization (17 and later) handles this slot.
fn native_has(slot: &OfferedSlot) -> bool {
    slot.failover && native_runs()
}

fn native_runs() -> bool {
    server::setting("sync_replication_slots").is_some_and(|value| value == "on")
}

impl SlotSync {
    /// The slot reports for a member, if they are due.
    pub(super) fn reports_for(
        &mut self,
        view: &View,
        to: NodeId,
    ) -> (Option<SlotOffer>, Option<SlotCopies>, Option<SnapshotChunk>) {
        let asked = self.members.get_mut(&to).and_then(|report| report.wants.take());
        let piece = asked.map(|(lsn, offset)| {
            let read = snapshots::read(Lsn(lsn), offset, CHUNK_BYTES);
            // A removed snapshot is sent with length 0: the slot has advanced.
            let (length, bytes) = read.unwrap_or_default();
            SnapshotChunk {
                lsn,
                offset,
                length,
                bytes: to_hex(&bytes),
            }
        });
        let due = self.reported_at.get(&to).is_none_or(|at| at.elapsed() >= PAUSE);
        if !due && piece.is_none() {
            return (None, None, None);
        }
        self.reported_at.insert(to, Instant::now());
        let is_confirmed = view
            .local
            .as_ref()
            .is_some_and(|local| local.state().and_then(GroupState::confirmed) == Some(local.me.node));
        let offered = self.offered.clone();
        let offer = offered
            .filter(|_| is_confirmed && view.status.role == ServerRole::Primary)
            .map(|offered| SlotOffer {
                guarded: self.guarded.get(&to).copied().unwrap_or(0),
                slots: offered,
            });
        let wants = match &self.fetching {
            Some(fetching) => Some((fetching.lsn.0, fetching.bytes.len() as u64)),
            None => self.wanted_snapshot().map(|lsn| (lsn.0, 0)),
        };
        let report = SlotCopies {
            needs: self.oldest_catalog_xmin(),
            names: self
                .local
                .iter()
                .filter(|slot| slot.valid)
                .map(|slot| slot.name.clone())
                .take(MAX_SLOTS)
                .collect(),
            lacks_wal: self.lacks_wal,
            wants,
        };
        (offer, Some(report), piece)
    }

    /// Handles a member's slot reports.
    pub(super) fn receive_reports(
        &mut self,
        view: &View,
        from: NodeId,
        offer: Option<&SlotOffer>,
        report: Option<&SlotCopies>,
        piece: Option<&SnapshotChunk>,
    ) {
        if let Some(report) = report {
            self.members.insert(from, report.clone());
        }
        if let Some(piece) = piece {
            self.receive_chunk(piece);
        }
        let is_confirmed = view.state().and_then(GroupState::confirmed) == Some(from);
        if let Some(offer) = offer.filter(|_| is_confirmed && view.status.role == ServerRole::Standby) {
            self.receive_offer(view, offer);
        }
    }

    fn receive_offer(&mut self, view: &View, offer: &SlotOffer) {
        self.enter_epoch(view);
        let names: BTreeSet<String> = offer.slots.iter().map(|slot| slot.name.clone()).collect();
        self.waiting.retain(|name, _| names.contains(name));
        self.logged_errors.retain(|name, _| names.contains(name));
        self.names = Some(names);
        for slot in offer.slots.iter().filter(|slot| !native_has(slot)) {
            let here = self.is_here(&slot.name);
            // Keep the pending position, or the target would always stay a little ahead of this standby's replay.
            let keeps = self.waiting.get(&slot.name).is_some_and(|waiting| {
                (here || is_guarded(waiting.slot.catalog_xmin, waiting.guarded))
                    && waiting.not_before.is_none()
            });
            if !keeps {
                let not_before = self
                    .waiting
                    .get(&slot.name)
                    .and_then(|waiting| waiting.not_before);
                let waiting = PendingSlot {
                    slot: slot.clone(),
                    guarded: Some(offer.guarded).filter(|guarded| *guarded != 0),
                    not_before,
                };
                self.waiting.insert(slot.name.clone(), waiting);
            }
        }
    }

    fn receive_chunk(&mut self, piece: &SnapshotChunk) {
        let lsn = Lsn(piece.lsn);
        let bytes = from_hex(&piece.bytes).unwrap_or_default();
        let mut fetching = match self.fetching.take() {
            Some(fetching) if fetching.lsn == lsn => fetching,
            other => {
                self.fetching = other;
                SnapshotFetch {
                    lsn,
                    bytes: Vec::new(),
                }
            }
        };
        if fetching.bytes.len() as u64 != piece.offset || self.fetching.is_some() {
            // A response to an earlier request.
            if self.fetching.is_none() && !fetching.bytes.is_empty() {
                self.fetching = Some(fetching);
            }
            return;
        }
        fetching.bytes.extend(bytes);
        let received = fetching.bytes.len() as u64;
        if piece.length == 0 || piece.length > MAX_SNAPSHOT {
            // The slots that waited for it will be offered again.
            self.waiting
                .retain(|_, waiting| waiting.slot.snapshot != Some(piece.lsn));
        } else if received >= piece.length {
            self.fetched.insert(lsn, fetching.bytes);
        } else {
            self.fetching = Some(fetching);
        }
    }

    /// Reads this server's slots, retains catalog rows for other members' copies, and advances the local copies.
    /// `released`: the oldest position that a new copy may retain.
    pub(super) fn step(&mut self, view: &View, released: Lsn) {
        if self.checked_at.is_some_and(|at| at.elapsed() < PAUSE) {
            return;
        }
        self.checked_at = Some(Instant::now());
        let several = view.local.as_ref().is_some_and(LocalMember::has_others);
        if !several || !matches!(view.status.role, ServerRole::Primary | ServerRole::Standby) {
            return;
        }
        // Retain the rows before reading the slots, so that the offered positions are protected.
        if let Err(error) = self.guard_copies(view) {
            log_once(format!(
                "could not retain catalog rows for the standbys' slots: {error}"
            ));
        }
        self.local = logical::logical_slots();
        let done = if view.status.role == ServerRole::Primary {
            self.build_offer()
        } else {
            self.follow_primary(view, released)
        };
        if let Err(error) = done {
            log_once(format!("could not synchronize logical slots: {error}"));
        }
        self.publish_copies();
    }

    /// Retains catalog rows for the copies of all other members. Every member does, so that a new primary has them.
    fn guard_copies(&mut self, view: &View) -> SqlResult<()> {
        let Some(before) = logical::kept_catalog_rows(REWIND_SLOT) else {
            return Ok(());
        };
        let Some(local) = &view.local else {
            return Ok(());
        };
        let Some(state) = local.state() else { return Ok(()) };
        let others: Vec<NodeId> = state
            .members
            .values()
            .filter(|member| member.kind == MemberKind::Data && member.id != local.me)
            .map(|member| member.id.node)
            .collect();
        let report: BTreeMap<NodeId, Option<u32>> = others
            .iter()
            .map(|node| (*node, self.members.get(node).map(|report| report.needs)))
            .collect();
        let wanted = guard(before, report.values().copied());
        if wanted != before {
            logical::keep_catalog_rows(REWIND_SLOT, wanted)?;
        }
        self.guarded = report
            .into_iter()
            .filter_map(|(node, needs)| Some((node, needs.filter(|needs| *needs != 0)?)))
            .collect();
        Ok(())
    }

    /// On a primary: builds the offer for the standbys.
    fn build_offer(&mut self) -> SqlResult<()> {
        self.names = None;
        self.waiting.clear();
        let known = if self.local.is_empty() {
            Vec::new()
        } else {
            snapshots::list()
        };
        let offered = self
            .local
            .iter()
            .filter(|slot| slot.valid)
            .take(MAX_SLOTS)
            .map(|slot| {
                let snapshot = pg_ha_failover::slots::needed_snapshot(
                    &known,
                    slot.position.restart,
                    slot.position.confirmed,
                );
                OfferedSlot::of(slot, snapshot)
            })
            .collect();
        self.offered = Some(offered);
        let beyond = self.local.iter().filter(|slot| slot.valid).count() > MAX_SLOTS;
        // If this server becomes a standby, these slots follow the next primary's.
        let names = self.local.iter().map(|slot| slot.name.clone()).collect();
        self.set_managed(names)?;
        let wanted = self.members.values().any(|report| report.lacks_wal);
        if wanted
            && self
                .running_xacts_at
                .is_none_or(|at| at.elapsed() >= RUNNING_XACTS_INTERVAL)
        {
            self.running_xacts_at = Some(Instant::now());
            logical::log_running_transactions();
        }
        if beyond {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_PROGRAM_LIMIT_EXCEEDED,
                format!("only {MAX_SLOTS} slots are copied; the others will not survive a failover"),
            ));
        }
        Ok(())
    }

    /// On a standby: drops the copies of slots that the primary no longer has, and creates and advances the others.
    fn follow_primary(&mut self, view: &View, released: Lsn) -> SqlResult<()> {
        self.enter_epoch(view);
        self.offered = None;
        let Some(names) = self.names.clone() else {
            return Ok(());
        };
        // Before PostgreSQL 16 only this extension creates logical slots on a standby.
        let all_ours = server::version_number() < 160_000;
        // If the list is lost, the slots named like the primary's count as managed.
        let managed = self
            .managed()
            .cloned()
            .unwrap_or_else(|| names.iter().cloned().collect());
        let ours: BTreeSet<String> = self
            .local
            .iter()
            .filter(|slot| all_ours || managed.contains(&slot.name))
            .map(|slot| slot.name.clone())
            .collect();
        let marked = !native_runs();
        for slot in self.local.clone() {
            let lost = !slot.valid && self.waiting.contains_key(&slot.name);
            // PostgreSQL's own synchronization rejects a name that is in use.
            let conflicts = !marked && slot.failover && !slot.synced;
            if ours.contains(&slot.name) && (lost || conflicts || !names.contains(&slot.name)) {
                match logical::discard(&slot) {
                    Ok(()) => self.local.retain(|other| other.name != slot.name),
                    Err(error) => self.log_once(&slot.name, error),
                }
            }
        }
        let coming = self.waiting.keys().cloned();
        let kept: BTreeSet<String> = ours.iter().cloned().chain(coming).collect();
        let foreign: Vec<String> = self
            .local
            .iter()
            .map(|slot| slot.name.clone())
            .filter(|name| !ours.contains(name))
            .collect();
        let kept = kept.into_iter().filter(|name| !foreign.contains(name)).collect();
        self.set_managed(kept)?;
        let replayed = wal::replayed();
        let mut lacks_wal = false;
        for name in self.waiting.keys().cloned().collect::<Vec<_>>() {
            if foreign.contains(&name) {
                let why = "another slot with that name already exists";
                self.log_once(&name, Report::new(PgSqlErrorCode::ERRCODE_DUPLICATE_OBJECT, why));
                self.waiting.remove(&name);
                continue;
            }
            match self.follow_one(&name, released..replayed, marked) {
                Ok(()) => {}
                Err(SlotSyncError::NoWal) => lacks_wal = true,
                Err(SlotSyncError::Other(why)) => self.log_once(&name, why),
            }
        }
        self.lacks_wal = lacks_wal;
        let wanted: BTreeSet<Lsn> = self
            .waiting
            .values()
            .filter_map(|waiting| waiting.slot.snapshot.map(Lsn))
            .collect();
        self.fetched.retain(|lsn, _| wanted.contains(lsn));
        Ok(())
    }

    /// Publishes the holdback: the standbys that this server's logical senders wait for when it is primary.
    pub(super) fn publish_holdback(&mut self, view: &View) {
        let Some(area) = shmem::area() else { return };
        let Some(local) = &view.local else { return };
        let Some(state) = local.state() else { return };
        let wanted = if guc::holds_back_subscribers() && local.has_others() {
            let present = view
                .peer_status
                .iter()
                .filter(|(_, peer)| peer.at.elapsed() < LOST && peer.member_status.rejoin.is_none())
                .map(|(node, _)| *node)
                .collect();
            let mut holds = holds(state, local.me.node, &present);
            holds.extend(local.core.rules().relay_holdbacks());
            holds
        } else {
            Vec::new()
        };
        if self.holdbacks.as_ref() != Some(&wanted) {
            holdback::publish(area, &wanted);
            self.holdbacks = Some(wanted);
        }
    }

    /// Ends the holdback and drops the copies when the membership ends. They would otherwise retain WAL forever.
    pub(super) fn drop_copies(&mut self) {
        let mut former = core::mem::take(self);
        if let Some(area) = shmem::area() {
            holdback::publish(area, &[]);
        }
        self.publish_copies();
        if !server::in_recovery() {
            return;
        }
        let ours = former.managed().cloned().unwrap_or_default();
        for slot in logical::logical_slots()
            .iter()
            .filter(|slot| ours.contains(&slot.name))
        {
            if let Err(error) = logical::discard(slot) {
                log_once(format!(
                    "could not drop replication slot \"{}\": {error}",
                    slot.name
                ));
            }
        }
    }

    /// Publishes which members have a copy of each slot, for `ha.status_slots`.
    fn publish_copies(&self) {
        let Some(area) = shmem::area() else { return };
        let shown: Vec<(&str, Vec<NodeId>)> = self
            .offered
            .iter()
            .flatten()
            .map(|slot| {
                let has = |report: &&SlotCopies| report.names.contains(&slot.name);
                let members = self.members.iter().filter(|(_, report)| has(report));
                (slot.name.as_str(), members.map(|(node, _)| *node).collect())
            })
            .collect();
        area.slots.write(|view| view.show(&shown));
    }
}

/// Why a slot was not copied.
enum SlotSyncError {
    /// The primary's slot has to advance first.
    NoWal,
    Other(Report),
}

impl SlotSync {
    /// `wal`: from the oldest position that a new copy may retain, to the replay position.
    fn follow_one(&mut self, name: &str, wal: Range<Lsn>, marked: bool) -> Result<(), SlotSyncError> {
        // A retry starts from scratch, since it may need another snapshot.
        if let Some(waiting) = self.waiting.get_mut(name) {
            waiting.not_before.take_if(|at| *at <= Instant::now());
        }
        let Some(waiting) = self.waiting.get(name) else {
            return Ok(());
        };
        if waiting.not_before.is_some() {
            return if self.lacks_wal {
                Err(SlotSyncError::NoWal)
            } else {
                Ok(())
            };
        }
        let theirs = waiting.slot.to_local();
        let ours = self.local.iter().find(|slot| slot.name == name).cloned();
        // The slot was dropped on the primary, and re-created for another plugin or database.
        if let Some(ours) = &ours
            && (ours.plugin != theirs.plugin || ours.database != theirs.database)
        {
            return logical::discard(ours).map_err(SlotSyncError::Other);
        }
        let snapshot = waiting.slot.snapshot.map(Lsn);
        let same_start = ours
            .as_ref()
            .is_some_and(|ours| ours.position.restart == theirs.position.restart);
        let input = SlotSyncInput {
            replayed: wal.end,
            guarded: waiting.guarded,
            has_snapshot: same_start || snapshot.is_none_or(|lsn| self.has_snapshot(lsn)),
        };
        let complete = || match snapshot {
            Some(lsn) if !snapshots::exists(lsn) => match self.fetched.get(&lsn) {
                Some(bytes) => snapshots::write(lsn, bytes).map_err(Report::io),
                None => Err(Report::new(
                    PgSqlErrorCode::ERRCODE_UNDEFINED_FILE,
                    "its initial snapshot was removed",
                )),
            },
            _ => Ok(()),
        };
        let mut lacks_wal = false;
        let done = match follow(&theirs.position, ours.as_ref().map(|ours| &ours.position), &input) {
            SlotSyncStep::Keep => Ok(()),
            SlotSyncStep::Wait(WaitReason::Guard | WaitReason::Replay | WaitReason::Snapshot) => {
                return Ok(());
            }
            SlotSyncStep::Advance if same_start => logical::follow(&theirs, marked),
            SlotSyncStep::Advance => complete().and_then(|()| logical::follow(&theirs, marked)),
            SlotSyncStep::Create => logical::make(&theirs, marked, || {
                if theirs.position.restart < wal.start || !snapshots::has_wal(theirs.position.restart) {
                    lacks_wal = true;
                    return Err(Report::new(
                        PgSqlErrorCode::ERRCODE_UNDEFINED_FILE,
                        "the WAL at its restart position was removed",
                    ));
                }
                complete()
            }),
        };
        match done {
            Ok(()) => {
                self.waiting.remove(name);
                self.logged_errors.remove(name);
                Ok(())
            }
            Err(error) => {
                if let Some(waiting) = self.waiting.get_mut(name) {
                    waiting.not_before = Some(Instant::now() + RETRY);
                }
                Err(if lacks_wal {
                    SlotSyncError::NoWal
                } else {
                    SlotSyncError::Other(error)
                })
            }
        }
    }
}
