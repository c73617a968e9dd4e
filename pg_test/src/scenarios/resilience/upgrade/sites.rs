//! The upgrade of a cluster that uses what 0.5.0 added: a group on two sites, and residency rules as security labels.

use anyhow::{Context, Result, ensure};
use testkit::command;

use super::procedure::{restart_all, upgrade_server};
use super::{DB, PREVIOUS, check_end, expect, finish, lines, pairs, starts_with, sync_all};
use crate::harness::group;
use crate::harness::install::private_copy::release_files;
use crate::harness::node::Node;
use crate::harness::region::{self, Region, Writer};
use crate::runner::scenario::Stage;

const SCHEMA: &str = "
    CREATE TABLE accounts (id serial PRIMARY KEY, secret text);
    CREATE SCHEMA personal;
    SELECT ha.table_set_residency('accounts', 'shared', columns => '{id}');
    SELECT ha.schema_set_residency('personal', 'local')";

pub(super) const LABELS: &str = "SELECT objname || ' ' || label FROM pg_seclabels WHERE provider = 'pg_ha'";

const VOTERS: &str = "SELECT string_agg(node_name, ' ' ORDER BY node_name) FROM ha.status
                       WHERE votes AND group_name = (SELECT group_name FROM ha.status WHERE is_local)";

/// A group with n1 and n2 in the east and n3 and n4 in the west, and the single node n5. In a rolling upgrade the
/// west comes first, and the primary moves between the sites in both directions while they run different versions.
pub(super) fn upgrade(stage: &Stage, release: &str) -> Result<()> {
    let files = release_files(release)?;
    let regions = region::start_as(stage, &[4, 1], |plan| plan.private_copies(Some(files)))?;
    let settings = starts_with(&regions, release)?;
    let (sites, peer) = (&regions[0], regions[1].first_member()?);
    let [n1, n2, n3, n4] = <[&Node; 4]>::try_from(sites.nodes()?)
        .ok()
        .context("four members")?;
    for (node, site) in [(n1, "east"), (n2, "east"), (n3, "west"), (n4, "west")] {
        n1.exec(&format!(
            "SELECT ha.node_set('{}', 'region', '{site}')",
            node.name
        ))?;
    }
    n1.exec("SELECT ha.config_set('failover_scope', 'region')")?;
    for (here, from) in pairs(&regions) {
        here.subscribe(from)?;
    }
    sync_all(&regions)?;
    n1.exec("SELECT ha.set_schema_mode('automatic')")?;
    n1.exec(SCHEMA)?;
    let writers = (1..)
        .zip(&regions)
        .map(|(share, region)| Writer::start(region, share))
        .collect::<Result<Vec<_>>>()?;

    let mut round = 0;
    let mut check = |step: &str, voters: &str| {
        round += 1;
        let run = || {
            writers.iter().try_for_each(|writer| writer.wait_for_more(10))?;
            let primary = sites.primary()?;
            primary.eventually(VOTERS, voters)?;
            primary.eventually("SELECT count(*) FROM ha.status WHERE state = 'streaming'", "3")?;
            sites.wait_copied()?;
            keep_private(&regions, round)
        };
        run().with_context(|| format!("after {step}"))
    };
    check("the start", "n1 n2")?;
    // After a cold upgrade, the steps below are only restarts and switches.
    if release != PREVIOUS {
        restart_all(stage, &regions, &[DB])?;
        check("the cold upgrade", "n1 n2")?;
    }
    for node in [n4, n3] {
        upgrade_server(stage, node)?;
    }
    check("the upgrade of the west", "n1 n2")?;
    group::switch_over(n1, n3)?;
    check("a switch of sites from the old version to the new", "n3 n4")?;
    upgrade_server(stage, n2)?;
    check("the upgrade of a member in the east", "n3 n4")?;
    group::switch_over(n3, n1)?;
    check("a switch of sites from the new version to the old", "n1 n2")?;
    group::switch_over(n1, n2)?;
    upgrade_server(stage, n1)?;
    check("the upgrade of the last member", "n1 n2")?;
    n2.exec("ALTER EXTENSION pg_ha UPDATE")?;
    check("the update of the group's catalog", "n1 n2")?;
    upgrade_server(stage, peer)?;
    regions[1].primary()?.exec("ALTER EXTENSION pg_ha UPDATE")?;
    check("the last upgrade", "n1 n2")?;
    let acknowledged = finish(stage, writers)?;

    let dump = command::run(
        n2.client("pg_dump")
            .args(["--schema-only", "--table=personal.notes1", DB]),
    )?;
    ensure!(
        dump.contains("SECURITY LABEL FOR pg_ha"),
        "a dump lacks the label that {release} wrote: {dump}"
    );
    check_end(&regions, &acknowledged, &settings)
}

/// The groups take turns to add a table that a label makes local, and one in the local schema. Both must then have the same
/// labels, all shared rows, and only their own private data.
fn keep_private(regions: &[Region], round: usize) -> Result<()> {
    regions[round % 2].primary()?.exec(&format!(
        "CREATE TABLE own{round} (secret text); SECURITY LABEL FOR pg_ha ON TABLE own{round} IS 'local';
         CREATE TABLE personal.notes{round} (secret text)"
    ))?;
    sync_all(regions)?;
    for region in regions {
        region.primary()?.exec(&format!(
            "INSERT INTO own{round} VALUES ('mine'); INSERT INTO personal.notes{round} VALUES ('mine');
             INSERT INTO accounts (secret) VALUES ('mine')"
        ))?;
    }
    sync_all(regions)?;
    let counts = format!(
        "SELECT (SELECT count(*) FROM own{round}), (SELECT count(*) FROM personal.notes{round}), count(*), count(secret) \
           FROM accounts"
    );
    expect(regions, &counts, &format!("1 | 1 | {} | {round}", 2 * round))?;
    let labels = |index: usize| lines(regions[index].primary()?, DB, LABELS);
    let (here, there) = (labels(0)?, labels(1)?);
    ensure!(
        here == there && here.len() == 2 + 2 * round,
        "the labels are {here:?} and {there:?}"
    );
    Ok(())
}
