//! One PostgreSQL server: its data directory, its processes and its log.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;

use crate::account::ServerUser;
use crate::cleanup::{self, Registration, Resource};
use crate::command::{self, run};
use crate::{poll, process};

/// The settings that every pg_ha node needs, and a log that is easy to compare between servers.
pub const NODE_SETTINGS: [(&str, &str); 8] = [
    ("wal_level", "logical"),
    ("track_commit_timestamp", "on"),
    ("max_wal_senders", "20"),
    ("max_replication_slots", "20"),
    ("max_worker_processes", "40"),
    ("log_line_prefix", "%m [%p] %b "),
    ("log_timezone", "UTC"),
    ("timezone", "UTC"),
];

/// The settings of a node that only some releases have. The others do not start with them.
pub const OPTIONAL_NODE_SETTINGS: [(&str, &str); 2] = [
    ("output_plugin_libraries", "pgoutput, test_decoding, pg_ha"),
    ("max_active_replication_origins", "20"),
];

/// Lines of postgresql.conf.
pub fn config_lines<'a>(settings: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    settings
        .into_iter()
        .map(|(name, value)| format!("{name} = '{}'\n", value.replace('\'', "''")))
        .collect()
}

/// One of PostgreSQL's programs, in the C locale. It gets its own process group, because Ctrl-C is ours to handle.
pub fn program(
    user: &ServerUser,
    path: &Path,
    starter: &[&str],
    environment: &[(String, String)],
) -> Command {
    let mut command = user.command_under(path, starter, environment);
    command.process_group(0).env("LC_ALL", "C");
    command
}

/// Creates a data directory with trust authentication and the superuser `postgres`.
pub fn initdb(user: &ServerUser, bin: &Path, data: &Path) -> Result<()> {
    run(program(user, &bin.join("initdb"), &[], &[])
        .args([
            "--username=postgres",
            "--auth=trust",
            "--encoding=UTF8",
            "--locale=C",
            "--no-sync",
            "-D",
        ])
        .arg(user.inside(data)))?;
    // PGDG's RPMs turn it on, and the tests read the server's standard error.
    let mut settings = File::options().append(true).open(data.join("postgresql.conf"))?;
    Ok(settings.write_all(b"logging_collector = off\n")?)
}

/// Where a server's files are, as we see them; `bin` as the server sees it.
#[derive(Debug, Clone)]
pub struct Paths {
    pub bin: PathBuf,
    pub data: PathBuf,
    pub log: PathBuf,
    pub socket_directory: PathBuf,
}

#[derive(Debug)]
struct Running {
    child: Child,
    frozen: bool,
    _registration: Registration,
}

/// A server whose postmaster is our child. It is killed on drop.
#[derive(Debug)]
pub struct Server {
    pub name: String,
    /// Where other servers reach it.
    pub address: String,
    pub port: u16,
    pub paths: Paths,
    pub user: ServerUser,
    /// The role that clients and other servers connect as.
    pub superuser: String,
    /// The scenario whose time limit kills it.
    pub scenario: String,
    /// Additional environment of the postmaster.
    pub environment: Vec<(String, String)>,
    /// The postmaster starts a session, as under pg_ctl. Linux shares the CPU evenly among sessions, and each backend
    /// has one. On a busy machine, postmasters that share ours wait for many seconds.
    pub has_own_session: bool,
    running: Mutex<Option<Running>>,
}

impl Server {
    /// Describes a server on loopback; nothing is created yet.
    pub fn new(name: &str, port: u16, paths: Paths, user: ServerUser) -> Self {
        Self {
            name: name.to_owned(),
            address: "127.0.0.1".to_owned(),
            port,
            paths,
            user,
            superuser: "postgres".to_owned(),
            scenario: String::new(),
            environment: Vec::new(),
            has_own_session: false,
            running: Mutex::default(),
        }
    }

    fn running(&self) -> MutexGuard<'_, Option<Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The connection string by which other servers reach it.
    pub fn dsn(&self, database: &str) -> String {
        format!(
            "host={} port={} dbname={database} user={}",
            self.address, self.port, self.superuser
        )
    }

    /// A client program such as psql or pgbench that connects to this server as superuser.
    pub fn client(&self, program: &str) -> Command {
        let mut command = self.user.command(self.paths.bin.join(program));
        command
            .env("PGHOST", self.user.inside(&self.paths.socket_directory))
            .env("PGPORT", self.port.to_string())
            .env("PGUSER", &self.superuser);
        command
    }

    /// Takes a plain base backup into `data`, with further options for pg_basebackup.
    pub fn base_backup(&self, data: &Path, options: &[String]) -> Result<()> {
        run(self
            .client("pg_basebackup")
            .args(["--wal-method=stream", "--checkpoint=fast", "--no-sync", "-D"])
            .arg(self.user.inside(data))
            .args(options))
        .map(drop)
    }

    /// Writes a file in the data directory that only the server can read.
    pub fn write_file(&self, name: &str, text: &str) -> Result<()> {
        let path = self.paths.data.join(name);
        fs::write(&path, text).with_context(|| format!("could not write {}", path.display()))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        self.user.chown(&path)
    }

    /// Appends lines to a file in the data directory.
    pub fn append_to_file(&self, name: &str, lines: &str) -> Result<()> {
        let text = fs::read_to_string(self.paths.data.join(name))?;
        self.write_file(name, &format!("{text}\n{lines}"))
    }

    /// Starts the postmaster without waiting for it.
    pub fn launch(&self) -> Result<()> {
        self.launch_under(&[])
    }

