//! The server that is being set up: checks of this machine, its files, and its start.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use pg_ha_model::text::shell_word;
use pg_ha_tls::{Authority, Certificate, Files};

use super::ServerOptions;
use super::source::Source;
use crate::certificates::CertificateKind;
use crate::connection::Connection;
use crate::directory::{self, Contents, NewDirectory};
use crate::error::{Cause, Context, Error, Result};
use crate::output;
use crate::programs::{self, Programs};
use crate::server::Server;
use crate::session::{self, Session};
use crate::settings::{self, Settings};
use crate::shard::citus;
use crate::{certificates, debian, hba, host, interrupt, password, status};

/// The ports beside the server's: the setting that moves each, the one that turns it off, and its default distance.
const SERVICE_PORTS: [(&str, &str, u16); 3] = [
    ("ha.router_port", "ha.router", 1000),
    ("ha.router_read_port", "ha.router", 1001),
    ("ha.http_port", "ha.http", 1002),
];

/// How long a member that has just started gets to find its role.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a member may restart while the command waits. A replaced primary restarts to become a standby, then to be
/// rewound, and once more if it needs a new base backup.
const MAX_RESTARTS: u32 = 3;

/// The place of the server that is being set up, and what it holds already.
pub(super) struct Destination {
    pub(super) path: PathBuf,
    pub(super) server: Option<Server>,
    /// The state directory.
    state: PathBuf,
    /// Whether the server is already the node of the requested name.
    pub(super) is_member: bool,
}

impl Destination {
    pub(super) fn inspect(options: &ServerOptions) -> Result<Destination> {
        host::refuse_root()?;
        let path = directory::absolute(&options.data_directory)?;
        let mut contents = directory::inspect(&path)?;
        if contents == Contents::Committed && !options.dry_run {
            directory::finish_commit(&path)?;
            contents = Contents::DataDirectory;
        }
        let server = match contents {
            Contents::DataDirectory => Some(Server::open(&path, options.bindir.as_deref())?),
            Contents::Nothing | Contents::Committed => None,
        };
        server.iter().for_each(Server::wait_for_transition);
        let given = options
            .settings
            .iter()
            .rfind(|(name, _)| name == "ha.state_directory");
        let state = match (given, &server) {
            (Some((_, state)), _) => path.join(state),
            (None, Some(server)) => server.state_directory(),
            (None, None) => directory::with_suffix(&path, ".ha"),
        };
        let is_member = ["identity", "member"]
            .iter()
            .any(|file| state.join(file).exists());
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
            let ancestor = host::existing_ancestor(needed);
            if !host::is_writable(ancestor) {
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
    pub(super) fn resume_member<T>(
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
        if !server.is_running() {
            options.step("start the server", || server.start())?;
        }
        if options.dry_run {
            return Ok(None);
        }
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
                result => return result.map(Some),
            }
        }
    }

    /// Whether the server is a member and has its node. A crash can leave the identity without the node.
    pub(super) fn has_node(&self, options: &ServerOptions) -> Result<bool> {
        match self.connect_to_member(options)? {
            Some((_, connection)) => super::roles::is_node(&connection),
            None => Ok(self.is_member),
        }
    }

    /// A session with the server if it is a member. It is started if need be, except in a dry run.
    pub(super) fn open_member(&self, options: &ServerOptions) -> Result<Option<(&Server, Session)>> {
        let Some((server, connection)) = self.connect_to_member(options)? else {
            return Ok(None);
        };
        let mut session = local_session(server, connection)?;
        // It may have become a member just now, or been started just now.
        let since = Instant::now();
        let has_primary =
            "SELECT FROM ha.status WHERE group_name = $1 AND role = 'primary' AND state = 'running'";
        let group = session.group.clone();
        session.poll(|connection| {
            let is_settled = connection.exists(has_primary, &[&group])? || since.elapsed() > SETTLE_TIMEOUT;
            Ok(is_settled.then_some(()))
        })?;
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
            options.step("start the server", || server.start())?;
        }
        let database = server.setting("ha.database").filter(|name| !name.is_empty());
        let connection = connect_when_settled(server, database.as_deref().unwrap_or("postgres"))?;
        Ok(Some((server, connection)))
    }
}

