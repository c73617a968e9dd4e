//! What must hold after every step of the rules. Debug builds and the simulation assert it.

use pg_ha_model::Millis;
use pg_ha_model::group::{Command, GroupState, PrimaryState, Restored};

use crate::event::{Action, Order};
use crate::lease::{grants, is_sole_voter};
use crate::message::{Message, ServerRole, Status};
use crate::state_table::{AssignedRole, Condition};
use crate::view::MemberView;

pub(super) fn check(view: &MemberView, actions: &[Action]) {
    assert!(view.started <= view.since && view.since <= view.now);
    assert!(view.peers.values().all(|peer| peer.at <= view.now));
    assert!(view.fence.opened.is_some() != view.fence.reason.is_some());
    let Some(state) = &view.state else {
        assert!(view.fence.opened.is_none(), "commits without a state");
        return;
    };
    if let Some((epoch, until)) = view.fence.opened {
        assert!(
            epoch == state.epoch && state.confirmed() == Some(view.me),
            "commits on another member than the primary"
        );
        assert!(!view.removed, "commits on a member that the group has left");
        assert!(
            view.condition() == Condition::Primary,
            "commits on another timeline"
        );
        assert!(until > view.now, "commits after the lease");
        assert!(
            until < Millis(u64::MAX) || is_sole_voter(state, view.me),
            "commits without a lease"
        );
    }
    for action in actions {
        match action {
            Action::Send { to, message } => match message {
                Message::Renew { epoch, .. } => {
                    assert!(*epoch == state.epoch && state.primary() == Some(view.me))
                }
                Message::Grant { epoch, .. } => assert!(grants(state, *epoch, *to, view.me) && !view.removed),
                Message::Status(status) => check_status(view, state, status),
                Message::Takeover(_) => {}
            },
            Action::Order { order, .. } => check_order(view, state, order),
            Action::Propose(command) => check_proposal(view, state, command),
            Action::TransferLeadership(_) => assert!(view.leading),
            Action::Open { epoch, until } => assert!(view.fence.opened == Some((*epoch, *until))),
            Action::Checkpoint | Action::Fence { .. } | Action::Log(_) => {}
        }
    }
}

fn check_status(view: &MemberView, state: &GroupState, status: &Status) {
    assert!(status.epoch == state.epoch);
    if status.report.is_some_and(|report| report.end.is_some()) {
        assert!(view.is_detached(), "a report of WAL that may still grow");
        assert!(
            view.assigned_role() == AssignedRole::Vacant,
            "a report in an epoch with a primary"
        );
    }
}

fn check_order(view: &MemberView, state: &GroupState, order: &Order) {
    let is_primary = view.server.role == ServerRole::Primary;
    match order {
        Order::Promote {
            timeline: ordered, ..
        } => assert!(
            matches!(state.primary_state, PrimaryState::Chosen { node, timeline, at_least, .. }
                if node == view.me && timeline == *ordered && view.server.end >= at_least),
            "a promotion that the log does not call for"
        ),
        Order::Publish(rule) => {
            let logged = match &state.primary_state {
                PrimaryState::Chosen { rule, .. } => Some(rule),
                _ => state.coverage.last(),
            };
            assert!(
                logged == Some(rule) && rule.primary == view.me,
                "a sync rule that is not in the log"
            );
        }
        Order::Switchover => assert!(
            state
                .switchover
                .is_some_and(|switchover| switchover.fenced.is_some())
        ),
        Order::Install(timeline) => assert!(
            Restored::of(state)
                .is_some_and(|restored| restored.node == view.me && restored.timeline == *timeline)
        ),
        Order::Demote => assert!(is_primary),
        Order::Rejoin { source, .. } => assert!(!is_primary && state.primary() == Some(*source)),
        Order::Follow(node) => assert!(!is_primary && *node != view.me),
        Order::Detach => assert!(!is_primary),
    }
    assert!(
        view.fence.opened.is_none() || matches!(order, Order::Publish(_)),
        "{order:?} while commits are permitted"
    );
}

fn check_proposal(view: &MemberView, state: &GroupState, command: &Command) {
    match command {
        Command::Choose { node, at_least, .. } => {
            let reported = |node| {
                view.peers
                    .get(node)?
                    .status
                    .report
                    .filter(|report| report.epoch == state.epoch)?
                    .end
            };
            assert!(
                view.leading && reported(node).is_some(),
                "the choice of a member that has not reported"
            );
            assert!(*at_least >= state.floor, "a choice below the floor");
        }
        Command::Confirm { node, rule, .. } => {
            assert!(
                *node == view.me && view.server.names.as_ref() == Some(rule),
                "a confirmation before the rule is in force"
            );
        }
        Command::FinishSync { rule, .. } => assert!(view.server.names.as_ref() == Some(rule)),
        Command::FenceSwitchover { .. } => assert!(
            view.fence.is_closed(&view.server),
            "a switchover's position before its fence"
        ),
        _ => {}
    }
}
