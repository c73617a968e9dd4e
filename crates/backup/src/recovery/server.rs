//! The isolated server in which WAL is replayed. It has a configuration of its own, no TCP port, no archiver and no
//! background workers, so it reaches neither the archive nor any peer. It creates no tablespace at its original location.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use data_encoding::HEXLOWER;
use fs_err::{self as fs, os::unix::fs::OpenOptionsExt};
use nix::sys::signal::Signal;
use pg_ha_backup_policy::config::TABLESPACES_VARIABLE;
use pg_ha_host::program::Guard;
use pg_ha_host::server::{PRIVATE_PORT, is_ready, private_settings};
use pg_ha_model::session::{self, SESSION};
use pg_ha_model::{auto_conf, preload};

use crate::config_files;
use crate::error::{Error, Result};
use crate::files::{self, Temporary};
use crate::process;

const AUTO_CONF: &str = "postgresql.auto.conf";
/// The backup's [`AUTO_CONF`] while the isolated server runs. The server reads that file whatever its `config_file` is.
const SAVED_AUTO_CONF: &str = "postgresql.auto.conf.restored";
/// Citus would send DDL to the original's nodes, and hide the shards from `pg_amcheck`.
const CITUS_OPTIONS: &str = " -c citus.enable_ddl_propagation=off -c citus.override_table_visibility=off \
                             -c citus.show_shards_for_app_name_prefixes=*";

/// What a recovery needs from the control file.
pub(crate) struct Control {
    pub(crate) segment_size: u64,
    pub(super) next_xid: u32,
    /// Settings that must be at least those of the original server.
    settings: Vec<(&'static str, String)>,
}

impl Control {
    pub(crate) fn read(data: &Path) -> Result<Control> {
        let file = process::control_file(data)?;
        let value = |label: &str| file.field(label);
        // The WAL may raise it.
        let prepared = value("max_prepared_xacts setting")?.parse::<u32>()?.max(200);
        let next_xid = value("Latest checkpoint's NextXID")?.rsplit(':').next();
        Ok(Control {
            next_xid: next_xid.unwrap_or_default().parse()?,
            segment_size: value("Bytes per WAL segment")?.parse::<u64>()?.max(1),
            settings: vec![
                ("max_prepared_transactions", prepared.to_string()),
                (
                    "max_locks_per_transaction",
                    value("max_locks_per_xact setting")?.to_owned(),
                ),
                // If it were off, the server would delete the commit timestamps, which are pg_ha's row versions.
                ("track_commit_timestamp", "on".to_owned()),
            ],
        })
    }
}

/// A setting according to the configuration files in a data directory.
pub(crate) fn configured(data: &Path, name: &str) -> Option<String> {
    let mut command = process::postgres("postgres");
    command
        .args(["-C", name, "-D"])
        .arg(data)
        .arg(format!("--data-directory={}", data.display()));
    process::run(&mut command)
        .ok()
        .map(|value| value.trim().to_owned())
}

/// pg_ha, and the libraries that the original server preloads. Those may have WAL records or access methods of their own.
pub(super) fn libraries(data: &Path) -> String {
    preload::with_pg_ha(&configured(data, "shared_preload_libraries").unwrap_or_default())
}

/// The setting that limits the replication origins with a position, and a value that suffices for the original's. The
/// control file does not have it, and it may have been raised since the backup.
fn room_for_origins(data: &Path) -> Result<(&'static str, String)> {
    let name = match process::major_version()? {
        ..18 => "max_replication_slots",
        _ => "max_active_replication_origins",
    };
    let original = configured(data, name).and_then(|value| value.parse::<u32>().ok());
    Ok((name, original.unwrap_or_default().max(1000).to_string()))
}

/// Whether a list of libraries names Citus, with or without a path and a suffix.
pub(super) fn has_citus(libraries: &str) -> bool {
    let mut paths = libraries
        .split(',')
        .map(|name| Path::new(name.trim().trim_matches('"')));
    paths.any(|path| path.file_stem().is_some_and(|stem| stem == "citus"))
}

/// Removes what this process has inherited from the server that started it, or from the user's session.
pub(crate) fn clear_environment(command: &mut Command) -> &mut Command {
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text == "NOTIFY_SOCKET"
            || text.starts_with("PG") && !text.starts_with("PGBACKREST") && text != "PG_HA_BINDIR"
        {
            command.env_remove(&name);
        }
    }
    command
}

