//! The cost of conflicts (`--parts conflicts`): a subscriber drains a backlog in which every row conflicts with a
//! local change, with and without entries in `ha.conflicts`.

use anyhow::{Result, ensure};

use super::figures::{Row, section};
use super::kind::Kind;
use super::mesh::{Link, Mesh};
use super::multi_master::{COLUMNS, insert, one_by_one};
use super::report::{Page, Section};
use super::{DATABASE, Site, usage};

const UPDATE: &str = "UPDATE t SET part = part + 1";
const PEER: &str = "not recorded";

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let rows = site.size(100_000);
    let start = |purpose, recorded: usize| {
        let (settings, schema) = (
            format!("ha.max_conflicts = {recorded}\n"),
            format!("CREATE TABLE t {COLUMNS}"),
        );
        let mesh = Mesh::start(site, Kind::PgHa, purpose, 2, &settings, &schema)?;
        mesh.nodes[0].sql(DATABASE, &insert("t", 1, rows))?;
        mesh.settle()?;
        // The subscriber's own changes must not reach the provider, or the provider's would follow them.
        let back = Link {
            provider: 1,
            subscriber: 0,
        };
        mesh.enable_links(&[back], false)?;
        mesh.wait_for_stream(back, false)?;
        anyhow::Ok(mesh)
    };
    // The history has room for all conflicts, so that none is removed during a measurement.
    let meshes = [
        start("unrecorded", 0)?,
        start("recorded", 2 * rows * site.rounds)?,
    ];
    let backlogs = [
        ("One transaction", UPDATE.to_owned()),
        (
            "A transaction for each row",
            one_by_one(&format!("{UPDATE} WHERE id = i"), 1, rows),
        ),
    ];
    let mut table = Vec::new();
    for (name, backlog) in backlogs {
        let [rate, cpu] = site.alternate(meshes.each_ref(), |mesh, _| measure(mesh, &backlog, rows))?;
        table.push(Row::new(format!("{name}, speed"), "conflicts/s", PEER, rate));
        table.push(Row::new(
            format!("{name}, subscriber's CPU"),
            "µs/conflict",
            PEER,
            cpu,
        ));
    }
    let method = "a subscriber drains a backlog of 100,000 updates that all conflict with its own changes, and records \
                  each in `ha.conflicts`. The peer is pg_ha with `ha.max_conflicts = 0`. Medians of alternating rounds.";
    Ok(section(
        Page::Replication,
        "conflicts",
        "Conflicts",
        method,
        &table,
    ))
}

fn measure(mesh: &Mesh, backlog: &str, rows: usize) -> Result<[f64; 2]> {
    let subscriber = &mesh.nodes[1];
    let conflicts = || {
        let count = subscriber.sql(DATABASE, "SELECT sum(conflicts) FROM ha.status_subscriptions")?;
        anyhow::Ok(count.parse::<usize>()?)
    };
    let before = conflicts()?;
    mesh.enable(1, false)?;
    subscriber.sql(DATABASE, UPDATE)?;
    mesh.nodes[0].sql(DATABASE, backlog)?;
    for node in &mesh.nodes {
        node.sql(DATABASE, "VACUUM ANALYZE t")?;
    }
    let mut seconds = 0.0;
    let used = usage::of_workers(subscriber, || {
        mesh.enable(1, true)?;
        mesh.catch_up(1)?;
        seconds = mesh.stream_age(1)?;
        Ok(())
    })?;
    let detected = conflicts()? - before;
    ensure!(detected == rows, "{detected} of {rows} rows conflicted");
    mesh.check(1, "SELECT count(*), sum(part) FROM t")?;
    Ok([rows as f64 / seconds, used.seconds * 1e6 / rows as f64])
}
