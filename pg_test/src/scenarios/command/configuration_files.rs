//! Failure story: a server runs with configuration files outside its data directory, which still has those of `initdb`.
//! Adoption restarts it on these: its settings are gone, and a superuser needs no password.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::operator::{Operator, refused};
use super::setup::init;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_configuration_files",
        "adoption restarts a server on other configuration files than those it runs with",
        adoption,
    )
    .full_only(),
    Scenario::new(
        "command_relative_socket",
        "the command cannot log in to a server whose socket is in its data directory",
        relative_socket,
    )
    .full_only(),
];

/// Makes the data directory `name`, and `name.etc` with other files, which only a login with a password passes.
fn create(user: &Operator<'_>, name: &str) -> Result<()> {
    trimmed_output(user.program("initdb").args(["--no-sync", "--auth=trust", name]))?;
    let (home, port, etc) = (
        user.home.display(),
        user.port(name)?,
        user.home.join(format!("{name}.etc")),
    );
    let owner = fs::metadata(&user.home)?;
    let give = |path: &Path| chown(path, Some(owner.uid()), Some(owner.gid()));
    fs::create_dir(&etc)?;
    give(&etc)?;
    let base = format!("data_directory = '{home}/{name}'\nwork_mem = 77MB\n");
    let main = format!(
        "include 'postgresql.base.conf'\nport = {port}\nfsync = off\nunix_socket_directories = '{home}'\n"
    );
    for (file, text) in [
        (
            "pg_hba.conf",
            "local all all peer\nhost all all 127.0.0.1/32 scram-sha-256\n",
        ),
        ("pg_ident.conf", ""),
        ("postgresql.base.conf", &base),
        ("postgresql.conf", &main),
    ] {
        fs::write(etc.join(file), text)?;
        give(&etc.join(file))?;
    }
    Ok(())
}

fn start(user: &Operator<'_>, directory: &Path, options: &str) -> Result<()> {
    let mut pg_ctl = user.program("pg_ctl");
    pg_ctl
        .args(["start", "--log=first.log", "-o", options, "-D"])
        .arg(directory);
    trimmed_output(&mut pg_ctl).map(drop)
}

fn control(user: &Operator<'_>, verb: &str, name: &str) -> Result<()> {
    trimmed_output(user.program("pg_ha").args([verb, "-D", name])).map(drop)
}

/// The server is a node, has its `work_mem` and `statement_timeout`, and asks a superuser on loopback for the password.
fn is_intact(user: &Operator<'_>, name: &str, settings: &str) -> Result<()> {
    let superuser = user.superuser(name, "postgres")?;
    let query = "SELECT current_setting('ha.node_name'), current_setting('work_mem'), current_setting('statement_timeout')";
    user.wait_for_value(&superuser, query, &format!("{name}|{settings}"))?;
    let mut psql = user.program("psql");
    psql.args(["-Xw", "-d", &format!("{superuser} passfile=none"), "-c", "SELECT"]);
    refused(&mut psql, 2, "no password supplied").map(drop)
}

fn adoption(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let at = |path: &str| user.home.join(path);

    // As Patroni starts it with config_dir.
    create(&user, "n1")?;
    let etc = at("n1.etc").display().to_string();
    let options =
        format!("--config-file={etc}/postgresql.conf --hba_file={etc}/pg_hba.conf -c statement_timeout=1h");
    start(&user, &at("n1"), &options)?;
    control(&user, "stop", "n1")?;
    let before = fs::read(at("n1/pg_hba.conf"))?;
    refused(&mut user.setup("init", "n1", None)?, 1, "n1.etc/postgresql.conf")?;
    ensure!(
        !at("n1.ha").exists() && !at("n1/pg_ha.conf").exists(),
        "the refusal came after a change"
    );
    start(&user, &at("n1"), &options)?;
    init(&user, &[])?;
    is_intact(&user, "n1", "77MB|1h")?;
    ensure!(
        fs::read(at("n1/pg_hba.conf"))? == before,
        "a file that is not in use was changed"
    );
    // The command line is gone after a rewind.
    control(&user, "stop", "n1")?;
    fs::remove_file(at("n1/postmaster.opts"))?;
    control(&user, "start", "n1")?;
    is_intact(&user, "n1", "77MB|1h")?;
    user.add("standby", "n2", "n1")?;
    is_intact(&user, "n2", "77MB|1h")?;
    for name in ["n2", "n1"] {
        control(&user, "stop", name)?;
    }

    // -D names the directory of the files. The first run ends after its restart, and the second writes its settings again.
    create(&user, "m1")?;
    fs::remove_file(at("m1/postgresql.conf"))?;
    start(&user, &at("m1.etc"), "-c work_mem=78MB")?;
    let mut first = user.setup("init", "m1", None)?;
    refused(first.env("PGPASSWORD", "line\nbreak"), 1, "line break")?;
    trimmed_output(&mut user.setup("init", "m1", None)?)?;
    is_intact(&user, "m1", "78MB|0")?;
    control(&user, "stop", "m1")?;

    // A relative path does not tell where the files are.
    create(&user, "r1")?;
    start(&user, Path::new("r1.etc"), "-c work_mem=79MB")?;
    refused(&mut user.setup("init", "r1", None)?, 1, "absolute path")?;
    ensure!(
        !at("r1.ha").exists() && !at("r1/pg_ha.conf").exists(),
        "the refusal came after a change"
    );
    Ok(())
}

/// Patroni's tutorials have this setting. The second path is too long for the address of a socket.
fn relative_socket(stage: &Stage) -> Result<()> {
    const SOCKETS: &str = "unix_socket_directories=.";
    let user = Operator::new(stage)?;
    for name in ["n1", &"long_".repeat(12)] {
        trimmed_output(user.program("initdb").args([
            "--no-sync",
            "--auth-local=peer",
            "--auth-host=scram-sha-256",
            name,
        ]))?;
        let options = format!("-p {} -c fsync=off -c {SOCKETS}", user.port(name)?);
        start(&user, &user.home.join(name), &options)?;
        trimmed_output(user.program("pg_ha").args(["init", "-D", name, "--name", name]))?;
        let sockets = user.sql(&user.superuser(name, "postgres")?, "SHOW unix_socket_directories")?;
        ensure!(sockets == ".", "the sockets have moved to {sockets}");
    }
    for name in ["n2", "n3"] {
        // The path does not lead into the directory in which the command runs.
        let mut standby = user.program("pg_ha");
        standby.args(["standby", "--name", name, "--from", &user.dsn("n1")?]);
        standby.args(["--port", &user.port(name)?.to_string(), "-D"]);
        trimmed_output(standby.arg(user.home.join(name)).current_dir("/"))?;
        let sockets = user.sql(&user.superuser(name, "postgres")?, "SHOW unix_socket_directories")?;
        ensure!(sockets == ".", "{name} has its sockets in {sockets}");
    }
    let lock = user.home.join(format!("n2/.s.PGSQL.{}.lock", user.port("n1")?));
    ensure!(!lock.exists(), "the standby has the primary's lock file");
    user.run("n1", &["switchover", "n2"])?;
    control(&user, "stop", "n1")?;
    control(&user, "start", "n1")?;
    user.add("standby", "n1", "n2").map(drop)
}
