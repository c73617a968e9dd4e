//! Failure story: a cluster that runs an earlier release is upgraded node by node, as docs/guides/upgrade.md says, and loses rows,
//! stops replicating, cannot fail over, or ends with other definitions than a new installation.

mod automatic;
mod commands;
mod dormant;
mod purge;
mod routers;
mod sites;
mod strict;
mod synchronous;

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use testkit::account::OTHER_USER;

use crate::harness::cluster::Plan;
use crate::harness::group;
use crate::harness::install::private_copy::release_files;
use crate::harness::node::{Node, Stop};
use crate::harness::region::{self, Region, Writer};
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "upgrade_catalog",
        "an updated extension differs from a new one, or lacks something that programs for a release use",
        |stage| ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"].into_iter().try_for_each(|release| catalog(stage, release)),
    ),
    Scenario::new(
        "upgrade_rolling",
        "a group and its peers are upgraded from 0.1.0 under load, and rows, counters, tombstones or \
         quarantined changes are lost",
        rolling,
    )
    .needs(&[Need::Release("0.1.0")])
    .weight(2)
    .full_only(),
    Scenario::new(
        "upgrade_automatic",
        "a cluster in schema mode automatic is upgraded from 0.2.0 under load, and DDL, routers, backups, tombstone \
         batches or large objects fail",
        automatic::rolling,
    )
    .needs(&[Need::Release("0.2.0")])
    .weight(2)
    .full_only(),
    Scenario::new(
        "upgrade_strict",
        "a cluster with strict tables, two databases, TLS and backups is upgraded from 0.3.0 under load, and loses \
         an update, a token or its certificates",
        strict::rolling,
    )
    .needs(&[Need::Release("0.3.0")])
    .weight(3)
    .full_only(),
    Scenario::new(
        "upgrade_synchronous",
        "a cluster is upgraded from 0.4.0 under load, and a read misses a commit, private data leave their region, \
         or a deleted row returns",
        synchronous::rolling,
    )
    .needs(&[Need::Release("0.4.0")])
    .weight(3)
    .full_only(),
    Scenario::new(
        "upgrade_sites",
        "a group on two sites is upgraded from 0.5.0 under load, and loses a row, its votes, or the labels that keep \
         private data in it",
        sites::rolling,
    )
    .needs(&[Need::Release("0.5.0")])
    .weight(3)
    .full_only(),
    Scenario::new(
        "upgrade_routers",
        "a group is upgraded from 0.7.0 under load, and a client of a standalone router of either release loses a row \
         or its session",
        routers::rolling,
    )
    .needs(&[Need::Release("0.7.0")])
    .weight(2)
    .full_only(),
    Scenario::new(
        "upgrade_dormant",
        "an upgrade from 0.4.0 wakes the multi-master of a lone group, or leaves one that cannot be woken",
        dormant::rolling,
    )
    .needs(&[Need::Release("0.4.0")])
    .run_by(OTHER_USER)
    .full_only(),
    Scenario::new(
        "upgrade_row_log",
        "changes of a table without a key that 0.3.0 has logged are lost when the new version sends them",
        strict::row_log,
    )
    .needs(&[Need::Release("0.3.0")])
    .full_only(),
    Scenario::new(
        "upgrade_commands",
        "a script for an earlier release uses a command or an option that is gone",
        |stage| ["0.3.0", "0.4.0", "0.5.0"].into_iter().try_for_each(|release| commands::are_kept(stage, release)),
    )
    .needs(&[Need::Release("0.3.0"), Need::Release("0.4.0"), Need::Release("0.5.0")])
    .full_only(),
    Scenario::new(
        "upgrade_latest_commands",
        "a script for the latest release uses a command or an option that is gone",
        |stage| commands::are_kept(stage, "0.6.0"),
    )
    .needs(&[Need::Release("0.6.0")])
    .full_only(),
];

const DB: &str = "demo";

fn lines(node: &Node, database: &str, query: &str) -> Result<BTreeSet<String>> {
    Ok(node
        .on(database)
        .rows(query)?
        .into_iter()
        .flatten()
        .flatten()
        .collect())
}

