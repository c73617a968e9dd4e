//! A server of a scenario: a `testkit` server with its own directory and disks, queried through a driver.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Result, bail};
use nix::sys::signal::Signal;
use testkit::group::Member;
use testkit::server::{NODE_SETTINGS, OPTIONAL_NODE_SETTINGS, Paths, Server, config_lines};

use crate::faults;
use crate::harness::cleanup::{self, Registration, Resource};
use crate::harness::german;
use crate::harness::install::{Install, run};
use crate::harness::ports::PortBlock;
pub(crate) use crate::harness::ports::free_port;
use crate::harness::process;
use crate::harness::template;
use crate::harness::wait::{self, Probe, TIMEOUT};

pub(crate) const DATABASE: &str = "demo";
/// The default of `ha.connect_timeout`.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The options that a scenario can set before a node is created.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeSpec {
    /// Instead of `n` and its number.
    pub(crate) name: Option<String>,
    pub(crate) namespace: Option<String>,
    /// Runs the second server (`Need::OtherVersion` or `Need::OtherProcessor`).
    pub(crate) other_version: bool,
    /// The address that other nodes reach it at.
    pub(crate) address: String,
    /// Instead of [`DATABASE`].
    pub(crate) database: Option<&'static str>,
    pub(crate) settings: Vec<(String, String)>,
    pub(crate) environment: Vec<(String, String)>,
    /// Replaces pg_hba.conf.
    pub(crate) hba: Option<String>,
    /// Further files of the data directory, readable by the server alone.
    pub(crate) files: Vec<(String, String)>,
    /// Put the data directory on a file system of its own, of this many megabytes.
    pub(crate) disk_megabytes: Option<u32>,
    /// Put the data, the state directory and the log on a file system of their own, of this many megabytes.
    pub(crate) whole_disk_megabytes: Option<u32>,
    /// Put the data directory on a disk that can hang (`Need::LoopDevice`).
    pub(crate) can_hang: bool,
    /// See [`Server::has_own_session`].
    pub(crate) has_own_session: bool,
    /// Not started with the others: it will be a copy of another one.
    pub(crate) later: bool,
}

#[derive(Debug, Default)]
struct State {
    settings: BTreeMap<String, String>,
    session_options: String,
}

#[derive(Debug)]
pub(crate) struct Node {
    /// Number in the cluster, from 1; also the node id that pg_ha gives it.
    pub(crate) number: usize,
    /// The database of its cluster.
    pub(crate) database: String,
    server: Server,
    _ports: PortBlock,
    pub(crate) directory: PathBuf,
    pub(crate) namespace: Option<String>,
    pub(crate) install: Arc<Install>,
    state: Mutex<State>,
    mounts: Mutex<Vec<(PathBuf, Registration)>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    Fast,
    Immediate,
}

impl Deref for Node {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.server
    }
}

impl Member for Node {
    fn query(&self, database: &str, sql: &str) -> Result<String> {
        Ok(self.on(database).value(sql)?.unwrap_or_default())
    }
}

impl Node {
    pub(crate) fn create(
        install: &Arc<Install>,
        scenario: &str,
        directory: &Path,
        number: usize,
        spec: NodeSpec,
    ) -> Result<Self> {
        let install = match &install.other {
            Some(other) if spec.other_version => other,
            None if spec.other_version => bail!("there is no server of another version"),
            _ => install,
        };
        let paths = Paths {
            bin: install.bin.clone(),
            data: directory.join("data"),
            log: directory.join("log"),
            socket_directory: directory.to_owned(),
        };
        let user = install.user_in(spec.namespace.as_deref());
        let ports = PortBlock::reserve()?;
        let name = spec.name.unwrap_or_else(|| format!("n{number}"));
        let mut server = Server::new(&name, ports.port, paths, user);
        server.address = spec.address;
        server.scenario = scenario.to_owned();
        server.environment = [install.locale.clone(), spec.environment].concat();
        server.has_own_session = spec.has_own_session;
        let node = Self {
            number,
            database: spec.database.unwrap_or(DATABASE).to_owned(),
            server,
            _ports: ports,
            directory: directory.to_owned(),
            namespace: spec.namespace,
            install: Arc::clone(install),
            state: Mutex::default(),
            mounts: Mutex::new(Vec::new()),
        };
        install.private_directory(&node.directory)?;
        if node.socket_file_length() > 107 {
            bail!(
                "{} is too long a path for a unix socket: set TMPDIR to a shorter one",
                node.directory.display()
            );
        }
        if let Some(megabytes) = spec.whole_disk_megabytes {
            node.mount_small_disk(&node.directory, megabytes)?;
        }
        if spec.can_hang {
            node.mount_file()?;
        }
        if let Some(megabytes) = spec.disk_megabytes {
            node.mount_small_disk(&node.data(), megabytes)?;
        }
        template::copy_to(install, &node.data())?;
        node.write_file("pg_hba.conf", spec.hba.as_deref().unwrap_or(TRUST_ALL))?;
        for (name, text) in &spec.files {
            node.write_file(name, text)?;
        }
        node.append_to_file("postgresql.conf", "include 'pg_ha_test.conf'\n")?;
        node.configure(&node.usual_settings())?;
        let chosen: Vec<(&str, &str)> = spec
            .settings
            .iter()
            .map(|(k, v)| (k.as_str(), v.as_str()))
            .collect();
        node.configure(&chosen)?;
        Ok(node)
    }

