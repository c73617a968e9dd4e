//! Failure story: a restore has the work of a statement from after its target, lacks the configuration, or fails and
//! blocks the next one.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::signal::Signal;
use testkit::command::trimmed_output;

use super::fixture::{Backed, COMMAND, DIRECTORY, plan};
use crate::harness::cleanup::{self, Guard, Resource};
use crate::harness::install::run;
use crate::harness::node::free_port;
use crate::harness::process;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_before_drop",
        "a restore to just before DROP DATABASE succeeds, and the database is invalid",
        before_drop,
    ).full_only(),
    Scenario::new(
        "backup_before_others",
        "the same with DROP TABLESPACE, setval(), PREPARE TRANSACTION, a WAL position, or a time within the drop",
        before_others,
    )
    .full_only(),
    Scenario::new(
        "backup_many_origins",
        "a backup of a server with more than ten replication origins cannot be restored",
        many_origins,
    ),
    Scenario::new(
        "backup_second_attempt",
        "a restore that failed or was killed blocks the next one",
        second_attempt,
    )
    .full_only(),
    Scenario::new(
        "backup_debian",
        "a restore on a fresh Debian host lacks the configuration from /etc, or is no cluster of Debian's",
        debian,
    )
    .needs(&[Need::Root, Need::Debian, Need::Openssl])
    .full_only(),
];

fn create_victim(test: &Backed) -> Result<()> {
    test.exec("CREATE DATABASE victim")?;
    test.primary()?
        .on("victim")
        .exec("CREATE TABLE kept AS SELECT 42 AS answer")
}

fn expect_victim(test: &Backed, options: &[&str]) -> Result<()> {
    let restored = test.restore(options)?;
    let mut psql = test.install.command("psql", None);
    psql.args([
        "-XAt",
        "-h",
        "localhost",
        "-U",
        "postgres",
        "-p",
        &restored.port.to_string(),
    ]);
    let answer = trimmed_output(psql.args(["-c", "TABLE kept", "victim"]))?;
    ensure!(answer == "42", "the restore with {options:?} has {answer:?}");
    Ok(())
}

fn before_drop(stage: &Stage) -> Result<()> {
    let test = Backed::with_backup(stage, DIRECTORY, plan(1))?;
    create_victim(&test)?;
    let time = test.text("SELECT now()")?;
    test.exec("DROP DATABASE victim")?;
    test.wait_archived()?;
    expect_victim(&test, &["--target-time", &time])
}

/// Each group that has ever joined leaves an origin in each database. PostgreSQL has room for ten by default.
fn many_origins(stage: &Stage) -> Result<()> {
    let test = Backed::with_backup(stage, DIRECTORY, plan(1))?;
    test.exec("SELECT pg_replication_origin_create('o' || n) FROM generate_series(1, 15) n")?;
    test.exec("SELECT pg_replication_origin_advance('o' || n, '0/1') FROM generate_series(1, 15) n")?;
    create_victim(&test)?;
    test.wait_archived()?;
    expect_victim(&test, &[])?;
    test.verify(&test.backup()?)
}

fn before_others(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, DIRECTORY, plan(1).with("max_prepared_transactions", "5"))?;
    let space = test.work.join("space");
    test.install.private_directory(&space)?;
    let space = literal(&test.install.inside(&space).display().to_string());
    test.exec(&format!("CREATE TABLESPACE space LOCATION {space}"))?;
    create_victim(&test)?;
    test.configure("NULL")?;
    test.backup()?;
    let before = |statement: &str| {
        let time = test.text("SELECT now()")?;
        test.exec(statement).map(|()| time)
    };
    let before_space = before("DROP TABLESPACE space")?;
    test.exec("INSERT INTO t DEFAULT VALUES")?;
    let before_reset = before("SELECT setval('t_id_seq', 1, false)")?;
    test.exec("BEGIN; INSERT INTO t DEFAULT VALUES; PREPARE TRANSACTION 'early'")?;
    let before_prepare = before("BEGIN; INSERT INTO t VALUES (7); PREPARE TRANSACTION 'late'")?;
    test.exec("COMMIT PREPARED 'early'")?;
    test.exec("COMMIT PREPARED 'late'")?;

    // The drop waits for a checkpoint, while the WAL goes on into other segments.
    let one = test.primary()?;
    let checkpointer = process::child_titled(one.pid()?, "checkpointer").context("no checkpointer")?;
    let (lsn, before_drop) = (
        test.text("SELECT pg_current_wal_insert_lsn()")?,
        test.text("SELECT now()")?,
    );
    process::signal(checkpointer, Signal::SIGSTOP);
    let during_drop = thread::scope(|scope| {
        let drop = scope.spawn(|| one.exec("DROP DATABASE victim"));
        let meanwhile = || {
            test.expect(
                "SELECT datconnlimit FROM pg_database WHERE datname = 'victim'",
                "-2",
            )?;
            test.exec("SELECT pg_switch_wal()")?;
            test.write(1)?;
            test.text("SELECT now()")
        };
        let time = meanwhile();
        process::signal(checkpointer, Signal::SIGCONT);
        drop.join().map_err(|_| anyhow!("the client panicked"))??;
        time
    })?;
    test.wait_archived()?;

    for (time, query, wanted) in [
        (
            before_space,
            "CREATE TABLE u (a int) TABLESPACE space; SELECT count(*) FROM u",
            "0",
        ),
        (before_reset, "SELECT nextval('t_id_seq') > 1", "t"),
        (
            before_prepare,
            "SELECT string_agg(gid, ' ') FROM pg_prepared_xacts",
            "early",
        ),
    ] {
        let found = test.restore(&["--target-time", &time])?.session.text(query)?;
        ensure!(found == wanted, "{query} gives {found}");
    }
    expect_victim(&test, &["--target-time", &before_drop])?;
    expect_victim(&test, &["--target-lsn", &lsn])?;
    test.expect_refusal(&["--target-time", &during_drop], "database \"victim\" is invalid")?;
    test.expect_rows(&[], 4)
}