/// One of the views of upgrade_catalog.sql.
fn describe(node: &Node, database: &str, view: &str) -> Result<BTreeSet<String>> {
    let views = include_str!("upgrade_catalog.sql");
    let found = lines(node, database, &format!("{views} SELECT line FROM {view}"))?;
    ensure!(found.len() > 500, "{view} has only {} lines", found.len());
    Ok(found)
}

fn nothing_missing(what: &str, wanted: &BTreeSet<String>, found: &BTreeSet<String>) -> Result<()> {
    let missing: Vec<&str> = wanted.difference(found).map(String::as_str).collect();
    ensure!(missing.is_empty(), "{what} lacks:\n{}", missing.join("\n"));
    Ok(())
}

/// The extension in `DB` equals a new installation.
fn equals_new_installation(node: &Node) -> Result<()> {
    node.on("postgres").exec("CREATE DATABASE fresh")?;
    node.on("fresh").exec("CREATE EXTENSION pg_ha")?;
    let fresh = describe(node, "fresh", "definitions")?;
    let updated = describe(node, DB, "definitions")?;
    nothing_missing("the updated extension", &fresh, &updated)?;
    nothing_missing("a new installation", &updated, &fresh)
}

fn catalog(stage: &Stage, release: &str) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1).private_copies(None))?;
    let node = cluster.node(1)?;
    // A package made by cargo-pgrx has no install scripts of earlier versions.
    let script = include_str!("../../../../sql/pg_ha--0.1.0.sql");
    node.install.add_extension_file("pg_ha--0.1.0.sql", script)?;
    cluster.create_database()?;
    node.exec(&format!("CREATE EXTENSION pg_ha VERSION '{release}'"))?;
    cluster.create_node(node)?;
    node.exec(RULES)?;
    if release != "0.1.0" {
        node.exec("SELECT ha.set_schema_mode('automatic')")?;
        node.exec("CREATE TABLE numbered (id serial PRIMARY KEY); SELECT ha.replicate_large_objects()")?;
        node.exec("SELECT lo_from_bytea(0, 'kept')")?;
    }
    let mut show_rules = SHOW_RULES.to_owned();
    if !["0.1.0", "0.2.0"].contains(&release) {
        node.exec("SELECT ha.table_set_consistency('numbered', 'strict', 'numbers')")?;
        show_rules += " UNION ALL SELECT (to_jsonb(w) - 'is_synchronous')::text FROM ha.write_sets w \
              UNION ALL SELECT ha.write_set_of('numbered')";
    }
    if !["0.1.0", "0.2.0", "0.3.0"].contains(&release) {
        node.exec(RESIDENCY)?;
        node.exec("SELECT ha.table_set_consistency('contested', 'eventual'); SELECT ha.set_consistency('synchronous')")?;
        show_rules += " UNION ALL SELECT ha.consistency() \
              UNION ALL SELECT concat_ws(' ', relation, ha.residency_of(relation)) FROM ha.tables \
              UNION ALL SELECT r::text FROM ha.residency_rules r UNION ALL SELECT s::text FROM ha.local_schemas s";
    }
    if ["0.5.0", "0.6.0"].contains(&release) {
        show_rules += &format!(" UNION ALL {}", sites::LABELS);
    }
    let mut contract = describe(node, DB, "contract")?;
    // Its keys confirm a guess. Four other columns stay readable.
    contract.remove("SELECT on ha.row_versions to pg_monitor");
    let rules = lines(node, DB, &show_rules)?;
    // With this publication, 0.1.0's event triggers fail on every ALTER TABLE.
    node.exec("CREATE PUBLICATION cdc FOR ALL TABLES")?;

    node.exec("ALTER EXTENSION pg_ha UPDATE")?;
    let version = node.text("SELECT extversion FROM pg_extension WHERE extname = 'pg_ha'")?;
    ensure!(version == env!("CARGO_PKG_VERSION"), "updated to {version}");
    nothing_missing("the SQL interface", &contract, &describe(node, DB, "contract")?)?;
    nothing_missing("the list of rules", &rules, &lines(node, DB, &show_rules)?)?;
    equals_new_installation(node)?;
    node.exec("SELECT ha.node_drop('n1'); DROP EXTENSION pg_ha")?;
    stage.release(&cluster);
    Ok(())
}

