//! Patroni with etcd, from Debian's packages. etcd runs next to the client and never fails.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use devkit::process::{self, ServerUser};
use testkit::cleanup::{self, Guard, Resource};
use testkit::instance::free_port;
use testkit::writer;

use super::network::CLIENT;
use super::standing::{self, MEMBERS, ManagedGroup, Site};

pub(crate) const PACKAGES: [&str; 3] = ["patroni", "python3-etcd", "etcd-server"];

struct Member {
    user: ServerUser,
    name: String,
    host: (String, u16),
    data: PathBuf,
    configuration: PathBuf,
    log: PathBuf,
    /// Each start of Patroni; the last one runs.
    agents: Mutex<Vec<(u32, Guard)>>,
    _server: Guard,
}

pub(super) struct Patroni {
    members: Vec<Member>,
    _etcd: Guard,
}

impl Patroni {
    pub(super) fn start(site: &Site, directory: &Path) -> Result<Self> {
        let store = site.network.as_ref().map_or("127.0.0.1", |_| CLIENT);
        let (port, peers) = (free_port(7900)?, free_port(7910)?);
        let mut etcd = site.client().command("etcd");
        etcd.args(["--name", "e", "--data-dir"])
            .arg(directory.join("etcd"))
            .args(["--listen-client-urls", &format!("http://{store}:{port}")])
            .args(["--advertise-client-urls", &format!("http://{store}:{port}")])
            .args(["--listen-peer-urls", &format!("http://127.0.0.1:{peers}")])
            .args([
                "--initial-advertise-peer-urls",
                &format!("http://127.0.0.1:{peers}"),
            ])
            .args(["--initial-cluster", &format!("e=http://127.0.0.1:{peers}")]);
        let etcd = standing::spawn(etcd, &directory.join("etcd.log"))?;
        let etcd = cleanup::guard(Resource::ProcessGroup(etcd));
        let bin = site.host_program("")?;
        let mut members = Vec::new();
        let mut next = 7920;
        for number in 0..MEMBERS {
            let address = site.address(number);
            let server = free_port(next)?;
            let api = free_port(server + 1)?;
            next = api + 1;
            let name = format!("p{}", number + 1);
            let data = directory.join(&name);
            let configuration = directory.join(format!("{name}.yml"));
            fs::write(
                &configuration,
                format!(
                    "scope: bench\nname: {name}\n\
                     restapi: {{listen: '{address}:{api}', connect_address: '{address}:{api}'}}\n\
                     etcd3: {{host: '{store}:{port}'}}\n\
                     bootstrap:\n  dcs:\n    postgresql: {{use_pg_rewind: true}}\n  \
                       initdb: [{{encoding: UTF8}}, {{locale: C}}, {{auth: trust}}]\n\
                     postgresql:\n  listen: '{address}:{server}'\n  connect_address: '{address}:{server}'\n  \
                       data_dir: '{}'\n  bin_dir: '{}'\n  pgpass: '{}'\n  \
                       pg_hba: ['local all all trust', 'host all all all trust', 'host replication all all trust']\n  \
                       parameters: {{unix_socket_directories: '{}'}}\n  authentication:\n    \
                         superuser: {{username: postgres}}\n    replication: {{username: postgres}}\n",
                    data.display(),
                    bin.display(),
                    directory.join(format!("{name}.pass")).display(),
                    directory.display()
                ),
            )?;
            let member = Member {
                user: site.member(number),
                name,
                host: (address, server),
                _server: cleanup::guard(Resource::Server(data.clone())),
                log: configuration.with_extension("log"),
                data,
                configuration,
                agents: Mutex::default(),
            };
            member.run()?;
            members.push(member);
            if number == 0 {
                // The member that starts first becomes primary.
                let first = members.first().context("there is a first member")?;
                first.create_table(site)?;
            }
        }
        Ok(Self { members, _etcd: etcd })
    }
}

impl Member {
    fn run(&self) -> Result<()> {
        let mut command = self.user.command("patroni");
        command.arg(&self.configuration);
        let pid = standing::spawn(command, &self.log)?;
        self.agents
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push((pid, cleanup::guard(Resource::ProcessGroup(pid))));
        Ok(())
    }

    fn create_table(&self, site: &Site) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(90);
        let host = (self.host.0.as_str(), self.host.1);
        while let Err(error) = standing::query(site, host, "postgres", writer::TABLE) {
            if Instant::now() > deadline {
                bail!(
                    "Patroni's first member does not become primary: {error:#}\n{}",
                    process::tail(&self.log, 20)
                );
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        Ok(())
    }
}

impl ManagedGroup for Patroni {
    fn hosts(&self) -> Vec<(String, u16)> {
        self.members.iter().map(|member| member.host.clone()).collect()
    }

    fn database(&self) -> &str {
        "postgres"
    }

    fn data(&self, member: usize) -> &Path {
        self.members
            .get(member)
            .map_or(Path::new(""), |member| &member.data)
    }

    fn agents(&self, member: usize) -> Vec<u32> {
        let Some(member) = self.members.get(member) else {
            return Vec::new();
        };
        let agents = member.agents.lock().unwrap_or_else(PoisonError::into_inner);
        agents.last().map(|(pid, _)| *pid).into_iter().collect()
    }

    fn revive(&self, member: usize) -> Result<()> {
        let alive = self.agents(member).into_iter().any(testkit::process::is_alive);
        match self.members.get(member) {
            // Only the server died: it is Patroni's to start it again.
            Some(member) if !alive => member.run(),
            _ => Ok(()),
        }
    }

    fn switch_over(&self, from: usize, to: usize) -> Result<()> {
        let (from, to) = (self.members.get(from), self.members.get(to));
        let (from, to) = from.zip(to).context("no such member")?;
        process::trimmed_output(
            from.user
                .command("patronictl")
                .env("LC_ALL", "C.UTF-8")
                .arg("-c")
                .arg(&from.configuration)
                .args(["switchover", "bench", "--master", &from.name])
                .args(["--candidate", &to.name, "--force"]),
        )
        .map(drop)
    }

    fn is_ready(&self, _primary: usize) -> Result<bool> {
        Ok(true)
    }
}
