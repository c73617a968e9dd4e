//! The group setting `sync_strict`. The state has a boolean for `on`. While that is false, an entry
//! tells `auto` from `off`.
//!
//! Under `auto`, commits wait for one standby if the primary has two that could confirm them. A standby counts once it has
//! streamed, which its own entry records with the generation. So a forced promotion lifts the wait until a standby streams.

use pg_ha_model::NodeId;
use pg_ha_model::group::{
    Command, Entries, FailoverScope, GroupSettings, GroupState, Member, MemberKind, NO_GENERATION, STREAMED,
    SettingError, SettingInfo, SyncPolicy,
};

/// Its row in `ha.config`.
pub const SETTING: SettingInfo = SettingInfo {
    name: "sync_strict",
    default: AUTO,
    description: "Whether commits wait for absent standbys: auto (for one, if the primary has two), on (for sync_count), off.",
};
/// Its entry. It is absent until a primary stores the default, unless `off` was asked for.
pub const KEY: &str = "settings.sync_strict";
pub const AUTO: &str = "auto";
const OFF: &str = "off";

/// A value of the setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strictness {
    Off,
    Auto,
    On,
}

impl Strictness {
    pub fn parse(given: &str) -> Result<Strictness, SettingError> {
        if given.trim().eq_ignore_ascii_case(AUTO) {
            return Ok(Strictness::Auto);
        }
        match GroupSettings::default().with(SETTING.name, given) {
            Ok(settings) if settings.sync_strict => Ok(Strictness::On),
            Ok(_) => Ok(Strictness::Off),
            Err(_) => Err(SettingError::Unreadable {
                name: SETTING.name,
                value: given.to_owned(),
                wanted: "auto, on or off",
            }),
        }
    }

    /// The value that acts.
    pub(crate) fn of(state: &GroupState) -> Strictness {
        if state.settings.sync_strict {
            Strictness::On
        } else if state.entries.get(KEY) == Some(AUTO) {
            Strictness::Auto
        } else {
            Strictness::Off
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Strictness::Off => OFF,
            Strictness::Auto => AUTO,
            Strictness::On => "on",
        }
    }

    /// The next command on the way to this value. None: the group has it. No step makes commits less safe than both ends.
    pub(crate) fn next_command(self, state: &GroupState) -> Option<Command> {
        let entry = match (self, state.entries.get(KEY)) {
            (Strictness::Off, found) if found != Some(OFF) => Some(set_entry(state, KEY, Some(OFF))),
            // The primary sets the entry.
            (Strictness::Auto, Some(OFF)) => Some(set_entry(state, KEY, None)),
            (Strictness::Auto, _) => count_next_member(state),
            _ => None,
        };
        let is_on = self == Strictness::On;
        entry.or_else(|| {
            (state.settings.sync_strict != is_on).then(|| Command::SetSetting {
                name: SETTING.name.to_owned(),
                value: if is_on { self.as_str() } else { OFF }.to_owned(),
            })
        })
    }
}

/// Whether the entry becomes [`AUTO`] as soon as the group has a primary.
pub fn awaits_auto(state: &GroupState) -> bool {
    state.entries.get(KEY).is_none()
}

/// Its value, as it is shown.
pub fn shown(state: &GroupState) -> &'static str {
    match Strictness::of(state) {
        Strictness::Off if awaits_auto(state) => AUTO,
        acting => acting.as_str(),
    }
}

fn set_entry(state: &GroupState, key: &str, value: Option<&str>) -> Command {
    Command::SetEntry {
        key: key.to_owned(),
        expected: state.entries.get(key).map(str::to_owned),
        value: value.map(str::to_owned),
    }
}

fn streamed_in(state: &GroupState, node: NodeId) -> Option<&str> {
    state.entries.get(&Entries::member_key(node, STREAMED))
}

fn has_streamed_in_this_generation(state: &GroupState, node: NodeId) -> bool {
    streamed_in(state, node).and_then(|text| text.parse().ok()) == Some(state.epoch.generation)
}

/// Whoever asks for `auto` means the members that the group has. An upgrade in place does so for the standbys that have streamed
/// in the old group.
fn count_next_member(state: &GroupState) -> Option<Command> {
    let mut with_data = state
        .members
        .values()
        .filter(|member| member.kind == MemberKind::Data);
    let node = with_data
        .find(|member| streamed_in(state, member.id.node).is_none())?
        .id
        .node;
    Some(set_entry(
        state,
        &Entries::member_key(node, STREAMED),
        Some(NO_GENERATION),
    ))
}

/// The commands that record these standbys as having streamed, and with them their primary, which may become a standby.
pub(crate) fn record_streams(state: &GroupState, primary: NodeId, standbys: &[NodeId]) -> Vec<Command> {
    let members = standbys.iter().copied().chain(standbys.first().map(|_| primary));
    members
        .filter(|node| !has_streamed_in_this_generation(state, *node))
        .map(|node| {
            let generation = state.epoch.generation.to_string();
            set_entry(state, &Entries::member_key(node, STREAMED), Some(&generation))
        })
        .collect()
}

/// Whether a member could confirm this primary's commits, once it has a vote and streams.
pub(crate) fn could_confirm(state: &GroupState, primary: NodeId, member: &Member) -> bool {
    let node = member.id.node;
    node != primary
        && member.kind == MemberKind::Data
        && !member.nosync
        && !state.is_delayed(node)
        && !state.is_reporting(node)
        && (state.failover_scope() != FailoverScope::Region
            || state.region_of(node) == state.region_of(primary))
}

