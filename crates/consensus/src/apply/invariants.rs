//! What every command must preserve. Debug builds and the simulation assert it.

use pg_ha_model::group::{GroupState, Member, PrimaryState, Restored};

pub(super) fn check(old: &GroupState, new: &GroupState, is_applied: bool) {
    if !is_applied {
        assert!(old == new, "a rejected command has changed the state");
        return;
    }
    assert!(old.group == new.group && old.generation() == new.generation());
    assert!(old.epoch <= new.epoch && old.last_timeline <= new.last_timeline && old.floor <= new.floor);
    assert!(
        old.incarnations
            .iter()
            .all(|(node, last)| new.incarnations.get(node) >= Some(last))
    );
    assert!(
        old.voters().count().abs_diff(new.voters().count()) <= 1,
        "two votes have moved at once"
    );
    if old.epoch == new.epoch {
        assert!(
            old.primary().is_none_or(|node| new.primary() == Some(node)),
            "two primaries in one epoch"
        );
        assert!(old.confirmed().is_none() || old.confirmed() == new.confirmed());
    } else {
        assert!(new.primary().is_none(), "an epoch begins with a primary");
    }
    if new.confirmed().is_none() && Restored::of(old) == Restored::of(new) {
        assert!(
            old.coverage == new.coverage,
            "sync rules have changed before a primary was confirmed"
        );
    }
    // A state that was read from outside may be anything.
    assert!(
        !is_sound(old) || is_sound(new),
        "a command has made the state unsound"
    );
}

fn is_sound(state: &GroupState) -> bool {
    let is_data_voter = |node| state.members.get(node).is_some_and(Member::data_voter);
    let (timeline, chosen_rule) = match &state.primary_state {
        PrimaryState::Vacant { .. } => (None, None),
        PrimaryState::Chosen { timeline, rule, .. } => (Some(*timeline), Some(rule)),
        PrimaryState::Confirmed { timeline, .. } => (Some(*timeline), None),
    };
    let mut rules = state.coverage.iter().chain(chosen_rule);
    !state.coverage.is_empty()
        && rules.all(|rule| rule.is_sound() && rule.standbys.iter().chain([&rule.primary]).all(is_data_voter))
        && state
            .confirmed()
            .is_none_or(|node| state.coverage.iter().all(|rule| rule.primary == node))
        && timeline <= Some(state.last_timeline)
        && (state.switchover.is_none() || state.confirmed().is_some())
        && state.lease_ceiling >= state.settings.lease_duration
}
