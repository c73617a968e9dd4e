//! Histories of a group on two sites, under `failover_scope = region` or `sync_region = other`. An operator switches
//! between the sites, and faults strike at the steps of each switch. Beside the checks of every history:
//!
//! - sync rules name only voters;
//! - a primary that may commit lacks at most one move of a vote;
//! - only a switch makes a member of the other site primary;
//! - in the end only the home region votes, and one stream crosses.

use std::collections::BTreeSet;

use pg_ha_failover::begin_switchover;
use pg_ha_model::NodeId;
use pg_ha_model::group::{
    Command, FailoverScope, GroupState, Member, MemberId, MemberKind, PrimaryState, RaftRole, SyncRegion,
};

use super::sessions::Call;
use super::{Breakage, Settings, Summary, World};
use crate::random::Random;

/// Where the members of a history are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sites {
    /// So many members with data are in the east, the first primary among them. The others are in the west.
    pub east: usize,
    /// The witness's region.
    pub witness: &'static str,
    /// The setting that is on, and its value.
    pub setting: (&'static str, &'static str),
}

const REGION: (&str, &str) = ("failover_scope", "region");
const OTHER: (&str, &str) = ("sync_region", "other");

impl Sites {
    /// The region of the member with this index.
    pub(super) fn region(self, index: usize, kind: MemberKind) -> &'static str {
        match kind {
            MemberKind::Witness => self.witness,
            MemberKind::Data if index < self.east => "east",
            MemberKind::Data => "west",
        }
    }
}

/// Runs the history of a seed. An error describes the violation and its time.
pub fn run(seed: u64, broken: Breakage) -> Result<Summary, String> {
    let mut random = Random::new(seed);
    let drawn = Settings::draw(&mut random);
    let layouts = [
        (3, 3, None, REGION),
        (3, 3, None, REGION),
        (3, 3, None, REGION),
        (3, 2, None, REGION),
        (3, 1, None, REGION),
        (1, 1, None, REGION),
        (2, 2, Some("third"), REGION),
        (2, 3, Some("east"), REGION),
        (2, 2, Some("third"), OTHER),
    ];
    let (east, west, witness, setting) = layouts[random.below(layouts.len())];
    // A smaller site could spare neither a standby nor a vote.
    let is_large = east.min(west) >= 3;
    let settings = Settings {
        data: east + west,
        witness: witness.is_some(),
        strict: drawn.strict && is_large,
        loses: drawn.loses && is_large,
        // Most faults are aimed at the steps of a switch, which must get that far.
        fault_every: drawn.fault_every * 4,
        sites: Some(Sites {
            east,
            witness: witness.unwrap_or_default(),
            setting,
        }),
        ..drawn
    };
    super::play(World::new(random, settings, broken))
}

/// What the operator and the checks remember.
#[derive(Debug, Default)]
pub(super) struct SiteWatch {
    /// The last state of the log that was seen, with its index.
    seen: Option<(u64, GroupState)>,
    next_order: u64,
}

fn voters(state: &GroupState) -> BTreeSet<MemberId> {
    state.voters().map(|member| member.id).collect()
}

/// Whether exactly those members vote that should.
pub(super) fn has_settled_votes(state: &GroupState) -> bool {
    let is_settled = |member: &Member| (member.raft_role == RaftRole::Voter) == state.should_vote(member);
    state.members.values().all(is_settled)
}

/// Whether a voter has yet to apply a move of a vote that the primary has applied. It assumes the longest lease then.
pub(super) fn lacks_move(voter: &super::Node, primary: &super::Node) -> bool {
    let both = voter.core.as_ref().zip(primary.core.as_ref());
    both.is_some_and(|(voter, primary)| {
        let states = voter.view().state().zip(primary.view().state());
        voter.consensus().applied() <= primary.consensus().applied()
            && states.is_some_and(|(old, new)| new.uses_regions() && voters(old) != voters(new))
    })
}

impl World {
    /// The checks, the operator and the faults of two sites. `is_calm`: there are no faults now.
    pub(super) fn step_sites(&mut self, is_calm: bool) {
        let (Some(sites), Some((index, state))) = (self.settings.sites, &self.checks.global) else {
            return;
        };
        let news = self.sites.seen.as_ref().is_none_or(|(seen, _)| seen != index);
        let news = news.then(|| (*index, state.clone()));
        self.check_primary_keeps_up();
        if let Some((index, new)) = news {
            let old = self.sites.seen.take().map(|(_, old)| old);
            if old.is_some_and(|old| self.check_change(&old, &new)) && !is_calm && self.random.percent(20) {
                self.strike(&new);
            }
            self.sites.seen = Some((index, new));
        }
        if !is_calm && self.now >= self.sites.next_order {
            self.sites.next_order = self.now + 300 + self.random.below(2_500) as u64;
            self.operate_sites(sites);
        }
    }

