//! Failure story: a cluster that runs an earlier release is upgraded as the manual says, and loses rows, stops replicating,
//! cannot fail over, or ends with other definitions than a new installation.

mod automatic;
mod catalog;
mod commands;
mod conflicts;
mod dormant;
mod fixtures;
mod outdated;
mod procedure;
mod purge;
mod routers;
mod sites;
mod strict;
mod synchronous;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use testkit::account::OTHER_USER;

use crate::harness::cluster::Plan;
use crate::harness::node::Node;
use crate::harness::region::{Region, Writer};
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

/// From this release an upgrade is rolling, and from earlier ones cold.
const PREVIOUS: &str = "0.8.0";
const RELEASES: [&str; 8] = [
    "0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", PREVIOUS,
];

const CONFLICTS: &str =
    "a group and its peers lose rows, counters, tombstones, quarantined changes or a backup";
const AUTOMATIC: &str =
    "in schema mode automatic, DDL, routers, backups, tombstone batches or large objects fail";
const STRICT: &str =
    "a cluster with strict tables, two databases and TLS loses an update, a token or its certificates";
const SYNCHRONOUS: &str = "a read misses a commit, private data leave their region, or a deleted row returns";
const SITES: &str = "a group on two sites loses a row, its votes, or the labels that keep private data in it";
const DORMANT: &str = "an upgrade wakes the multi-master of a lone group, or leaves one that cannot be woken";

/// A scenario that upgrades a cluster from a release.
macro_rules! from {
    ($release:expr, $name:literal, $story:expr, $run:path) => {
        Scenario::new($name, $story, |stage| $run(stage, $release))
            .needs(&[Need::Release($release)])
            .weight(3)
            .full_only()
    };
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "upgrade_catalog",
        "an updated extension differs from a new one, or lacks something that programs for the previous release use",
        catalog::updates,
    ),
    Scenario::new(
        "upgrade_state_directories",
        "the state directory of a release does not open, or its catalog is not updated",
        |stage| RELEASES.into_iter().try_for_each(|release| fixtures::opens(stage, release)),
    ),
    Scenario::new(
        "upgrade_blocked_catalog",
        "while a prepared transaction holds up the update of the catalog, another group misses a write, or nothing \
         can end that transaction",
        outdated::with_another_group,
    ),
    Scenario::new(
        "upgrade_blocked_lone_catalog",
        "an update of the catalog that fails stops the writes of a lone group, or its warnings are lost",
        outdated::alone,
    ),
    from!(
        "0.3.0",
        "upgrade_blocked_failover",
        "while its catalog stays outdated, a group with a witness cannot restart, add a standby or fail over",
        outdated::fails_over
    ),
    from!(
        "0.6.0",
        "upgrade_cold_forgotten_router",
        "a router that runs through a cold upgrade takes the commit that was under way for lost, or stores it again",
        routers::forgotten
    ),
    from!("0.1.0", "upgrade_cold_0_1", CONFLICTS, conflicts::upgrade),
    from!("0.2.0", "upgrade_cold_0_2", CONFLICTS, conflicts::upgrade),
    from!("0.3.0", "upgrade_cold_0_3", CONFLICTS, conflicts::upgrade),
    from!("0.4.0", "upgrade_cold_0_4", CONFLICTS, conflicts::upgrade),
    from!("0.5.0", "upgrade_cold_0_5", CONFLICTS, conflicts::upgrade),
    from!("0.6.0", "upgrade_cold_0_6", CONFLICTS, conflicts::upgrade),
    from!("0.7.0", "upgrade_cold_0_7", CONFLICTS, conflicts::upgrade),
    from!("0.2.0", "upgrade_cold_automatic", AUTOMATIC, automatic::upgrade),
    from!("0.3.0", "upgrade_cold_strict", STRICT, strict::upgrade),
    from!("0.4.0", "upgrade_cold_synchronous", SYNCHRONOUS, synchronous::upgrade),
    from!("0.4.0", "upgrade_cold_dormant", DORMANT, dormant::upgrade).run_by(OTHER_USER),
    from!("0.5.0", "upgrade_cold_sites", SITES, sites::upgrade),
    from!(PREVIOUS, "upgrade_rolling_conflicts", CONFLICTS, conflicts::upgrade),
    from!(PREVIOUS, "upgrade_rolling_automatic", AUTOMATIC, automatic::upgrade),
    from!(PREVIOUS, "upgrade_rolling_strict", STRICT, strict::upgrade),
    from!(PREVIOUS, "upgrade_rolling_synchronous", SYNCHRONOUS, synchronous::upgrade),
    from!(PREVIOUS, "upgrade_rolling_sites", SITES, sites::upgrade),
    Scenario::new(
        "upgrade_rolling_old_catalog",
        "a cluster whose previous release still ran on the catalog of 0.3.0 stops, or loses rows",
        |stage| conflicts::upgrade_through_previous(stage, "0.3.0"),
    )
    .needs(&[Need::Release("0.3.0"), Need::Release(PREVIOUS)])
    .weight(3)
    .full_only(),
    Scenario::new(
        "upgrade_routers",
        "a group is upgraded under load, and a client of a standalone router of either release loses a row or its session",
        routers::rolling,
    )
    .needs(&[Need::Release(PREVIOUS)])
    .weight(2)
    .full_only(),
    Scenario::new(
        "upgrade_row_log",
        "changes of a table without a key that 0.3.0 has logged are lost when the new version sends them",
        strict::row_log,
    )
    .needs(&[Need::Release("0.3.0")])
    .full_only(),
    Scenario::new(
        "upgrade_latest_commands",
        "a script for the previous release uses a command or an option that is gone",
        |stage| commands::are_kept(stage, PREVIOUS),
    )
    .needs(&[Need::Release(PREVIOUS)])
    .full_only(),
    Scenario::new(
        "record_state_directory",
        "no test: keeps the state directory of each release that has no fixture yet",
        |stage| RELEASES.into_iter().try_for_each(|release| fixtures::record(stage, release)),
    )
    .needs(&[Need::Release(PREVIOUS)])
    .named_only(),
];

