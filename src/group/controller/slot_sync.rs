//! Slot sync: logical slots that survive a change of primary. The primary sends its slots to the standbys, and each
//! standby keeps copies, by the rules of [`pg_ha_failover::slots`].
//!
//! The primary reads its slots from shared memory and a standby sets the fields of its copies, so neither needs a
//! session or a database. PostgreSQL's own synchronization (17 and later) is not enough: it copies only slots with the
//! `failover` option and needs its own connection. If it is enabled, those slots are left to it.

mod bridge;
mod fetch;
mod lost;
mod mappings;
mod shortfall;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_failover::slots::wal::{LocalWal, WalLimit};
use pg_ha_failover::slots::{
    Holdback, SlotSyncInput, SlotSyncStep, WaitReason, follow, guard, holds, is_guarded, older,
};
use pg_ha_model::group::{GroupState, MemberKind};
use pg_ha_model::{Epoch, Lsn, NodeId};
use pgrx::prelude::*;

use super::log_throttle::log_once;
use super::transport::packet::{OfferedSlot, Packet, SlotCopies, SlotOffer, SnapshotChunk, from_hex, to_hex};
use super::{LocalMember, View};
use crate::group::rejoin::REWIND_SLOT;
use crate::group::slot_sync::state::{self, KnownSlot};
use crate::group::slot_sync::wal::{self as slot_wal, BRIDGE_SLOT};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::state_dir;
use crate::pg::error::{Report, SqlResult};
use crate::pg::slot::logical::{self, LogicalSlot};
use crate::pg::{server, wal};
use crate::shmem::layout::MAX_SLOTS;
use crate::shmem::mailbox::request::SlotShortfall;
use crate::shmem::{self, holdback};
use bridge::{Bridge, Demand};
use fetch::Fetcher;
use shortfall::Cause;

/// Between two checks of the slots, and between two reports to a member.
const PAUSE: Duration = Duration::from_millis(200);
/// Between two listings of `pg_wal`, unless it is known to have changed.
const LISTING_INTERVAL: Duration = Duration::from_secs(5);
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

/// A listing of `pg_wal`.
struct WalListing {
    wal: LocalWal,
    at: Instant,
    /// See [`wal::last_removed_segment`].
    last_removed: u64,
}

#[derive(Default)]
pub(super) struct SlotSync {
    /// When the slots were last checked, and in which role. None until the server has loaded them.
    checked: Option<(Instant, ServerRole)>,
    /// The next check must not wait for its time.
    is_urgent: bool,
    is_switching: bool,
    /// This server's logical slots.
    local: Vec<LogicalSlot>,
    /// On a primary: the slots it offers; None before the first check. Standbys drop copies that are not offered.
    offered: Option<Vec<OfferedSlot>>,
    /// On a primary: its invalidated slots.
    lost: Vec<KnownSlot>,
    /// When each member was last sent a report.
    reported_at: BTreeMap<NodeId, Instant>,
    /// Each member's last report on its copies.
    members: BTreeMap<NodeId, SlotCopies>,
    /// The boot id in each member's last packet.
    boot_ids: BTreeMap<NodeId, u64>,
    /// The catalog xmin retained here for each member.
    guarded: BTreeMap<NodeId, u32>,
    /// On a standby: the names of the primary's slots, once they are known.
    names: Option<BTreeSet<String>>,
    /// See [`state::primary_slots`].
    primary_slots: Option<Vec<KnownSlot>>,
    /// The local slots that this server could continue.
    complete: BTreeSet<String>,
    /// Why the last attempt to create a copy has failed.
    refusals: BTreeMap<String, Cause>,
    /// The gravest reason why a copy is missing or incomplete.
    shortfall: Option<SlotShortfall>,
    listing: Option<WalListing>,
    fetcher: Fetcher,
    bridge: Bridge,
    demand: Demand,
    waiting: BTreeMap<String, PendingSlot>,
    /// The epoch in which the pending slots were offered.
    epoch: Option<Epoch>,
    fetching: Option<SnapshotFetch>,
    fetched: BTreeMap<Lsn, Vec<u8>>,
    /// See [`SlotCopies::lacks_wal`].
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

