//! Tests of readiness, and the fixture of a group on two sites.

use pg_ha_model::Timeline;
use pg_ha_model::group::{FailoverScope, PrimaryState};

use super::*;
use crate::candidate::tests::{member, node, with_view};
use crate::controller::observe::{note_status, observe_announcement, observe_progress};

/// What member `me` knows at second 10. n1 is primary; n1 to n3 are in the east, and the learners n4 to n6 in the west.
/// All have the WAL up to 500, and stream from n1.
pub(crate) fn two_sites(me: u32) -> MemberView {
    let group: Vec<_> = (1..=6)
        .map(|number| member(number, if number <= 3 { "east" } else { "west" }, 100))
        .collect();
    let primary_state = PrimaryState::Confirmed {
        node: node(1),
        timeline: Timeline(1),
    };
    with_view(&group, primary_state, &[], |view| {
        let mut own = MemberView::new(node(me), Millis(10_000));
        let mut state = view.state.clone();
        state.settings.failover_scope = FailoverScope::Region;
        for member in state
            .members
            .values_mut()
            .filter(|member| member.region == "west")
        {
            member.raft_role = RaftRole::Learner;
        }
        for number in 1..=6 {
            let mut status = view.peers[&node(2)].status.clone();
            status.condition = if number == 1 {
                Condition::Primary
            } else {
                Condition::Attached
            };
            (status.upstream, status.streams) = ((number > 1).then_some(node(1)), number > 1);
            note_status(&mut own, node(number), status);
        }
        own.state = Some(state);
        observe_progress(&mut own);
        own
    })
}

/// Lets time pass, in which only these members answer.
pub(crate) fn pass(view: &mut MemberView, millis: u64, answering: &[u32]) {
    view.now = Millis(view.now.0 + millis);
    for number in answering {
        view.peers.get_mut(&node(*number)).unwrap().at = view.now;
    }
    observe_progress(view);
    observe_announcement(view);
}

pub(crate) fn status(view: &mut MemberView, number: u32) -> &mut crate::Status {
    &mut view.peers.get_mut(&node(number)).unwrap().status
}

pub(crate) fn write(view: &mut MemberView, bytes: u64, members: &[u32]) {
    for number in members {
        status(view, *number).end.as_mut().unwrap().lsn.0 += bytes;
    }
}

fn obstacle(view: &MemberView, region: &str) -> Option<String> {
    region_obstacle(&view.failover_view().unwrap(), region)
}

fn west(view: &MemberView) -> (Option<u64>, Option<Millis>, Option<String>) {
    let row = regions(view).remove(1);
    (row.bytes_behind, row.time_behind, row.obstacle)
}

#[test]
fn the_home_region_knows_what_a_cut_off_region_lacks() {
    let mut view = two_sites(2);
    pass(&mut view, 0, &[]);
    assert_eq!(west(&view), (Some(0), Some(Millis(0)), None));
    pass(&mut view, 60_000, &[1, 2, 3]);
    assert_eq!(west(&view).1, Some(Millis(0)), "nothing was written");
    for _ in 0..36_000 {
        write(&mut view, 10, &[1, 2, 3]);
        pass(&mut view, 100, &[1, 2, 3]);
    }
    let (bytes, time, obstacle) = west(&view);
    assert_eq!((bytes, time), (Some(360_000), Some(Millis(3_600_000))));
    assert!(
        obstacle
            .unwrap()
            .starts_with("\"n4\" has not answered for 3660 s; ")
    );
    write(&mut view, 180_000, &[5]);
    let half = west(&view).1.unwrap().0;
    assert!((1_800_000..1_900_000).contains(&half), "{half}");
}

#[test]
fn a_cut_off_region_knows_since_when_it_may_lack_commits() {
    let mut view = two_sites(5);
    write(&mut view, 70, &[1]);
    write(&mut view, 70, &[4]);
    pass(&mut view, 0, &[]);
    pass(&mut view, 35_000, &[4, 5, 6]);
    let why = "the primary has not answered for 35 s, and may have committed more since";
    assert_eq!(west(&view), (Some(0), Some(Millis(35_000)), Some(why.to_owned())));
    assert_eq!(regions(&view)[0].bytes_behind, None);
}

#[test]
fn a_region_needs_a_fit_member_and_a_majority() {
    let mut view = two_sites(2);
    pass(&mut view, 5_000, &[1, 2, 3, 4, 5]);
    assert_eq!(obstacle(&view, "west"), None);
    status(&mut view, 4).has_slot_copies = false;
    assert_eq!(obstacle(&view, "west"), None);
    view.state.as_mut().unwrap().settings.sync_strict = true;
    assert!(
        obstacle(&view, "west")
            .unwrap()
            .starts_with("sync_strict needs 2 ")
    );
    view.state.as_mut().unwrap().settings.sync_strict = false;
    pass(&mut view, 5_000, &[1, 2, 3, 5]);
    let few = "only 1 of its 3 future voters answer";
    assert_eq!(obstacle(&view, "west").as_deref(), Some(few));
    status(&mut view, 5).streams = false;
    assert!(
        obstacle(&view, "west")
            .unwrap()
            .contains("\"n5\" does not stream")
    );
    assert_eq!(obstacle(&view, "east"), None);
}
