//! The pg_ha groups of the benchmark, as the command sets them up.

use anyhow::Result;
use testkit::network::Switch;
use testkit::writer::{self, Writer};

use super::hosts::{EAST, Hosts, SOCKET, WEST};
use super::{Direction, TwoSites};

fn add(hosts: &Hosts, host: usize, region: &str) -> Result<()> {
    let (name, address, first) = (
        format!("n{host}"),
        Switch::address(host),
        Switch::address(EAST[0]),
    );
    let sockets = format!("unix_socket_directories={SOCKET}");
    let command: &[&str] = if host == EAST[0] {
        &[
            "init",
            "-c",
            &sockets,
            "-c",
            "autovacuum=off",
            "-c",
            "checkpoint_timeout=1h",
        ]
    } else {
        &["standby", "--from", &first]
    };
    let place = [
        "-D", "data", "--name", &name, "--host", &address, "--region", region,
    ];
    hosts.run(host, "pg_ha", &[command, &place].concat()).map(drop)
}

/// A group of three at the first site, with pgbench's tables and that of the writer.
pub(super) fn one_site(hosts: &Hosts) -> Result<()> {
    add(hosts, EAST[0], "east")?;
    hosts.run(EAST[0], "pgbench", &["--initialize", "--quiet"])?;
    hosts.sql(EAST[0], writer::TABLE)?;
    EAST[1..].iter().try_for_each(|host| add(hosts, *host, "east"))
}

pub(super) fn add_second_site(hosts: &Hosts) -> Result<()> {
    hosts.sql(EAST[0], "SELECT ha.config_set('failover_scope', 'region')")?;
    WEST.into_iter().try_for_each(|host| add(hosts, host, "west"))
}

/// Starts a standby at the second site that is no member, and streams with TLS as the members do.
pub(super) fn add_plain_standby(hosts: &Hosts) -> Result<()> {
    let rules = hosts.home(EAST[0]).join("data/pg_hba.conf");
    let others = std::fs::read_to_string(&rules)?;
    std::fs::write(
        &rules,
        format!("hostssl replication plain all scram-sha-256\n{others}"),
    )?;
    hosts.sql(
        EAST[0],
        "CREATE ROLE plain LOGIN REPLICATION PASSWORD 'plain'; SELECT pg_reload_conf()",
    )?;
    let link = hosts.sql(EAST[0], "SELECT dsn FROM ha.node_catalog WHERE node_name = 'n1'")?;
    let link = format!("{link} user=plain password=plain sslmode=require sslrootcert=''");
    hosts.run(
        WEST[0],
        "pg_basebackup",
        &["-D", "data", "-R", "--checkpoint=fast", "-d", &link],
    )?;
    let settings = "-c shared_preload_libraries= -c listen_addresses=";
    hosts
        .run(
            WEST[0],
            "pg_ctl",
            &["start", "-D", "data", "-l", "data.log", "-o", settings],
        )
        .map(drop)
}

pub(super) struct Ours<'a>(pub(super) &'a Hosts);

impl TwoSites for Ours<'_> {
    fn hosts(&self) -> &Hosts {
        self.0
    }

    /// Through the router of a member that stays a standby.
    fn start_writer(&self) -> Writer {
        let router = [(Switch::address(EAST[1]), 6432)];
        let psql = self.0.launcher(EAST[1], &self.0.bin.join("psql"));
        Writer::start_patient(psql, writer::conninfo(&router, "postgres"))
    }

    fn await_ready(&self, direction: Direction) -> Result<()> {
        let condition = "SELECT bool_and(state IN ('running', 'streaming')) \
                            AND (SELECT bool_and(ready) FROM ha.status_regions WHERE NOT votes) FROM ha.status";
        self.0.wait_for(direction.from, condition)
    }

    fn switch(&self, direction: Direction) -> Result<usize> {
        let target = format!("n{}", direction.to);
        self.0
            .run(direction.to, "pg_ha", &["switchover", &target])
            .map(|_| 1)
    }
}
