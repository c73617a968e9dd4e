//! The roll call: how an empty founder learns that its group still runs at another site, which its variables do not name.
//!
//! The members of a further site keep connecting to each member that is absent, on the server's port, since only that is sure to
//! be open between sites. A founder listens there for a while first. It speaks first, which a server never does, so no server
//! has anything to log.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use pg_ha_model::roll_call::{CALL, GREETING};

use super::log::log;
use super::member::{Address, Member};
use super::volume::Volume;
use super::{children, monitor, peers};
use crate::cluster::connection::Connection;
use crate::cluster::session;
use crate::host::directory;
use crate::terminal::error::{Context, Error, Result};

const LONGEST_CALL: u64 = 512;
const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(1);
const LISTENING: Duration = Duration::from_secs(4);
/// With a setting about sites. Another site may have cached this member's earlier address for so long.
const LISTENING_FOR_SITES: Duration = Duration::from_secs(30);
/// In the run directory: the caller's address. The link may be down at the next start.
const FILE: &str = "called_by";

/// Calls the absent members of other sites from now on, if this is a further site.
pub(super) fn start(member: &Arc<Member>, volume: &Volume) {
    if member.standby_of.is_empty() {
        return;
    }
    let member = Arc::clone(member);
    let server = volume.server();
    thread::spawn(move || {
        loop {
            if let Ok(connection) = monitor::connect(&member, &server) {
                while call_absent(&member, &connection).is_ok() {
                    thread::sleep(INTERVAL);
                }
            }
            thread::sleep(INTERVAL);
        }
    });
}

fn call_absent(member: &Member, own: &Connection) -> Result<()> {
    let sql = "SELECT node_name FROM ha.status WHERE state NOT IN ('running', 'streaming') AND NOT is_local";
    let absent = own.query(sql, &[])?;
    if absent.iter().next().is_none() {
        return Ok(());
    }
    for node in session::read_nodes(own)? {
        let is_absent = absent.iter().any(|row| row.text("node_name") == node.name);
        if let Some(to) = Address::of(&node.dsn).filter(|to| is_absent && !member.peers.contains(to)) {
            let from = member.address.clone();
            // A lookup cannot be canceled, so nothing waits for the thread.
            let _ = thread::Builder::new().spawn(move || call(&from, &to));
        }
    }
    Ok(())
}

fn call(from: &Address, to: &Address) -> io::Result<()> {
    let mut addresses = (to.host.as_str(), to.port).to_socket_addrs()?;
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

/// Fails if a running group calls this member, or has done so since its volume is empty.
pub(super) fn require_silence(member: &Member, volume: &Volume) -> Result<()> {
    let file = volume.run_directory.join(FILE);
    let caller = match std::fs::read_to_string(&file) {
        Ok(caller) => caller,
        Err(_) => match listen(member)? {
            Some(caller) => caller.to_string(),
            None => return Ok(()),
        },
    };
    directory::write_file(&file, &caller)?;
    Err(Error::new("cannot found a cluster, because a running group has this member")
        .detail(format!("Member {caller} of another site has asked for it."))
        .hint(format!(
            "To join that group, set PG_HA_STANDBY_OF={caller}; in the Helm chart, standbyOf. For a new database, stop that \
             site, and remove \"{}\".",
            file.display()
        )))
}

/// Called when the volume has become a member's.
pub(super) fn forget_caller(volume: &Volume) {
    let _missing = std::fs::remove_file(volume.run_directory.join(FILE));
}

fn listen(member: &Member) -> Result<Option<Address>> {
    let has_sites = member.site_settings.iter().any(Option::is_some);
    let time = if has_sites { LISTENING_FOR_SITES } else { LISTENING };
    let listener = peers::bind(member.listen_address(), member.address.port)?;
    let made = listener.set_nonblocking(true);
    made.context(|| "could not listen for other sites".to_owned())?;
    log(&format!(
        "listening for {} s whether another site has this group",
        time.as_secs()
    ));
    let caller = await_caller(&listener, time);
    if children::stop_requests() > 0 {
        return Err(Error::new("the container is stopping"));
    }
    Ok(caller)
}

fn await_caller(listener: &TcpListener, time: Duration) -> Option<Address> {
    let end = Instant::now() + time;
    let mut answers = Vec::new();
    while Instant::now() < end && children::stop_requests() == 0 {
        match listener.accept() {
            // A silent client must not keep a caller waiting.
            Ok((socket, _)) => answers.extend(thread::Builder::new().spawn(|| greet(socket))),
            Err(_) => thread::sleep(children::TICK),
        }
        let mut finished = answers.extract_if(.., |answer| answer.is_finished());
        if let Some(caller) = finished.find_map(|answer| answer.join().ok()?) {
            return Some(caller);
        }
    }
    answers.into_iter().find_map(|answer| answer.join().ok()?)
}

fn greet(mut socket: TcpStream) -> Option<Address> {
    socket.set_read_timeout(Some(TIMEOUT)).ok()?;
    socket.write_all(GREETING).ok()?;
    let mut text = String::new();
    socket.take(LONGEST_CALL).read_to_string(&mut text).ok()?;
    Address::parse(text.strip_prefix(CALL)?, 5432).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_is_told_from_other_clients() {
        assert_eq!(usize::from(GREETING[4]), GREETING.len() - 1);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let own = Address::parse(&listener.local_addr().unwrap().to_string(), 5432).unwrap();
        let connect = || TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        connect().write_all(b"\0\0\0\x08\x04\xd2\x16\x2f").unwrap();
        assert_eq!(await_caller(&listener, Duration::from_millis(100)), None);

        let _silent = connect();
        let west = Address::parse("west-0", 5432).unwrap();
        thread::scope(|scope| {
            let founder = scope.spawn(|| await_caller(&listener, Duration::from_secs(60)));
            while call(&west, &own).is_err() {}
            assert_eq!(founder.join().unwrap().as_ref(), Some(&west));
        });
    }
}