/// Connects to a member that has just started. A replaced primary comes up fenced, and then restarts as a standby.
fn connect_when_settled(server: &Server, database: &str) -> Result<Connection> {
    let fenced = "SELECT WHERE NOT pg_is_in_recovery() AND current_setting('transaction_read_only')::boolean";
    let mut since = Instant::now();
    loop {
        let attempt = server.connect(database);
        match attempt.and_then(|connection| Ok((connection.exists(fenced, &[])?, connection))) {
            Ok((fenced, connection)) if !fenced || since.elapsed() > SETTLE_TIMEOUT => return Ok(connection),
            // A rewind or a new base backup takes as long as it takes.
            Err(_) if server.is_running() && !server.accepts_connections() => since = Instant::now(),
            Err(error) if since.elapsed() > SETTLE_TIMEOUT => return Err(error),
            _ => {}
        }
        std::thread::sleep(session::POLL_INTERVAL);
    }
}

/// The plan for the local server.
pub(super) struct Local<'a> {
    pub(super) options: &'a ServerOptions,
    pub(super) destination: Destination,
    pub(super) programs: Programs,
    pub(super) host: String,
    pub(super) port: u16,
    database: String,
    /// Settings for `pg_ha.conf` that do not depend on the configuration files.
    chosen: Settings,
    /// A further minimum: our own for a server that founds a group, and the primary's for an adopted standby.
    pub(super) locks: Option<(&'static str, u32)>,
    /// The settings that a new server gets in its `postgresql.conf`.
    inherited: Settings,
    /// Issues the server's certificate, unless the cluster has no authority.
    authority: Option<Rc<Authority>>,
    /// For the first member of a sharded group: the least `max_connections`.
    citus: Option<u32>,
}

