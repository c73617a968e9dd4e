//! Relays: under `failover_scope = region`, one member of each remote region streams from the primary, and its
//! neighbours stream from it.
//!
//! The leader names the relay in the log. Each neighbour decides by itself whether the relay serves it, and otherwise
//! follows the primary. Neither waits for the other: the leader replaces a relay only by a member that already streams from
//! the primary. So a cut link changes nothing, and one stream resumes when it heals.

use std::collections::BTreeMap;

use pg_ha_model::group::{Command, FailoverScope, GroupState, Member, RELAYS, RaftRole};
use pg_ha_model::{Millis, NodeId};

use crate::event::Action;
use crate::message::{Status, Upstream};
use crate::outbox::Outbox;
use crate::readiness::{data_members, region_names};
use crate::rejoin::is_in_history;
use crate::slots::Holdback;
use crate::state_table::Condition;
use crate::view::MemberView;

/// A neighbour that got no WAL from a working relay tries it again after this time.
const RETRY_INTERVAL: Millis = Millis(60_000);
/// How long a neighbour stays although it is starved. A walreceiver that started ahead of the relay looks again only after
/// `wal_retrieve_retry_interval`, five seconds by default.
const STARVED_TIMEOUT: Millis = Millis(5_000);
/// Logical consumers go on without a region that has confirmed nothing for this long.
const HOLDBACK_TIMEOUT: Millis = Millis(10_000);

/// What a member remembers of the relays.
#[derive(Debug, Default)]
pub(crate) struct Cascade {
    /// Since when its relay has had no sound stream, although the primary works.
    unserved_since: Option<Millis>,
    /// Since when the relay has had WAL for it, and none has arrived.
    starved_since: Option<Millis>,
    /// The relay that works but could not serve this member, and when that was found.
    avoided: Option<(NodeId, Millis)>,
    /// The remote regions that logical consumers wait for, and when each last confirmed WAL.
    confirmed_at: BTreeMap<String, Millis>,
    /// When this member first saw a working primary.
    watched_since: Option<Millis>,
    /// When this member last proposed a relay.
    proposed_at: Option<Millis>,
}

impl MemberView {
    /// The member that this standby should stream from. None: it waits for its relay.
    pub(crate) fn upstream_under(&self, primary: NodeId) -> Option<NodeId> {
        let Some(relay) = self.own_relay() else {
            return Some(primary);
        };
        let current = match self.server.upstream {
            Upstream::Node(node) => Some(node),
            Upstream::Detached | Upstream::Unknown => None,
        };
        let is_avoided = self.cascade.avoided.is_some_and(|(node, _)| node == relay);
        // The leader is about to replace that relay.
        let is_better = current == Some(primary) && self.is_better_relay(self.me, relay);
        if is_avoided || is_better {
            Some(primary)
        } else if self.delivers(relay) {
            Some(relay)
        } else if self.has_waited_for_relay() {
            Some(primary)
        } else {
            current.filter(|node| [relay, primary].contains(node))
        }
    }

    /// The relay from which this member should cascade. A voter may be asked to confirm commits, so it has none.
    fn own_relay(&self) -> Option<NodeId> {
        let state = self.state.as_ref().filter(|state| state.is_remote(self.me))?;
        let member = state.members.get(&self.me)?;
        let is_far = state.region_of(state.primary()?) != Some(member.region.as_str());
        let relay = state.relay_of(&member.region)?;
        (is_far && member.raft_role == RaftRole::Learner && relay != self.me).then_some(relay)
    }

    fn has_waited_for_relay(&self) -> bool {
        let both = self.cascade.unserved_since.zip(self.state.as_ref());
        both.is_some_and(|(since, state)| self.now.since(since) >= state.settings.lease_duration)
    }