    /// Notes why a slot is not copied, and logs that once.
    fn log_once(&mut self, name: &str, why: Report) {
        if !self.complete.contains(name) {
            self.refusals
                .insert(name.to_owned(), Cause::Failed(why.message().to_owned()));
        }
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

    /// On a standby: the primary's slots that it could not continue.
    fn missing_here(&self) -> impl Iterator<Item = &str> {
        let valid = self.primary_slots.iter().flatten().filter(|slot| !slot.is_lost);
        let names = valid.map(|slot| slot.name.as_str());
        names.filter(|name| !self.complete.contains(*name))
    }

    /// On a standby: whether it could continue every slot of the primary. Until the first offer after a start, the other
    /// members may know of newer slots.
    pub(super) fn has_all(&self) -> bool {
        let mut elsewhere = self.members.values().flat_map(|report| &report.names);
        let is_current = self.names.is_some() || elsewhere.all(|name| self.complete.contains(name));
        self.primary_slots.is_some() && is_current && self.missing_here().next().is_none()
    }

    /// A member's report, unless it has been silent for long or is being rebuilt.
    fn current_report(&self, view: &View, node: NodeId) -> Option<&SlotCopies> {
        let peer = view.peer_status.get(&node)?;
        let is_current = peer.at.elapsed() < LOST && peer.member_status.rejoin.is_none();
        self.members.get(&node).filter(|_| is_current)
    }

    /// Whether a member could continue this slot of the primary.
    fn has_copy(&self, view: &View, node: NodeId, slot: &OfferedSlot) -> bool {
        let report = self.current_report(view, node);
        report.is_some_and(|report| report.names.contains(&slot.name))
    }

    /// On a primary: the members that could not continue every slot.
    pub(super) fn members_lacking_copies(&self, view: &View) -> Vec<NodeId> {
        let mut members: Vec<NodeId> = view.peer_status.keys().copied().collect();
        members.retain(|node| {
            self.offered
                .iter()
                .flatten()
                .any(|slot| !self.has_copy(view, *node, slot))
        });
        members
    }

    /// Retains the slots' WAL through the rewind or re-clone that is about to begin.
    pub(super) fn keep_wal_for_rejoin(&mut self) {
        let slots = logical::logical_slots().into_iter().filter(|slot| slot.valid);
        let bridge = Some(wal::slot_position(BRIDGE_SLOT)).filter(|position| position.is_valid());
        let offered = self.waiting.values().map(|waiting| Lsn(waiting.slot.restart));
        let oldest = slots
            .map(|slot| slot.position.restart)
            .chain(offered)
            .chain(bridge)
            .min();
        if let Some(Err(error)) = oldest.map(|position| self.bridge.keep_for_rejoin(position)) {
            log_once(format!(
                "could not retain WAL for the copies of logical slots: {error}"
            ));
        }
    }

    fn set_primary_slots(&mut self, slots: Option<Vec<KnownSlot>>) {
        if self.primary_slots == slots {
            return;
        }
        if let Err(error) = state::set_primary_slots(slots.as_deref()) {
            log_once(error.to_string());
        }
        self.primary_slots = slots;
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
        // An empty report would release the catalog rows of copies that are not loaded yet.
        if self.checked.is_none() || !due && piece.is_none() {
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
                lost: self.lost.clone(),
            });
        let wants = match &self.fetching {
            Some(fetching) => Some((fetching.lsn.0, fetching.bytes.len() as u64)),
            None => self.wanted_snapshot().map(|lsn| (lsn.0, 0)),
        };
        let report = SlotCopies {
            needs: self.oldest_catalog_xmin(),
            names: self.complete.iter().take(MAX_SLOTS).cloned().collect(),
            shortfall: self.shortfall.clone(),
            lacks_wal: self.lacks_wal,
            wants,
            known: self.known_slots_to_share(view),
        };
        (offer, Some(report), piece)
    }

    /// The primary's slots, while that is absent and this standby has heard of them since its start.
    fn known_slots_to_share(&self, view: &View) -> Vec<KnownSlot> {
        let primary = view.state().and_then(GroupState::confirmed);
        if self.names.is_none() || primary.is_some_and(|node| view.is_responsive(node)) {
            return Vec::new();
        }
        self.primary_slots.clone().unwrap_or_default()
    }