impl<'a> Local<'a> {
    /// Chooses programs, address and ports, and checks them.
    pub(super) fn plan(
        options: &'a ServerOptions,
        destination: Destination,
        database: &str,
        source: Option<&Source>,
        major: Option<u32>,
        inherited: Settings,
    ) -> Result<Local<'a>> {
        let programs = match &destination.server {
            Some(server) => server.programs.clone(),
            None => Programs::find(
                options.bindir.as_deref(),
                major.or(debian::DebianCluster::major_in(&destination.path)),
            )?,
        };
        let host = options.host.clone().or_else(|| source.map(Source::default_host));
        let host = host.unwrap_or_else(|| "127.0.0.1".to_owned());
        host::resolve(&host)?;
        let port = options.port.or_else(|| destination.server.as_ref()?.port());
        let port = port.or_else(|| source?.node.port().parse().ok()).unwrap_or(5432);
        let mut local = Local {
            options,
            destination,
            programs,
            host,
            port,
            database: database.to_owned(),
            chosen: Settings::default(),
            inherited,
            authority: None,
            citus: None,
            locks: None,
        };
        local.keep_command_line()?;
        for (name, value) in &options.settings {
            local.chosen.set(name, value);
        }
        match source.and_then(|source| Some((source.authority.clone()?, source.certificate))) {
            Some((authority, CertificateKind::Managed)) => local.use_authority(authority)?,
            // The connection strings count on the root certificate, also where it is no longer used.
            other => local.authority = other.map(|(authority, _)| authority),
        }
        local.check_ports()?;
        password::require_writable_file()?;
        Ok(local)
    }

    fn running(&self) -> Option<&Server> {
        self.destination
            .server
            .as_ref()
            .filter(|server| server.is_running())
    }

    /// Keeps the settings on a running server's command line, which a restart would lose. This also proves that we can
    /// log in.
    fn keep_command_line(&mut self) -> Result<()> {
        let Some(server) = self.running() else {
            return Ok(());
        };
        let connection = server.connect("postgres")?;
        super::roles::require_superuser(&connection)?;
        let sql =
            "SELECT name, current_setting(name) AS value FROM pg_settings WHERE source = 'command line'";
        for row in connection.query(sql, &[])?.iter() {
            self.chosen.set(row.text("name"), row.text("value"));
        }
        Ok(())
    }

    /// The value that a setting would have without this command's defaults.
    fn configured(&self, name: &str) -> Option<String> {
        let known = self.chosen.get(name).map(str::to_owned);
        known.or_else(|| match &self.destination.server {
            Some(server) => server.setting(name),
            None => self.inherited.get(name).map(str::to_owned),
        })
    }

    /// The ports of the router and of HTTP that are on, each with its setting.
    fn service_ports(&self) -> Result<Vec<(&'static str, u16)>> {
        let mut ports = Vec::new();
        for (setting, switch, distance) in SERVICE_PORTS {
            if self.configured(switch).is_some_and(|value| is_off(&value)) {
                continue;
            }
            let port = self
                .configured(setting)
                .and_then(|port| port.parse().ok())
                .filter(|port| *port != 0);
            let port = port.or(self.port.checked_add(distance)).ok_or_else(|| {
                Error::new(format!("port {} leaves no room for {setting}", self.port))
                    .hint(format!("Choose a lower --port, or add --set {setting}=PORT."))
            })?;
            ports.push((setting, port));
        }
        Ok(ports)
    }

    fn check_ports(&self) -> Result<()> {
        let address = if host::is_loopback(&self.host) {
            &self.host
        } else {
            "*"
        };
        if self.running().and_then(Server::port) != Some(self.port) {
            host::require_free_port(address, self.port)?;
        }
        // A server that an earlier run has started has these ports itself.
        if self.running().is_some() && self.destination.is_prepared(self.options) {
            return Ok(());
        }
        for (setting, port) in self.service_ports()? {
            host::require_free_port(address, port).map_err(|error| {
                error
                    .detail(format!("This is {setting}, which by default follows from the server's port."))
                    .hint(format!(
                        "Give servers on one machine ports that are at least 3 apart, or add --set {setting}=PORT."
                    ))
            })?;
        }
        Ok(())
    }

    /// The contents of `pg_ha.conf`, given the rest of the server's configuration.
    fn settings(&self, server: &Server) -> Result<Settings> {
        server.check_configuration()?;
        let mut settings = self.chosen.clone();
        let current = |name: &str| {
            self.chosen
                .get(name)
                .map(str::to_owned)
                .or_else(|| server.setting(name))
        };
        settings.set("ha.node_name", &self.options.name);
        settings.set("ha.database", &self.database);
        settings.set("port", &self.port.to_string());
        if !self.options.sets("listen_addresses") {
            let adopted = self
                .destination
                .server
                .as_ref()
                .and_then(|_| current("listen_addresses"));
            settings.set(
                "listen_addresses",
                &listen_addresses(&adopted.unwrap_or_default(), &self.host),
            );
        }
        for (name, default) in [("ha.router", "transaction"), ("ha.http", "on")] {
            let value = current(name).unwrap_or_else(|| default.to_owned());
            settings.set(name, &value);
        }
        // A server that has loaded the library reports its default, 0, as if the user had chosen it.
        let reserve = "ha.min_free_space";
        let given = self
            .chosen
            .get(reserve)
            .or(self.inherited.get(reserve))
            .map(str::to_owned);
        let value = given.or_else(|| server.setting(reserve).filter(|value| value != "0"));
        settings.set(reserve, value.as_deref().unwrap_or("4GB"));
        // Only recent minor releases have the second list, and only PostgreSQL 18 the last minimum.
        for name in ["shared_preload_libraries", "output_plugin_libraries"] {
            if let Some(list) = current(name) {
                settings.set(name, &settings::list_with(&list, "pg_ha"));
            }
        }
        settings.set("wal_level", "logical");
        for name in [
            "track_commit_timestamp",
            "wal_log_hints",
            "hot_standby",
            "hot_standby_feedback",
        ] {
            settings.set(name, "on");
        }
        for (name, minimum) in settings::MINIMUMS.into_iter().chain(self.locks) {
            if let Some(value) = current(name).and_then(|value| value.parse::<u32>().ok()) {
                let explicit = self.options.sets(name);
                settings.set(
                    name,
                    &if explicit { value } else { value.max(minimum) }.to_string(),
                );
            }
        }
        // The default is a directory that only the user postgres may write to, and a missing socket stops peer logins.
        let sockets = current("unix_socket_directories").unwrap_or_default();
        let usable = |path: &str| path.starts_with('@') || host::is_writable(Path::new(path));
        if self.destination.server.is_none()
            && !sockets
                .split(',')
                .all(|path| usable(path.trim().trim_matches('"')))
        {
            settings.set("unix_socket_directories", "/tmp");
        } else if self.destination.is_prepared(self.options) {
            settings.set("unix_socket_directories", &sockets);
        }
        self.add_citus_settings(server, &mut settings);
        Ok(settings)
    }

    fn add_citus_settings(&self, server: &Server, settings: &mut Settings) {
        let Some(connections) = self.citus else {
            return;
        };
        let known = settings.clone();
        let current = |name: &str| {
            known
                .get(name)
                .map(str::to_owned)
                .or_else(|| server.setting(name))
        };
        // The file is rewritten, so it must repeat the values that an interrupted run has put there.
        for name in ["max_connections", "max_prepared_transactions"] {
            settings.set(name, &current(name).unwrap_or_default());
        }
        let connections = if self.options.sets("max_connections") {
            0
        } else {
            connections
        };
        let missing = citus::missing_settings(current, connections);
        for name in missing.names() {
            settings.set(name, missing.get(name).unwrap_or_default());
        }
        let (name, default) = citus::WITHOUT_TLS;
        if current("ssl").is_none_or(|value| is_off(&value)) {
            settings.set(name, &current(name).unwrap_or_else(|| default.to_owned()));
        }
    }

    /// Plans the settings of a sharded group, with at least so many connections.
    pub(super) fn load_citus(&mut self, connections: u32) {
        self.citus = Some(connections);
    }

    /// Uses this address, unless the user has named one.
    pub(super) fn default_host(&mut self, host: &str) {
        if self.options.host.is_none() {
            host.clone_into(&mut self.host);
        }
    }

    pub(super) fn choose(&mut self, name: &str, value: &str) {
        self.chosen.set(name, value);
    }

    pub(super) fn has_authority(&self) -> bool {
        self.authority.is_some()
    }

    pub(super) fn tls_files(&self) -> Files {
        Files {
            data_directory: self.destination.path.clone(),
            state_directory: self.destination.state.clone(),
        }
    }

    /// Whether the user has decided on TLS: with `--set`, or with a certificate that the server uses. One from an earlier
    /// cluster, as in a restored backup, does not count.
    pub(super) fn has_own_tls(&self) -> bool {
        let is_from_pg_ha = || {
            let pem = std::fs::read(self.destination.path.join(self.configured("ssl_cert_file")?)).ok()?;
            Some(Certificate::parse(&pem).ok()?.is_from_pg_ha)
        };
        self.given_tls_setting().is_some()
            || self.configured("ssl").is_some_and(|value| !is_off(&value)) && is_from_pg_ha() != Some(true)
    }

    fn given_tls_setting(&self) -> Option<&'static str> {
        let names = certificates::SETTINGS.map(|(name, _)| name);
        names.into_iter().find(|name| self.options.sets(name))
    }

    /// Plans a certificate from this authority.
    pub(super) fn use_authority(&mut self, authority: Rc<Authority>) -> Result<()> {
        if let Some(name) = self.given_tls_setting() {
            return Err(Error::new(format!(
                "cannot set \"{name}\" in a cluster that makes its own certificates"
            ))
            .detail("The other nodes accept only certificates from the cluster's authority."));
        }
        for (name, value) in certificates::SETTINGS {
            self.chosen.set(name, value);
        }
        self.authority = Some(authority);
        Ok(())
    }

    /// Stores the authority, and runs `then`. If that fails, a state directory that was made for it goes again.
    fn with_authority(&self, then: impl FnOnce() -> Result<()>) -> Result<()> {
        let Some(authority) = &self.authority else {
            return then();
        };
        let is_new = !self.destination.state.exists();
        let stored = self.tls_files().store(authority);
        let stored = stored.context(|| "could not store the certificate authority".to_owned());
        stored.and_then(|()| then()).inspect_err(|_| {
            if is_new {
                let _best_effort = std::fs::remove_dir_all(&self.destination.state);
            }
        })
    }

    fn issue_certificate(&self, data_directory: &Path) -> Result<()> {
        let Some(authority) = &self.authority else {
            return Ok(());
        };
        let further = self.configured("ha.tls_names").unwrap_or_default();
        let names = std::iter::once(self.host.as_str()).chain(further.split(','));
        let names: Vec<String> = names.map(|name| name.trim().to_owned()).collect();
        let files = Files {
            data_directory: data_directory.to_owned(),
            ..self.tls_files()
        };
        // A copy has the certificate of its source, whose names a renewal would keep.
        let _missing = std::fs::remove_file(files.server_file());
        let issued = files.renew(authority, &names, certificates::now(), true);
        issued
            .map(drop)
            .context(|| "could not write the server's certificate".to_owned())
    }

    pub(super) fn initdb(&self, staging: &Path) -> Result<()> {
        let mut initdb = self.programs.command("initdb");
        initdb.args([
            "--auth-local=peer",
            "--auth-host=scram-sha-256",
            "--data-checksums",
            "--encoding=UTF8",
        ]);
        // A container's superuser is not named after the system's user.
        let superuser = std::env::var(crate::run::SUPERUSER_VARIABLE);
        initdb.args(superuser.map(|name| format!("--username={name}")));
        if self.skips_sync() {
            initdb.arg("--no-sync");
        }
        programs::run(initdb.arg("-D").arg(staging)).map(drop)
    }

    pub(super) fn skips_sync(&self) -> bool {
        self.configured("fsync").is_some_and(|value| is_off(&value))
    }

    /// Builds the data directory with `fill` and configures it, or configures the existing server.
    /// `edit_hba` gets the text of `pg_hba.conf` and returns the new one.
    pub(super) fn prepare(
        &self,
        what: &str,
        fill: impl FnOnce(&Path) -> Result<()>,
        edit_hba: impl FnOnce(&str) -> String,
    ) -> Result<()> {
        let path = &self.destination.path;
        if let Some(server) = &self.destination.server {
            let file = server.configuration_file().with_file_name(settings::FILE);
            return self.options.step(
                &format!("write {} and add lines to pg_hba.conf", file.display()),
                || {
                    self.with_authority(|| Ok(()))?;
                    self.configure(server, edit_hba)
                },
            );
        }
        self.options.step(&format!("{what} in {}", path.display()), || {
            let directory = NewDirectory::claim(path)?;
            let staged = Server {
                programs: self.programs.clone(),
                data_directory: directory.staging(),
                debian: None,
            };
            self.with_authority(|| {
                fill(&staged.data_directory)?;
                directory::edit_file(&staged.configuration_file(), |text| {
                    format!("{text}{}", self.inherited.text())
                })?;
                self.configure(&staged, edit_hba)
            })?;
            directory.commit()
        })?;
        let Some(cluster) = debian::DebianCluster::suggested_by(path, self.programs.major) else {
            return Ok(());
        };
        self.options.step(
            &format!("register Debian's cluster {}/{}", cluster.major, cluster.name),
            || {
                // Both places have the file while pg_createcluster moves postgresql.conf, which includes it.
                let (from, to) = (path.join(settings::FILE), cluster.configuration_directory());
                std::fs::create_dir_all(&to)
                    .and_then(|()| std::fs::copy(&from, to.join(settings::FILE)))
                    .context(|| format!("could not write to \"{}\"", to.display()))?;
                interrupt::deferred(|| cluster.register(path, self.port))?;
                settings::include_last_in(&to.join("postgresql.conf"))?;
                std::fs::remove_file(&from).context(|| format!("could not remove \"{}\"", from.display()))
            },
        )
    }

    /// Writes the settings and `pg_hba.conf`. Settings that the server rejects are taken back.
    fn configure(&self, server: &Server, edit_hba: impl FnOnce(&str) -> String) -> Result<()> {
        let settings = self.settings(server)?;
        self.issue_certificate(&server.data_directory)?;
        let file = server.configuration_file();
        let own = file.with_file_name(settings::FILE);
        let before = std::fs::read(&own).unwrap_or_default();
        settings.write(&file)?;
        if let Err(error) = server.check_configuration() {
            directory::write_file(&own, before)?;
            return Err(error.hint("Check the values of --set."));
        }
        settings::remove_from_auto_conf(&server.data_directory, settings.names())?;
        let hba = server
            .setting("hba_file")
            .ok_or_else(|| Error::new("could not find pg_hba.conf"))?;
        directory::edit_file(Path::new(&hba), edit_hba)
    }

    pub(super) fn server(&self) -> Result<Server> {
        Server::open(&self.destination.path, Some(&self.programs.bindir))
    }

    /// Starts the server, or restarts it so that it has its new settings.
    pub(super) fn start(&self) -> Result<()> {
        let verb = if self.running().is_some() {
            "restart"
        } else {
            "start"
        };
        self.options.step(
            &format!("{verb} PostgreSQL {} on {}", self.programs.major, self.address()),
            || {
                let server = self.server()?;
                if server.is_running() {
                    server.stop()?;
                }
                server.start()
            },
        )
    }

    pub(super) fn address(&self) -> String {
        session::address(&self.host, &self.port.to_string())
    }

    /// The router's read-write port, or the server's if the router is off.
    pub(super) fn client_port(&self) -> Result<u16> {
        let ports = self.service_ports()?;
        let router = ports.iter().find(|(setting, _)| *setting == "ha.router_port");
        Ok(router.map_or(self.port, |(_, port)| *port))
    }

    /// Lets this user log in to this server and its router as these roles, without typing their passwords.
    pub(super) fn save_passwords(&self, logins: &[(String, String)]) -> Result<()> {
        let mut ports = vec![self.port];
        let routers = self
            .service_ports()?
            .into_iter()
            .filter(|(setting, _)| *setting != "ha.http_port");
        ports.extend(routers.map(|(_, port)| port));
        let both = ["127.0.0.1", "localhost"];
        let hosts = if both.contains(&self.host.as_str()) {
            both.to_vec()
        } else {
            vec![self.host.as_str()]
        };
        let mut entries = Vec::new();
        for (role, password) in logins {
            for (host, port) in hosts
                .iter()
                .flat_map(|host| ports.iter().map(move |port| (host, port)))
            {
                entries.push(password::Entry {
                    host: (*host).to_owned(),
                    port: port.to_string(),
                    role: role.clone(),
                    password: password.clone(),
                });
            }
        }
        password::save(&entries)
    }

    /// The networks that this server's own address and `--allow` need.
    pub(super) fn networks(&self, source: &Source) -> Result<Vec<hba::Network>> {
        let mut addresses = host::resolve(&self.host)?;
        addresses.extend(source.session.connection.local_address());
        let own = addresses.into_iter().map(hba::Network::only);
        Ok(self.options.allow.iter().copied().chain(own).collect())
    }
}

