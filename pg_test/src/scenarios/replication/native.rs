//! Failure story: a native subscriber of a node gets the rows of a rewritten table again, and stops or doubles them. Or the
//! rows that a node's native subscription brings stay on that group, and nothing says so.

use anyhow::{Result, ensure};

use super::mesh;
use crate::harness::cluster::Plan;
use crate::harness::sql::{self, literal};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "native_replication",
    "a rewrite reaches native subscribers as inserts, or rows of a native subscription stay on one group in silence",
    run,
)
.full_only()];

fn run(stage: &Stage) -> Result<()> {
    let cluster = mesh::pair(stage, Plan::nodes(3))?;
    let (one, two, outside) = (
        cluster.node(1)?,
        cluster.node(2)?,
        cluster.node(3)?.on("postgres"),
    );
    one.exec("CREATE TABLE keyed (id int PRIMARY KEY); CREATE TABLE keyless (id int); CREATE TABLE fed (id int PRIMARY KEY)")?;
    cluster.sync(1, 2)?;
    outside.exec(
        "CREATE TABLE keyed (id int PRIMARY KEY, u uuid); CREATE TABLE keyless (id int, u uuid);
         CREATE TABLE fed (id int PRIMARY KEY); CREATE PUBLICATION feed FOR TABLE fed",
    )?;
    // One table from the statement's origin and one from the other node, and then the other way round.
    for (node, table) in [(one, "keyed"), (two, "keyless")] {
        node.exec(&format!("CREATE PUBLICATION cdc FOR TABLE {table}"))?;
        let dsn = literal(&node.dsn());
        outside.exec(&format!(
            "CREATE SUBSCRIPTION {table} CONNECTION {dsn} PUBLICATION cdc WITH (copy_data = false)"
        ))?;
    }
    for (node, id) in [(one, 1), (two, 3)] {
        for table in ["keyed", "keyless"] {
            node.exec(&format!(
                "INSERT INTO {table} VALUES ({id}); ALTER TABLE {table} DROP IF EXISTS u;
                 ALTER TABLE {table} ADD u uuid DEFAULT gen_random_uuid(); INSERT INTO {table} VALUES ({id} + 1)"
            ))?;
        }
        cluster.sync(1, 2)?;
        cluster.sync(2, 1)?;
    }
    for table in ["keyed", "keyless"] {
        let rows = format!("SELECT count(u), string_agg(t::text, '' ORDER BY id) FROM {table} t");
        two.expect(&rows, &sql::show(&one.rows(&rows)?))?;
        outside.eventually(
            &format!("SELECT string_agg(id::text, ' ' ORDER BY id) FROM {table}"),
            "1 2 3 4",
        )?;
    }

    let findings = "SELECT check_name, found FROM ha.doctor() WHERE NOT ok";
    one.exec(&format!(
        "CREATE SUBSCRIPTION feed CONNECTION {} PUBLICATION feed",
        literal(&outside.dsn())
    ))?;
    let warning = "rows of subscription \"feed\" will not be replicated to other groups";
    ensure!(
        one.log_since(0)?.contains(warning),
        "the statement gave no warning"
    );
    one.eventually(findings, "native subscriptions | \"feed\" writes to public.fed")?;
    two.exec("SELECT ha.sub_alter_options('from_n1', '{\"forward_origins\": [\"all\"]}')")?;
    one.eventually(findings, "(no rows)")?;
    outside.exec("INSERT INTO fed VALUES (1)")?;
    one.eventually("TABLE fed", "1")
}
