//! Failure story: a user installs the packages on clean hosts and follows a guide, and a step fails or loses data.
//!
//! The pages' commands run as they are written, except where a scenario says otherwise.

use std::ops::RangeInclusive;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::machines::{DATA, Machines};
use super::operator::refused;
use super::package_hosts::PackageHosts;
use super::page::Page;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const fn guide(
    name: &'static str,
    story: &'static str,
    run: fn(&Stage) -> Result<()>,
) -> Scenario {
    Scenario::new(name, story, run)
        .needs(&[Need::Debian, Need::Packages])
        .run_by(POSTGRES)
        .weight(2)
        .full_only()
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    guide(
        "debian_install",
        "from the packages, a group does not survive kill -9, a region cannot join, or a purge removes data",
        install,
    ),
    guide(
        "debian_three_regions",
        "a group across three networks does not survive the loss of one",
        three_regions,
    ),
    guide(
        "debian_adoption",
        "adopting running servers loses data or settings, or copies them again",
        adoption,
    ),
];

pub(super) const INSTALL: &str = include_str!("../../../../docs/install.md");
pub(super) const SUBNET: [&str; 4] = ["10.1.0.11", "10.1.0.12", "10.1.0.13", "10.1.0.14"];
pub(super) const NO_FAILOVER: &str =
    "SELECT count(*) = 0 FROM ha.history WHERE epoch > 1 AND reason <> 'planned change of primary'";
pub(super) const ORDERS: &str =
    "CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, item text)";

/// Hosts with the packages installed and Debian's server running on db1, and the rest of the installation page.
pub(super) fn installed(stage: &Stage, addresses: &[&str]) -> Result<(PackageHosts, Page)> {
    let hosts = PackageHosts::start(stage, addresses)?;
    let mut page = Page::parse(INSTALL)?;
    page.section(&hosts, "Install the packages")?;
    Ok((hosts, page))
}

/// A script's first line, which makes psql and pgbench the application, connected to these hosts' routers.
pub(super) fn application(hosts: &PackageHosts, names: &str) -> Result<String> {
    let password = hosts
        .password("shop")
        .context("no password was generated for the application")?;
    Ok(format!(
        "export PGHOST={names} PGPORT=6432 PGUSER=shop PGPASSWORD={password} PGCONNECT_TIMEOUT=3\n"
    ))
}

/// A command that succeeds if the query's result is true.
pub(super) fn holds(query: &str) -> String {
    format!("test \"$(psql -XAt shop -c \"{query}\")\" = t")
}

pub(super) fn kill_postmaster(hosts: &PackageHosts, number: usize, data: &str) -> Result<()> {
    hosts
        .run(
            number,
            "root",
            &format!("kill -9 $(head -1 '{data}/postmaster.pid')"),
        )
        .map(drop)
}

/// Fails unless a client that verifies the servers can reach each by its long name and its short one.
fn verify_host_names(hosts: &PackageHosts, numbers: RangeInclusive<usize>) -> Result<()> {
    for number in numbers {
        let script = format!(
            "pg_ha tls root >root.crt
             {}for name in db{number}.example.com $(test {number} = 1 || echo db{number}); do
                 psql -c SELECT \"host=$name port=5432 sslmode=verify-full sslrootcert=root.crt\"
             done",
            application(hosts, "")?
        );
        hosts.run(1, "postgres", &script)?;
    }
    Ok(())
}

fn install(stage: &Stage) -> Result<()> {
    let (hosts, mut page) = installed(stage, &SUBNET)?;
    let started = Instant::now();
    page.section(&hosts, "Create a group")?;
    stage.measured(format!(
        "the three commands took {:.1} s",
        started.elapsed().as_secs_f64()
    ));
    page.finish()?;
    hosts.run(
        3,
        "postgres",
        "pg_lsclusters | grep 'main *5432 online'; pg_ha doctor; test -f /usr/share/man/man1/pg_ha.1.gz",
    )?;

    let client = application(&hosts, "db1.example.com,db2.example.com,db3.example.com")?;
    hosts.run(4, "postgres", &format!("{client}psql -c '{ORDERS}'"))?;
    let insert = "psql -XqAt -c \"INSERT INTO orders (item) VALUES (current_setting('ha.node_name')) RETURNING id, item\"";
    let script = format!(
        "{client}until test -e stop; do row=$({insert}) && echo $row >>acknowledged; sleep 0.05; done"
    );
    let mut writer = hosts.spawn(4, &script, "writer.log")?;
    hosts.until(4, "grep -q n1 acknowledged")?;
    // Otherwise systemd's restart could come before the failover.
    hosts.switch.set_link(1, false)?;
    kill_postmaster(&hosts, 1, DATA)?;
    hosts.until(4, "grep -q 'n[23]' acknowledged")?;
    hosts.run(4, "postgres", "touch stop")?;
    writer.wait()?;
    let lost = "psql -XAt -c 'TABLE orders' | sort | comm -13 - <(sort acknowledged)";
    let lost = hosts.run(4, "postgres", &format!("{client}{lost}"))?;
    ensure_rows!(lost.is_empty(), "acknowledged rows were lost: {lost}");
    hosts.switch.set_link(1, true)?;
    hosts.until(1, "pg_ha doctor; pg_ha status | grep 'n1.*streaming'")?;
    verify_host_names(&hosts, 1..=3)?;

    let mut page = Page::parse(include_str!("../../../../docs/guides/join-and-part.md"))?;
    page.section(&hosts, "Add a writable region")?;
    page.finish()?;
    verify_host_names(&hosts, 4..=4)?;
    let region = application(&hosts, "db4.example.com")?;
    hosts.run(
        4,
        "postgres",
        &format!("{region}psql -c \"INSERT INTO orders (item) VALUES ('from eu')\""),
    )?;
    hosts.until(
        1,
        &holds("SELECT count(*) = 1 FROM orders WHERE item = 'from eu'"),
    )?;
    // The clean system may have a minor release of PostgreSQL for which that one warning is right.
    hosts.until(
        4,
        "pg_ha status | tee status; grep -q replicating status
         ! grep '^!!' status | grep -v 'output_plugin_libraries after a minor upgrade'",
    )?;

    let files = "find /var/lib/postgresql /etc/postgresql -type f | sort | xargs md5sum";
    let before = hosts.run(4, "root", &format!("pg_ctlcluster 15 main stop; {files}"))?;
    hosts.run(
        4,
        "root",
        "apt purge pg-ha postgresql-15-pg-ha; test ! -e /usr/bin/pg_ha",
    )?;
    ensure!(
        hosts.run(4, "root", files)? == before,
        "the purge changed the user's files"
    );
    Ok(())
}

