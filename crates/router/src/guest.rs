//! The guest: while the clients are moved to another group, the router polls that group's members for their topology.
//! Each poll also reports the drains that it has fulfilled, so that a switchover there waits for this router too.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pg_ha_router_api::status::GroupStatus;
use pg_ha_router_api::topology::{Guest, Topology};

use crate::app::{self, App};
use crate::host::lock;
use crate::libpq::Connection;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Another member's view of the same epoch is taken once the current source has been silent for this long.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(1);

/// A group's name, and the connection strings of its members.
type Target = (String, BTreeMap<u32, String>);

#[derive(Default)]
pub(crate) struct GuestState(Mutex<State>);

#[derive(Default)]
struct State {
    /// The group that the agent named last.
    known: Option<Target>,
    polled: Option<Target>,
    /// Counts the starts and stops. A thread of an earlier round exits.
    round: u64,
    /// The member whose view is in use, and when it last answered.
    source: Option<(u32, Instant)>,
}

impl GuestState {
    /// Keeps the connection strings, which only the agent knows.
    pub(crate) fn learn(&self, status: &GroupStatus) {
        if let Some(moved) = &status.topology.moved {
            lock(&self.0).known = Some((moved.to.group.clone(), status.moved_dsns.clone()));
        }
    }

    /// Starts or ends the polling, as the topology demands.
    pub(crate) fn reconcile(&self, app: &Arc<App>) {
        let topology = app.host.topology();
        let moved = topology.moved.as_ref().filter(|_| app.proxy.get().is_some());
        let mut state = lock(&self.0);
        let wanted = state.known.as_ref();
        let wanted = wanted.filter(|(group, _)| moved.is_some_and(|moved| moved.to.group == *group));
        if wanted == state.polled.as_ref() {
            return;
        }
        state.polled = wanted.cloned();
        (state.round, state.source) = (state.round + 1, None);
        let Some((group, dsns)) = state.polled.clone() else {
            return;
        };
        for (member, dsn) in dsns {
            let (shared, round, name) = (Arc::clone(app), state.round, group.clone());
            if let Err(error) = app::spawn("guest", move || poll(&shared, round, &name, member, &dsn)) {
                app.host
                    .log(format!("could not watch group \"{group}\": {error}"));
            }
        }
    }
}

fn poll(app: &App, round: u64, group: &str, member: u32, dsn: &str) {
    let (mut connection, mut logged) = (None, false);
    while lock(&app.guest_state.0).round == round {
        match fetch(app, &mut connection, group, dsn) {
            Ok(topology) => {
                adopt(app, round, member, topology);
                logged = false;
                std::thread::sleep(POLL_INTERVAL);
            }
            Err(error) => {
                if !std::mem::replace(&mut logged, true) {
                    app.host.log(format!(
                        "could not get the topology of group \"{group}\" from node {member}: {error}"
                    ));
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
        }
    }
}

fn fetch(app: &App, kept: &mut Option<Connection>, group: &str, dsn: &str) -> Result<Topology, String> {
    let mut connection = kept.take().map_or_else(|| Connection::open(dsn), Ok)?;
    let own = app.host.topology();
    let guest = Guest {
        group: own.group.clone(),
        name: own
            .local_member()
            .map(|member| member.name.clone())
            .unwrap_or_default(),
        drained: app.host.drained_requests(),
    };
    // JSON has no zero byte.
    let guest = CString::new(serde_json::to_vec(&guest).unwrap_or_default()).unwrap_or_default();
    let answer = connection.value(c"SELECT ha.router_guest($1)", Some(&guest))?;
    *kept = Some(connection);
    match serde_json::from_str::<Topology>(&answer).map_err(|error| error.to_string())? {
        topology if topology.group == group && topology.local != 0 => Ok(topology.into_foreign(&own)),
        _ => Err("the server is not a member of that group".to_owned()),
    }
}

fn adopt(app: &App, round: u64, member: u32, offered: Topology) {
    // Held to the end, so that an older view never overwrites a newer one.
    let mut state = lock(&app.guest_state.0);
    let from_source = state
        .source
        .is_none_or(|(source, at)| source == member || at.elapsed() >= SOURCE_TIMEOUT);
    let topology = app.host.topology();
    let current = topology.moved.as_ref().filter(|_| state.round == round);
    if current.is_some_and(|current| is_preferred(&offered, &current.to, from_source)) {
        state.source = Some((member, Instant::now()));
        if app.host.set_other_group(offered) {
            app.notify_proxy();
        }
    }
}

/// Within an epoch the primary's own view is the freshest. Otherwise one source is kept, so that the view does not flap.
fn is_preferred(offered: &Topology, current: &Topology, from_source: bool) -> bool {
    let from_primary = offered.primary == Some(offered.local);
    offered.epoch > current.epoch || offered.epoch == current.epoch && (from_source || from_primary)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(local: u32, epoch: u64, primary: Option<u32>) -> Topology {
        Topology {
            epoch: (1, epoch),
            local,
            primary,
            ..Topology::default()
        }
    }

    #[test]
    fn the_highest_epoch_wins_and_within_it_the_primary() {
        assert!(is_preferred(&view(2, 3, None), &view(1, 2, Some(1)), false));
        assert!(!is_preferred(&view(1, 2, Some(1)), &view(2, 3, None), true));
        assert!(is_preferred(&view(3, 3, Some(3)), &view(2, 3, None), false));
        assert!(!is_preferred(&view(2, 3, Some(3)), &view(3, 3, Some(3)), false));
        assert!(is_preferred(&view(3, 3, None), &view(3, 3, Some(3)), true));
    }
}