/// A server's log behind its first `offset` bytes.
fn read_log(log: &Path, offset: u64) -> String {
    let content = fs::read(log).unwrap_or_default();
    String::from_utf8_lossy(content.get(offset as usize..).unwrap_or_default()).into_owned()
}

/// The errors at the end of a server's log, behind its first `offset` bytes.
pub(crate) fn last_errors(log: &Path, offset: u64) -> String {
    let text = read_log(log, offset);
    let recent: Vec<&str> = text.lines().rev().take(30).collect();
    let is_error = |line: &&&str| ["FATAL:", "PANIC:"].iter().any(|level| line.contains(level));
    let errors: Vec<&str> = recent.iter().rev().filter(is_error).copied().collect();
    match errors[..] {
        [] => recent.first().copied().unwrap_or_default().to_owned(),
        _ => errors.join("; "),
    }
}

/// The running server. Dropping it ends the server at once.
pub(crate) struct Server {
    postmaster: Option<Guard>,
    data: PathBuf,
    /// Gets the tablespaces that its WAL creates.
    tablespaces: Option<PathBuf>,
    log: PathBuf,
    /// The size of the log before this server wrote to it.
    log_offset: u64,
    /// Its configuration and its socket.
    private: Temporary,
    superuser: String,
    has_citus: bool,
}