/// Prints the cluster as the new server sees it.
pub(super) fn show(server: &Server, connection: Connection) -> Result<()> {
    show_session(server, &local_session(server, connection)?)
}

fn local_session(server: &Server, connection: Connection) -> Result<Session> {
    // A node that was created just now shows in the view once the supervisor has published it.
    let since = Instant::now();
    while !connection.exists("SELECT FROM ha.status WHERE is_local", &[])? && since.elapsed() < SETTLE_TIMEOUT
    {
        std::thread::sleep(session::POLL_INTERVAL);
    }
    let parameters = server.parameters(&connection.database())?;
    Session::on(connection, parameters)
}

pub(super) fn show_session(server: &Server, session: &Session) -> Result<()> {
    say!("\n{}", status::nodes_table(session)?);
    if host::runs_systemd() {
        let path = shell_word(&server.data_directory.display().to_string());
        let unit = match &server.debian {
            Some(cluster) => format!("postgresql@{}-{}", cluster.major, cluster.name),
            None => format!("\"$(systemd-escape --template=pg_ha@.service --path {path})\""),
        };
        say!(
            "\nIf systemd does not run this server yet, hand it over:\n  pg_ha stop -D {path}\n  sudo systemctl enable --now {unit}"
        );
    }
    Ok(())
}

