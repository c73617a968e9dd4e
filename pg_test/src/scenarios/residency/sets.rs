//! Failure story: rows that the replication sets keep back leave their group, are destroyed, or stop a stream.

use anyhow::Result;

use super::support::{finish, refuses, resync, run, two_regions, warns};
use crate::harness::cluster::Cluster;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "residency_by_sets",
    "DDL, a copy or a foreign key takes a table with a row filter, or in no set, to be equal everywhere",
    by_sets,
)
.full_only()];

const SCHEMA: &str =
    "CREATE TABLE people (region text, id int, email text, age int, PRIMARY KEY (region, id));
    CREATE TABLE parted (LIKE people INCLUDING ALL) PARTITION BY LIST (region);
    CREATE TABLE parted_own PARTITION OF parted FOR VALUES IN ('own');
    CREATE TABLE accounts (id int PRIMARY KEY, name text NOT NULL, card text);
    CREATE TABLE details (id int REFERENCES accounts ON DELETE CASCADE, note text);
    INSERT INTO people VALUES ('shared', 1, 'all', 1); INSERT INTO accounts VALUES (1, 'a'), (2, 'b')";

fn narrow(table: &str, argument: &str) -> String {
    format!(
        "SELECT ha.repset_remove_table('default', '{table}'); SELECT ha.repset_add_table('default', '{table}', {argument})"
    )
}

fn by_sets(stage: &Stage) -> Result<()> {
    const FILTER: &str = "row_filter => $$region = 'shared'$$";
    const OWN: &str = "SELECT count(*), count(*) FILTER (WHERE email = mark()) FROM people";
    let cluster = two_regions(stage, 2, SCHEMA)?;
    let (eu, us) = (cluster.node(1)?, cluster.node(2)?);

    // The filter is set on one group alone.
    eu.exec(&narrow("people", FILTER))?;
    eu.exec("INSERT INTO people VALUES ('eu', 1, mark(), NULL)")?;
    cluster.expect_all(
        "SELECT count(*) FROM ha.doctor() d WHERE NOT ok AND d::text ~ 'residency.*public.people'",
        "1",
    )?;
    refuses(
        us,
        "ALTER TABLE people ALTER age SET NOT NULL",
        "23502",
        "in group \"n1\"",
    )?;
    us.rejects("SELECT ha.table_diff('people')", &["0A000"], &["same row filter"])?;
    resync(eu, 2, "VALUES ('people')")?;
    eu.expect(OWN, "2 | 1")?;

    us.exec(&narrow("people", FILTER))?;
    cluster.everywhere(&narrow("parted", FILTER))?;
    cluster.everywhere("SELECT ha.repset_remove_table('default', 'details')")?;
    cluster.everywhere(
        "INSERT INTO parted VALUES ('own', 1, mark()); INSERT INTO details VALUES (1, mark()), (2, mark())",
    )?;
    run(
        &cluster,
        2,
        "INSERT INTO people VALUES ('us', 1, mark(), NULL); INSERT INTO details VALUES (2)",
    )?;
    run(&cluster, 1, "UPDATE people SET age = 1")?;
    refuses(
        eu,
        "ALTER TABLE people ALTER age SET NOT NULL",
        "23502",
        "in group \"n2\"",
    )?;
    refuses(
        eu,
        "ALTER TABLE details ALTER note SET NOT NULL",
        "23502",
        "in group \"n2\"",
    )?;
    run(&cluster, 1, "ALTER TABLE people SET UNLOGGED")?;
    cluster.expect_all(OWN, "2 | 1")?;
    run(
        &cluster,
        1,
        "CREATE MATERIALIZED VIEW m AS TABLE people; CREATE TABLE copied AS TABLE people",
    )?;
    run(&cluster, 1, "REFRESH MATERIALIZED VIEW m")?;
    run(
        &cluster,
        1,
        "ALTER TABLE parted DETACH PARTITION parted_own; UPDATE parted_own SET age = 2",
    )?;
    run(&cluster, 2, "UPDATE parted_own SET age = 3")?;
    resync(eu, 2, "VALUES ('people')")?;
    cluster.expect_all(OWN, "2 | 1")?;

    run(&cluster, 2, "DELETE FROM accounts WHERE id = 2")?;
    cluster.expect_all("SELECT id FROM details", "1")?;
    run(&cluster, 1, "ALTER TABLE details SET UNLOGGED")?;
    run(&cluster, 1, "ALTER TABLE details SET LOGGED")?;
    cluster.expect_all("UPDATE details SET id = 1 RETURNING note = mark()", "t")?;

    eu.rejects(
        &narrow("accounts", "columns => '{id}'"),
        &["42P10"],
        &["\"name\" is NOT NULL"],
    )?;
    cluster.everywhere(&narrow("accounts", "columns => '{id,name}'"))?;
    run(&cluster, 1, "UPDATE accounts SET card = mark()")?;
    run(&cluster, 2, "UPDATE accounts SET card = mark()")?;
    refuses(
        eu,
        "ALTER TABLE accounts ALTER card SET NOT NULL",
        "42P10",
        "\"card\"",
    )?;
    resync(eu, 2, "VALUES ('accounts')")?;
    cluster.expect_all("SELECT name, card = mark() FROM accounts", "a | t")?;

    // One rule replaces the filters of all groups.
    run(
        &cluster,
        2,
        &format!("SELECT ha.table_set_residency('people', 'shared', {FILTER}); TRUNCATE people"),
    )?;
    eu.expect(OWN, "1 | 1")?;
    staging(&cluster)?;
    finish(&cluster)
}

/// As in release 0.3.0, a user who names a table in no set gets its rows.
fn staging(cluster: &Cluster) -> Result<()> {
    const REMOVE: &str = "SELECT ha.repset_remove_table('default', 'staged')";
    const DIFF: &str = "SELECT kind FROM ha.table_diff('staged')";
    let (eu, us) = (cluster.node(1)?, cluster.node(2)?);
    run(cluster, 1, "CREATE TABLE staged (id int PRIMARY KEY)")?;
    eu.exec(REMOVE)?;
    run(cluster, 1, "INSERT INTO staged VALUES (1)")?;
    us.expect("SELECT * FROM ha.table_diff()", "(no rows)")?;
    us.expect(DIFF, "missing_local")?;
    us.exec(REMOVE)?;
    us.expect(DIFF, "missing_local")?;
    run(
        cluster,
        1,
        "CREATE TABLE loaded AS TABLE staged; CREATE TABLE alike (LIKE staged); INSERT INTO alike VALUES (2)",
    )?;
    warns(
        eu,
        "SELECT * INTO selected FROM staged",
        "is shared with other groups",
    )?;
    us.expect("SELECT * FROM loaded, alike", "1 | 2")?;
    us.exec("SELECT * FROM ha.table_repair('staged', 'n1', false)")?;
    us.expect("TABLE staged", "1")
}
