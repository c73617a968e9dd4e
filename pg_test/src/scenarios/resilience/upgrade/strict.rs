//! The upgrade of a cluster that uses what 0.3.0 added: strict tables, several databases, its own certificates,
//! compressed streams and the row log.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use testkit::command::trimmed_output;

use super::procedure::{upgrade_from, upgrade_server};
use super::{
    CATALOG_VERSION, DB, PREVIOUS, check_end, finish, first_backup, pairs, run_job, starts_with, sync_all,
    with_routers_and_archive,
};
use crate::harness::cluster::Plan;
use crate::harness::install::private_copy::release_files;
use crate::harness::node::{Node, Stop};
use crate::harness::region::{self, Region, Writer};
use crate::harness::sql::{SessionCacheGuard, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

const FURTHER: &str = "wiki";
const DATABASES: [&str; 2] = [DB, FURTHER];

const SCHEMA: &str = "
    CREATE TABLE turns (id int PRIMARY KEY, n bigint NOT NULL); INSERT INTO turns VALUES (1, 0);
    CREATE TABLE keyless AS SELECT 0 AS n FROM generate_series(1, 2)";

/// In the first database two tables are strict, in separate write sets. The further one is strict as a whole.
const LEVELS: [(&str, &str); 2] = [
    (
        DB,
        "SELECT ha.table_set_consistency('written', 'strict'), ha.table_set_consistency('turns', 'strict', 'turns')",
    ),
    (FURTHER, "SELECT ha.set_consistency('strict')"),
];

fn of_release(plan: Plan, files: Vec<PathBuf>) -> Plan {
    plan.private_copies(Some(files))
        .with("ha.stream_compression", "on")
}

/// A group of three (n1 to n3) with backups, and two single nodes (n4, n5). All regions write to the same strict tables,
/// so the tokens move all the time.
pub(super) fn upgrade(stage: &Stage, release: &str) -> Result<()> {
    let files = release_files(release)?;
    let regions = region::start_as(stage, &[3, 1, 1], |plan| {
        with_routers_and_archive(of_release(plan, files))
    })?;
    let settings = starts_with(&regions, release)?;
    create_databases(&regions)?;
    let (group, single) = (&regions[0], regions[1].primary()?);
    command(group.primary()?, &["tls", "enable"])?;
    let (root, certificate) = (command(single, &["tls", "root"])?, certificate_of(single)?);
    let backup = first_backup(group.primary()?)?;
    let writers = (1..)
        .zip(&regions)
        .map(|(share, region)| Writer::start(region, share))
        .collect::<Result<Vec<_>>>()?;

    let mut rounds = 0;
    let turns = Turns::default().during(&regions, |turns| {
        // The node that is down may hold a token, so only the table without one is written meanwhile.
        let unsent = |primary: &Node| primary.exec("UPDATE keyless SET n = n");
        upgrade_from(release, stage, &regions, &DATABASES, unsent, |step| {
            rounds += 1;
            let progress = writers.iter().try_for_each(|writer| writer.wait_for_more(10));
            progress
                .and_then(|()| turns.wait_for_lap())
                .and_then(|()| all_change(&regions, rounds))
                .and_then(|()| all_verify_each_other(&regions))
                .with_context(|| format!("after {step}"))
        })
    })?;
    let acknowledged = finish(stage, writers)?;
    for (database, last) in turns {
        check_database(&regions, database, last, rounds * regions.len())?;
    }

    // The former key is in the backups.
    wait::until("the member has a new key", TIMEOUT, || {
        let is_new = certificate_of(single)? != certificate;
        Ok(Probe::when(is_new, "it has its former certificate"))
    })?;
    renew_certificates(&regions, &root)?;
    // This restores the old version's backup, and replays the WAL of both versions.
    run_job(group.primary()?, &format!("ha.backup_verify({backup})"))?;
    run_job(group.primary()?, "ha.backup_start()")?;
    sync_all(&regions)?;
    check_end(&regions, &acknowledged, &settings)
}

/// Connects the regions in both databases, and creates the tables.
fn create_databases(regions: &[Region]) -> Result<()> {
    for (here, from) in pairs(regions) {
        here.subscribe(from)?;
    }
    sync_all(regions)?;
    for region in regions {
        let node = region.primary()?;
        node.on("postgres").exec(&format!("CREATE DATABASE {FURTHER}"))?;
        let further = node.on(FURTHER);
        further.exec("CREATE EXTENSION pg_ha")?;
        further.exec(&format!(
            "SELECT ha.node_create('{}', {})",
            node.name,
            literal(&further.dsn())
        ))?;
    }
    for (here, from) in pairs(regions) {
        let from = from.primary()?;
        let dsn = literal(&from.on(FURTHER).dsn());
        let subscribe = format!("SELECT ha.sub_create('from_{}', {dsn})", from.name);
        here.primary()?.on(FURTHER).exec(&subscribe)?;
    }
    for (database, levels) in LEVELS {
        for statement in ["SELECT ha.set_schema_mode('automatic')", SCHEMA, levels] {
            regions[0].primary()?.on(database).exec(statement)?;
        }
        all_show(
            regions,
            database,
            "SELECT ha.write_set_of(to_regclass('turns')) IS NOT NULL",
            "t",
        )?;
    }
    Ok(())
}

/// Waits until the query gives these rows on the primary of each region.
fn all_show(regions: &[Region], database: &str, query: &str, wanted: &str) -> Result<()> {
    regions
        .iter()
        .try_for_each(|region| region.primary()?.on(database).eventually(query, wanted))
}

/// Each region in turn runs DDL in both databases, and updates a table without a key.
fn all_change(regions: &[Region], round: usize) -> Result<()> {
    for (index, region) in regions.iter().enumerate() {
        let changes = (round - 1) * regions.len() + index + 1;
        for database in DATABASES {
            let here = region.primary()?.on(database);
            here.exec(&format!("CREATE TABLE t{changes} (id serial PRIMARY KEY)"))?;
            here.exec("UPDATE keyless SET n = n + 1")?;
            all_show(
                regions,
                database,
                "TABLE keyless",
                &format!("{changes}\n{changes}"),
            )?;
        }
    }
    Ok(())
}

/// All regions have the same count of turns, at least the `last` that was acknowledged, and one table for each change.
fn check_database(regions: &[Region], database: &str, last: i64, changes: usize) -> Result<()> {
    let count = take_turn(&regions[0], database)?;
    ensure!(count > last, "{database} counts {count} turns after {last}");
    all_show(regions, database, "SELECT n FROM turns", &count.to_string())?;
    let state = "SELECT (SELECT count(*) FROM pg_tables WHERE tablename ~ '^t[0-9]+$'), \
                        (SELECT count(*) FROM ha.exceptions), extversion FROM pg_extension WHERE extname = 'pg_ha'";
    let wanted = format!("{changes} | 0 | {}", env!("CARGO_PKG_VERSION"));
    all_show(regions, database, state, &wanted)
}

fn take_turn(region: &Region, database: &str) -> Result<i64> {
    let here = region.primary()?.on(database);
    here.number("UPDATE turns SET n = n + 1 RETURNING n")
}

/// A client that increments one strict row of each database, in one region after another and without waiting for the
/// streams. It would get a number twice if a token moved without the changes before it.
#[derive(Default)]
struct Turns {
    stop: AtomicBool,
    /// How often it has been through all regions and databases without an error.
    laps: AtomicUsize,
    last_error: Mutex<String>,
}

impl Turns {
    /// Runs the client beside `work`. Returns the last number of each database.
    fn during(
        &self,
        regions: &[Region],
        work: impl FnOnce(&Self) -> Result<()>,
    ) -> Result<BTreeMap<&'static str, i64>> {
        thread::scope(|scope| {
            let client = scope.spawn(|| self.run(regions));
            let outcome = work(self);
            self.stop.store(true, Relaxed);
            let last = client.join().map_err(|_| anyhow!("the client panicked"))??;
            outcome.map(|()| last)
        })
    }

    fn run(&self, regions: &[Region]) -> Result<BTreeMap<&'static str, i64>> {
        let _sessions = SessionCacheGuard::new();
        let mut last = BTreeMap::new();
        while !self.stop.load(Relaxed) {
            let mut is_whole = true;
            for (region, database) in regions
                .iter()
                .flat_map(|region| DATABASES.map(|name| (region, name)))
            {
                match take_turn(region, database) {
                    Ok(number) => {
                        let before = last.insert(database, number).unwrap_or(0);
                        ensure_rows!(
                            number > before,
                            "{database} has lost an update: {number} follows {before}"
                        );
                    }
                    // Servers restart, so it is unknown whether this turn counts.
                    Err(error) => {
                        is_whole = false;
                        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) =
                            format!("{error:#}");
                    }
                }
                wait::pause(Duration::from_millis(20));
            }
            self.laps.fetch_add(usize::from(is_whole), Relaxed);
        }
        Ok(last)
    }

    /// Waits for a lap that begins after this call.
    fn wait_for_lap(&self) -> Result<()> {
        let wanted = self.laps.load(Relaxed) + 2;
        wait::until("all regions take turns in both databases", 2 * TIMEOUT, || {
            let error = self.last_error.lock().unwrap_or_else(PoisonError::into_inner);
            Ok(Probe::when(self.laps.load(Relaxed) >= wanted, error.as_str()))
        })
    }
}

