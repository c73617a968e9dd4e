//! Groups on loopback, managed by pg_ha's command or by Patroni. With Citus, the first is the coordinator's.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::cleanup::{self, Guard, Resource};
use testkit::command::trimmed_output;
use testkit::instance::free_port;
use testkit::service::Service;
use testkit::{process, server};

use crate::site::Site;

const DATABASE: &str = "bench";
pub(super) const PASSWORD: &str = "bench";
/// For a group to have a primary, and all its standbys.
const LIMIT: Duration = Duration::from_secs(180);
/// pg_ha's routers listen this far above their server's port.
pub(super) const ROUTER_OFFSET: u16 = 1000;

/// The server settings under both managers. Periodic work must not hit only one of them.
const SETTINGS: [(&str, &str); 4] = [
    ("autovacuum", "off"),
    ("max_wal_size", "16GB"),
    ("checkpoint_timeout", "1h"),
    ("citus.enable_statistics_collection", "off"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Manager {
    Patroni,
    PgHa,
    /// Writable groups of pg_ha, without Citus.
    Unsharded,
    /// One group of Patroni, without Citus.
    UnshardedPatroni,
}

impl Manager {
    fn is_patroni(self) -> bool {
        matches!(self, Manager::Patroni | Manager::UnshardedPatroni)
    }
}

pub(super) struct Member {
    name: String,
    pub(super) port: u16,
    data: PathBuf,
    /// Patroni's process.
    agent: Option<Service>,
    _server: Guard,
}

impl Member {
    pub(super) fn postmaster(&self) -> Result<u32> {
        server::postmaster(&self.data).with_context(|| format!("{} is not running", self.name))
    }

    /// The processes that are lost with its machine.
    pub(super) fn roots(&self) -> Result<Vec<u32>> {
        Ok(self
            .agent
            .iter()
            .map(Service::id)
            .chain([self.postmaster()?])
            .collect())
    }

    fn configuration(&self) -> PathBuf {
        self.data.with_extension("yml")
    }
}

pub(super) struct Cluster<'a> {
    site: Site<'a>,
    pub(super) manager: Manager,
    pub(super) groups: Vec<Vec<Member>>,
    /// Patroni's etcd, and its port.
    store: Option<(Service, u16)>,
    pub(super) directory: PathBuf,
    /// Further settings for the members that are added from now on, and further options for `pg_ha init`.
    pub(super) settings: Vec<(&'static str, String)>,
    pub(super) init_options: &'static [&'static str],
    next_port: u16,
    _directory: Guard,
}

impl<'a> Cluster<'a> {
    /// Sets up groups with these numbers of members.
    pub(super) fn start(site: &Site<'a>, manager: Manager, sizes: &[usize]) -> Result<Self> {
        let directory = site.directory.join("managed");
        fs::create_dir(&directory)?;
        site.user.chown(&directory)?;
        let mut cluster = Cluster {
            site: *site,
            manager,
            groups: Vec::new(),
            store: None,
            _directory: cleanup::guard(Resource::Directory(directory.clone())),
            directory,
            settings: Vec::new(),
            init_options: &[],
            next_port: 7300,
        };
        if manager.is_patroni() {
            cluster.make_certificate()?;
            cluster.start_store()?;
        }
        sizes.iter().try_for_each(|size| cluster.add_group(*size))?;
        Ok(cluster)
    }

    pub(super) fn take_port(&mut self) -> Result<u16> {
        let port = free_port(self.next_port)?;
        self.next_port = port + 3;
        Ok(port)
    }

    /// The key and certificate of Patroni's servers.
    pub(super) fn certificate(&self) -> PathBuf {
        self.directory.join("server.pem")
    }

    pub(super) fn make_certificate(&self) -> Result<()> {
        let mut openssl = self.site.user.command("openssl");
        openssl.args(
            "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=localhost".split(' '),
        );
        trimmed_output(
            openssl
                .arg("-keyout")
                .arg(self.certificate())
                .arg("-out")
                .arg(self.certificate()),
        )
        .map(drop)
    }

    fn start_store(&mut self) -> Result<()> {
        let (port, peers) = (self.take_port()?, self.take_port()?);
        let [clients, peers] = [port, peers].map(|port| format!("http://127.0.0.1:{port}"));
        let mut etcd = self.site.user.command("etcd");
        etcd.args(["--name", "e", "--data-dir"])
            .arg(self.directory.join("etcd"));
        etcd.args([
            "--listen-client-urls",
            &clients,
            "--advertise-client-urls",
            &clients,
        ]);
        etcd.args([
            "--listen-peer-urls",
            &peers,
            "--initial-advertise-peer-urls",
            &peers,
        ]);
        etcd.args(["--initial-cluster", &format!("e={peers}")]);
        self.store = Some((
            Service::start(&mut etcd, port, &self.directory.join("etcd.log"))?,
            port,
        ));
        Ok(())
    }

    /// One of PostgreSQL's programs or `pg_ha`, which logs in as the superuser.
    pub(super) fn program(&self, name: &str) -> Command {
        let mut command = server::program(self.site.user, &self.site.prefix.bin.join(name), &[], &[]);
        command.env("HOME", &self.directory).env("PGPASSWORD", PASSWORD);
        command
    }

    pub(super) fn add_group(&mut self, size: usize) -> Result<()> {
        let group = self.groups.len();
        self.groups.push(Vec::new());
        for number in 1..=size {
            let name = format!("g{group}n{number}");
            let data = self.directory.join(&name);
            let mut member = Member {
                _server: cleanup::guard(Resource::Server(data.clone())),
                port: self.take_port()?,
                agent: None,
                name,
                data,
            };
            match self.manager {
                Manager::Patroni | Manager::UnshardedPatroni => self
                    .configure_patroni(group, &member)
                    .and_then(|()| self.run(&mut member))?,
                _ => self.set_up(group, &member)?,
            }
            self.groups[group].push(member);
            // The member that starts first becomes the primary.
            if number == 1 && self.manager == Manager::Patroni {
                self.wait_for(0, &format!("SELECT count(*) > {group} FROM pg_dist_node"))?;
            } else if number == 1 && self.manager.is_patroni() {
                let server = format!("--maintenance-db={} dbname=postgres", dsn(self.groups[0][0].port));
                let create =
                    || testkit::command::succeeds(self.program("createdb").args([&server, DATABASE]));
                ensure!(
                    testkit::poll(LIMIT, Duration::from_millis(500), create),
                    "Patroni has no primary"
                );
            }
        }
        self.await_standbys(group)
    }

    fn all_settings(&self) -> impl Iterator<Item = (&str, &str)> {
        let further = self.settings.iter().map(|(name, value)| (*name, value.as_str()));
        SETTINGS.into_iter().chain(further)
    }

    fn set_up(&self, group: usize, member: &Member) -> Result<()> {
        let mut command = self.program("pg_ha");
        match (self.groups[group].first(), self.groups[0].first()) {
            (Some(first), _) => command.args(["standby", "--from", &dsn(first.port)]),
            (None, Some(first)) if self.manager == Manager::Unsharded => {
                command.args(["join", "--consistency", "eventual", "--from", &dsn(first.port)])
            }
            (None, Some(coordinator)) => command.args(["shard", "add", "--from", &dsn(coordinator.port)]),
            (None, None) if self.manager == Manager::Unsharded => command
                .args(["init", "--dbname", DATABASE])
                .args(self.init_options),
            (None, None) => command.args(["init", "--sharded", "--dbname", DATABASE]),
        };
        command.arg("-D").arg(&member.data);
        command.args([
            "--name",
            &member.name,
            "--host",
            "127.0.0.1",
            "--port",
            &member.port.to_string(),
        ]);
        for (name, value) in self.all_settings() {
            command.args(["-c", &format!("{name}={value}")]);
        }
        let sockets = format!("unix_socket_directories={}", self.directory.display());
        trimmed_output(command.args(["-c", &sockets])).map(drop)
    }

    fn configure_patroni(&self, group: usize, member: &Member) -> Result<()> {
        let (_, store) = self.store.as_ref().context("etcd does not run")?;
        let [server, api] = [member.port, member.port + 1].map(|port| format!("127.0.0.1:{port}"));
        let mut parameters: serde_json::Value = self.all_settings().collect();
        // Patroni takes some of them, such as max_connections, only from its store.
        let shared = parameters.clone();
        parameters["unix_socket_directories"] = self.directory.to_string_lossy().into();
        parameters["ssl"] = "on".into();
        for setting in ["ssl_cert_file", "ssl_key_file"] {
            parameters[setting] = self.certificate().to_string_lossy().into();
        }
        let login = serde_json::json!({"username": "postgres", "password": PASSWORD});
        // JSON is YAML.
        let mut configuration = serde_json::json!({
            "scope": "bench",
            "name": member.name,
            "restapi": {"listen": api, "connect_address": api},
            "etcd3": {"host": format!("127.0.0.1:{store}")},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {"synchronous_mode": true, "postgresql": {"use_pg_rewind": true, "parameters": shared}},
                "initdb": [{"encoding": "UTF8"}, {"locale": "C"}],
            },
            "postgresql": {
                "listen": server,
                "connect_address": server,
                "data_dir": member.data,
                "bin_dir": self.site.prefix.bin,
                "pgpass": member.data.with_extension("pass"),
                "pg_hba": ["local all all trust", "host all all all scram-sha-256", "host replication all all scram-sha-256"],
                "parameters": parameters,
                "basebackup": {"checkpoint": "fast"},
                "authentication": {"superuser": login, "replication": login},
            },
        });
        if self.manager == Manager::Patroni {
            configuration["citus"] = serde_json::json!({"group": group, "database": DATABASE});
        }
        Ok(fs::write(member.configuration(), configuration.to_string())?)
    }

    /// Starts a member that is set up.
    fn run(&self, member: &mut Member) -> Result<()> {
        if self.manager.is_patroni() {
            let mut patroni = self.site.user.command("patroni");
            patroni.arg(member.configuration());
            member.agent = Some(Service::spawn(&mut patroni, &member.data.with_extension("log"))?);
            return Ok(());
        }
        let mut start = self.program("pg_ha");
        trimmed_output(
            start
                .env_remove("PGPASSWORD")
                .args(["start", "-D"])
                .arg(&member.data),
        )
        .map(drop)
    }

    /// Kills a member with all its processes, also if they are frozen.
    pub(super) fn kill(&self, group: usize, member: usize) -> Result<()> {
        let roots = self.groups[group][member].roots()?;
        let killed: Vec<u32> = roots.into_iter().flat_map(process::kill_tree).collect();
        process::wait_until_gone(&killed)?;
        // A postmaster that init has not reaped yet keeps its successor from starting. Patroni retries.
        let has_agent = self.groups[group][member].agent.is_some();
        let is_reaped = || {
            has_agent
                || killed
                    .iter()
                    .all(|pid| std::fs::metadata(format!("/proc/{pid}")).is_err())
        };
        ensure!(
            testkit::poll(LIMIT, Duration::from_millis(20), is_reaped),
            "a killed server is not reaped"
        );
        Ok(())
    }

    pub(super) fn start_member(&mut self, group: usize, member: usize) -> Result<()> {
        let mut revived = self.groups[group].remove(member);
        let started = self.run(&mut revived);
        self.groups[group].insert(member, revived);
        started
    }

    /// Returns when the group has another primary.
    pub(super) fn switch_over(&self, group: usize) -> Result<()> {
        let old = &self.groups[group][self.primary(group)?];
        if !self.manager.is_patroni() {
            return self.query(old.port, "SELECT ha.switchover()").map(drop);
        }
        let standby = "SELECT application_name FROM pg_stat_replication WHERE sync_state = 'sync'";
        let mut command = self.site.user.command("patronictl");
        command
            .env("LC_ALL", "C.UTF-8")
            .arg("-c")
            .arg(old.configuration());
        command.args(["switchover", "bench", "--force"]);
        command.args((self.manager == Manager::Patroni).then(|| format!("--group={group}")));
        command.args([
            "--leader",
            &old.name,
            "--candidate",
            &self.query(old.port, standby)?,
        ]);
        trimmed_output(&mut command).map(drop)
    }

    pub(super) fn query(&self, port: u16, sql: &str) -> Result<String> {
        let options = ["-XqAt", "--set=ON_ERROR_STOP=1", "-d", &dsn(port), "-c", sql];
        trimmed_output(self.program("psql").args(options))
    }

    /// Runs SQL on the coordinator.
    pub(super) fn sql(&self, sql: &str) -> Result<String> {
        self.query(self.groups[0][0].port, sql)
    }

    /// The coordinator's server.
    pub(super) fn server_dsn(&self) -> String {
        dsn(self.groups[0][0].port)
    }

    /// Where applications connect: to the router, if there is one.
    pub(super) fn client_dsn(&self) -> String {
        let offset = if self.manager == Manager::Patroni {
            0
        } else {
            ROUTER_OFFSET
        };
        format!("{} password={PASSWORD}", dsn(self.groups[0][0].port + offset))
    }

    pub(super) fn primary(&self, group: usize) -> Result<usize> {
        let is_primary = |member: &Member| {
            self.query(member.port, "SHOW transaction_read_only")
                .is_ok_and(|is| is == "off")
        };
        self.groups[group]
            .iter()
            .position(is_primary)
            .context("the group has no primary")
    }

    fn wait_for(&self, group: usize, condition: &str) -> Result<()> {
        let holds = || {
            let primary = self.primary(group).map(|member| self.groups[group][member].port);
            primary
                .and_then(|port| self.query(port, condition))
                .is_ok_and(|answer| answer == "t")
        };
        let is_met = testkit::poll(LIMIT, Duration::from_millis(500), || {
            holds() || cleanup::interrupted()
        });
        ensure!(is_met, "not true in group {group}: {condition}");
        Ok(())
    }

    /// Waits until all standbys stream, and commits wait for one.
    pub(super) fn await_standbys(&self, group: usize) -> Result<()> {
        let standbys = self.groups[group].len() - 1;
        if standbys == 0 {
            return Ok(());
        }
        self.wait_for(
            group,
            &format!(
                "SELECT count(*) = {standbys} AND bool_or(sync_state IN ('sync', 'quorum')) \
                   FROM pg_stat_replication WHERE state = 'streaming'"
            ),
        )
    }
}

pub(super) fn dsn(port: u16) -> String {
    format!("host=127.0.0.1 port={port} dbname={DATABASE} user=postgres connect_timeout=2")
}
