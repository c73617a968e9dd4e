//! Failure story: a member that could not do a primary's work looks sound, is promoted, and the data are unreadable.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use postgres::{Client, NoTls};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::run;
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, http, sql, template};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "damage_standby",
        "a standby on whose page a query has failed gets reads, is promoted, or is no finding",
        standby,
    ),
    Scenario::new(
        "damage_short_file",
        "a standby whose table has lost half its file counts half the rows, passes the doctor, or is promoted",
        short_file,
    ),
    Scenario::new(
        "damage_gaps",
        "a file that is gone, pages of zeros or a lost database go unnoticed, or busy tables count as missing pages",
        gaps,
    )
    .full_only(),
    Scenario::new(
        "damage_primary",
        "nothing finds a damaged page that no query reads, or the primary keeps it, or switches over again and again",
        primary,
    )
    .full_only(),
    Scenario::new(
        "damage_everywhere",
        "a group whose members are all damaged has no reads, no failover, or no source for a copy",
        everywhere,
    )
    .full_only(),
    Scenario::new(
        "group_dead_rows_after_failover",
        "autovacuum on a new primary knows nothing of the dead rows",
        dead_rows,
    )
    .full_only(),
];

const FINDINGS: &str = "SELECT concat_ws(': ', check_name, found) FROM ha.doctor() WHERE NOT ok AND check_name LIKE '%data pages'";
const READ: &str = "SELECT sum(n) FROM orders";

/// A group with checksums and the table `orders`. n2 has the highest priority.
fn start(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let plan = plan.with("ha.http", "on").with("ha.router", "transaction");
    let cluster = stage.cluster(plan.node(1, |spec| spec.later = true))?;
    let one = cluster.node(1)?;
    let mut enable = one.install.command("pg_checksums", None);
    // Newer versions have them already.
    let _enabled = run(enable
        .args(["--enable", "--no-sync"])
        .arg(one.install.inside(&one.data())));
    one.start()?;
    one.on("postgres").expect("SHOW data_checksums", "on")?;
    template::use_ready_database(one, &cluster.database)?;
    cluster.create_node(one)?;
    one.exec("CREATE TABLE orders WITH (autovacuum_enabled = off) AS SELECT generate_series(1, 1000) n")?;
    one.exec("VACUUM FREEZE orders")?;
    for node in cluster.nodes.iter().skip(1) {
        group::join(&cluster, node)?;
    }
    group::wait_complete(&cluster)?;
    one.exec("SELECT ha.node_set('n2', 'priority', '200')")?;
    Ok(cluster)
}

/// Overwrites six bytes of a row on disk. The base backups have written the page.
fn damage(node: &Node) -> Result<()> {
    let path = node
        .data()
        .join(node.text("SELECT pg_relation_filepath('orders')")?);
    Ok(OpenOptions::new()
        .write(true)
        .open(path)?
        .write_all_at(b"broken", 2 * 8192 + 8000)?)
}

fn reports_corruption(node: &Node, statement: &str) -> Result<()> {
    let error = node.exec(statement).err();
    let code = error
        .as_ref()
        .and_then(sql::server_error)
        .map(|error| error.sqlstate);
    ensure!(
        code.as_deref() == Some("XX001"),
        "{statement} has answered {error:?}"
    );
    Ok(())
}

fn finding(prefix: &str) -> String {
    format!("{prefix}data pages: damaged: 1 page of table public.orders in database demo")
}

fn await_known(observer: &Node, count: usize) -> Result<()> {
    let known = "SELECT count(*) FROM ha.status WHERE last_error LIKE '%damaged pages%'";
    observer.eventually(known, &count.to_string())
}

/// The member that a new client of this node's read port gets.
fn reader(node: &Node) -> Result<String> {
    let dsn = format!(
        "host=127.0.0.1 port={} user=postgres dbname=demo",
        node.router_read_port()
    );
    Ok(Client::connect(&dsn, NoTls)?
        .query_one("SHOW ha.node_name", &[])?
        .get(0))
}

