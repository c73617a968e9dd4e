//! Failure story: a user of Patroni follows the adoption guide, and the servers stop, old slots fill the standbys' disks, or
//! roles with MD5 passwords cannot log in.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use anyhow::{Result, ensure};
use testkit::host::HOME;
use testkit::network::Switch;

use super::hosts::Hosts;
use super::load::Background;
use super::machines::{DATA, Machines};
use super::operator::refused;
use super::page::Page;
use crate::harness::sql::SECRET;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_from_patroni",
    "adopting Patroni's servers stops them, leaves their slots, or locks out roles with MD5 passwords",
    adoption,
)
.needs(&[Need::Hosts, Need::Python, Need::Etcd])
.weight(2)
.full_only()];

const OLD_SLOTS: &str = "psql -XAtc \"SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ '^db'\"";

/// What systemd does to stop Patroni's unit, which has `KillMode=process`.
const STOP_UNIT: &str = "read -r agent </var/lib/postgresql/patroni.pid; kill $agent
    while grep -qs '^State:.[^Z]' /proc/$agent/status; do sleep 0.1; done";

/// No rule admits a client from another host: only pg_ha's lines will.
fn configuration(number: usize, major: u32) -> String {
    let address = Switch::address(number);
    format!(
        "scope: shop
name: db{number}
restapi: {{listen: '{address}:8008', connect_address: '{address}:8008'}}
etcd3: {{host: 'db1:2379'}}
bootstrap:
  dcs: {{loop_wait: 1, synchronous_mode: true, slots: {{archive: {{type: physical}}}}}}
  initdb: [no-sync, {{encoding: UTF8}}, {{auth: md5}}]
postgresql:
  listen: '0.0.0.0:5432'
  connect_address: '{address}:5432'
  data_dir: '/var/lib/postgresql/{major}/main'
  config_dir: '/etc/postgresql/{major}/main'
  pgpass: '{HOME}/patroni.pgpass'
  basebackup: [no-sync, {{checkpoint: fast}}]
  pg_hba: ['local all all peer', 'host all all 127.0.0.1/32 md5', 'host replication copier samenet md5']
  parameters:
    {{password_encryption: md5, shared_buffers: 16MB, fsync: 'off'}}
  authentication:
    superuser: {{username: postgres, password: '{SECRET}'}}
    replication: {{username: copier, password: copy}}
"
    )
}

/// Starts etcd and three members, and waits until the standbys stream and have their slots.
fn start_patroni(hosts: &Hosts, major: u32) -> Result<Vec<Background>> {
    let etcd = "exec etcd --data-dir etcd --listen-client-urls http://0.0.0.0:2379 \
                --advertise-client-urls http://db1.example.com:2379";
    let mut programs = vec![Background(hosts.spawn(1, etcd, "etcd.log")?)];
    for number in 1..=3 {
        // Patroni renames Debian's postgresql.conf, which names the data directory, and includes it.
        // Without Debian's certificate the members get pg_ha's, for which the superuser needs SCRAM.
        let cluster = format!(
            "pg_createcluster 15 main -- --no-sync; rm -r {DATA}; sed -i /^ssl/d /etc/postgresql/15/main/postgresql.conf"
        );
        hosts.run(number, "root", &cluster)?;
        fs::write(
            hosts.home(number).join("config.yml"),
            configuration(number, major),
        )?;
        let agent = hosts.spawn(
            number,
            "echo $$ >patroni.pid; exec patroni config.yml",
            "patroni.log",
        )?;
        programs.push(Background(agent));
        wait::until("Patroni has started its server", 5 * TIMEOUT, || {
            wait::pause(Duration::from_millis(500));
            let ready = "pg_isready || { tail patroni.log >&2; false; }";
            hosts.run(number, "postgres", ready).map(Probe::Ready)
        })?;
        hosts.until(1, "psql -XAtc '\\du' | grep copier")?;
    }
    for number in 1..=3 {
        hosts.until(number, &format!("test $({OLD_SLOTS}) = 2"))?;
        hosts.until(number, "psql -XAtc 'TABLE pg_replication_slots' | grep ^archive")?;
    }
    hosts.until(
        1,
        "psql -XAtc 'SELECT sync_state FROM pg_stat_replication' | grep -x sync",
    )?;
    Ok(programs)
}

