//! The steps before a member's shutdown, which keep it from costing a transaction.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::children::{self, Child};
use super::log::log;
use super::member::{Address, Member};
use super::volume::Volume;
use super::{monitor, peers, router};
use crate::cluster::connection::Connection;
use crate::cluster::session::{self, POLL_INTERVAL};
use crate::host::server::Server;
use crate::terminal::error::{Cause, Error, Result};
use crate::terminal::output;

/// How long to wait for a successor. Just after a change of primary, no standby can take over yet.
const CANDIDATE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(500);

/// Lets the clients finish, and switches over. Each step is cut short by its timeout, by a second signal and by the
/// server's end.
pub(super) fn prepare(member: &Arc<Member>, volume: &Volume, postmaster: &mut Child) {
    let mut wait = |limit: Duration, is_done: &mut dyn FnMut() -> bool| {
        let began = Instant::now();
        while began.elapsed() < limit && children::stop_requests() < 2 && postmaster.status().is_none() {
            if is_done() {
                return true;
            }
            std::thread::sleep(children::TICK);
        }
        false
    };
    wait(member.stop_delay, &mut || false);
    let mut left = 0;
    wait(member.stop_timeout, &mut || {
        left = router::close(&volume.state);
        left == 0
    });
    if left > 0 {
        output::warn(&format!(
            "{left} clients of the router have not finished their transactions"
        ));
    }
    // In a thread, because a frozen server would never answer.
    let mut switchover = None;
    let is_done = wait(member.stop_timeout, &mut || {
        let thread = switchover.get_or_insert_with(|| {
            let (member, server) = (Arc::clone(member), volume.server());
            std::thread::spawn(move || hand_over(&member, &server))
        });
        thread.is_finished()
    });
    match switchover.map(|thread| is_done.then(|| thread.join())) {
        Some(Some(Ok(Err(error)))) => output::warn(&format!("could not switch over: {}", error.message)),
        Some(None) => output::warn("stopping without waiting for a switchover"),
        _ => {}
    }
}

/// If the server is the primary, makes another member that.
fn hand_over(member: &Member, server: &Server) -> Result<()> {
    let Ok(connection) = monitor::connect(member, server) else {
        return Ok(());
    };
    let began = Instant::now();
    while connection.exists("SELECT FROM ha.status WHERE is_local AND role = 'primary'", &[])? {
        let standbys = standbys(&connection)?;
        let addresses: Vec<Address> = standbys.iter().map(|(_, address)| address.clone()).collect();
        let mut failure = Error::new("every standby is down or stopping");
        let mut has_candidate = false;
        for ((name, address), (_, answer)) in standbys.iter().zip(peers::ask(&addresses)) {
            let Some(report) = answer.ok().filter(|report| !report.is_stopping) else {
                continue;
            };
            has_candidate = true;
            if !report.is_ready {
                failure = Error::new(format!("node \"{name}\" is not ready"));
                continue;
            }
            log(&format!("switching over to node \"{name}\""));
            match connection.execute("SELECT ha.switchover($1)", &[name]) {
                Err(error) if error.cause != Cause::ConnectionLost => failure = error,
                _ => {
                    // Until then the successor may still need this server's last WAL, or its vote.
                    while peers::fetch(&address.host, address.own_port()).is_ok_and(|peer| !peer.is_primary) {
                        std::thread::sleep(POLL_INTERVAL);
                    }
                    return Ok(());
                }
            }
        }
        if standbys.is_empty() {
            break;
        }
        if !has_candidate || began.elapsed() > CANDIDATE_TIMEOUT {
            return Err(failure);
        }
        std::thread::sleep(RETRY);
    }
    Ok(())
}

/// The standbys that may become primary, the best first. They come from the catalog, since the group may have grown
/// after this member got its list of peers. A switchover, unlike a failover, does not need one that is eligible.
/// It needs one with a vote, or a container's stop would move the primary to another site.
fn standbys(connection: &Connection) -> Result<Vec<(String, Address)>> {
    let sql = "SELECT e.node_name FROM ha.explain_failover() e JOIN ha.status s USING (node_name) \
                 JOIN ha.nodes n USING (node_name) \
                WHERE s.role <> 'witness' AND e.priority > 0 AND NOT s.is_local \
                  AND (n.options ->> 'nofailover')::boolean IS NOT TRUE \
                  AND (to_jsonb(s) ->> 'votes')::boolean IS NOT FALSE \
                ORDER BY e.eligible DESC, e.priority DESC, e.bytes_behind, e.node_name";
    let nodes = session::read_nodes(connection)?;
    let rows = connection.query(sql, &[])?;
    let standbys = rows.iter().filter_map(|row| {
        let node = nodes.iter().find(|node| node.name == row.text("node_name"))?;
        Some((node.name.clone(), Address::parse(&node.address(), 5432).ok()?))
    });
    Ok(standbys.collect())
}
