//! A site: hosts on one private network, on which a user runs the `pg_ha` command to make a cluster with real Citus.
//!
//! A host is named after its node, such as `a2`. Its letter says to which group it belongs, `c` being the coordinator.

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use postgres::{Client, Config};
use testkit::cleanup::{self, Guard, Resource};
use testkit::command::{tail, trimmed_output};

use crate::faults::{Network, in_namespace};
use crate::harness::process;
use crate::harness::sql::any_certificate;
use crate::harness::sql::{self, SECRET, Session};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

/// Also the name of its owner.
pub(super) const DATABASE: &str = "shop";

/// After several changes of primary in a few minutes the next one waits, for a minute at most.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(150);

/// With the default lease and heartbeat, a dozen servers of a debug build on two cores fail over for no reason.
pub(super) const LEASE: &str = "4s";

/// Small servers that contact nothing outside the site.
pub(super) const SETTINGS: [&str; 6] = [
    "ha.http=off",
    "fsync=off",
    "shared_buffers=16MB",
    "ha.min_free_space=0",
    "log_connections=on",
    "citus.enable_statistics_collection=off",
];

/// A way into a server or router, from a host's network.
#[derive(Debug, Clone)]
pub(super) struct Login {
    namespace: String,
    config: Config,
}

impl Login {
    pub(super) fn connect(&self) -> Result<Client> {
        in_namespace(&self.namespace, || Ok(self.config.connect(any_certificate()?)?))
    }

    pub(super) fn session(&self) -> Result<Session> {
        let label = format!("port {:?}", self.config.get_ports());
        Ok(Session::of(self.connect()?, &label))
    }
}

pub(super) struct Host<'a> {
    stage: &'a Stage,
    pub(super) name: &'static str,
    pub(super) number: usize,
    pub(super) address: String,
    pub(super) port: u16,
    namespace: String,
    pub(super) home: PathBuf,
    is_witness: Cell<bool>,
    is_frozen: Cell<bool>,
    /// Kept between statements: a login costs more than most of them.
    idle: Cell<Option<Session>>,
    _server: Guard,
}