fn standby(stage: &Stage) -> Result<()> {
    let cluster = start(stage, group::plan(3).with("ha.scrub_interval", "0"))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let forged = "DO $$BEGIN RAISE data_corrupted USING MESSAGE = 'invalid page in block 1 of relation ' \
                  || pg_relation_filepath('orders'); END$$";
    reports_corruption(three, forged)?;
    damage(two)?;
    reports_corruption(two, READ)?;
    one.eventually(FINDINGS, &finding("member \"n2\": "))?;
    let metric = "pg_ha_member_damaged_pages{scope=\"n1\",name=\"n3\",member=\"n2\"} 1";
    http::wait_for(three, "/metrics", |response| response.body.contains(metric))?;
    http::wait_for(three, "/ui", |page| page.body.contains("n2 has damaged pages"))?;
    let badge = "<strong>n2</strong><span class=\"pill bad\">damaged";
    http::wait_for(three, "/ui", |page| page.body.contains(badge))?;
    for _ in 0..10 {
        ensure!(reader(three)? == "n3", "the damaged standby gets reads");
    }

    two.stop(Stop::Immediate)?;
    two.start()?;
    two.expect(FINDINGS, &finding(""))?;
    group::wait_complete(&cluster)?;
    one.kill_server()?;
    let new = group::other_primary(&cluster, one)?;
    ensure_rows!(new.number == 3, "the damaged standby was promoted");
    three.expect(READ, "500500")?;

    one.start()?;
    group::wait_complete(&cluster)?;
    three.exec("SELECT ha.reinit('n2')")?;
    await_known(three, 0)?;
    two.eventually(READ, "500500")
}

/// Creates a table of 45 pages, which every member has on disk. Returns its path within a data directory.
fn written_table(cluster: &Cluster, primary: &Node, name: &str) -> Result<String> {
    primary.exec(&format!(
        "CREATE TABLE {name} AS SELECT generate_series(1, 10000) n"
    ))?;
    primary.exec("CHECKPOINT")?;
    let end = primary.text("SELECT pg_current_wal_flush_lsn()")?;
    cluster.on_all(|node| {
        node.eventually(
            &format!("SELECT coalesce(pg_last_wal_replay_lsn() >= '{end}', true)"),
            "t",
        )?;
        node.exec("CHECKPOINT")
    })?;
    primary.text(&format!("SELECT pg_relation_filepath('{name}')"))
}

