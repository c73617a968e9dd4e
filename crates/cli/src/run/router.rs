//! The member's router, through its control socket.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use pg_ha_router_api::message::{self, FromRouter, SOCKET_FILE, Service, ToRouter};

const TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the router. `None` if none answers.
fn query(state_directory: &Path, question: &ToRouter) -> Option<FromRouter> {
    // The directory's own path may be longer than a socket address.
    let directory = File::open(state_directory).ok()?;
    let path = format!("/proc/self/fd/{}/{SOCKET_FILE}", directory.as_raw_fd());
    let mut socket = UnixStream::connect(path).ok()?;
    socket.set_read_timeout(Some(TIMEOUT)).ok()?;
    socket.write_all(&message::encode(question)).ok()?;
    let mut line = String::new();
    BufReader::new(socket).read_line(&mut line).ok()?;
    serde_json::from_str(&line).ok()
}

pub(super) fn takes_clients(state_directory: &Path) -> bool {
    let Some(FromRouter::Ports(ports)) = query(state_directory, &ToRouter::Ports) else {
        return false;
    };
    ports
        .iter()
        .any(|port| port.service == Service::ReadWrite && port.open.is_some())
}

/// Has it take no more clients and end those it has between transactions. Returns how many are left.
pub(super) fn close(state_directory: &Path) -> usize {
    match query(state_directory, &ToRouter::Close) {
        Some(FromRouter::Clients(clients)) => clients.len(),
        _ => 0,
    }
}
