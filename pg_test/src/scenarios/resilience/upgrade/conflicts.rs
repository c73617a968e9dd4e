//! The upgrade of a cluster that uses what every release has: a group, several writers, conflict rules, tombstones, the
//! quarantine, and a backup.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use testkit::cleanup::{self, Resource};
use testkit::command;

use super::procedure::{rolling, upgrade_from};
use super::{
    CATALOG_VERSION, DB, PREVIOUS, check_end, expect, finish, first_backup, lines, nothing_missing, pairs,
    run_job, starts_with, sync_all, with_archive,
};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::private_copy::release_files;
use crate::harness::node::{Node, Stop};
use crate::harness::region::{self, Region, Writer};
use crate::runner::scenario::Stage;

/// Tables for conflicts, tombstones and the quarantine, with a merge rule and a resolver function.
pub(super) const RULES: &str = "
    CREATE TABLE contested (id int PRIMARY KEY, writer text, best int NOT NULL DEFAULT 0);
    CREATE TABLE checked (id int PRIMARY KEY, amount int);
    CREATE TABLE resolved (id int PRIMARY KEY, rank int);
    CREATE FUNCTION higher_rank(text, l jsonb, timestamptz, name, r jsonb, timestamptz, name) RETURNS text
        IMMUTABLE RETURN CASE WHEN r -> 'rank' > l -> 'rank' THEN 'apply_remote' ELSE 'keep_local' END;
    SELECT ha.repset_add_table('default', t) FROM unnest('{contested,checked,resolved}'::regclass[]) t;
    SELECT ha.column_set_merge('contested', 'best', 'max');
    SELECT ha.table_set_conflict('resolved', 'insert_exists', 'public.higher_rank');
    SELECT ha.table_set_conflict('resolved', 'update_origin_differs', 'last_update_wins')";

/// Rows of `resolved` with negative keys, of which the last node has heard nothing when the servers are upgraded.
const UNSENT: [&str; 2] = [
    "INSERT INTO resolved SELECT -n, n FROM generate_series(1, 300) n",
    "UPDATE resolved SET rank = 0 WHERE id = -1; DELETE FROM resolved WHERE id < -2",
];

pub(super) fn upgrade(stage: &Stage, release: &str) -> Result<()> {
    with_cluster(stage, release, |regions, all_write| {
        upgrade_from(release, stage, regions, &[DB], write_unsent, all_write)
    })
}

/// The servers get the previous release first, and nobody updates their catalogs.
pub(super) fn upgrade_through_previous(stage: &Stage, release: &str) -> Result<()> {
    with_cluster(stage, release, |regions, all_write| {
        for node in regions[0].cluster().nodes.iter().rev() {
            node.install.replace_extension(&release_files(PREVIOUS)?)?;
            node.restart()?;
            regions[0].wait_complete()?;
        }
        expect(regions, CATALOG_VERSION, release)?;
        rolling(stage, regions, &[DB], write_unsent, all_write)
    })
}

fn write_unsent(primary: &Node) -> Result<()> {
    UNSENT
        .into_iter()
        .try_for_each(|statements| primary.exec(statements))
}

type AllWrite<'a> = &'a mut dyn FnMut(&str) -> Result<()>;