fn is_off(value: &str) -> bool {
    ["off", "false", "no", "0"].contains(&value.to_ascii_lowercase().as_str())
}

/// Where to listen so that `host` leads to the server, and every address in `current` still does.
fn listen_addresses(current: &str, host: &str) -> String {
    let has = |address: &str| current.split(',').any(|other| other.trim() == address);
    // The name may stand for an address behind NAT, or for loopback on this machine only. pg_hba.conf does the rest.
    if has("*") || (!host::is_loopback(host) && !has(host)) {
        "*".to_owned()
    } else if host == "127.0.0.1" && (has("localhost") || has("0.0.0.0")) {
        current.to_owned()
    } else {
        settings::list_with(current, host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_keeps_its_addresses_and_opens_up_only_for_other_hosts() {
        assert_eq!(listen_addresses("", "127.0.0.1"), "127.0.0.1");
        assert_eq!(listen_addresses("localhost", "127.0.0.1"), "localhost");
        assert_eq!(listen_addresses("10.0.0.1", "127.0.0.1"), "10.0.0.1, 127.0.0.1");
        assert_eq!(
            listen_addresses("localhost,10.0.0.1", "10.0.0.1"),
            "localhost,10.0.0.1"
        );
        assert_eq!(listen_addresses("localhost", "db1.example.com"), "*");
    }
}
