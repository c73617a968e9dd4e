//! The control socket: the agent's connection, and single queries and reports from other processes of the server.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use pg_ha_router_api::message::{self, Decoder, FromRouter, PROTOCOL, SOCKET_FILE, ToRouter};

use crate::app::{self, App};
use crate::host::lock;
use crate::proxy::Proxy;

/// The most messages that wait for a slow agent. Further log lines are lost, and further logins time out.
const MAX_QUEUED: usize = 16_384;
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The library version of the first agent. The lock is held while an agent is served, so agents take turns.
type FirstVersion = Mutex<Option<String>>;

pub(crate) fn listen(app: &Arc<App>, directory: &Path) -> io::Result<()> {
    let path = directory.join(SOCKET_FILE);
    let bind = || {
        // Left by a crash; the keeper's lock proves that no router uses it.
        let _absent = fs::remove_file(&path);
        // The directory's own path may be longer than a socket address.
        let directory = File::open(directory)?;
        let listener = UnixListener::bind(format!("/proc/self/fd/{}/{SOCKET_FILE}", directory.as_raw_fd()))?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        Ok(listener)
    };
    let listener = bind().map_err(|error: io::Error| {
        io::Error::other(format!("could not create socket \"{}\": {error}", path.display()))
    })?;
    let (app, version) = (Arc::clone(app), Arc::new(FirstVersion::default()));
    app::spawn("control", move || {
        for socket in listener.incoming() {
            let (app, version) = (Arc::clone(&app), Arc::clone(&version));
            let started = socket.and_then(|socket| {
                // A client that goes away needs no answer.
                app::spawn("control client", move || drop(serve(&app, socket, &version)))
            });
            if started.is_err() {
                std::thread::sleep(ACCEPT_RETRY);
            }
        }
    })
}

struct Connection {
    socket: UnixStream,
    decoder: Decoder,
    buffer: Vec<u8>,
}

impl Connection {
    fn receive(&mut self) -> io::Result<ToRouter> {
        loop {
            if let Some(message) = self.decoder.pop().map_err(io::Error::other)? {
                return Ok(message);
            }
            match self.socket.read(&mut self.buffer) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(length) => self.decoder.push(&self.buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn send(&mut self, message: &FromRouter) -> io::Result<()> {
        self.socket.write_all(&message::encode(message))
    }
}

fn serve(app: &Arc<App>, socket: UnixStream, first_version: &FirstVersion) -> io::Result<()> {
    let mut connection = Connection {
        socket,
        decoder: Decoder::default(),
        buffer: vec![0; 16 * 1024],
    };
    let proxy = app.proxy.get();
    let answer = match connection.receive()? {
        ToRouter::Hello {
            protocol,
            version,
            postmaster,
        } => {
            let mut first_version = lock(first_version);
            // After an upgrade or a restart with another postmaster, the agent starts a new router.
            let is_same = *first_version.get_or_insert_with(|| version.clone()) == version;
            if protocol == PROTOCOL && is_same && postmaster == app.postmaster.pid {
                return serve_agent(app, connection);
            }
            let own = env!("CARGO_PKG_VERSION");
            let line = format!(
                "exiting: version {own} of the program was not started for this run of pg_ha {version}"
            );
            let sent = connection.send(&FromRouter::Log(line));
            app.stop();
            return sent;
        }
        ToRouter::Report(report) => {
            lock(&app.observed).store(report);
            return Ok(());
        }
        ToRouter::Refreshed(monitor, report) => {
            lock(&app.observed).store(report);
            app.http.demand.note_answer(monitor);
            return Ok(());
        }
        ToRouter::Statistics => {
            FromRouter::Statistics(Box::new(proxy.map(Proxy::statistics).unwrap_or_default()))
        }
        ToRouter::Clients => FromRouter::Clients(proxy.map(Proxy::clients).unwrap_or_default()),
        ToRouter::Close => {
            if app.host.close() {
                app.wake();
            }
            FromRouter::Clients(proxy.map(Proxy::clients).unwrap_or_default())
        }
        ToRouter::Ports => FromRouter::Ports(lock(&app.ports).clone()),
        ToRouter::TryLogins(database, member) => {
            let problems = proxy.map(|proxy| proxy.try_logins(&database, &member));
            FromRouter::LoginProblems(problems.unwrap_or_default())
        }
        _ => return Ok(()),
    };
    connection.send(&answer)
}

fn serve_agent(app: &Arc<App>, mut connection: Connection) -> io::Result<()> {
    let (queue, queued) = mpsc::sync_channel(MAX_QUEUED);
    let mut writer = connection.socket.try_clone()?;
    app::spawn("agent writer", move || {
        while let Ok(first) = queued.recv() {
            let batch = std::iter::once(first).chain(queued.try_iter().take(256));
            let batch: Vec<Vec<u8>> = batch.map(|message| message::encode(&message)).collect();
            if writer.write_all(&batch.concat()).is_err() {
                return;
            }
        }
    })?;
    app.host.attach(queue);
    {
        // Under the lock, so that a newer list cannot be sent first.
        let ports = lock(&app.ports);
        app.host.send(FromRouter::Ports(ports.clone()));
    }
    let ended = follow_agent(app, &mut connection);
    app.host.detach();
    app.contact.detach();
    let dsns = lock(&app.observed).lose_server();
    app.http.demand.lose_server();
    app.watch.start(app, dsns);
    ended
}

fn follow_agent(app: &Arc<App>, connection: &mut Connection) -> io::Result<()> {
    loop {
        match connection.receive()? {
            ToRouter::Config(config) => {
                app.host.set_config(*config);
                app.contact.attach(&app.host);
                app.notify_proxy();
            }
            ToRouter::Status(status) => {
                let topology = status.group.topology.clone();
                app.guest_state.learn(&status.group);
                let is_news = app.contact.note_status(&status);
                if lock(&app.observed).update(*status) {
                    app.http.demand.outdate_reports();
                }
                if is_news && app.watch.yields_to(&topology) {
                    app.route_by(topology);
                    app.guest_state.reconcile(app);
                }
            }
            ToRouter::Report(report) => lock(&app.observed).store(report),
            ToRouter::Refreshed(monitor, _) => app.http.demand.note_answer(monitor),
            ToRouter::Verdict(number, verdict) => app.host.deliver(number, &verdict),
            ToRouter::Stop => app.stop(),
            _ => {}
        }
    }
}
