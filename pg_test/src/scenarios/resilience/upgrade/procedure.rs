//! The two ways to upgrade a cluster: one server at a time from the previous release, and all at once from an earlier one.
//!
//! The first region is a group. Any others are single nodes. Each way calls `all_write` after each of its steps, and
//! `unsent` with the group's primary while the last node is down.

use anyhow::{Context, Result, bail};

use super::{CATALOG_VERSION, PREVIOUS};
use crate::harness::group;
use crate::harness::node::{Node, Stop};
use crate::harness::region::Region;
use crate::runner::scenario::Stage;

/// Upgrades in the way that the manual has for the cluster's release.
pub(super) fn upgrade_from(
    release: &str,
    stage: &Stage,
    regions: &[Region],
    databases: &[&str],
    unsent: impl Fn(&Node) -> Result<()>,
    all_write: impl FnMut(&str) -> Result<()>,
) -> Result<()> {
    if release == PREVIOUS {
        rolling(stage, regions, databases, unsent, all_write)
    } else {
        cold(stage, regions, databases, unsent, all_write)
    }
}

/// Stops all servers, installs, and starts them. The new library decodes what the last node has missed.
fn cold(
    stage: &Stage,
    regions: &[Region],
    databases: &[&str],
    unsent: impl Fn(&Node) -> Result<()>,
    mut all_write: impl FnMut(&str) -> Result<()>,
) -> Result<()> {
    let (group, peers) = regions.split_first().context("no regions")?;
    all_write("the start")?;
    if let Some(last) = peers.last() {
        last.first_member()?.stop(Stop::Immediate)?;
        unsent(group.primary()?)?;
    }
    restart_all(stage, regions, databases)?;
    group.wait_complete()?;
    all_write("the automatic update of the catalogs")?;

    wait_copied(regions)?;
    let first = group.primary()?;
    first.kill_server()?;
    group.primary_except(Some(first))?;
    first.start()?;
    group.wait_complete()?;
    for region in regions {
        update_catalogs(region, databases)?;
    }
    all_write("a failover, and the owner's update of the catalogs")
}

/// Stops each server that runs, starts all on the current library, and waits until they have updated their catalogs.
pub(super) fn restart_all(stage: &Stage, regions: &[Region], databases: &[&str]) -> Result<()> {
    let cluster = regions.first().context("no regions")?.cluster();
    cluster.on_all(|node| {
        if node.is_running() {
            node.stop(Stop::Fast)
        } else {
            Ok(())
        }
    })?;
    for node in &cluster.nodes {
        install_current(stage, node)?;
    }
    cluster.on_all(Node::start)?;
    for region in regions {
        for database in databases {
            region
                .primary()?
                .on(database)
                .eventually(CATALOG_VERSION, PREVIOUS)?;
        }
    }
    Ok(())
}

/// Upgrades one server at a time, with changes of primary between the versions. The group has three members. The last
/// node keeps the old version longest.
pub(super) fn rolling(
    stage: &Stage,
    regions: &[Region],
    databases: &[&str],
    unsent: impl Fn(&Node) -> Result<()>,
    mut all_write: impl FnMut(&str) -> Result<()>,
) -> Result<()> {
    let (group, peers) = regions.split_first().context("no regions")?;
    let (early, late) = peers.split_at(peers.len().saturating_sub(1));
    let &[n1, n2, n3] = group.nodes()?.as_slice() else {
        bail!("three members were asked for")
    };
    all_write("the start")?;

    let upgrade = |node: &Node| upgrade_server(stage, node);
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
    wait_copied(regions)?;
    n2.kill_server()?;
    group.primary_except(Some(n2))?;
    n2.start()?;
    group.wait_complete()?;
    all_write("a failover from the new version to the old")?;

    let last = group.primary()?;
    upgrade(if last.number == n1.number { n3 } else { n1 })?;
    group.wait_complete()?;
    wait_copied(regions)?;
    last.stop(Stop::Immediate)?;
    group.primary_except(Some(last))?;
    install_current(stage, last)?;
    last.start()?;
    group.wait_complete()?;
    all_write("a failover from the old version to the new")?;

    for region in [group].into_iter().chain(early) {
        update_catalogs(region, databases)?;
    }
    all_write("the update of the first catalogs")?;
    for peer in late {
        let node = peer.first_member()?;
        node.rows("SELECT * FROM ha.doctor()")?;
        node.stop(Stop::Fast)?;
        unsent(group.primary()?)?;
        install_current(stage, node)?;
        node.start()?;
        update_catalogs(peer, databases)?;
        all_write("the last upgrade")?;
    }
    Ok(())
}

/// A lone group has no logical slots.
fn wait_copied(regions: &[Region]) -> Result<()> {
    match regions {
        [group, _, ..] => group.wait_copied(),
        _ => Ok(()),
    }
}

fn update_catalogs(region: &Region, databases: &[&str]) -> Result<()> {
    for database in databases {
        let here = region.primary()?.on(database);
        // Otherwise this would race with the automatic update of an outdated catalog.
        here.eventually(CATALOG_VERSION, PREVIOUS)?;
        here.exec("ALTER EXTENSION pg_ha UPDATE")?;
    }
    Ok(())
}

pub(super) fn install_current(stage: &Stage, node: &Node) -> Result<()> {
    node.install.replace_extension(&stage.install.extension_files()?)
}

pub(super) fn upgrade_server(stage: &Stage, node: &Node) -> Result<()> {
    install_current(stage, node)?;
    node.restart()
}
