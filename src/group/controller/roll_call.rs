//! The [roll call](pg_ha_model::roll_call): the controller tells each absent member's host that the group runs, so that a
//! reinstalled host founds no second one.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use pg_ha_model::roll_call::{CALL, GREETING};
use pg_ha_model::{Conninfo, NodeId};

use super::View;
use super::transport::Peer;
use crate::pg::thread::Job;

const INTERVAL: Duration = Duration::from_millis(400);
const TIMEOUT: Duration = Duration::from_secs(1);

/// The last call to each member, and when it began.
#[derive(Default)]
pub(super) struct RollCall(BTreeMap<NodeId, (Job<()>, Instant)>);

impl RollCall {
    pub(super) fn step(&mut self, view: &View, peers: &BTreeMap<NodeId, Peer>) {
        self.0
            .retain(|_, (job, began)| !job.is_finished() || began.elapsed() < INTERVAL);
        for (node, peer) in peers {
            if !peer.was_greeted() || self.0.contains_key(node) {
                continue;
            }
            let own = view.local.as_ref();
            let own = own.and_then(|local| local.state()?.members.get(&local.me.node));
            let Some((from, to)) = own.and_then(|own| address(&own.dsn).zip(address(&peer.dsn))) else {
                continue;
            };
            // An absent host is the usual outcome, and the transport reports that.
            let job = Job::start(move || _ = call(&from, &to));
            self.0.extend(job.map(|job| (*node, (job, Instant::now()))));
        }
    }
}

/// The first host and port of a connection string, as `host:port`.
fn address(dsn: &str) -> Option<String> {
    let dsn = Conninfo::parse(dsn).ok()?;
    let first = |keyword| dsn.get(keyword)?.split(',').next();
    let host = first("hostaddr").or(first("host"))?;
    let port = first("port").unwrap_or("5432");
    Some(if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    })
}

fn call(from: &str, to: &str) -> io::Result<()> {
    let mut addresses = to.to_socket_addrs()?;
    let socket = addresses.find_map(|address| TcpStream::connect_timeout(&address, TIMEOUT).ok());
    let mut socket = socket.ok_or(io::ErrorKind::TimedOut)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let mut greeting = [0; GREETING.len()];
    socket.read_exact(&mut greeting)?;
    if greeting == GREETING {
        socket.write_all(format!("{CALL}{from}").as_bytes())?;
    }
    Ok(())
}
