//! Damage: a member that has [damaged pages](crate::scrub) comes last, but is never ruled out. This is what a damaged
//! primary does about itself.

use pg_ha_model::Millis;
use pg_ha_model::group::Command;

use crate::candidate::FailoverView;
use crate::regions::switch::begin_switchover;
use crate::switchover::{SLOT_COPIES_TIMEOUT, SwitchoverStart, check_start, successors};
use crate::view::MemberView;

/// The switchover by which this member gives way to a sound standby, if it is a damaged primary. It is to be tried once.
pub fn switchover(view: &MemberView) -> Option<Command> {
    let failover = view.failover_view()?;
    let is_due =
        failover.state.confirmed() == Some(view.me) && view.stops.is_empty() && should_give_way(&failover);
    is_due.then(|| begin_switchover(failover.state, None))
}

fn should_give_way(failover: &FailoverView<'_>) -> bool {
    let state = failover.state;
    state
        .confirmed()
        .is_some_and(|primary| failover.damaged.contains(&primary))
        && !state.paused
        && state.switchover.is_none()
        && (successors(failover, None).first()).is_some_and(|node| !failover.damaged.contains(node))
        && check_start(failover, None, Millis(0), SLOT_COPIES_TIMEOUT) == SwitchoverStart::Now
}

#[cfg(test)]
mod tests {
    use pg_ha_model::Timeline;
    use pg_ha_model::group::PrimaryState;

    use super::*;
    use crate::candidate::tests::{member, node, with_view};

    /// Runs `test` on a group of three, of which n2 has the highest priority.
    fn with<T>(primary_state: PrimaryState, damaged: &[u32], test: impl Fn(&FailoverView<'_>) -> T) -> T {
        let group = [member(1, "", 100), member(2, "", 200), member(3, "", 100)];
        let damaged = &damaged.iter().copied().map(node).collect();
        with_view(&group, primary_state, &[], |view| {
            test(&FailoverView { damaged, ..*view })
        })
    }

    #[test]
    fn a_damaged_standby_is_promoted_only_if_all_are() {
        for (damaged, wanted) in [(&[][..], 2), (&[2], 3), (&[2, 3], 2)] {
            let vacant = PrimaryState::Vacant {
                clean: None,
                wanted: None,
            };
            let choice = with(vacant, damaged, |view| view.choose());
            assert!(matches!(choice, Ok(Command::Choose { node: chosen, .. }) if chosen == node(wanted)));
        }
    }

    #[test]
    fn a_damaged_primary_gives_way_to_a_sound_standby_unless_failover_is_paused() {
        let gives_way = |damaged: &[u32], paused: bool| {
            let confirmed = PrimaryState::Confirmed {
                node: node(1),
                timeline: Timeline(1),
            };
            with(confirmed, damaged, |view| {
                let mut state = view.state.clone();
                state.paused = paused;
                should_give_way(&FailoverView {
                    state: &state,
                    ..*view
                })
            })
        };
        assert!(gives_way(&[1], false) && gives_way(&[1, 2], false));
        assert!(!gives_way(&[1], true) && !gives_way(&[2], false) && !gives_way(&[1, 2, 3], false));
    }
}
