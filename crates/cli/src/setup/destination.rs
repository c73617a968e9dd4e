//! The destination of a set-up: what its data directory holds, and the way into a server that is a member already.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use pg_ha_model::Conninfo;

use super::adoption;
use super::options::ServerOptions;
use crate::cluster::connection::Connection;
use crate::cluster::local_login::LocalLogin;
use crate::cluster::roles;
use crate::cluster::session::Session;
use crate::host::directory::{self, Contents};
use crate::host::raft_log;
use crate::host::server::Server;
use crate::host::{machine, service, settings};
use crate::terminal::error::{Cause, Error, Result};
use crate::terminal::outcome;
use crate::terminal::output::{self, Progress};
use crate::terminal::poll::Poll;
use crate::terminal::stall::Stall;

/// How long a member that has just started gets to find its role.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a member may restart while the command waits. A replaced primary restarts to become a standby, then to be
/// rewound, and once more if it needs a new base backup.
const MAX_RESTARTS: u32 = 3;

/// The place of the server that is being set up, and what it holds already.
pub(crate) struct Destination {
    pub(crate) path: PathBuf,
    pub(crate) server: Option<Server>,
    /// The state directory.
    pub(crate) state: PathBuf,
    /// Whether the server is already the node of the requested name.
    pub(crate) is_member: bool,
}

impl Destination {
    pub(crate) fn inspect(options: &ServerOptions) -> Result<Destination> {
        let path = directory::absolute(&options.data_directory)?;
        let mut contents = directory::inspect(&path)?;
        if contents == Contents::Committed && !options.dry_run {
            directory::finish_commit(&path)?;
            contents = Contents::DataDirectory;
        }
        let mut server = match contents {
            Contents::DataDirectory => Some(Server::locate(&path, options.bindir.as_deref())?),
            Contents::Nothing | Contents::Committed => None,
        };
        server.iter().try_for_each(Server::wait_for_transition)?;
        let given = options
            .settings
            .iter()
            .rfind(|(name, _)| name == "ha.state_directory");
        let state_of = |server: Option<&Server>| match (given, server) {
            (Some((_, state)), _) => path.join(state),
            (None, Some(server)) => server.state_directory(),
            (None, None) => directory::with_suffix(&path, ".ha"),
        };
        if let Some(server) = &mut server {
            if !has_member(&state_of(Some(server))) {
                adoption::find_configuration(server)?;
            }
            server.require_configuration()?;
            service::refuse_other_unit(server)?;
        }
        let state = state_of(server.as_ref());
        let is_member = has_member(&state);
        match &server {
            None if is_member => {
                return Err(Error::new(format!(
                    "state directory \"{}\" belongs to an earlier server",
                    state.display()
                ))
                .hint("If that server's data is gone for good, remove the directory."));
            }
            Some(server) if is_member => {
                let name = server.setting("ha.node_name").filter(|name| !name.is_empty());
                if name.as_ref() != Some(&options.name) {
                    return Err(Error::new(format!(
                        "the server in \"{}\" is a node already",
                        path.display()
                    ))
                    .detail(name.map_or_else(String::new, |name| format!("Its name is \"{name}\"."))));
                }
            }
            _ => {}
        }
        for needed in [&path, &state] {
            let ancestor = machine::existing_ancestor(needed);
            if !machine::is_writable(ancestor) {
                return Err(Error::new(format!("cannot create \"{}\"", needed.display()))
                    .detail(format!("This user may not write to \"{}\".", ancestor.display()))
                    .hint("Choose a data directory whose parent this user owns: the state directory goes beside it."));
            }
        }
        Ok(Destination {
            path,
            server,
            state,
            is_member,
        })
    }

