//! A session with a cluster: a connection to one member, and the means to reach the others.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use pg_ha_model::conninfo::{Conninfo, Protection, WAIVER};

use super::connection::{self, Connection};
use super::node::{self, Node};
use super::{release, shard_directory};
use crate::host::{machine, password};
use crate::terminal::error::{Cause, Error, Result};
use crate::terminal::poll::Poll;

/// How long polling goes on while no member answers.
pub(super) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(300);

/// The user's login, for use on any member. Unlike a connection, it can go to another thread.
#[derive(Clone)]
pub(crate) struct Login {
    parameters: Conninfo,
    /// For members that libpq has no password for. All members share their roles.
    pub(crate) password: Option<String>,
    /// The options for a member that offers no channel binding. Empty if it must.
    fallback: Conninfo,
}

impl Login {
    pub(crate) fn connect(&self, node: &Node) -> Result<Connection> {
        let mut parameters = self.parameters.with_address_of(&node.dsn);
        let settings = [
            ("host", node.host()),
            ("hostaddr", node.dsn.get("hostaddr").unwrap_or_default()),
            ("port", node.port()),
            ("target_session_attrs", "any"),
            (
                "connect_timeout",
                self.parameters.get("connect_timeout").unwrap_or("3"),
            ),
        ];
        parameters = connection::with(&parameters, &settings)?;
        if let Some(database) = node.dsn.get("dbname") {
            parameters = connection::with(&parameters, &[("dbname", database)])?;
        }
        self.open(&parameters)
    }

    /// Takes what an earlier session with the same cluster has known.
    fn inherit(&mut self, earlier: &Login) {
        self.password = self.password.take().or_else(|| earlier.password.clone());
        self.fallback = earlier.fallback.clone();
    }

    fn open(&self, parameters: &Conninfo) -> Result<Connection> {
        let fallback = Vec::from_iter(self.fallback.iter());
        match self.open_with_password(parameters) {
            Err(error) if error.cause == Cause::Unbound && !fallback.is_empty() => {
                self.open_with_password(&connection::with(parameters, &fallback)?)
            }
            result => result,
        }
    }

    fn open_with_password(&self, parameters: &Conninfo) -> Result<Connection> {
        match (Connection::open(parameters), &self.password) {
            (Err(error), Some(password)) if error.cause == Cause::PasswordNeeded => {
                Connection::open(&connection::with(parameters, &[("password", password)])?)
            }
            (result, _) => result,
        }
    }
}

pub(crate) struct Session {
    pub(crate) connection: Connection,
    pub(crate) login: Login,
    /// The connected member's name and group.
    pub(crate) name: String,
    pub(crate) group: String,
    /// All nodes of the cluster, as of the start. A witness knows none.
    pub(crate) nodes: Vec<Node>,
    pub(crate) is_sharded: bool,
}

/// How long the workers may take to show a node, once the server accepts connections after a start or a crash.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// The names of the local node and of its group.
fn read_local(connection: &Connection) -> Result<(String, String)> {
    let mut poll = Poll::within(START_TIMEOUT);
    loop {
        let local = connection.query("SELECT node_name, group_name FROM ha.status WHERE is_local", &[])?;
        if let Some(row) = local.iter().next() {
            return Ok((
                row.text("node_name").to_owned(),
                row.text("group_name").to_owned(),
            ));
        }
        let (error, database) = (
            Error::new("the server is not a member of a cluster"),
            connection.database(),
        );
        if !connection.exists("SELECT FROM ha.nodes", &[])? {
            return Err(error
                .detail(format!("Database \"{database}\" has the extension, but no node."))
                .hint("Create a cluster with \"pg_ha init\", or run \"pg_ha doctor\"."));
        }
        if !poll.goes_on() {
            return Err(error
                .detail(format!(
                    "Database \"{database}\" has nodes, but the server runs as none of them."
                ))
                .hint("Run \"pg_ha doctor\", and see the server's log."));
        }
    }
}

impl Session {
    pub(crate) fn open(parameters: &Conninfo) -> Result<Session> {
        let mut parameters = parameters.clone();
        let connection = connect_to_extension(&mut parameters)?;
        Session::on(connection, parameters)
    }

