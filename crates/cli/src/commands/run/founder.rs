//! The founder's first data directory, made as Docker's `postgres` image makes it. `pg_ha init` then adopts it.
//!
//! It is committed only after the last script, so a failure or an interruption leaves the volume empty.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pg_ha_model::sql::{quote_identifier, quote_literal};

use super::children::{self, Child};
use super::configuration;
use super::log::log;
use super::options::Member;
use super::volume::Volume;
use crate::cluster::connection::{self, Connection};
use crate::cluster::local_login::LocalLogin;
use crate::host::directory::{self, NewDirectory};
use crate::host::programs;
use crate::host::server::Server;
use crate::terminal::error::{Context, Error, Result};

const PSQL: &str = "psql --no-psqlrc --no-password --set ON_ERROR_STOP=1";

pub(super) fn create_data_directory(member: &Member, volume: &Volume) -> Result<()> {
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
    directory::edit_file(&server.data_directory.join("pg_hba.conf"), |text| {
        let line = |network| format!("host  all  all  {network}  scram-sha-256\n");
        text.to_owned() + &member.networks.iter().map(line).collect::<String>()
    })?;
    server.write_container_settings(&configuration::settings(member, &volume.sockets()).text())?;

    let mut postmaster = Child::spawn(&mut private_server(member, &server))?;
    let filled = wait_until_up(&server, &mut postmaster).and_then(|()| {
        create_logins(member, &server)?;
        scripts
            .iter()
            .try_for_each(|script| run_script(member, &server, script))
    });
    let status = postmaster.shut_down();
    filled?;
    if status != 0 {
        return Err(Error::new("the new server did not shut down cleanly"));
    }
    // Otherwise "pg_ha init" would copy some of them into pg_ha.conf, for good.
    server.write_container_settings("")?;
    directory.commit()
}

/// A server that only the scripts can reach, without pg_ha. A coordinator's has no Citus either, since it has no shard
/// groups yet.
fn private_server(member: &Member, server: &Server) -> Command {
    let libraries = member
        .settings
        .get("shared_preload_libraries")
        .unwrap_or_default();
    let libraries: Vec<&str> = libraries
        .split(',')
        .filter(|name| name.trim() != "pg_ha" && !(member.loads_citus() && name.trim() == "citus"))
        .collect();
    let mut postgres = server.postgres();
    for setting in [
        "listen_addresses=",
        "archive_mode=off",
        "wal_level=logical",
        &format!("port={}", member.address.port),
        &format!("shared_preload_libraries={}", libraries.join(",")),
    ] {
        postgres.args(["-c", setting]);
    }
    postgres.stdin(Stdio::null());
    postgres
}

fn wait_until_up(server: &Server, postmaster: &mut Child) -> Result<()> {
    while !server.accepts_connections() {
        if postmaster.status().is_some() || children::stop_requests() > 0 {
            return Err(Error::new("could not start the new server").hint("Its log is above."));
        }
        std::thread::sleep(children::TICK);
    }
    Ok(())
}

fn create_logins(member: &Member, server: &Server) -> Result<()> {
    let superuser = &member.superuser;
    let parameters = connection::with(&server.parameters("postgres")?, &[("user", &superuser.name)])?;
    let connection = Connection::open(&parameters)?;
    let verifier = quote_literal(&connection.verifier(&superuser.name, &superuser.password)?);
    connection.execute("SET log_statement = none", &[])?;
    connection.execute(&format!("ALTER ROLE CURRENT_USER PASSWORD {verifier}"), &[])?;
    if !connection.exists("SELECT FROM pg_database WHERE datname = $1", &[&member.database])? {
        connection.execute(
            &format!("CREATE DATABASE {}", quote_identifier(&member.database)),
            &[],
        )?;
    }
    Ok(())
}

/// The files of the directory in the order of their names. Kubernetes keeps hidden entries of its own there.
fn scripts(directory: &Path) -> Result<Vec<PathBuf>> {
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
        _ if name.ends_with(".sh") => Some(". \"$1\"".to_owned()),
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
            ("POSTGRES_PASSWORD", &superuser.password),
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