/// Runs the `pg_ha` command of a node's own version against that node.
fn command(node: &Node, words: &[&str]) -> Result<String> {
    let mut command = node.install.command("pg_ha", None);
    trimmed_output(command.args(words).args(["-d", &node.dsn()]))
}

fn certificate_of(node: &Node) -> Result<String> {
    Ok(fs::read_to_string(node.data().join("pg_ha_tls/server.pem"))?)
}

/// All connection strings ask for verification, and all streams are encrypted.
fn all_verify_each_other(regions: &[Region]) -> Result<()> {
    let query = "SELECT (SELECT bool_and(dsn ~ 'verify-full') FROM ha.nodes), bool_and(ssl) \
                   FROM pg_stat_replication JOIN pg_stat_ssl USING (pid)";
    DATABASES
        .iter()
        .try_for_each(|database| all_show(regions, database, query, "t | t"))
}

/// The new version issues certificates with the authority that the old one has stored. The doctors verify them later.
fn renew_certificates(regions: &[Region], root: &str) -> Result<()> {
    let nodes = &regions[0].cluster().nodes;
    let old = nodes.iter().map(certificate_of).collect::<Result<Vec<_>>>()?;
    command(regions[0].primary()?, &["tls", "renew"])?;
    for (node, old) in nodes.iter().zip(old) {
        ensure!(
            certificate_of(node)? != old,
            "{} has its old certificate",
            node.name
        );
        ensure!(
            command(node, &["tls", "root"])? == root,
            "{} has another authority",
            node.name
        );
    }
    Ok(())
}

/// The subscriber is down while the provider is upgraded, so the new version decodes what the old one has logged.
pub(super) fn row_log(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(of_release(Plan::nodes(2), release_files("0.3.0")?), "")?;
    let (provider, subscriber) = (cluster.node(1)?, cluster.node(2)?);
    provider.exec("SELECT ha.set_schema_mode('automatic')")?;
    provider.exec("CREATE TABLE keyless AS SELECT n / 2 AS n, 'old' AS v FROM generate_series(2, 7) n")?;
    cluster.sync_all()?;
    subscriber.stop(Stop::Fast)?;
    provider.exec("UPDATE keyless SET v = 'new' WHERE n = 1; DELETE FROM keyless WHERE n = 2")?;
    upgrade_server(stage, provider)?;
    subscriber
        .install
        .replace_extension(&stage.install.extension_files()?)?;
    subscriber.start()?;
    for node in [provider, subscriber] {
        node.eventually(CATALOG_VERSION, PREVIOUS)?;
    }
    cluster.sync_all()?;
    let rows = "SELECT string_agg(n || v, ' ' ORDER BY n) FROM keyless";
    cluster.expect_all(rows, "1new 1new 3old 3old")
}