    /// Whether the node exists by now. The last statement of a killed run goes on, and may have committed after this run
    /// has looked.
    pub(crate) fn has_become_node(options: &ServerOptions, database: &Connection) -> Result<bool> {
        Ok(Destination::inspect(options)?.is_member
            && database.exists("SELECT WHERE to_regclass('ha.node_catalog') IS NOT NULL", &[])?
            && database.exists("SELECT FROM ha.node_catalog", &[])?)
    }

    /// Whether the data directory was prepared by an earlier run for this name.
    pub(super) fn is_prepared(&self, options: &ServerOptions) -> bool {
        self.server.as_ref().is_some_and(|server| {
            server
                .configuration_file()
                .with_file_name(settings::FILE)
                .exists()
                && server.setting("ha.node_name").as_ref() == Some(&options.name)
        })
    }

    /// Starts a server that is a member already, and runs `finish` with a connection to it; again if the member restarts
    /// meanwhile. `None` in a dry run or for any other server.
    pub(crate) fn resume_member<T>(
        &self,
        options: &ServerOptions,
        finish: impl Fn(&Server, Connection) -> Result<T>,
    ) -> Result<Option<T>> {
        let Some(server) = self.server.as_ref().filter(|_| self.is_member) else {
            return Ok(None);
        };
        output::step(&format!(
            "The server is node \"{}\" already; its settings stay as they are.",
            options.name
        ));
        report_ignored(server, options);
        outcome::set_changed(false);
        if !server.is_running() {
            options.step("start the server", || service::start(server))?;
        }
        if options.dry_run {
            return Ok(None);
        }
        when_settled(server, finish).map(Some)
    }

    /// Whether the server is a member and has its node. A crash can leave the identity without the node.
    pub(crate) fn has_node(&self, options: &ServerOptions) -> Result<bool> {
        match self.connect_to_member(options)? {
            Some((_, connection)) => member_has_node(&connection),
            None => Ok(self.is_member),
        }
    }

    /// A session with the server if it is a member. It is started if need be, except in a dry run.
    pub(crate) fn open_member(&self, options: &ServerOptions) -> Result<Option<(&Server, Session)>> {
        let Some((server, connection)) = self.connect_to_member(options)? else {
            return Ok(None);
        };
        let mut session = local_session(server, connection)?;
        await_primary(&mut session)?;
        Ok(Some((server, session)))
    }

    fn connect_to_member(&self, options: &ServerOptions) -> Result<Option<(&Server, Connection)>> {
        let Some(server) = self.server.as_ref().filter(|_| self.is_member) else {
            return Ok(None);
        };
        if !server.is_running() {
            if options.dry_run {
                return Ok(None);
            }
            options.step("start the server", || service::start(server))?;
        }
        let database = server.setting("ha.database").filter(|name| !name.is_empty());
        let connection = connect_when_settled(server, database.as_deref().unwrap_or("postgres"))?;
        Ok(Some((server, connection)))
    }
}

/// Names the options that a member does not have, since they apply only when it is set up.
fn report_ignored(server: &Server, options: &ServerOptions) {
    let ignored = |option: &str, instead: &str| output::step(&format!("{option} is ignored; {instead}."));
    for (name, value) in &options.settings {
        if server.setting(name).as_ref() != Some(value) {
            ignored(
                &format!("--set {name}"),
                "use \"pg_ha config set\" or ALTER SYSTEM",
            );
        }
    }
    if options.port.is_some_and(|port| server.port() != Some(port)) {
        ignored("--port", "a member keeps its port");
    }
    if !options.allow.is_empty() {
        ignored("--allow", "use \"pg_ha allow\"");
    }
    let state = raft_log::read(&server.state_directory()).ok();
    let mut members = state.iter().flat_map(|state| state.members.values());
    let Some(own) = members.find(|member| member.name == options.name) else {
        return;
    };
    if options
        .region
        .as_ref()
        .is_some_and(|region| *region != own.region)
    {
        ignored("--region", "use \"pg_ha config set\"");
    }
    let dsn = Conninfo::parse(&own.dsn).unwrap_or_default();
    if options.host.is_some() && options.host.as_deref() != dsn.get("host") {
        ignored("--host", "use ha.node_set()");
    }
}