/// Tables for conflicts, tombstones and the quarantine, with a merge rule and a resolver function.
const RULES: &str = "
    CREATE TABLE contested (id int PRIMARY KEY, writer text, best int NOT NULL DEFAULT 0);
    CREATE TABLE checked (id int PRIMARY KEY, amount int);
    CREATE TABLE resolved (id int PRIMARY KEY, rank int);
    CREATE FUNCTION higher_rank(text, l jsonb, timestamptz, name, r jsonb, timestamptz, name) RETURNS text
        IMMUTABLE RETURN CASE WHEN r -> 'rank' > l -> 'rank' THEN 'apply_remote' ELSE 'keep_local' END;
    SELECT ha.repset_add_table('default', t) FROM unnest('{contested,checked,resolved}'::regclass[]) t;
    SELECT ha.column_set_merge('contested', 'best', 'max');
    SELECT ha.table_set_conflict('resolved', 'insert_exists', 'public.higher_rank');
    SELECT ha.table_set_conflict('resolved', 'update_origin_differs', 'last_update_wins')";

/// A local schema, and a table with a row filter and a column list.
const RESIDENCY: &str = "
    CREATE SCHEMA personal; SELECT ha.schema_set_residency('personal', 'local');
    CREATE TABLE personal.addresses (street text);
    CREATE TABLE people (id int PRIMARY KEY, card text); SELECT ha.table_set_consistency('people', 'eventual');
    SELECT ha.table_set_residency('people', 'shared', row_filter => 'id > 0', columns => '{id}')";

const SHOW_RULES: &str = "SELECT r::text FROM ha.conflict_resolvers r
    UNION ALL SELECT r::text FROM ha.column_merge_rules r
    UNION ALL SELECT r::text FROM ha.replication_set_tables r
    UNION ALL SELECT r::text FROM ha.rules_of('{}') r";

const SETTINGS: &str = "SELECT concat_ws(' ', name, vartype, unit, value)
    FROM pg_settings LEFT JOIN unnest(enumvals) value ON true WHERE name LIKE 'ha.%'";

/// A group of three (n1 to n3) and two single nodes (n4, n5) in a mesh.
fn rolling(stage: &Stage) -> Result<()> {
    let release = release_files("0.1.0")?;
    let regions = region::start_as(stage, &[3, 1, 1], |plan| plan.private_copies(Some(release)))?;
    let settings = starts_with(&regions, "0.1.0")?;
    for region in &regions {
        region.primary()?.exec(RULES)?;
    }
    for (here, from) in pairs(&regions) {
        here.subscribe(from)?;
    }
    let writers = (1..)
        .zip(&regions)
        .map(|(share, region)| Writer::start(region, share))
        .collect::<Result<Vec<_>>>()?;
    let stored = store_state(&regions)?;
    let mut round = 0;
    upgrade_in_turn(stage, &regions, &[DB], |step| {
        round += 1;
        let progress = writers.iter().try_for_each(|writer| writer.wait_for_more(10));
        progress
            .and_then(|()| conflict(&regions, round))
            .with_context(|| format!("after {step}"))
    })?;
    let acknowledged = finish(stage, writers)?;
    use_stored_state(&regions, &stored)?;
    check_end(&regions, &acknowledged, &settings)
}

/// Checks the version that the cluster runs, and returns its list of settings.
fn starts_with(regions: &[Region], release: &str) -> Result<BTreeSet<String>> {
    expect(regions, "SELECT extension_version FROM ha.node_info()", release)?;
    lines(regions[0].primary()?, DB, SETTINGS)
}

