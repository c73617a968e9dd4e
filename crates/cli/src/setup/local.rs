//! The server that is being set up: checks of this machine, its files, and its start.

use std::path::Path;
use std::rc::Rc;

use pg_ha_tls::{Authority, Certificate, Files};

use super::adoption;
use super::destination::Destination;
use super::options::ServerOptions;
use crate::cluster::certificates::{self, CertificateKind};
use crate::cluster::connection::Connection;
use crate::cluster::{citus, node};
use crate::host::directory::{self, NewDirectory};
use crate::host::programs::{self, Programs};
use crate::host::server::{self, Server};
use crate::host::settings::{self, Settings, is_off};
use crate::host::{container, debian, hba, machine, password, service};
use crate::terminal::error::{Context, Error, Result};

/// The ports beside the server's: the setting that moves each, the one that turns it off, and its default distance.
const SERVICE_PORTS: [(&str, &str, u16); 3] = [
    ("ha.router_port", "ha.router", 1000),
    ("ha.router_read_port", "ha.router", 1001),
    ("ha.http_port", "ha.http", 1002),
];

/// What a new member takes from its cluster, unless the options say otherwise.
pub(crate) struct ClusterDefaults {
    pub(crate) host: String,
    pub(crate) port: Option<u16>,
    pub(super) authority: Option<Rc<Authority>>,
    pub(crate) certificate: CertificateKind,
    /// Its members still have their TLS keys in their data directories, as `Release::PREVIOUS` needs it.
    pub(super) has_keys_in_data: bool,
}

/// The plan for the local server.
pub(crate) struct Local<'a> {
    pub(crate) options: &'a ServerOptions,
    pub(crate) destination: Destination,
    pub(crate) programs: Programs,
    pub(crate) host: String,
    pub(crate) port: u16,
    database: String,
    /// Settings for `pg_ha.conf` that do not depend on the configuration files.
    chosen: Settings,
    /// Those among them that an adopted server has from its command line.
    command_line: Settings,
    /// A further minimum: our own for a server that founds a group, and the primary's for an adopted standby.
    pub(crate) locks: Option<(&'static str, u32)>,
    /// It does without the settings that only multi-master needs.
    pub(crate) is_failover_only: bool,
    /// The settings that a new server gets in its `postgresql.conf`.
    inherited: Settings,
    /// Issues the server's certificate, unless the cluster has no authority.
    authority: Option<Rc<Authority>>,
    /// See [`ClusterDefaults::has_keys_in_data`].
    has_key_in_data: bool,
    /// For the first member of a sharded group: the least `max_connections`.
    citus: Option<u32>,
}

impl<'a> Local<'a> {
    /// The programs of the server that is there, or else of `--bindir` or this major version.
    pub(crate) fn programs(
        options: &ServerOptions,
        destination: &Destination,
        major: Option<u32>,
    ) -> Result<Programs> {
        match &destination.server {
            Some(server) => Ok(server.programs.clone()),
            None => Programs::find(
                options.bindir.as_deref(),
                major.or(programs::major_in(&destination.path)),
            ),
        }
    }

