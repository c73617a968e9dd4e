//! The [roll call](pg_ha_model::roll_call): a node tells an absent node's host that the cluster runs, so that a reinstalled
//! host founds no second one.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use pg_ha_model::Conninfo;
use pg_ha_model::roll_call::GREETING;

use crate::pg::thread::Job;

/// The shortest time between two calls to one address.
pub(crate) const INTERVAL: Duration = Duration::from_millis(400);
const TIMEOUT: Duration = Duration::from_secs(1);

/// The last call to each address, and when it began.
#[derive(Default)]
pub(crate) struct RollCall(BTreeMap<String, (Job<()>, Instant)>);

impl RollCall {
    /// Begins a call with these `words` between two connection strings, unless one is under way or was made just now.
    pub(crate) fn call(&mut self, words: &'static str, from: &str, to: &str) {
        self.0
            .retain(|_, (job, began)| !job.is_finished() || began.elapsed() < INTERVAL);
        let Some((from, to)) = address(from).zip(address(to).filter(|to| !self.0.contains_key(to))) else {
            return;
        };
        let key = to.clone();
        // An absent host is the usual outcome, which the caller's own connection reports.
        let job = Job::start(move || _ = speak(&format!("{words}{from}"), &to));
        self.0.extend(job.map(|job| (key, (job, Instant::now()))));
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

fn speak(text: &str, to: &str) -> io::Result<()> {
    let mut addresses = to.to_socket_addrs()?;
    let socket = addresses.find_map(|address| TcpStream::connect_timeout(&address, TIMEOUT).ok());
    let mut socket = socket.ok_or(io::ErrorKind::TimedOut)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let mut greeting = [0; GREETING.len()];
    socket.read_exact(&mut greeting)?;
    if greeting == GREETING {
        socket.write_all(text.as_bytes())?;
    }
    Ok(())
}
