//! A host's side of the [roll call](pg_ha_model::roll_call): it listens on the server's port before it founds a group.

use std::io::{self, BufRead, BufReader, Read, Take, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use pg_ha_model::roll_call::{CALL, CALL_OF_OTHER_GROUP, GREETING};

use super::address::Address;
use super::local::Local;
use super::unused;
use crate::host::server::Server;
use crate::host::{container, machine};
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::poll::Poll;

/// A controller tries an absent member's port at least so often, even one that has not answered before.
const LISTENING: Duration = Duration::from_secs(3);
/// On one machine no attempt waits for its timeout.
const LISTENING_ON_LOOPBACK: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(10);
/// The most bytes that one side says.
const LONGEST: u64 = 64 * 1024;

/// A connection on which the two sides exchange lines.
pub(crate) struct Dialog(BufReader<Take<TcpStream>>);

impl Dialog {
    fn new(socket: TcpStream) -> io::Result<Dialog> {
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        socket.set_nodelay(true)?;
        Ok(Dialog(BufReader::new(socket.take(LONGEST))))
    }

    /// A dialog with a host that listens. Fails if anything else has the port.
    pub(crate) fn with_listener(address: &Address) -> io::Result<Dialog> {
        let mut dialog = Dialog::new(connect(address)?)?;
        let mut greeting = [0; GREETING.len()];
        dialog.0.read_exact(&mut greeting)?;
        if greeting != GREETING {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(dialog)
    }

    pub(crate) fn read(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        Ok(line.trim_end().to_owned())
    }

    pub(crate) fn write(&mut self, line: &str) -> io::Result<()> {
        let socket = self.0.get_mut().get_mut();
        socket.write_all(format!("{line}\n").as_bytes())
    }
}

pub(crate) fn connect(address: &Address) -> io::Result<TcpStream> {
    let mut last = Err(io::ErrorKind::NotFound.into());
    for ip in machine::resolve(&address.host).unwrap_or_default() {
        last = last.or_else(|_: io::Error| TcpStream::connect_timeout(&(ip, address.port).into(), TIMEOUT));
    }
    last
}

/// What a listener has heard.
pub(crate) struct Hearing {
    end: Instant,
    caller: OnceLock<Address>,
    is_closed: AtomicBool,
}

impl Hearing {
    /// The member of a running group that has asked for this host.
    pub(crate) fn caller(&self) -> Option<&Address> {
        self.caller.get()
    }

    /// Whether a running group would have called by now.
    pub(crate) fn has_lasted(&self) -> bool {
        Instant::now() >= self.end
    }
}

/// Has the server's port until it is dropped, or called. The group then sees that the member is down.
pub(crate) struct Listener {
    pub(crate) hearing: Arc<Hearing>,
    thread: Option<JoinHandle<()>>,
}

impl Listener {
    /// Gives `answer` each dialog that is no call, with its first line. An `unused` server that has the port is stopped.
    pub(crate) fn start(
        address: &Address,
        unused: Option<&Server>,
        answer: impl Fn(&str, &mut Dialog, &Hearing) + Send + Sync + 'static,
    ) -> Result<Listener> {
        let sockets = match (bind(address), unused.filter(|server| server.is_running())) {
            (Err(_), Some(server)) => server.stop().and_then(|()| bind(address))?,
            (bound, _) => bound?,
        };
        let time = if machine::is_loopback(&address.host) {
            LISTENING_ON_LOOPBACK
        } else {
            LISTENING
        };
        let hearing = Arc::new(Hearing {
            end: Instant::now() + time,
            caller: OnceLock::new(),
            is_closed: AtomicBool::new(false),
        });
        let shared = Arc::clone(&hearing);
        let thread = thread::Builder::new().spawn(move || serve(&sockets, &shared, &answer));
        let thread = Some(thread.context(|| "could not start a thread".to_owned())?);
        Ok(Listener { hearing, thread })
    }

    /// Listens for the rest of the time, and fails if a group calls.
    pub(crate) fn require_silence(self) -> Result<()> {
        let hearing = Arc::clone(&self.hearing);
        let mut poll = Poll::open_ended();
        while !hearing.has_lasted() && hearing.caller().is_none() {
            poll.pause();
        }
        drop(self);
        hearing.caller().map_or(Ok(()), |caller| {
            Err(called_by(caller).hint(format!(
                "To take its place, use \"pg_ha standby\" with --from 'host={} port={}', or \"pg_ha join\" if its whole group is \
                 lost. For a second, empty cluster at this address, add --new-cluster.",
                caller.host, caller.port
            )))
        })
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.hearing.is_closed.store(true, SeqCst);
        let _has_ended = self.thread.take().map(JoinHandle::join);
    }
}

pub(crate) fn called_by(caller: &Address) -> Error {
    Error::new("cannot found a cluster, because a running group has a member at this address")
        .detail(format!("Its member at {caller} has asked for this one."))
}

/// Binds all addresses by which others may reach the host. Debian's default server has those of loopback.
fn bind(address: &Address) -> Result<Vec<TcpListener>> {
    let named = machine::resolve(&address.host)?;
    let bind_all = |addresses: &[IpAddr]| -> io::Result<Vec<TcpListener>> {
        let mut sockets = Vec::new();
        for ip in addresses {
            match TcpListener::bind((*ip, address.port)) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
                // IPv6 may be off, or the address may be one of a link.
                Err(_) => {}
                Ok(socket) => sockets.push(socket.set_nonblocking(true).map(|()| socket)?),
            }
        }
        if sockets.is_empty() {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        Ok(sockets)
    };
    let bound = if machine::is_loopback(&address.host) {
        let mut named = named;
        named.dedup();
        bind_all(&named)
    } else {
        let any: IpAddr = if named.iter().any(IpAddr::is_ipv6) {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        let own = machine::interfaces().into_iter().map(|(ip, _)| ip);
        bind_all(&[any]).or_else(|_| bind_all(&Vec::from_iter(own.filter(|ip| !ip.is_loopback()))))
    };
    bound.context(|| format!("cannot listen on port {}", address.port))
}

fn serve(sockets: &[TcpListener], hearing: &Hearing, answer: &(impl Fn(&str, &mut Dialog, &Hearing) + Sync)) {
    thread::scope(|scope| {
        while !hearing.is_closed.load(SeqCst) && hearing.caller().is_none() {
            match sockets.iter().find_map(|socket| socket.accept().ok()) {
                // A silent client must not keep a caller waiting.
                Some((socket, _)) => {
                    _ = thread::Builder::new().spawn_scoped(scope, move || greet(socket, hearing, answer));
                }
                None => thread::sleep(TICK),
            }
        }
    });
}

fn greet(
    mut socket: TcpStream,
    hearing: &Hearing,
    answer: &impl Fn(&str, &mut Dialog, &Hearing),
) -> io::Result<()> {
    socket.write_all(GREETING)?;
    let mut dialog = Dialog::new(socket)?;
    let line = dialog.read()?;
    let caller = line.strip_prefix(CALL).or(line.strip_prefix(CALL_OF_OTHER_GROUP));
    match caller.map(|text| Address::parse(text, 5432)) {
        Some(caller) => _ = caller.map(|caller| hearing.caller.set(caller)),
        None => answer(&line, &mut dialog, hearing),
    }
    Ok(())
}

/// Listens before `init` founds a group on no data, or on unused data. Returns the listener if the caller is still to make
/// the data directory, which takes about as long.
pub(crate) fn begin(local: &Local<'_>) -> Result<Option<Listener>> {
    let address = Address {
        host: local.host.clone(),
        port: local.port,
    };
    // A container has listened.
    if std::env::var_os(container::SETTINGS_VARIABLE).is_some() {
        return Ok(None);
    }
    let is_dry = local.options.dry_run;
    let Some(server) = &local.destination.server else {
        let listener = Listener::start(&address, None, |_, _, _| {})?;
        if is_dry {
            return listener.require_silence().map(|()| None);
        }
        return Ok(Some(listener));
    };
    let was_running = server.is_running();
    let has_port = was_running && bind(&address).is_err();
    if local.destination.is_prepared(local.options) || is_dry && has_port || !unused::is_unused(server)? {
        return Ok(None);
    }
    let heard = Listener::start(&address, Some(server), |_, _, _| {}).and_then(Listener::require_silence);
    if heard.is_err() && was_running && !server.is_running() {
        server.start()?;
    }
    heard.map(|()| None)
}
