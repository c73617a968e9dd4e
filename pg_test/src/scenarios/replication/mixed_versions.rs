//! Failure story: a major upgrade uses replication to avoid hours of downtime. With two versions in the cluster a value
//! changes its form, a copy fails, or replication back to the old version does not work.

use anyhow::{Context, Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::workload::random_schema::{self, Numbers, SETS, Writer};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "mixed_versions",
        "servers of two major versions replicate in both directions, with schema and rows copied from one to \
     the other: something differs",
        run,
    )
    .needs(&[Need::OtherVersion])
    .weight(2)
    .full_only(),
    Scenario::new(
        "mixed_processors",
        "servers on arm64 and on x86-64 replicate in both directions while both write: something differs",
        run,
    )
    .needs(&[Need::OtherProcessor])
    .weight(2)
    .full_only(),
];

/// Node 1 runs this run's version and is full, node 2 the other one and is empty; then both write.
fn run(stage: &Stage) -> Result<()> {
    let tables = random_schema::symmetric_tables();
    let plan = Plan::nodes(2)
        .with("logical_decoding_work_mem", "64kB")
        .node(2, |spec| spec.other_version = true);
    let cluster = stage.cluster(plan)?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let database = cluster.database.as_str();
    let versions = (one.install.major, two.install.major);
    ensure!(
        versions.0 != versions.1 || one.install.machine != two.install.machine,
        "both nodes run {} on one processor",
        versions.0
    );
    random_schema::create(one, database, &tables)?;
    random_schema::add(one, database, &tables)?;
    let write = |node: &crate::harness::node::Node, alone| {
        Writer::start(
            node,
            database,
            &tables,
            Numbers::of(node, 0),
            alone,
            stage.seed,
            Some(if stage.long { 5_000 } else { 300 }),
        )
    };
    write(one, true).finish()?;

    let create = |structure: bool| {
        format!(
            "SELECT ha.sub_create('sub_n2_n1', {}, {SETS}, synchronize_structure => {structure}, synchronize_data => true)",
            literal(&one.dsn())
        )
    };
    if versions.0 <= versions.1 {
        two.exec(&create(true))?;
    } else {
        // pg_dump rejects servers newer than itself. The error says so, and the call leaves nothing behind.
        two.rejects(
            &create(true),
            &["38000"],
            &["version", &versions.0.to_string(), &versions.1.to_string()],
        )?;
        random_schema::create(two, database, &tables)?;
        two.exec(&create(false))?;
    }
    copied(&cluster)?;
    random_schema::add(two, database, &tables)?;
    one.exec(&format!(
        "SELECT ha.sub_create('sub_n1_n2', {}, {SETS})",
        literal(&two.dsn())
    ))?;
    cluster.wait_replicating()?;
    let writers = [write(one, false), write(two, false)];
    for writer in writers {
        writer.finish()?;
    }
    cluster.sync_all()?;
    random_schema::compare_all(&cluster, &tables).with_context(|| {
        format!(
            "{} is n1 and {} is n2, seed {}",
            versions.0, versions.1, stage.seed
        )
    })
}

fn copied(cluster: &Cluster) -> Result<()> {
    let open =
        "SELECT relname, status, last_error FROM ha.copied_tables WHERE status <> 'replicating' LIMIT 3";
    wait::until("everything is copied", TIMEOUT * 2, || {
        let rows = cluster.node(2)?.rows(open)?;
        Ok(Probe::when(rows.is_empty(), crate::harness::sql::show(&rows)))
    })
}
