//! Tests of when a request is proposed, repeated, answered and given up.

use pg_ha_model::group::{Command, FailoverScope, GroupState, PrimaryState, SWITCH_TARGET, Switchover};
use pg_ha_model::{PgTimestamp, Timeline};

use super::pending::{Pending, Situation, Step};
use super::{Plan, Reply, plan};
use crate::candidate::tests::node;
use crate::readiness::tests::{pass, status, two_sites};
use crate::view::MemberView;

/// A request on n2 of [`two_sites`], and the group around it.
struct Session {
    view: MemberView,
    pending: Pending,
    answering: Vec<u32>,
    has_leader: bool,
    is_stopping: bool,
    is_awaited: bool,
    /// The commands that were proposed, each with the time since the request.
    proposed: Vec<(u64, Command)>,
    age: u64,
}

impl Session {
    fn new(plan: impl Fn(&GroupState) -> Plan) -> Session {
        let view = two_sites(2);
        let Plan::Propose(command, goal) = plan(view.state.as_ref().unwrap()) else {
            panic!("there is nothing to propose");
        };
        Session {
            pending: Pending::new(view.now, Some(command), goal),
            view,
            answering: (1..=6).collect(),
            has_leader: true,
            is_stopping: false,
            is_awaited: true,
            proposed: Vec::new(),
            age: 0,
        }
    }

    fn switchover(target: &str) -> Session {
        Session::new(|state| plan::switchover(state, Some(target)).unwrap())
    }

    fn state(&mut self) -> &mut GroupState {
        self.view.state.as_mut().unwrap()
    }

    /// Steps ten times a second, until the request ends or the time is over. Every proposal is lost.
    fn run(&mut self, millis: u64) -> Step {
        for _ in 0..millis / 100 {
            let step = self.pending.step(Situation {
                now: self.view.now,
                state: self.view.state.as_ref().unwrap(),
                view: &self.view,
                has_leader: self.has_leader,
                is_stopping: self.is_stopping,
                is_awaited: self.is_awaited,
            });
            match step {
                Step::Propose(command) if self.has_leader => {
                    self.pending.proposed(self.view.now);
                    self.proposed.push((self.age, command));
                }
                Step::Propose(_) | Step::Wait => {}
                ended => return ended,
            }
            pass(&mut self.view, 100, &self.answering);
            self.age += 100;
        }
        Step::Wait
    }

    /// The error with which the request ends, and when.
    fn error(&mut self) -> (String, u64) {
        match self.run(200_000) {
            Step::Finish(Err(error)) => (error.message, self.age),
            other => panic!("{other:?}"),
        }
    }

    fn begin(&mut self, target: u32) {
        self.state().switchover = Some(Switchover {
            target: Some(node(target)),
            fenced: None,
        });
    }

    fn confirm(&mut self, primary: u32) {
        let state = self.state();
        state.switchover = None;
        state.epoch.number += 1;
        state.primary_state = PrimaryState::Confirmed {
            node: node(primary),
            timeline: Timeline(2),
        };
    }
}

const TIMED_OUT: &str = "timed out waiting for the group's decision";

#[test]
fn a_change_is_proposed_until_the_state_has_it_or_a_minute_is_over() {
    let mut session = Session::new(|state| plan::set_paused(state, true));
    assert_eq!(session.run(1_300), Step::Wait);
    assert_eq!(
        session.proposed,
        [0, 600, 1_200].map(|at| (at, Command::SetPaused(true)))
    );
    session.state().paused = true;
    assert_eq!(session.run(100), Step::Finish(Ok(Reply::Flag(true))));
    let mut lost = Session::new(|state| plan::set_paused(state, true));
    assert_eq!(lost.error(), (TIMED_OUT.to_owned(), 60_100));
}

#[test]
fn a_switchover_that_has_begun_is_not_proposed_again() {
    let mut session = Session::switchover("n3");
    session.run(100);
    session.begin(3);
    assert_eq!(session.run(100_000), Step::Wait);
    assert_eq!(session.proposed.len(), 1);
    session.confirm(3);
    let reply = Reply::Message("node \"n3\" is primary in epoch 3".to_owned());
    assert_eq!(session.run(100), Step::Finish(Ok(reply)));
}

#[test]
fn a_switchover_fails_if_it_is_canceled_or_another_member_takes_over() {
    let after = |change: fn(&mut Session)| {
        let mut session = Session::switchover("n3");
        session.run(100);
        session.begin(3);
        session.run(100);
        change(&mut session);
        (session.error().0, session.proposed.len())
    };
    assert_eq!(
        after(|session| session.state().switchover = None),
        ("the switchover was canceled".to_owned(), 1)
    );
    assert_eq!(
        after(|session| session.confirm(2)),
        ("node \"n3\" did not become the primary".to_owned(), 1)
    );
    assert_eq!(after(|_| {}), (TIMED_OUT.to_owned(), 1));
}