    /// Checks and counts a change of the group's state. Returns whether it is a step of a switch.
    fn check_change(&mut self, old: &GroupState, new: &GroupState) -> bool {
        let learner = new
            .members
            .values()
            .find(|member| member.raft_role == RaftRole::Learner && new.is_in_sync_rule(member.id.node));
        if let Some(member) = learner {
            self.checks.violated(format!(
                "a sync rule names a learner: {} in {:?}",
                member.id, new.coverage
            ));
        }
        // An operator may have changed the scope while the leader made its choice.
        if let PrimaryState::Chosen { node, .. } = new.primary_state
            && new.is_remote(node)
            && new.switch_target() != Some(node)
            && !self.settings.operator
        {
            self.checks
                .violated(format!("a failover has left the home region: {node} was chosen"));
        }
        let has_moved = old.home_region() != new.home_region();
        let has_ended = old.switch_target().is_some() && new.switch_target().is_none();
        self.summary.switches += usize::from(has_ended && has_moved);
        self.summary.abandoned_switches += usize::from(has_ended && !has_moved);
        let step = |state: &GroupState| {
            (
                state.switch_target(),
                state.switchover,
                state.primary_state.clone(),
            )
        };
        voters(old) != voters(new) || (has_ended || new.switch_target().is_some()) && step(old) != step(new)
    }

    fn check_primary_keeps_up(&mut self) {
        let Some((_, global)) = &self.checks.global else {
            return;
        };
        let node = global.confirmed().and_then(|primary| self.nodes.get(&primary));
        let node = node.filter(|node| node.open(self.now) == Some(global.epoch));
        let Some(own) = node.and_then(|node| node.state()) else {
            return;
        };
        if own.failover_scope() == FailoverScope::Region
            && own.members != global.members
            && voters(own).symmetric_difference(&voters(global)).count() > 1
        {
            let what = format!(
                "the primary may commit, and counts votes that are two moves old: {:?}, not {:?}",
                voters(own),
                voters(global)
            );
            self.checks.violated(what);
        }
    }

    /// Cuts the link, crashes a site, or injects any other fault at once.
    fn strike(&mut self, state: &GroupState) {
        let until = self.now + 200 + self.random.below(6_000) as u64;
        let region = if self.random.percent(50) { "east" } else { "west" };
        let (site, others): (Vec<NodeId>, Vec<NodeId>) = self
            .ids()
            .into_iter()
            .partition(|id| state.region_of(*id) == Some(region));
        match self.random.below(6) {
            kind @ (0 | 1) => {
                for (one, other) in site
                    .iter()
                    .flat_map(|one| others.iter().map(move |other| (*one, *other)))
                {
                    self.partition(one, other, until);
                    if kind == 0 {
                        self.partition(other, one, until);
                    }
                }
            }
            2 => site.into_iter().for_each(|id| self.crash(id, false, until)),
            _ => self.inject_fault(),
        }
    }

    fn operate_sites(&mut self, sites: Sites) {
        let Some((_, state)) = &self.checks.global else {
            return;
        };
        let members: Vec<&Member> = state.members.values().collect();
        let is_away = |member: &&Member| {
            member.kind == MemberKind::Data && state.region_of(member.id.node) != state.home_region()
        };
        let away: Vec<&Member> = members.iter().copied().filter(is_away).collect();
        let mut draw = |among: &[&Member]| self.random.choose(among).map(|member| member.id);
        let (Some(target), Some(any), Some(at)) = (draw(&away), draw(&members), draw(&members)) else {
            return;
        };
        let set = |(name, value): (&str, &str)| Command::SetSetting {
            name: name.to_owned(),
            value: value.to_owned(),
        };
        let is_on = state.settings.region_setting().is_some();
        let command = match self.random.below(12) {
            0..=3 if !is_on => set(sites.setting),
            0 if self.settings.operator && sites.setting == REGION => set(("failover_scope", "group")),
            0 if self.settings.operator => set(("sync_region", "any")),
            1 => Command::CancelSwitchover { epoch: state.epoch },
            // A command of the leader may arrive late.
            2 | 3 if !has_settled_votes(state) => Command::DemoteVoter(any),
            4..=7 => return self.call(at.node, Call::Switchover(Some(target.node))),
            _ => begin_switchover(state, Some(target.node)),
        };
        if let Some(node) = self.nodes.get_mut(&at.node) {
            node.propose(command);
        }
    }

    /// Whether the votes, the sync rule and the streams are where the settings about regions want them.
    pub(super) fn has_steady_sites(&self, state: &GroupState) -> bool {
        let is_home = |node: &NodeId| state.region_of(*node) == state.home_region();
        let mut standbys = state.coverage.iter().flat_map(|rule| &rule.standbys);
        let crossing = self
            .streams
            .iter()
            .filter(|(one, other)| is_home(one) != is_home(other));
        let is_placed = match (state.failover_scope(), state.sync_region()) {
            (FailoverScope::Region, _) => standbys.all(is_home) && crossing.count() == 1,
            (_, SyncRegion::Other) => !standbys.any(is_home),
            _ => !state.uses_regions(),
        };
        is_placed
            && has_settled_votes(state)
            && state.switch_target().is_none()
            && state.confirm_voters().is_none()
    }
}