    /// Chooses programs, address and ports, and checks them.
    pub(crate) fn plan(
        options: &'a ServerOptions,
        destination: Destination,
        database: &str,
        cluster: Option<&ClusterDefaults>,
        major: Option<u32>,
        inherited: Settings,
    ) -> Result<Local<'a>> {
        let programs = Local::programs(options, &destination, major)?;
        let host = options.host.clone().or_else(|| Some(cluster?.host.clone()));
        let host = host.unwrap_or_else(|| "127.0.0.1".to_owned());
        machine::resolve(&host)?;
        let port = options.port.or_else(|| destination.server.as_ref()?.port());
        let port = port.or_else(|| cluster?.port).unwrap_or(5432);
        let mut local = Local {
            options,
            destination,
            programs,
            host,
            port,
            database: database.to_owned(),
            chosen: Settings::default(),
            command_line: Settings::default(),
            inherited,
            authority: None,
            has_key_in_data: cluster.is_some_and(|cluster| cluster.has_keys_in_data),
            citus: None,
            locks: None,
            is_failover_only: false,
        };
        local.command_line = local
            .running()
            .map(adoption::command_line)
            .transpose()?
            .unwrap_or_default();
        local.chosen = local.command_line.clone();
        for (name, value) in &options.settings {
            local.chosen.set(name, value);
        }
        if let Some(server) = &local.destination.server {
            adoption::require_writable(server, local.configured("hba_file"))?;
        }
        match cluster.and_then(|cluster| Some((cluster.authority.clone()?, cluster.certificate))) {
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

    /// The value that a setting would have without this command's defaults.
    pub(super) fn configured(&self, name: &str) -> Option<String> {
        let known = self.chosen.get(name).or(self.options.parameter(name));
        let known = known.map(str::to_owned);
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
        let address = if machine::is_loopback(&self.host) {
            &self.host
        } else {
            "*"
        };
        if self.running().and_then(Server::port) != Some(self.port) {
            machine::require_free_port(address, self.port)?;
        }
        // A server that an earlier run has started has these ports itself.
        if self.running().is_some() && self.destination.is_prepared(self.options) {
            return Ok(());
        }
        for (setting, port) in self.service_ports()? {
            machine::require_free_port(address, port).map_err(|error| {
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
        // A server that has loaded the library reports its default, 0 or off, as if the user had chosen it.
        for (name, default) in [("ha.min_free_space", "4GB"), ("ha.router_retry", "on")] {
            let given = self
                .chosen
                .get(name)
                .or(self.inherited.get(name))
                .map(str::to_owned);
            let value = given.or_else(|| {
                server
                    .setting(name)
                    .filter(|value| value != "0" && value != "off")
            });
            settings.set(name, value.as_deref().unwrap_or(default));
        }
        if let Some(list) = current("shared_preload_libraries") {
            settings.set(
                "shared_preload_libraries",
                &pg_ha_model::preload::with_pg_ha(&list),
            );
        }
        // Only recent minor releases have this list, and only PostgreSQL 18 the last minimum.
        if let Some(list) = current("output_plugin_libraries") {
            settings.set("output_plugin_libraries", &settings::list_with(&list, "pg_ha"));
        }
        if !self.is_failover_only {
            for (name, value) in settings::MULTI_MASTER {
                settings.set(name, value);
            }
        } else {
            settings.set(settings::FAILOVER_ONLY, "on");
            let level = current("wal_level").filter(|level| level == "logical");
            settings.set("wal_level", level.as_deref().unwrap_or("replica"));
        }
        for name in ["wal_log_hints", "hot_standby", "hot_standby_feedback"] {
            settings.set(name, "on");
        }
        // Only a stream of many transactions brings fresher feedback. After a few large ones, VACUUM would keep their dead
        // rows for PostgreSQL's 10 s.
        let name = "wal_receiver_status_interval";
        if !self.options.sets(name) && matches!(current(name).as_deref(), Some("10" | "1")) {
            settings.set(name, "1s");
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
        let usable = |path: &str| {
            path.starts_with('@')
                || !path.is_empty() && machine::is_writable(&server.data_directory.join(path))
        };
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

    pub(crate) fn choose(&mut self, name: &str, value: &str) {
        self.chosen.set(name, value);
    }

    pub(crate) fn has_authority(&self) -> bool {
        self.authority.is_some()
    }

    pub(crate) fn tls_files(&self) -> Files {
        Files::find(self.destination.path.clone(), self.destination.state.clone())
    }

    /// Whether the server will have `ssl` on.
    pub(crate) fn has_tls(&self) -> bool {
        self.configured("ssl").is_some_and(|value| !is_off(&value))
    }

    /// Whether the user has decided on TLS: with `--set`, or with a certificate that the server uses. Debian's default does
    /// not count, nor does one from an earlier cluster, as in a restored backup.
    pub(crate) fn has_own_tls(&self) -> bool {
        let file = self.configured("ssl_cert_file").unwrap_or_default();
        let pem = std::fs::read(self.destination.path.join(&file)).unwrap_or_default();
        let is_from_pg_ha = Certificate::parse(&pem).is_ok_and(|certificate| certificate.is_from_pg_ha);
        self.given_tls_setting().is_some()
            || self.has_tls() && !is_from_pg_ha && file != debian::DEFAULT_CERTIFICATE
    }

    fn given_tls_setting(&self) -> Option<&'static str> {
        let names = certificates::SETTINGS.map(|(name, _)| name);
        names.into_iter().find(|name| self.options.sets(name))
    }

    /// Plans a certificate from this authority.
    pub(crate) fn use_authority(&mut self, authority: Rc<Authority>) -> Result<()> {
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

    /// Stores the authority, and runs `then`. If that fails, the directories that were made for it go again.
    fn with_authority(&self, then: impl FnOnce() -> Result<()>) -> Result<()> {
        let Some(authority) = &self.authority else {
            return then();
        };
        let mut new = vec![
            self.destination.state.clone(),
            pg_ha_tls::key_directory_of(&self.destination.path),
        ];
        new.retain(|directory| !directory.exists());
        let stored = self.tls_files().store(authority);
        let stored = stored.context(|| "could not store the certificate authority".to_owned());
        stored.and_then(|()| then()).inspect_err(|_| {
            for directory in &new {
                let _best_effort = std::fs::remove_dir_all(directory);
            }
        })
    }

    /// Also makes the `settings` name the key's file, if they use pg_ha's certificate.
    fn issue_certificate(&self, data_directory: &Path, settings: &mut Settings) -> Result<()> {
        let Some(authority) = &self.authority else {
            return Ok(());
        };
        let further = self.configured("ha.tls_names").unwrap_or_default();
        let names = std::iter::once(self.host.as_str()).chain(further.split(','));
        let mut names: Vec<String> = names.map(|name| name.trim().to_owned()).collect();
        names.extend(machine::names_of(&self.host, machine::host_name().as_deref()));
        let failed = || "could not write the server's certificate".to_owned();
        let mut files = self.tls_files();
        if !self.has_key_in_data {
            files = files.with_key_apart().context(failed)?;
        }
        data_directory.clone_into(&mut files.data_directory);
        if files.key_directory.is_some() && settings.get("ssl_key_file") == Some(pg_ha_tls::SERVER_FILE) {
            settings.set("ssl_key_file", &files.key_file().to_string_lossy());
        }
        // A copy has the certificate of its source, whose names a renewal would keep.
        let _missing = std::fs::remove_file(files.server_file());
        let issued = files.renew(authority, &names, certificates::now(), true);
        issued.map(drop).context(failed)
    }

    pub(crate) fn initdb(&self, staging: &Path) -> Result<()> {
        let mut initdb = self.programs.command("initdb");
        initdb.args([
            "--auth-local=peer",
            "--auth-host=scram-sha-256",
            "--data-checksums",
            "--encoding=UTF8",
        ]);
        // A container's superuser is not named after the system's user.
        let superuser = std::env::var(container::SUPERUSER_VARIABLE);
        initdb.args(superuser.map(|name| format!("--username={name}")));
        if self.skips_sync() {
            initdb.arg("--no-sync");
        }
        programs::run(initdb.arg("-D").arg(staging)).map(drop)
    }

    pub(crate) fn skips_sync(&self) -> bool {
        self.configured("fsync").is_some_and(|value| is_off(&value))
    }

    /// Builds the data directory with `fill` and configures it, or configures the existing server.
    /// `edit_hba` gets the text of `pg_hba.conf` and returns the new one.
    pub(crate) fn prepare(
        &self,
        what: &str,
        fill: impl FnOnce(&mut NewDirectory) -> Result<()>,
        edit_hba: impl FnOnce(&str) -> String,
    ) -> Result<()> {
        let path = &self.destination.path;
        if let Some(server) = &self.destination.server {
            let file = server.configuration_file().with_file_name(settings::FILE);
            return self.options.step(
                &format!("write {} and add lines to pg_hba.conf", file.display()),
                || {
                    adoption::keep(server, &self.command_line)?;
                    self.with_authority(|| Ok(()))?;
                    self.configure(server, edit_hba)
                },
            );
        }
        // The new server would start with that cluster's files, and without the settings that it gets here.
        let earlier = debian::DebianCluster::left_at(path, self.programs.major);
        self.options.step(&format!("{what} in {}", path.display()), || {
            let mut directory = NewDirectory::claim(path)?;
            server::forget_file(path)?;
            let staged = Server {
                programs: self.programs.clone(),
                data_directory: directory.staging(),
                debian: None,
                named_file: None,
            };
            self.with_authority(|| {
                fill(&mut directory)?;
                settings::change_auto_conf(&staged.data_directory, &self.options.parameters)?;
                let (mut inherited, unknown) = (self.inherited.clone(), settings::unknown_to(&self.programs));
                inherited.retain(|name| !unknown.contains(&name));
                settings::remove_from_auto_conf(&staged.data_directory, unknown.into_iter())?;
                directory::edit_file(&staged.configuration_file(), |text| {
                    format!("{text}{}", inherited.text())
                })?;
                self.configure(&staged, edit_hba)
            })?;
            if let Some(cluster) = &earlier {
                cluster.set_configuration_aside()?;
            }
            directory.commit()
        })?;
        let again = if earlier.is_some() {
            " again; the names of its earlier configuration files end in .old"
        } else {
            ""
        };
        let Some(cluster) =
            earlier.or_else(|| debian::DebianCluster::suggested_by(path, self.programs.major))
        else {
            return Ok(());
        };
        self.options.step(
            &format!(
                "register Debian's cluster {}/{}{again}",
                cluster.major, cluster.name
            ),
            || {
                // Both places have the file while pg_createcluster moves postgresql.conf, which includes it.
                let (from, to) = (path.join(settings::FILE), cluster.configuration_directory());
                std::fs::create_dir_all(&to)
                    .and_then(|()| std::fs::copy(&from, to.join(settings::FILE)))
                    .context(|| format!("could not write to \"{}\"", to.display()))?;
                cluster.register(path, self.port)?;
                settings::include_last_in(&to.join("postgresql.conf"))?;
                std::fs::remove_file(&from).context(|| format!("could not remove \"{}\"", from.display()))
            },
        )
    }

    /// Writes the settings and `pg_hba.conf`. Settings that the server rejects are taken back.
    fn configure(&self, server: &Server, edit_hba: impl FnOnce(&str) -> String) -> Result<()> {
        settings::allow_workers(&server.data_directory)?;
        let mut settings = self.settings(server)?;
        self.issue_certificate(&server.data_directory, &mut settings)?;
        let file = server.configuration_file();
        let own = file.with_file_name(settings::FILE);
        let before = std::fs::read(&own).unwrap_or_default();
        if self.destination.server.is_some()
            && !self.destination.is_prepared(self.options)
            && !before.is_empty()
        {
            directory::edit_file(&own, |text| settings.with_earlier_kept(text))?;
        }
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

    pub(crate) fn server(&self) -> Result<Server> {
        Server::open(&self.destination.path, Some(&self.programs.bindir))
    }

    /// Starts the server, or restarts it so that it has its new settings.
    pub(crate) fn start(&self) -> Result<()> {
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
                service::start(&server)
            },
        )
    }

    pub(crate) fn address(&self) -> String {
        node::address(&self.host, &self.port.to_string())
    }

    /// The router's read-write port, or the server's if the router is off.
    pub(crate) fn client_port(&self) -> Result<u16> {
        let ports = self.service_ports()?;
        let router = ports.iter().find(|(setting, _)| *setting == "ha.router_port");
        Ok(router.map_or(self.port, |(_, port)| *port))
    }

    pub(crate) fn router_ports(&self) -> Result<Vec<String>> {
        let routers = self
            .service_ports()?
            .into_iter()
            .filter(|(setting, _)| *setting != "ha.http_port");
        Ok(routers.map(|(_, port)| port.to_string()).collect())
    }

    /// Lets this user log in to this server and its router as these roles, without typing their passwords.
    pub(crate) fn save_passwords(&self, logins: &[(String, String)]) -> Result<()> {
        let ports = [vec![self.port.to_string()], self.router_ports()?].concat();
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
                    port: port.clone(),
                    role: role.clone(),
                    password: password.clone(),
                });
            }
        }
        password::save(&entries)
    }

    /// The networks that this server's own address and `--allow` need.
    pub(crate) fn networks(&self, cluster: &Connection) -> Result<Vec<hba::Network>> {
        let mut addresses = machine::resolve(&self.host)?;
        addresses.extend(cluster.local_address());
        let own = addresses.into_iter().map(hba::Network::only);
        Ok(self.options.allow.iter().copied().chain(own).collect())
    }
}

/// Where to listen so that `host` leads to the server, and every address in `current` still does.
fn listen_addresses(current: &str, host: &str) -> String {
    let has = |address: &str| current.split(',').any(|other| other.trim() == address);
    // The name may stand for an address behind NAT, or for loopback on this machine only. pg_hba.conf does the rest.
    if has("*") || (!machine::is_loopback(host) && !has(host)) {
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
