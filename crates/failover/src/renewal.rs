//! Lease renewal: the messages in which a primary asks for its lease, and voters grant it.

use pg_ha_model::group::{FailoverScope, GroupState};
use pg_ha_model::{Epoch, Millis, NodeId};

use crate::adaptive_lease::RenewalTimes;
use crate::event::Action;
use crate::handover::reason_to_hand_over;
use crate::lease::{Grantor, Holder, grants, is_sole_voter};
use crate::message::Message;
use crate::outbox::Outbox;
use crate::view::MemberView;

/// The lease that this member holds, and those that it has granted.
#[derive(Debug)]
pub(crate) struct Leases {
    /// The controller's boot id.
    instance: u64,
    started: Millis,
    holder: Holder,
    grantor: Option<Grantor>,
    last_renewal: Option<Millis>,
    /// Set if the lease adapts.
    pub(crate) shortest: Option<Millis>,
    times: Option<RenewalTimes>,
}

impl Leases {
    pub(crate) fn new(instance: u64, now: Millis) -> Leases {
        Leases {
            instance,
            started: now,
            holder: Holder::default(),
            grantor: None,
            last_renewal: None,
            shortest: None,
            times: None,
        }
    }

    /// When this member's lease for the epoch ends.
    pub(crate) fn held_until(&self, epoch: Epoch) -> Millis {
        self.holder.until(epoch)
    }

    /// For how long a lease that this member granted may still be in use.
    pub(crate) fn granted_for(&self, now: Millis) -> Millis {
        self.grantor.map_or(Millis(u64::MAX), |grantor| grantor.left(now))
    }

    /// The group's state is about to become `new`.
    pub(crate) fn before_state(&mut self, view: &MemberView, new: &GroupState) {
        let started = Grantor::started(self.started, new.lease_ceiling);
        let grantor = self.grantor.get_or_insert(started);
        let Some(old) = &view.state else { return };
        // From one voter to two: the new voter's first grant takes a moment, so the primary grants itself one last lease
        // as the old majority.
        let grows = is_sole_voter(old, view.me) && !is_sole_voter(new, view.me) && old.epoch == new.epoch;
        if grows && view.fence.opened == Some((new.epoch, Millis(u64::MAX))) {
            let duration = old.settings.lease_duration;
            let sequence = self.holder.request(new.epoch, duration, view.now);
            self.holder.granted(new.epoch, sequence, view.me, old);
            grantor.grant(view.now, duration);
        }
        // A new voter does not know which leases others granted before.
        let votes = |state: &GroupState| state.voters().any(|member| member.id.node == view.me);
        // And once votes have moved twice, a majority need not include a member of the one that granted.
        let ids = |state: &GroupState| state.voters().map(|member| member.id).collect::<Vec<_>>();
        if votes(new) && (!votes(old) || new.uses_regions() && ids(old) != ids(new)) {
            grantor.grant(view.now, new.lease_ceiling);
        }
    }

    /// Asks for the lease, as long as the server can really work. Returns whether it has asked, and holds the lease.
    pub(crate) fn renew(&mut self, view: &MemberView, outbox: &mut Outbox) -> bool {
        let Some(state) = &view.state else { return false };
        let due = self
            .last_renewal
            .is_none_or(|last| view.now.since(last) >= state.settings.heartbeat_interval);
        // A sole voter needs no lease, but lasting learners judge its health by the requests.
        let is_needless = is_sole_voter(state, view.me) && state.failover_scope() == FailoverScope::Group;
        if !due || !view.server.working || is_needless {
            return false;
        }
        if let Some(reason) = reason_to_hand_over(view) {
            outbox.log_once(format!("this primary hands over because {reason}"));
            return false;
        }
        let (epoch, longest) = (state.epoch, state.settings.lease_duration);
        let needed = self
            .times
            .and_then(|times| times.needed(view.now, view.heartbeat()));
        // While members restart or hand over, delays are expected.
        let shortest = self
            .shortest
            .filter(|_| view.restart.is_none() && state.switchover.is_none());
        let duration = needed
            .zip(shortest)
            .map_or(longest, |(needed, shortest)| needed.max(shortest).min(longest));
        let holding = self.holder.until(epoch) > view.now;
        let sequence = self.holder.request(epoch, duration, view.now);
        self.last_renewal = Some(view.now);
        for to in state.members.keys().copied().filter(|node| *node != view.me) {
            let message = Message::Renew {
                epoch,
                instance: self.instance,
                sequence,
                duration,
                holding,
                end: view.server.end,
            };
            outbox.push(Action::Send { to, message });
        }
        // Its own vote follows the same rules as any other.
        let is_granted = self.grant(view, view.me, epoch, duration);
        if is_granted {
            self.holder.granted(epoch, sequence, view.me, state);
        }
        is_granted && self.holder.until(epoch) > view.now
    }

    /// Stops asking for the lease, and gives it up.
    pub(crate) fn release(&mut self) {
        if self.last_renewal.take().is_some() {
            self.holder.release();
            self.times = None;
        }
    }

    /// Grants a request, if the rules allow it.
    pub(crate) fn grant(&mut self, view: &MemberView, to: NodeId, epoch: Epoch, duration: Millis) -> bool {
        let (Some(state), Some(grantor)) = (&view.state, &mut self.grantor) else {
            return false;
        };
        let is_allowed = !view.removed
            && !view.awaits_other_region()
            && duration <= state.settings.lease_duration
            && grants(state, epoch, to, view.me);
        if is_allowed {
            grantor.grant(view.now, duration);
        }
        is_allowed
    }

    /// Counts a voter's grant, unless it answers an earlier run of the controller.
    pub(crate) fn granted(
        &mut self,
        view: &MemberView,
        by: NodeId,
        epoch: Epoch,
        instance: u64,
        sequence: u64,
    ) {
        if instance == self.instance
            && let Some(state) = &view.state
            && let Some(sent) = self.holder.granted(epoch, sequence, by, state)
        {
            self.times = self.shortest.map(|_| {
                let mut times = self.times.unwrap_or(RenewalTimes::new(view.now));
                times.renewed(sent, view.now);
                times
            });
        }
    }
}
