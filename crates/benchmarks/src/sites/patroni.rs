//! A Patroni cluster at the first site and its standby cluster at the second, each with an etcd of its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use serde_json::json;
use testkit::cleanup::{self, Guard, Resource};
use testkit::command::trimmed_output;
use testkit::network::Switch;
use testkit::service::Service;
use testkit::writer::{self, Writer};

use super::hosts::{EAST, Hosts, SOCKET, WEST};
use super::{Direction, TwoSites};

pub(super) struct Patroni<'a> {
    hosts: &'a Hosts,
    /// The directory of its programs. Debian's release has no commands to switch clusters.
    programs: PathBuf,
    /// The guards end them also after an interrupt, when nothing is dropped.
    services: Vec<(Guard, Service)>,
}

impl<'a> Patroni<'a> {
    pub(super) fn start(hosts: &'a Hosts) -> Result<Self> {
        let mut patroni = Patroni {
            hosts,
            programs: testkit::application::patroni()?,
            services: Vec::new(),
        };
        for site in [EAST, WEST] {
            let store = format!("http://{}:2379", Switch::address(site[0]));
            let mut etcd = hosts.launcher(site[0], Path::new("etcd"))();
            etcd.args(["--listen-client-urls", &store, "--advertise-client-urls", &store]);
            let log = hosts.home(site[0]).join("etcd.log");
            patroni.spawn(&mut etcd, &log)?;
            // The member that starts first becomes the leader.
            patroni.start_member(site[0], site[0])?;
            hosts.wait_for(site[0], "SELECT true")?;
            site[1..]
                .iter()
                .try_for_each(|host| patroni.start_member(*host, site[0]))?;
        }
        hosts.sql(EAST[0], writer::TABLE)?;
        Ok(patroni)
    }

    fn start_member(&mut self, host: usize, leader: usize) -> Result<()> {
        let (address, home) = (Switch::address(host), self.hosts.home(host));
        let mut shared = json!({"synchronous_mode": true, "postgresql": {"use_pg_rewind": true}});
        if leader != EAST[0] {
            shared["standby_cluster"] = json!({"host": Switch::address(EAST[0]), "port": 5432});
        }
        let login = json!({"username": "postgres"});
        // JSON is YAML.
        let configuration = json!({
            "scope": "bench",
            "name": format!("p{host}"),
            "restapi": {"listen": format!("{address}:8008"), "connect_address": format!("{address}:8008")},
            "etcd3": {"host": format!("{}:2379", Switch::address(leader))},
            // After a demotion, another member could otherwise become the standby leader.
            "tags": {"nofailover": host != leader},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": shared, "initdb": [{"encoding": "UTF8"}, {"locale": "C"}]},
            "postgresql": {
                "listen": format!("{address}:5432"),
                "connect_address": format!("{address}:5432"),
                "data_dir": home.join("data"),
                "bin_dir": self.hosts.bin,
                "pgpass": home.join("patroni.pgpass"),
                "pg_hba": ["local all all trust", "host all all all trust", "host replication all all trust"],
                "parameters": {"unix_socket_directories": SOCKET},
                "basebackup": {"checkpoint": "fast"},
                "authentication": {"superuser": login, "replication": login},
            },
        });
        fs::write(home.join("patroni.yml"), configuration.to_string())?;
        let mut agent = self.hosts.launcher(host, &self.programs.join("patroni"))();
        self.spawn(agent.arg("patroni.yml"), &home.join("data.log"))
    }

    fn spawn(&mut self, command: &mut Command, log: &Path) -> Result<()> {
        let service = Service::spawn(command, log)?;
        self.services
            .push((cleanup::guard(Resource::Process(service.id())), service));
        Ok(())
    }

    fn patronictl(&self, host: usize, words: &[&str]) -> Result<()> {
        let mut command = self.hosts.launcher(host, Path::new("timeout"))();
        // It would wait for ever for the new role.
        command.arg("180").arg(self.programs.join("patronictl"));
        command.env("LC_ALL", "C.UTF-8").args(["-c", "patroni.yml"]);
        trimmed_output(command.args(words).args(["bench", "--force"])).map(drop)
    }
}

impl TwoSites for Patroni<'_> {
    fn hosts(&self) -> &Hosts {
        self.hosts
    }

    /// It knows only the two leaders, so that it wastes no round trips on the others.
    fn start_writer(&self) -> Writer {
        let leaders = [EAST[0], WEST[0]].map(|host| (Switch::address(host), 5432));
        let psql = self.hosts.launcher(EAST[1], &self.hosts.bin.join("psql"));
        Writer::start(psql, writer::conninfo(&leaders, "postgres"), 1)
    }

    fn await_ready(&self, direction: Direction) -> Result<()> {
        let streams =
            |count| format!("SELECT count(*) = {count} FROM pg_stat_replication WHERE state = 'streaming'");
        self.hosts.wait_for(direction.from, &streams(3))?;
        self.hosts.wait_for(direction.to, &streams(2))?;
        self.hosts.wait_for(
            direction.from,
            "SELECT bool_or(sync_state = 'sync') FROM pg_stat_replication",
        )
    }

    fn switch(&self, direction: Direction) -> Result<usize> {
        let upstream = Switch::address(direction.to);
        let commands: [(usize, &[&str]); 2] = [
            (
                direction.from,
                &["demote-cluster", "--host", &upstream, "--port", "5432"],
            ),
            (direction.to, &["promote-cluster"]),
        ];
        commands
            .iter()
            .try_for_each(|(host, words)| self.patronictl(*host, words))?;
        Ok(commands.len())
    }
}
