//! A server on this machine, known by its data directory.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use pg_ha_host::server::{LockLine, is_ready};
use pg_ha_model::parameter::needs::names_pg_ha;

use super::programs::{self, Programs, Watchdog};
use super::{container, debian, directory, machine};
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output::Progress;
use crate::terminal::poll::Poll;
use crate::terminal::stall::{self, Stall};

/// The wait of `pg_ctl`. Recovery and a shutdown checkpoint show no progress; Ctrl-C ends it.
const CONTROL_TIMEOUT: Duration = stall::SILENT_LIMIT;

pub(crate) struct Server {
    pub(crate) programs: Programs,
    pub(crate) data_directory: PathBuf,
    pub(crate) debian: Option<debian::DebianCluster>,
    /// The `config_file` of an adopted server, if the data directory would lead to another one or to none.
    pub(crate) named_file: Option<PathBuf>,
}

impl Server {
    pub(crate) fn open(data_directory: &Path, bindir: Option<&Path>) -> Result<Server> {
        let server = Server::locate(data_directory, bindir)?;
        server.require_configuration().map(|()| server)
    }

    /// Like [`Self::open`], but the configuration file may be missing.
    pub(crate) fn locate(data_directory: &Path, bindir: Option<&Path>) -> Result<Server> {
        let data_directory = directory::absolute(data_directory)?;
        let shown = data_directory.display().to_string();
        let version = fs::read_to_string(data_directory.join("PG_VERSION"));
        let version =
            version.context(|| format!("\"{shown}\" is not a data directory: could not read PG_VERSION"))?;
        let major = version.trim().parse();
        let major =
            major.context(|| format!("\"{shown}\" has the unsupported version {}", version.trim()))?;
        let named_file = fs::read_to_string(file_record(&data_directory)).ok();
        Ok(Server {
            programs: Programs::find(bindir, Some(major))?,
            debian: debian::DebianCluster::find(&data_directory, major).filter(|_| named_file.is_none()),
            named_file: named_file.map(|text| text.trim_end_matches('\n').into()),
            data_directory,
        })
    }

    pub(crate) fn require_configuration(&self) -> Result<()> {
        if self.configuration_file().is_file() {
            return Ok(());
        }
        let error = Error::new(format!(
            "could not find the configuration of \"{}\"",
            self.data_directory.display()
        ));
        Err(match &self.named_file {
            Some(file) => error.detail(format!(
                "File \"{}\" is missing, which \"{}\" names.",
                file.display(),
                file_record(&self.data_directory).display()
            )),
            None => error
                .detail("postgresql.conf is neither in the data directory nor in one of Debian's clusters."),
        })
    }

    pub(crate) fn configuration_file(&self) -> PathBuf {
        match (&self.named_file, &self.debian) {
            (Some(file), _) => file.clone(),
            (None, Some(cluster)) => cluster.configuration_directory().join("postgresql.conf"),
            (None, None) => self.data_directory.join("postgresql.conf"),
        }
    }

    /// Takes this file as the server's `config_file`. Later commands do so only after [`Self::record_file`].
    pub(crate) fn use_file(&mut self, file: &Path) -> Result<()> {
        self.named_file = None;
        self.debian = debian::DebianCluster::find(&self.data_directory, self.programs.major);
        if !directory::is_same_entry(file, &self.configuration_file())
            || self
                .debian
                .as_ref()
                .is_some_and(debian::DebianCluster::is_disabled)
        {
            (self.named_file, self.debian) = (Some(directory::absolute(file)?), None);
        }
        Ok(())
    }

    pub(crate) fn record_file(&self) -> Result<()> {
        match &self.named_file {
            Some(file) => directory::write_file(
                &file_record(&self.data_directory),
                format!("{}\n", file.display()),
            ),
            None => forget_file(&self.data_directory),
        }
    }

    pub(crate) fn log(&self) -> PathBuf {
        match &self.debian {
            Some(cluster) => cluster.log(),
            // Outside the data directory if possible, so that base backups do not copy it.
            None if self.data_directory.parent().is_some_and(machine::is_writable) => {
                directory::with_suffix(&self.data_directory, ".log")
            }
            None => self.data_directory.join("postgres.log"),
        }
    }

