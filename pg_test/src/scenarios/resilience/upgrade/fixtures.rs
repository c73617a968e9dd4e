//! The state directory of each release, kept in `pg_test/fixtures`, so that no old build is needed to see that it opens.
//!
//! A fixture is the state directory of n1, the primary of a group of three that has another group, n4. Beside it,
//! `recorded.json` has what ties it to a server, and what its release has shown in the views.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use testkit::command;

use super::catalog::add_first_script;
use super::{CATALOG_VERSION, DB, PREVIOUS, first_backup, pairs, with_archive};
use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::install::private_copy::release_files;
use crate::harness::node::{Node, Stop};
use crate::harness::region;
use crate::harness::sql::literal;
use crate::runner::scenario::Stage;

/// The recorded members' address, at which no other scenario has a server.
const ADDRESS: &str = "127.0.0.126";

/// What a member shows from its state directory, and the first release that does.
const VIEWS: [(&str, &str); 6] = [
    (
        "0.1.0",
        "SELECT node_id, node_name, group_name FROM ha.node_info()",
    ),
    ("0.1.0", "SELECT * FROM ha.history"),
    (
        "0.1.0",
        "SELECT option, value FROM ha.config WHERE value <> default_value",
    ),
    ("0.1.0", "SELECT at, kind, severity FROM ha.events"),
    ("0.1.0", "SELECT node_name, priority FROM ha.explain_failover()"),
    ("0.2.0", "SELECT name, value FROM ha.parameters"),
];

/// Changes of the group's state, and the first release that has each.
const CHANGES: [(&str, &str); 5] = [
    ("0.1.0", "SELECT ha.config_set('maximum_lag_on_failover', '3MB')"),
    ("0.1.0", "SELECT ha.node_set('n3', 'priority', '7')"),
    ("0.2.0", "SELECT ha.parameter_set('work_mem', '5MB')"),
    (
        "0.5.0",
        "SELECT ha.node_set(n, 'region', 'east') FROM unnest('{n1,n2,n3}'::name[]) n",
    ),
    ("0.5.0", "SELECT ha.config_set('failover_scope', 'region')"),
];

fn directory_of(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("fixtures")
        .join(release)
}

fn state_directory(node: &Node) -> PathBuf {
    node.data().with_extension("ha")
}

fn as_json(node: &Node, query: &str) -> Result<Value> {
    let rows = node.text(&format!(
        "SET timezone = 'UTC'; SELECT jsonb_agg(r) FROM ({query}) r"
    ))?;
    Ok(serde_json::from_str(&rows)?)
}

fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    command::run(Command::new("cp").arg("-rT").arg(from).arg(to)).map(drop)
}

/// Runs a release, and keeps its fixture, unless there is one.
pub(super) fn record(stage: &Stage, release: &str) -> Result<()> {
    let directory = directory_of(release);
    if directory.exists() {
        return Ok(());
    }
    let files = release_files(release)?;
    let regions = region::start_as(stage, &[3, 1], |plan| {
        let plan = with_archive(plan.private_copies(Some(files))).with("listen_addresses", ADDRESS);
        (1..=4).fold(plan, |plan, number| {
            plan.node(number, |spec| ADDRESS.clone_into(&mut spec.address))
        })
    })?;
    for (here, from) in pairs(&regions) {
        here.subscribe(from)?;
    }
    let cluster = regions[0].cluster();
    let n1 = cluster.node(1)?;
    for target in [cluster.node(2)?, n1] {
        regions[0].wait_copied()?;
        group::switch_over(regions[0].primary()?, target)?;
        regions[0].wait_complete()?;
    }
    for (_, change) in CHANGES.into_iter().filter(|(since, _)| *since <= release) {
        n1.exec(change)?;
    }
    if release >= "0.2.0" {
        first_backup(n1)?;
        // Its entries stay in the log, but no later run must use its location.
        n1.exec("SELECT ha.backup_disable()")?;
    }
    let mut views = serde_json::Map::new();
    for (_, view) in VIEWS.into_iter().filter(|(since, _)| *since <= release) {
        views.insert(view.to_owned(), as_json(n1, view)?);
    }
    let recorded = json!({
        "system_identifier": n1.text("SELECT system_identifier FROM pg_control_system()")?,
        "database_oid": n1.number("SELECT oid FROM pg_database WHERE datname = current_database()")?,
        "nodes": as_json(n1, "TABLE ha.node_catalog")?,
        "views": views,
    });
    n1.stop(Stop::Immediate)?;
    fs::create_dir_all(&directory)?;
    copy_directory(&state_directory(n1), &directory.join("state"))?;
    for entry in fs::read_dir(directory.join("state"))? {
        let entry = entry?;
        // Locks, sockets and the reserve of disk space store nothing.
        if entry.metadata()?.len() == 0 || entry.file_name() == "pg_ha.reserve" {
            fs::remove_file(entry.path())?;
        }
    }
    fs::write(directory.join("recorded.json"), format!("{recorded:#}\n"))?;
    Ok(())
}