    /// Adds the slots that were created while this standby was down, so that its promotion marks them as lost.
    fn learn_slots(&mut self, view: &View, known: &[KnownSlot]) {
        let is_standby = matches!(view.status.role, ServerRole::Standby | ServerRole::Recovering);
        if known.is_empty() || !is_standby || self.names.is_some() {
            return;
        }
        let Some(mut slots) = self.primary_slots.clone() else {
            return;
        };
        for slot in known {
            if slots.len() < MAX_SLOTS && !slots.iter().any(|own| own.name == slot.name) {
                slots.push(slot.clone());
            }
        }
        self.set_primary_slots(Some(slots));
    }

    /// Handles a member's slot reports.
    pub(super) fn receive_reports(&mut self, view: &View, from: NodeId, packet: &Packet) {
        // A member that has started again may have other data, and sends no report at first.
        let has_restarted = self.boot_ids.insert(from, packet.life) != Some(packet.life);
        if let Some(report) = self.members.get_mut(&from).filter(|_| has_restarted) {
            report.names.clear();
            self.publish_copies(view);
        }
        if let Some(report) = &packet.copies {
            self.members.insert(from, report.clone());
            self.learn_slots(view, &report.known);
        }
        if let Some(piece) = &packet.piece {
            self.receive_chunk(piece);
        }
        let is_confirmed = view.state().and_then(GroupState::confirmed) == Some(from);
        let role = view.status.role;
        let follows = is_confirmed && matches!(role, ServerRole::Standby | ServerRole::Recovering);
        let Some(offer) = packet
            .offer
            .as_ref()
            .filter(|_| follows && self.checked.is_some())
        else {
            return;
        };
        self.set_primary_slots(Some(offer.known_slots()));
        let awaited = offer.slots.iter().filter(|slot| {
            let is_settled = self.complete.contains(&slot.name) || self.refusals.contains_key(&slot.name);
            !native_has(slot) && !is_settled && slot_wal::can_be_sent(Lsn(slot.restart))
        });
        // A pending slot may be copied at a position from an earlier offer.
        let restart = |slot: &OfferedSlot| {
            self.waiting
                .get(&slot.name)
                .map_or(slot.restart, |waiting| waiting.slot.restart)
        };
        self.demand = awaited
            .map(restart)
            .min()
            .map_or(Demand::Nothing, |oldest| Demand::From(Lsn(oldest)));
        if role == ServerRole::Standby {
            self.receive_offer(view, offer);
        }
    }

