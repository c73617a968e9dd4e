//! Failure story: `pg_ha upgrade --in-place` loses rows or a part of the group's description, or leaves a group that
//! cannot fail over, back up, or replicate with its peer.

mod interrupted;
mod pause;
mod releases;
mod restores;
mod router;
mod surroundings;
mod trusted;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;
use testkit::host::Version;

use super::application::{Application, DATABASES};
use super::hosts::Hosts;
use super::machines::{DATA, Machines};
use super::operator::refused;
use super::page::Page;
use crate::harness::wait;
use crate::runner::scenario::{Need, Scenario, Stage, server_17};

const fn in_place(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    Scenario::new(name, story, run)
        .needs(&[Need::Hosts, Need::From15To17])
        .weight(2)
        .full_only()
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    in_place(
        "in_place_guide",
        "the guide loses rows, options, parameters, databases or backups, or cannot go back",
        guide,
    ),
    in_place(
        "in_place_killed",
        "a kill and a reboot at some step give two primaries, or the command cannot go on",
        interrupted::goes_on,
    ),
    in_place(
        "in_place_back",
        "--back after a kill, or a failure of pg_upgrade, loses rows or leaves the group without a primary",
        interrupted::goes_back,
    ),
    in_place(
        "in_place_peers",
        "the guide's steps for several groups do not work with the command's link role and certificates",
        peers,
    ),
    in_place(
        "in_place_strict",
        "the new primary commits alone under sync_strict, or waits for a site that is not upgraded yet",
        strict,
    ),
    in_place(
        "in_place_refusals",
        "what the upgrade cannot do shows only after the writes have stopped",
        refusals,
    ),
    in_place(
        "in_place_router",
        "applications behind pg_ha router get no writes after the upgrade, or after going back",
        router::run,
    ),
    in_place("in_place_pause_small", "measures the pause", pause::small),
    in_place(
        "in_place_pause_large",
        "measures the pause at ten times the size",
        pause::large,
    ),
    Scenario::new(
        "in_place_composites_17",
        "stored composite values cannot be read after an upgrade, or after going back",
        |stage| releases::run(stage, &server_17()?),
    )
    .needs(&[Need::From15To17])
    .full_only(),
    Scenario::new(
        "in_place_composites_18",
        "the same for a minor release that may lack the old server's versions of columns",
        |stage| {
            releases::run(
                stage,
                &stage.install.other.as_ref().context("no other version")?.bin,
            )
        },
    )
    .needs(&[Need::From15To18])
    .full_only(),
    Scenario::new(
        "in_place_trusted_roles",
        "the dry run does not name a role whose code pg_upgrade runs as the superuser, or names every role",
        trusted::run,
    )
    .full_only(),
    Scenario::new(
        "in_place_volume",
        "the new version's data leave the old one's volume without a word",
        surroundings::volume,
    )
    .needs(&[Need::Hosts, Need::From15To17])
    .full_only(),
    Scenario::new(
        "in_place_standby_files",
        "that a standby lacks a library or an extension shows only after the writes have stopped",
        surroundings::standby,
    )
    .needs(&[Need::Hosts, Need::From15To17])
    .full_only(),
    Scenario::new(
        "in_place_attached_settings",
        "a setting of a database passes all checks, and makes pg_upgrade fail in the pause",
        surroundings::attached_settings,
    )
    .full_only(),
    Scenario::new(
        "in_place_loss_after_switchover",
        "--back says that no row has changed, and loses those of an earlier primary",
        surroundings::loss_after_switchover,
    )
    .full_only(),
    Scenario::new(
        "in_place_old_stanza",
        "a --backup-to with the old stanza fails only after the upgrade",
        surroundings::old_stanza,
    )
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new(
        "in_place_unarchived_wal",
        "--finish removes the only copy of the old version's last WAL",
        surroundings::unarchived_wal,
    )
    .full_only(),
    Scenario::new(
        "in_place_pair",
        "a primary and its standby lose rows in an upgrade, no longer replicate, or keep the old servers",
        surroundings::pair,
    ),
    Scenario::new(
        "in_place_restores",
        "a restore from the known location gives the rows of another version than the one of its target's time",
        |stage| restores::run(stage, "directory"),
    )
    .full_only(),
    Scenario::new("in_place_restores_pgbackrest", "the same with pgBackRest", |stage| {
        restores::run(stage, "pgbackrest")
    })
    .needs(&[Need::BackupTools])
    .full_only(),
];

