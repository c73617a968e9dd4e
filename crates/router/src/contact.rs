//! Contact: what the router can tell by its own clock, whatever has become of its server's processes and disk.
//!
//! A topology is only as new as the controller that described it. So the router checks it against the mapped lease and
//! against the time since a majority was reached, and notices when the controller falls silent.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use pg_ha_router_api::lease;
use pg_ha_router_api::status::Status;
use pg_ha_router_api::topology::{Role, Topology};

use crate::host::{Host, lock};
use crate::system::{self, SharedWord};

/// The agent passes on the controller's answer at least once a second.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Contact(Mutex<State>);

#[derive(Default)]
struct State {
    /// The topology as a controller has described it.
    offered: Topology,
    /// The word of the server's fence, while there is an agent.
    lease: Option<SharedWord>,
    /// The `controller_seen_at` of the last status.
    controller_seen_at: i64,
    /// When that last changed, and the members to ask if it stays. None once they are being asked.
    heard: Option<(Instant, BTreeMap<u32, String>)>,
    /// When the controller's last news of the majority came, and for how long that had been silent then.
    majority: Option<(Instant, Duration)>,
    /// When another member last showed the router a majority.
    answered_at: Option<Instant>,
}

impl State {
    /// For how long neither the controller nor the router has reached a majority. They can disagree for good: a member
    /// that a forced promotion has left behind is heard by nobody, while its router follows the new primary.
    fn silence(&self) -> Option<Duration> {
        let of_controller = self.majority.map(|(at, before)| before + at.elapsed());
        let of_router = self.answered_at.map(|at| at.elapsed());
        of_controller.into_iter().chain(of_router).min()
    }
}

impl Contact {
    /// Maps the lease of a server that has sent its settings.
    pub(crate) fn attach(&self, host: &Host) {
        lock(&self.0).lease = host.config().lease_file.as_deref().and_then(|path| {
            SharedWord::open(path)
                .inspect_err(|error| host.log(format!("could not map the lease in \"{path}\": {error}")))
                .ok()
        });
    }

    /// The agent has gone. The next postmaster has another page.
    pub(crate) fn detach(&self) {
        let mut state = lock(&self.0);
        (state.lease, state.heard) = (None, None);
    }

    /// Returns whether the status has news from the controller. Otherwise the agent has repeated its last answer.
    pub(crate) fn note_status(&self, Status { group, server }: &Status) -> bool {
        let (mut state, now) = (lock(&self.0), Instant::now());
        let is_news = state.controller_seen_at != server.controller_seen_at;
        if is_news {
            state.controller_seen_at = server.controller_seen_at;
            state.heard = Some((now, group.dsns.clone()));
            state.majority = Some((now, Duration::from_millis(group.cut_off_ms)));
        }
        is_news
    }

    /// Another member has answered with this topology, in place of the own controller.
    pub(crate) fn note_answer(&self, topology: &Topology) {
        let reached = topology.members.iter().filter(|member| member.reachable).count();
        if topology.primary.is_some() || 2 * reached > topology.members.len() {
            lock(&self.0).answered_at = Some(Instant::now());
        }
    }

    /// The other members' connection strings, once, when the controller has fallen silent.
    pub(crate) fn take_silence(&self) -> Option<BTreeMap<u32, String>> {
        let mut state = lock(&self.0);
        let (_, dsns) = state
            .heard
            .take_if(|(at, _)| at.elapsed() >= CONTROLLER_TIMEOUT)?;
        Some(dsns)
    }

    /// Gives the host this topology or else the last one, as far as it holds now. Returns whether that is a change.
    pub(crate) fn apply(&self, offered: Option<Topology>, host: &Host) -> bool {
        // Held to the end, so that an older topology never overwrites a newer one.
        let mut state = lock(&self.0);
        if let Some(offered) = offered {
            state.offered = offered;
        }
        let mut topology = state.offered.clone();
        let word = state.lease.as_ref().map_or(lease::OPEN, SharedWord::load);
        if lease::is_fenced(word, system::boottime_ms()) {
            fence(&mut topology);
        }
        let limit = Duration::from_millis(host.config().refuse_after_ms);
        if !limit.is_zero() && state.silence().is_some_and(|silence| silence >= limit) {
            cut_off(&mut topology);
        }
        match (host.topology().is_cut_off, topology.is_cut_off) {
            (false, true) => host.log("refusing clients: cut off from the group"),
            (true, false) => host.log("accepting clients again"),
            _ => {}
        }
        host.set_topology(topology)
    }
}

/// The own server accepts no commits.
fn fence(topology: &mut Topology) {
    let local = topology.local;
    topology.primary.take_if(|primary| *primary == local);
    for member in &mut topology.members {
        if member.id == local && member.role == Role::Primary {
            "fenced".clone_into(&mut member.state);
        }
    }
}

/// No majority has been reached for `ha.router_refuse_after`. An own server that still accepts commits is proof of one.
fn cut_off(topology: &mut Topology) {
    let local = topology.local;
    if topology.primary == Some(local) {
        return;
    }
    topology.is_cut_off = true;
    let primary = topology.primary.take();
    for member in &mut topology.members {
        member.reachable &= Some(member.id) != primary;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_controller_without_a_majority_does_not_undo_the_answer_of_another_member() {
        let (contact, hour) = (Contact::default(), Duration::from_secs(3600));
        let is_cut_off_after_status = |seen_at| {
            let mut status = Status::default();
            status.server.controller_seen_at = seen_at;
            status.group.cut_off_ms = hour.as_millis() as u64;
            assert!(contact.note_status(&status));
            lock(&contact.0).silence().unwrap() >= hour
        };
        assert!(is_cut_off_after_status(1));
        contact.note_answer(&Topology {
            primary: Some(4),
            ..Topology::default()
        });
        assert!(!is_cut_off_after_status(2));
    }
}