/// A new server in the place of a fixture's member.
pub(super) struct Fixture {
    cluster: Arc<Cluster>,
    directory: PathBuf,
    recorded: Value,
}

impl Fixture {
    /// Starts the server with the release's catalog and nodes. It is no member yet, so nothing updates that catalog.
    pub(super) fn prepare(stage: &Stage, release: &str) -> Result<Fixture> {
        let directory = directory_of(release);
        let recorded: Value = serde_json::from_slice(&fs::read(directory.join("recorded.json"))?)?;
        let plan = group::plan(1)
            .private_copies(None)
            .with("max_prepared_transactions", "2");
        let cluster = stage.cluster(plan.node(1, |spec| spec.later = true))?;
        let node = cluster.node(1)?;
        let identifier = recorded["system_identifier"]
            .as_str()
            .context("no system identifier")?;
        set_system_identifier(node, identifier.parse()?)?;
        add_first_script(node)?;
        node.start()?;
        node.on("postgres")
            .exec(&format!("CREATE DATABASE {DB} OID {}", recorded["database_oid"]))?;
        node.exec(&format!("CREATE EXTENSION pg_ha VERSION '{release}'"))?;
        Ok(Fixture {
            cluster,
            directory,
            recorded,
        })
    }

    pub(super) fn node(&self) -> Result<&Node> {
        self.cluster.node(1)
    }

    /// Adds the recorded nodes that meet a condition to the catalog.
    pub(super) fn add_nodes(&self, condition: &str) -> Result<()> {
        self.node()?.exec(&format!(
            "INSERT INTO ha.node_catalog SELECT * FROM jsonb_populate_recordset(NULL::ha.node_catalog, {}) WHERE {condition}",
            literal(&self.recorded["nodes"].to_string())
        ))
    }

    /// Restarts the server with the state directory. It is then a primary without a majority.
    pub(super) fn become_member(&self) -> Result<()> {
        let node = self.node()?;
        node.stop(Stop::Fast)?;
        let state = state_directory(node);
        copy_directory(&self.directory.join("state"), &state)?;
        node.install.private_directory(&state)?;
        for entry in fs::read_dir(&state)? {
            node.install.chown_to_server(&entry?.path())?;
        }
        node.start()
    }

    /// Makes it a group of its own, which can commit.
    pub(super) fn promote(&self) -> Result<()> {
        let node = self.node()?;
        node.eventually("SELECT ha.promote(force => true) IS NOT NULL", "t")?;
        // It restarts for a new timeline, and may accept writes for a moment before that.
        let timeline =
            "SELECT pg_walfile_name(pg_current_wal_lsn()) ^@ '00000003' WHERE NOT pg_is_in_recovery()";
        node.eventually(timeline, "f")?;
        node.eventually("SHOW transaction_read_only", "off")
    }
}

/// `pg_resetwal` fixes the checksum of the control file, and starts the WAL of the new identifier after the recorded one's.
fn set_system_identifier(node: &Node, identifier: u64) -> Result<()> {
    let control = fs::File::options()
        .write(true)
        .open(node.data().join("global/pg_control"))?;
    control.write_all_at(&identifier.to_ne_bytes(), 0)?;
    let mut reset = node.install.command("pg_resetwal", None);
    reset.args(["--force", "--next-wal-file=000000030000000100000000"]);
    command::run(reset.arg(node.install.inside(&node.data()))).map(drop)
}

/// The views show what they have shown, before the catalog is updated and afterwards.
pub(super) fn opens(stage: &Stage, release: &str) -> Result<()> {
    let fixture = Fixture::prepare(stage, release)?;
    fixture.add_nodes("true")?;
    fixture.become_member()?;
    let node = fixture.node()?;
    let views = fixture.recorded["views"].as_object().context("no views")?;
    ensure!(views.len() >= 5, "{release} has only the views {views:?}");
    for (view, rows) in views {
        // From PostgreSQL 19 on, an LSN has leading zeros.
        let missing = format!(
            "SET timezone = 'UTC'; SELECT jsonb_array_elements({}) \
             EXCEPT SELECT regexp_replace(to_jsonb(r)::text, '/0+(?=[0-9A-F])', '/', 'g')::jsonb FROM ({view}) r",
            literal(&rows.to_string())
        );
        node.eventually(&missing, "(no rows)")
            .with_context(|| format!("the state directory of {release}"))?;
    }
    // Without a majority it cannot commit the update.
    node.expect(CATALOG_VERSION, release)?;
    fixture.promote()?;
    node.eventually(CATALOG_VERSION, PREVIOUS)?;
    node.exec("ALTER EXTENSION pg_ha UPDATE")?;
    node.expect(
        "SELECT count(*) FROM ha.doctor() WHERE check_name ~ '^catalog'",
        "0",
    )?;
    stage.release(&fixture.cluster);
    Ok(())
}
