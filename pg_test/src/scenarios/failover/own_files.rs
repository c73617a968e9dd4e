//! A rejoin must leave a member's own files as they were, and make PostgreSQL's files those of the source.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_rewind_own_files",
        "a rewind puts a stale tablespace back, brings in the source's configuration, or stops at lost+found",
        |stage| rejoin(stage, Method::Rewind),
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "group_reclone_own_files",
        "a re-clone puts a stale tablespace back, removes the member's logs, or stops at lost+found",
        |stage| rejoin(stage, Method::Reclone),
    )
    .needs(&[Need::Root])
    .full_only(),
];

#[derive(Clone, Copy, PartialEq)]
enum Method {
    Rewind,
    Reclone,
}

/// Each member has a file of its own name in each of these.
const OWN_DIRECTORIES: [&str; 4] = ["conf.d", "log", "pg_log", "inner"];

fn rejoin(stage: &Stage, method: Method) -> Result<()> {
    // Without hint logging or checksums pg_rewind refuses to work.
    let hints = if method == Method::Rewind { "on" } else { "off" };
    let plan = group::plan(3).node(1, |spec| {
        spec.settings.push(("wal_log_hints".to_owned(), hints.to_owned()))
    });
    let cluster = group::bootstrap(stage, plan)?;
    let old = cluster.node(1)?;
    // pg_basebackup cannot put a tablespace at the same place in the data directory as its source has.
    let inner = |node: &Node| {
        let name = if node.number == 1 { "inner" } else { "other" };
        node.data().join(name).display().to_string()
    };
    old.install.private_directory(&old.data().join("inner"))?;
    old.exec(&format!(
        "CREATE TABLESPACE inner_space LOCATION {}",
        literal(&inner(old))
    ))?;
    old.exec(
        "CREATE TABLE t (id int, v text) TABLESPACE inner_space; INSERT INTO t SELECT generate_series(1, 1000), 'stale'",
    )?;
    for node in cluster.nodes.iter().skip(1) {
        group::join_with(
            &cluster,
            node,
            &[format!("--tablespace-mapping={}={}", inner(old), inner(node))],
        )?;
    }
    group::wait_complete(&cluster)?;
    cluster.nodes.iter().try_for_each(add_own_files)?;
    let lost = old.data().join("lost+found");
    fs::create_dir(&lost)?;
    fs::set_permissions(&lost, fs::Permissions::from_mode(0o700))?;
    let found =
        old.text("SELECT found FROM ha.doctor() WHERE check_name = 'rejoin: readable files' AND NOT ok")?;
    ensure!(
        found.contains("lost+found"),
        "the finding does not name the entry: {found}"
    );
    let before = own_files(old)?;

    group::kill_with_unreplicated_wal(&cluster, || {
        old.exec("SELECT pg_logical_emit_message(false, 'test', 'diverged')")
    })?;
    let new = group::other_primary(&cluster, old)?;
    new.exec("DELETE FROM t; INSERT INTO t SELECT generate_series(1, 2000), 'fresh'; CHECKPOINT")?;
    old.launch()?;
    old.wait_accepting()?;
    group::wait_complete(&cluster)?;
    let recloned = old.log_since(0)?.contains("cannot rewind this server");
    let can_rewind = method == Method::Rewind || old.text("SHOW data_checksums")? == "on";
    ensure!(recloned != can_rewind, "the other method was used");

    group::switch_over(new, old)?;
    group::other_primary(&cluster, new)?;
    group::wait_complete(&cluster)?;
    let rows =
        old.text("SELECT string_agg(v || ' ' || n, ', ') FROM (SELECT v, count(*) n FROM t GROUP BY v) c")?;
    ensure_rows!(rows == "fresh 2000", "the rejoined member has {rows}");
    ensure!(
        old.text("SHOW ha.node_name")? == old.name,
        "it has another member's name"
    );
    let after = own_files(old)?;
    ensure!(
        after == before,
        "its own files were\n{before:?}\nand are\n{after:?}"
    );
    Ok(())
}

fn add_own_files(node: &Node) -> Result<()> {
    for directory in OWN_DIRECTORIES {
        if !node.data().join(directory).exists() {
            node.install.private_directory(&node.data().join(directory))?;
        }
        node.write_file(
            &format!("{directory}/{}.conf", node.name),
            &format!("ha.node_name = '{}'\n", node.name),
        )?;
    }
    let main = fs::read_to_string(node.data().join("postgresql.conf"))?;
    node.write_file("postgresql.conf", &format!("{main}\ninclude_dir = 'conf.d'\n"))
}

/// Inode, owner, mode and modification time of everything that is the member's own, by path.
fn own_files(node: &Node) -> Result<BTreeMap<PathBuf, (u64, u32, u32, i64)>> {
    let data = node.data();
    let mut paths = vec![
        data.join("postgresql.conf"),
        data.join("pg_hba.conf"),
        data.join("lost+found"),
    ];
    for directory in OWN_DIRECTORIES {
        paths.extend(entries(&data.join(directory))?);
    }
    paths.retain(|path| !path.to_string_lossy().contains("/inner/PG_"));
    paths.extend(entries(&data)?.into_iter().filter(|path| {
        ["pg_ha_rewind", "pg_ha_clone"]
            .iter()
            .any(|staging| path.ends_with(staging))
    }));
    let mut found = BTreeMap::new();
    for path in paths {
        let file = fs::metadata(&path)?;
        found.insert(path, (file.ino(), file.uid(), file.mode(), file.mtime_nsec()));
    }
    Ok(found)
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}
