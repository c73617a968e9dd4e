//! Slot sync: the machine that makes logical slots survive a change of primary. It is a `Primary` or a `Standby`, as its
//! server is.
//!
//! **A slot that is reported as copied survives a promotion, and any other is reported as lost.** The primary records
//! its slots in the [registry](super::registry) and offers their positions. A standby keeps copies, and reports those
//! that it could continue. A promoted one compares its copies with the registry.
//!
//! The machine acts on what it observes, so a command that fails or is interrupted comes again.

mod download;
mod peers;
mod primary;
mod standby;

use std::collections::BTreeMap;

use pg_ha_model::group::{Command, GroupState, MemberKind};
use pg_ha_model::{Lsn, Millis, NodeId};

use super::bridge::Demand;
use super::protocol::{SlotCopies, SlotReports, SlotShortfall};
use super::registry::Registry;
use super::server::{SlotCommand, SlotObservation};
use super::shortfall::{self, Cause};
use super::wal::SegmentRun;
use super::{CANNOT_CONTINUE, older};
use crate::message::ServerRole;
use crate::view::MemberView;
use peers::Peers;
pub use peers::SILENCE;
use primary::Primary;
use standby::Standby;

/// Between two steps, and between two reports to a member.
pub const PAUSE: Millis = Millis(200);
/// The most steps in a row. A new copy takes three: its name is stored, it is created, and it is found complete.
pub const MAX_STEPS: usize = 4;

#[derive(Debug)]
enum Role {
    Primary(Primary),
    Standby(Standby),
}

/// One member's part in slot sync.
#[derive(Debug, Default)]
pub struct SlotSync {
    /// None until the server has loaded its slots. An empty report would release their catalog rows.
    role: Option<Role>,
    registry: Registry,
    peers: Peers,
    /// When it was last stepped, and the server's role then. None: the next step must not wait.
    stepped: Option<(Millis, ServerRole)>,
    /// When each member was last sent a report.
    reported_at: BTreeMap<NodeId, Millis>,
    /// The oldest catalog xmin of this server's slots, and of the copies that it is about to create.
    needs: u32,
}

impl SlotSync {
    /// Whether it is time for a step. The server must have loaded its slots.
    pub fn is_due(&self, view: &MemberView) -> bool {
        self.stepped
            .is_none_or(|(at, role)| role != view.server.role || view.now.since(at) >= PAUSE)
    }

    /// Takes the group's new state. A switchover or a promotion may be about to begin, so nothing waits for its time.
    pub(crate) fn note_state(&mut self, state: &GroupState) {
        self.registry = Registry::of(&state.entries);
        self.stepped = None;
        self.reported_at.clear();
    }

    /// Returns the commands for the server, and those for the log.
    pub(crate) fn step(
        &mut self,
        view: &MemberView,
        seen: &SlotObservation<'_>,
    ) -> (Vec<SlotCommand>, Vec<Command>) {
        self.stepped = Some((view.now, view.server.role));
        let Some(state) = view.state() else {
            return Default::default();
        };
        let role = match (self.role.take(), view.server.role) {
            (Some(Role::Primary(primary)), ServerRole::Primary) => Role::Primary(primary),
            (_, ServerRole::Primary) => {
                if self.registry.is_kept() {
                    // A member may have made copies since it was last heard here.
                    self.peers.forget_reports();
                }
                Role::Primary(Primary::default())
            }
            (Some(Role::Standby(standby)), _) => Role::Standby(standby),
            _ => Role::Standby(Standby::default()),
        };
        let valid = seen.slots.iter().filter(|slot| slot.valid);
        self.needs = valid.map(|slot| slot.position.catalog_xmin).fold(0, older);
        match self.role.insert(role) {
            Role::Primary(primary) => primary.step(view, state, &self.registry, &self.peers, seen),
            Role::Standby(_) if state.members.len() < 2 => Default::default(),
            Role::Standby(standby) => {
                let commands = standby.step(view, state, &self.registry, &self.peers, seen);
                self.needs = older(self.needs, standby.pending_catalog_xmin());
                (commands, Vec::new())
            }
        }
    }

    /// Takes the outcome of a command.
    pub fn performed(&mut self, now: Millis, command: &SlotCommand, outcome: Result<(), Cause>) {
        match &mut self.role {
            Some(Role::Primary(primary)) => primary.performed(command, outcome),
            Some(Role::Standby(standby)) => standby.performed(now, command, outcome),
            None => {}
        }
    }

    fn primary(&self) -> Option<&Primary> {
        match &self.role {
            Some(Role::Primary(primary)) => Some(primary),
            _ => None,
        }
    }

    fn standby(&self) -> Option<&Standby> {
        match &self.role {
            Some(Role::Standby(standby)) => Some(standby),
            _ => None,
        }
    }

    /// Takes what a member's packet says about slots.
    pub(crate) fn receive(
        &mut self,
        now: Millis,
        view: &MemberView,
        from: NodeId,
        boot_id: u64,
        reports: SlotReports,
    ) {
        let mut has_news = self.peers.receive(now, from, boot_id, reports.copies);
        let state = view.state().filter(|state| state.confirmed() == Some(from));
        if let (Some(Role::Standby(standby)), Some(state), Some(offer)) =
            (&mut self.role, state, reports.offer)
        {
            has_news |= standby.receive_offer(state.epoch, offer);
        }
        if has_news {
            self.stepped = None;
        }
    }

