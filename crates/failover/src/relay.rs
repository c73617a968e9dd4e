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
use crate::readiness::{data_members, has_caught_up, region_names};
use crate::rejoin::is_in_history;
use crate::slots::Holdback;
use crate::state_table::Condition;
use crate::view::{MemberView, Route};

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

impl Cascade {
    /// Where this standby should stream from.
    pub(crate) fn route(&self, view: &MemberView) -> Route {
        let Some((relay, primary)) = own_relay(view).zip(view.primary()) else {
            return Route::Primary;
        };
        let follows = |node: NodeId| view.server.upstream == Upstream::Node(node);
        let is_avoided = self.avoided.is_some_and(|(node, _)| node == relay);
        // The leader is about to replace that relay.
        let is_better = follows(primary) && is_better_relay(view, view.me, relay);
        if is_avoided || is_better {
            Route::Primary
        } else if delivers(view, relay) {
            Route::Relay(relay)
        } else if self.has_waited_for_relay(view) || follows(primary) {
            Route::Primary
        } else if follows(relay) {
            Route::Relay(relay)
        } else {
            Route::Undecided
        }
    }

    fn has_waited_for_relay(&self, view: &MemberView) -> bool {
        let both = self.unserved_since.zip(view.state.as_ref());
        both.is_some_and(|(since, state)| view.now.since(since) >= state.settings.lease_duration)
    }

    /// Updates what this member remembers of the relays.
    pub(crate) fn observe(&mut self, view: &MemberView) {
        self.observe_own_relay(view);
        self.observe_confirmations(view);
    }

    fn observe_own_relay(&mut self, view: &MemberView) {
        // Without a working primary there is nothing to fall back on.
        let Some(relay) = own_relay(view).filter(|_| primary_status(view).is_some()) else {
            (self.unserved_since, self.starved_since) = (None, None);
            return;
        };
        let (is_delivering, server) = (delivers(view, relay), &view.server);
        let is_ahead = view
            .peers
            .get(&relay)
            .is_some_and(|peer| peer.status.end > Some(server.end));
        // A relay that is still catching up has nothing to give.
        let is_starved = is_delivering
            && is_ahead
            && server.upstream == Upstream::Node(relay)
            && (server.is_stuck || server.streams && view.stall(view.me).is_some());
        let since = |known: Option<Millis>, holds: bool| known.or(Some(view.now)).filter(|_| holds);
        let unserved_since = since(self.unserved_since, !is_delivering);
        let starved_since = since(self.starved_since, is_starved);
        (self.unserved_since, self.starved_since) = (unserved_since, starved_since);
        if starved_since.is_some_and(|since| view.now.since(since) >= STARVED_TIMEOUT) {
            self.avoided = Some((relay, view.now));
        }
        let (now, has_caught_up) = (view.now, view.server.streams && !view.lags(view.me));
        let avoided = &mut self.avoided;
        avoided.take_if(|(_, since)| has_caught_up && now.since(*since) >= RETRY_INTERVAL);
    }

    /// Every member keeps track, so that a new primary does not wait again for a region that is long gone.
    fn observe_confirmations(&mut self, view: &MemberView) {
        let has_primary = primary_status(view).is_some();
        if has_primary {
            self.watched_since.get_or_insert(view.now);
        }
        let known = std::mem::take(&mut self.confirmed_at);
        let Some(state) = &view.state else { return };
        let confirmed_at = relays(state).filter_map(|(region, _)| {
            let receivers = receivers(view, state, region);
            let heard = receivers.filter_map(|node| Some(view.peers.get(&node)?.at)).max();
            let at = match known.get(region) {
                Some(_) if !has_primary => Some(view.now),
                Some(at) => heard
                    .max(Some(*at))
                    .filter(|at| view.now.since(*at) < HOLDBACK_TIMEOUT),
                // The consumers are ahead, and must not stand still until the region has caught up.
                None => heard.filter(|_| has_caught_up(view, region)),
            };
            Some((region.to_owned(), at?))
        });
        self.confirmed_at = confirmed_at.collect();
    }

    /// The holdbacks that keep logical consumers from getting ahead of the remote regions.
    pub(crate) fn holdbacks(&self, view: &MemberView) -> Vec<Holdback> {
        let Some(state) = &view.state else {
            return Vec::new();
        };
        // A member that has just started does not know yet which regions keep up.
        let watched_since = self.watched_since;
        let is_new = watched_since.is_none_or(|since| view.now.since(since) < HOLDBACK_TIMEOUT);
        relays(state)
            .filter(|(region, _)| is_new || self.confirmed_at.contains_key(*region))
            .filter(|(region, _)| state.region_of(view.me) != Some(*region))
            .map(|(region, relay)| {
                let others = receivers(view, state, region).filter(|node| *node != relay);
                Holdback {
                    standbys: std::iter::once(relay).chain(others).collect(),
                    required: 1,
                }
            })
            .collect()
    }

