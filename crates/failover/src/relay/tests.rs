//! Tests of the choice of a relay, and of what its neighbours follow.

use pg_ha_model::group::{DELAYED, Entries, WalEnd};
use pg_ha_model::{Lsn, Timeline};

use super::*;
use crate::candidate::tests::node;
use crate::message::ServerRole;
use crate::readiness::tests::{pass, status, two_sites, write};
use crate::rejoin::nearby::nearby_source;

const ALL: &[u32] = &[1, 2, 3, 4, 5, 6];

fn set_entry(view: &mut MemberView, key: &str, value: &str) {
    view.state
        .as_mut()
        .unwrap()
        .entries
        .replace(key, None, Some(value))
        .unwrap();
}

/// n5 and n6 stream from the relay n4.
pub(crate) fn cascading(me: u32) -> MemberView {
    let mut view = two_sites(me);
    set_entry(&mut view, RELAYS, "4");
    for number in [5, 6] {
        status(&mut view, number).upstream = Some(node(4));
    }
    view.server.role = ServerRole::Standby;
    view.server.end = status(&mut view, me).end.unwrap();
    view.server.upstream = status(&mut view, me)
        .upstream
        .map_or(Upstream::Detached, Upstream::Node);
    view.server.streams = true;
    view
}

/// Observes ten times a second.
fn run(task: &mut Cascade, view: &mut MemberView, millis: u64, answering: &[u32]) {
    for _ in 0..millis / 100 {
        pass(view, 100, answering);
        task.observe(view);
    }
}

fn upstream(task: &Cascade, view: &mut MemberView) -> Option<u16> {
    view.route = task.route(view);
    view.named_upstream().map(NodeId::get)
}

fn wanted(view: &MemberView) -> Option<u16> {
    wanted_relay(view, view.state.as_ref().unwrap(), "west").map(NodeId::get)
}

#[test]
fn the_most_advanced_member_that_is_not_delayed_becomes_relay() {
    let mut view = two_sites(2);
    write(&mut view, 10, &[1, 5, 6]);
    assert_eq!(wanted(&view), Some(5));
    set_entry(&mut view, &Entries::member_key(node(5), DELAYED), "on");
    let state = view.state.clone().unwrap();
    assert_eq!(relay_change(&view), Some(state.set_relay("west", Some(node(6)))));
    set_entry(&mut view, RELAYS, "4");
    assert_eq!(relay_change(&view), None, "one that works stays");
    view.state.as_mut().unwrap().settings.failover_scope = FailoverScope::Group;
    assert!(matches!(
        relay_change(&view),
        Some(Command::SetEntry { value: None, .. })
    ));
}

#[test]
fn a_relay_is_replaced_only_by_a_member_that_streams_from_the_primary() {
    let mut task = Cascade::default();
    let mut view = cascading(2);
    run(&mut task, &mut view, 30_000, &[1, 2, 3]);
    assert_eq!(wanted(&view), Some(4), "the link is cut");
    run(&mut task, &mut view, 1_000, &[1, 2, 3, 5, 6]);
    assert_eq!(wanted(&view), Some(4));
    status(&mut view, 6).upstream = Some(node(1));
    assert_eq!(wanted(&view), Some(6));
}

#[test]
fn a_neighbour_falls_back_only_on_a_primary_that_it_hears() {
    let mut task = Cascade::default();
    let mut view = cascading(5);
    status(&mut view, 4).streams = false;
    run(&mut task, &mut view, 1_500, ALL);
    assert_eq!(upstream(&task, &mut view), Some(4));
    run(&mut task, &mut view, 1_000, ALL);
    assert_eq!(upstream(&task, &mut view), Some(1));
    status(&mut view, 4).streams = true;
    assert_eq!(upstream(&task, &mut view), Some(4));
    run(&mut task, &mut view, 5_000, &[4, 5, 6]);
    status(&mut view, 4).streams = false;
    run(&mut task, &mut view, 60_000, &[4, 5, 6]);
    assert_eq!(upstream(&task, &mut view), Some(4), "the link is cut");
}

#[test]
fn a_voter_follows_the_primary() {
    let task = Cascade::default();
    let mut view = cascading(5);
    view.state
        .as_mut()
        .unwrap()
        .members
        .get_mut(&node(5))
        .unwrap()
        .raft_role = RaftRole::Voter;
    assert_eq!(upstream(&task, &mut view), Some(1));
}

