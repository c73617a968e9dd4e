//! Hosts that need no packages: each has its own address, name and files, in the layout of Debian.
//!
//! A host is a network, a mount and a UTS namespace. It sees this machine's files read-only, and has the directories of
//! `host.sh` to itself. Only `/mnt/backup` is the same on all. Process ids are the machine's.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result, bail};

use crate::account::{POSTGRES, ServerUser};
use crate::cleanup::{self, Guard, Resource};
use crate::network::Switch;

/// The home of the user postgres.
pub const HOME: &str = "/var/lib/postgresql";

/// Whether this machine can have hosts: they need root, and Debian's directories to mount theirs on.
pub fn is_available() -> bool {
    nix::unistd::geteuid().is_root()
        && ["/usr/bin/pg_createcluster", "/usr/lib/postgresql"]
            .iter()
            .all(|path| Path::new(path).exists())
}

/// A major version of PostgreSQL and its programs, which a host has in `/usr/lib/postgresql/MAJOR/bin`.
#[derive(Debug, Clone, Copy)]
pub struct Version<'a> {
    pub major: u32,
    pub bin: &'a Path,
}

/// Hosts on one switch. They are numbered from 1, and named `db1` and `db1.example.com`, and so on.
#[derive(Debug)]
pub struct HostNetwork {
    /// Dropped first: every process on the hosts.
    _processes: Vec<Guard>,
    hosts: Vec<Arc<Host>>,
    directory: PathBuf,
    pub switch: Switch,
}

impl HostNetwork {
    /// `tag` must be unique on the machine. The programs of the first version are in the path.
    pub fn start(tag: &str, directory: &Path, count: usize, versions: &[Version<'_>]) -> Result<Self> {
        let switch = Switch::create(tag, count)?;
        let backups = directory.join("backup");
        fs::create_dir_all(&backups)?;
        ServerUser::find()?.chown(&backups)?;
        let names = (1..=count)
            .map(|number| format!("{} db{number}.example.com db{number}\n", Switch::address(number)));
        fs::write(
            directory.join("hosts"),
            format!("127.0.0.1 localhost\n{}", names.collect::<String>()),
        )?;
        let (mut processes, mut hosts) = (Vec::new(), Vec::new());
        for number in 1..=count {
            let namespace = switch.namespace(number)?;
            processes.push(cleanup::guard(Resource::ProcessesIn(namespace.to_owned())));
            let host = Host::start(&format!("db{number}"), namespace, directory, versions)?;
            hosts.push(Arc::new(host));
        }
        Ok(Self {
            _processes: processes,
            hosts,
            directory: directory.to_owned(),
            switch,
        })
    }

    pub fn host(&self, number: usize) -> Result<&Arc<Host>> {
        let host = number.checked_sub(1).and_then(|index| self.hosts.get(index));
        host.with_context(|| format!("there is no host db{number}"))
    }

    /// Gives a host a further name. Several hosts can have the same.
    pub fn add_name(&self, number: usize, name: &str) -> Result<()> {
        let mut names = File::options().append(true).open(self.directory.join("hosts"))?;
        Ok(writeln!(names, "{} {name}", Switch::address(number))?)
    }

    /// Lets a host's names lead to another host while `work` runs.
    pub fn with_names_at<T>(
        &self,
        number: usize,
        other: usize,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let file = self.directory.join("hosts");
        let names = fs::read_to_string(&file)?;
        let line = |address| format!("{} db{number}.", Switch::address(address));
        fs::write(&file, names.replace(&line(number), &line(other)))?;
        let result = work();
        fs::write(&file, names)?;
        result
    }

    /// One of a host's own files, as we see it.
    pub fn path(&self, number: usize, path: &str) -> PathBuf {
        self.directory.join(format!("db{number}{path}"))
    }
}

#[derive(Debug)]
pub struct Host {
    /// The process that keeps the namespaces.
    keeper: Child,
    search_path: String,
}

impl Host {
    fn start(name: &str, namespace: &str, network: &Path, versions: &[Version<'_>]) -> Result<Self> {
        let first = versions.first().context("a host needs PostgreSQL")?.major;
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{namespace}"));
        // As a slave, it lets go of what other scenarios unmount.
        command.args(["unshare", "--mount", "--uts", "--propagation=slave"]);
        command.args(["sh", "-ec", include_str!("host.sh"), "host.sh", name]);
        command.arg(network.join(name)).arg(network);
        for version in versions {
            command
                .arg(version.major.to_string())
                .arg(version.bin.canonicalize()?);
        }
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut keeper = command.spawn().context("could not run nsenter")?;
        let mut answer = String::new();
        BufReader::new(keeper.stdout.take().context("no output")?).read_line(&mut answer)?;
        if answer.is_empty() {
            let errors = keeper.wait_with_output()?.stderr;
            bail!("could not set up {name}: {}", String::from_utf8_lossy(&errors));
        }
        Ok(Self {
            keeper,
            search_path: format!(
                "/usr/local/bin:/usr/lib/postgresql/{first}/bin:/usr/sbin:/usr/bin:/sbin:/bin"
            ),
        })
    }

    /// A program of root or postgres, in that user's home. The child's process id is the program's.
    pub fn command(&self, user: &str, program: impl AsRef<OsStr>) -> Command {
        let home = if user == POSTGRES { HOME } else { "/root" };
        // Linux shares the CPU evenly among sessions. On a busy machine, all hosts would otherwise have one share.
        let mut command = Command::new("setsid");
        command.args(["nsenter", "--net", "--mount", "--uts", "--target"]);
        command.arg(self.keeper.id().to_string());
        command.args(["setpriv", "--reuid", user, "--regid", user, "--init-groups"]);
        command.args(["env", "--chdir", home]).arg(program);
        command.env_clear().stdin(Stdio::null());
        command.envs([("HOME", home), ("LANG", "C.UTF-8"), ("PATH", &self.search_path)]);
        command
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // This closes its input first.
        _ = self.keeper.wait();
    }
}
