//! What surrounds the data of an upgrade in place: volumes, the other members, attached settings and the backups.

use std::process::Command;

use anyhow::{Result, ensure};
use testkit::account::POSTGRES;
use testkit::command::trimmed_output;

use super::super::machines::{DATA, Machines};
use super::super::operator::{Operator, refused};
use super::{NEW_BIN, NEW_DATA, add_member, start_hosts, upgrade};
use crate::harness::subcommands::perform;
use crate::runner::scenario::Stage;

pub(super) fn volume(stage: &Stage) -> Result<()> {
    let hosts = start_hosts(stage, 1)?;
    let steps = || {
        let mount = "mkdir /var/lib/postgresql/15; mount -t tmpfs none /var/lib/postgresql/15; chown postgres /var/lib/postgresql/15";
        hosts.run(1, "root", mount)?;
        hosts.run(
            1,
            POSTGRES,
            &format!("pg_ha init -D {DATA} --name n1 --host db1.example.com"),
        )?;
        refused(
            &mut hosts.shell(1, POSTGRES, &upgrade(DATA, ""))?,
            1,
            "is on a volume of its own",
        )?;
        hosts.run(1, POSTGRES, "mkdir 15/next; ln -s 15/next 17")?;
        hosts.run(1, POSTGRES, &upgrade(DATA, "--link"))?;
        let mount_point = hosts.run(1, POSTGRES, &format!("stat -c %m {NEW_DATA}/base"))?;
        ensure!(
            mount_point == "/var/lib/postgresql/15",
            "the new data are on {mount_point}"
        );
        Ok(())
    };
    hosts.with_logs(steps())
}

/// db2 has other files of the new version than db1.
pub(super) fn standby(stage: &Stage) -> Result<()> {
    let hosts = start_hosts(stage, 2)?;
    let steps = || {
        hosts.run(
            1,
            POSTGRES,
            &format!("pg_ha init -D {DATA} --name n1 --host db1.example.com"),
        )?;
        add_member(
            &hosts,
            2,
            "standby --name n2 -c session_preload_libraries=auto_explain",
            DATA,
        )?;
        hosts.sql(1, "template1", "CREATE EXTENSION hstore")?;
        let hide = format!(
            "for file in $({NEW_BIN}/pg_config --pkglibdir)/auto_explain.so $({NEW_BIN}/pg_config --sharedir)/extension/hstore.control; do
                 directory=$(dirname $file) copy=$(mktemp -d); cp -a $directory/. $copy; rm $copy/$(basename $file)
                 mount --bind $copy $directory
             done; install -D -o postgres /dev/null {NEW_DATA}/PG_VERSION"
        );
        hosts.run(2, "root", &hide)?;
        let report = |number, options| {
            let mut command = hosts.shell(number, POSTGRES, &format!("{} >&2", upgrade(DATA, options)))?;
            let report = refused(&mut command, 1, "Member \"n2\" lacks")?;
            ensure!(
                report.contains("/auto_explain") && report.contains("/hstore.control"),
                "{report}"
            );
            ensure!(!report.contains("writes stop"), "{report}");
            Ok(report)
        };
        ensure!(report(1, "")?.contains("has another server in"));
        hosts.run(2, "root", "rm -r /var/lib/postgresql/17")?;
        report(2, "--dry-run").map(drop)
    };
    hosts.with_logs(steps())
}

/// A group of one with the database `shop`, and the command that upgrades a member to another installation of the same version.
pub(super) fn lone_group<'a>(
    stage: &Stage,
    user: &'a Operator<'_>,
    settings: &[&str],
) -> Result<impl Fn(&str, &[&str]) -> Command + 'a> {
    trimmed_output(
        user.setup("init", "n1", None)?
            .args(["--dbname", "shop"])
            .args(settings),
    )?;
    let new = stage.install.scratch_copy(stage.name)?.bin.clone();
    Ok(move |member: &str, options: &[&str]| {
        let mut command = user.program("pg_ha");
        command.args(["upgrade", "--in-place", "-D", member, "--yes", "--bindir"]);
        command.arg(&new).args(options);
        command
    })
}

pub(super) fn pair(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let upgrade = lone_group(stage, &user, &[])?;
    user.add("standby", "n2", "n1")?;
    let application = user.owner("n2", "shop")?;
    user.sql(
        &application,
        "CREATE TABLE orders AS SELECT generate_series(1, 100) AS id",
    )?;
    for name in ["n1", "n2"] {
        perform(&mut upgrade(name, &[]))?;
    }
    user.wait_for_value(&application, "SHOW transaction_read_only", "off")?;
    user.sql(&application, "INSERT INTO orders VALUES (101)")?;
    for name in ["n1", "n2"] {
        user.wait_for_value(
            &user.superuser(name, "shop")?,
            "SELECT count(*) FROM orders",
            "101",
        )?;
        let old = user.home.join(format!("{name}.before_upgrade"));
        ensure!(old.exists(), "{name} has not kept its old server");
        perform(&mut upgrade(name, &["--finish"]))?;
        ensure!(!old.exists(), "{name} still has its old server");
    }
    Ok(())
}