    fn receive_offer(&mut self, view: &View, offer: &SlotOffer) {
        self.enter_epoch(view);
        let names: BTreeSet<String> = offer.slots.iter().map(|slot| slot.name.clone()).collect();
        self.waiting.retain(|name, _| names.contains(name));
        self.logged_errors.retain(|name, _| names.contains(name));
        self.refusals.retain(|name, _| names.contains(name));
        // A copy of a dropped slot must be gone before a promotion.
        self.is_urgent |= self.names.as_ref() != Some(&names);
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
    /// `released`: the disk guard has let go of the WAL before this position.
    pub(super) fn step(&mut self, view: &View, released: Lsn) {
        let role = view.status.role;
        // Recovery loads the slots before it replays anything.
        let is_replaying = role == ServerRole::Recovering && wal::replayed().is_valid();
        if !is_replaying && !matches!(role, ServerRole::Primary | ServerRole::Standby) {
            return self.fetcher.stop();
        }
        // The target of a switchover must hear of a slot that was created or dropped just before it.
        let is_switching = view.state().is_some_and(|state| state.switchover.is_some());
        if is_switching && !self.is_switching {
            self.is_urgent = true;
            self.reported_at.clear();
        }
        self.is_switching = is_switching;
        let is_urgent = std::mem::take(&mut self.is_urgent);
        match self.checked {
            Some((at, before)) if before == role && at.elapsed() < PAUSE && !is_urgent => return,
            Some(_) => {}
            None => self.primary_slots = state::primary_slots(),
        }
        self.checked = Some((Instant::now(), role));
        if let Err(error) = self.bridge.step(view, self.demand) {
            log_once(format!(
                "could not maintain replication slot \"{BRIDGE_SLOT}\": {error}"
            ));
        }
        if role == ServerRole::Primary {
            self.take_over();
        }
        if !view.local.as_ref().is_some_and(LocalMember::has_others) {
            return;
        }
        if is_replaying {
            self.local = logical::logical_slots();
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
        if role == ServerRole::Standby {
            self.complete_copies(view);
        }
        self.publish_copies(view);
    }

    /// On a primary: ends what it did as a standby, and marks the slots that it could not continue.
    fn take_over(&mut self) {
        self.fetcher.stop();
        self.refusals.clear();
        self.shortfall = None;
        self.lacks_wal = false;
        let Some(former) = &self.primary_slots else { return };
        // Only those are tried again: any other that is missing later has been dropped.
        let mut unmarked = Vec::new();
        for (slot, error) in lost::mark(former) {
            log_once(format!("could not mark a logical slot as lost: {error}"));
            let cause = Cause::Failed(format!(
                "lost in a failover, and not yet marked so: {}",
                error.message()
            ));
            self.shortfall = Some(cause.describe(""));
            unmarked.push(slot);
        }
        self.set_primary_slots(Some(unmarked).filter(|slots| !slots.is_empty()));
    }

    /// Lists `pg_wal` again if that is due.
    fn list_wal(&mut self) {
        let last_removed = wal::last_removed_segment();
        let has_fetched = self.fetcher.reap();
        self.listing.take_if(|listing| {
            has_fetched || listing.last_removed != last_removed || listing.at.elapsed() >= LISTING_INTERVAL
        });
        if self.listing.is_none() && !(self.local.is_empty() && self.waiting.is_empty()) {
            self.listing = slot_wal::read().map(|wal| WalListing {
                wal,
                at: Instant::now(),
                last_removed,
            });
        }
    }

    /// Why a copy at `restart` may not retain its WAL. One that has it all stays until the disk guard gives it up.
    fn wal_limit(&self, restart: Lsn, released: Lsn) -> Option<WalLimit> {
        let wal = &self.listing.as_ref()?.wal;
        let missing = wal.missing_bytes(restart);
        if missing == 0 && restart >= released {
            return None;
        }
        slot_wal::room().map_or(Some(WalLimit::Disk), |room| {
            room.limit(wal.needed_bytes(restart), missing)
        })
    }

    /// On a standby: finds out which copies it could continue, and fetches the WAL that the others lack.
    fn complete_copies(&mut self, view: &View) {
        self.local = logical::logical_slots();
        self.complete.clear();
        let mut causes: Vec<Cause> = self.refusals.values().cloned().collect();
        let mut oldest_incomplete: Option<Lsn> = None;
        let managed = self.managed().cloned().unwrap_or_default();
        let wal = self.listing.as_ref().map(|listing| &listing.wal);
        let is_copy = |slot: &&LogicalSlot| slot.valid && (slot.synced || managed.contains(&slot.name));
        for slot in self.local.iter().filter(is_copy) {
            let restart = slot.position.restart;
            match wal.map(|wal| wal.missing_bytes(restart)) {
                None => {}
                Some(0) if slot_wal::can_be_sent(restart) => {
                    self.complete.insert(slot.name.clone());
                }
                Some(0) => causes.push(Cause::NeedsRestart),
                Some(bytes) => {
                    oldest_incomplete = Some(oldest_incomplete.map_or(restart, |oldest| oldest.min(restart)));
                    causes.push(if self.fetcher.has_failed() {
                        Cause::FetchFails(bytes)
                    } else {
                        Cause::Fetching(bytes)
                    });
                }
            }
        }
        let run = wal
            .zip(oldest_incomplete)
            .and_then(|(wal, restart)| wal.next_run(restart));
        self.fetcher.step(view, run);
        self.lacks_wal = causes.iter().any(Cause::ends_with_advance);
        let own_name = view
            .local
            .as_ref()
            .map_or("", |local| &local.membership.node_name);
        self.shortfall = causes.iter().max().map(|cause| cause.describe(own_name));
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
        let mut known = Vec::new();
        let mut rewrites = Vec::new();
        if !self.local.is_empty() {
            known = snapshots::list();
            rewrites = mappings::list();
        }
        let offered: Vec<OfferedSlot> = self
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
                let rewrite = rewrites.iter().find(|lsn| **lsn >= slot.position.restart);
                OfferedSlot::of(slot, snapshot, rewrite.copied())
            })
            .collect();
        let lost = self
            .local
            .iter()
            .filter(|slot| !slot.valid)
            .map(|slot| KnownSlot {
                name: slot.name.clone(),
                plugin: slot.plugin.clone(),
                database: slot.database,
                is_lost: true,
            });
        self.lost = lost.take(MAX_SLOTS - offered.len()).collect();
        self.complete = offered.iter().map(|slot| slot.name.clone()).collect();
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
        self.list_wal();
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
            let has_no_room = slot.valid && self.wal_limit(slot.position.restart, Lsn(0)).is_some();
            let lost = has_no_room || !slot.valid && self.waiting.contains_key(&slot.name);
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
        for name in self.waiting.keys().cloned().collect::<Vec<_>>() {
            if foreign.contains(&name) {
                let why = "another slot with that name already exists";
                self.log_once(&name, Report::new(PgSqlErrorCode::ERRCODE_DUPLICATE_OBJECT, why));
                self.waiting.remove(&name);
                continue;
            }
            match self.follow_one(&name, released, marked) {
                Ok(()) => {}
                Err(SlotSyncError::Refused(cause)) => {
                    self.refusals.insert(name, cause);
                }
                Err(SlotSyncError::Other(why)) => self.log_once(&name, why),
            }
        }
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
        self.bridge = core::mem::take(&mut former.bridge);
        if let Some(area) = shmem::area() {
            holdback::publish(area, &[]);
            area.slots.write(|slots| slots.show(&[]));
        }
        if let Err(error) = state::set_primary_slots(None) {
            log_once(error.to_string());
        }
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
    fn publish_copies(&self, view: &View) {
        let Some(area) = shmem::area() else { return };
        let shown: Vec<(&str, Vec<NodeId>)> = self
            .offered
            .iter()
            .flatten()
            .map(|slot| {
                let members = self
                    .members
                    .keys()
                    .filter(|node| self.has_copy(view, **node, slot));
                (slot.name.as_str(), members.copied().collect())
            })
            .collect();
        area.slots.write(|slots| slots.show(&shown));
    }
}

/// Why a slot was not copied.
enum SlotSyncError {
    /// This standby cannot have what decoding needs.
    Refused(Cause),
    Other(Report),
}

impl SlotSync {
    fn follow_one(&mut self, name: &str, released: Lsn, marked: bool) -> Result<(), SlotSyncError> {
        // A retry starts from scratch, since it may need another snapshot.
        if let Some(waiting) = self.waiting.get_mut(name) {
            waiting.not_before.take_if(|at| *at <= Instant::now());
        }
        let Some(waiting) = self.waiting.get(name) else {
            return Ok(());
        };
        if waiting.not_before.is_some() {
            return Ok(());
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
            replayed: wal::replayed(),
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
        // Replay writes the files of a later rewrite.
        let mapping = waiting.slot.mapping.map(Lsn).filter(|lsn| *lsn < input.replayed);
        let mut refusal = None;
        let done = match follow(&theirs.position, ours.as_ref().map(|ours| &ours.position), &input) {
            SlotSyncStep::Keep => Ok(()),
            SlotSyncStep::Wait(WaitReason::Guard | WaitReason::Replay | WaitReason::Snapshot) => {
                return Ok(());
            }
            SlotSyncStep::Advance if same_start => logical::follow(&theirs, marked),
            SlotSyncStep::Advance => complete().and_then(|()| logical::follow(&theirs, marked)),
            // The copy comes before its WAL, which no restartpoint may remove once it has been fetched.
            SlotSyncStep::Create => {
                refusal = self
                    .wal_limit(theirs.position.restart, released)
                    .map(Cause::NoRoom);
                let refused = || Report::new(PgSqlErrorCode::ERRCODE_UNDEFINED_FILE, "it lacks files");
                if refusal.is_some() {
                    Err(refused())
                } else {
                    logical::make(&theirs, marked, || {
                        if mapping.is_some_and(|lsn| !mappings::list().contains(&lsn)) {
                            refusal = Some(Cause::NoMappings);
                            return Err(refused());
                        }
                        complete()
                    })
                }
            }
        };
        match done {
            Ok(()) => {
                self.waiting.remove(name);
                self.logged_errors.remove(name);
                self.refusals.remove(name);
                Ok(())
            }
            Err(error) => {
                if let Some(waiting) = self.waiting.get_mut(name) {
                    waiting.not_before = Some(Instant::now() + RETRY);
                }
                Err(refusal.map_or(SlotSyncError::Other(error), SlotSyncError::Refused))
            }
        }
    }
}