impl Server {
    /// Starts the server and waits until it has left recovery. Calls `tick` meanwhile.
    pub(crate) fn start(
        data: &Path,
        tablespaces: Option<&Path>,
        log: &Path,
        control: &Control,
        recovery: &[(&'static str, String)],
        tick: impl FnMut(),
    ) -> Result<Server> {
        // An earlier start has set it aside.
        files::if_exists(fs::rename(data.join(SAVED_AUTO_CONF), data.join(AUTO_CONF)))?;
        config_files::disable_unknown(data)?;
        let libraries = libraries(data);
        let library_path = configured(data, "dynamic_library_path").unwrap_or_else(|| "$libdir".to_owned());
        let has_citus = has_citus(&libraries);
        let origins = room_for_origins(data)?;
        files::if_exists(fs::rename(data.join(AUTO_CONF), data.join(SAVED_AUTO_CONF)))?;
        let private = Temporary::new()?;
        let inside = |name: &str| private.path().join(name).to_string_lossy().into_owned();
        let fixed = [
            ("shared_preload_libraries", libraries),
            ("dynamic_library_path", library_path),
            ("hba_file", inside("pg_hba.conf")),
            ("ident_file", inside("pg_ident.conf")),
            ("ha.state_directory", inside("state")),
            origins,
        ];
        let isolated = [
            // With it on, the server would need the original's max_worker_processes.
            ("hot_standby", "off"),
            ("max_logical_replication_workers", "0"),
            ("max_wal_size", "256MB"),
            ("wal_recycle", "off"),
            ("checkpoint_warning", "0"),
            ("recovery_target_action", "promote"),
            ("log_line_prefix", ""),
        ];
        let unreachable = private_settings(private.path());
        let given = fixed
            .iter()
            .chain(&control.settings)
            .chain(recovery)
            .chain(&unreachable);
        let all = given.map(|(name, value)| (*name, value.as_str())).chain(isolated);
        let settings: Vec<_> = all.map(|(name, value)| (name, Some(value))).collect();
        fs::write(inside("postgresql.conf"), auto_conf::change("", &settings))?;
        // Only this user can enter the socket's directory.
        fs::write(inside("pg_hba.conf"), "local all all trust\n")?;
        fs::write(inside("pg_ident.conf"), "")?;
        let mut server = Server {
            postmaster: None,
            data: data.to_owned(),
            tablespaces: tablespaces.map(Path::to_owned),
            log: log.to_owned(),
            log_offset: files::size(log),
            private,
            superuser: "postgres".to_owned(),
            has_citus,
        };
        server.launch(tick)?;
        server.find_superuser()?;
        Ok(server)
    }

    fn postgres(&self, mode: &[&str]) -> Command {
        let mut command = process::postgres("postgres");
        let config = format!(
            "--config-file={}",
            self.private.path().join("postgresql.conf").display()
        );
        clear_environment(&mut command)
            .envs(self.tablespaces.iter().map(|path| (TABLESPACES_VARIABLE, path)))
            .args(mode)
            .arg("-D")
            .arg(&self.data)
            .arg(config);
        command
    }

    fn launch(&mut self, mut tick: impl FnMut()) -> Result<()> {
        let log = fs::OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&self.log)?;
        let mut command = self.postgres(&[]);
        command.stdout(Stdio::null()).stderr(log.into_parts().0);
        let postmaster = self.postmaster.insert(process::postmaster(&mut command)?);
        let exited = postmaster.wait_until(|| {
            tick();
            process::check_interrupt().map(|()| is_ready(&self.data))
        })?;
        match exited {
            None => Ok(()),
            Some(_) => Err(Error::new(format!(
                "recovery failed: {}",
                last_errors(&self.log, self.log_offset)
            ))),
        }
    }

    /// Single-user mode needs no name, and so can tell that of the bootstrap superuser.
    fn find_superuser(&mut self) -> Result<()> {
        if self
            .query("template1", "SHOW is_superuser")
            .is_ok_and(|value| value.trim() == "on")
        {
            return Ok(());
        }
        self.shut_down()?;
        let script = self.private.path().join("superuser.sql");
        fs::write(
            &script,
            "SELECT 'name=' || encode(rolname::text::bytea, 'hex') FROM pg_authid WHERE oid = 10\n",
        )?;
        let mut single = self.postgres(&["--single"]);
        let _watchdog = pg_ha_watchdog::Watchdog::over(&mut single)?;
        let output = single
            .arg("template1")
            .stdin(fs::File::open(script)?.into_parts().0)
            .output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let digits = text
            .split_once("name=")
            .and_then(|(_, rest)| rest.split('"').next());
        let digits = digits.ok_or_else(|| {
            Error::new(format!(
                "could not find a superuser: {}",
                String::from_utf8_lossy(&output.stderr)
            ))
        })?;
        self.superuser = String::from_utf8(HEXLOWER.decode(digits.as_bytes())?)?;
        self.launch(|| ())
    }

    /// The name of the superuser that clients log in as.
    pub(crate) fn superuser(&self) -> &str {
        &self.superuser
    }

    /// The time of the last transaction that was replayed. `pg_last_xact_replay_timestamp()` cannot tell it, since
    /// finding the superuser may have restarted the server.
    pub(crate) fn last_transaction(&self) -> Option<String> {
        let text = read_log(&self.log, self.log_offset);
        let mut lines = text.lines().rev();
        let time =
            lines.find_map(|line| line.strip_prefix("LOG:  last completed transaction was at log time "));
        time.map(str::to_owned)
    }

    /// A client program that connects as a superuser, whatever settings its role and database have.
    pub(crate) fn client(&self, program: &str) -> Command {
        let mut command = process::postgres(program);
        let own = " -c search_path=pg_catalog,pg_temp -c session_replication_role=replica \
                   -c client_min_messages=error -c ha.replicate_ddl=off \
                   -c standard_conforming_strings=on -c quote_all_identifiers=off -c datestyle=ISO";
        let citus = if self.has_citus { CITUS_OPTIONS } else { "" };
        let options = [&session::options(SESSION), own, citus].concat();
        clear_environment(&mut command)
            .env("PGHOST", self.private.path())
            .envs([
                ("PGPORT", PRIVATE_PORT),
                ("PGUSER", &self.superuser),
                ("PGOPTIONS", &options),
            ]);
        command
    }

    /// Runs SQL. Returns the values of the result, each followed by a zero byte, without the last one.
    pub(crate) fn query(&self, database: &str, sql: &str) -> Result<String> {
        let mut command = self.client("psql");
        // As an argument, a name with "=" would be read as a connection string.
        command.env("PGDATABASE", database);
        command.args([
            "--no-psqlrc",
            "--quiet",
            "--no-align",
            "--tuples-only",
            "--record-separator-zero",
            "--command",
            sql,
        ]);
        Ok(process::run(&mut command)?.trim_end_matches('\0').to_owned())
    }

    fn shut_down(&mut self) -> Result<()> {
        let Some(mut postmaster) = self.postmaster.take() else {
            return Ok(());
        };
        postmaster.send(Signal::SIGINT);
        match postmaster.wait_until(|| process::check_interrupt().map(|()| false))? {
            Some(status) if status.success() => Ok(()),
            _ => Err(Error::new(format!(
                "the server did not shut down cleanly: {}",
                last_errors(&self.log, self.log_offset)
            ))),
        }
    }

    /// Shuts the server down cleanly, and gives the data directory its own configuration back.
    pub(crate) fn stop(mut self) -> Result<()> {
        self.shut_down()?;
        files::if_exists(fs::rename(
            self.data.join(SAVED_AUTO_CONF),
            self.data.join(AUTO_CONF),
        ))
        .map(drop)
    }
}