const GUIDE: &str = include_str!("../../../../docs/guides/pg-upgrade.md");
const NEW_BIN: &str = "/usr/lib/postgresql/17/bin";
const NEW_DATA: &str = "/var/lib/postgresql/17/main";

fn start_hosts(stage: &Stage, count: usize) -> Result<Hosts> {
    let bin = server_17()?;
    Hosts::start_with(stage, count, Some(Version { major: 17, bin: &bin }))
}

fn upgrade(data: &str, options: &str) -> String {
    format!("pg_ha upgrade --in-place -D {data} --bindir {NEW_BIN} --yes {options}")
}

fn major(hosts: &Hosts, number: usize) -> Result<String> {
    hosts.sql(
        number,
        "postgres",
        "SELECT current_setting('server_version_num')::int / 10000",
    )
}

/// Adds a standby or a witness to the group of db1.
fn add_member(hosts: &Hosts, number: usize, command: &str, data: &str) -> Result<()> {
    let password = hosts.password(POSTGRES).context("no password was generated")?;
    let script = format!("PGPASSWORD={password} pg_ha {command} -D {data} --from db1.example.com");
    hosts.run(number, POSTGRES, &script).map(drop)
}

/// Makes the member on this host the primary of a healthy group.
fn lead(hosts: &Hosts, number: usize) -> Result<()> {
    hosts.until(number, &format!("pg_ha switchover n{number} --if-not-primary"))?;
    hosts.until(number, "pg_ha doctor >&2")
}

/// Starts the application on the last host, in place of an earlier one.
fn application(hosts: &Hosts, primary: usize, routers: &str) -> Result<Application> {
    for database in DATABASES {
        hosts.sql(primary, database, "DROP TABLE IF EXISTS acknowledged")?;
    }
    Application::through_routers(hosts, hosts.count(), routers)
}

/// What a user can see of the group, and should find again.
fn description(hosts: &Hosts, primary: usize) -> Result<String> {
    let of_group = "SELECT option, value FROM ha.config; \
        SELECT * FROM ha.parameters WHERE name <> 'archive_command' ORDER BY 1; \
        SELECT database, is_first FROM ha.status_databases WHERE replicated ORDER BY 1; \
        SELECT driver, schedule, retention FROM ha.status_archive; \
        SELECT name, region, priority, weight, nofailover, nosync, noloadbalance \
          FROM jsonb_to_recordset(ha.router_topology() -> 'members') \
            AS m (name text, region text, priority int, weight int, nofailover bool, nosync bool, noloadbalance bool) \
         ORDER BY 1; \
        SELECT md5(pg_read_file(current_setting('hba_file'))), md5(pg_read_file(authority_file)) \
          FROM ha.status_tls WHERE kind = 'root'";
    let of_database = "SELECT ha.cluster_state(), node_id FROM ha.node_info(); \
        SELECT node_name, group_name, kind, dsn, region, priority, options FROM ha.node_catalog ORDER BY 1";
    let mut text = hosts.sql(primary, "shop", of_group)?;
    for database in DATABASES {
        text.push_str(&hosts.sql(primary, database, of_database)?);
    }
    Ok(text)
}

/// The dumps of the roles and of both databases, without what depends on the server's version.
fn dumps(hosts: &Hosts, number: usize) -> Result<String> {
    let script = format!(
        "{NEW_BIN}/pg_dumpall --globals-only; for d in shop wiki; do {NEW_BIN}/pg_dump --create -T acknowledged $d; done"
    );
    let text = hosts
        .run(number, POSTGRES, &script)?
        .replace(" WITH INHERIT TRUE", "")
        .replace(" GRANTED BY postgres", "");
    let is_noise = |line: &&str| line.is_empty() || line.starts_with(['-', '\\']);
    Ok(Vec::from_iter(text.lines().filter(|line| !is_noise(line))).join("\n"))
}

fn ensure_equal(what: &str, before: &str, after: &str) -> Result<()> {
    let only = |one: &str, other: &str| -> Vec<String> {
        let lines = one
            .lines()
            .filter(|line| !other.lines().any(|theirs| theirs == *line));
        lines.map(str::to_owned).collect()
    };
    ensure!(
        before == after,
        "{what} changed from {:#?} to {:#?}",
        only(before, after),
        only(after, before)
    );
    Ok(())
}

