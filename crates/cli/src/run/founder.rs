//! The founder's first data directory: made as Docker's `postgres` image makes it, restored from a backup, or found on
//! the volume. `pg_ha init` then adopts it.
//!
//! A new one is committed only after the last script, so a failure or an interruption leaves the volume empty.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use pg_ha_model::sql::quote_identifier;

use super::children::Child;
use super::log::log;
use super::member::{Member, Restore};
use super::volume::Volume;
use super::{access, certificate, logins, private_server};
use crate::cluster::local_login::LocalLogin;
use crate::cluster::roles;
use crate::host::directory::{self, NewDirectory};
use crate::host::server::Server;
use crate::host::{programs, settings};
use crate::setup::document;
use crate::terminal::error::{Context, Error, Result};

const PSQL: &str = "psql --no-psqlrc --no-password --set ON_ERROR_STOP=1";

/// Gives the volume a data directory that `pg_ha init` can adopt.
pub(super) fn provide_data(member: &Member, volume: &Volume) -> Result<()> {
    match &member.restore {
        _ if volume.has_data() => {}
        Some(from) => restore(from, volume)?,
        None => return create_data_directory(member, volume),
    }
    let server = volume.server();
    // "pg_ha init" has begun with it, or is going to refuse it.
    if volume.node_name().is_some() || server.is_running() || volume.data.join("standby.signal").exists() {
        return Ok(());
    }
    prepare_existing(
        member,
        volume,
        &Server::open(&volume.data, Some(&server.programs.bindir))?,
    )
}

fn restore(from: &Restore, volume: &Volume) -> Result<()> {
    log(&format!("restoring from \"{}\"", from.location));
    let mut command = volume.backup_program();
    command
        .args(["restore", "--no-start", "--pgdata"])
        .arg(&volume.data);
    command.arg(format!("--from={}", from.location));
    command.args(from.driver.iter().map(|driver| format!("--driver={driver}")));
    command.args(from.key_file.iter().map(|path| format!("--key-file={path}")));
    command.args(from.time.iter().map(|time| format!("--target-time={time}")));
    match Child::spawn(&mut command)?.wait() {
        0 => Ok(()),
        _ => Err(Error::new("could not restore the backup")
            .detail("The reason is above. The volume is still empty.")
            .hint("Check PG_HA_RESTORE_FROM and PG_HA_RESTORE_TIME.")),
    }
}

/// Checks that the server has the member's database. A copy of another group gives up that group's certificates and
/// passwords.
fn prepare_existing(member: &Member, volume: &Volume, server: &Server) -> Result<()> {
    let is_copy = member.restore.is_some() || volume.record.is_detached();
    if is_copy {
        certificate::forget(volume)?;
    }
    private_server::run(member, server, &volume.sockets(), || {
        let connection = private_server::connect(member, server)
            .map_err(|error| error.hint("POSTGRES_USER must be a superuser of the server on the volume."))?;
        if !roles::has_database(&connection, &member.database)? {
            let sql = "SELECT string_agg(quote_ident(datname), ', ' ORDER BY datname) FROM pg_database WHERE NOT datistemplate";
            let present = connection.value(sql, &[])?.unwrap_or_default();
            return Err(Error::new(format!(
                "the server on the volume has no database \"{}\"",
                member.database
            ))
            .detail(format!(
                "An empty one would be created. Its databases are: {present}."
            ))
            .hint("Set POSTGRES_DB to one of them; in the Helm chart, auth.database."));
        }
        if is_copy {
            logins::put_all(member, &connection)
        } else {
            Ok(())
        }
    })
}

