//! Failure story: the commands give a cluster in which the owner or a new role cannot reach the shards, or whose
//! standbys cannot log in again; or a running Citus cluster loses data or functions when it is adopted.

use std::fs;

use anyhow::{Context, Result, ensure};
use testkit::command::trimmed_output;
use testkit::server::config_lines;

use super::site::{DATABASE, Host, SETTINGS, Site, patiently};
use super::{REAL_CITUS, bank};
use crate::harness::sql::{self, SECRET};
use crate::harness::wait::Probe;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "shard_setup",
        "the commands give a cluster in which the owner, a new role or a standby cannot log in",
        |stage| Site::run(stage, "c1 c2 a1 a2 b1", setup),
    )
    .needs(REAL_CITUS)
    .weight(2)
    .full_only(),
    Scenario::new(
        "shard_adoption",
        "an adopted Citus cluster loses rows, or cannot split a shard, shard by schema or switch over",
        |stage| Site::run(stage, "c1 a1 a2 b1", |site| adoption(stage, site)),
    )
    .needs(REAL_CITUS)
    .weight(2)
    .full_only(),
];

const GROUPS: &str = "SELECT group_name, role, state FROM ha.status_shard_groups ORDER BY 1";
const ALL_ACTIVE: &str = "a1 | shard | active\nb1 | shard | active\nc1 | coordinator | active";

fn setup(site: &Site<'_>) -> Result<()> {
    site.set_up("cab")?;
    let (coordinator, standby) = (site.host("c1")?, site.host("c2")?);
    for host in &site.hosts {
        host.eventually(GROUPS, ALL_ACTIVE)?;
        host.expect(
            "SELECT DISTINCT auth_method FROM pg_hba_file_rules WHERE type <> 'local'",
            "scram-sha-256",
        )?;
    }
    // The same command again changes nothing.
    site.host("b1")?.set_up(&["shard", "add"], Some(standby))?;
    coordinator.expect("SELECT count(*) FROM pg_dist_node", "3")?;

    let password = site.owner_password()?;
    let pgbench = |options: &[&str]| {
        let login = format!(
            "host={} port={} user={DATABASE}",
            standby.address,
            standby.port + 1000
        );
        let mut command = coordinator.program("pgbench");
        trimmed_output(command.env("PGPASSWORD", &password).args(options).arg(login))
    };
    pgbench(&["-iq", "-Idtp"])?;
    let mut owner = site.owner(standby)?.session()?;
    for (table, column) in [
        ("accounts", "aid"),
        ("tellers", "tid"),
        ("branches", "bid"),
        ("history", "aid"),
    ] {
        owner.exec(&format!(
            "SELECT create_distributed_table('pgbench_{table}', '{column}', shard_count => 4)"
        ))?;
    }
    pgbench(&["-iq", "-Ig"])?;
    pgbench(&["-n", "-c2", "-t50", "-Mprepared"])?;
    let balanced = "SELECT count, changes = balances FROM (SELECT count(*), sum(delta) AS changes FROM pgbench_history) h, \
                    (SELECT sum(abalance) AS balances FROM pgbench_accounts) a";
    let found = sql::show(&owner.rows(balanced)?);
    ensure_rows!(found == "100 | t", "history and balances give {found}");
    for group in ['a', 'b'] {
        ensure!(
            site.shards(group, "pgbench_accounts")? == 2,
            "the shards are not spread"
        );
        site.first(group)?.expect(
            &format!("SELECT DISTINCT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE usename = '{DATABASE}'"),
            "t",
        )?;
    }

    // Citus has copied the coordinator's passwords to the shard groups since their members last logged in.
    for (name, group) in [("c2", 'c'), ("a2", 'a')] {
        let host = site.host(name)?;
        host.stop()?;
        host.start()?;
        site.await_complete(group)?;
    }
    for group in ['c', 'a', 'b'] {
        site.primary(group)?.await_clean_doctor()?;
    }
    let status = standby.run(&["status"])?;
    ensure!(
        site.hosts.iter().all(|host| status.contains(host.name)),
        "the status lacks a member: {status}"
    );
    new_role(site)
}

