//! The requests that give something up, and so need the caller's consent.

use pg_ha_model::NodeId;
use pg_ha_model::group::{Command, Entries, GroupState, Member, MemberKind, REPORTING, SyncPolicy};

use super::goal::Plan;
use super::plan;
use crate::member::MemberLoop;

/// A member's name, one of its options, and the new value.
pub type NewOption = (String, String, String);

/// Why the group could not replace its primary by itself, with all members up.
fn failover_obstacle(state: &GroupState) -> Option<&'static str> {
    let voters = || state.voters().filter(|member| state.should_vote(member));
    let is_standby = |member: &&Member| member.data_voter() && state.primary() != Some(member.id.node);
    let standbys = || voters().filter(is_standby);
    if voters().count() < 3 {
        Some("fewer than three members would have a vote")
    } else if !standbys().any(|member| state.is_electable(member)) {
        Some("no standby could be promoted")
    } else if state.settings.sync_policy != SyncPolicy::Async && standbys().all(|member| member.nosync) {
        Some("no standby would be known to have all commits")
    } else {
        None
    }
}

fn set_option(state: &mut GroupState, node: NodeId, option: &str, value: &str) {
    if option == REPORTING {
        let key = Entries::member_key(node, REPORTING);
        let present = state.entries.get(&key).map(str::to_owned);
        let is_on = ["on", "true"].contains(&value);
        let _is_valid = state
            .entries
            .replace(&key, present.as_deref(), is_on.then_some("on"));
    } else if ["region", "priority", "nofailover", "nosync"].contains(&option)
        && let Ok(Plan::Propose(command @ Command::SetMember { .. }, _)) =
            plan::set_member(state, node, option, value)
    {
        // The real request reports a refusal.
        let _may_be_refused = pg_ha_consensus::apply(state, &command);
    }
}

/// Says in a sentence that these options would take away a failover that the group has.
pub fn lost_failover(state: &GroupState, options: &[NewOption]) -> Option<String> {
    let mut after = state.clone();
    for (name, option, value) in options {
        if let Some(member) = state.members.values().find(|member| member.name == *name) {
            set_option(&mut after, member.id.node, option, value);
        }
    }
    let why = failover_obstacle(&after).filter(|_| failover_obstacle(state).is_none())?;
    Some(format!(
        "The group would have no automatic failover any more, because {why}."
    ))
}

/// The member with data whose own commits, if it has any, [`plan::rejoin`] would discard.
pub fn rewound_by_rejoin<'a>(member: &'a MemberLoop, name: Option<&str>) -> Option<&'a Member> {
    let (state, name) = (member.state()?, name.unwrap_or(member.name()));
    let is_behind = |other: &&Member| match member.stale() {
        Some(_) => other.id == member.id(),
        None => state.readmission(other.id.node).is_some(),
    };
    let mut behind = state
        .members
        .values()
        .filter(is_behind)
        .chain(state.left_behind());
    behind.find(|other| other.name == name && other.kind == MemberKind::Data)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::readiness::tests::two_sites;

    #[test]
    fn only_the_last_failover_needs_consent() {
        // The primary and two standbys have the votes.
        let state = two_sites(2).state.unwrap();
        let name = |node: u32| state.members[&NodeId::new(node).unwrap()].name.clone();
        type Options = &'static [(u32, &'static str, &'static str)];
        let cases: [(Options, &str); 9] = [
            (&[(2, "reporting", "on")], "fewer than three"),
            (&[(2, "region", "elsewhere")], "fewer than three"),
            (&[(5, "reporting", "on")], ""),
            (&[(2, "priority", "0")], ""),
            (
                &[(2, "priority", "0"), (3, "nofailover", "on")],
                "no standby could",
            ),
            (&[(2, "nosync", "on")], ""),
            (&[(2, "nosync", "on"), (3, "nosync", "on")], "all commits"),
            (&[(2, "weight", "0"), (3, "weight", "0")], ""),
            (&[(2, "reporting", "on"), (2, "reporting", "off")], ""),
        ];
        for (options, words) in cases {
            let owned = |(node, option, value): &(u32, &str, &str)| {
                (name(*node), option.to_string(), value.to_string())
            };
            let loss = lost_failover(&state, &Vec::from_iter(options.iter().map(owned))).unwrap_or_default();
            assert!(
                loss.contains(words) && loss.is_empty() == words.is_empty(),
                "{options:?}: {loss}"
            );
        }
    }
}
