//! Changes that cannot be applied as they are go to quarantine, and the stream goes on.

use anyhow::Result;

use crate::harness::cluster::Plan;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::add_everywhere;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "quarantine_row_over_1gb",
        "a row over 1 GB is accepted, and never reaches the other node",
        oversized,
    )
    .full_only(),
    Scenario::new(
        "quarantine_rule_moves_row",
        "a rule's action moves a row to another partition, and the replicated change of it is lost",
        rule_moves_row,
    )
    .full_only(),
];

const EXCEPTIONS: &str =
    "SELECT concat_ws(' ', operation, sqlstate, message) FROM ha.exceptions ORDER BY exception_id";

fn oversized(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE big (id int PRIMARY KEY, a text COMPRESSION lz4, b bytea COMPRESSION lz4, c text COMPRESSION lz4)";
    let cluster = stage.mesh(Plan::nodes(2), schema)?;
    add_everywhere(&cluster, "default", &["big"])?;
    let one = cluster.node(1)?;
    // Compressed values can be combined into a row that could not be built from plain ones.
    one.exec(
        "CREATE TABLE source (LIKE big INCLUDING COMPRESSION);
         INSERT INTO source VALUES (0, repeat(repeat('x', 1000), 400000), repeat(repeat('y', 1000), 400000)::bytea)",
    )?;
    one.exec("INSERT INTO big VALUES (1, 'small')")?;
    for statement in [
        "INSERT INTO big SELECT 2, a, b, a FROM source",
        "UPDATE big SET (a, b, c) = (SELECT a, b, a FROM source) WHERE id = 1",
        "WITH added AS (INSERT INTO big SELECT 2, a, b, a FROM source) SELECT",
        "INSERT INTO big SELECT 1, a FROM source ON CONFLICT (id) DO UPDATE SET a = excluded.a, c = excluded.a,
                b = (SELECT b FROM source)",
        "MERGE INTO big USING source s ON false WHEN NOT MATCHED THEN INSERT VALUES (2, s.a, s.b, s.a)",
        "CREATE TABLE parted (LIKE big INCLUDING ALL) PARTITION BY HASH (id); SELECT ha.repset_add_table('default', 'parted');
         CREATE TABLE part PARTITION OF parted FOR VALUES WITH (MODULUS 1, REMAINDER 0);
         INSERT INTO parted SELECT 2, a, b, a FROM source",
        // The old row is sent too.
        "ALTER TABLE big REPLICA IDENTITY FULL; UPDATE big SET (a, b) = (SELECT a, b FROM source); UPDATE big SET c = ''",
    ] {
        one.rejects(statement, &["54000"], &["too large to replicate"])?;
    }
    one.exec("INSERT INTO source SELECT 2, a, b, a FROM source")?;
    one.exec("INSERT INTO big VALUES (3, repeat('z', 1000000))")?;
    cluster.sync(1, 2)?;
    cluster.node(2)?.expect(
        "SELECT string_agg(id || ':' || length(a), ' ' ORDER BY id) FROM big",
        "1:5 3:1000000",
    )?;
    cluster.node(2)?.expect(EXCEPTIONS, "(no rows)")
}

fn rule_moves_row(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int, zone int, v text, PRIMARY KEY (id, zone)) PARTITION BY LIST (zone);
        CREATE TABLE t_0 PARTITION OF t FOR VALUES IN (0, 1); CREATE TABLE t_2 PARTITION OF t FOR VALUES IN (2)";
    let cluster = stage.mesh(Plan::nodes(2), schema)?;
    add_everywhere(&cluster, "default", &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two.exec(
        "CREATE FUNCTION move(moved int) RETURNS void LANGUAGE sql
             AS 'UPDATE public.t SET zone = 2 WHERE id = moved AND id = 1';
         CREATE RULE moves AS ON DELETE TO t DO ALSO SELECT move(OLD.id);
         ALTER TABLE t ENABLE REPLICA RULE moves",
    )?;
    one.exec("INSERT INTO t VALUES (1, 0), (2, 0)")?;
    one.exec("DELETE FROM t WHERE id = 1")?;
    one.exec("DELETE FROM t WHERE id = 2")?;
    cluster.sync(1, 2)?;
    cluster
        .node(2)?
        .expect("SELECT id || ':' || zone FROM t", "1:0")?;
    cluster.node(2)?.expect(
        EXCEPTIONS,
        "DELETE 0A000 a rule on table public.t moved the row to another partition",
    )
}