fn adoption(stage: &Stage) -> Result<()> {
    let hosts = Hosts::start(stage, 3)?;
    hosts.with_logs(steps(stage, &hosts))
}

fn steps(stage: &Stage, hosts: &Hosts) -> Result<()> {
    let programs = testkit::application::patroni()?;
    for number in 1..=3 {
        for name in ["patroni", "patronictl"] {
            symlink(
                programs.join(name),
                hosts.path(number, "/usr/local/bin").join(name),
            )?;
        }
    }
    let _programs = start_patroni(hosts, stage.install.major)?;
    let fill = format!(
        "psql -c \"CREATE ROLE shop LOGIN PASSWORD 'tea'\" -c 'CREATE DATABASE shop OWNER shop'
         psql shop -c 'SET ROLE shop' -c 'CREATE TABLE orders AS SELECT 1 AS id'
         install -m 600 /dev/null .pgpass; echo '*:*:*:postgres:{SECRET}' >.pgpass"
    );
    hosts.run(1, "postgres", &fill)?;
    let on_all = |script: &str| {
        Result::<Vec<_>>::from_iter((1..=3).map(|number| hosts.run(number, "postgres", script)))
    };
    let postmasters = &format!("touch {DATA}/base/kept; head -1 {DATA}/postmaster.pid");
    on_all(
        "cd /etc/postgresql/15/main; grep ^data_directory postgresql.base.conf; ! grep ^data_directory postgresql.conf",
    )?;
    let before = on_all(postmasters)?;

    let text = include_str!("../../../../docs/guides/adoption.md")
        .replace("/etc/patroni", HOME)
        .replace(
            r"'\password'",
            &format!("\"ALTER ROLE postgres PASSWORD '{SECRET}'\""),
        )
        .replace("systemctl disable --now patroni", STOP_UNIT);
    let mut page = Page::parse(&text)?;
    page.section(hosts, "Stop Patroni")?;
    ensure!(on_all(postmasters)? == before, "a server has ended with Patroni");
    let init = &format!("pg_ha init -D {DATA} --name n1 --dbname shop");
    refused(&mut hosts.shell(1, "postgres", init)?, 1, "has an MD5 password")?;
    ensure!(
        on_all(postmasters)? == before,
        "the refusal came after the restart"
    );
    for heading in [
        "MD5 passwords",
        "Look at the plan",
        "Adopt the primary",
        "Adopt the standbys",
    ] {
        page.section(hosts, heading)?;
    }
    // The permanent slot has stayed on each member, and now follows the primary's.
    let permanent = "$(psql -XAtc \"SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'archive'\")";
    on_all(&format!(
        "test {permanent} = 1; pg_lsclusters | grep 'main *5432 online'"
    ))?;
    hosts.sql(1, "shop", "SELECT pg_drop_replication_slot('archive')")?;
    for number in [2, 3] {
        hosts.until(number, &format!("test {permanent} = 0"))?;
    }
    page.section(hosts, "Clean up")?;
    page.finish()?;

    // Through the router of a standby, which logs in to the primary with the client's MD5 hash.
    let client = "PGPASSWORD=tea psql -XAtq -h db2.example.com -p 6432 -U shop -c";
    hosts.run(
        3,
        "postgres",
        &format!("{client} 'INSERT INTO orders VALUES (2)'"),
    )?;
    hosts.run(1, "postgres", "pg_ha switchover n3")?;
    hosts.run(
        1,
        "postgres",
        &format!("{client} 'INSERT INTO orders VALUES (4)'"),
    )?;
    let sum = hosts.run(1, "postgres", &format!("{client} 'SELECT sum(id) FROM orders'"))?;
    ensure_rows!(sum == "7", "the orders add up to {sum}");
    hosts.until(3, "pg_ha doctor >&2")?;
    let kinds = "SELECT DISTINCT type FROM pg_hba_file_rules WHERE 'ha_link' = ANY (user_name)";
    let left = on_all(&format!(
        "test -e {DATA}/base/kept; {OLD_SLOTS}; psql -XAtc \"{kinds}\""
    ))?;
    ensure!(
        left == ["0\nhostssl"; 3],
        "old slots, and the members' rules: {left:?}"
    );
    Ok(())
}