    /// A session on a connection that was made with these parameters.
    pub(crate) fn on(connection: Connection, parameters: Conninfo) -> Result<Session> {
        release::exchange_versions(&connection)?;
        let (name, group) = read_local(&connection)?;
        let (nodes, is_sharded) = read_cluster(&connection)?;
        let user = connection.user();
        // A login through the Unix socket has no password, but the password file may have one for this member.
        let saved = nodes.iter().filter(|node| node.name == name);
        let mut saved = saved.flat_map(|node| password::saved_for(node.host(), node.port()));
        let password = connection
            .password()
            .or_else(|| Some(saved.find(|entry| entry.role == user)?.password));
        let parameters = connection::with(
            &parameters,
            &[("user", &user), ("dbname", &connection.database())],
        )?;
        let fallback = match nodes.iter().find(|node| node.name == name) {
            Some(own) => fallback(&connection, &own.dsn)?,
            None => Conninfo::default(),
        };
        Ok(Session {
            connection,
            login: Login {
                parameters,
                password,
                fallback,
            },
            name,
            group,
            nodes,
            is_sharded,
        })
    }

    /// A new session by the way that this one came.
    pub(crate) fn reopen(&self) -> Result<Session> {
        let parameters = &self.login.parameters;
        let connection = self.login.open(parameters)?;
        let mut session = Session::on(connection, parameters.clone())?;
        session.login.inherit(&self.login);
        Ok(session)
    }

    /// In a sharded cluster, asks each other group for its members: the directory hears of a change a moment later.
    pub(crate) fn with_current_members(mut self) -> Session {
        if !self.is_sharded {
            return self;
        }
        let groups = self.groups().into_iter().skip(1);
        let primaries = groups.filter_map(|group| {
            let primary = self.move_to_group(group).and_then(Session::into_primary).ok();
            primary.filter(|primary| primary.group == group)
        });
        for primary in primaries.collect::<Vec<_>>() {
            self.nodes.retain(|node| node.group != primary.group);
            self.nodes.extend(primary.members().cloned());
        }
        self.nodes.sort_by(|a, b| a.name.cmp(&b.name));
        self
    }

