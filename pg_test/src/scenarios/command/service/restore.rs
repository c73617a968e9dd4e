//! The guide's restores of a whole group, beside an application behind `pg_ha router`.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::super::guides::{SUBNET, holds};
use super::super::machines::{DATA, Machines};
use super::super::package_hosts::{DEBIAN, PackageHosts};
use super::group::{APPLICATION, Group, MEMBERS, UNIT, page};
use crate::runner::scenario::Stage;

const GUIDE: &str = include_str!("../../../../../docs/guides/restore.md");
const TIME: &str = "2026-03-01 14:05:00+01";
const BACKUPS: &str = "/mnt/backup";
/// What the group stores. Members that are set up again have other values of their own.
const SHOW: &str = "psql -XAt shop -c 'SELECT ha.config_document()'";
/// Writes until the file `ended` exists, and notes the time of each success.
const WRITER: &str =
    "until test -e ended; do psql -Xqc 'INSERT INTO beats DEFAULT VALUES' && date +%s.%N >>beats; done";
const LONGEST_PAUSE: &str =
    "awk 'last && $1 - last > most { most = $1 - last } { last = $1 } END { print most }' beats";

pub(super) fn run(stage: &Stage) -> Result<()> {
    let backups = stage.install.base.join(format!("{}-backups", stage.name));
    if backups.exists() {
        std::fs::remove_dir_all(&backups)?;
    }
    stage.install.private_directory(&backups)?;
    let hosts = PackageHosts::boot(stage, DEBIAN, &SUBNET, |host| {
        host.share_writable(&backups, Path::new(BACKUPS));
        Ok(())
    })?;
    (1..=SUBNET.len()).try_for_each(|number| hosts.offer(number, "packages"))?;
    let result = Group::create(stage, &hosts, "standby").and_then(|group| steps(stage, &group));
    hosts.with_logs(result)
}

fn steps(stage: &Stage, group: &Group<'_>) -> Result<()> {
    let hosts = group.hosts;
    let application = |script: &str| hosts.run(APPLICATION, POSTGRES, &format!("{}{script}", group.client));
    let accounts = || application("psql -XAtc 'SELECT count(*) FROM pgbench_accounts'");
    application("psql -c 'CREATE TABLE beats ()'")?;
    hosts.run(1, "root", &format!("chown postgres: {BACKUPS}"))?;
    let on_primary = |sql: &str| {
        hosts.run(
            group.primary()?,
            POSTGRES,
            &format!("psql shop -c \"SELECT {sql}\""),
        )
    };
    on_primary("ha.parameter_set('archive_mode', 'on'), ha.parameter_set('work_mem', '7MB')")?;
    on_primary("ha.config_set('maximum_lag_on_failover', '2MB')")?;
    hosts.run(1, POSTGRES, &format!("mkdir {BACKUPS}/shop; pg_ha restart"))?;
    on_primary(&format!(
        "ha.backup_configure('directory', '{BACKUPS}/shop', '@daily', '40 days')"
    ))?;
    hosts.run(1, POSTGRES, "pg_ha backup")?;
    hosts.until(1, "pg_ha doctor")?;
    let settings = hosts.run(1, POSTGRES, SHOW)?;
    let (rows, before) = (accounts()?, application("psql -XAtc 'SELECT now()'")?);
    application("psql -c 'DELETE FROM pgbench_accounts'")?;

    let mut writer = hosts.spawn(APPLICATION, &format!("{}{WRITER}", group.client), "writer")?;
    hosts.until(APPLICATION, "test -s beats")?;
    let session = "(echo 'SELECT 1;'; until test -e ended; do sleep 0.2; done; echo 'SELECT 2;') \
                   | psql -XAt >idle 2>&1 || true";
    let mut idle = hosts.spawn(APPLICATION, &format!("{}{session}", group.client), "idle")?;
    hosts.until(APPLICATION, "test -s idle")?;
    let guide = GUIDE.replace(
        &format!("main --target-time '{TIME}'"),
        &format!("main --target-time '{before}' --yes >said"),
    );
    let mut guide = page(&guide.replace("--host db1.example.com", "--host db1.example.com --yes"))?;
    guide.section(hosts, "Restore a whole group")?;
    hosts.run(2, POSTGRES, "pg_ha doctor")?;
    application("touch ended")?;
    writer.wait()?;
    idle.wait()?;
    let said = application("cat idle")?;
    ensure!(
        said.contains("was restored"),
        "a session has outlived the restore: {said}"
    );
    let size = application("psql -XAtc 'SELECT pg_size_pretty(pg_database_size(current_database()))'")?;
    stage.measured(format!("{size}: no writes for {} s", application(LONGEST_PAUSE)?));
    ensure_rows!(accounts()? == rows, "the rows are not back");
    ensure!(
        hosts.run(2, POSTGRES, SHOW)? == settings,
        "the settings have changed"
    );

    hosts.cut_power(2)?;
    hosts.until(
        APPLICATION,
        &format!("{}psql -c 'INSERT INTO beats DEFAULT VALUES'", group.client),
    )?;
    hosts.power_on(&[2])?;
    group.await_whole()?;
    hosts.run(2, POSTGRES, "pg_ha backup")?;
    let undo = hosts.run(2, "root", "sed -n 's/^To undo this: //p' said")?;
    hosts.run(3, "root", &format!("{undo} --yes"))?;
    ensure_rows!(accounts()? == "0", "the second restore has not undone the first");
    hosts.run(3, POSTGRES, "pg_ha doctor")?;

    application("pgbench -iq -I dtGp")?;
    hosts.run(3, POSTGRES, "pg_ha backup")?;
    let password = hosts
        .password("postgres")
        .context("the superuser has no password")?;
    hosts.run_at_once(
        &MEMBERS,
        &format!("systemctl kill -s KILL {UNIT}; pg_dropcluster --stop 15 main"),
    )?;
    hosts.run_at_once(
        &MEMBERS,
        &format!(
            "systemctl stop {UNIT}; rm -rf {DATA} {DATA}.* /etc/systemd/system/{UNIT}.service.d ~postgres/.pgpass; \
             systemctl daemon-reload"
        ),
    )?;
    guide.section(hosts, "If every member is lost")?;
    for number in [2, 3] {
        let standby = format!("pg_ha standby -D {DATA} --name n{number} --from db1.example.com");
        hosts.run(number, "root", &format!("PGPASSWORD={password} {standby}"))?;
    }
    hosts.run(APPLICATION, "root", "systemctl restart pg_ha-router")?;
    group.await_whole()?;
    hosts.until(
        APPLICATION,
        &format!("{}psql -c 'INSERT INTO beats DEFAULT VALUES'", group.client),
    )?;
    ensure_rows!(accounts()? == "100000", "the new group lacks rows");
    hosts.until(
        1,
        &holds("SELECT count(*) > 0 FROM ha.backups WHERE state = 'completed'"),
    )?;
    let found = hosts.run(1, POSTGRES, SHOW)?;
    ensure!(found == settings, "{settings}\nhas become\n{found}");
    hosts.until(1, "pg_ha doctor")?;
    guide.finish()
}
