//! The steps before a member's shutdown, which keep it from costing a transaction.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::children::{self, Child};
use super::options::{Address, Member};
use super::volume::Volume;
use super::{log, monitor, peers, router};
use crate::error::{Cause, Error, Result};
use crate::output;
use crate::server::Server;
use crate::session::{self, POLL_INTERVAL};

/// Each step is cut short by its timeout, by a second signal and by the server's end.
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
    if !connection.exists("SELECT FROM ha.status WHERE is_local AND role = 'primary'", &[])? {
        return Ok(());
    }
    let sql = "SELECT e.node_name FROM ha.explain_failover() e JOIN ha.status s USING (node_name) \
                WHERE e.eligible AND NOT s.is_local ORDER BY e.priority DESC, e.bytes_behind, e.node_name";
    // The group may have grown since this member got its list of peers.
    let nodes = session::read_nodes(&connection)?;
    let (mut names, mut addresses) = (Vec::new(), Vec::new());
    for row in connection.query(sql, &[])?.iter() {
        let node = nodes.iter().find(|node| node.name == row.text("node_name"));
        if let Some((node, Ok(address))) = node.map(|node| (node, Address::parse(&node.address(), 5432))) {
            names.push(&node.name);
            addresses.push(address);
        }
    }
    let mut failure: Option<Error> = None;
    for (name, (address, answer)) in names.into_iter().zip(peers::ask(&addresses)) {
        if !answer.is_ok_and(|report| report.is_ready) {
            continue;
        }
        log(&format!("switching over to node \"{name}\""));
        match connection.execute("SELECT ha.switchover($1)", &[name]) {
            Err(error) if error.cause != Cause::ConnectionLost => failure = Some(error),
            _ => {
                // Until then the successor may still need this server's last WAL, or its vote.
                while peers::fetch(&address.host, address.own_port()).is_ok_and(|peer| !peer.is_primary) {
                    std::thread::sleep(POLL_INTERVAL);
                }
                return Ok(());
            }
        }
    }
    failure.map_or(Ok(()), Err)
}