    /// Starts the postmaster through another program, which then counts as the server's process.
    pub fn launch_under(&self, starter: &[&str]) -> Result<()> {
        let mut running = self.running();
        ensure!(running.is_none(), "{} is already running", self.name);
        let log = File::options().create(true).append(true).open(&self.paths.log)?;
        let postgres = self.paths.bin.join("postgres");
        let mut command = if self.has_own_session {
            // As the leader of a process group, setsid would fork.
            let starter = [["setsid"].as_slice(), starter].concat();
            self.user.command_under(&postgres, &starter, &self.environment)
        } else {
            program(&self.user, &postgres, starter, &self.environment)
        };
        command
            .env("LC_ALL", "C")
            .arg("-D")
            .arg(self.user.inside(&self.paths.data))
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = command
            .spawn()
            .with_context(|| format!("could not run {}", command::describe(&command)))?;
        *running = Some(Running {
            _registration: cleanup::register(&self.scenario, Resource::Process(child.id())),
            frozen: false,
            child,
        });
        Ok(())
    }

    /// Waits until the postmaster's lock file shows one of these states, as pg_ctl does. False if it exits instead.
    pub fn wait_for_state(&self, states: &[&str], timeout: Duration) -> Result<bool> {
        let pid = self.pid()?.to_string();
        let reached = || {
            let text = fs::read_to_string(self.paths.data.join("postmaster.pid")).unwrap_or_default();
            let lines: Vec<&str> = text.lines().map(str::trim).collect();
            lines.first() == Some(&pid.as_str()) && lines.get(7).is_some_and(|state| states.contains(state))
        };
        let exited = || !matches!(self.exit_status(), Ok(None));
        let in_time = poll(timeout, Duration::from_millis(20), || exited() || reached());
        ensure!(
            in_time,
            "{} did not start in time; the end of its log:\n{}",
            self.name,
            self.log_tail(20)
        );
        Ok(self.is_running())
    }

    pub fn pid(&self) -> Result<u32> {
        match &*self.running() {
            Some(running) => Ok(running.child.id()),
            None => bail!("{} is not running", self.name),
        }
    }

    /// Whether it was launched and has not been seen to exit.
    pub fn is_running(&self) -> bool {
        self.running().is_some()
    }

    /// None while the server runs. Once it has exited, it counts as stopped.
    pub fn exit_status(&self) -> Result<Option<String>> {
        let mut running = self.running();
        let Some(process) = &mut *running else {
            return Ok(Some("not running".to_owned()));
        };
        let status = process.child.try_wait()?;
        if status.is_some() {
            *running = None;
        }
        Ok(status.map(|status| status.to_string()))
    }

    /// SIGKILL for the postmaster and all its descendants.
    pub fn kill_server(&self) -> Result<()> {
        let tree = process::kill_tree(self.pid()?);
        if let Some(mut running) = self.running().take() {
            running.child.wait()?;
        }
        process::wait_until_gone(&tree)
    }

    /// Leaves the server running after we exit.
    pub fn detach(&self) {
        self.running().take();
    }

    pub fn freeze(&self) -> Result<()> {
        process::freeze_tree(self.pid()?);
        self.set_frozen(true);
        Ok(())
    }

    /// Freezes all processes but the one with `words` in its title.
    pub fn freeze_all_but(&self, words: &str) -> Result<()> {
        let spared = process::child_titled(self.pid()?, words);
        self.freeze()?;
        process::thaw_tree(spared.with_context(|| format!("{} has no process {words:?}", self.name))?);
        Ok(())
    }

    pub fn thaw(&self) -> Result<()> {
        process::thaw_tree(self.pid()?);
        self.set_frozen(false);
        Ok(())
    }

    pub fn is_frozen(&self) -> bool {
        self.running().as_ref().is_some_and(|running| running.frozen)
    }

    fn set_frozen(&self, frozen: bool) {
        if let Some(running) = &mut *self.running() {
            running.frozen = frozen;
        }
    }

    /// The CPU time of the server since its start.
    pub fn processor_time(&self) -> Result<Duration> {
        Ok(process::processor_time(self.pid()?))
    }

    /// The CPU time of its current walsenders and pg_ha workers.
    pub fn replication_time(&self) -> Result<Duration> {
        Ok(process::replication_time(self.pid()?))
    }

    /// The current end of the log, for `log_since`.
    pub fn log_position(&self) -> u64 {
        fs::metadata(&self.paths.log).map_or(0, |metadata| metadata.len())
    }

    pub fn log_since(&self, position: u64) -> Result<String> {
        let mut file = File::open(&self.paths.log)?;
        file.seek(SeekFrom::Start(position))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    pub fn log_tail(&self, lines: usize) -> String {
        command::tail(&self.paths.log, lines)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _not_running = self.kill_server();
    }
}

/// The live postmaster of a data directory, whoever started it. A stale lock file is recognised by the process's
/// working directory.
pub fn postmaster(data: &Path) -> Option<u32> {
    let text = fs::read_to_string(data.join("postmaster.pid")).ok()?;
    let pid: u32 = text.lines().next()?.trim().parse().ok()?;
    // In another mount namespace the directory has another path.
    let identity = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    (identity(format!("/proc/{pid}/cwd").as_ref())? == identity(data)? && process::is_alive(pid))
        .then_some(pid)
}

/// Stops the server of a data directory that is no longer needed.
pub fn stop_immediately(data: &Path) {
    let Some(pid) = postmaster(data) else { return };
    // It may have been frozen on purpose.
    process::thaw_tree(pid);
    process::signal(pid, Signal::SIGQUIT);
    if !poll(Duration::from_secs(8), Duration::from_millis(20), || {
        !process::is_alive(pid)
    }) {
        let _stuck = process::wait_until_gone(&process::kill_tree(pid));
    }
}