    /// Replaces the data by a base backup of `source`, as an administrator would take it: nothing but the data, and this
    /// node's own configuration.
    pub(crate) fn copy_from(&self, source: &Self) -> Result<()> {
        self.copy_with(source, &[])
    }

    /// Replaces the data by a base backup of `source`, with further options for pg_basebackup.
    pub(crate) fn copy_with(&self, source: &Self, options: &[String]) -> Result<()> {
        match fs::remove_dir_all(self.data()) {
            // A mount point is emptied, and stays.
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {}
            removed => removed?,
        }
        source.base_backup(&self.data(), options)?;
        self.configure::<&str, &str>(&[])
    }

    fn usual_settings(&self) -> Vec<(&'static str, String)> {
        let mut settings = vec![
            ("port", self.port.to_string()),
            (
                "listen_addresses",
                if self.namespace.is_some() {
                    "*"
                } else {
                    "127.0.0.1"
                }
                .to_owned(),
            ),
            (
                "unix_socket_directories",
                self.install.inside(&self.directory).display().to_string(),
            ),
            ("shared_buffers", "32MB".to_owned()),
            ("max_connections", "60".to_owned()),
        ];
        let optional = OPTIONAL_NODE_SETTINGS
            .into_iter()
            .filter(|(name, _)| self.install.has_setting(name));
        settings.extend(
            NODE_SETTINGS
                .into_iter()
                .chain(optional)
                .map(|(name, value)| (name, value.to_owned())),
        );
        if !self.install.locale.is_empty() {
            settings.push(("lc_messages", german::LOCALE.to_owned()));
        }
        if self.install.has_extension {
            settings.push(("shared_preload_libraries", "pg_ha".to_owned()));
            // After repeated failures a worker should not back off for half a minute.
            settings.push(("ha.retry_max", "1s".to_owned()));
            // Scenarios decide when quarantined transactions are retried.
            settings.push(("ha.exception_auto_retry", "off".to_owned()));
            if std::env::var_os(testkit::SLOWDOWN).is_some() {
                let limit = testkit::slowed(DEFAULT_CONNECT_TIMEOUT);
                settings.push(("ha.connect_timeout", format!("{}s", limit.as_secs())));
            }
            if std::env::var_os("PG_HA_PARALLEL_APPLY").is_some() {
                settings.push(("ha.apply_workers", "4".to_owned()));
                settings.push(("ha.debug_parallel_apply", "on".to_owned()));
            }
        }
        settings
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.paths.data.clone()
    }

    /// The default of `ha.router_port`.
    pub(crate) fn router_port(&self) -> u16 {
        self.port + 1000
    }

    /// The default of `ha.router_read_port`.
    pub(crate) fn router_read_port(&self) -> u16 {
        self.port + 1001
    }

    /// The default of `ha.http_port`.
    pub(crate) fn http_port(&self) -> u16 {
        self.port + 1002
    }

    fn socket_file_length(&self) -> usize {
        self.directory
            .join(format!(".s.PGSQL.{}", self.port))
            .as_os_str()
            .len()
    }

