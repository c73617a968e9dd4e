//! Failure story: a user installs the packages on clean hosts and follows a guide, and a step fails or loses data.
//!
//! The pages' commands run as they are written, except where a scenario says otherwise.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use testkit::account::POSTGRES;
use testkit::cleanup::{self, Resource};

use super::machines::{DATA, Machines};
use super::operator::refused;
use super::package_hosts::PackageHosts;
use super::page::Page;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

const fn guide(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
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
        "debian_minor_upgrade",
        "newer packages and a restart give clients an error",
        minor_upgrade,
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
    guide(
        "debian_systemd",
        "a unit is invalid, or loses track of its server in a switchover",
        systemd,
    ),
];

const INSTALL: &str = include_str!("../../../../docs/install.md");
pub(super) const SUBNET: [&str; 4] = ["10.1.0.11", "10.1.0.12", "10.1.0.13", "10.1.0.14"];
pub(super) const ORDERS: &str =
    "CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, item text)";

/// Hosts with the packages installed and Debian's server running on db1, and the rest of the installation page.
fn installed(stage: &Stage, addresses: &[&str]) -> Result<(PackageHosts, Page)> {
    let hosts = PackageHosts::start(stage, addresses)?;
    hosts.run(1, "root", "pg_ctlcluster 15 main start")?;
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
    let postmaster = testkit::server::postmaster(&hosts.path(1, DATA)).context("db1 has no server")?;
    testkit::process::signal(postmaster, Signal::SIGKILL);
    hosts.until(4, "grep -q 'n[23]' acknowledged")?;
    hosts.run(4, "postgres", "touch stop")?;
    writer.wait()?;
    let lost = "psql -XAt -c 'TABLE orders' | sort | comm -13 - <(sort acknowledged)";
    let lost = hosts.run(4, "postgres", &format!("{client}{lost}"))?;
    ensure_rows!(lost.is_empty(), "acknowledged rows were lost: {lost}");
    hosts.until(
        1,
        &format!("pg_ha start -D {DATA}; pg_ha doctor; pg_ha status | grep 'n1.*streaming'"),
    )?;

    let mut page = Page::parse(include_str!("../../../../docs/guides/join-and-part.md"))?;
    page.section(&hosts, "Add a writable region")?;
    page.finish()?;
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

fn minor_upgrade(stage: &Stage) -> Result<()> {
    let (hosts, mut page) = installed(stage, &SUBNET[..3])?;
    page.section(&hosts, "Create a group")?;
    hosts.run(
        1,
        "postgres",
        &format!("{}psql -c '{ORDERS}'", application(&hosts, "db1.example.com")?),
    )?;
    let mut clients = Vec::new();
    for number in 1..=3 {
        let script = format!(
            "{}echo \"INSERT INTO orders (item) VALUES ('db{number}')\" >order.sql; exec pgbench -n -R 10 -T 3600 -f order.sql",
            application(&hosts, &format!("db{number}.example.com"))?
        );
        clients.push(hosts.spawn(number, &script, "client.log")?);
        hosts.offer(number, "newer")?;
    }
    let all_write = |after: &str| {
        holds(&format!(
            "SELECT count(DISTINCT item) = 3 FROM orders WHERE id > {after}"
        ))
    };
    hosts.until(1, &all_write("0"))?;

    // There is no newer PostgreSQL to be had, so the same one replaces its files.
    let text = include_str!("../../../../docs/guides/upgrade.md").replace("--only-upgrade", "--reinstall");
    let mut page = Page::parse(&text)?;
    for heading in ["Check the group", "Install PostgreSQL", "Install pg_ha"] {
        page.section(&hosts, heading)?;
    }
    let replaced_files = |number| -> Result<usize> {
        let pid = testkit::server::postmaster(&hosts.path(number, DATA)).context("a server is down")?;
        let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
        Ok(["bin/postgres (deleted)", "pg_ha.so (deleted)"]
            .iter()
            .filter(|file| maps.contains(**file))
            .count())
    };
    let start_time = "psql -XAt -c 'SELECT pg_postmaster_start_time()'";
    let before = (1..=3)
        .map(|number| hosts.run(number, "postgres", start_time))
        .collect::<Result<Vec<_>>>()?;
    page.section(&hosts, "Restart")?;
    page.finish()?;
    let last = hosts.run(1, "postgres", "psql -XAt shop -c 'SELECT max(id) FROM orders'")?;
    let writing = hosts.until(1, &all_write(&last));
    for ((number, client), before) in (1..).zip(&mut clients).zip(before) {
        let log = hosts.run(number, "postgres", "cat client.log")?;
        ensure!(
            client.try_wait()?.is_none() && !log.contains("error"),
            "db{number}'s client: {log}"
        );
        ensure!(
            hosts.run(number, "postgres", start_time)? != before,
            "db{number} did not restart"
        );
        ensure!(replaced_files(number)? == 0, "db{number} runs the old files");
        client.kill()?;
        client.wait()?;
    }
    writing?;
    hosts
        .run(1, "postgres", &holds("SELECT count(*) = 1 FROM ha.history"))
        .map(drop)
}

fn three_regions(stage: &Stage) -> Result<()> {
    let (hosts, _) = installed(stage, &["10.1.0.11", "10.2.0.11", "10.3.0.11"])?;
    let mut page = Page::parse(include_str!("../../../../docs/guides/multi-region.md"))?;
    page.section(&hosts, "Create the primary")?;
    page.section(&hosts, "Add the standbys")?;
    let early = format!("pg_ha standby -D {DATA} --name n3 --from db1.example.com");
    refused(
        &mut hosts.shell(3, "postgres", &early)?,
        1,
        "pg_ha allow 10.3.0.11",
    )?;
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
         psql shop -c '{ORDERS}' -c \"INSERT INTO orders (item) VALUES ('tea')\"
         pg_ctlcluster 15 main restart"
    );
    hosts.run(1, "postgres", &primary)?;
    for number in [2, 3] {
        let standby = format!(
            "{configure}rm -r {DATA}
             PGPASSWORD=secret pg_basebackup -h db1.example.com -U copier -D {DATA} -R -C -S db{number} -c fast
             touch {DATA}/base/kept; pg_ctlcluster 15 main start"
        );
        hosts.run(number, "postgres", &standby)?;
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

/// No systemd runs on the hosts. `systemctl` does nothing; the scenario checks the units, and does what they say.
fn systemd(stage: &Stage) -> Result<()> {
    const DIRECTORY: &str = "/srv/pg/shop";
    let (hosts, _) = installed(stage, &SUBNET[..2])?;
    let _server = cleanup::guard(Resource::Server(hosts.path(2, DIRECTORY)));
    hosts.run(
        1,
        "postgres",
        &format!("pg_ha init -D {DATA} --name n1 --host db1.example.com"),
    )?;
    hosts.run(2, "root", "install -d -o postgres /srv/pg")?;
    let password = hosts.password("postgres").context("no password was generated")?;
    let standby =
        format!("PGPASSWORD={password} pg_ha standby -D {DIRECTORY} --name n2 --from db1.example.com");
    hosts.run(2, "postgres", &standby)?;
    let mut page = Page::parse(include_str!("../../../../docs/guides/systemd.md"))?;
    page.skip("PGDG's RPMs");
    for (number, heading, unit) in [
        (1, "Debian's clusters", "postgresql@15-main.service"),
        (2, "Other data directories", "pg_ha@srv-pg-shop.service"),
    ] {
        // Units need the targets that come with systemd.
        let mut copy = Command::new("sh");
        copy.args(["-ec", "cp /lib/systemd/system/*.target \"$0\""])
            .arg(hosts.path(number, "/lib/systemd/system"));
        testkit::command::run(&mut copy)?;
        hosts.run(number, "root", "ln -s /bin/true /usr/local/bin/systemctl")?;
        page.section(&hosts, heading)?;
        let mut verify = Command::new("systemd-analyze");
        verify
            .args(["verify", "--man=no", "--recursive-errors=no", unit, "--root"])
            .arg(hosts.path(number, ""));
        testkit::command::run(&mut verify)?;
    }
    page.finish()?;

    hosts.run(1, "root", "pg_ctlcluster --skip-systemctl-redirect 15-main start")?;
    let unit = fs::read_to_string(hosts.path(2, "/lib/systemd/system/pg_ha@.service"))?;
    let start = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart="))
        .context("no ExecStart")?;
    let start = format!("exec {}", start.replace("%f", DIRECTORY));
    let mut service = hosts.spawn(2, &start, "journal")?;
    for target in ["n2", "n1"] {
        hosts.until(
            1,
            &format!("pg_ha status | grep '{target}.*streaming'; pg_ha switchover {target}"),
        )?;
    }
    hosts.until(1, "pg_ha status | grep 'n2.*streaming'")?;
    ensure!(
        testkit::server::postmaster(&hosts.path(2, DIRECTORY)) == Some(service.id()),
        "the main process changed"
    );
    testkit::process::signal(service.id(), Signal::SIGINT);
    let status = wait::until("the service has stopped", TIMEOUT, || {
        Ok(service
            .try_wait()?
            .map_or(Probe::NotYet("it runs".to_owned()), Probe::Ready))
    })?;
    ensure!(
        status.success(),
        "systemd would take the stop for a failure: {status}"
    );
    Ok(())
}