    pub(crate) fn state_directory(&self) -> PathBuf {
        match self.setting("ha.state_directory").filter(|path| !path.is_empty()) {
            Some(path) => self.data_directory.join(path),
            None => directory::with_suffix(&self.data_directory, ".ha"),
        }
    }

    pub(crate) fn postgres(&self) -> Command {
        let mut command = self.programs.command("postgres");
        command.arg("-D").arg(&self.data_directory);
        if self.debian.is_some() || self.named_file.is_some() {
            command
                .arg("-c")
                .arg(format!("config_file={}", self.configuration_file().display()));
        }
        command
    }

    /// A setting as the configuration files give it. `None` if it is unknown or the files have an error.
    pub(crate) fn setting(&self, name: &str) -> Option<String> {
        programs::run(self.postgres().args(["-C", name])).ok()
    }

    /// Fails if the configuration files have an error.
    pub(crate) fn check_configuration(&self) -> Result<()> {
        programs::run(self.postgres().args(["-C", "port"]))
            .map(drop)
            .map_err(|error| Error {
                message: "the configuration is invalid".to_owned(),
                ..error
            })
    }

    /// Fails if this is a member of a group that would start without pg_ha, and so without its fence.
    pub(crate) fn require_library(&self) -> Result<()> {
        let list = self.setting("shared_preload_libraries");
        // The server reports an error in the files by itself.
        let Some(list) = list.filter(|list| !names_pg_ha(list)) else {
            return Ok(());
        };
        let state = self.state_directory();
        if !state.join("member").exists() {
            return Ok(());
        }
        Err(Error::new("cannot start a member without pg_ha")
            .detail(format!(
                "Its shared_preload_libraries is '{list}', so it could accept commits beside another primary."
            ))
            .hint(format!(
                "Add pg_ha to the last line that sets it, in \"{}\" or in \"{}\". If the server has left its group for \
                 good, remove \"{}\" instead.",
                self.data_directory.join("postgresql.auto.conf").display(),
                self.configuration_file().display(),
                state.display()
            )))
    }

    /// Writes the settings of one start in a container, and fails if the server rejects them.
    pub(crate) fn write_container_settings(&self, text: &str) -> Result<()> {
        container::write_settings(&self.configuration_file(), text)?;
        self.check_configuration()
            .map_err(|error| error.hint("Check PG_HA_SETTINGS and the values of --set."))
    }

    fn pg_ctl(&self, action: &str) -> Command {
        let mut command = self.programs.command("pg_ctl");
        command
            .args([
                action,
                "--silent",
                "--timeout",
                &CONTROL_TIMEOUT.as_secs().to_string(),
                "-D",
            ])
            .arg(&self.data_directory);
        command
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process_id().is_some_and(|id| self.is_postmaster(id))
            && programs::run(&mut self.pg_ctl("status")).is_ok()
    }

    fn is_postmaster(&self, id: i32) -> bool {
        is_postmaster(&self.data_directory, id)
    }

    /// Lets a server start although the id in the lock files of its crashed predecessor is another process's now.
    ///
    /// The files stay, and get an id that no process has. PostgreSQL then still looks for surviving backends.
    pub(super) fn disown_lock_files(&self) -> Result<()> {
        let is_reused = |id: &i32| Path::new(&format!("/proc/{id}")).exists() && !self.is_postmaster(*id);
        let Some(id) = self.process_id().filter(is_reused) else {
            return Ok(());
        };
        let port = self.lock_line(LockLine::Port).unwrap_or_default();
        let sockets = self.setting("unix_socket_directories").unwrap_or_default();
        let sockets = sockets
            .split(',')
            .map(|path| self.data_directory.join(path.trim().trim_matches('"')));
        let locks = sockets.map(|path| path.join(format!(".s.PGSQL.{port}.lock")));
        let own = self.data_directory.join("postmaster.pid");
        let directory = self.lock_line(LockLine::DataDirectory).unwrap_or_default();
        // That file is the last, since it tells a later run that this is still to do.
        for lock in locks.chain([own]) {
            disown(&lock, id, &directory).context(|| format!("could not write \"{}\"", lock.display()))?;
        }
        Ok(())
    }