/// A group with a witness, two databases, options, parameters, backups and a tablespace.
fn furnish(hosts: &Hosts) -> Result<()> {
    hosts.create_group()?;
    add_member(hosts, 4, "witness --name w4 --region far", DATA)?;
    for number in 1..=3 {
        hosts.run(number, POSTGRES, "mkdir /srv/space")?;
    }
    let script = "pg_ha database add wiki
        mkdir /mnt/backup/shop
        psql -X -v ON_ERROR_STOP=1 shop <<'END'
            CREATE TABLESPACE space OWNER shop LOCATION '/srv/space';
            SELECT ha.parameter_set('archive_mode', 'on'), ha.parameter_set('work_mem', '12MB');
            SELECT ha.config_set('lease_duration', '8s'), ha.config_set('heartbeat_interval', '300ms');
            SELECT ha.node_set('n1', 'priority', '300'), ha.node_set('n2', 'weight', '7');
            SELECT ha.node_set('n3', 'noloadbalance', 'on'), ha.node_set('n3', 'region', 'far');
            REVOKE CONNECT ON DATABASE wiki FROM PUBLIC;
            SET ROLE shop;
            CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, item text) TABLESPACE space;
            INSERT INTO orders (item) SELECT md5(n::text) FROM generate_series(1, 1000) n;
            SELECT setval('orders_id_seq', 2000);
            CREATE TABLE first_orders AS SELECT orders FROM orders WHERE id < 4;
END
        psql -X wiki -c \"SET ROLE wiki; CREATE TABLE pages AS SELECT 'home' AS title\"";
    hosts.run(1, POSTGRES, script)?;
    hosts.run(3, POSTGRES, "psql -c \"ALTER SYSTEM SET log_lock_waits = on\"")?;
    hosts.until(1, "pg_ha restart --queue")?;
    hosts.until(1, "pg_ha switchover n1 --if-not-primary")?;
    let configure =
        "SELECT ha.backup_configure('directory', '/mnt/backup/shop', '0 2 * * *', '14 days', '@weekly')";
    hosts.sql(1, "shop", configure)?;
    hosts.run(1, POSTGRES, "pg_ha backup")?;
    lead(hosts, 1)
}

/// No systemd runs on the hosts. This starts each of Debian's clusters that its unit could start, once a second. A unit
/// does so only at boot and after a failure.
const UNITS: &str = "while sleep 1; do for v in 15 17; do \
    if test -e /etc/postgresql/$v/main/postgresql.conf && ! test -e /run/postgresql/$v-main.pid; then \
        pg_ctlcluster --skip-systemctl-redirect $v-main start || true; fi; done; done";

fn guide(stage: &Stage) -> Result<()> {
    let hosts = start_hosts(stage, 5)?;
    let steps = || {
        furnish(&hosts)?;
        let (described, dumped) = (description(&hosts, 1)?, dumps(&hosts, 1)?);
        let is_as_before = |version: &str| {
            lead(&hosts, 1)?;
            for number in 1..=4 {
                ensure!(
                    major(&hosts, number)? == version,
                    "db{number} does not run {version}"
                );
                hosts.until(number, "pg_ha doctor >&2")?;
            }
            ensure!(
                hosts.sql(3, "shop", "SHOW log_lock_waits")? == "on",
                "n3 has lost its setting"
            );
            ensure_equal("the description", &described, &description(&hosts, 1)?)?;
            ensure_equal("the dumps", &dumped, &dumps(&hosts, 1)?)
        };
        let upgrade_all = |page: &mut Page| {
            let application = application(&hosts, 1, "db3,db2,db1")?;
            page.section(&hosts, "Upgrade the primary")?;
            // The old routers come first in its list.
            application.await_progress()?;
            page.section(&hosts, "Upgrade the other members")?;
            is_as_before("17").map(|()| application)
        };
        let units = (1..=4).map(|number| hosts.spawn(number, UNITS, "units"));
        let units = units.collect::<Result<Vec<_>>>()?;
        let mut page = Page::parse(GUIDE)?;
        page.section(&hosts, "Prepare")?;
        upgrade_all(&mut page)?.finish(&hosts, 1)?;
        hosts.sql(1, "shop", "INSERT INTO orders (item) VALUES ('lost')")?;
        let dry_run = format!("pg_ha upgrade --in-place -D {NEW_DATA} --back --dry-run");
        hosts.until(2, &format!("{dry_run} | grep 'shop.public.orders: 1 inserted'"))?;
        page.section(&hosts, "Go back")?;
        is_as_before("15")?;

        let mut page = Page::parse(GUIDE)?;
        for heading in ["Prepare", "Go back", "Leave the cluster", "Subscribe again"] {
            page.skip(heading);
        }
        let application = upgrade_all(&mut page)?;
        for mut unit in units {
            unit.kill().and_then(|()| unit.wait())?;
        }
        page.section(&hosts, "Finish")?;
        page.finish()?;
        for number in 1..=4 {
            let left =
                "find /var/lib/postgresql/15 /etc/postgresql/15 -mindepth 1; find /srv -name 'PG_15_*'";
            let left = hosts.run(number, POSTGRES, left)?;
            ensure!(left.is_empty(), "db{number} still has {left}");
        }

        let postmaster = testkit::server::postmaster(&hosts.path(1, NEW_DATA)).context("db1 is down")?;
        testkit::process::wait_until_gone(&testkit::process::kill_tree(postmaster))?;
        application.await_progress()?;
        hosts.until(1, &format!("pg_ha start -D {NEW_DATA}"))?;
        lead(&hosts, 1)?;
        application.finish(&hosts, 1)?;
        hosts.run(1, POSTGRES, "pg_ha backup")?;
        for (version, location) in [(15, "shop --this-location-only"), (17, "shop")] {
            let script = format!(
                "pg_ha restore -D /srv/restored{version} --from /mnt/backup/{location} --port 54{version} >&2
                 psql -XAt -p 54{version} shop -c \"SELECT count(*), current_setting('server_version_num')::int / 10000 FROM orders\""
            );
            let found = hosts.run(5, POSTGRES, &script)?;
            ensure_rows!(
                found == format!("1000|{version}"),
                "the backup of {version} has {found}"
            );
        }
        Ok(())
    };
    hosts.with_logs(steps())
}