/// Upgrades one server at a time, with changes of primary between the versions. Calls `all_write` after each step.
/// The first region is a group of three. Any others are single nodes, of which the last keeps the old version longest.
fn upgrade_in_turn(
    stage: &Stage,
    regions: &[Region],
    databases: &[&str],
    mut all_write: impl FnMut(&str) -> Result<()>,
) -> Result<()> {
    let (group, peers) = regions.split_first().context("no regions")?;
    let (early, late) = peers.split_at(peers.len().saturating_sub(1));
    let &[n1, n2, n3] = group.nodes()?.as_slice() else {
        bail!("three members were asked for")
    };
    // A lone group has no logical slots.
    let wait_copied = || match peers {
        [] => Ok(()),
        _ => group.wait_copied(),
    };
    all_write("the start")?;

    let upgrade = |node: &Node| upgrade_server(stage, node);
    let update_catalogs = |node: &Node| {
        let update = |database: &&str| node.on(database).exec("ALTER EXTENSION pg_ha UPDATE");
        databases.iter().try_for_each(update)
    };
    for peer in early {
        upgrade(peer.first_member()?)?;
    }
    upgrade(n2)?;
    group.wait_complete()?;
    all_write("the upgrade of the first servers")?;

    group::switch_over(group.primary()?, n2)?;
    group.primary_except(Some(n1))?;
    group.wait_complete()?;
    all_write("a switchover from the old version to the new")?;

    // Only members with the old version are left to elect a primary.
    wait_copied()?;
    n2.kill_server()?;
    group.primary_except(Some(n2))?;
    n2.start()?;
    group.wait_complete()?;
    all_write("a failover from the new version to the old")?;

    let last = group.primary()?;
    upgrade(if last.number == n1.number { n3 } else { n1 })?;
    group.wait_complete()?;
    wait_copied()?;
    last.stop(Stop::Immediate)?;
    group.primary_except(Some(last))?;
    last.install
        .replace_extension(&stage.install.extension_files()?)?;
    last.start()?;
    group.wait_complete()?;
    all_write("a failover from the old version to the new")?;

    for region in [group].into_iter().chain(early) {
        update_catalogs(region.primary()?)?;
    }
    all_write("the update of the first catalogs")?;
    for peer in late {
        let node = peer.first_member()?;
        node.rows("SELECT * FROM ha.doctor()")?;
        upgrade(node)?;
        update_catalogs(node)?;
        all_write("the last upgrade")?;
    }
    Ok(())
}

fn upgrade_server(stage: &Stage, node: &Node) -> Result<()> {
    node.install
        .replace_extension(&stage.install.extension_files()?)?;
    node.restart()
}

/// Routers on all nodes, and a WAL archive for the group of n1 to n3.
fn with_routers_and_archive(plan: Plan) -> Plan {
    (1..=3).fold(plan.with("ha.router", "transaction"), |plan, number| {
        plan.node(number, |spec| {
            spec.settings.push(("archive_mode".to_owned(), "on".to_owned()))
        })
    })
}

fn first_backup(primary: &Node) -> Result<String> {
    let repository = primary.directory.with_file_name("repository");
    primary.install.private_directory(&repository)?;
    let location = literal(&repository.display().to_string());
    primary.exec(&format!(
        "SELECT ha.backup_configure('directory', {location}, NULL, verify_schedule => NULL)"
    ))?;
    run_job(primary, "ha.backup_start()")
}

/// Starts a backup or a verification, waits for its success, and returns the backup's id.
fn run_job(primary: &Node, call: &str) -> Result<String> {
    let id = primary.text(&format!("SELECT {call}"))?;
    wait::until(&format!("{call} has succeeded"), 2 * TIMEOUT, || {
        let done = primary.text(&format!("SELECT ha.backup_wait({id}, '1 s')"))?;
        Ok(Probe::when(
            done == "t",
            sql::show(&primary.rows("TABLE ha.backups")?),
        ))
    })?;
    Ok(id)
}

/// Ends the writers, and returns the rows that were acknowledged.
fn finish(stage: &Stage, writers: Vec<Writer>) -> Result<BTreeSet<i64>> {
    let mut acknowledged = BTreeSet::new();
    for writer in writers {
        acknowledged.extend(writer.finish()?);
    }
    stage.measured(format!("{} rows acknowledged", acknowledged.len()));
    Ok(acknowledged)
}

fn check_end(regions: &[Region], acknowledged: &BTreeSet<i64>, settings: &BTreeSet<String>) -> Result<()> {
    for region in regions {
        region.check(acknowledged)?;
        ensure_rows!(region.sum()? == regions[0].sum()?, "the regions differ");
        wait_healthy(region.primary()?)?;
    }
    let last = regions.last().context("no regions")?.primary()?;
    nothing_missing("the list of settings", settings, &lines(last, DB, SETTINGS)?)?;
    equals_new_installation(last)
}