impl Host<'_> {
    pub(super) fn data(&self) -> PathBuf {
        self.home.join("data")
    }

    pub(super) fn log(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(self.home.join("data.log"))?).into_owned())
    }

    pub(super) fn dsn(&self) -> String {
        format!("host={} port={}", self.address, self.port)
    }

    pub(super) fn program(&self, name: &str) -> Command {
        let mut command = self.stage.install.command(name, Some(&self.namespace));
        command.env("HOME", &self.home).current_dir(&self.home);
        command
    }

    /// The command, run on this host by a user who knows the superuser's password.
    pub(super) fn pg_ha(&self, words: &[&str]) -> Command {
        let mut command = self.program("pg_ha");
        command.env("PGPASSWORD", SECRET).args(words);
        command
    }

    /// A command that connects to this host's server.
    pub(super) fn command(&self, words: &[&str]) -> Command {
        let mut command = self.pg_ha(words);
        command.args(["-d", &self.dsn()]);
        command
    }

    pub(super) fn run(&self, words: &[&str]) -> Result<String> {
        trimmed_output(&mut self.command(words))
    }

    /// A command that sets this host's server up.
    pub(super) fn set_up(&self, words: &[&str], from: Option<&Self>) -> Result<String> {
        let mut command = self.pg_ha(words);
        command.arg("-D").arg(self.data());
        command.args(["--name", self.name, "--host", &self.address]);
        command.args(["--port", &self.port.to_string()]);
        match from {
            Some(from) => command.args(["--from", &from.dsn()]),
            None => command.args(["--dbname", DATABASE]),
        };
        // Standbys and witnesses inherit them.
        if !matches!(words, ["standby" | "witness", ..]) {
            command.args(SETTINGS.iter().flat_map(|setting| ["-c", setting]));
        }
        let sockets = format!("unix_socket_directories={}", self.home.display());
        self.is_witness.set(words.contains(&"witness"));
        trimmed_output(command.args(["-c", &sockets]))
    }

    fn login(&self, port: u16, role: &str, password: &str) -> Login {
        let mut config = Config::new();
        config.host("127.0.0.1").port(port).dbname(DATABASE);
        config
            .user(role)
            .password(password)
            .application_name("pg_ha_test");
        Login {
            namespace: self.namespace.clone(),
            config,
        }
    }

    /// A login through this host's router.
    pub(super) fn router(&self, role: &str, password: &str) -> Login {
        self.login(self.port + 1000, role, password)
    }

    /// A superuser's session on the server itself.
    pub(super) fn session(&self) -> Result<Session> {
        let mut login = self.login(self.port, "postgres", SECRET);
        login.config.options("-c statement_timeout=120s");
        let client = login
            .connect()
            .with_context(|| format!("connecting to {}", self.name))?;
        Ok(Session::of(client, self.name))
    }

    /// The rows, written as by [`sql::show`].
    pub(super) fn sql(&self, statement: &str) -> Result<String> {
        let kept = self
            .idle
            .take()
            .and_then(|mut session| session.exec("SELECT").is_ok().then_some(session));
        let mut session = kept.map_or_else(|| self.session(), Ok)?;
        let rows = session.rows(statement)?;
        self.idle.set(Some(session));
        Ok(sql::show(&rows))
    }

    pub(super) fn expect(&self, query: &str, wanted: &str) -> Result<()> {
        let found = self.sql(query)?;
        ensure!(
            found == wanted,
            "{}: {query} gives {found}, not {wanted}",
            self.name
        );
        Ok(())
    }

    pub(super) fn eventually(&self, query: &str, wanted: &str) -> Result<()> {
        let what = format!("{query} gives {wanted} on {}", self.name);
        patiently(&what, || {
            let seen = self.sql(query)?;
            Ok(Probe::when(seen == wanted, seen))
        })
    }

    /// Has this coordinator list a host as a standby of a Citus node, as Patroni does.
    pub(super) fn add_secondary(&self, host: &Self, primary: &Self) -> Result<()> {
        let call = format!(
            "SELECT citus_add_node('{}', {}, groupid, 'secondary', 'default') FROM pg_dist_node WHERE nodeport = {}",
            host.address, host.port, primary.port
        );
        self.sql(&call).map(drop)
    }

    pub(super) fn await_clean_doctor(&self) -> Result<()> {
        patiently(&format!("the doctor finds nothing on {}", self.name), || {
            self.run(&["doctor"]).map(|_| Probe::Ready(()))
        })
    }

    fn postmaster(&self) -> Result<u32> {
        testkit::server::postmaster(&self.data()).with_context(|| format!("{} is not running", self.name))
    }

    /// The postmaster, and the router's keeper, which is no longer its descendant after a demotion.
    fn process_trees(&self) -> Result<Vec<u32>> {
        let all = trimmed_output(Command::new("ip").args(["netns", "pids", &self.namespace]))?;
        let pids = all.lines().filter_map(|pid| pid.parse().ok());
        let keepers = pids.filter(|pid| process::title(*pid).contains("pg_ha_router keeper"));
        Ok(std::iter::once(self.postmaster()?).chain(keepers).collect())
    }

    fn can_answer(&self) -> bool {
        !self.is_frozen.get() && self.postmaster().is_ok()
    }

    /// Kills the server and its router, as a power failure would.
    pub(super) fn kill(&self) -> Result<()> {
        let killed: Vec<u32> = self
            .process_trees()?
            .into_iter()
            .flat_map(process::kill_tree)
            .collect();
        // Not only dead but reaped: a new postmaster takes a zombie for its running predecessor.
        wait::until("the server's processes are gone", TIMEOUT, || {
            let left = killed
                .iter()
                .find(|pid| Path::new(&format!("/proc/{pid}")).exists());
            Ok(Probe::when(left.is_none(), format!("{left:?}")))
        })
    }

    pub(super) fn start(&self) -> Result<()> {
        // As a service manager would: the server must not find a password in its environment.
        trimmed_output(self.program("pg_ha").args(["start", "-D"]).arg(self.data())).map(drop)
    }

    pub(super) fn stop(&self) -> Result<()> {
        trimmed_output(self.program("pg_ha").args(["stop", "-D"]).arg(self.data())).map(drop)
    }

    pub(super) fn freeze(&self) -> Result<()> {
        self.idle.take();
        for root in self.process_trees()? {
            process::freeze_tree(root);
        }
        self.is_frozen.set(true);
        Ok(())
    }

    pub(super) fn thaw(&self) -> Result<()> {
        self.process_trees()?.into_iter().for_each(process::thaw_tree);
        self.is_frozen.set(false);
        Ok(())
    }
}

