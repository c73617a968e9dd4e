//! The steps before a member's shutdown, which keep it from costing a transaction.

use std::time::{Duration, Instant};

use super::children::{self, Child};
use super::log::log;
use super::member::Member;
use super::volume::Volume;
use super::{peers, router};
use crate::cluster::planned_stop;
use crate::setup::decision::PeerState;
use crate::terminal::output;

/// Lets the router's clients finish, and has the member hand over its work. Each step is cut short by its timeout, by a
/// second signal and by the server's end.
pub(super) fn prepare(member: &Member, volume: &Volume, postmaster: &mut Child) {
    let mut has_time = |began: Instant, limit: Duration| {
        began.elapsed() < limit && children::stop_requests() < 2 && postmaster.status().is_none()
    };
    let began = Instant::now();
    while has_time(began, member.stop_delay) {
        std::thread::sleep(children::TICK);
    }
    let began = Instant::now();
    let mut left = 0;
    while has_time(began, member.stop_timeout) {
        left = router::close(&volume.state);
        if left == 0 {
            break;
        }
        std::thread::sleep(children::TICK);
    }
    if left > 0 {
        output::warn(&format!(
            "{left} clients of the router have not finished their transactions"
        ));
    }
    let began = Instant::now();
    if !has_time(began, member.stop_timeout)
        || !planned_stop::is_offered(&volume.state)
        || are_all_stopping(member)
    {
        return;
    }
    // It takes no turn: the container has only seconds, and its orchestrator stops one member at a time.
    let goes_on = || has_time(began, member.stop_timeout);
    if let Err(error) = planned_stop::hand_over(&volume.state, None, goes_on, log) {
        output::warn(&format!("stopping without a handover: {}", error.message));
    } else if began.elapsed() >= member.stop_timeout {
        output::warn("stopping without waiting for the handover");
    }
}

/// Whether the whole group is being shut down, so that its primary should not change.
fn are_all_stopping(member: &Member) -> bool {
    let answers = peers::ask(&member.other_peers()).into_iter();
    let running: Vec<PeerState> = answers.filter_map(|(_, answer)| answer.ok()).collect();
    !running.is_empty() && running.iter().all(|peer| peer.is_stopping)
}