fn pairs(regions: &[Region]) -> impl Iterator<Item = (&Region, &Region)> {
    let all = regions
        .iter()
        .flat_map(|here| regions.iter().map(move |from| (here, from)));
    all.filter(|(here, from)| !std::ptr::eq(*here, *from))
}

fn sync_all(regions: &[Region]) -> Result<()> {
    pairs(regions).try_for_each(|(here, from)| here.sync(from))
}

fn expect(regions: &[Region], query: &str, wanted: &str) -> Result<()> {
    for region in regions {
        let node = region.primary()?;
        let found = sql::show(&node.rows(query)?);
        ensure!(
            found == wanted,
            "{} has {found:?}, not {wanted:?}: {query}",
            node.name
        );
    }
    Ok(())
}

/// Runs one transaction in each region, none of which sees the others, and commits them in order.
fn concurrently(regions: &[Region], statement: impl Fn(usize) -> String) -> Result<()> {
    let mut sessions = Vec::new();
    for (index, region) in regions.iter().enumerate() {
        let mut session = region.primary()?.session()?;
        session.exec(&format!("BEGIN; {}", statement(index)))?;
        sessions.push(session);
    }
    sessions
        .iter_mut()
        .try_for_each(|session| session.exec("COMMIT"))?;
    sync_all(regions)
}

/// All regions insert the same keys. The last commit wins, except where a merge rule or the resolver decides.
fn conflict(regions: &[Region], round: usize) -> Result<()> {
    concurrently(regions, |index| {
        let value = 10 - index;
        format!(
            "INSERT INTO contested VALUES ({round}, 'region {index}', {value});
             INSERT INTO resolved VALUES ({round}, {value})"
        )
    })?;
    let query =
        format!("SELECT writer, best, rank FROM contested JOIN resolved USING (id) WHERE id = {round}");
    expect(regions, &query, "region 2 | 10 | 10")
}

const CONFLICTS: &str = "SELECT c::text FROM ha.conflicts c WHERE relation = 'contested'::regclass";

/// Leaves in the group, under 0.1.0: conflict history, and a quarantined update of a row that is deleted afterwards.
/// Only the tombstone keeps a retry from restoring that row. Returns the conflict history.
fn store_state(regions: &[Region]) -> Result<BTreeSet<String>> {
    let (here, there) = (regions[0].primary()?, regions[1].primary()?);
    conflict(regions, 0)?;
    here.exec(
        "ALTER TABLE checked ADD CONSTRAINT small CHECK (amount < 100); INSERT INTO checked VALUES (1, 1)",
    )?;
    sync_all(regions)?;
    there.exec("UPDATE checked SET amount = 100 WHERE id = 1")?;
    there.exec("INSERT INTO checked VALUES (2, 200)")?;
    sync_all(regions)?;
    here.exec("DELETE FROM checked WHERE id = 1")?;
    sync_all(regions)?;
    expect(&regions[..1], STORED, "2 | 1")?;
    let conflicts = lines(here, DB, CONFLICTS)?;
    ensure!(!conflicts.is_empty(), "no conflict was recorded");
    Ok(conflicts)
}

const STORED: &str = "SELECT (SELECT count(*) FROM ha.exceptions WHERE state = 'pending'),
    (SELECT count(*) FROM ha.dead_rows WHERE relation = 'checked'::regclass)";

fn use_stored_state(regions: &[Region], conflicts: &BTreeSet<String>) -> Result<()> {
    let here = regions[0].primary()?;
    nothing_missing("ha.conflicts", conflicts, &lines(here, DB, CONFLICTS)?)?;
    expect(&regions[..1], STORED, "2 | 1")?;
    here.exec("ALTER TABLE checked DROP CONSTRAINT small")?;
    expect(&regions[..1], "SELECT ok FROM ha.exception_retry()", "t\nt")?;
    sync_all(regions)?;
    expect(regions, "SELECT id, amount FROM checked", "2 | 200")
}

/// Waits until `ha.doctor()` finds nothing.
pub(super) fn wait_healthy(node: &Node) -> Result<()> {
    wait::until(
        &format!("ha.doctor() finds nothing on {}", node.name),
        TIMEOUT,
        || {
            let findings = node.rows("SELECT check_name, found FROM ha.doctor() WHERE NOT ok")?;
            Ok(Probe::when(findings.is_empty(), sql::show(&findings)))
        },
    )
}