#[test]
fn a_switchover_that_is_never_seen_to_begin_is_given_up() {
    let mut session = Session::switchover("n3");
    assert_eq!(session.error(), ("the switchover was canceled".to_owned(), 3_900));
    assert_eq!(session.proposed.len(), 4);
    let mut leaderless = Session::switchover("n3");
    leaderless.has_leader = false;
    assert_eq!(leaderless.error(), (TIMED_OUT.to_owned(), 10_100));
}

#[test]
fn a_member_that_is_cut_off_does_not_call_a_switchover_canceled() {
    let mut session = Session::switchover("n3");
    session.run(2_000);
    session.has_leader = false;
    assert_eq!(session.run(10_000), Step::Wait);
    session.has_leader = true;
    assert_eq!(session.run(1_000), Step::Wait, "its log may be behind");
    session.confirm(3);
    assert!(matches!(session.run(100), Step::Finish(Ok(_))));
}

#[test]
fn a_switchover_is_not_proposed_for_a_target_that_is_not_ready() {
    let mut silent = Session::switchover("n3");
    silent.view.peers.remove(&node(3));
    silent.answering.retain(|number| *number != 3);
    assert_eq!(
        silent.error(),
        ("the target node cannot take over".to_owned(), 3_000)
    );
    let mut without_slots = Session::switchover("n3");
    status(&mut without_slots.view, 3).has_slot_copies = false;
    assert_eq!(
        without_slots.error().0,
        "switchover would lose logical replication slots"
    );
    assert!(silent.proposed.is_empty() && without_slots.proposed.is_empty());
}

#[test]
fn a_session_that_leaves_withdraws_a_switch_that_still_moves_votes() {
    let withdrawal = |is_widened: bool| {
        let mut session = Session::switchover("n4");
        session.run(100);
        assert!(matches!(
            session.proposed[..],
            [(0, Command::BeginRegionSwitch { .. })]
        ));
        session
            .state()
            .entries
            .replace(SWITCH_TARGET, None, Some("4"))
            .unwrap();
        if is_widened {
            session.begin(4);
        }
        session.is_awaited = false;
        session.run(100)
    };
    assert!(matches!(
        withdrawal(false),
        Step::Abandon(Some(Command::CancelSwitchover { .. }))
    ));
    assert_eq!(withdrawal(true), Step::Abandon(None));
}

#[test]
fn a_session_is_answered_before_its_server_stops() {
    let mut session = Session::switchover("n3");
    session.view.me = node(1);
    session.run(100);
    session.is_stopping = true;
    assert_eq!(session.run(100), Step::Wait, "it stops for another reason");
    session.begin(3);
    let reply = Reply::Message("the switchover has begun; this server will become a standby".to_owned());
    assert_eq!(session.run(100), Step::Finish(Ok(reply)));
}

#[test]
fn a_switchover_names_the_setting_that_would_stop_or_weaken_commits() {
    // Only n3 confirms commits, and no member could confirm its own.
    let with_one_copy = |sync_strict: bool| {
        let mut session = Session::switchover("n3");
        let state = session.state();
        state.settings.sync_strict = sync_strict;
        [1, 2]
            .into_iter()
            .for_each(|number| state.members.get_mut(&node(number)).unwrap().nosync = true);
        session
    };
    let mut strict = with_one_copy(true);
    assert!(
        strict.view.explain()[2]
            .reason
            .contains("if it becomes primary, commits stop, because sync_strict is on")
    );
    let Step::Finish(Err(error)) = strict.run(10_000) else {
        panic!("writes would stop")
    };
    assert!(
        error.detail.contains("sync_strict is on") && strict.proposed.is_empty(),
        "{error:?}"
    );
    let mut lenient = with_one_copy(false);
    lenient.run(100);
    lenient.confirm(3);
    let Step::Finish(Ok(Reply::Message(text))) = lenient.run(100) else {
        panic!("it has not ended")
    };
    assert!(
        text.contains("sync_strict is off: sync_count asks for 1 standby in the primary's region"),
        "{text}"
    );
}

#[test]
fn a_request_that_cannot_succeed_is_refused_at_once() {
    let mut state = two_sites(2).state.unwrap();
    let refusal = |state: &GroupState, target| plan::switchover(state, target).unwrap_err().message;
    assert_eq!(
        refusal(&state, Some("n1")),
        "the target node is already the primary"
    );
    assert_eq!(
        refusal(&state, Some("x")),
        "node \"x\" is not a member of the group"
    );
    assert!(plan::schedule(&state, Some("x"), PgTimestamp(1)).is_err());
    assert_eq!(
        plan::set_member(&state, node(2), "priority", "1001")
            .unwrap_err()
            .sqlstate,
        "22023"
    );
    assert_eq!(
        plan::set_member(&state, node(2), "nosync", "off"),
        Ok(Plan::Done(Reply::Flag(true)))
    );
    state.settings.failover_scope = FailoverScope::Group;
    state.primary_state = PrimaryState::Vacant {
        clean: None,
        wanted: None,
    };
    assert_eq!(
        refusal(&state, None),
        "cannot switch over while the group is choosing a primary"
    );
}
