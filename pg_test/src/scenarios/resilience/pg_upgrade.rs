//! Failure story: pg_upgrade rejects a cluster with pg_ha, or a group that is upgraded and created again in SQL
//! cannot fail over, or no longer replicates with its peer.

use std::fs;

use anyhow::{Context, Result, bail, ensure};

use super::upgrade::wait_healthy;
use crate::harness::group;
use crate::harness::install::run;
use crate::harness::node::{Node, Stop};
use crate::harness::region::{self, Writer};
use crate::harness::sql::literal;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::REMOVE_INTERNAL_OPTIONS;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "pg_upgrade_group",
    "a group with a peer cannot go through pg_upgrade, or loses its rules, triggers or failover",
    group_with_peer,
)
.weight(2)
.full_only()];

const DB: &str = "demo";

const RESOLVER: &str = "
    CREATE FUNCTION keep(text, jsonb, timestamptz, name, jsonb, timestamptz, name) RETURNS text RETURN 'keep_local';
    SELECT ha.table_set_conflict('written', 'insert_exists', 'public.keep')";

/// Gives the link role what pg_rewind needs, which pg_upgrade loses.
const GRANT: &str =
    "GRANT EXECUTE ON FUNCTION pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean),
    pg_read_binary_file(text), pg_read_binary_file(text, bigint, bigint, boolean) TO ha_replication";

fn group_with_peer(stage: &Stage) -> Result<()> {
    // Without a newer version at hand, pg_upgrade does the same work from one version to itself.
    let newer = stage.install.other.as_ref();
    let target = newer
        .filter(|other| other.major > stage.install.major)
        .unwrap_or(&stage.install);
    stage.measured(format!("from {} to {}", stage.install.major, target.major));
    let regions = region::start_as(stage, &[3, 1], |plan| plan.private_copies(None))?;
    let [group, peer] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    let members = group.nodes()?;
    let (primary, standbys) = members.split_first().context("no members")?;
    let other = peer.first_member()?;
    for node in [primary, &other] {
        node.exec(RESOLVER)?;
    }
    let connect = || group.subscribe(peer).and_then(|()| peer.subscribe(group));
    let sync = || group.sync(peer).and_then(|()| peer.sync(group));
    let write = |shares: [i64; 2]| -> Result<Vec<i64>> {
        let writers = [Writer::start(group, shares[0])?, Writer::start(peer, shares[1])?];
        let mut acknowledged = Vec::new();
        for writer in writers {
            writer.wait_for_more(20)?;
            acknowledged.extend(writer.finish()?);
        }
        sync()?;
        Ok(acknowledged)
    };
    primary.exec("CREATE TABLE own (id int); SELECT ha.table_set_residency('own', 'local')")?;
    connect()?;
    let mut acknowledged = write([1, 2])?;

    primary.exec("SELECT ha.sub_drop('from_n4')")?;
    other.exec("SELECT ha.sub_drop('from_n1')")?;
    other.exec("SELECT ha.node_drop('n1')")?;
    let databases = primary.rows("SELECT datname FROM pg_database WHERE datallowconn")?;
    for database in databases.iter().flatten().flatten() {
        primary.on(database).exec(REMOVE_INTERNAL_OPTIONS)?;
    }
    primary.exec("SELECT ha.pause()")?;
    for node in &members {
        node.stop(Stop::Fast)?;
    }
    for node in &members {
        fs::remove_dir_all(node.directory.join("data.ha"))?;
        node.install.use_programs_of(target)?;
    }
    upgrade(stage, primary)?;
    primary.start()?;
    primary.exec("SELECT ha.node_drop(node_name, true) FROM ha.nodes")?;
    primary.exec(GRANT)?;
    primary.exec(&format!(
        "SELECT ha.node_create('n1', {})",
        literal(&primary.dsn())
    ))?;
    for standby in standbys {
        group::register(primary, standby, DB)?;
        standby.copy_from(primary)?;
        standby.start()?;
    }
    group.wait_complete()?;
    connect()?;

    let resolver = primary.text("SELECT function::regproc FROM ha.conflict_resolvers")?;
    ensure!(resolver == "keep", "the resolver is {resolver}");
    primary.expect(
        "SELECT relation, is_local, label FROM ha.residency_rules FULL JOIN pg_seclabel ON objoid = relation",
        "own | t | local",
    )?;
    acknowledged.extend(write([3, 4])?);
    group.wait_copied()?;
    primary.kill_server()?;
    group.primary_except(Some(primary))?;
    primary.start()?;
    group.wait_complete()?;
    acknowledged.extend(write([5, 6])?);
    for region in &regions {
        region.check(&acknowledged.iter().copied().collect())?;
        region.nodes()?.into_iter().try_for_each(wait_healthy)?;
    }
    Ok(())
}

/// Replaces the node's data directory by an upgraded one with the same configuration.
fn upgrade(stage: &Stage, node: &Node) -> Result<()> {
    let (old, new) = (node.directory.join("old"), node.data());
    fs::rename(&new, &old)?;
    let mut initdb = node.install.command("initdb", None);
    initdb.args([
        "--username=postgres",
        "--auth=trust",
        "--encoding=UTF8",
        "--locale=C",
        "--no-sync",
    ]);
    run(initdb.arg(&new))?;
    // Both clusters must agree, and PostgreSQL 18 turns checksums on by default.
    if stage.install.major < 18
        && fs::read_to_string(new.join("PG_VERSION"))?
            .trim()
            .parse::<u32>()?
            >= 18
    {
        run(node
            .install
            .command("pg_checksums", None)
            .args(["--disable", "--no-sync"])
            .arg(&new))?;
    }
    for name in ["postgresql.conf", "pg_ha_test.conf", "pg_hba.conf"] {
        node.write_file(name, &fs::read_to_string(old.join(name))?)?;
    }
    let mut command = node.install.command("pg_upgrade", None);
    command
        .current_dir(&node.directory)
        .args(["--username=postgres", "--no-sync"]);
    command.arg("--old-bindir").arg(&stage.install.bin);
    command
        .arg("--old-datadir")
        .arg(old)
        .arg("--new-datadir")
        .arg(new);
    run(&mut command).map(drop)
}