    /// A file system of a few megabytes that belongs to the server and lives as long as the node.
    pub(crate) fn mount_small_disk(&self, path: &Path, megabytes: u32) -> Result<()> {
        self.install.private_directory(path)?;
        let options = format!("size={megabytes}m,{}", self.install.mount_owner());
        run(std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "pgha"])
            .arg(path))?;
        let registration = cleanup::register(&self.scenario, Resource::Mount(path.to_owned()));
        self.mounts().push((path.to_owned(), registration));
        Ok(())
    }

    /// A file system in a file for the data, whose writes can be held up.
    fn mount_file(&self) -> Result<()> {
        const MEGABYTES: u32 = 500;
        let data = self.data();
        self.install.private_directory(&data)?;
        faults::mount_file(&self.directory.join("disk"), MEGABYTES, &data)?;
        let registration = cleanup::register(&self.scenario, Resource::Mount(data.clone()));
        self.mounts().push((data.clone(), registration));
        fs::remove_dir(data.join("lost+found"))?;
        self.install.private_directory(&data)
    }

    fn mounts(&self) -> MutexGuard<'_, Vec<(PathBuf, Registration)>> {
        self.mounts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets configuration parameters; they take effect at the next start or reload.
    pub(crate) fn configure<K: AsRef<str>, V: AsRef<str>>(&self, settings: &[(K, V)]) -> Result<()> {
        let mut state = self.state();
        for (name, value) in settings {
            state
                .settings
                .insert(name.as_ref().to_owned(), value.as_ref().to_owned());
        }
        let all = state
            .settings
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        self.write_file("pg_ha_test.conf", &config_lines(all))
    }

    /// Starts the server and waits until it accepts sessions.
    pub(crate) fn start(&self) -> Result<()> {
        self.launch()?;
        self.wait_accepting()
    }

    pub(crate) fn wait_accepting(&self) -> Result<()> {
        wait::until(&format!("{} accepts sessions", self.name), TIMEOUT, || {
            if let Some(status) = self.exit_status()? {
                return Ok(Probe::Ready(Err(anyhow::anyhow!(
                    "{} ended while starting ({status}); its log:\n{}",
                    self.name,
                    self.log_tail(15)
                ))));
            }
            self.on("postgres").session()?.value("SELECT 1")?;
            Ok(Probe::Ready(Ok(())))
        })?
    }

    pub(crate) fn stop(&self, how: Stop) -> Result<()> {
        let signal = match how {
            Stop::Fast => Signal::SIGINT,
            Stop::Immediate => Signal::SIGQUIT,
        };
        process::signal(self.pid()?, signal);
        wait::until(&format!("{} has stopped ({how:?})", self.name), TIMEOUT, || {
            Ok(Probe::when(
                self.exit_status()?.is_some(),
                "its postmaster still runs",
            ))
        })
    }

    // Deref does not cover paths such as `Node::freeze`, by which scenarios pass faults as values.
    pub(crate) fn kill_server(&self) -> Result<()> {
        self.server.kill_server()
    }

    pub(crate) fn freeze(&self) -> Result<()> {
        self.server.freeze()
    }

    pub(crate) fn thaw(&self) -> Result<()> {
        self.server.thaw()
    }

    pub(crate) fn restart(&self) -> Result<()> {
        self.stop(Stop::Fast)?;
        self.start()
    }

    /// SIGKILL for one backend, chosen by its type as pg_stat_activity shows it. The server answers by
    /// restarting the whole instance.
    pub(crate) fn kill_backend(&self, backend_type: &str) -> Result<()> {
        let sql = format!("SELECT pid FROM pg_stat_activity WHERE backend_type = '{backend_type}' LIMIT 1");
        let pid = wait::until(
            &format!("{} has a process {backend_type:?}", self.name),
            TIMEOUT,
            || {
                Ok(
                    match self
                        .on("postgres")
                        .rows(&sql)?
                        .first()
                        .and_then(|row| row.first().cloned().flatten())
                    {
                        Some(pid) => Probe::Ready(pid),
                        None => Probe::NotYet("none in pg_stat_activity".to_owned()),
                    },
                )
            },
        )?;
        process::signal(pid.parse()?, Signal::SIGKILL);
        Ok(())
    }

    /// Startup options for the scenario's own sessions from now on.
    pub(crate) fn set_session_options(&self, options: &str) {
        options.clone_into(&mut self.state().session_options);
    }

    pub(crate) fn session_options(&self) -> String {
        self.state().session_options.clone()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _already_gone = self.kill_server();
        for (path, _registration) in self.mounts().drain(..) {
            cleanup::release(&Resource::Mount(path), false);
        }
        cleanup::release(&Resource::Directory(self.directory.clone()), self.install.keep);
    }
}

const TRUST_ALL: &str = "local all all trust\nhost all all 0.0.0.0/0 trust\n\
    local replication all trust\nhost replication all 0.0.0.0/0 trust\n";
