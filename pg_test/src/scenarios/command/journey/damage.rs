//! The step in which a page is damaged on each member in turn.

use anyhow::{Result, ensure};
use testkit::account::POSTGRES;

use super::deployment::{APPLICATION, Deployment, Member, data_directory, eventually};

/// The router's ports for writes and for reads.
const PORTS: [u16; 2] = [6432, 6433];

pub(super) fn each_member(deployment: &mut Deployment<'_>) -> Result<()> {
    let members = Vec::from_iter(deployment.group.with_data().cloned());
    make_tables(deployment, &members)?;
    deployment.operate("pg_ha config set ha.scrub_interval 5s")?;
    for member in &members {
        damage(deployment, member)?;
        await_marked(deployment, member)?;
        deployment.await_whole()?;
        read(deployment, member)?;
        deployment.operate(&format!("pg_ha reinit {} --yes", member.name))?;
        deployment.await_true(member.host, &format!("SELECT ({}) = 500500", sum(member)))?;
        deployment.await_whole()?;
    }
    deployment.operate("pg_ha config set ha.scrub_interval --reset")?;
    deployment
        .sql(deployment.group.primary(), "shop", "DROP SCHEMA brittle CASCADE")
        .map(drop)
}

fn table(member: &Member) -> String {
    format!("brittle.db{}", member.host)
}

fn sum(member: &Member) -> String {
    format!("SELECT sum(n) FROM {}", table(member))
}

/// Makes a table for each member, which is on all disks and in no server's buffers.
fn make_tables(deployment: &mut Deployment<'_>, members: &[Member]) -> Result<()> {
    let on_primary = |statements: &str| deployment.sql(deployment.group.primary(), "shop", statements);
    on_primary("CREATE SCHEMA brittle AUTHORIZATION shop")?;
    for table in members.iter().map(table) {
        on_primary(&format!(
            "SET ROLE shop; CREATE TABLE {table} (id int PRIMARY KEY, n int) WITH (autovacuum_enabled = off);
             INSERT INTO {table} SELECT i, i FROM generate_series(1, 1000) i"
        ))?;
        // The standbys get its hint bits too. Otherwise a new primary's first read would send them the page again.
        on_primary(&format!("VACUUM FULL {table}"))?;
    }
    let position = on_primary("CHECKPOINT; SELECT pg_current_wal_lsn()")?;
    for standby in deployment.group.with_data().skip(1) {
        let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{position}'");
        deployment.await_true(standby.host, &has_replayed)?;
    }
    deployment.operate("pg_ha restart")?;
    deployment.await_whole()
}

fn damage(deployment: &Deployment<'_>, member: &Member) -> Result<()> {
    let query = format!("SELECT pg_relation_filepath('{}')", table(member));
    let file = deployment.sql(member.host, "shop", &query)?;
    let script = format!(
        "printf broken | dd of={}/{file} bs=1 seek=16000 conv=notrunc,fsync",
        data_directory(deployment.group.major)
    );
    deployment.run(member.host, POSTGRES, &script).map(drop)
}

/// Waits until each member knows of the damage, and the damaged one is a standby.
fn await_marked(deployment: &Deployment<'_>, member: &Member) -> Result<()> {
    let is_marked = format!(
        "SELECT last_error LIKE '%damaged pages%' AND role <> 'primary' AND state = 'streaming'
           FROM ha.status WHERE node_name = '{}'",
        member.name
    );
    let mut observers = deployment.group.with_data();
    observers.try_for_each(|observer| {
        eventually(&format!("{} knows of the damage", observer.name), || {
            let found = deployment.sql(observer.host, "shop", &is_marked)?;
            ensure!(found == "t", "not yet");
            Ok(())
        })
    })
}

/// The application's clients get the right sum on both ports, although the damaged member cannot give it.
fn read(deployment: &Deployment<'_>, member: &Member) -> Result<()> {
    let password = &deployment.databases["shop"].password;
    for port in PORTS.repeat(10) {
        let login = format!("host=127.0.0.1 port={port} dbname=shop user=shop password='{password}'");
        let found = deployment.sql(APPLICATION, &login, &sum(member))?;
        ensure_rows!(found == "500500", "port {port} gives the sum {found}");
    }
    ensure!(
        deployment.sql(member.host, "shop", &sum(member)).is_err(),
        "{} can read its damaged page",
        member.name
    );
    Ok(())
}