/// Runs `finish` with a connection to a member that may have just started; again if it restarts meanwhile.
pub(super) fn when_settled<T>(
    server: &Server,
    finish: impl Fn(&Server, Connection) -> Result<T>,
) -> Result<T> {
    let database = server.setting("ha.database").filter(|name| !name.is_empty());
    let mut restarts = 0;
    loop {
        let connection = connect_when_settled(server, database.as_deref().unwrap_or("postgres"))?;
        match finish(server, connection) {
            Err(error)
                if restarts < MAX_RESTARTS
                    && (error.cause == Cause::ConnectionLost || !server.accepts_connections()) =>
            {
                restarts += 1
            }
            result => return result,
        }
    }
}

/// Whether a state directory has a member's identity.
pub(crate) fn has_member(state: &Path) -> bool {
    ["identity", "member"]
        .iter()
        .any(|file| state.join(file).exists())
}

/// Whether a server with a member's identity has its node. A standby always has, although just after its start
/// `ha.status` does not show it yet.
pub(crate) fn member_has_node(connection: &Connection) -> Result<bool> {
    Ok(connection.exists("SELECT WHERE pg_is_in_recovery()", &[])? || roles::is_node(connection)?)
}

/// Connects to a member that has just started. A replaced primary comes up fenced, and then restarts as a standby.
fn connect_when_settled(server: &Server, database: &str) -> Result<Connection> {
    let fenced = "SELECT WHERE NOT pg_is_in_recovery() AND current_setting('transaction_read_only')::boolean";
    let mut since = Instant::now();
    let mut poll = Poll::open_ended();
    let (mut progress, mut stall) = (Progress::new("waiting for"), Stall::default());
    loop {
        let attempt = server.connect(database);
        match attempt.and_then(|connection| Ok((connection.exists(fenced, &[])?, connection))) {
            Ok((fenced, connection)) if !fenced || since.elapsed() > SETTLE_TIMEOUT => return Ok(connection),
            // A rewind or a new base backup may take hours.
            Err(error) if server.is_running() && !server.accepts_connections() => {
                if stall.is_too_long("", false) {
                    return Err(server.with_log(error));
                }
                progress.update(None, "the server to accept connections");
                since = Instant::now();
            }
            Err(error) if since.elapsed() > SETTLE_TIMEOUT => return Err(error),
            _ => {}
        }
        poll.pause();
    }
}

pub(crate) fn local_session(server: &Server, connection: Connection) -> Result<Session> {
    // A node that was created just now shows in the view once the supervisor has published it.
    let mut poll = Poll::within(SETTLE_TIMEOUT);
    while !connection.exists("SELECT FROM ha.status WHERE is_local", &[])? && poll.goes_on() {}
    let parameters = server.parameters(&connection.database())?;
    Session::on(connection, parameters)
}

pub(crate) fn other_server(server: &Server) -> Error {
    let error = Error::new(format!(
        "directory \"{}\" is not empty",
        server.data_directory.display()
    ));
    error.hint(match &server.debian {
        Some(cluster) => format!(
            "Name a new directory. If you do not need that server's data: sudo pg_dropcluster --stop {} {}",
            cluster.major, cluster.name
        ),
        None => "Name a new directory.".to_owned(),
    })
}

/// Gives a server that has just started, or just become a member, some time to see its primary.
pub(crate) fn await_primary(session: &mut Session) -> Result<()> {
    let since = Instant::now();
    let has_primary =
        "SELECT FROM ha.status WHERE group_name = $1 AND role = 'primary' AND state = 'running'";
    let group = session.group.clone();
    session.poll(|connection| {
        let is_settled = connection.exists(has_primary, &[&group])? || since.elapsed() > SETTLE_TIMEOUT;
        Ok(is_settled.then_some(()))
    })
}