    /// The status of this epoch's primary, if that runs and answers.
    fn primary_status(&self) -> Option<&Status> {
        let state = self.state.as_ref()?;
        let status = &self
            .peers
            .get(&state.primary().filter(|node| self.is_up(*node))?)?
            .status;
        (status.epoch == state.epoch && status.condition == Condition::Primary).then_some(status)
    }

    /// The status of a standby that streams this epoch's history, advances, and can be connected to.
    pub(crate) fn sound_standby(&self, node: NodeId) -> Option<&Status> {
        let (view, primary) = (self.failover_view()?, self.primary_status()?);
        let status = &self.peers.get(&node).filter(|_| self.is_up(node))?.status;
        let (end, current) = status.end.zip(primary.end)?;
        let is_sound = status.epoch == primary.epoch
            && status.condition == Condition::Attached
            // It may not have noticed yet that it has diverged, and would pass that WAL on.
            && is_in_history(end, current.timeline, &primary.timelines)
            // A standby whose WAL is gone seems to stream for a moment at each attempt.
            && status.streams
            && self.progress.get(&node).is_some_and(|progress| progress.is_proven)
            && self.stall(node).is_none()
            && !view.is_out_of_order(node);
        is_sound.then_some(status)
    }

    /// Whether a standby gets WAL straight from the primary, and could pass it on.
    pub fn delivers(&self, node: NodeId) -> bool {
        self.sound_standby(node)
            .is_some_and(|status| status.upstream == self.primary())
    }

    fn is_better_relay(&self, node: NodeId, relay: NodeId) -> bool {
        self.lags(relay) && !self.lags(node) && self.delivers(node)
    }

    /// Updates what this member remembers of the relays.
    pub(crate) fn observe_relays(&mut self) {
        self.observe_own_relay();
        self.observe_confirmations();
    }

    fn observe_own_relay(&mut self) {
        // Without a working primary there is nothing to fall back on.
        let Some(relay) = self.own_relay().filter(|_| self.primary_status().is_some()) else {
            (self.cascade.unserved_since, self.cascade.starved_since) = (None, None);
            return;
        };
        let (delivers, server) = (self.delivers(relay), &self.server);
        let is_ahead = self
            .peers
            .get(&relay)
            .is_some_and(|peer| peer.status.end > Some(server.end));
        // A relay that is still catching up has nothing to give.
        let is_starved = delivers
            && is_ahead
            && server.upstream == Upstream::Node(relay)
            && (server.is_stuck || server.streams && self.stall(self.me).is_some());
        let since = |known: Option<Millis>, holds: bool| known.or(Some(self.now)).filter(|_| holds);
        let unserved_since = since(self.cascade.unserved_since, !delivers);
        let starved_since = since(self.cascade.starved_since, is_starved);
        (self.cascade.unserved_since, self.cascade.starved_since) = (unserved_since, starved_since);
        if starved_since.is_some_and(|since| self.now.since(since) >= STARVED_TIMEOUT) {
            self.cascade.avoided = Some((relay, self.now));
        }
        let (now, has_caught_up) = (self.now, self.server.streams && !self.lags(self.me));
        let avoided = &mut self.cascade.avoided;
        avoided.take_if(|(_, since)| has_caught_up && now.since(*since) >= RETRY_INTERVAL);
    }

    /// Every member keeps track, so that a new primary does not wait again for a region that is long gone.
    fn observe_confirmations(&mut self) {
        let has_primary = self.primary_status().is_some();
        if has_primary {
            self.cascade.watched_since.get_or_insert(self.now);
        }
        let known = std::mem::take(&mut self.cascade.confirmed_at);
        let Some(state) = &self.state else { return };
        let confirmed_at = relays(state).filter_map(|(region, _)| {
            let receivers = self.receivers(state, region);
            let heard = receivers.filter_map(|node| Some(self.peers.get(&node)?.at)).max();
            let at = match known.get(region) {
                Some(_) if !has_primary => Some(self.now),
                Some(at) => heard
                    .max(Some(*at))
                    .filter(|at| self.now.since(*at) < HOLDBACK_TIMEOUT),
                // The consumers are ahead, and must not stand still until the region has caught up.
                None => heard.filter(|_| self.has_caught_up(region)),
            };
            Some((region.to_owned(), at?))
        });
        self.cascade.confirmed_at = confirmed_at.collect();
    }