fn second_attempt(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, COMMAND, plan(1))?;
    test.configure("NULL")?;
    // The server cannot start with this, but the recovery can.
    test.exec("ALTER SYSTEM SET ssl_cert_file = 'none.crt'")?;
    test.exec("ALTER SYSTEM SET ssl = on")?;
    test.backup()?;
    test.exec("ALTER SYSTEM RESET ssl")?;
    test.backup()?;
    let unstartable = test.text("SELECT label FROM ha.backups WHERE backup_id = 1")?;
    let space = test.work.join("space");
    test.install.private_directory(&space)?;
    let location = literal(&test.install.inside(&space).display().to_string());
    let before_space = test.text("SELECT now()")?;
    test.write(1)?;
    test.exec(&format!("CREATE TABLESPACE space LOCATION {location}"))?;
    let last = test.write(2)?.remove(1);
    test.wait_archived()?;
    let past_the_end = test.text("SELECT pg_current_wal_lsn() + 100000000")?;
    test.destroy()?;
    fs::remove_dir_all(&space)?;
    test.install.private_directory(&space)?;

    let data = test.work.join("again");
    let _server = cleanup::guard(Resource::Server(data.clone()));
    let command =
        |options: &[&str]| Ok::<_, anyhow::Error>(test.restore_command(&data, free_port()?, options));
    let fails = |options: &[&str], words: &str| {
        let error = run(&mut command(options)?)
            .err()
            .context("the restore has succeeded")?;
        ensure!(format!("{error:#}").contains(words), "{error:#}");
        Ok(())
    };
    // It has replayed CREATE TABLESPACE by then.
    fails(&["--target-lsn", &past_the_end], "past the end of the archive")?;
    ensure!(
        !data.exists() && fs::read_dir(&space)?.count() == 0,
        "files are left"
    );
    fails(
        &["--backup", &unstartable, "--target-time", &before_space],
        "the server did not start",
    )?;

    // Reading a pipe holds the recovery, so that the kill meets a running server.
    let (segment, hidden) = (test.file(&last)?, test.work.join("hidden"));
    fs::rename(&segment, &hidden)?;
    run(Command::new("mkfifo").args(["-m", "666"]).arg(&segment))?;
    let mut killed = command(&[])?.stderr(Stdio::null()).spawn()?;
    let _processes = cleanup::guard(Resource::ProcessGroup(killed.id()));
    let server = wait::until("the recovery waits for its last segment", TIMEOUT, || {
        let staged = fs::read_dir(data.join("pg_ha_restoring"))?
            .next()
            .context("it is empty")??
            .path();
        let postmaster = testkit::server::postmaster(&staged).context("no server runs")?;
        let startup = process::child_titled(postmaster, &format!("waiting for {last}"));
        Ok(
            startup.map_or(Probe::NotYet("it does not".to_owned()), |startup| {
                Probe::Ready([postmaster, startup])
            }),
        )
    })?;
    fails(&[], "another restore is writing")?;
    killed.kill()?;
    killed.wait()?;
    process::wait_until_gone(&server).context("the killed restore's server still runs")?;
    fs::rename(&hidden, &segment)?;
    run(&mut command(&["--target-time", &before_space])?)?;

    // A server that has run is never replaced. Its state directory does not block a restore once it is removed.
    testkit::server::stop_immediately(&data);
    fails(&[], "is not empty")?;
    fs::remove_dir_all(&data)?;
    run(&mut command(&["--target-time", &before_space])?).map(drop)
}

/// A Debian host: a mount namespace in which PostgreSQL's directories are the scenario's own.
struct Host<'a> {
    stage: &'a Stage,
    root: PathBuf,
    _server: Guard,
}

