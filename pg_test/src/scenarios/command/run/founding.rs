//! What the first member of a new group starts from, and what keeps it from starting empty.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};

use super::super::operator::refused;
use super::BACKED_UP;
use super::containers::{Containers, host};
use crate::runner::scenario::Stage;

const USED: &str = "the backup location holds another";

/// Waits until the archive has all that is committed.
fn archive(all: &Containers<'_>, number: u8) -> Result<()> {
    let segment = all.sql(number, "SELECT pg_walfile_name(pg_switch_wal())")?;
    all.await_value(
        number,
        &format!("SELECT last_archived_wal >= '{segment}' FROM pg_stat_archiver"),
        "t",
    )
}

pub(super) fn point_in_time(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let (old, new) = (all.path("old"), all.path("old/new"));
        all.write_script("1.sql", "CREATE TABLE orders (id int PRIMARY KEY)")?;
        all.start(&[1], &[1], &[("PG_HA_BACKUP_TO", &old)])?;
        all.await_ready(&[1])?;
        all.await_value(1, BACKED_UP, "t")?;
        all.sql(1, "INSERT INTO orders VALUES (1)")?;
        let time = all.sql(1, "SELECT now()")?;
        all.sql(1, "DROP TABLE orders")?;
        archive(all, 1)?;
        all.stop(&[1])?;
        fs::remove_dir_all(all.volume(1))?;

        // A new release has a new password.
        let password = ("POSTGRES_PASSWORD", "a: secret too");
        let restore = [
            ("PG_HA_RESTORE_FROM", old.as_str()),
            ("PG_HA_RESTORE_TIME", &time),
            password,
        ];
        for (variable, wanted) in [
            (("PG_HA_BACKUP_TO", old.as_str()), USED),
            (
                ("PG_HA_RESTORE_TIME", "2001-01-01 00:00:00+00"),
                "could not restore",
            ),
            (("PG_HA_RESTORE_FROM", &new), "does not exist"),
        ] {
            refused(all.command(1, &[1])?.envs(restore).envs([variable]), 1, wanted)?;
            ensure!(!all.volume(1).join("data").exists(), "{variable:?} has left data");
        }
        refused(
            all.command(1, &[1])?.envs(restore).env("POSTGRES_DB", "app"),
            1,
            "has no database \"app\"",
        )?;

        // That attempt has left its data, which must not pass for those of another time.
        refused(
            all.command(1, &[1])?.envs(restore).env("PG_HA_RESTORE_TIME", ""),
            1,
            "the volume has other data",
        )?;

        let variables = [&restore[..], &[("PG_HA_BACKUP_TO", &new)]].concat();
        all.start(&[1, 2], &[1, 2], &variables)?;
        all.await_ready(&[1, 2])?;
        all.await_local(2, "TABLE orders", "1")?;
        all.await_local(1, BACKED_UP, "t")?;
        all.await_local(1, "INSERT INTO orders VALUES (2) RETURNING id", "2")?;
        all.stop(&[1, 2])?;
        all.start(&[1, 2], &[1, 2], &variables)?;
        all.await_ready(&[1, 2])?;
        all.await_local(2, "SELECT sum(id) FROM orders", "3")?;

        // The backups of a restored group can be restored in turn.
        all.start(&[3], &[3], &[("PG_HA_RESTORE_FROM", &new)])?;
        all.await_ready(&[3])?;
        all.await_value(3, "SELECT min(id) FROM orders", "1")
    })
}

