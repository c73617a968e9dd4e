//! The steps of "Restore a whole group", after db1 and db2 are lost.

use anyhow::{Context, Result};
use testkit::account::POSTGRES;

use super::super::application::{Application, DATABASES};
use super::super::hosts::Hosts;
use super::super::machines::{DATA, Machines};
use crate::runner::scenario::Stage;

pub(super) fn whole_group(stage: &Stage) -> Result<()> {
    let hosts = Hosts::start(stage, 5)?;
    hosts.with_logs(steps(&hosts))
}

fn steps(hosts: &Hosts) -> Result<()> {
    super::init(hosts, "--backup-to /mnt/backup/shop")?;
    let password = hosts.password(POSTGRES).context("no password was generated")?;
    let standby =
        |from: &str| format!("PGPASSWORD={password} pg_ha standby -D {DATA} --name n2 --from {from}");
    hosts.run(2, POSTGRES, &standby("db1.example.com"))?;
    let application = Application::through_routers(hosts, 5, "db1,db2")?;
    hosts.until(1, "pg_ha backup >&2")?;
    hosts.until(1, "pg_ha switchover n2 --if-not-primary")?;
    application.await_progress()?;
    application.finish(hosts, 2)?;
    let rows = |number| {
        Result::<Vec<_>>::from_iter(
            DATABASES.map(|it| hosts.sql(number, it, "SELECT count(*) FROM acknowledged")),
        )
    };
    let before = rows(2)?;
    let segment = hosts.sql(2, "shop", "SELECT pg_walfile_name(pg_switch_wal())")?;
    hosts.until(
        3,
        &format!("find /mnt/backup/shop -name '{segment}*' | grep -v tmp"),
    )?;
    hosts.crash(1).and(hosts.crash(2))?;

    hosts.run(
        3,
        POSTGRES,
        &format!("pg_ha restore -D {DATA} --from /mnt/backup/shop"),
    )?;
    let after = rows(3)?;
    ensure_rows!(after == before, "of {before:?} rows, {after:?} are restored");
    let init = format!(
        "pg_ha init -D {DATA} --name n1 --host db3.example.com --dbname shop --backup-to /mnt/backup/shop2
         pg_ha database add wiki"
    );
    hosts.run(3, POSTGRES, &init)?;
    hosts.run(4, POSTGRES, &standby("db3.example.com"))?;
    for database in DATABASES {
        hosts.sql(3, database, "DROP TABLE acknowledged")?;
    }
    let application = Application::through_routers(hosts, 5, "db4,db3")?;
    hosts.until(4, "pg_ha switchover n2 --if-not-primary")?;
    application.await_progress()?;
    application.ensure_no_errors()?;
    hosts.until(4, "pg_ha doctor >&2")?;
    application.finish(hosts, 4)
}