fn new_role(site: &Site<'_>) -> Result<()> {
    const PASSWORD: &str = "a clerk's pass:word\\";
    let coordinator = site.primary('c')?;
    let set_password = |password| {
        format!(
            "SELECT ha.shard_set_password('clerk', {})",
            sql::literal(password)
        )
    };
    coordinator.sql(&format!(
        "CREATE ROLE clerk LOGIN PASSWORD {}",
        sql::literal(PASSWORD)
    ))?;
    coordinator.sql("GRANT SELECT ON pgbench_accounts TO clerk")?;
    let count = || {
        let mut session = coordinator.router("clerk", PASSWORD).session()?;
        session.number("SELECT count(*) FROM pgbench_accounts")
    };
    ensure!(count().is_err(), "a role reaches the shards without a password");
    let doctor = coordinator.command(&["doctor"]).output()?;
    let findings = String::from_utf8_lossy(&doctor.stdout);
    ensure!(
        !doctor.status.success() && findings.contains("clerk") && findings.contains("shard_set_password"),
        "the doctor does not report the role: {findings}"
    );
    let error = coordinator
        .sql(&set_password("wrong"))
        .err()
        .context("a wrong password was stored")?;
    ensure!(
        sql::server_error(&error).is_some_and(|error| error.sqlstate == "28P01"),
        "a wrong password gives {error:#}"
    );
    coordinator.sql(&set_password(PASSWORD))?;
    ensure_rows!(count()? == 100_000, "the role reads other rows");
    // Shard groups log in to each other too.
    patiently("the role can query through a shard group", || {
        let mut session = site.host("b1")?.router("clerk", PASSWORD).session()?;
        let found = session.number("SELECT count(*) FROM pgbench_accounts")?;
        Ok(Probe::when(found == 100_000, found.to_string()))
    })?;
    coordinator.await_clean_doctor()?;
    for host in &site.hosts {
        let log = host.log()?;
        let leak = log
            .lines()
            .find(|line| line.contains(SECRET) || (line.contains("pass:word") && !line.contains("ROLE")));
        ensure!(
            leak.is_none(),
            "the log of {} has a password: {leak:?}",
            host.name
        );
    }
    Ok(())
}

