//! The scratch server: a server for a rehearsal that only this user can reach, and that ends with this process.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use pg_ha_host::server::{PRIVATE_PORT, private_settings};
use pg_ha_model::Conninfo;

use crate::cluster::connection::{self, Connection};
use crate::host::directory;
use crate::host::programs::{self, Programs};
use crate::host::server::Server;
use crate::host::settings::Settings;
use crate::terminal::error::{Context, Result};

/// As a replica the server fires no trigger.
const SETTINGS: [(&str, &str); 5] = [
    ("session_replication_role", "replica"),
    ("fsync", "off"),
    ("jit", "off"),
    ("lc_messages", "C"),
    ("shared_buffers", "32MB"),
];

/// These outrank the settings of roles and databases.
const SESSION_OPTIONS: &str =
    "-c default_transaction_read_only=off -c role=none -c default_tablespace= -c temp_tablespaces=";

/// Waits for the end of its input. The second attempt is for a program that was still writing.
const CLEANER: &str = r#"read -r line; for attempt in 1 2; do "$1" stop -m immediate -D "$2/data"; rm -rf -- "$2" && break; sleep 1; done"#;

pub(crate) struct Scratch {
    pub(crate) server: Server,
    pub(crate) superuser: String,
    directory: PathBuf,
    /// A shell that stops the server and removes its files, also after this process was killed.
    cleaner: Child,
}

impl Scratch {
    pub(crate) fn create(programs: &Programs, superuser: String) -> Result<Scratch> {
        let temporary = tempfile::Builder::new()
            .prefix("pg_ha_rehearsal.")
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir_in(directory::absolute(&tempfile::env::temp_dir())?)
            .context(|| "could not create a directory for the rehearsal".to_owned())?;
        let mut shell = programs::command(Path::new("/bin/sh"));
        shell
            .args(["-c", CLEANER, "sh"])
            .arg(programs.bindir.join("pg_ctl"))
            .arg(temporary.path());
        shell
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let cleaner = shell.spawn().context(|| "could not run /bin/sh".to_owned())?;
        let directory = temporary.keep();
        let scratch = Scratch {
            cleaner,
            server: Server {
                programs: programs.clone(),
                data_directory: directory.join("data"),
                debian: None,
                named_file: None,
            },
            superuser,
            directory,
        };
        let mut initdb = programs.command("initdb");
        initdb.args([
            "--auth=trust",
            "--no-sync",
            "--encoding=UTF8",
            "--locale=C",
            "--username",
            &scratch.superuser,
        ]);
        programs::run(initdb.arg("-D").arg(&scratch.server.data_directory))?;
        Ok(scratch)
    }

    /// Why the server would not start with this setting, if so.
    pub(crate) fn objection(&self, name: &str, value: &str) -> Option<String> {
        // To compute that size, the server loads its libraries.
        let shown = if name == "shared_preload_libraries" {
            "shared_memory_size"
        } else {
            "port"
        };
        let mut postgres = self.server.postgres();
        // In a file, since a value may be a secret.
        let (file, line) = (self.settings_file(), crate::host::settings::line(name, value));
        let written = fs::write(&file, line).context(|| format!("could not write \"{}\"", file.display()));
        let error = written
            .and_then(|()| programs::run(programs::in_english(&mut postgres).args(["-C", shown])))
            .err()?;
        let log = error.detail.unwrap_or(error.message);
        let reason = log
            .lines()
            .find_map(|line| line.split_once(":  "))
            .map_or(&*log, |(_, reason)| reason);
        reason.split(" in file \"").next().map(str::to_owned)
    }

    /// Fails unless the server can load its libraries with these settings.
    pub(super) fn load_libraries(&self, settings: &Settings) -> Result<()> {
        directory::write_file(&self.settings_file(), settings.text())?;
        programs::run(self.server.postgres().args(["-C", "shared_memory_size"])).map(drop)
    }

    fn settings_file(&self) -> PathBuf {
        self.server.data_directory.join("postgresql.auto.conf")
    }

    pub(crate) fn start(&self, mut settings: Settings) -> Result<()> {
        for (name, value) in SETTINGS {
            settings.set(name, value);
        }
        for (name, value) in private_settings(&self.directory) {
            settings.set(name, &value);
        }
        directory::write_file(&self.settings_file(), settings.text())?;
        self.server.start_in_english().map_err(|error| {
            error
                .within("rehearsal")
                .hint("The scratch server has the group's libraries, and lives in TMPDIR.")
        })
    }

    pub(crate) fn connect(&self, database: &str, role: &str) -> Result<Connection> {
        let parameters = [
            ("host", &*self.directory.to_string_lossy()),
            ("hostaddr", ""),
            ("port", PRIVATE_PORT),
            ("dbname", database),
            ("user", role),
            ("options", SESSION_OPTIONS),
            ("channel_binding", "disable"),
            ("target_session_attrs", "any"),
        ];
        Connection::open_quietly(&connection::with(&Conninfo::default(), &parameters)?)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // This closes its input first.
        let _gone = self.cleaner.wait();
    }
}