fn three_regions(stage: &Stage) -> Result<()> {
    let (hosts, _) = installed(stage, &["10.1.0.11", "10.2.0.11", "10.3.0.11"])?;
    let mut page = Page::parse(include_str!("../../../../docs/guides/multi-region.md"))?;
    page.section(&hosts, "Create the primary")?;
    page.section(&hosts, "Add the standbys")?;
    let early = format!("pg_ha standby -D {DATA} --name n3 --from db1.example.com");
    refused(&mut hosts.shell(3, "root", &early)?, 1, "pg_ha allow 10.3.0.11")?;
    page.section(&hosts, "Admit another network")?;
    page.section(&hosts, "Connect through one name")?;

    hosts.switch.set_link(1, false)?;
    let client = application(&hosts, "shop.example.com")?;
    let query = "SELECT current_setting('ha.node_name') = 'n2' AND NOT pg_is_in_recovery() FROM orders";
    hosts.until(3, &format!("{client}{}", holds(query)))?;
    hosts.until(1, "pg_ha status | grep 'n1.*FENCED'")?;
    hosts.switch.set_link(1, true)?;
    hosts.until(2, "pg_ha doctor")?;
    page.section(&hosts, "Lose a region")?;
    hosts.until(3, &format!("{client}{}", holds(&query.replace("n2", "n1"))))?;
    page.finish()
}

fn adoption(stage: &Stage) -> Result<()> {
    let (hosts, _) = installed(stage, &SUBNET[..3])?;
    let configure =
        "echo 'host replication copier 10.1.0.0/24 scram-sha-256' >>/etc/postgresql/15/main/pg_hba.conf\n";
    let primary = format!(
        "{configure}psql -c \"CREATE ROLE copier LOGIN REPLICATION PASSWORD 'secret'\" -c 'CREATE DATABASE shop' \
           -c \"ALTER SYSTEM SET listen_addresses = '*'\" -c 'ALTER SYSTEM SET max_wal_senders = 40' \
           -c 'ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements'
         psql shop -c '{ORDERS}' -c \"INSERT INTO orders (item) VALUES ('tea')\""
    );
    hosts.run(1, "postgres", &primary)?;
    hosts.run(1, "root", "pg_ctlcluster 15 main restart")?;
    for number in [2, 3] {
        let standby = format!(
            "{configure}pg_ctlcluster 15 main stop; rm -r {DATA}
             PGPASSWORD=secret pg_basebackup -h db1.example.com -U copier -D {DATA} -R -C -S db{number} -c fast
             touch {DATA}/base/kept"
        );
        hosts.run(number, "postgres", &standby)?;
        // The one on db3 runs outside systemd.
        hosts.run(
            number,
            if number == 2 { "root" } else { "postgres" },
            "pg_ctlcluster 15 main start",
        )?;
    }
    let mut page = Page::parse(include_str!("../../../../docs/guides/adoption.md"))?;
    page.skip("Stop Patroni");
    page.skip("MD5 passwords");
    let configuration = format!("cat /etc/postgresql/15/main/*.conf {DATA}/*.conf {DATA}/postmaster.pid");
    let before = hosts.run(1, "postgres", &configuration)?;
    page.section(&hosts, "Look at the plan")?;
    ensure!(
        hosts.run(1, "postgres", &configuration)? == before,
        "the dry run changed something"
    );
    for heading in ["Adopt the primary", "Adopt the standbys", "Clean up"] {
        page.section(&hosts, heading)?;
    }
    hosts.run(1, "postgres", "pg_ha switchover n3")?;
    let kept = "SELECT current_setting('shared_preload_libraries') = 'pg_stat_statements, pg_ha' \
                AND current_setting('max_wal_senders') = '40' AND NOT pg_is_in_recovery() FROM orders";
    hosts.until(3, &format!("test -e {DATA}/base/kept; {}", holds(kept)))?;
    page.finish()
}
