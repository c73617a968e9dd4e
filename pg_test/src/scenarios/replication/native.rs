//! Failure story: a native subscriber of a node gets the rows of a rewritten table again, and stops or doubles them. Or the
//! rows that a node's native subscription brings stay on that group, and nothing says so.

use anyhow::Result;

use super::mesh;
use crate::harness::cluster::Plan;
use crate::harness::sql::{self, literal};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::{call, dormant, wait_ready};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "native_replication",
    "a rewrite reaches native subscribers as inserts, or rows of a native subscription stay on one group in silence",
    run,
)
.full_only(),
Scenario::new(
    "native_before_join",
    "a join succeeds although a native subscription or a cycling sequence will make the groups differ",
    before_join,
).full_only()];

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

    let subscribe = format!(
        "CREATE SUBSCRIPTION feed CONNECTION {} PUBLICATION feed",
        literal(&outside.dsn())
    );
    let refusal = ["cannot subscribe to a replicated table", "public.fed"];
    one.rejects(&subscribe, &["55000"], &refusal)?;
    outside.expect("SELECT count(*) FROM pg_replication_slots", "0")?;
    outside.exec("CREATE PUBLICATION nothing")?;
    one.exec(&subscribe.replace("PUBLICATION feed", "PUBLICATION nothing"))?;
    let add = "ALTER SUBSCRIPTION feed ADD PUBLICATION feed";
    one.rejects(add, &["55000"], &refusal)?;

    // A subscriber that asks for all origins gets the rows.
    let forward =
        |origins| format!("SELECT ha.sub_alter_options('from_n1', '{{\"forward_origins\": {origins}}}')");
    two.exec(&forward("[\"all\"]"))?;
    one.exec(add)?;
    outside.exec("INSERT INTO fed VALUES (1)")?;
    one.eventually("TABLE fed", "1")?;
    let findings = "SELECT check_name, found FROM ha.doctor() WHERE NOT ok";
    one.eventually(findings, "(no rows)")?;
    two.exec(&forward("[]"))?;
    one.eventually(findings, "native subscriptions | \"feed\" writes to public.fed")?;
    one.exec("ALTER SUBSCRIPTION feed DISABLE")
}

fn before_join(stage: &Stage) -> Result<()> {
    const FED: &str = "CREATE TABLE fed (id int PRIMARY KEY)";
    let cluster = dormant(
        stage,
        Plan::nodes(3),
        &format!("{FED}; CREATE SEQUENCE ring CYCLE"),
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let outside = cluster.node(3)?.on("postgres");
    outside.exec(&format!("{FED}; CREATE PUBLICATION feed FOR TABLE fed"))?;
    let subscribe = format!(
        "CREATE SUBSCRIPTION feed CONNECTION {} PUBLICATION feed",
        literal(&outside.dsn())
    );
    one.exec(&subscribe)?;
    let join = call(&cluster, 2, 1)?;
    two.rejects(&join, &["55000"], &["native subscriptions", "feed"])?;
    one.exec("SELECT ha.table_set_residency('fed', 'local')")?;
    two.rejects(&join, &["55000"], &["cycling sequences", "public.ring"])?;
    one.exec("SELECT ha.sequence_set_kind('ring', 'local')")?;
    two.exec(&join)?;
    wait_ready(two)?;
    two.exec(&format!("{subscribe} WITH (slot_name = second)"))?;
    let share = "SELECT ha.table_set_residency('fed', 'shared')";
    one.rejects(share, &["55000"], &["native subscription", "feed"])?;
    outside.exec("INSERT INTO fed VALUES (1)")?;
    [one, two]
        .iter()
        .try_for_each(|node| node.eventually("TABLE fed", "1"))
}
