//! Failure story: restored groups stop at different moments and have half of a transfer; or a restored copy uses the
//! addresses and passwords in its data, and writes to the live cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::REAL_CITUS;
use super::bank::{self, Transfers};
use super::site::{Host, Site};
use crate::harness::wait;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "shard_restore",
    "a restored cluster has half of a transfer, or connects to the live one",
    |stage| Site::run(stage, "c1 a1 b1 rc ra rb", |site| restore(stage, site)),
)
.needs(REAL_CITUS)
.weight(2)
.full_only()];

fn restore(stage: &Stage, site: &Site<'_>) -> Result<()> {
    site.take_backups();
    site.set_up("cab")?;
    let transfers = Transfers::start(site, 4)?;
    stage.measured(beside_live(site, &transfers, "cab")?);
    transfers.undisturbed_by("the restore")?;
    stage.measured(transfers.finish(site, "cab")?);
    Ok(())
}

/// Makes a restore point under load, and restores each group `x` to it on host `rx`. Returns a summary.
pub(super) fn beside_live(site: &Site<'_>, transfers: &Transfers, groups: &str) -> Result<String> {
    for group in groups.chars() {
        site.primary(group)?.run(&["backup"])?;
    }
    let live = site.primary('c')?;
    transfers.await_all()?;
    let before = transfers.acknowledged();
    live.run(&["restore-point", "before_release"])?;
    let first_after = transfers.next();
    live.eventually(
        "SELECT archived FROM ha.restore_points WHERE name = 'before_release'",
        "t",
    )?;
    // The archives go on past the point.
    transfers.await_all()?;
    live.run(&["restore-point", "after_release"])?;
    live.eventually(
        "SELECT archived FROM ha.restore_points WHERE name = 'after_release'",
        "t",
    )?;
    let listed = live.run(&["backup", "list"])?;
    ensure!(
        listed.contains("the newest is pg_ha_") && !listed.contains("Any time"),
        "the list does not name a restore point: {listed}"
    );
    let time = live.sql("SELECT created_at + '1 ms' FROM ha.restore_points WHERE name = 'before_release'")?;

    let mut copies = Vec::new();
    for group in groups.chars() {
        let copy = site.host(&format!("r{group}"))?;
        let mut command = copy.pg_ha(&["restore", "--from", &site.backup_location(group), "-D"]);
        command.arg(copy.data()).args(["--port", &copy.port.to_string()]);
        // Both kinds of target must choose the same point.
        match group {
            'a' => command.args(["--target-time", &time]),
            _ => command.args(["--target-name", "before_release"]),
        };
        trimmed_output(&mut command)?;
        copies.push(copy);
    }
    let coordinator = site.host("rc")?;
    for copy in &copies {
        for statement in ["UPDATE accounts SET balance = 0", "SELECT count(*) FROM accounts"] {
            ensure!(
                copy.sql(statement).is_err(),
                "{} is not isolated: it ran {statement}",
                copy.name
            );
        }
        // It may fail. It must not touch the live cluster's prepared transactions.
        let _refused = copy.sql("SELECT recover_prepared_transactions()");
    }
    wait::holds(
        "no copy contacts the live cluster",
        Duration::from_secs(3),
        || no_contact(site, groups, &copies),
    )?;

    coordinator.set_up(&["init", "--sharded"], None)?;
    for copy in copies.iter().filter(|copy| copy.name != "rc") {
        ensure!(
            coordinator.sql("SELECT count(*) FROM accounts").is_err(),
            "the cluster is open before {} is attached",
            copy.name
        );
        copy.set_up(&["shard", "add"], Some(coordinator))?;
    }
    for copy in &copies {
        copy.eventually("SELECT DISTINCT state FROM ha.status_shard_groups", "active")?;
        copy.eventually("SELECT gid FROM pg_prepared_xacts", "(no rows)")?;
    }
    let mut owner = site.owner(coordinator)?.session()?;
    let restored = bank::audit(&mut owner)?;
    let lost: BTreeSet<&i64> = before.difference(&restored).collect();
    ensure_rows!(
        lost.is_empty(),
        "transfers from before the point are missing: {lost:?}"
    );
    ensure!(
        restored.last() < Some(&first_after),
        "transfer {:?} began after the point",
        restored.last()
    );
    // If this reached the live cluster, its final audit would fail.
    owner.exec("UPDATE accounts SET balance = 0")?;
    owner.exec("ALTER TABLE legs ADD note text")?;
    no_contact(site, groups, &copies)?;
    Ok(format!("{} transfers restored", restored.len()))
}

fn no_contact(site: &Site<'_>, groups: &str, copies: &[&Host<'_>]) -> Result<()> {
    for live in groups.chars().flat_map(|group| site.data_members(group)) {
        let log = live.log()?;
        let is_logged = |address: &str| log.contains(&format!("connection received: host={address} "));
        ensure!(
            is_logged("127.0.0.1") || is_logged(&live.address),
            "{} logs no connections",
            live.name
        );
        for copy in copies {
            ensure!(
                !is_logged(&copy.address),
                "{} has connected to {}",
                copy.name,
                live.name
            );
        }
    }
    Ok(())
}