fn peers(stage: &Stage) -> Result<()> {
    let hosts = start_hosts(stage, 5)?;
    let steps = || {
        hosts.create_group()?;
        let table = "SET ROLE shop; CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, item text)";
        hosts.sql(1, "shop", table)?;
        add_member(
            &hosts,
            5,
            "join --consistency eventual --name eu1 --region eu",
            DATA,
        )?;
        let write = |total: u32| {
            for number in [1, 5] {
                hosts.sql(
                    number,
                    "shop",
                    "INSERT INTO orders (item) SELECT 'tea' FROM generate_series(1, 10)",
                )?;
            }
            let has_all = format!("test $(psql -XAt shop -c 'SELECT count(*) FROM orders') = {total}");
            [1, 5]
                .into_iter()
                .try_for_each(|number| hosts.until(number, &has_all))
        };
        write(20)?;
        refused(
            &mut hosts.shell(1, POSTGRES, &upgrade(DATA, ""))?,
            1,
            "replicates with other groups: eu1",
        )?;

        let mut page = Page::parse(GUIDE)?;
        for heading in [
            "Prepare",
            "Upgrade the primary",
            "Upgrade the other members",
            "Go back",
            "Finish",
        ] {
            page.skip(heading);
        }
        page.section(&hosts, "Leave the cluster")?;
        for number in 1..=3 {
            hosts.run(number, POSTGRES, &upgrade(DATA, ""))?;
        }
        // A group of one has no standby to return to, but its own copy.
        hosts.run(5, POSTGRES, &upgrade(DATA, ""))?;
        hosts.sql(5, "shop", "DELETE FROM orders")?;
        hosts.run(5, POSTGRES, &upgrade(DATA, "--back"))?;
        page.section(&hosts, "Subscribe again")?;
        page.finish()?;

        write(40)?;
        hosts.sql(5, "shop", "SET ROLE shop; ALTER TABLE orders ADD note text")?;
        hosts.sql(
            1,
            "shop",
            "DELETE FROM orders WHERE id = (SELECT min(id) FROM orders)",
        )?;
        lead(&hosts, 2)?;
        lead(&hosts, 1)?;
        write(59)?;
        hosts.sql(1, "shop", "SELECT count(note) FROM orders")?;
        hosts.until(5, "pg_ha doctor >&2; pg_ha diff >&2")
    };
    hosts.with_logs(steps())
}

