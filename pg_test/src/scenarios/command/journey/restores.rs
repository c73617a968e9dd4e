//! The steps that take a backup, or restore one.

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::deployment::{APPLICATION, Deployment, data_directory, programs};
use super::{advice, checks, operations};

/// The port of a server that is restored beside a member.
const PORT: u16 = 5544;
const REMOVE_RESTORED: &str = "pg_ha stop -D restored; rm -r restored*";

pub(super) fn backup(deployment: &mut Deployment<'_>) -> Result<()> {
    deployment.operate("pg_ha backup; pg_ha backup verify").map(drop)
}

/// Waits until this time can be restored.
fn await_archived(deployment: &Deployment<'_>, time: &str) -> Result<()> {
    let primary = deployment.group.primary();
    deployment.await_writes()?;
    deployment.sql(primary, "shop", "SELECT pg_switch_wal()")?;
    let query =
        format!("SELECT recoverable_from < '{time}' AND recoverable_to > '{time}' FROM ha.status_archive");
    deployment.await_true(primary, &query)
}

/// The present time, once the group has a backup that is older.
fn now(deployment: &Deployment<'_>) -> Result<String> {
    let primary = deployment.group.primary();
    deployment.await_true(primary, "SELECT recoverable_from < now() FROM ha.status_archive")?;
    deployment.sql(primary, "shop", "SELECT now()")
}

/// Where the group's backups go.
fn location(deployment: &Deployment<'_>) -> Result<String> {
    deployment.sql(
        deployment.group.primary(),
        "shop",
        "SELECT location FROM ha.status_archive",
    )
}

/// The tutorial, beside the primary.
pub(super) fn table(deployment: &mut Deployment<'_>) -> Result<()> {
    let primary = deployment.group.primary();
    let as_owner =
        |statements: &str| deployment.sql(primary, "shop", &format!("SET ROLE shop; {statements}"));
    as_owner("CREATE TABLE orders (id serial PRIMARY KEY, item text)")?;
    as_owner("INSERT INTO orders (item) VALUES ('kettle'), ('teapot')")?;
    let before = now(deployment)?;
    as_owner("DROP TABLE orders")?;
    await_archived(deployment, &before)?;
    let script = format!(
        "pg_ha restore -D restored --from {} --target-time '{before}' --port {PORT}
         export PGDATABASE=shop
         {bin}/pg_dump --port {PORT} --table orders | {bin}/psql -v ON_ERROR_STOP=1 --quiet
         {REMOVE_RESTORED}",
        location(deployment)?,
        bin = programs(deployment.group.major)
    );
    deployment.run(primary, POSTGRES, &script)?;
    let items = as_owner("INSERT INTO orders (item) VALUES ('mug'); SELECT item FROM orders ORDER BY id")?;
    ensure_rows!(items == "kettle\nteapot\nmug", "the restored table has {items:?}");
    as_owner("DROP TABLE orders").map(drop)
}

/// A restore from the location that the owner has chosen gives the newest rows, or says where those are.
pub(super) fn newest_rows(deployment: &mut Deployment<'_>) -> Result<()> {
    let writes = deployment.application.writes();
    checks::rows(deployment)?;
    await_archived(deployment, &now(deployment)?)?;
    let host = deployment.any_with_data()?;
    let restore = |location: &str| {
        let command = format!("pg_ha restore -D restored --from {location} --port {PORT}");
        deployment.run(host, POSTGRES, &command)
    };
    let output = restore(&deployment.group.backups)?;
    if let Err(error) = checks::rows_of_server(deployment, host, PORT, &writes) {
        let elsewhere = advice::after(&output, "with --from").context(error)?;
        deployment.run(host, POSTGRES, REMOVE_RESTORED)?;
        restore(elsewhere)?;
        checks::rows_of_server(deployment, host, PORT, &writes)?;
    }
    deployment.run(host, POSTGRES, REMOVE_RESTORED).map(drop)
}

/// "Restore a whole group" after a mistake, on the host of any member that can be the primary.
pub(super) fn group(deployment: &mut Deployment<'_>) -> Result<()> {
    deployment.point_of_return = deployment.application.writes();
    let before = now(deployment)?;
    deployment.sql(deployment.group.primary(), "shop", "DELETE FROM ledger")?;
    let command = format!(
        "pg_ha restore --group -D {} --target-time '{before}' --yes",
        data_directory(deployment.group.major)
    );
    let show = |host| deployment.sql(host, "shop", "SELECT ha.config_document()");
    let host = deployment.any_candidate(0)?.host;
    let document = show(host)?;
    deployment.rehearsed(host, "root", &command)?;
    let found = show(host)?;
    ensure!(found == document, "{document}\nhas become\n{found}");
    Ok(())
}

/// "Restore a multi-master cluster" on the same hosts. A second group is stopped too, and joins again.
pub(super) fn lost_group(deployment: &mut Deployment<'_>) -> Result<()> {
    deployment.point_of_return = deployment.application.writes();
    checks::rows(deployment)?;
    await_archived(deployment, &now(deployment)?)?;
    let old_location = location(deployment)?;
    let peer = deployment.peer.take().map(|peer| peer.group);
    if let Some(peer) = &peer {
        deployment.discard(&peer.hosts())?;
    }
    let major = deployment.group.major;
    let data = data_directory(major);
    deployment.operate("pg_ha pause")?;
    for host in deployment.group.hosts() {
        let script = format!("systemctl stop postgresql@{major}-main; rm -r {data} {data}.ha");
        deployment.run(host, "root", &script)?;
    }

    deployment.group.backups = deployment.new_location();
    let (first, others) = deployment.group.members.split_first().context("no members")?;
    deployment.run(
        first.host,
        "root",
        &format!("pg_ha restore -D {data} --from {old_location}"),
    )?;
    checks::rows_of_server(deployment, first.host, 5432, &deployment.point_of_return)?;
    let init = format!(
        "pg_ha init -D {data} --name {} --host db{}.example.com --dbname shop --backup-to {}",
        first.name, first.host, deployment.group.backups
    );
    let output = deployment.rehearsed(first.host, "root", &init)?;
    for member in others {
        deployment.add_member(member, major, first.host)?;
    }
    // The base backup may be older than pg_ha's certificates.
    if let Ok(command) = advice::after(&output, "To change that:") {
        deployment.run(first.host, POSTGRES, command)?;
    }
    for name in deployment.databases.keys().filter(|name| **name != "shop") {
        deployment.operate(&format!("pg_ha database add {name}"))?;
    }
    ensure!(
        location(deployment)? == deployment.group.backups,
        "the new group has other backups"
    );
    if peer.is_some() {
        operations::join(deployment)?;
    }
    deployment
        .run(APPLICATION, "root", "systemctl restart pg_ha-router")
        .map(drop)
}