/// A server with Citus and without pg_ha, as Citus's manual sets it up: the passwords are in `~/.pgpass`.
fn plain_citus(stage: &Stage, host: &Host<'_>) -> Result<()> {
    let passwords = host.home.join(".pgpass");
    fs::write(
        &passwords,
        format!("*:*:*:postgres:{SECRET}\n*:*:*:{DATABASE}:owner\n"),
    )?;
    fs::set_permissions(&passwords, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
    stage.install.chown_to_server(&passwords)?;
    trimmed_output(host.program("initdb").args([
        "--no-sync",
        "--encoding=UTF8",
        "--auth-local=peer",
        "--auth-host=scram-sha-256",
        "data",
    ]))?;
    let (port, home) = (host.port.to_string(), host.home.display().to_string());
    let settings = [
        ("shared_preload_libraries", "citus"),
        ("listen_addresses", "*"),
        ("port", &port),
        ("unix_socket_directories", &home),
    ];
    let settings = settings
        .into_iter()
        .chain(SETTINGS.iter().filter_map(|line| line.split_once('=')));
    for (file, lines) in [
        ("postgresql.conf", config_lines(settings)),
        ("pg_hba.conf", "host all all samenet scram-sha-256\n".to_owned()),
    ] {
        let path = host.data().join(file);
        fs::write(&path, fs::read_to_string(&path)? + &lines)?;
    }
    trimmed_output(
        host.program("pg_ctl")
            .args(["start", "-D", "data", "-l", "data.log"]),
    )?;
    let mut psql = host.program("psql");
    psql.args(["-Xw", "-v", "ON_ERROR_STOP=1", "-h", &home, "-p", &port]);
    for statement in [
        &format!("ALTER ROLE postgres PASSWORD '{SECRET}'"),
        &format!("CREATE ROLE {DATABASE} LOGIN PASSWORD 'owner'"),
        &format!("CREATE DATABASE {DATABASE} OWNER {DATABASE}"),
        &format!("\\connect {DATABASE}"),
        "CREATE EXTENSION citus",
    ] {
        psql.args(["-c", statement]);
    }
    trimmed_output(&mut psql).map(drop)
}

fn adoption(stage: &Stage, site: &Site<'_>) -> Result<()> {
    let (coordinator, a, b) = (site.host("c1")?, site.host("a1")?, site.host("b1")?);
    for (host, function) in [
        (coordinator, "citus_set_coordinator_host"),
        (a, "citus_add_node"),
        (b, "citus_add_node"),
    ] {
        plain_citus(stage, host)?;
        coordinator.sql(&format!("SELECT {function}('{}', {})", host.address, host.port))?;
    }
    coordinator.add_secondary(site.host("a2")?, a)?;
    let mut session = coordinator.session()?;
    session.exec(&format!("SET ROLE {DATABASE}"))?;
    bank::create(&mut session, 2)?;
    let nodes = "SELECT nodeid, groupid FROM pg_dist_node ORDER BY 1";
    let before = coordinator.sql(nodes)?;

    coordinator.set_up(&["init", "--sharded"], None)?;
    for host in [a, b] {
        host.set_up(&["shard", "add"], Some(coordinator))?;
    }
    // Citus has made itself certificates that are expired.
    coordinator.run(&["tls", "enable", "--force"])?;
    site.host("a2")?.set_up(&["standby"], Some(a))?;
    site.await_complete('a')?;
    coordinator.eventually(GROUPS, ALL_ACTIVE)?;
    coordinator.expect(nodes, &before)?;
    coordinator.sql(&format!("SELECT ha.shard_set_password('{DATABASE}', 'owner')"))?;
    switch_to_secondary(site)?;
    let mut owner = site.owner(coordinator)?.session()?;
    bank::audit(&mut owner)?;

    coordinator.sql(
        "SELECT citus_split_shard_by_split_points(shardid, ARRAY[(shardminvalue::int + 1000000000)::text], \
           ARRAY(SELECT nodeid FROM pg_dist_node WHERE groupid <> 0 AND noderole = 'primary'), 'force_logical') \
         FROM pg_dist_shard WHERE logicalrelid = 'accounts'::regclass ORDER BY shardid LIMIT 1",
    )?;
    ensure!(
        site.shards('a', "accounts")? + site.shards('b', "accounts")? == 3,
        "the shard was not split"
    );
    bank::audit(&mut owner)?;

    for tenant in ["north", "south"] {
        owner.exec(&format!("CREATE SCHEMA {tenant}"))?;
        owner.exec(&format!("SELECT citus_schema_distribute('{tenant}')"))?;
        owner.exec(&format!("CREATE TABLE {tenant}.orders (id serial PRIMARY KEY)"))?;
    }
    coordinator.run(&["shard", "rebalance"])?;
    owner.exec(
        "BEGIN; INSERT INTO north.orders DEFAULT VALUES; INSERT INTO south.orders DEFAULT VALUES; COMMIT",
    )?;
    ensure_rows!(
        owner.number("SELECT (SELECT count(*) FROM north.orders) + (SELECT count(*) FROM south.orders)")?
            == 2,
        "a tenant's row is missing"
    );
    coordinator.expect(
        "SELECT count(DISTINCT shardid) FROM citus_shards WHERE citus_table_type = 'schema' AND nodeport <> inet_server_port()",
        "2",
    )?;
    coordinator.await_clean_doctor()?;
    unfollowed_switchover(site)
}

/// The new primary's address is in `pg_dist_node` already, and a session locks that table.
fn switch_to_secondary(site: &Site<'_>) -> Result<()> {
    let (old, new) = (site.host("a1")?, site.host("a2")?);
    let mut locker = site.host("c1")?.session()?;
    locker.exec("BEGIN; LOCK pg_dist_node IN SHARE MODE")?;
    old.run(&["switchover", "a2"])?;
    ensure!(locker.exec("COMMIT").is_err(), "the session has kept its lock");
    let roles = "SELECT noderole, nodeport FROM pg_dist_node WHERE groupid = 1 ORDER BY 1";
    for name in ["c1", "a2", "b1"] {
        let wanted = format!("primary | {}\nsecondary | {}", new.port, old.port);
        site.host(name)?.expect(roles, &wanted)?;
    }
    let mut owner = site.owner(site.host("c1")?)?.session()?;
    owner.exec("UPDATE accounts SET balance = balance")
}

/// The command fails while the coordinator cannot store the new address, and the doctor names a pooler that would hide it.
fn unfollowed_switchover(site: &Site<'_>) -> Result<()> {
    let (coordinator, target) = (site.host("c1")?, site.host("a1")?);
    let alter = |action: &str| {
        coordinator.sql("SET allow_system_table_mods = on")?;
        coordinator.sql(&format!("ALTER TABLE pg_dist_node {action}"))
    };
    site.await_complete('a')?;
    alter(&format!(
        "ADD CONSTRAINT stuck CHECK (noderole <> 'primary' OR nodeport <> {})",
        target.port
    ))?;
    let error = coordinator.run(&["switchover", "a1"]).err();
    let error = format!(
        "{:#}",
        error.context("the switchover has succeeded, and the shard is unwritable")?
    );
    ensure!(
        error.contains("group \"c1\" does not use it") && error.contains("stuck"),
        "it has failed with {error}"
    );
    alter("DROP CONSTRAINT stuck")?;
    coordinator.run(&["switchover", "a1", "--if-not-primary"])?;
    patiently("the shards are writable", || {
        coordinator
            .sql("UPDATE accounts SET balance = balance")
            .map(Probe::Ready)
    })?;

    let finding = "SELECT ok FROM ha.doctor() WHERE check_name = 'shard poolers'";
    coordinator.sql("INSERT INTO pg_dist_poolinfo SELECT nodeid, 'dbname=shop' FROM pg_dist_node")?;
    coordinator.expect(finding, "t")?;
    coordinator.sql("UPDATE pg_dist_poolinfo SET poolinfo = 'dbname=shop host=127.0.0.1'")?;
    coordinator.expect(finding, "f")
}