fn create_data_directory(member: &Member, volume: &Volume) -> Result<()> {
    let scripts = scripts(&member.init_directory)?;
    let directory = NewDirectory::claim(&volume.data)?;
    let server = Server {
        data_directory: directory.staging(),
        ..volume.server()
    };
    let mut initdb = server.programs.command("initdb");
    initdb.args([
        "--auth-local=trust",
        "--auth-host=scram-sha-256",
        "--data-checksums",
        "--encoding=UTF8",
    ]);
    initdb.arg(format!("--username={}", member.superuser.name));
    initdb.args(&member.initdb_arguments);
    programs::run(initdb.arg("-D").arg(&server.data_directory))?;
    if let Some(file) = &member.file {
        let parameters = document::parameters(&file.wanted, &member.name);
        settings::change_auto_conf(&server.data_directory, &parameters)?;
    }
    directory::edit_file(&server.data_directory.join("pg_hba.conf"), |text| {
        text.to_owned()
            + &member
                .networks()
                .into_iter()
                .map(access::founder_line)
                .collect::<String>()
    })?;
    private_server::run(member, &server, &volume.sockets(), || {
        let connection = private_server::connect(member, &server)?;
        if !roles::has_database(&connection, &member.database)? {
            connection.execute(
                &format!("CREATE DATABASE {}", quote_identifier(&member.database)),
                &[],
            )?;
        }
        logins::put_all(member, &connection)?;
        drop(connection);
        scripts
            .iter()
            .try_for_each(|script| run_script(member, &server, script))
    })?;
    directory.commit()
}

/// The files of the directory in the order of their names. Kubernetes keeps hidden entries of its own there.
pub(super) fn scripts(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.context(|| format!("could not read directory \"{}\"", directory.display()))?,
    };
    let visible = entries
        .flatten()
        .filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    let mut paths: Vec<PathBuf> = visible.map(|entry| entry.path()).collect();
    paths.sort();
    Ok(paths)
}

/// The shell's command for a script, which is its `$1`.
fn shell_command(name: &str, is_executable: bool) -> Option<String> {
    let unpacked = |program: &str| Some(format!("{program} --decompress --stdout \"$1\" | {PSQL}"));
    match name {
        _ if name.ends_with(".sh") && is_executable => Some("\"$1\"".to_owned()),
        _ if name.ends_with(".sh") => Some(format!("docker_process_sql() {{ {PSQL} \"$@\"; }}; . \"$1\"")),
        _ if name.ends_with(".sql") => Some(format!("{PSQL} --file \"$1\"")),
        _ if name.ends_with(".sql.gz") => unpacked("gzip"),
        _ if name.ends_with(".sql.xz") => unpacked("xz"),
        _ if name.ends_with(".sql.zst") => unpacked("zstd"),
        _ => None,
    }
}

fn run_script(member: &Member, server: &Server, script: &Path) -> Result<()> {
    let is_executable = script
        .metadata()
        .is_ok_and(|found| found.permissions().mode() & 0o111 != 0);
    let shown = script.display().to_string();
    let Some(text) = shell_command(&shown, is_executable) else {
        log(&format!("ignoring {shown}"));
        return Ok(());
    };
    log(&format!("running {shown}"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::iter::once(server.programs.bindir.clone()).chain(std::env::split_paths(&path));
    let path = std::env::join_paths(path).context(|| "invalid PATH".to_owned())?;
    let (superuser, parameters) = (&member.superuser, server.parameters(&member.database)?);
    let mut bash = programs::command(Path::new("bash"));
    bash.args(["-e", "-o", "pipefail", "-c", &text, "pg_ha"]);
    bash.arg(directory::absolute(script)?).stdin(Stdio::null());
    bash.env("PATH", path)
        .env("PGDATA", &server.data_directory)
        .envs([
            ("PGHOST", parameters.get("host").unwrap_or_default()),
            ("PGPORT", parameters.get("port").unwrap_or_default()),
            ("PGUSER", &superuser.name),
            ("PGDATABASE", &member.database),
            ("POSTGRES_USER", &superuser.name),
            ("POSTGRES_PASSWORD", &superuser.password()?),
            ("POSTGRES_DB", &member.database),
        ]);
    match Child::spawn(&mut bash)?.wait() {
        0 => Ok(()),
        status => Err(
            Error::new(format!("script \"{shown}\" failed with status {status}"))
                .hint("The volume is still empty, so the next start runs all scripts again."),
        ),
    }
}
