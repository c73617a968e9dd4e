//! The task that drives [slot sync](pg_ha_failover::slots::sync): it observes this server's logical slots, and performs
//! the machine's commands.
//!
//! The primary reads its slots from shared memory and a standby sets the fields of its copies, so neither needs a
//! session or a database. PostgreSQL's own synchronization (17 and later) is not enough: it copies only slots with the
//! `failover` option and needs its own connection.

mod bridge;
mod fetch;
mod lost;
mod mappings;
pub(super) mod snapshots;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_failover::member::MemberLoop;
use pg_ha_failover::slots::bridge::Demand;
use pg_ha_failover::slots::protocol::KnownSlot;
use pg_ha_failover::slots::server::{SlotCommand, SlotCopy, SlotObservation};
use pg_ha_failover::slots::shortfall::Cause;
use pg_ha_failover::slots::sync::{MAX_STEPS, SILENCE};
use pg_ha_failover::slots::wal::LocalWal;
use pg_ha_failover::slots::{Holdback, holds};
use pg_ha_model::{Lsn, NodeId};
use pgrx::prelude::*;

use super::log_throttle::log_once;
use super::{View, now};
use crate::group::rejoin::REWIND_SLOT;
use crate::group::slot_sync::{state, wal as slot_wal};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::state_dir;
use crate::pg::error::{Report, SqlResult};
use crate::pg::slot::logical;
use crate::pg::{server, wal};
use crate::shmem::{self, holdback};
use bridge::BridgeTask;
use fetch::Fetcher;

/// Between two listings of `pg_wal`, unless it is known to have changed.
const LISTING_INTERVAL: Duration = Duration::from_secs(5);
const LOST: Duration = Duration::from_millis(SILENCE.0);

/// A listing of `pg_wal`.
struct WalListing {
    wal: LocalWal,
    at: Instant,
    /// See [`wal::last_removed_segment`].
    last_removed: u64,
}

/// The contents of the slots' state files.
struct Stored {
    managed: Option<BTreeSet<String>>,
    known: Option<Vec<KnownSlot>>,
}

#[derive(Default)]
pub(super) struct SlotTask {
    stored: Option<Stored>,
    listing: Option<WalListing>,
    fetcher: Fetcher,
    bridge: BridgeTask,
    /// The members that have lost their WAL since the last step.
    released: Vec<NodeId>,
    /// The last request of a session that has created or dropped a slot.
    request: u64,
    /// The holdback of logical senders, as last published.
    holdbacks: Option<Vec<Holdback>>,
}

impl SlotTask {
    /// Releases the catalog rows of a member that has lost its WAL and will be re-cloned.
    pub(super) fn release_member(&mut self, member: NodeId) {
        self.released.push(member);
    }

    /// Retains the slots' WAL through the rewind or re-clone that is about to begin.
    pub(super) fn keep_wal_for_rejoin(&mut self, view: &View) {
        let pending = view
            .local
            .as_ref()
            .and_then(|local| local.core.slots().pending_restart());
        self.bridge.keep_for_rejoin(pending);
    }

    /// Steps the machine if that is due. `released`: the disk guard has let go of the WAL before this position. Returns
    /// whether a session has begun to wait for the registry.
    pub(super) fn step(&mut self, view: &mut View, released: Lsn) -> bool {
        let role = view.status.role;
        // Recovery loads the slots before it replays anything.
        let is_replaying = role == ServerRole::Recovering && wal::replayed().is_valid();
        let is_ready = is_replaying || matches!(role, ServerRole::Primary | ServerRole::Standby);
        let Some(area) = shmem::area().filter(|_| is_ready) else {
            self.fetcher.stop();
            return false;
        };
        self.bridge.start(view);
        let Some(core) = view.local.as_mut().map(|local| &mut local.core) else {
            self.bridge.step(role, Demand::Unknown);
            return false;
        };
        let request = area.slot_requests.load(Ordering::Acquire);
        let is_awaited = std::mem::replace(&mut self.request, request) != request;
        if !is_awaited && !core.slots().is_due(core.view()) {
            return false;
        }
        self.released
            .drain(..)
            .for_each(|member| core.slots_mut().release_member(member));
        for _ in 0..MAX_STEPS {
            let commands = self.step_machine(core, released);
            self.bridge.step(role, core.slots().demand());
            if commands.is_empty() || !self.perform_all(core, &commands) {
                break;
            }
        }
        area.slots
            .write(|slots| slots.show(&core.slots().copies(core.view())));
        if core.slots().is_recorded() {
            area.recorded_slot_requests.store(request, Ordering::Release);
        }
        let wanted = core.slots().wanted_wal();
        self.fetcher.step(view, wanted);
        is_awaited
    }