#[test]
fn a_neighbour_does_not_attach_to_a_relay_that_is_beyond_the_fork() {
    let mut task = Cascade::default();
    let mut view = cascading(5);
    view.server.upstream = Upstream::Detached;
    let fork = status(&mut view, 1).end.unwrap();
    status(&mut view, 1).timelines = vec![fork];
    status(&mut view, 1).end = Some(WalEnd {
        timeline: Timeline(2),
        lsn: Lsn(900),
    });
    assert_eq!(upstream(&task, &mut view), Some(4));
    write(&mut view, 1, &[4]);
    assert_eq!(upstream(&task, &mut view), None);
    run(&mut task, &mut view, 2_500, ALL);
    assert_eq!(upstream(&task, &mut view), Some(1));
}

#[test]
fn a_neighbour_that_gets_nothing_avoids_the_relay_for_a_while() {
    let mut task = Cascade::default();
    let mut view = cascading(5);
    view.server.is_stuck = true;
    run(&mut task, &mut view, 6_000, ALL);
    assert_eq!(
        upstream(&task, &mut view),
        Some(4),
        "the relay has nothing that it lacks"
    );
    write(&mut view, 1, &[1, 4]);
    run(&mut task, &mut view, 4_500, ALL);
    assert_eq!(
        upstream(&task, &mut view),
        Some(4),
        "the wait begins when the relay is ahead"
    );
    run(&mut task, &mut view, 1_000, ALL);
    assert_eq!(upstream(&task, &mut view), Some(1));
    write(&mut view, 1, &[5]);
    (view.server.is_stuck, view.server.upstream) = (false, Upstream::Node(node(1)));
    run(&mut task, &mut view, 50_000, ALL);
    assert_eq!(upstream(&task, &mut view), Some(1));
    run(&mut task, &mut view, 11_000, ALL);
    assert_eq!(upstream(&task, &mut view), Some(4));
}

#[test]
fn consumers_wait_for_a_region_until_it_is_silent_and_again_once_it_has_caught_up() {
    let mut task = Cascade::default();
    let mut view = cascading(2);
    let awaited = |task: &Cascade, view: &MemberView| -> Vec<NodeId> {
        task.holdbacks(view)
            .into_iter()
            .flat_map(|hold| hold.standbys)
            .collect()
    };
    run(&mut task, &mut view, 1_000, ALL);
    write(&mut view, 1000, &[1, 2, 3]);
    run(&mut task, &mut view, 9_500, &[1, 2, 3]);
    assert_eq!(awaited(&task, &view), [node(4)]);
    run(&mut task, &mut view, 1_000, &[1, 2, 3]);
    assert_eq!(awaited(&task, &view), []);
    write(&mut view, 400, &[4]);
    run(&mut task, &mut view, 1_000, ALL);
    assert_eq!(awaited(&task, &view), []);
    write(&mut view, 600, &[4]);
    run(&mut task, &mut view, 200, ALL);
    assert_eq!(awaited(&task, &view), [node(4)]);
}

#[test]
fn a_stream_that_has_brought_nothing_does_not_count() {
    let mut task = Cascade::default();
    let mut view = two_sites(2);
    view.progress.clear();
    write(&mut view, 1000, &[1, 2, 3]);
    run(&mut task, &mut view, 500, ALL);
    assert_eq!(
        (wanted(&view), nearby_source(&view, node(4), |_| true)),
        (None, None)
    );
    write(&mut view, 1, &[6]);
    run(&mut task, &mut view, 100, ALL);
    assert_eq!(
        (wanted(&view), nearby_source(&view, node(4), |_| true)),
        (Some(6), Some(node(6)))
    );
}

#[test]
fn consumers_do_not_wait_for_a_new_region_that_is_far_behind() {
    let mut task = Cascade::default();
    let mut view = two_sites(2);
    write(&mut view, 1000, &[1, 2, 3]);
    run(&mut task, &mut view, 11_000, ALL);
    set_entry(&mut view, RELAYS, "4");
    write(&mut view, 1, &[4]);
    run(&mut task, &mut view, 200, ALL);
    assert_eq!(task.holdbacks(&view), []);
    write(&mut view, 999, &[4]);
    run(&mut task, &mut view, 200, ALL);
    assert_eq!(task.holdbacks(&view).len(), 1);
}