    /// Whether the server accepts connections, according to its lock file.
    pub(crate) fn accepts_connections(&self) -> bool {
        is_ready(&self.data_directory)
    }

    /// Like [`Self::accepts_connections`], but also for a standby that has only just become consistent.
    pub(crate) fn takes_sessions(&self) -> bool {
        self.lock_line(LockLine::Status)
            .is_some_and(|status| status == "ready" || status == "standby")
    }

    /// The postmaster's process id, according to its lock file.
    pub(crate) fn process_id(&self) -> Option<i32> {
        self.lock_line(LockLine::Process)?
            .parse()
            .ok()
            .filter(|id| *id > 0)
    }

    /// Waits for the end of a start or shutdown, which an interrupted command may have left going.
    pub(crate) fn wait_for_transition(&self) -> Result<()> {
        let (mut progress, mut stall) = (
            Progress::new("waiting for the server, which is"),
            Stall::default(),
        );
        let mut poll = Poll::open_ended();
        loop {
            let status = self
                .lock_line(LockLine::Status)
                .unwrap_or_else(|| "starting".to_owned());
            if !["starting", "stopping"].contains(&status.as_str()) || !self.is_running() {
                return Ok(());
            }
            if stall.is_too_long(&status, false) {
                return Err(self.with_log(Error::new(format!("the server is still {status}"))));
            }
            progress.update(None, &status);
            poll.pause();
        }
    }

    /// Adds the end of the server's log to an error's detail, if the log is in a file.
    pub(crate) fn with_log(&self, mut error: Error) -> Error {
        let log = self.log();
        let lines =
            last_lines(&log, 0).map(|lines| format!("The log \"{}\" ends with:\n{lines}", log.display()));
        let parts: Vec<String> = error.detail.take().into_iter().chain(lines).collect();
        error.detail(parts.join("\n"))
    }

    /// The last FATAL or PANIC among the last lines of the log, or else its last line. An earlier one is some session's.
    pub(crate) fn last_words(&self) -> Option<String> {
        let lines = last_lines(&self.log(), 0)?;
        let is_fatal = |line: &&str| ["FATAL:", "PANIC:"].iter().any(|level| line.contains(level));
        let line = lines.lines().rfind(is_fatal).or(lines.lines().last())?;
        Some(line.to_owned())
    }

    /// Starts the server and waits until it accepts connections.
    pub(crate) fn start(&self) -> Result<()> {
        self.start_with(self.pg_ctl("start"))
    }

    /// Like [`Self::start`], for a private server whose messages are parsed.
    pub(crate) fn start_in_english(&self) -> Result<()> {
        let mut pg_ctl = self.pg_ctl("start");
        programs::in_english(&mut pg_ctl);
        self.start_with(pg_ctl)
    }

    fn start_with(&self, mut pg_ctl: Command) -> Result<()> {
        self.disown_lock_files()?;
        if let Ok(settings) = std::env::var(container::SETTINGS_VARIABLE) {
            return self.start_in_container(pg_ctl, &settings);
        }
        self.require_library()?;
        let log = self.log();
        let offset = fs::metadata(&log).map_or(0, |metadata| metadata.len());
        let started = match &self.debian {
            Some(cluster) => programs::run(cluster.control("start").args([
                "--",
                "--timeout",
                &CONTROL_TIMEOUT.as_secs().to_string(),
            ])),
            None => {
                // pg_ctl gives this to a shell.
                let option = |file: &PathBuf| format!("--options=-c \"config_file={}\"", file.display());
                let named = self.named_file.as_ref().map(option);
                programs::run(pg_ctl.arg("--log").arg(&log).args(named))
            }
        };
        started.map(drop).map_err(|error| {
            Error::new("could not start the server")
                .detail(last_lines(&log, offset).or(error.detail).unwrap_or(error.message))
                .hint(format!("The log is \"{}\".", log.display()))
        })
    }