    /// The members of a region that could be its relay now.
    fn receivers<'a>(&'a self, state: &'a GroupState, region: &'a str) -> impl Iterator<Item = NodeId> + 'a {
        let members = data_members(state, region).filter(|member| may_relay(state, member));
        members
            .map(|member| member.id.node)
            .filter(|node| self.delivers(*node))
    }

    /// The holdbacks that keep logical consumers from getting ahead of the remote regions.
    pub fn relay_holdbacks(&self) -> Vec<Holdback> {
        let Some(state) = &self.state else {
            return Vec::new();
        };
        // A member that has just started does not know yet which regions keep up.
        let watched_since = self.cascade.watched_since;
        let is_new = watched_since.is_none_or(|since| self.now.since(since) < HOLDBACK_TIMEOUT);
        relays(state)
            .filter(|(region, _)| is_new || self.cascade.confirmed_at.contains_key(*region))
            .filter(|(region, _)| state.region_of(self.me) != Some(*region))
            .map(|(region, relay)| {
                let others = self.receivers(state, region).filter(|node| *node != relay);
                Holdback {
                    standbys: std::iter::once(relay).chain(others).collect(),
                    required: 1,
                }
            })
            .collect()
    }

    /// On the leader: names, replaces and withdraws relays.
    pub(crate) fn name_relays(&mut self, outbox: &mut Outbox) {
        let pause = Millis(self.heartbeat().0 * 2);
        if self
            .cascade
            .proposed_at
            .is_none_or(|at| self.now.since(at) >= pause)
            && let Some(command) = self.relay_change()
        {
            // The outbox remembers only one proposal, and the leader may be repeating another.
            self.cascade.proposed_at = Some(self.now);
            outbox.push(Action::Propose(command));
        }
    }

    fn relay_change(&self) -> Option<Command> {
        let state = self.state.as_ref().filter(|state| state.confirmed().is_some())?;
        if state.failover_scope() != FailoverScope::Region && state.entries.get(RELAYS).is_none() {
            return None;
        }
        region_names(state).into_iter().find_map(|region| {
            let wanted = self.wanted_relay(state, region);
            (wanted != state.relay_of(region)).then(|| state.set_relay(region, wanted))
        })
    }

    fn wanted_relay(&self, state: &GroupState, region: &str) -> Option<NodeId> {
        let is_allowed = |node: &NodeId| {
            state
                .members
                .get(node)
                .is_some_and(|member| may_relay(state, member))
        };
        let best = self.receivers(state, region).max_by_key(|node| {
            let end = self.peers.get(node).and_then(|peer| peer.status.end);
            (
                !self.impairments.contains_key(node),
                end,
                std::cmp::Reverse(*node),
            )
        });
        match (state.relay_of(region).filter(is_allowed), best) {
            (Some(current), Some(best)) if !self.delivers(current) || self.is_better_relay(best, current) => {
                Some(best)
            }
            (current, best) => current.or(best),
        }
    }
}

/// The remote regions that have a relay.
fn relays(state: &GroupState) -> impl Iterator<Item = (&str, NodeId)> {
    let is_used = state.failover_scope() == FailoverScope::Region;
    let regions = is_used.then(|| region_names(state)).into_iter().flatten();
    regions.filter_map(|region| {
        Some((
            region,
            state.relay_of(region).filter(|node| state.is_remote(*node))?,
        ))
    })
}

/// A delayed standby does not stream until it has replayed the WAL that it has.
fn may_relay(state: &GroupState, member: &Member) -> bool {
    state.is_remote(member.id.node) && !state.is_delayed(member.id.node)
}

#[cfg(test)]
pub(crate) mod tests;
