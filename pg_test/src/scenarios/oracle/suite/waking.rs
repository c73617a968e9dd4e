//! Guards against traces that waking and dissolving leave: does both to the database that PostgreSQL's regression suite
//! leaves behind, and compares its dumps.

use anyhow::{Result, ensure};

use super::{join, source};
use crate::harness::cluster::Plan;
use crate::harness::contents;
use crate::harness::sql::literal;
use crate::runner::scenario::Stage;
use crate::scenarios::oracle::pair::DATABASE;

pub(super) fn wake_and_dissolve(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(1).database(DATABASE).with("fsync", "off");
    let cluster = stage.cluster(
        plan.with("max_prepared_transactions", "10")
            .with("max_locks_per_transaction", "256"),
    )?;
    let node = cluster.node(1)?;
    let scratch = stage.install.base.join(stage.name).join("scratch");
    stage.install.private_directory(&scratch)?;
    join::fill(node, &source::directory(stage.install.major)?, &scratch)?;
    node.exec("CREATE EXTENSION pg_ha")?;
    cluster.create_node(node)?;
    node.exec("SELECT ha.ddl_start_at(0, 'dormant')")?;
    // The dry run names the sequences that the suite has used up, if any, and its advice is followed.
    let blocks = node.rows("SELECT object FROM ha.explain_join() WHERE effect = 'blocks'")?;
    for sequence in blocks.iter().flatten().flatten() {
        node.exec(&format!(
            "SELECT ha.sequence_set_kind({}, 'local')",
            literal(sequence)
        ))?;
    }
    let dump = contents::whole_dump(node)?;
    ensure!(
        dump.len() > 2000,
        "the suite has left only {} objects",
        dump.len()
    );

    node.exec("SELECT ha.cluster_create()")?;
    let converted =
        "SELECT count(*) > 200, (SELECT count(*) > 20 FROM ha.sequence_kinds WHERE kind = 'interleaved')
                       FROM ha.replication_set_tables";
    node.expect(converted, "t | t")?;
    node.exec("SELECT ha.cluster_dissolve()")?;
    stage.measured(format!(
        "{} objects, {} sequences kept local",
        dump.len(),
        blocks.len()
    ));
    contents::expect_dump(node, &dump)
}