/// The standbys of which commits wait for one under `auto`, although none streams. Empty if the primary commits alone then.
pub(crate) fn last_resort(state: &GroupState, primary: NodeId) -> Vec<NodeId> {
    if Strictness::of(state) != Strictness::Auto || state.settings.sync_policy == SyncPolicy::Async {
        return Vec::new();
    }
    let able = state
        .members
        .values()
        .filter(|member| could_confirm(state, primary, member));
    let counted = Vec::from_iter(
        able.map(|member| member.id.node)
            .filter(|node| streamed_in(state, *node).is_some()),
    );
    let is_lifted = !counted
        .iter()
        .any(|node| has_streamed_in_this_generation(state, *node));
    if counted.len() < 2 || is_lifted {
        return Vec::new();
    }
    counted
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pg_ha_consensus::apply;
    use pg_ha_model::Timeline;
    use pg_ha_model::group::{PrimaryState, RaftRole, SyncRegion};

    use super::*;
    use crate::candidate::tests::{member, node, with_view};
    use crate::sync_set::{desired, shortfall};

    /// Node 1 is the primary, and node 3 is in another region. `streamed` have streamed from it.
    fn group(streamed: &[u32]) -> GroupState {
        let members = [member(1, "a", 100), member(2, "a", 100), member(3, "b", 100)];
        let primary_state = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        let mut state = with_view(&members, primary_state, &[], |view| view.state.clone());
        state.entries.replace(KEY, None, Some(AUTO)).unwrap();
        stream(&mut state, streamed);
        state
    }

    fn stream(state: &mut GroupState, standbys: &[u32]) {
        let standbys = Vec::from_iter(standbys.iter().copied().map(node));
        for command in record_streams(state, node(1), &standbys) {
            apply(state, &command).unwrap();
        }
    }

    fn set(state: &mut GroupState, value: Strictness) {
        while let Some(command) = value.next_command(state) {
            apply(state, &command).unwrap();
        }
    }

    /// How many of which standbys commits wait for while none streams.
    fn awaited(state: &GroupState, primary: u32) -> (u32, Vec<NodeId>) {
        let rule = desired(state, node(primary), &BTreeSet::new());
        let stops = shortfall(state, node(primary), |_| false).is_some_and(|found| found.stops);
        assert_eq!(stops, rule.required > 0);
        (rule.required, rule.standbys)
    }

    #[test]
    fn commits_wait_for_one_of_two_standbys_that_have_streamed() {
        let one_of_both = (1, vec![node(2), node(3)]);
        assert_eq!(awaited(&group(&[]), 1).0, 0);
        assert_eq!(awaited(&group(&[2]), 1).0, 0);
        let after = |change: fn(&mut GroupState)| {
            let mut state = group(&[2, 3]);
            change(&mut state);
            awaited(&state, 1)
        };
        assert_eq!(after(|_| ()), one_of_both);
        assert_eq!(after(|state| state.settings.sync_count = 2), one_of_both);
        assert_eq!(
            after(|state| state.settings.sync_region = SyncRegion::Other),
            one_of_both
        );
        assert_eq!(
            after(|state| state.settings.failover_scope = FailoverScope::Region).0,
            0
        );
        assert_eq!(after(|state| state.settings.sync_policy = SyncPolicy::Async).0, 0);
        assert_eq!(after(|state| set(state, Strictness::Off)).0, 0);
        assert_eq!(after(|state| state.entries.remove(KEY)).0, 0);
        assert_eq!(
            after(|state| state.members.get_mut(&node(3)).unwrap().nosync = true).0,
            0
        );
        let renewed = after(|state| state.members.get_mut(&node(3)).unwrap().raft_role = RaftRole::Learner);
        assert_eq!(renewed, (1, vec![node(2)]));
        assert_eq!(awaited(&group(&[2, 3]), 2), (1, vec![node(1), node(3)]));
    }

    #[test]
    fn one_standby_in_any_region_is_enough() {
        let mut state = group(&[2, 3]);
        state.settings.sync_count = 2;
        state.settings.sync_region = SyncRegion::Other;
        let rule = desired(&state, node(1), &BTreeSet::from([node(2)]));
        assert_eq!((rule.required, rule.standbys), (1, vec![node(2)]));
        assert!(
            !shortfall(&state, node(1), |other| other == node(2))
                .unwrap()
                .stops
        );
    }

    #[test]
    fn a_new_generation_or_an_upgraded_group_waits_once_a_standby_has_streamed() {
        let mut forced = group(&[2, 3]);
        forced.epoch.generation += 1;
        let mut upgraded = group(&[]);
        set(&mut upgraded, Strictness::Auto);
        for mut state in [forced, upgraded] {
            assert_eq!(awaited(&state, 1).0, 0);
            stream(&mut state, &[2]);
            assert_eq!(awaited(&state, 1), (1, vec![node(2), node(3)]));
        }
    }

    #[test]
    fn each_value_follows_each_other() {
        let values = ["auto", "on", "off"];
        for (first, second) in values
            .iter()
            .flat_map(|first| values.map(|second| (*first, second)))
        {
            let mut state = group(&[2, 3]);
            for value in [first, second] {
                set(&mut state, Strictness::parse(value).unwrap());
                assert_eq!(shown(&state), value);
            }
        }
        let mut without_entry = group(&[]);
        without_entry.entries.remove(KEY);
        set(&mut without_entry, Strictness::Auto);
        assert_eq!(shown(&without_entry), "auto");
        assert!(awaits_auto(&without_entry) && Strictness::parse("maybe").is_err());
    }
}