impl Drop for Host<'_> {
    /// A frozen router would not notice the end of its server.
    fn drop(&mut self) {
        if self.is_frozen.get() {
            let _already_gone = self.kill();
        }
    }
}

/// Waits long, and asks ever more seldom.
pub(super) fn patiently<T>(what: &str, mut probe: impl FnMut() -> Result<Probe<T>>) -> Result<T> {
    let mut pause = Duration::ZERO;
    wait::until(what, LONG_TIMEOUT, || {
        wait::pause(pause);
        pause = (pause + Duration::from_millis(50)).min(Duration::from_millis(500));
        probe()
    })
}

pub(super) struct Site<'a> {
    /// Dropped before the network.
    pub(super) hosts: Vec<Host<'a>>,
    pub(super) network: Network,
    stage: &'a Stage,
    has_backups: Cell<bool>,
}

impl<'a> Site<'a> {
    /// Runs a scenario on hosts with these names, which have no servers yet. A failure gets the ends of their logs.
    pub(super) fn run(
        stage: &'a Stage,
        names: &'static str,
        scenario: impl FnOnce(&Self) -> Result<()>,
    ) -> Result<()> {
        let network = Network::create(names.split(' ').count())?;
        let mut hosts = Vec::new();
        for (number, name) in (1..).zip(names.split(' ')) {
            let home = stage.install.base.join(stage.name).join(name);
            stage.install.private_directory(&home)?;
            hosts.push(Host {
                stage,
                name,
                number,
                address: Network::address(number),
                // Each has another one, so that an address with a stale port is wrong too.
                port: 5400 + 3 * u16::try_from(number)?,
                namespace: network.namespace(number)?.to_owned(),
                _server: cleanup::guard(Resource::Server(home.join("data"))),
                home,
                is_witness: Cell::new(false),
                is_frozen: Cell::new(false),
                idle: Cell::new(None),
            });
        }
        let site = Self {
            hosts,
            network,
            stage,
            has_backups: Cell::new(false),
        };
        scenario(&site).map_err(|error| anyhow!("{error:#}\n{}", site.logs()))
    }

