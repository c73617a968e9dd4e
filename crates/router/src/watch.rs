//! The watch: while its own server is down or its controller is silent, the router polls the other members for the topology
//! and believes the highest epoch. A wrong belief is harmless, because a deposed primary's fence rejects commits.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pg_ha_router_api::topology::Topology;

use crate::app::{self, App};
use crate::host::lock;
use crate::libpq::Connection;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Another member's view of the same epoch is taken once the current source has been silent for this long.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Watch(Mutex<State>);

#[derive(Default)]
struct State {
    /// Counts the starts and stops. A thread of an earlier round exits.
    round: u64,
    /// The member whose view is in use, and when it last answered.
    source: Option<(u32, Instant)>,
}

impl State {
    fn current_source(&self) -> Option<u32> {
        let (member, at) = self.source?;
        (at.elapsed() < SOURCE_TIMEOUT).then_some(member)
    }
}

impl Watch {
    /// Begins to poll these members.
    pub(crate) fn start(&self, app: &Arc<App>, dsns: BTreeMap<u32, String>) {
        let mut state = lock(&self.0);
        state.round += 1;
        for (member, dsn) in dsns {
            let (shared, round) = (Arc::clone(app), state.round);
            if let Err(error) = app::spawn("watch", move || poll(&shared, round, member, &dsn)) {
                app.host.log(format!("could not watch node {member}: {error}"));
            }
        }
    }

    /// Ends the watch unless the own server, which has just started or resumed, knows less than the others. Returns whether it did.
    pub(crate) fn yields_to(&self, own: &Topology) -> bool {
        let mut state = lock(&self.0);
        let yields = own.primary.is_some() || state.current_source().is_none();
        if yields {
            state.round += 1;
            state.source = None;
        }
        yields
    }
}

fn poll(app: &App, round: u64, member: u32, dsn: &str) {
    let (mut connection, mut logged) = (None, false);
    while lock(&app.watch.0).round == round {
        match fetch(&mut connection, dsn) {
            Ok(topology) => {
                adopt(app, round, member, topology);
                std::thread::sleep(POLL_INTERVAL);
            }
            Err(error) => {
                if !std::mem::replace(&mut logged, true) {
                    app.host
                        .log(format!("could not get the topology from node {member}: {error}"));
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
        }
    }
}

fn fetch(kept: &mut Option<Connection>, dsn: &str) -> Result<Topology, String> {
    let mut connection = kept.take().map_or_else(|| Connection::open(dsn), Ok)?;
    let answer = connection.value(c"SELECT ha.router_topology()", None)?;
    *kept = Some(connection);
    serde_json::from_str(&answer).map_err(|error| error.to_string())
}

fn adopt(app: &App, round: u64, member: u32, mut topology: Topology) {
    // Held to the end, so that the agent's topology is never overwritten after the watch has yielded.
    let mut state = lock(&app.watch.0);
    let current = app.host.topology();
    topology.local = current.local;
    if state.round == round
        && is_preferred(
            &topology,
            &current,
            state.current_source().is_none_or(|id| id == member),
        )
    {
        state.source = Some((member, Instant::now()));
        app.contact.note_answer(&topology);
        app.route_by(topology);
    }
}

/// Staying with one source within an epoch keeps the topology from flapping between views of different age.
fn is_preferred(offered: &Topology, current: &Topology, from_source: bool) -> bool {
    let rank = |topology: &Topology| (topology.epoch, topology.primary.is_some());
    let knows_more =
        rank(offered) > rank(current) && (offered.epoch > current.epoch || names_another(offered));
    offered.local_member().is_some() && (knows_more || from_source && offered.epoch >= current.epoch)
}

/// A view that names another server than ours as primary is not a leftover from before ours stopped.
fn names_another(topology: &Topology) -> bool {
    topology.primary != Some(topology.local)
}

#[cfg(test)]
mod tests {
    use pg_ha_router_api::topology::Member;

    use super::*;

    fn view(epoch: u64, primary: Option<u32>) -> Topology {
        Topology {
            epoch: (1, epoch),
            local: 1,
            primary,
            members: vec![Member {
                id: 1,
                ..Member::default()
            }],
            ..Topology::default()
        }
    }

    #[test]
    fn the_highest_epoch_wins_and_one_source_is_kept_within_it() {
        assert!(is_preferred(&view(3, None), &view(2, Some(1)), false));
        assert!(!is_preferred(&view(2, Some(1)), &view(3, None), true));
        assert!(is_preferred(&view(3, Some(2)), &view(3, None), false));
        assert!(!is_preferred(&view(3, None), &view(3, Some(2)), false));
        assert!(is_preferred(&view(3, None), &view(3, Some(2)), true));
        assert!(!is_preferred(&view(2, Some(1)), &view(2, None), false));
        assert!(
            !is_preferred(&Topology::default(), &view(0, None), true),
            "it has left the group"
        );
    }
}