pub(super) fn attached_settings(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let upgrade = lone_group(stage, &user, &[])?;
    let dsn = user.superuser("n1", "shop")?;
    user.sql(
        &dsn,
        "CREATE TABLE closed AS SELECT generate_series(1, 100) AS id",
    )?;
    let settings = [
        "role = shop",
        "default_transaction_read_only = on",
        "statement_timeout = 1",
        "idle_session_timeout = 1",
        "local_preload_libraries = absent",
    ];
    user.sql(
        &dsn,
        &settings
            .map(|setting| format!("ALTER DATABASE shop SET {setting};"))
            .concat(),
    )?;
    let other = user.superuser("n1", "postgres")?;
    let attached = "SELECT setconfig FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase WHERE datname = 'shop'";
    let before = user.sql(&other, attached)?;
    trimmed_output(&mut upgrade("n1", &[]))?;
    ensure!(
        user.sql(&other, attached)? == before,
        "the database has lost its settings"
    );
    user.sql(&other, "ALTER DATABASE shop RESET ALL")?;
    let found = user.sql(
        &dsn,
        "SELECT count(*), (SELECT count(*) FROM pg_stats WHERE tablename = 'closed') FROM closed",
    )?;
    ensure_rows!(found == "100|1", "the rows and their statistics are {found}");
    Ok(())
}

/// The rows were written on another primary than the present one.
pub(super) fn loss_after_switchover(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let upgrade = lone_group(stage, &user, &[])?;
    user.add("standby", "n2", "n1")?;
    trimmed_output(&mut upgrade("n1", &[]))?;
    trimmed_output(&mut upgrade("n2", &[]))?;
    user.sql(
        &user.superuser("n1", "shop")?,
        "CREATE TABLE lost AS SELECT generate_series(1, 500) AS id",
    )?;
    user.wait_for("n1", &["switchover", "n2", "--if-not-primary"], "n2")?;
    let report = trimmed_output(&mut upgrade("n1", &["--back", "--dry-run"]))?;
    ensure!(
        report.contains("will be lost") && report.contains("cannot tell which rows"),
        "{report}"
    );

    // The new server has the only copy of those rows. An attempt that cannot begin must leave it.
    for name in ["n2", "n1"] {
        trimmed_output(&mut upgrade(name, &["--back"]))?;
    }
    refused(&mut upgrade("n1", &["--dry-run"]), 1, "has gone back")?;
    let mut mistyped = user.program("pg_ha");
    mistyped.args([
        "upgrade",
        "--in-place",
        "-D",
        "n1",
        "--yes",
        "--bindir",
        "/nonexistent",
    ]);
    refused(&mut mistyped, 1, "could not find")?;
    ensure!(
        user.home.join("n1.upgraded").exists(),
        "the new server was removed"
    );
    Ok(())
}

/// A second configuration file names the old stanza.
pub(super) fn old_stanza(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let upgrade = lone_group(stage, &user, &["-c", "archive_mode=on"])?;
    let home = user.home.display();
    let file = |name: &str, stanza: &str| {
        let text = format!(
            "[global]\nrepo1-path={home}/repository\nlock-path={home}\nlog-level-file=off\n[{stanza}]\n"
        );
        std::fs::write(user.home.join(name), text).map(|()| format!("{home}/{name}"))
    };
    let configure = format!(
        "SELECT ha.backup_configure('pgbackrest', '{}', NULL)",
        file("old.conf", "shop")?
    );
    user.sql(&user.superuser("n1", "shop")?, &configure)?;
    user.run("n1", &["backup"])?;
    for (location, wanted) in [
        (file("same.conf", "shop")?, "of a cluster already"),
        (format!("{home}/absent.conf"), "cannot be read"),
    ] {
        let message = refused(&mut upgrade("n1", &["--backup-to", &location]), 1, wanted)?;
        ensure!(!message.contains("writes stop"), "it refuses late: {message}");
    }
    trimmed_output(&mut upgrade("n1", &["--backup-to", &file("new.conf", "next")?]))?;
    user.run("n1", &["backup"])?;
    trimmed_output(&mut upgrade("n1", &["--finish"])).map(drop)
}

/// The archive fails only after the checks, when the command has renamed the configuration file.
pub(super) fn unarchived_wal(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let archive = "archive_command=test -e postgresql.conf";
    let upgrade = lone_group(stage, &user, &["-c", "archive_mode=on", "-c", archive])?;
    trimmed_output(&mut upgrade("n1", &["--set", "archive_command=true"]))?;
    refused(&mut upgrade("n1", &["--finish"]), 1, "WAL that was not archived")?;
    let kept = user.home.join("n1.before_upgrade");
    ensure!(kept.exists(), "the refusal has removed the old server");
    trimmed_output(&mut upgrade("n1", &["--finish", "--force=settings"]))?;
    ensure!(!kept.exists(), "the old server is still there");
    Ok(())
}