    fn step_machine(&mut self, core: &mut MemberLoop, released: Lsn) -> Vec<SlotCommand> {
        let stored = self.stored.get_or_insert_with(|| Stored {
            managed: state::list().map(BTreeSet::from_iter),
            known: state::primary_slots(),
        });
        let retained = logical::kept_catalog_rows(REWIND_SLOT);
        let slots = logical::logical_slots();
        let has_slots = !slots.is_empty() || core.slots().has_offered_slots();
        let is_primary = core.view().server_role() == ServerRole::Primary;
        let last_removed = wal::last_removed_segment();
        let has_fetched = self.fetcher.reap();
        self.listing.take_if(|listing| {
            let is_old = listing.last_removed != last_removed || listing.at.elapsed() >= LISTING_INTERVAL;
            is_primary || has_fetched || is_old
        });
        // A primary needs its WAL listed only while it has its predecessor's slots to account for.
        if self.listing.is_none() && has_slots && (!is_primary || stored.known.is_some()) {
            let at = Instant::now();
            self.listing = slot_wal::read().map(|wal| WalListing {
                wal,
                at,
                last_removed,
            });
        }
        core.step_slots(&SlotObservation {
            retained,
            slots,
            managed: stored.managed.as_ref(),
            known: stored.known.as_deref(),
            replayed: wal::replayed(),
            wal: self.listing.as_ref().map(|listing| &listing.wal),
            sendable_from: slot_wal::sendable_from(),
            room: self.listing.as_ref().and_then(|_| slot_wal::room()),
            released,
            fetch_has_failed: self.fetcher.has_failed(),
            snapshots: if has_slots { snapshots::list() } else { Vec::new() },
            mappings: if has_slots && is_primary {
                mappings::list()
            } else {
                Vec::new()
            },
            has_native_sync: server::setting("sync_replication_slots").is_some_and(|value| value == "on"),
            allows_standby_slots: server::version_number() >= 160_000,
        })
    }

    /// Returns whether all have succeeded.
    fn perform_all(&mut self, core: &mut MemberLoop, commands: &[SlotCommand]) -> bool {
        let mut has_failed = false;
        for command in commands {
            let outcome = self.perform(command);
            has_failed |= outcome.is_err();
            core.slots_mut().performed(now(), command, outcome);
        }
        !has_failed
    }

    fn perform(&mut self, command: &SlotCommand) -> Result<(), Cause> {
        let Some(stored) = &mut self.stored else {
            return Ok(());
        };
        match command {
            SlotCommand::Retain(from) => logical::keep_catalog_rows(REWIND_SLOT, *from)
                .map_err(logged("could not retain catalog rows for the standbys' slots"))?,
            SlotCommand::StoreManaged(names) => {
                state::replace(names).map_err(not_stored)?;
                stored.managed = Some(names.clone());
            }
            SlotCommand::StoreKnown(slots) => {
                state::set_primary_slots(slots.as_deref()).map_err(not_stored)?;
                stored.known.clone_from(slots);
            }
            SlotCommand::Create(copy, mapping) => create(copy, *mapping)?,
            SlotCommand::Advance(copy) => {
                provide_snapshot(copy)
                    .and_then(|()| logical::follow(&copy.slot))
                    .map_err(failed)?;
            }
            SlotCommand::Discard(slot) => logical::discard(slot).map_err(failed)?,
            SlotCommand::MarkLost(slot) => {
                lost::mark(slot).map_err(logged("could not mark a logical slot as lost"))?;
            }
            SlotCommand::LogRunningTransactions => logical::log_running_transactions(),
            SlotCommand::Warn { slot, why } => {
                let text =
                    format!("could not synchronize replication slot \"{slot}\" to this standby: {why}");
                log!("pg_ha controller: {text}");
                events::record(
                    "slot_not_copied",
                    Severity::Warning,
                    &text,
                    serde_json::json!({ "slot": slot }),
                );
            }
        }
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
        self.fetcher.stop();
        self.bridge = std::mem::take(self).bridge;
        if let Some(area) = shmem::area() {
            holdback::publish(area, &[]);
            area.slots.write(|slots| slots.show(&[]));
        }
        if let Err(error) = state::set_primary_slots(None) {
            log_once(error.to_string());
        }
        let ours = state::list()
            .filter(|_| server::in_recovery())
            .unwrap_or_default();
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
}

fn failed(error: Report) -> Cause {
    Cause::Failed(error.message().to_owned())
}

fn logged(what: &str) -> impl FnOnce(Report) -> Cause {
    move |error| {
        log_once(format!("{what}: {error}"));
        failed(error)
    }
}

fn not_stored(error: state_dir::Error) -> Cause {
    logged("could not synchronize logical slots")(error.into_brief_report())
}

/// A checkpoint keeps the files of `pg_logical` only for a slot that exists, so they are checked after its creation.
fn create(copy: &SlotCopy, mapping: Option<Lsn>) -> Result<(), Cause> {
    let mut lacks_mappings = false;
    let made = logical::make(&copy.slot, || {
        lacks_mappings = mapping.is_some_and(|lsn| !mappings::list().contains(&lsn));
        if lacks_mappings {
            return Err(report!(ERRCODE_UNDEFINED_FILE, "it lacks files"));
        }
        provide_snapshot(copy)
    });
    made.map_err(|error| {
        if lacks_mappings {
            Cause::NoMappings
        } else {
            failed(error)
        }
    })
}

fn provide_snapshot(copy: &SlotCopy) -> SqlResult<()> {
    match (
        copy.snapshot.filter(|lsn| !snapshots::exists(*lsn)),
        &copy.snapshot_bytes,
    ) {
        (None, _) => Ok(()),
        (Some(lsn), Some(bytes)) => snapshots::write(lsn, bytes).map_err(Report::io),
        (Some(_), None) => Err(report!(
            ERRCODE_UNDEFINED_FILE,
            "its initial snapshot was removed"
        )),
    }
}
