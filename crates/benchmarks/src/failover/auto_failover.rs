//! pg_auto_failover, from Debian's packages. Its monitor runs next to the client and never fails.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use devkit::process::{self, ServerUser};
use testkit::cleanup::{self, Guard, Resource};
use testkit::instance::free_port;
use testkit::writer;

use super::network::CLIENT;
use super::standing::{self, MEMBERS, ManagedGroup, Site};

pub(super) fn packages(major: &str) -> [String; 2] {
    [
        "pg-auto-failover-cli".to_owned(),
        format!("postgresql-{major}-auto-failover"),
    ]
}

struct Member {
    user: ServerUser,
    name: String,
    host: (String, u16),
    data: PathBuf,
    home: PathBuf,
    log: PathBuf,
    agents: Mutex<Vec<(u32, Guard)>>,
    _server: Guard,
}

pub(super) struct AutoFailover {
    /// The first one is the monitor.
    members: Vec<Member>,
    client: ServerUser,
    psql: PathBuf,
}

impl AutoFailover {
    pub(super) fn start(site: &Site, directory: &Path) -> Result<Self> {
        let control = site.host_program("pg_ctl")?;
        let mut members: Vec<Member> = Vec::new();
        // Its servers have their sockets in one directory, whatever network they are in.
        let mut next = u16::try_from(7950 + 10 * site.number)?;
        for number in 0..=MEMBERS {
            let (user, address) = match number.checked_sub(1) {
                Some(member) => (site.member(member), site.address(member)),
                None => (
                    site.client(),
                    site.network.as_ref().map_or("127.0.0.1", |_| CLIENT).to_owned(),
                ),
            };
            let port = free_port(next)?;
            next = port + 1;
            let name = format!("a{number}");
            let data = directory.join(&name);
            let home = directory.join(format!("{name}.home"));
            fs::create_dir_all(&home)?;
            if let Some((uid, gid)) = user.ids() {
                std::os::unix::fs::chown(&home, Some(uid), Some(gid))?;
            }
            let member = Member {
                host: (address.clone(), port),
                _server: cleanup::guard(Resource::Server(data.clone())),
                log: directory.join(format!("{name}.log")),
                agents: Mutex::default(),
                user,
                name,
                data,
                home,
            };
            let mut create = member.command();
            create
                .arg("create")
                .arg(if number == 0 { "monitor" } else { "postgres" })
                .arg("--pgdata")
                .arg(&member.data)
                .arg("--pgctl")
                .arg(&control)
                .args(["--pgport", &port.to_string(), "--hostname", &address])
                .args(["--auth", "trust", "--no-ssl"]);
            if let Some(monitor) = members.first() {
                let (host, port) = &monitor.host;
                create
                    .args(["--name", &member.name, "--monitor"])
                    .arg(format!("postgres://autoctl_node@{host}:{port}/pg_auto_failover"));
            }
            process::trimmed_output(&mut create)
                .with_context(|| format!("pg_auto_failover's {} cannot be made", member.name))?;
            let rules = member.data.join("pg_hba.conf");
            let text = fs::read_to_string(&rules)?;
            fs::write(
                &rules,
                format!("{text}\nhost all all all trust\nhost replication all all trust\n"),
            )?;
            member.run()?;
            member.wait_until_it_answers(site)?;
            if number == 1 {
                standing::query(site, (&address, port), "postgres", writer::TABLE)?;
            }
            members.push(member);
        }
        Ok(Self {
            members,
            client: site.client(),
            psql: site.prefix.program("psql"),
        })
    }

    fn member(&self, member: usize) -> Option<&Member> {
        self.members.get(member + 1)
    }
}

impl Member {
    fn command(&self) -> Command {
        let mut command = self.user.command("pg_autoctl");
        command
            .env("HOME", &self.home)
            .env("XDG_RUNTIME_DIR", &self.home)
            .env("LC_ALL", "C.UTF-8");
        command
    }

    fn run(&self) -> Result<()> {
        let mut command = self.command();
        command.arg("run").arg("--pgdata").arg(&self.data);
        let pid = standing::spawn(command, &self.log)?;
        self.agents
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push((pid, cleanup::guard(Resource::ProcessGroup(pid))));
        Ok(())
    }

    fn wait_until_it_answers(&self, site: &Site) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(90);
        let host = (self.host.0.as_str(), self.host.1);
        // The first one is primary; a monitor has a database of its own.
        while let Err(error) = standing::query(site, host, "postgres", "SELECT 1") {
            if Instant::now() > deadline {
                bail!(
                    "pg_auto_failover's {} does not answer: {error:#}\n{}",
                    self.name,
                    process::tail(&self.log, 20)
                );
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        Ok(())
    }
}

impl ManagedGroup for AutoFailover {
    fn hosts(&self) -> Vec<(String, u16)> {
        self.members
            .iter()
            .skip(1)
            .map(|member| member.host.clone())
            .collect()
    }

    fn database(&self) -> &str {
        "postgres"
    }

    fn data(&self, member: usize) -> &Path {
        self.member(member).map_or(Path::new(""), |member| &member.data)
    }

    fn agents(&self, member: usize) -> Vec<u32> {
        let Some(member) = self.member(member) else {
            return Vec::new();
        };
        let agents = member.agents.lock().unwrap_or_else(PoisonError::into_inner);
        agents.last().map(|(pid, _)| *pid).into_iter().collect()
    }

    fn revive(&self, member: usize) -> Result<()> {
        let alive = self.agents(member).into_iter().any(testkit::process::is_alive);
        match self.member(member) {
            Some(member) if !alive => member.run(),
            _ => Ok(()),
        }
    }

    fn switch_over(&self, _from: usize, to: usize) -> Result<()> {
        let target = self.member(to).context("no such member")?;
        process::trimmed_output(
            target
                .command()
                .args(["perform", "promotion", "--pgdata"])
                .arg(&target.data),
        )
        .map(drop)
    }

    /// Its monitor says of all that they are what they should be.
    fn is_ready(&self, _primary: usize) -> Result<bool> {
        let (host, port) = &self.members.first().context("there is a monitor")?.host;
        let dsn = format!("host={host} port={port} dbname=pg_auto_failover user=postgres");
        let question = format!(
            "SELECT count(*) = {MEMBERS} FROM pgautofailover.node \
             WHERE goalstate = reportedstate AND reportedstate IN ('primary', 'secondary')"
        );
        let answer = process::trimmed_output(
            self.client
                .command(&self.psql)
                .args(["-X", "-q", "-A", "-t", "-d", &dsn, "-c", &question]),
        )?;
        Ok(answer == "t")
    }
}
