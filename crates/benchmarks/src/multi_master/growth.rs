//! The growth of a subscriber's time and memory for a backlog, with ten times the tables, rows or subscriptions.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::{COLUMNS, insert, one_by_one};
use crate::figures::{Samples, figure};
use crate::kind::Kind;
use crate::mesh::{Link, Mesh};
use crate::report::{self, Page, Section};
use crate::{DATABASE, Site, usage};

const FACTOR: usize = 10;
const ROWS_PER_TABLE: usize = 100;

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    Ok(Section {
        page: Page::MultiMaster,
        name: "growth".to_owned(),
        title: "Growth".to_owned(),
        preface: "`cargo bench-peers --parts growth`: a node drains a backlog, and then one with ten times the work. A \
                  factor of 10 is linear. Memory is the peak of anonymous memory in all its pg_ha workers."
            .to_owned(),
        header: report::strings(["what grows", "size", "seconds", "factor", "MB", "factor"]),
        rows: vec![tables(site)?, rows(site)?, subscriptions(site)?],
        names: 0,
    })
}

fn tables(site: &Site<'_>) -> Result<Vec<String>> {
    let few = site.size(30);
    let start = |purpose, tables: usize| {
        let schema = format!(
            "DO $$ BEGIN FOR t IN 0..{tables} - 1 LOOP EXECUTE format('CREATE TABLE t%s {COLUMNS}', t); END LOOP; END $$"
        );
        Mesh::start(site, Kind::PgHa, purpose, 3, "", &schema)
    };
    let meshes = [start("few", few)?, start("many", few * FACTOR)?];
    let subjects = [(&meshes[0], few), (&meshes[1], few * FACTOR)];
    let figures = site.alternate(subjects, |(mesh, tables), round| {
        let rows = tables * ROWS_PER_TABLE;
        let statement = format!("EXECUTE format('INSERT INTO t%s VALUES (%s, 0)', i % {tables}, i)");
        let figures = drain(mesh, 1, |_| one_by_one(&statement, round * rows, rows))?;
        expect_rows(mesh, &format!("t{}", tables - 1), round * ROWS_PER_TABLE)?;
        Ok(figures)
    })?;
    Ok(row("Tables, with 100 single-row transactions each", few, figures))
}

fn rows(site: &Site<'_>) -> Result<Vec<String>> {
    let few = site.size(50_000);
    // A walsender that starts decodes the previous transaction again, so the two sizes must not share their nodes.
    let start = |purpose| {
        Mesh::start(
            site,
            Kind::PgHa,
            purpose,
            3,
            "",
            &format!("CREATE TABLE t {COLUMNS}"),
        )
    };
    let meshes = [start("short")?, start("long")?];
    let subjects = [(&meshes[0], few), (&meshes[1], few * FACTOR)];
    let figures = site.alternate(subjects, |(mesh, rows), round| {
        let figures = drain(mesh, 1, |_| insert("t", round * rows, rows))?;
        expect_rows(mesh, "t", round * rows)?;
        Ok(figures)
    })?;
    Ok(row("Rows in one transaction", few, figures))
}

fn subscriptions(site: &Site<'_>) -> Result<Vec<String>> {
    let rows = site.size(5000);
    let start =
        |purpose, peers: usize| Mesh::star(site, purpose, peers + 1, &format!("CREATE TABLE t {COLUMNS}"));
    let figures = site.alternate([&start("one", 1)?, &start("ten", FACTOR)?], |mesh, round| {
        let peers = mesh.nodes.len() - 1;
        let first = |peer: usize| (round * FACTOR + peer) * rows;
        let figures = drain(mesh, peers, |peer| {
            one_by_one("INSERT INTO t VALUES (i, 0)", first(peer), rows)
        })?;
        expect_rows(mesh, "t", round * peers * rows)?;
        Ok(figures)
    })?;
    Ok(row(
        "Subscriptions to different nodes, with 5,000 single-row transactions each",
        1,
        figures,
    ))
}

/// The first node's seconds and megabytes for the backlog that `statement` makes on each of the next `writers` nodes.
fn drain(mesh: &Mesh, writers: usize, statement: impl Fn(usize) -> String) -> Result<[f64; 2]> {
    let links: Vec<Link> = (1..=writers)
        .map(|provider| Link {
            provider,
            subscriber: 0,
        })
        .collect();
    mesh.enable_links(&links, false)?;
    let mut markers = Vec::new();
    for link in &links {
        mesh.wait_for_stream(*link, false)?;
        mesh.nodes[link.provider].sql(DATABASE, &statement(link.provider))?;
        markers.push(mesh.mark(link.provider)?);
    }
    // The remaining nodes must not compete for the cores.
    (writers + 1..mesh.nodes.len()).try_for_each(|node| mesh.wait_for_markers(node, &markers))?;
    let started = Instant::now();
    let used = usage::of_workers(&mesh.nodes[0], || {
        mesh.enable_links(&links, true)?;
        mesh.wait_for_markers(0, &markers)
    })?;
    Ok([started.elapsed().as_secs_f64(), used.megabytes])
}

fn expect_rows(mesh: &Mesh, table: &str, expected: usize) -> Result<()> {
    let found = mesh.nodes[0].sql(DATABASE, &format!("SELECT count(*) FROM {table}"))?;
    ensure!(
        found == expected.to_string(),
        "table {table} has {found} rows instead of {expected}"
    );
    Ok(())
}

fn row(what: &str, size: usize, figures: [Samples; 2]) -> Vec<String> {
    let mut cells = vec![what.to_owned(), format!("{size} to {}", size * FACTOR)];
    for [before, after] in figures.map(|samples| samples.medians()) {
        cells.push(format!("{} to {}", figure(before), figure(after)));
        cells.push(format!("{:.1}", after / before));
    }
    cells
}
