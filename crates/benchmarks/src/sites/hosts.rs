//! Six hosts on two sites, with a distant link between them. Each is a network namespace with a home directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use devkit::process::ServerUser;
use testkit::cleanup::{self, Guard, Resource};
use testkit::command::trimmed_output;
use testkit::network::Switch;
use testkit::server;
use testkit::wide_link::WideLink;

use crate::managed::PASSWORD;
use crate::region::DISTANCE;
use crate::site::Site;

pub(super) const EAST: [usize; 3] = [1, 2, 3];
pub(super) const WEST: [usize; 3] = [4, 5, 6];
/// An abstract socket belongs to its network namespace, so all servers can have this one, and the default port.
pub(super) const SOCKET: &str = "@postgresql";
const LIMIT: Duration = Duration::from_secs(300);

pub(super) struct Hosts {
    /// The directory of PostgreSQL's programs.
    pub(super) bin: PathBuf,
    directory: PathBuf,
    users: Vec<ServerUser>,
    _servers: Vec<Guard>,
    pub(super) link: WideLink,
    _switch: Switch,
}

impl Hosts {
    pub(super) fn create(site: &Site<'_>, name: &str) -> Result<Hosts> {
        let switch = Switch::create(&format!("pgha-bench-{}-{name}", std::process::id()), 6)?;
        let directory = site.directory.join(name);
        let (mut users, mut servers) = (Vec::new(), Vec::new());
        for host in EAST.into_iter().chain(WEST) {
            let home = directory.join(host.to_string());
            fs::create_dir_all(&home)?;
            site.user.chown(&home)?;
            users.push(site.user.within(switch.namespace(host)?));
            servers.push(cleanup::guard(Resource::Server(home.join("data"))));
        }
        site.user.chown(&directory)?;
        Ok(Hosts {
            bin: site.prefix.bin.clone(),
            directory,
            users,
            _servers: servers,
            link: switch.split(&WEST, &[], DISTANCE / 2)?,
            _switch: switch,
        })
    }

    pub(super) fn home(&self, host: usize) -> PathBuf {
        self.directory.join(host.to_string())
    }

    /// Makes commands of a program on a host, in its home directory and for its own server.
    pub(super) fn launcher(&self, host: usize, program: &Path) -> impl Fn() -> Command + Send + 'static {
        let (user, home, program) = (self.users[host - 1].clone(), self.home(host), program.to_owned());
        move || {
            let mut command = server::program(&user, &program, &[], &[]);
            command.envs([
                ("PGHOST", SOCKET),
                ("PGPASSWORD", PASSWORD),
                ("PGDATABASE", "postgres"),
            ]);
            command.env("HOME", &home).current_dir(&home);
            command
        }
    }

    /// Runs one of PostgreSQL's programs, or `pg_ha`.
    pub(super) fn run(&self, host: usize, program: &str, words: &[&str]) -> Result<String> {
        let mut command = self.launcher(host, &self.bin.join(program))();
        trimmed_output(command.args(words)).with_context(|| format!("on host {host}"))
    }

    pub(super) fn sql(&self, host: usize, sql: &str) -> Result<String> {
        self.run(host, "psql", &["-XqAt", "-c", sql])
    }

    pub(super) fn wait_for(&self, host: usize, condition: &str) -> Result<()> {
        let holds = || self.sql(host, condition).is_ok_and(|answer| answer == "t");
        let is_met = testkit::poll(LIMIT, Duration::from_millis(250), || {
            holds() || cleanup::interrupted()
        });
        let log = testkit::command::tail(&self.home(host).join("data.log"), 20);
        ensure!(is_met, "not true on host {host}: {condition}\n{log}");
        Ok(())
    }

    /// Waits until these hosts have replayed what the primary has written so far.
    pub(super) fn await_replay(&self, primary: usize, standbys: &[usize]) -> Result<()> {
        let end = self.sql(primary, "SELECT pg_current_wal_flush_lsn()")?;
        let condition = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        standbys
            .iter()
            .try_for_each(|host| self.wait_for(*host, &condition))
    }
}