    /// The nodes of the connected group.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.group == self.group)
    }

    pub(crate) fn node(&self, name: &str) -> Result<&Node> {
        self.nodes.iter().find(|node| node.name == name).ok_or_else(|| {
            let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            Error::new(format!("node \"{name}\" does not exist")).detail(if names.is_empty() {
                "A witness does not know the cluster's nodes; connect to a member with data.".to_owned()
            } else {
                format!("The nodes are: {}.", names.join(", "))
            })
        })
    }

    /// The names of all groups, beginning with the connected one.
    pub(crate) fn groups(&self) -> Vec<&str> {
        let groups: BTreeSet<&str> = self.nodes.iter().map(|node| node.group.as_str()).collect();
        let others = groups.into_iter().filter(|group| *group != self.group);
        std::iter::once(self.group.as_str()).chain(others).collect()
    }

    /// The server's replicated databases, beginning with its first.
    pub(crate) fn databases(&self) -> Vec<String> {
        self.connection.replicated_databases()
    }

    /// A new session with the same member, in another replicated database.
    pub(crate) fn in_database(&self, name: &str) -> Result<Session> {
        let connection = self.connection.in_database(name);
        let session =
            connection.and_then(|connection| Session::on(connection, self.login.parameters.clone()));
        let mut session = session.map_err(|error| error.within(&format!("database \"{name}\"")))?;
        session.login.inherit(&self.login);
        Ok(session)
    }

    /// New sessions with the same member, in each replicated database but the first.
    pub(crate) fn in_further_databases(&self) -> Result<Vec<Session>> {
        self.databases()
            .iter()
            .skip(1)
            .map(|name| self.in_database(name))
            .collect()
    }

    /// A session with a member of `group`, unless this one is in it.
    pub(crate) fn into_group(self, group: &str) -> Result<Session> {
        if self.group == group {
            Ok(self)
        } else {
            self.move_to_group(group)
        }
    }

    /// A new session with the first member of `group` that reaches a working primary, or else with the first that answers.
    pub(crate) fn move_to_group(&self, group: &str) -> Result<Session> {
        let sql = "SELECT FROM ha.status WHERE group_name = $1 AND role = 'primary' AND state = 'running'";
        let mut fallback = Err(Error::new(format!("group \"{group}\" has no member")));
        for node in self
            .nodes
            .iter()
            .filter(|node| node.group == group && !node.is_witness)
        {
            match self.move_to(node) {
                Ok(session) if session.connection.exists(sql, &[&group]).unwrap_or(false) => {
                    return Ok(session);
                }
                other => fallback = fallback.or(other),
            }
        }
        fallback
    }

    /// A session with the group that the user has named; without a name, this one.
    pub(crate) fn into_named_group(self, group: Option<&str>) -> Result<Session> {
        match group {
            None => Ok(self),
            Some(group) if self.groups().contains(&group) => self.into_group(group),
            Some(group) => Err(Error::new(format!("group \"{group}\" does not exist"))
                .detail(format!("The groups are: {}.", self.groups().join(", ")))),
        }
    }

    /// A session with the group that the node is in; without a name, this one.
    pub(crate) fn into_group_of(self, name: Option<&str>) -> Result<Session> {
        match name.filter(|_| !self.nodes.is_empty()) {
            Some(name) => {
                let group = self.node(name)?.group.clone();
                self.into_group(&group)
            }
            None => Ok(self),
        }
    }

    /// A session with this group's primary.
    pub(crate) fn into_primary(self) -> Result<Session> {
        let sql = "SELECT node_name FROM ha.status WHERE role = 'primary' AND group_name = $1";
        match self.connection.value(sql, &[&self.group])? {
            Some(primary) if primary == self.name => Ok(self),
            Some(primary) => self.move_to(self.node(&primary)?),
            None => Err(Error::new(format!("group \"{}\" has no primary", self.group))
                .hint("\"pg_ha status\" shows why.")),
        }
    }

    pub(crate) fn move_to(&self, node: &Node) -> Result<Session> {
        let connection = match self.login.connect(node) {
            // A restored host has no password file, and its Unix socket needs none.
            Err(error) if error.cause == Cause::PasswordNeeded && node.name == self.name => {
                return self
                    .reopen()
                    .ok()
                    .filter(|same| same.name == node.name)
                    .ok_or(error);
            }
            result => result?,
        };
        let mut session = Session::on(connection, self.login.parameters.with_address_of(&node.dsn))?;
        session.login.inherit(&self.login);
        Ok(session)
    }

    /// Calls `check` until it returns something. If the member goes away, another one of its group takes its place.
    pub(crate) fn poll<T>(&mut self, mut check: impl FnMut(&Connection) -> Result<Option<T>>) -> Result<T> {
        let mut poll = Poll::open_ended();
        let mut outage = None;
        loop {
            let error = match check(&self.connection) {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => {
                    outage = None;
                    poll.pause();
                    continue;
                }
                Err(error) if error.is_transient() => error,
                Err(error) => return Err(error),
            };
            let outage = outage.get_or_insert_with(|| Poll::within(RECONNECT_TIMEOUT));
            if !outage.goes_on() {
                return Err(error);
            }
            if error.cause == Cause::ConnectionLost {
                while let Err(error) = self.reconnect() {
                    if !outage.goes_on() {
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Gives the server that the user named some time to accept connections again.
    pub(crate) fn await_own_server(&self) {
        let mut poll = Poll::within(Duration::from_secs(30));
        while Connection::open(&self.login.parameters).is_err() && poll.goes_on() {}
    }

    /// Connects again, to the same member or to another one of its group.
    pub(crate) fn reconnect(&mut self) -> Result<()> {
        let mut members = self
            .nodes
            .iter()
            .filter(|node| node.group == self.group && !node.is_witness);
        self.connection = self.login.open(&self.login.parameters).or_else(|error| {
            members
                .find_map(|node| self.login.connect(node).ok())
                .ok_or(error)
        })?;
        Ok(())
    }
}

/// How to log in to a member that offers no channel binding: as the nodes do, who reach the connected one by `link`. That
/// is with their root certificate if this host has it, or unprotected if the group has no TLS.
fn fallback(connection: &Connection, link: &Conninfo) -> Result<Conninfo> {
    let setting = |name: &str| connection.value("SELECT setting FROM pg_settings WHERE name = $1", &[&name]);
    let options = |options: &[(&str, &str)]| connection::with(&Conninfo::default(), options);
    match link.protection() {
        Protection::Verified if link.verifies() => {
            let file = link.get("sslrootcert").unwrap_or(pg_ha_tls::ROOT_FILE);
            let root = Path::new(&setting("data_directory")?.unwrap_or_default()).join(file);
            if root.is_absolute() && root.exists() {
                let mode = link.get("sslmode").unwrap_or_default();
                return options(&[("sslmode", mode), ("sslrootcert", &root.to_string_lossy())]);
            }
        }
        Protection::Waived => return options(&[WAIVER]),
        Protection::Missing => {
            // An interrupted "pg_ha tls enable" may have left other members without a certificate.
            let is_enabling = link.get("sslmode") != Some("require")
                && setting("ssl_cert_file")?.as_deref() == Some(pg_ha_tls::SERVER_FILE);
            if is_enabling || setting("ssl")?.as_deref() == Some("off") {
                return options(&[WAIVER]);
            }
        }
        _ => {}
    }
    Ok(Conninfo::default())
}

pub(crate) fn read_nodes(connection: &Connection) -> Result<Vec<Node>> {
    Ok(read_cluster(connection)?.0)
}

/// All nodes, and whether the cluster is sharded. `ha.nodes` then has only those of the own group.
fn read_cluster(connection: &Connection) -> Result<(Vec<Node>, bool)> {
    let sql =
        "SELECT node_name, group_name, kind, dsn FROM ha.nodes WHERE kind <> 'former' ORDER BY node_name";
    let rows = connection.query(sql, &[])?;
    let nodes = rows.iter().map(|row| Node {
        name: row.text("node_name").to_owned(),
        group: row.text("group_name").to_owned(),
        is_witness: row.text("kind") == "witness",
        dsn: Conninfo::parse(row.text("dsn")).unwrap_or_default(),
    });
    let mut nodes: Vec<Node> = nodes.collect();
    let Some(own) = nodes.first().map(|node| node.dsn.clone()) else {
        return Ok((nodes, false));
    };
    let groups = shard_directory::read(connection)?;
    if !groups.is_empty() {
        nodes.extend(shard_directory::other_nodes(&groups, &own)?);
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
    }
    Ok((nodes, !groups.is_empty()))
}

/// Connects, and asks for a password if the server wants one. The answer is added to the parameters.
pub(crate) fn connect_or_ask(parameters: &mut Conninfo) -> Result<Connection> {
    match Connection::open(parameters) {
        Err(error) if error.cause == Cause::PasswordNeeded => {
            let user = parameters
                .get("user")
                .map(str::to_owned)
                .or_else(|| std::env::var("PGUSER").ok());
            let user = user.unwrap_or_else(|| machine::account().name);
            let password = password::ask(&format!("Password for user {user}: ")).ok_or(error)?;
            *parameters = connection::with(parameters, &[("password", &password)])?;
            Connection::open(parameters)
        }
        result => result,
    }
}

/// Connects to the server's first replicated database. It is `ha.database`, or else the given database knows it.
pub(crate) fn connect_to_extension(parameters: &mut Conninfo) -> Result<Connection> {
    let named = ["dbname", "service"]
        .iter()
        .any(|keyword| parameters.get(keyword).is_some())
        || ["PGDATABASE", "PGSERVICE"]
            .iter()
            .any(|name| std::env::var_os(name).is_some());
    if !named {
        // libpq's default, the user's name, rarely exists.
        *parameters = connection::with(parameters, &[("dbname", "postgres")])?;
    }
    let mut connection = connect_or_ask(parameters)?;
    let database = connection.value("SELECT current_setting('ha.database', true)", &[])?;
    if let Some(database) = database.filter(|name| !name.is_empty() && *name != connection.database()) {
        *parameters = connection::with(parameters, &[("dbname", &database)])?;
        connection = connect_or_ask(parameters)?;
    }
    if connection.exists("SELECT FROM pg_extension WHERE extname = 'pg_ha'", &[])? {
        return match connection.replicated_databases().first() {
            Some(first) if *first != connection.database() => {
                *parameters = connection::with(parameters, &[("dbname", first)])?;
                connect_or_ask(parameters)
            }
            _ => Ok(connection),
        };
    }
    Err(Error::new(format!(
        "database \"{}\" at {} does not have extension \"pg_ha\"",
        connection.database(),
        node::address(&connection.host(), &connection.port())
    ))
    .hint("Name the cluster's database in the connection string, or set the server up with \"pg_ha init\"."))
}