fn short_file(stage: &Stage) -> Result<()> {
    let cluster = start(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let path = two.data().join(written_table(&cluster, one, "big")?);
    two.stop(Stop::Fast)?;
    OpenOptions::new().write(true).open(path)?.set_len(22 * 8192)?;
    two.start()?;
    one.eventually(
        FINDINGS,
        "member \"n2\": data pages: damaged: 23 pages missing from table public.big in database demo",
    )?;
    await_known(three, 1)?;
    for _ in 0..10 {
        ensure_rows!(
            reader(three)? == "n3",
            "the standby with the short file gets reads"
        );
    }
    one.rejects(
        "SELECT ha.switchover('n2')",
        &["55000"],
        &["public.big", "pg_ha reinit n2"],
    )?;
    one.exec("SELECT ha.reinit('n2')")?;
    await_known(one, 0)?;
    two.eventually("SELECT count(*) FROM big", "10000")
}

fn gaps(stage: &Stage) -> Result<()> {
    let cluster = start(stage, group::plan(3).with("ha.scrub_interval", "1"))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("SELECT ha.pause(); CREATE UNLOGGED TABLE cache AS SELECT generate_series(1, 9000) n")?;
    wait::holds("busy tables lack nothing", Duration::from_secs(12), || {
        for statement in [
            "CREATE TABLE busy AS SELECT generate_series(1, 20000) n",
            "CREATE INDEX CONCURRENTLY ON busy (n)",
            "CREATE DATABASE brief STRATEGY file_copy",
            "DELETE FROM busy",
            "VACUUM busy",
            "BEGIN; CREATE TABLE undone AS SELECT generate_series(1, 9000); CHECKPOINT; ROLLBACK",
            "DROP TABLE busy",
            "DROP DATABASE brief",
        ] {
            one.exec(statement)?;
        }
        cluster.expect_all("SELECT count(*) FROM ha.events WHERE kind = 'page_damaged'", "0")
    })?;

    let finding = |pages: &str, table: &str| {
        format!("data pages: damaged: {pages} missing from table public.{table} in database demo")
    };
    fs::remove_file(two.data().join(written_table(&cluster, one, "gone")?))?;
    two.eventually(FINDINGS, &finding("45 pages", "gone"))?;
    one.exec("DROP TABLE gone")?;
    await_known(one, 0)?;

    let path = one.data().join(written_table(&cluster, one, "zeroed")?);
    OpenOptions::new()
        .write(true)
        .open(path)?
        .write_all_at(&[0; 2 * 8192], 5 * 8192)?;
    one.eventually(FINDINGS, &finding("2 pages", "zeroed"))?;
    one.exec("DROP TABLE zeroed")?;
    await_known(one, 0)?;

    one.exec("CREATE DATABASE lost")?;
    written_table(&cluster, one, "later")?;
    let oid = one.text("SELECT oid FROM pg_database WHERE datname = 'lost'")?;
    three.stop(Stop::Fast)?;
    fs::remove_dir_all(three.data().join("base").join(oid))?;
    three.start()?;
    await_known(one, 1)
}

fn primary(stage: &Stage) -> Result<()> {
    let cluster = start(stage, group::plan(3).with("ha.scrub_interval", "1"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    // Pages that are being written, extended, truncated and dropped are no damage.
    wait::holds("busy tables stay sound", Duration::from_secs(4), || {
        one.exec(
            "CREATE TABLE busy AS SELECT generate_series(1, 20000) n; CHECKPOINT; UPDATE busy SET n = 0",
        )?;
        one.exec("CHECKPOINT; DROP TABLE busy")?;
        cluster.expect_all("SELECT count(*) FROM ha.events WHERE kind = 'page_damaged'", "0")
    })?;

    one.exec("SELECT ha.pause()")?;
    damage(one)?;
    one.eventually(FINDINGS, &finding(""))?;
    let stays = || {
        wait::holds("n1 stays the primary", Duration::from_secs(4), || {
            one.expect("SELECT pg_is_in_recovery()", "f")
        })
    };
    stays()?;
    await_known(cluster.node(3)?, 1)?;
    let announced = one.text("SELECT ha.reinit('n3')")?;
    ensure!(announced.contains("base backup of \"n2\""), "{announced}");
    one.eventually("SELECT state FROM ha.status_restart", "done")?;
    cluster.node(3)?.expect(READ, "500500")?;
    one.exec("SELECT ha.resume()")?;
    ensure!(group::other_primary(&cluster, one)?.number == 2);
    two.expect(READ, "500500")?;

    group::wait_complete(&cluster)?;
    group::switch_over(two, one)?;
    group::other_primary(&cluster, two)?;
    group::wait_complete(&cluster)?;
    stays()?;
    one.exec("DROP TABLE orders")?;
    await_known(two, 0)
}

fn everywhere(stage: &Stage) -> Result<()> {
    let cluster = start(stage, group::plan(3).with("ha.scrub_interval", "1"))?;
    let one = cluster.node(1)?;
    one.exec("SELECT ha.pause()")?;
    cluster.on_all(damage)?;
    await_known(one, 3)?;
    one.exec("SELECT ha.resume()")?;
    ensure!(reader(one)? != "n1", "no standby gets reads");

    let marker = cluster.node(3)?.data().join("base/before_the_copy");
    fs::write(&marker, "")?;
    one.exec("SELECT ha.reinit('n3')")?;
    wait::until("n3 has new data", TIMEOUT, || {
        Ok(Probe::when(!marker.exists(), "the old data"))
    })?;
    group::wait_complete(&cluster)?;
    one.kill_server()?;
    group::other_primary(&cluster, one).map(drop)
}

fn dead_rows(stage: &Stage) -> Result<()> {
    let plan = group::plan(3)
        .with("autovacuum", "on")
        .with("autovacuum_naptime", "1");
    let cluster = group::start(stage, plan)?;
    let one = cluster.node(1)?;
    one.exec("CREATE DATABASE other")?;
    // So few are not worth a VACUUM.
    one.on("other").exec(
        "CREATE TABLE t WITH (autovacuum_vacuum_threshold = 20000, autovacuum_vacuum_insert_threshold = -1) \
             AS SELECT generate_series(1, 30000) n; DELETE FROM t WHERE n % 2 = 0",
    )?;
    one.kill_server()?;
    let dead = "SELECT n_dead_tup FROM pg_stat_user_tables WHERE relname = 't'";
    group::other_primary(&cluster, one)?
        .on("other")
        .eventually(dead, "15000")
}