/// A group of three (n1 to n3) and two single nodes (n4, n5) in a mesh.
fn with_cluster(
    stage: &Stage,
    release: &str,
    upgrade: impl FnOnce(&[Region], AllWrite<'_>) -> Result<()>,
) -> Result<()> {
    let files = release_files(release)?;
    let regions = region::start_as(stage, &[3, 1, 1], |plan| {
        let plan = plan.private_copies(Some(files));
        if release == "0.1.0" {
            plan
        } else {
            with_archive(plan)
        }
    })?;
    let settings = starts_with(&regions, release)?;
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
    let backup = Backup::take(stage, regions[0].primary()?, release)?;
    let mut round = 0;
    upgrade(&regions, &mut |step| {
        round += 1;
        let progress = writers.iter().try_for_each(|writer| writer.wait_for_more(10));
        progress
            .and_then(|()| conflict(&regions, round))
            .with_context(|| format!("after {step}"))
    })?;
    let acknowledged = finish(stage, writers)?;
    expect(
        &regions,
        "SELECT id, rank FROM resolved WHERE id < 0 ORDER BY id",
        "-2 | 2\n-1 | 0",
    )?;
    use_stored_state(&regions, &stored)?;
    backup.restore(regions[0].primary()?)?;
    check_end(&regions, &acknowledged, &settings)
}

/// A backup of the old release, and the server that is to restore it.
struct Backup {
    spare: Arc<Cluster>,
    /// The backup's id, and a position after it. None for 0.1.0, whose owner calls `pg_basebackup`.
    own: Option<(String, String)>,
}

impl Backup {
    fn take(stage: &Stage, primary: &Node, release: &str) -> Result<Backup> {
        let spare = stage.cluster(Plan::nodes(1).node(1, |spec| spec.later = true))?;
        if release == "0.1.0" {
            spare.node(1)?.copy_from(primary)?;
            return Ok(Backup { spare, own: None });
        }
        let id = first_backup(primary)?;
        let position = primary.text("SELECT pg_current_wal_insert_lsn()")?;
        Ok(Backup {
            spare,
            own: Some((id, position)),
        })
    }

    /// The restored server has the rows of that time, and takes writes.
    fn restore(&self, primary: &Node) -> Result<()> {
        const WRITE: &str = "INSERT INTO contested VALUES (1) RETURNING (SELECT count(*) FROM contested)";
        let spare = self.spare.node(1)?;
        let Some((id, position)) = &self.own else {
            spare.start()?;
            spare.rejects(WRITE, &["55000"], &["ALTER EXTENSION pg_ha UPDATE"])?;
            spare.exec("ALTER EXTENSION pg_ha UPDATE")?;
            spare.expect(WRITE, "1")?;
            return spare.stop(Stop::Fast);
        };
        run_job(primary, &format!("ha.backup_verify({id})"))?;
        let data = spare.directory.join("restored");
        let _server = cleanup::guard(Resource::Server(data.clone()));
        let mut restore = spare.install.command("pg_ha", None);
        restore.args([
            "restore",
            "--target-lsn",
            position,
            "--port",
            &spare.port.to_string(),
            "--from",
        ]);
        let said = command::run(
            restore
                .arg(primary.directory.with_file_name("repository"))
                .arg("-D")
                .arg(&data),
        )?;
        let ask = |query| {
            command::trimmed_output(
                spare
                    .client("psql")
                    .args(["-XAtqh", "127.0.0.1", "-d", DB, "-c", query]),
            )
        };
        let found = [
            ask(CATALOG_VERSION)?,
            ask("SELECT count(*) FROM ha.nodes")?,
            ask(WRITE)?,
        ];
        ensure!(
            found == [PREVIOUS, "0", "1"],
            "the restored server has {found:?}: {said}"
        );
        Ok(())
    }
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

const HISTORY: &str = "SELECT c::text FROM ha.conflicts c WHERE relation = 'contested'::regclass";

/// Leaves in the group, under the old release: conflict history, and a quarantined update of a row that is deleted afterwards.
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
    let conflicts = lines(here, DB, HISTORY)?;
    ensure!(!conflicts.is_empty(), "no conflict was recorded");
    Ok(conflicts)
}

const STORED: &str = "SELECT (SELECT count(*) FROM ha.exceptions WHERE state = 'pending'),
    (SELECT count(*) FROM ha.dead_rows WHERE relation = 'checked'::regclass)";

fn use_stored_state(regions: &[Region], conflicts: &BTreeSet<String>) -> Result<()> {
    let here = regions[0].primary()?;
    nothing_missing("ha.conflicts", conflicts, &lines(here, DB, HISTORY)?)?;
    expect(&regions[..1], STORED, "2 | 1")?;
    here.exec("ALTER TABLE checked DROP CONSTRAINT small")?;
    expect(&regions[..1], "SELECT ok FROM ha.exception_retry()", "t\nt")?;
    sync_all(regions)?;
    expect(regions, "SELECT id, amount FROM checked", "2 | 200")
}