    /// Starts the server of a set-up command that `pg_ha run` has called: with that one's settings, and its standard
    /// error as the log.
    fn start_in_container(&self, mut pg_ctl: Command, settings: &str) -> Result<()> {
        self.write_container_settings(settings)?;
        self.require_library()?;
        let _watchdog = Watchdog::over(&mut pg_ctl)?;
        let status = pg_ctl.stdout(io::stderr()).status();
        if status.context(|| "could not run pg_ctl".to_owned())?.success() {
            Ok(())
        } else {
            Err(Error::new("could not start the server").hint("Its log is above."))
        }
    }

    /// Becomes the server, for a service manager or a container. Returns only if that fails.
    pub(crate) fn exec(&self) -> Error {
        if let Err(error) = self.require_library().and_then(|()| self.disown_lock_files()) {
            return error;
        }
        Error::new(format!("could not run postgres: {}", self.postgres().exec()))
    }

    pub(crate) fn stop(&self) -> Result<()> {
        match programs::run(self.pg_ctl("stop").args(["--mode", "fast"])) {
            Err(error) if self.is_running() => Err(error),
            // The shutdown of an interrupted command may have ended just now.
            _ => Ok(()),
        }
    }

    pub(crate) fn lock_line(&self, line: LockLine) -> Option<String> {
        line.read(&self.data_directory)
    }

    /// The port of the running server, or else the configured one.
    pub(crate) fn port(&self) -> Option<u16> {
        let running = self.lock_line(LockLine::Port).filter(|_| self.is_running());
        running.or_else(|| self.setting("port"))?.parse().ok()
    }
}

/// Whether a process is that directory's server. PostgreSQL and `pg_ctl` take any process of the user's for it: a zombie, or one
/// that has got the id of a crashed postmaster.
pub(crate) fn is_postmaster(data_directory: &Path, id: i32) -> bool {
    let state = fs::read(format!("/proc/{id}/stat")).unwrap_or_default();
    let state = String::from_utf8_lossy(&state);
    let is_postgres = ["(postgres", "(postmaster"]
        .iter()
        .any(|name| state.contains(name));
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    // The kernel may hide a process's directory. In doubt it is the server.
    let directory = identity(Path::new(&format!("/proc/{id}/cwd")));
    is_postgres && !state.contains(") Z ") && (directory.is_none() || directory == identity(data_directory))
}

/// The file that holds [`Server::named_file`]. It is outside the data directory, which a rewind or a copy replaces.
pub(crate) fn file_record(data_directory: &Path) -> PathBuf {
    directory::with_suffix(data_directory, ".config_file")
}

/// Removes that file, as before another server gets the data directory.
pub(crate) fn forget_file(data_directory: &Path) -> Result<()> {
    let record = file_record(data_directory);
    if record.exists() {
        fs::remove_file(&record).context(|| format!("could not remove \"{}\"", record.display()))
    } else {
        Ok(())
    }
}

/// Replaces the process id of a lock file that begins with this id and data directory. It writes through the handle that
/// it has read from, and so never changes the new file of a server that starts meanwhile.
fn disown(lock: &Path, id: i32, data_directory: &str) -> io::Result<()> {
    // What this user cannot open is not of this server.
    let Ok(mut file) = File::options().read(true).write(true).open(lock) else {
        return Ok(());
    };
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    match bytes.strip_prefix(format!("{id}\n").as_bytes()) {
        Some(rest) if rest.starts_with(format!("{data_directory}\n").as_bytes()) => {
            file.write_all_at(&[format!("{}\n", i32::MAX).as_bytes(), rest].concat(), 0)
        }
        _ => Ok(()),
    }
}

/// The last lines that were appended to a log after `offset`.
fn last_lines(log: &Path, offset: u64) -> Option<String> {
    let mut file = File::open(log).ok()?;
    let length = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(offset.max(length.saturating_sub(8192))))
        .ok()?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    Some(lines.get(lines.len().saturating_sub(8)..)?.join("\n")).filter(|text| !text.is_empty())
}
