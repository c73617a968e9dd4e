//! Failure story: a node joins with other rows than its source, and nothing says so; or a survivor that lacks a few changes
//! of a dead node copies all its tables, which stops writes to them.

use anyhow::Result;

use super::support::{await_hold, call, hold_before, join, prepare_holds, wait_ready};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::{sql, template};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::conflict::table_diff::{plant, with_writers};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "join_compared",
        "a join hides that the new node differs from its source, or never ends because of that",
        joined,
    )
    .full_only(),
    Scenario::new(
        "part_dead_repaired",
        "a survivor copies a table that a repair could make equal, or stays different",
        parted,
    )
    .full_only(),
];

fn found(cluster: &Cluster, tables: &str) -> Result<()> {
    let first = cluster.node(1)?;
    template::use_ready_database(first, &cluster.database)?;
    cluster.create_node(first)?;
    first.exec(&format!(
        "{tables}; SELECT * FROM ha.repset_add_tables('default', 'public.*')"
    ))
}

fn joined(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    found(
        &cluster,
        "CREATE TABLE damaged (id int PRIMARY KEY); INSERT INTO damaged VALUES (1), (2);
         CREATE TABLE intact AS TABLE damaged; ALTER TABLE intact ADD PRIMARY KEY (id)",
    )?;
    prepare_holds(&cluster, two)?;
    hold_before(two, "compare")?;
    two.exec(&call(&cluster, 2, 1)?)?;
    await_hold(two, "compare")?;
    plant(one, "INSERT INTO damaged VALUES (3)")?;
    hold_before(two, "")?;
    wait_ready(two)?;

    let on_two = |query: &str, wanted: &str| two.expect(query, wanted);
    on_two(
        "SELECT relation, node_name, state, differences FROM ha.comparisons ORDER BY relation::text",
        "damaged | n1 | different | 1\nha.large_object_chunks | n1 | equal | 0\nintact | n1 | equal | 0",
    )?;
    on_two(
        "SELECT DISTINCT severity, message FROM ha.events WHERE kind = 'compare'",
        "warning | compared with node \"n1\": 1 row differs in public.damaged",
    )?;
    let finding = "SELECT ok, found FROM ha.doctor() WHERE check_name = 'node n1: rows'";
    on_two(finding, "f | 1 row differs in public.damaged")?;
    on_two(
        "SELECT action FROM ha.table_repair('damaged', 'n1', false)",
        "insert",
    )?;
    on_two("SELECT count(*) FROM ha.table_diff('damaged')", "0")?;
    on_two(finding, "t | no differences in 3 tables")
}

fn parted(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    found(
        &cluster,
        "CREATE TABLE accounts (id int PRIMARY KEY, n int, filler text);
         INSERT INTO accounts SELECT g, 0, '' FROM generate_series(1, 8000) g;
         CREATE TABLE notes (id int PRIMARY KEY, account int REFERENCES accounts);
         CREATE TABLE log (line text);
         CREATE TABLE names (id int PRIMARY KEY, name text UNIQUE); INSERT INTO names VALUES (1, 'a'), (2, 'b');
         CREATE TABLE guarded (id int PRIMARY KEY, n int); INSERT INTO guarded VALUES (1, 0)",
    )?;
    join(&cluster, 2, 1)?;
    join(&cluster, 3, 1)?;
    // No set sends the rows of this table's partition, so they must survive the repair.
    cluster.everywhere(
        "CREATE TABLE local (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE leaf PARTITION OF local DEFAULT;
         SELECT ha.repset_add_table('default', 'local', include_partitions => false)",
    )?;
    two.exec("INSERT INTO local VALUES (2)")?;
    // The repair of this table fails, but a copy only inserts.
    two.exec(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no updates'; END $$;
         CREATE TRIGGER refuse BEFORE UPDATE ON guarded FOR EACH ROW EXECUTE FUNCTION refuse();
         ALTER TABLE guarded ENABLE ALWAYS TRIGGER refuse",
    )?;
    two.exec("SELECT ha.sub_disable('from_n3')")?;
    // The writers use the first 6000 keys. Swapped unique values can only be repaired together.
    three.exec(
        "UPDATE accounts SET filler = 'late' WHERE id BETWEEN 7001 AND 7100; DELETE FROM accounts WHERE id > 7900;
         INSERT INTO accounts VALUES (9000, 0, 'late'); INSERT INTO notes VALUES (1, 9000); INSERT INTO log VALUES ('late');
         UPDATE names SET name = 'c' WHERE id = 1; UPDATE names SET name = 'a' WHERE id = 2;
         UPDATE names SET name = 'b' WHERE id = 1; UPDATE guarded SET n = 1",
    )?;
    cluster.sync(3, 1)?;
    three.kill_server()?;
    let increments = with_writers(stage, &[one, two], || {
        two.exec("SELECT ha.node_part('n3', force => true)")
    })?;
    cluster.sync(1, 2)?;
    cluster.sync(2, 1)?;
    for table in ["accounts", "notes", "log", "names", "guarded"] {
        let checksum = format!("SELECT count(*), sum(hashtext(t::text)) FROM {table} t");
        two.expect(&checksum, &sql::show(&one.rows(&checksum)?))?;
    }
    let totals = "SELECT sum(n), count(*) FILTER (WHERE filler = 'late'), count(*) FILTER (WHERE id > 7900) FROM accounts";
    two.expect(totals, &format!("{increments} | 101 | 1"))?;
    two.expect("TABLE local", "2")?;
    let copied = "SELECT string_agg(relname, ' ' ORDER BY relname) FROM ha.subscription_tables WHERE existing_rows = 'truncate'";
    two.expect(copied, "guarded log")
}
