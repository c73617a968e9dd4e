//! The cost of single-row deletes outside the session: WAL on the writing node, and CPU of the workers that apply them.

use anyhow::Result;

use super::{COLUMNS, Row, insert, one_by_one};
use crate::kind::Kind;
use crate::mesh::Mesh;
use crate::{DATABASE, Site, usage, wal};

pub(super) fn run(site: &Site<'_>) -> Result<Vec<Row>> {
    let rows = site.size(30_000);
    let (mut wal_rows, mut cpu_rows) = (Vec::new(), Vec::new());
    // With one peer, an applied delete needs no tombstone.
    for (nodes, word) in [(2, "two"), (3, "three")] {
        let start = |kind| Mesh::start(site, kind, word, nodes, "", &format!("CREATE TABLE t {COLUMNS}"));
        let (native, ours) = (start(Kind::Native)?, start(Kind::PgHa)?);
        let [wal, cpu, rate] =
            site.alternate([&native, &ours], |mesh, round| measure(mesh, round * rows, rows))?;
        let work = format!("WAL of single-row deletes, {word} nodes");
        wal_rows.push(Row::new(work, "bytes/row", "native", wal));
        let work = format!("Applier CPU for single-row deletes, {word} nodes");
        cpu_rows.push(Row::new(work, "µs/row", "native", cpu));
        if nodes == 3 {
            cpu_rows.push(Row::new("The same, speed", "rows/s", "native", rate));
        }
    }
    Ok(wal_rows.into_iter().chain(cpu_rows).collect())
}

/// The WAL of single deletes directly after a checkpoint, which includes the images of all pages that they change.
pub(super) fn after_checkpoint(site: &Site<'_>) -> Result<Vec<Row>> {
    const DELETES: usize = 500;
    let stages = [("no", 0), ("51,000", 51_000), ("a million", 1_000_000)];
    let start = |kind| Mesh::start(site, kind, "images", 2, "", &format!("CREATE TABLE t {COLUMNS}"));
    let meshes = [start(Kind::Native)?, start(Kind::PgHa)?];
    let mut rows = Vec::new();
    for (stage, (words, tombstones)) in stages.into_iter().enumerate() {
        // As a table copy stores them.
        let fill = format!(
            "INSERT INTO ha.dead_row_entries SELECT 't'::regclass, decode(md5(g::text), 'hex'), 0, now(), 2 \
               FROM generate_series((SELECT count(*) + 1 FROM ha.dead_row_entries), {}) g",
            site.size(tombstones)
        );
        meshes[1].nodes[0].sql(DATABASE, &fill)?;
        let [wal] = site.alternate(meshes.each_ref(), |mesh, round| {
            let (writer, first) = (&mesh.nodes[0], (stage * site.rounds + round) * DELETES);
            writer.sql(DATABASE, &insert("t", first, DELETES))?;
            mesh.settle()?;
            writer.sql(DATABASE, "CHECKPOINT")?;
            let before = wal::position(writer)?;
            writer.sql(
                DATABASE,
                &one_by_one("DELETE FROM t WHERE id = i", first, DELETES),
            )?;
            Ok([(wal::position(writer)? - before) / DELETES as f64])
        })?;
        let work =
            format!("WAL of {DELETES} single-row deletes after a checkpoint, beside {words} tombstones");
        rows.push(Row::new(work, "bytes/row", "native", wal));
    }
    Ok(rows)
}

fn measure(mesh: &Mesh, first: usize, rows: usize) -> Result<[f64; 3]> {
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
    let mut seconds = 0.0;
    let used = usage::of_workers(&mesh.nodes[1], || {
        mesh.enable(1, true)?;
        mesh.catch_up(1)?;
        seconds = mesh.stream_age(1)?;
        wal::quiet_position(&mesh.nodes[1]).map(drop)
    })?;
    let wal = wal::quiet_position(writer)? - before;
    mesh.check_all("SELECT count(*) FROM t")?;
    Ok([
        wal / rows as f64,
        used.seconds * 1e6 / rows as f64,
        rows as f64 / seconds,
    ])
}
