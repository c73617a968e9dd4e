//! The server of the router benchmark, and the poolers in front of it.

use std::ffi::OsString;
use std::fs::{self, File};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use devkit::apt;
use devkit::process;
use nix::sys::resource::{Resource as Limit, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use testkit::cleanup::{self, Guard, Resource};
use testkit::instance::{Instance, free_port};
use testkit::process::{children, is_alive, kill_tree, signal, started_by_children};

use super::Route;
use crate::{DATABASE, Site};

const PORT: u16 = 7800;
const PGPOOL: &str = "/usr/sbin/pgpool";
const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Pgpool-II keeps a backend for each of its 40 processes.
const SETTINGS: &str = "shared_preload_libraries = 'pg_ha'\nmax_connections = 320\nsynchronous_commit = off\n\
    max_wal_size = 16GB\ncheckpoint_timeout = 1h\nha.router_pool_size = 20\nha.router_max_clients = 11000\nha.router_idle_timeout = 0\n";

pub(super) struct Pooler {
    pub(super) name: &'static str,
    pub(super) port: u16,
    /// The process that does the work, or the parent of those that do.
    pub(super) pid: u32,
    /// None for pg_ha's router, which ends with its server.
    process: Option<(Child, Guard)>,
}

impl Pooler {
    pub(super) fn route(&self) -> Route {
        (self.name, self.port)
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        if let Some((mut child, guard)) = self.process.take() {
            // Pgpool-II frees its shared memory on SIGTERM, but can wait for ever for its children first.
            signal(child.id(), Signal::SIGTERM);
            let started = Instant::now();
            while is_alive(child.id()) && started.elapsed() < STOP_TIMEOUT {
                std::thread::sleep(Duration::from_millis(200));
                children(child.id())
                    .into_iter()
                    .for_each(|pid| signal(pid, Signal::SIGKILL));
            }
            kill_tree(child.id());
            let _reaped = child.wait();
            guard.disarm();
        }
    }
}

fn pgbouncer() -> OsString {
    std::env::var_os("PGBOUNCER").unwrap_or_else(|| "/usr/sbin/pgbouncer".into())
}

pub(super) fn install() -> Result<()> {
    apt::install(&["pgbouncer", "pgpool2"])?;
    // For 10,000 clients, here and in PgBouncer.
    let (_, hard) = getrlimit(Limit::RLIMIT_NOFILE)?;
    Ok(setrlimit(Limit::RLIMIT_NOFILE, hard, hard)?)
}

/// Such as `PgBouncer 1.18.0`.
pub(super) fn pgbouncer_version() -> Result<String> {
    let text = process::trimmed_output(Command::new(pgbouncer()).arg("--version"))?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

pub(super) fn start_server(site: &Site<'_>, name: &str, scale: u32) -> Result<Instance> {
    let mut server = Instance::create(&site.prefix.bin, site.user, site.directory, name, SETTINGS)?;
    server.start(PORT)?;
    server.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
    process::trimmed_output(
        server
            .client("pgbench")
            .args(["-i", "-q", "-s", &scale.to_string(), DATABASE]),
    )?;
    server.sql(DATABASE, "CHECKPOINT")?;
    Ok(server)
}

fn wait_until_serving(server: &Instance, name: &str, port: u16) -> Result<()> {
    let started = Instant::now();
    let dsn = format!("host=127.0.0.1 port={port} dbname={DATABASE} connect_timeout=5");
    while let Err(error) = server.sql(&dsn, "SELECT 1") {
        if started.elapsed() > START_TIMEOUT {
            let log = process::tail(&server.paths.socket_directory.join(format!("{port}.log")), 10);
            bail!("{name} does not serve: {error:#}\n{log}");
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

pub(super) fn start_router(server: &Instance) -> Result<Pooler> {
    let port = free_port(PORT + 100)?;
    let read_port = free_port(port + 1)?;
    server.configure(&format!(
        "ha.router = transaction\nha.router_port = {port}\nha.router_read_port = {read_port}\n"
    ))?;
    server.sql(DATABASE, "SELECT pg_reload_conf()")?;
    wait_until_serving(server, "the router", port)?;
    let keepers = started_by_children(server.pid()?, "pg_ha_router");
    let pid = keepers.first().and_then(|(_, keeper)| children(*keeper).pop());
    Ok(Pooler {
        name: "pg_ha",
        port,
        pid: pid.context("could not find the router's process")?,
        process: None,
    })
}

fn launch(server: &Instance, name: &'static str, port: u16, command: &mut Command) -> Result<Pooler> {
    let log = File::create(server.paths.socket_directory.join(format!("{port}.log")))?;
    let child = command.stdout(log.try_clone()?).stderr(log).spawn()?;
    let pid = child.id();
    let pooler = Pooler {
        name,
        port,
        pid,
        process: Some((child, cleanup::guard(Resource::Process(pid)))),
    };
    wait_until_serving(server, name, port)?;
    Ok(pooler)
}

/// `target` has keywords of its connection to the server, and `settings` replace the usual ones.
pub(super) fn start_pgbouncer(
    server: &Instance,
    name: &'static str,
    target: &str,
    settings: &str,
) -> Result<Pooler> {
    let (port, directory) = (free_port(PORT + 100)?, &server.paths.socket_directory);
    let (users, config) = (
        directory.join("userlist.txt"),
        directory.join(format!("{port}.ini")),
    );
    fs::write(&users, "\"postgres\" \"\"\n")?;
    let text = format!(
        "[databases]\n{DATABASE} = port={} {target}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
         unix_socket_dir =\nauth_type = trust\nauth_file = {}\npool_mode = transaction\ndefault_pool_size = 20\n\
         max_client_conn = 11000\nlisten_backlog = 4096\nlog_connections = 0\nlog_disconnections = 0\n{settings}",
        server.port,
        users.display(),
    );
    fs::write(&config, text)?;
    launch(server, name, port, server.user.command(pgbouncer()).arg(&config))
}

pub(super) fn start_pgpool(server: &Instance, socket: &str) -> Result<Pooler> {
    let (port, directory) = (free_port(PORT + 100)?, &server.paths.socket_directory);
    let pcp_port = free_port(port + 1)?;
    let (config, pcp_users) = (directory.join("pgpool.conf"), directory.join("pcp.conf"));
    // `socket_dir` became `unix_socket_directories` in 4.4; each release ignores the other name.
    let text = format!(
        "backend_clustering_mode = 'raw'\nlisten_addresses = '127.0.0.1'\nport = {port}\nsocket_dir = '{socket}'\n\
         unix_socket_directories = '{socket}'\npcp_listen_addresses = '127.0.0.1'\npcp_port = {pcp_port}\n\
         pcp_socket_dir = '{socket}'\nbackend_hostname0 = '{socket}'\nbackend_port0 = {}\nnum_init_children = 40\n\
         max_pool = 1\nserialize_accept = on\nchild_life_time = 0\nload_balance_mode = off\npool_passwd = ''\n\
         sr_check_period = 0\nhealth_check_period = 0\npid_file_name = '{socket}/pgpool.pid'\nlogdir = '{socket}'\n",
        server.port
    );
    fs::write(&config, text)?;
    fs::write(&pcp_users, "")?;
    let mut command = server.user.command(PGPOOL);
    command
        .args(["-n", "-D", "-f"])
        .arg(&config)
        .arg("-F")
        .arg(&pcp_users);
    launch(server, "Pgpool-II", port, &mut command)
}
