//! Failure story: a restore point counts although one group has not archived it; or a group's retention deletes the
//! backup without which the cluster's newest point cannot be restored.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use testkit::cleanup::{self, Resource};

use super::stand_in::Groups;
use crate::harness::install::run;
use crate::harness::node::{Node, free_port};
use crate::harness::sql::Session;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "shard_points",
    "a restore point counts before all groups have archived it, or retention deletes the backup that it needs",
    points,
)
.needs(&[Need::Compiler]).full_only()];

const POINTS: &str =
    "SELECT string_agg(format('%s %s', name, archived), ', ' ORDER BY label) FROM ha.restore_points";
const OLDEST_BACKUP: &str = "SELECT state FROM ha.backups ORDER BY backup_id LIMIT 1";

fn repository(node: &Node) -> PathBuf {
    node.directory.join("backups")
}

fn back_up(node: &Node) -> Result<()> {
    let id = node.text("SELECT ha.backup_start()")?;
    node.expect(&format!("SELECT ha.backup_wait({id}, '100 s')"), "t")
}

fn points(stage: &Stage) -> Result<()> {
    let all = Groups::start(stage, &[1..=1, 2..=2], |plan| {
        plan.with("archive_mode", "on")
            .with("ha.restore_point_interval", "0")
    })?;
    all.shard(2)?;
    let (coordinator, shard) = (all.cluster.node(1)?, all.cluster.node(2)?);
    all.cluster.on_all(|node| {
        node.install.private_directory(&repository(node))?;
        node.exec(&format!(
            "SELECT ha.backup_configure('directory', '{}', schedule => NULL, retention => '1 s', verify_schedule => NULL)",
            node.install.inside(&repository(node)).display()
        ))?;
        back_up(node)
    })?;

    let set_mode = |mode| fs::set_permissions(repository(shard), fs::Permissions::from_mode(mode));
    set_mode(0)?;
    shard.exec("CREATE TABLE t AS SELECT 1 AS id")?;
    let label = coordinator.text("SELECT ha.restore_point_create('first')")?;
    shard.exec("INSERT INTO t VALUES (2)")?;
    coordinator.eventually(
        "SELECT archived_through >= pg_walfile_name((positions->>'n1')::pg_lsn) FROM ha.status_archive, ha.restore_points",
        "t",
    )?;
    wait::holds(
        "the point waits for the shard group's archive",
        Duration::from_millis(2500),
        || coordinator.expect(POINTS, "first f"),
    )?;
    set_mode(0o700)?;
    // The archiver tries again when there is another segment.
    shard.exec("SELECT pg_switch_wal()")?;
    coordinator.eventually(POINTS, "first t")?;
    wait::until("the shard group has heard of the point", TIMEOUT, || {
        Ok(Probe::when(
            shard.directory.join("data.ha/shard_keep_from").exists(),
            "it has not",
        ))
    })?;

    // When the second of these ends, the first is older than the retention, and alone would be enough.
    back_up(shard)?;
    shard.eventually(
        "SELECT max(finished_at) < now() - interval '1 s' FROM ha.backups",
        "t",
    )?;
    back_up(shard)?;
    let (data, port) = (shard.directory.join("restored"), free_port()?);
    let _server = cleanup::guard(Resource::Server(data.clone()));
    let mut restore = stage.install.command("pg_ha", None);
    restore.args(["restore", "--port", &port.to_string(), "--from"]);
    restore.arg(stage.install.inside(&repository(shard)));
    let output = run(restore.arg("-D").arg(stage.install.inside(&data)))?;
    ensure!(
        output.contains(&label),
        "the restore does not name the point: {output}"
    );
    let mut copy = Session::connect(&shard.directory, port, &shard.database, "the copy")?;
    ensure!(
        copy.text("SELECT array_agg(id) FROM t")? == "{1}",
        "the copy has not stopped at the point"
    );
    let states = copy.text("SELECT string_agg(DISTINCT state, ' ') FROM ha.status_shard_groups")?;
    ensure!(states == "isolated", "the copy shows its groups as {states}");
    shard.expect(OLDEST_BACKUP, "completed")?;

    // A newer point frees the backup, and the point that needed it leaves the list.
    coordinator.exec("SELECT ha.restore_point_create('second')")?;
    coordinator.eventually(POINTS, "first t, second t")?;
    wait::until("the oldest backup has expired", TIMEOUT, || {
        back_up(shard)?;
        let state = shard.text(OLDEST_BACKUP)?;
        Ok(Probe::when(state == "expired", state))
    })?;
    coordinator.exec("SELECT ha.restore_point_create('third')")?;
    coordinator.eventually("SELECT count(*) FROM ha.restore_points WHERE name = 'first'", "0")
}