fn strict(stage: &Stage) -> Result<()> {
    let hosts = start_hosts(stage, 4)?;
    let steps = || {
        hosts.create_group()?;
        hosts.run(1, POSTGRES, "pg_ha database add wiki")?;
        for sql in [
            "SELECT ha.node_set(node_name, 'region', CASE node_name WHEN 'n3' THEN 'far' ELSE 'home' END) FROM ha.nodes",
            "SELECT ha.config_set('failover_scope', 'region')",
            "SELECT ha.config_set('sync_strict', 'on'), ha.cluster_create()",
        ] {
            hosts.sql(1, "shop", sql)?;
        }
        let application = application(&hosts, 1, "db1,db2")?;
        let described = description(&hosts, 1)?;
        hosts.run(1, POSTGRES, &upgrade(DATA, ""))?;
        wait::holds(
            "the new primary does not commit alone",
            Duration::from_secs(3),
            || {
                ensure!(!interrupted::is_writable(&hosts, &application, 1)?, "it does");
                Ok(())
            },
        )?;
        hosts.run(2, POSTGRES, &upgrade(DATA, ""))?;
        application.await_progress()?;
        refused(
            &mut hosts.shell(1, POSTGRES, &upgrade(DATA, "--finish"))?,
            1,
            "do not work in it: n3",
        )?;
        hosts.run(3, POSTGRES, &upgrade(DATA, ""))?;
        ensure_equal("the description", &described, &description(&hosts, 1)?)?;
        application.finish(&hosts, 1)
    };
    hosts.with_logs(steps())
}

fn refusals(stage: &Stage) -> Result<()> {
    let hosts = start_hosts(stage, 4)?;
    let steps = || {
        hosts.create_group()?;
        hosts.run(1, POSTGRES, "pg_ha database add wiki")?;
        let application = application(&hosts, 1, "db1")?;
        let files = "find /var/lib/postgresql /etc/postgresql -mindepth 2 -maxdepth 2 | sort";
        let before = hosts.run(1, POSTGRES, files)?;
        let refuses = |number, command: &str, wanted: &str| {
            refused(
                &mut hosts.shell(number, POSTGRES, &format!("{command} >&2"))?,
                1,
                wanted,
            )
            .map(drop)
        };
        let plain = upgrade(DATA, "");
        refuses(2, &plain, "is not the primary")?;
        refuses(1, &plain.replace("/17/", "/15/"), "--bindir has 15")?;
        refuses(1, &upgrade(DATA, "--backup-to /mnt/backup"), "has no backups")?;
        refuses(1, &plain.replace("--yes", ""), "will accept no writes")?;
        let sql = |text: &str| format!("psql -Xq wiki -c \"{text}\"");
        for (make, wanted, undo) in [
            (
                format!("mkdir {DATA}.run"),
                "as in a container",
                format!("rmdir {DATA}.run"),
            ),
            (
                format!("mkdir -p {NEW_DATA}/base"),
                "exists already",
                format!("rm -r {NEW_DATA}"),
            ),
            (
                sql("SELECT pg_create_logical_replication_slot('feed', 'pgoutput')"),
                "logical slots would be lost: feed",
                sql("SELECT pg_drop_replication_slot('feed')"),
            ),
            (
                sql("SELECT ha.parameter_set('vacuum_defer_cleanup_age', '1')"),
                "vacuum_defer_cleanup_age",
                sql("SELECT ha.parameter_set('vacuum_defer_cleanup_age', NULL)"),
            ),
            (
                sql("SELECT ha.parameter_set('restore_command', 'false')"),
                "the old one's WAL archive: restore_command",
                sql("SELECT ha.parameter_set('restore_command', NULL)"),
            ),
            (
                "psql -Xq -c 'CREATE VIEW v AS SELECT checkpoints_timed FROM pg_stat_bgwriter'".to_owned(),
                "Database \"postgres\": CREATE VIEW",
                "psql -Xq -c 'DROP VIEW v'".to_owned(),
            ),
            (
                "psql -Xq -c 'CREATE TABLE t (p regproc)'".to_owned(),
                "public.t.p",
                "psql -Xq -c 'DROP TABLE t'".to_owned(),
            ),
        ] {
            hosts.run(1, POSTGRES, &make)?;
            refuses(1, &plain, wanted)?;
            hosts.run(1, POSTGRES, &undo)?;
        }
        hosts.run(3, POSTGRES, &format!("pg_ha stop -D {DATA}"))?;
        hosts.until(1, "! pg_ha status | grep 'n3.*streaming'")?;
        refuses(1, &plain, "do not work: n3")?;
        ensure_equal("the files", &before, &hosts.run(1, POSTGRES, files)?)?;
        application.await_progress()?;
        application.ensure_no_errors()?;
        application.finish(&hosts, 1)
    };
    hosts.with_logs(steps())
}
