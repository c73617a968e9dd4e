//! Tests of the orders that a controller gives its server.

use pg_ha_model::group::{SyncPolicy, SyncRule, WalEnd};
use pg_ha_model::{Lsn, Timeline};

use super::*;
use crate::candidate::tests::{member, node, with_view};
use crate::message::{ServerRole, ServerStatus};

/// The orders of a member that is chosen and needs n2's WAL up to 500, as it sees these states of its server in turn.
fn orders_of_chosen(seen: &[(Upstream, u64)]) -> Vec<Order> {
    let at = |lsn| WalEnd {
        timeline: Timeline(1),
        lsn: Lsn(lsn),
    };
    let chosen = PrimaryState::Chosen {
        node: node(1),
        timeline: Timeline(2),
        at_least: at(500),
        source: Some(node(2)),
        rule: SyncRule::alone(SyncPolicy::Quorum, node(1)),
    };
    let members: Vec<_> = (1..=3).map(|number| member(number, "", 100)).collect();
    with_view(&members, chosen, &[], |view| {
        let mut controller = Controller::new(node(1), 7, Millis(0));
        let group = Input::Group {
            state: Box::new(view.state.clone()),
            leading: false,
        };
        controller.step(Millis(0), group);
        let mut actions = Vec::new();
        for (now, (upstream, end)) in (1..).zip(seen) {
            let server = ServerStatus {
                done: u64::MAX,
                role: ServerRole::Standby,
                end: at(*end),
                upstream: *upstream,
                ..ServerStatus::unknown()
            };
            actions.extend(controller.step(Millis(now), Input::Server(Box::new(server))));
        }
        let order = |action| match action {
            Action::Order { order, .. } => Some(order),
            _ => None,
        };
        actions.into_iter().filter_map(order).collect()
    })
}

#[test]
fn a_chosen_member_keeps_its_source_while_the_server_reloads() {
    let source = Upstream::Node(node(2));
    let orders = orders_of_chosen(&[
        (Upstream::Detached, 400),
        (Upstream::Unknown, 400),
        (source, 400),
        (source, 500),
    ]);
    assert!(
        matches!(orders[..], [Order::Follow(from), Order::Promote { .. }] if from == node(2)),
        "{orders:?}"
    );
}

#[test]
fn a_chosen_member_leaves_another_upstream_before_it_is_promoted() {
    let other = Upstream::Node(node(3));
    assert_eq!(orders_of_chosen(&[(other, 400)]), [Order::Follow(node(2))]);
    assert_eq!(orders_of_chosen(&[(other, 500)]), [Order::Detach]);
    assert_eq!(orders_of_chosen(&[(Upstream::Unknown, 500)]), [Order::Detach]);
}