    fn logs(&self) -> String {
        let describe = |host: &Host<'_>| {
            let log = tail(&host.home.join("data.log"), 5000);
            let lines: Vec<&str> = log
                .lines()
                .filter(|line| !line.contains("LOG:  connection "))
                .collect();
            let last = lines[lines.len().saturating_sub(12)..].join("\n");
            format!("---- {} ({})\n{last}\n", host.name, host.dsn())
        };
        self.hosts
            .iter()
            .filter(|host| host.data().exists())
            .map(describe)
            .collect()
    }

    pub(super) fn host(&self, name: &str) -> Result<&Host<'a>> {
        let found = self.hosts.iter().find(|host| host.name == name);
        found.with_context(|| format!("there is no host {name}"))
    }

    pub(super) fn members(&self, group: char) -> impl Iterator<Item = &Host<'a>> {
        self.hosts.iter().filter(move |host| host.name.starts_with(group))
    }

    pub(super) fn data_members(&self, group: char) -> impl Iterator<Item = &Host<'a>> {
        self.members(group).filter(|host| !host.is_witness.get())
    }

    /// The member that the group is named after.
    pub(super) fn first(&self, group: char) -> Result<&Host<'a>> {
        self.members(group).next().context("there is no such group")
    }

    /// Groups that are set up from now on take backups.
    pub(super) fn take_backups(&self) {
        self.has_backups.set(true);
    }

    pub(super) fn backup_location(&self, group: char) -> String {
        let directory = self.stage.install.base.join(self.stage.name);
        format!("{}/backups-{group}", directory.display())
    }

    /// Sets these groups up, in this order. A member whose name ends in `w` becomes a witness.
    pub(super) fn set_up(&self, groups: &str) -> Result<()> {
        for group in groups.chars() {
            let (mut words, from) = match group {
                'c' => (vec!["init", "--sharded"], None),
                _ => (vec!["shard", "add"], Some(self.primary('c')?)),
            };
            let location = self.backup_location(group);
            if self.has_backups.get() {
                self.stage.install.private_directory(Path::new(&location))?;
                words.extend(["--backup-to", &location]);
            }
            let first = self.first(group)?;
            first.set_up(&words, from)?;
            first.sql(&format!("SELECT ha.config_set('lease_duration', '{LEASE}')"))?;
            first.sql("SELECT ha.config_set('heartbeat_interval', '800ms')")?;
            for host in self.members(group).skip(1) {
                let verb = if host.name.ends_with('w') {
                    "witness"
                } else {
                    "standby"
                };
                host.set_up(&[verb], Some(first))?;
            }
            self.await_complete(group)?;
        }
        Ok(())
    }

    /// The owner's password, which `init` has generated and saved.
    pub(super) fn owner_password(&self) -> Result<String> {
        let saved = fs::read_to_string(self.first('c')?.home.join(".pgpass"))?;
        let marker = format!(":{DATABASE}:");
        let password = saved.lines().find_map(|line| {
            let (start, password) = line.rsplit_once(':')?;
            format!("{start}:")
                .ends_with(&marker)
                .then(|| password.to_owned())
        });
        password.context("the owner's password is not saved")
    }

    /// The owner's login through this host's router.
    pub(super) fn owner(&self, host: &Host<'_>) -> Result<Login> {
        Ok(host.router(DATABASE, &self.owner_password()?))
    }

    pub(super) fn primary(&self, group: char) -> Result<&Host<'a>> {
        self.primary_among(group, |_| true)
    }

    /// Waits until another member of its group accepts writes.
    pub(super) fn successor(&self, old: &Host<'_>) -> Result<&Host<'a>> {
        let group = old.name.chars().next().context("a host without a name")?;
        self.primary_among(group, |host| host.name != old.name)
    }

    fn primary_among(&self, group: char, counts: impl Fn(&Host<'_>) -> bool) -> Result<&Host<'a>> {
        patiently(&format!("group {group} has a (new) primary"), || {
            let mut seen = Vec::new();
            for host in self
                .data_members(group)
                .filter(|host| counts(host) && host.can_answer())
            {
                match host.sql("SHOW transaction_read_only") {
                    Ok(shown) if shown == "off" => return Ok(Probe::Ready(host)),
                    other => seen.push(format!("{} is read-only: {other:?}", host.name)),
                }
            }
            Ok(Probe::NotYet(seen.join("; ")))
        })
    }

    /// Waits until all standbys stream synchronously, and the group would survive the loss of its primary.
    pub(super) fn await_complete(&self, group: char) -> Result<()> {
        let query = "SELECT count(*) FILTER (WHERE state = 'streaming' AND sync_state = 'quorum'), \
                     (SELECT count(*) FROM ha.explain_failover() WHERE reason LIKE '%acknowledged commits may be%') \
                     FROM ha.status";
        let wanted = format!("{} | 0", self.data_members(group).count() - 1);
        patiently(&format!("all standbys of group {group} stream"), || {
            let seen = self.primary(group)?.sql(query)?;
            Ok(Probe::when(seen == wanted, seen))
        })
    }

    /// The groups have no prepared transaction, or soon have none.
    pub(super) fn await_nothing_prepared(&self, groups: &str) -> Result<()> {
        groups.chars().try_for_each(|group| {
            self.primary(group)?
                .eventually("SELECT gid FROM pg_prepared_xacts", "(no rows)")
        })
    }

    /// How many shards of a table this group has.
    pub(super) fn shards(&self, group: char, table: &str) -> Result<i64> {
        self.primary('c')?.session()?.number(&format!(
            "SELECT count(*) FROM pg_dist_shard JOIN pg_dist_placement USING (shardid) JOIN pg_dist_node USING (groupid) \
             JOIN ha.status_shard_groups ON citus_node_id = nodeid \
             WHERE logicalrelid = '{table}'::regclass AND group_name = '{group}1'"
        ))
    }
}