impl<'a> Host<'a> {
    const DIRECTORIES: [&'static str; 4] = [
        "/etc/postgresql",
        "/var/lib/postgresql",
        "/var/log/postgresql",
        "/run/postgresql",
    ];

    fn new(stage: &'a Stage, name: &str) -> Result<Self> {
        let root = stage.install.base.join(stage.name).join(name);
        for directory in Self::DIRECTORIES {
            stage.install.private_directory(&root.join(&directory[1..]))?;
        }
        let data = root.join(format!("var/lib/postgresql/{}/main", stage.install.major));
        Ok(Self {
            stage,
            root,
            _server: cleanup::guard(Resource::Server(data)),
        })
    }

    /// Runs a script as postgres. `$V` is the major version, `$DATA` and `$CONF` are the directories of `main`.
    fn run(&self, script: &str) -> Result<String> {
        let install = &self.stage.install;
        let (major, prefix) = (
            install.major,
            install.bin.ancestors().nth(4).context("not Debian's layout")?,
        );
        let mounts = format!(
            "for d in {}; do mount --bind \"$0$d\" $d; done; \
             for d in lib share; do mount --bind \"$1/$d/postgresql/$V\" /usr/$d/postgresql/$V; done; \
             exec setpriv --reuid postgres --regid postgres --init-groups bash -ec \"$2\"",
            Self::DIRECTORIES.join(" ")
        );
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation=private", "sh", "-ec", &mounts]);
        command
            .arg(&self.root)
            .arg(prefix)
            .arg(script)
            .current_dir("/")
            .env_clear();
        command.envs([
            ("PATH", format!("/usr/lib/postgresql/{major}/bin:/usr/bin:/bin")),
            ("HOME", "/var/lib/postgresql".to_owned()),
            ("V", major.to_string()),
            ("DATA", format!("/var/lib/postgresql/{major}/main")),
            ("CONF", format!("/etc/postgresql/{major}/main")),
        ]);
        trimmed_output(command.stdin(Stdio::null()))
    }
}

fn debian(stage: &Stage) -> Result<()> {
    let repository = stage.install.base.join(stage.name).join("repository");
    stage.install.private_directory(&repository)?;
    let (repository, port) = (repository.display(), free_port()?);
    let quiet = "-c ha.router=off -c ha.http=off -c fsync=off -c shared_buffers=16MB";
    Host::new(stage, "old")?.run(&format!(
        "export PGPORT={port}; pg_ha init -D $DATA --name n1 --port $PGPORT --dbname shop --backup-to {repository} {quiet}
         cd $CONF; openssl req -x509 -nodes -subj /CN=shop -newkey rsa:2048 -keyout own.key -out own.crt
         printf \"ssl = on\\nssl_cert_file = '$CONF/own.crt'\\nssl_key_file = '$CONF/own.key'\\n\" >>postgresql.conf
         printf \"timezone = 'Asia/Tokyo'\\ndefault_text_search_config = 'pg_catalog.german'\\n\" >conf.d/local.conf
         echo shop >apps; sed -i '1i hostssl @apps postgres 127.0.0.1/32 trust' pg_hba.conf
         psql shop -c 'SELECT pg_reload_conf()' -c 'CREATE TABLE orders (id int PRIMARY KEY)' -c 'INSERT INTO orders VALUES (1)'
         pg_ha backup; pg_ha backup verify; test ! -e $DATA/pg_ha_configuration; pg_ha stop -D $DATA"
    ))?;
    let check = format!(
        "pg_lsclusters -h | grep -q 'main *{port} *online'
         psql -XAtw 'host=127.0.0.1 port={port} dbname=shop sslmode=require' -c \"SELECT current_setting('timezone'), \
             current_setting('default_text_search_config'), current_setting('config_file') = '$CONF/postgresql.conf', \
             count(*) FROM orders\""
    );
    // One host has no cluster, and the other the one that the package creates, without its data.
    let emptied = "pg_createcluster --quiet $V main -- --no-sync; rm -r $DATA";
    for (name, preparation) in [("fresh", ":"), ("emptied", emptied)] {
        let host = Host::new(stage, name)?;
        let said = host.run(&format!(
            "{preparation}; pg_ha restore -D $DATA --from {repository}"
        ))?;
        host.run("test ! -e $DATA/restored_ssl_key_file")?;
        let (_, init) = said
            .split_once("group: ")
            .context("the restore names no next step")?;
        ensure!(init.ends_with("--name NAME --dbname shop"), "{init}");
        for step in [
            ":".to_owned(),
            format!("{} {quiet} >&2", init.replace("NAME", "n1")),
        ] {
            let found = host.run(&format!("{step}\n{check}"))?;
            ensure!(
                found == "Asia/Tokyo|pg_catalog.german|t|1",
                "on the {name} host: {found}"
            );
        }
        host.run(&format!("pg_ha doctor -p {port}"))?;
    }
    Ok(())
}
