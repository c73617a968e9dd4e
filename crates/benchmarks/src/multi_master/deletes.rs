//! The cost of single-row deletes outside the session: WAL on the writing node, and CPU of the workers that apply them.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::{COLUMNS, insert, one_by_one};
use crate::figures::{Row, section};
use crate::kind::Kind;
use crate::mesh::Mesh;
use crate::report::{Page, Section};
use crate::{DATABASE, Site, usage, wal};

const ROWS: usize = 30_000;
/// More than `ha.settle_interval`: after this time the third node has reported that it is past the deletes.
const SETTLING: Duration = Duration::from_secs(7);

pub(crate) fn run(site: &Site<'_>) -> Result<Section> {
    let rows = compare(
        site,
        &Mesh::start(site, Kind::Native, "three", 3, "", &schema())?,
        "native",
    )?;
    let method = "one of three nodes applies a backlog of 30,000 single-row deletes. CPU is that of all its workers, and WAL \
                  is the writing node's; both include background work on the deletes.";
    Ok(section(Page::MultiMaster, "deletes", "Deletes", method, &rows))
}

/// Against native replication in the same topology.
pub(crate) fn in_a_mesh(site: &Site<'_>) -> Result<Section> {
    ensure!(
        site.server.major.number() >= 16,
        "this part needs PostgreSQL 16 or later, which has the option origin = none; try --pg 18"
    );
    let rows = compare(
        site,
        &Mesh::native_both_ways(site, "three", 3, &schema())?,
        "native mesh",
    )?;
    let method = "the same, where the native nodes too all subscribe to each other, with `origin = none`. They keep no \
                  tombstones, so a delete and a concurrent write can leave them different.";
    Ok(section(
        Page::MultiMaster,
        "deletes_mesh",
        "Deletes against a native mesh",
        method,
        &rows,
    ))
}

fn schema() -> String {
    format!("CREATE TABLE t {COLUMNS}")
}

/// Compares three nodes of pg_ha with `native`, and with two nodes, on which an applied delete needs no tombstone.
fn compare(site: &Site<'_>, native: &Mesh, peer: &'static str) -> Result<Vec<Row>> {
    let rows = site.size(ROWS);
    let two = Mesh::start(site, Kind::PgHa, "two", 2, "", &schema())?;
    let three = Mesh::start(site, Kind::PgHa, "three", 3, "", &schema())?;
    let results = site.rotate(&[native, &two], &three, |mesh, round| {
        let [wal, cpu, speed] = measure(mesh, 2 * round * rows, rows, Duration::ZERO)?;
        let is_settling = mesh.kind == Kind::PgHa && mesh.nodes.len() > 2;
        let age = if is_settling { SETTLING } else { Duration::ZERO };
        let [_, settled_cpu, _] = measure(mesh, (2 * round + 1) * rows, rows, age)?;
        Ok([wal, cpu, speed, settled_cpu])
    })?;
    let [native_wal, native_cpu, native_speed, _] = results[0].clone();
    let [_, two_cpu, two_speed, two_settled] = results[1].clone();
    Ok(vec![
        Row::new("Speed", "rows/s", peer, native_speed),
        Row::new("Speed", "rows/s", "two nodes", two_speed),
        Row::new("CPU", "µs/row", peer, native_cpu),
        Row::new("CPU", "µs/row", "two nodes", two_cpu),
        Row::new(
            "CPU, 7 s after the last delete",
            "µs/row",
            "two nodes",
            two_settled,
        ),
        Row::new("WAL", "bytes/row", peer, native_wal),
    ])
}

/// The backlog waits for `age` before it is applied.
fn measure(mesh: &Mesh, first: usize, rows: usize, age: Duration) -> Result<[f64; 3]> {
    let writer = &mesh.nodes[0];
    writer.sql(DATABASE, &insert("t", first, rows))?;
    mesh.settle()?;
    for node in &mesh.nodes {
        node.sql(DATABASE, "VACUUM ANALYZE t")?;
    }
    mesh.enable(1, false)?;
    let before = wal::position(writer)?;
    writer.sql(DATABASE, &one_by_one("DELETE FROM t WHERE id = i", first, rows))?;
    (2..mesh.nodes.len()).try_for_each(|node| mesh.catch_up(node))?;
    std::thread::sleep(age);
    let mut seconds = 0.0;
    let used = usage::of_workers(&mesh.nodes[1], || {
        mesh.enable(1, true)?;
        mesh.catch_up(1)?;
        seconds = mesh.stream_age(1)?;
        wal::quiet_position(&mesh.nodes[1]).map(drop)
    })?;
    let wal = wal::quiet_position(writer)? - before;
    mesh.check_all("SELECT count(*) FROM t")?;
    Ok([wal / rows as f64, used * 1e6 / rows as f64, rows as f64 / seconds])
}