pub(super) fn pgbackrest(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let text = format!(
            "[global]\nrepo1-path={}\nlock-path={}\nlog-level-file=off\n",
            all.path("repository"),
            all.path("locks")
        );
        let file = all.write("pgbackrest.conf", &text)?;
        let driver = [
            ("PG_HA_BACKUP_DRIVER", "pgbackrest"),
            ("PGBACKREST_PG1_USER", "admin"),
        ];
        all.write_script("1.sql", "CREATE TABLE orders AS SELECT 1 AS id")?;
        all.start(&[1], &[1], &[&driver[..], &[("PG_HA_BACKUP_TO", &file)]].concat())?;
        all.await_ready(&[1])?;
        all.await_value(1, BACKED_UP, "t")?;
        all.sql(1, "INSERT INTO orders VALUES (2)")?;
        archive(all, 1)?;
        all.stop(&[1])?;
        fs::remove_dir_all(all.volume(1))?;

        let directory = all.path("repository");
        for (driver, location) in [
            ("pgbackrest", &file),
            ("pgbackrest", &directory),
            ("directory", &directory),
        ] {
            let variables = [("PG_HA_BACKUP_DRIVER", driver), ("PG_HA_BACKUP_TO", location)];
            refused(all.command(1, &[1])?.envs(variables), 1, USED)?;
        }
        let stanza = format!("{file}:second");
        let restore = [
            ("PG_HA_RESTORE_FROM", file.as_str()),
            ("PG_HA_BACKUP_TO", &stanza),
        ];
        all.start(&[1], &[1], &[driver, restore].concat())?;
        all.await_ready(&[1])?;
        all.await_value(1, "SELECT sum(id) FROM orders", "3")?;
        all.await_value(1, BACKED_UP, "t")
    })
}

pub(super) fn remains(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let leave_data = |number, place: &str| -> Result<()> {
            let directory = all.volume(number).join(place);
            fs::create_dir_all(&directory)?;
            stage.install.chown_to_server(&all.volume(number))?;
            Ok(fs::write(directory.join("PG_VERSION"), "15\n")?)
        };
        for place in ["pgdata", "18/docker", "pgroot/data"] {
            leave_data(1, place)?;
            refused(&mut all.command(1, &[1])?, 1, &format!("{place}\"."))?;
            fs::remove_dir_all(all.volume(1))?;
        }
        leave_data(2, "15/main")?;
        all.start(&[2], &[1, 2], &[])?;
        refused(&mut all.command(1, &[1, 2])?, 1, &format!("Member {}:", host(2)))?;
        refused(
            all.command(1, &[1])?.env("PG_HA_DETACH", "true"),
            1,
            "all are empty",
        )?;

        let program = all.write("driver", "#!/bin/sh\ncat \"$0.$1\"\n")?;
        fs::set_permissions(&program, fs::Permissions::from_mode(0o700))?;
        let backups = [("PG_HA_BACKUP_DRIVER", "command"), ("PG_HA_BACKUP_TO", &program)];
        all.start(&[1], &[1], &backups)?;
        all.await_log(1, "may hold a cluster, and cannot be read")?;
        all.stop(&[1])?;
        all.write("driver.list", "first 1 0/100 0/200 - 2026-03-01T00:00Z\n")?;
        refused(all.command(1, &[1])?.envs(backups), 1, USED)?;
        ensure!(!all.volume(1).join("data").exists(), "a database was founded");
        Ok(())
    })
}

pub(super) fn habits(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        all.write_script(
            "1.sh",
            "echo \"shared_preload_libraries = 'pg_stat_statements'\" >>\"$PGDATA/postgresql.conf\"
             pg_ctl -D \"$PGDATA\" -m fast -w restart
             docker_process_sql -c 'CREATE EXTENSION pg_stat_statements' -c 'SELECT count(*) FROM pg_stat_statements'",
        )?;
        all.write_script("2.sql", "CREATE TABLE orders AS SELECT 1 AS id")?;
        let file = all.write("my.conf", "work_mem = 3MB # why\nlock_timeout = '7min'\n")?;
        let variables = [
            ("POSTGRES_INITDB_ARGS", "--encoding='LATIN1' --locale \"C\""),
            ("PG_HA_SETTINGS", &format!("config_file={file}\nwork_mem=5MB")),
        ];
        all.start(&[1, 2], &[1, 2], &variables)?;
        all.await_ready(&[1, 2])?;
        let query = "SELECT current_setting('server_encoding'), current_setting('work_mem'), current_setting('lock_timeout'), \
                            EXISTS (SELECT FROM pg_stat_statements) FROM orders";
        for number in [1, 2] {
            all.await_local(number, query, "LATIN1|5MB|7min|t")?;
            let status = all.exec(number, &["tls", "status"])?;
            ensure!(status.matches("O=pg_ha").count() == 2, "on n{number}: {status}");
        }
        Ok(())
    })
}