    /// The reports for a member, if they are due.
    pub(crate) fn reports_for(&mut self, view: &MemberView, to: NodeId) -> SlotReports {
        let is_recent = self
            .reported_at
            .get(&to)
            .is_some_and(|at| view.now.since(*at) < PAUSE);
        let is_due = !is_recent || self.peers.wants_snapshot(to);
        let Some(role) = self.role.as_ref().filter(|_| is_due) else {
            return SlotReports::default();
        };
        self.reported_at.insert(to, view.now);
        let is_confirmed = view.server.role == ServerRole::Primary
            && view.state().and_then(GroupState::confirmed) == Some(view.me);
        let (offer, copies) = match role {
            Role::Primary(primary) => (primary.offer(to).filter(|_| is_confirmed), primary.report()),
            Role::Standby(standby) => (None, standby.report()),
        };
        let copies = SlotCopies {
            needs: self.needs,
            ..copies
        };
        SlotReports {
            offer,
            copies: Some(copies),
        }
    }

    /// The snapshot that a member has asked for, and the offset. The driver sends a piece of it with its next report.
    pub fn take_snapshot_request(&mut self, from: NodeId) -> Option<(Lsn, u64)> {
        self.peers.take_snapshot_request(from)
    }

    /// Takes a piece of a snapshot whose whole `length` this is; 0: the snapshot was removed.
    pub fn receive_snapshot(&mut self, lsn: Lsn, offset: u64, length: u64, bytes: &[u8]) {
        if let Some(Role::Standby(standby)) = &mut self.role {
            standby.receive_snapshot(lsn, offset, length, bytes);
        }
    }

    /// Releases the catalog rows of a member that has lost its WAL and will be re-cloned.
    pub fn release_member(&mut self, member: NodeId) {
        self.peers.release(member);
    }

    /// Whether any next primary will know of each slot that the last step has seen, and of no other. A session that has
    /// created or dropped one waits for this.
    pub fn is_recorded(&self) -> bool {
        !self.registry.is_kept() || self.primary().is_some_and(Primary::is_recorded)
    }

    /// On a standby: whether the primary has offered slots. Without any, and without slots of its own, a driver need not
    /// observe its files.
    pub fn has_offered_slots(&self) -> bool {
        self.standby().is_some_and(Standby::has_offered_slots)
    }

    /// What the copies need of the bridge slot.
    pub fn demand(&self) -> Demand {
        self.standby().map_or(Demand::Unknown, Standby::demand)
    }

    /// The oldest WAL that copies need which are still to be made or moved.
    pub fn pending_restart(&self) -> Option<Lsn> {
        self.standby()?.pending_restart()
    }

    /// The segments to fetch next.
    pub fn wanted_wal(&self) -> Option<SegmentRun> {
        self.standby()?.wanted_wal()
    }

    /// On a standby: whether it could continue every slot of the primary.
    pub fn has_all(&self) -> bool {
        let missing = self.standby().and_then(|standby| standby.missing(&self.registry));
        missing.is_some_and(|missing| missing.is_empty())
    }

    /// On a primary: the slots that are worth a copy.
    fn offered(&self) -> impl Iterator<Item = &str> {
        self.primary().into_iter().flat_map(Primary::offered)
    }

    fn has_copy(&self, view: &MemberView, node: NodeId, slot: &str) -> bool {
        self.peers.has_copy(view, &self.registry, node, slot)
    }

    /// On a primary: its slots, each with the members that could continue it.
    pub fn copies(&self, view: &MemberView) -> Vec<(&str, Vec<NodeId>)> {
        let holders = |slot| {
            others(view)
                .filter(|node| self.has_copy(view, *node, slot))
                .collect()
        };
        self.offered().map(|slot| (slot, holders(slot))).collect()
    }

    /// On a primary: the members that could not continue every slot.
    pub fn members_lacking_copies(&self, view: &MemberView) -> Vec<NodeId> {
        let lacking =
            others(view).filter(|node| self.offered().any(|slot| !self.has_copy(view, *node, slot)));
        lacking.collect()
    }

    /// What a member says of its gravest shortfall.
    fn reported_shortfall(&self, view: &MemberView, node: NodeId) -> Option<SlotShortfall> {
        if node != view.me {
            return self.peers.current_report(view, node)?.shortfall.clone();
        }
        match self.role.as_ref()? {
            Role::Primary(primary) => primary.report().shortfall,
            Role::Standby(standby) => standby.report().shortfall,
        }
    }

    /// The slots that a standby could not continue, and why. A primary knows that of all standbys that answer, and a
    /// standby of itself.
    pub fn shortfall_of(&self, view: &MemberView, node: NodeId) -> Option<SlotShortfall> {
        let state = view.state()?;
        if state.members.get(&node)?.kind != MemberKind::Data
            || state.is_delayed(node)
            || state.is_reporting(node)
        {
            return None;
        }
        let missing = if node == view.me {
            self.standby()?.missing(&self.registry)?
        } else {
            self.peers.current_report(view, node)?;
            self.offered()
                .filter(|slot| !self.has_copy(view, node, slot))
                .collect()
        };
        shortfall::finding(&missing, self.reported_shortfall(view, node))
    }

    /// The same for `last_error` in `ha.status`, which leaves out the moment that every new slot takes.
    pub fn status_error(&self, view: &MemberView, node: NodeId) -> Option<String> {
        let cause = self.reported_shortfall(view, node)?;
        Some(self.shortfall_of(view, node).map_or_else(
            || format!("{CANNOT_CONTINUE} slots: {}", cause.reason),
            |shortfall| shortfall.reason,
        ))
    }
}

fn others(view: &MemberView) -> impl Iterator<Item = NodeId> {
    let members = view.state().into_iter().flat_map(|state| state.members.keys());
    members.copied().filter(|node| *node != view.me)
}