    /// On the leader: names, replaces and withdraws relays.
    pub(crate) fn step(&mut self, view: &MemberView, outbox: &mut Outbox) {
        let pause = Millis(view.heartbeat().0 * 2);
        if self.proposed_at.is_none_or(|at| view.now.since(at) >= pause)
            && let Some(command) = relay_change(view)
        {
            // The outbox remembers only one proposal, and the leader may be repeating another.
            self.proposed_at = Some(view.now);
            outbox.push(Action::Propose(command));
        }
    }
}

/// The relay from which this member should cascade. A voter may be asked to confirm commits, so it has none.
fn own_relay(view: &MemberView) -> Option<NodeId> {
    let state = view.state.as_ref().filter(|state| state.is_remote(view.me))?;
    let member = state.members.get(&view.me)?;
    let is_far = state.region_of(state.primary()?) != Some(member.region.as_str());
    let relay = state.relay_of(&member.region)?;
    (is_far && member.raft_role == RaftRole::Learner && relay != view.me).then_some(relay)
}

/// The status of this epoch's primary, if that runs and answers.
fn primary_status(view: &MemberView) -> Option<&Status> {
    let state = view.state.as_ref()?;
    let status = &view
        .peers
        .get(&state.primary().filter(|node| view.is_up(*node))?)?
        .status;
    (status.epoch == state.epoch && status.condition == Condition::Primary).then_some(status)
}

/// The status of a standby that streams this epoch's history, advances, and can be connected to.
pub(crate) fn sound_standby(view: &MemberView, node: NodeId) -> Option<&Status> {
    let (failover, primary) = (view.failover_view()?, primary_status(view)?);
    let status = &view.peers.get(&node).filter(|_| view.is_up(node))?.status;
    let (end, current) = status.end.zip(primary.end)?;
    let is_sound = status.epoch == primary.epoch
        && status.condition == Condition::Attached
        // It may not have noticed yet that it has diverged, and would pass that WAL on.
        && is_in_history(end, current.timeline, &primary.timelines)
        // A standby whose WAL is gone seems to stream for a moment at each attempt.
        && status.streams
        && view.progress.get(&node).is_some_and(|progress| progress.is_proven)
        && view.stall(node).is_none()
        && !failover.is_out_of_order(node);
    is_sound.then_some(status)
}

/// Whether a standby gets WAL straight from the primary, and could pass it on.
pub fn delivers(view: &MemberView, node: NodeId) -> bool {
    sound_standby(view, node).is_some_and(|status| status.upstream == view.primary())
}

fn is_better_relay(view: &MemberView, node: NodeId, relay: NodeId) -> bool {
    view.lags(relay) && !view.lags(node) && delivers(view, node)
}

/// The members of a region that could be its relay now.
fn receivers<'a>(
    view: &'a MemberView,
    state: &'a GroupState,
    region: &'a str,
) -> impl Iterator<Item = NodeId> + 'a {
    let members = data_members(state, region).filter(|member| may_relay(state, member));
    members
        .map(|member| member.id.node)
        .filter(|node| delivers(view, *node))
}

fn relay_change(view: &MemberView) -> Option<Command> {
    let state = view.state.as_ref().filter(|state| state.confirmed().is_some())?;
    if state.failover_scope() != FailoverScope::Region && state.entries.get(RELAYS).is_none() {
        return None;
    }
    region_names(state).into_iter().find_map(|region| {
        let wanted = wanted_relay(view, state, region);
        (wanted != state.relay_of(region)).then(|| state.set_relay(region, wanted))
    })
}

fn wanted_relay(view: &MemberView, state: &GroupState, region: &str) -> Option<NodeId> {
    let is_allowed = |node: &NodeId| {
        state
            .members
            .get(node)
            .is_some_and(|member| may_relay(state, member))
    };
    let best = receivers(view, state, region).max_by_key(|node| {
        let end = view.peers.get(node).and_then(|peer| peer.status.end);
        (
            !view.impairments.contains_key(node),
            end,
            std::cmp::Reverse(*node),
        )
    });
    match (state.relay_of(region).filter(is_allowed), best) {
        (Some(current), Some(best)) if !delivers(view, current) || is_better_relay(view, best, current) => {
            Some(best)
        }
        (current, best) => current.or(best),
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
