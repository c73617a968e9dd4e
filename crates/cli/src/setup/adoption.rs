//! Adoption: an existing server keeps the files and the settings that it runs with, however it was started.
//!
//! The files of `initdb` may still be in its data directory. A restart on those would lose its settings, and admit every
//! local client without a password.

use std::path::{Path, PathBuf};

use pg_ha_model::auto_conf;

use crate::cluster::local_login::LocalLogin;
use crate::cluster::superuser;
use crate::host::last_start::{self, LastStart};
use crate::host::server::{self, Server};
use crate::host::settings::{self, Settings};
use crate::host::{directory, machine};
use crate::terminal::error::{Error, Result};

/// The paths that the main file can give.
const PATHS: [&str; 3] = ["data_directory", "hba_file", "ident_file"];

/// Gives a server that is no member the configuration file that it runs with. One that is stopped must have last run with
/// the files that it would get: the other ones may have been those of a repair.
pub(super) fn find_configuration(server: &mut Server) -> Result<()> {
    let start = LastStart::read(&server.data_directory);
    if server.is_running() {
        return start
            .file("config_file")
            .map_or(Ok(()), |file| server.use_file(&file));
    }
    for name in ["config_file", "hba_file", "ident_file"] {
        if let Some(last) = start.file(name).filter(|last| !is_in_use(server, name, last)) {
            return Err(other_file(server, name, &last).hint(format!(
                "Start the server as usual, and run this command again. If that file is no longer used, remove \"{}\".",
                server.data_directory.join(last_start::FILE).display()
            )));
        }
    }
    Ok(())
}

/// Whether a start by this command would give a setting this path.
fn is_in_use(server: &Server, name: &str, path: &Path) -> bool {
    let own = match name {
        "config_file" => Some(server.configuration_file()),
        _ => server.setting(name).map(PathBuf::from),
    };
    own.is_some_and(|own| directory::is_same_entry(&own, path))
}

fn other_file(server: &Server, name: &str, file: &Path) -> Error {
    Error::new(format!(
        "cannot adopt the server in \"{}\"",
        server.data_directory.display()
    ))
    .detail(format!(
        "It was started with {name} \"{}\", but would start with another one.",
        file.display()
    ))
}

/// The settings of a running server that a restart would lose. This also proves that we can log in.
pub(super) fn command_line(server: &Server) -> Result<Settings> {
    let connection = server.connect("postgres")?;
    superuser::require(&connection)?;
    let running = |name: &str| {
        Ok::<_, Error>(
            connection
                .value("SELECT current_setting($1)", &[&name])?
                .unwrap_or_default(),
        )
    };
    let file = PathBuf::from(running("config_file")?);
    if !is_in_use(server, "config_file", &file) {
        return Err(other_file(server, "config_file", &file)
            .hint("Restart it with the absolute path in -c config_file=..., and run this command again."));
    }
    // A session's own value hides that of the command line, and only the server knows the short options.
    let mut kept = LastStart::read(&server.data_directory).settings;
    kept.retain(|name| name != "config_file" && !PATHS.contains(&name));
    let sql = "SELECT lower(name) AS name, current_setting(name) AS value FROM pg_settings WHERE source = 'command line'";
    for row in connection.query(sql, &[])?.iter() {
        kept.set(row.text("name"), row.text("value"));
    }
    for name in PATHS {
        let path = running(name)?;
        if !is_in_use(server, name, Path::new(&path)) {
            kept.set(name, &path);
        }
    }
    Ok(kept)
}

/// Fails unless this user can replace the files that an adoption changes.
pub(super) fn require_writable(server: &Server, hba: Option<String>) -> Result<()> {
    let main = server.configuration_file();
    let record = server
        .named_file
        .as_ref()
        .map(|_| server::file_record(&server.data_directory));
    let files = [
        Some(main.with_file_name(settings::FILE)),
        Some(main),
        hba.map(PathBuf::from),
        record,
    ];
    for file in files.into_iter().flatten() {
        let file = file.canonicalize().unwrap_or(file);
        if let Some(parent) = file.parent().filter(|parent| !machine::is_writable(parent)) {
            return Err(Error::new(format!("cannot write \"{}\"", file.display()))
                .detail(format!("This user may not write to \"{}\".", parent.display()))
                .hint("Give that directory to the user that owns the server."));
        }
    }
    Ok(())
}

/// Makes every later start use the same files and settings. They go into the main file, since a repeated command writes
/// `pg_ha.conf` again, when the command line is gone.
pub(super) fn keep(server: &Server, command_line: &Settings) -> Result<()> {
    server.record_file()?;
    directory::edit_file(&server.configuration_file(), |text| {
        let mut missing = command_line.clone();
        missing.retain(|name| auto_conf::value(text, name).as_deref() != command_line.get(name));
        match missing.text().as_str() {
            "" => text.to_owned(),
            lines => {
                format!("{text}\n# From the command line that the server had when pg_ha adopted it.\n{lines}")
            }
        }
    })
}