const DB: &str = "demo";

const CATALOG_VERSION: &str = "SELECT extversion FROM pg_extension WHERE extname = 'pg_ha'";

fn lines(node: &Node, database: &str, query: &str) -> Result<BTreeSet<String>> {
    Ok(node
        .on(database)
        .rows(query)?
        .into_iter()
        .flatten()
        .flatten()
        .collect())
}

fn nothing_missing(what: &str, wanted: &BTreeSet<String>, found: &BTreeSet<String>) -> Result<()> {
    let missing: Vec<&str> = wanted.difference(found).map(String::as_str).collect();
    ensure!(missing.is_empty(), "{what} lacks:\n{}", missing.join("\n"));
    Ok(())
}

const SETTINGS: &str = "SELECT concat_ws(' ', name, vartype, unit, value)
    FROM pg_settings LEFT JOIN unnest(enumvals) value ON true WHERE name LIKE 'ha.%'";

/// Checks the version that the cluster runs, and returns its list of settings.
fn starts_with(regions: &[Region], release: &str) -> Result<BTreeSet<String>> {
    expect(regions, "SELECT extension_version FROM ha.node_info()", release)?;
    let mut settings = lines(regions[0].primary()?, DB, SETTINGS)?;
    // The changelog withdraws this value.
    settings.remove("ha.clock_skew_action enum warn");
    Ok(settings)
}

/// Routers on all nodes, and a WAL archive for the group of n1 to n3.
fn with_routers_and_archive(plan: Plan) -> Plan {
    with_archive(plan.with("ha.router", "transaction"))
}

fn with_archive(plan: Plan) -> Plan {
    (1..=3).fold(plan, |plan, number| {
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
    let new_defaults =
        "SELECT value FROM ha.config WHERE option IN ('isolated_start_delay', 'sync_strict') ORDER BY option";
    for region in regions {
        region.primary()?.eventually(new_defaults, "-1\nauto")?;
    }
    for region in regions {
        region.check(acknowledged)?;
        ensure_rows!(region.sum()? == regions[0].sum()?, "the regions differ");
        wait_healthy(region.primary()?)?;
    }
    let last = regions.last().context("no regions")?.primary()?;
    nothing_missing("the list of settings", settings, &lines(last, DB, SETTINGS)?)?;
    catalog::equals_new_installation(last)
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
