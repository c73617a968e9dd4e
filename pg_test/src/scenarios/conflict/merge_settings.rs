//! Failure story: conflicts are not resolved as configured: on one node, on another, or after a dump.

use anyhow::{Result, ensure};

use super::merge_rules::{expect, shown, while_disconnected};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::add_everywhere;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "merge_resolvers",
        "a table's resolver is not asked, or asked about changes made in turn, or loses a change in \
         silence",
        resolvers,
    )
    .full_only(),
    Scenario::new(
        "merge_resolvers_by_side",
        "apply_remote, keep_local or skip go by the times after all, spare deletes, or merge what they \
         should not",
        by_side,
    )
    .full_only(),
    Scenario::new(
        "merge_default_resolver",
        "ha.conflict_resolution is set, and conflicts of tables without a resolver are decided otherwise",
        default_resolver,
    ),
    Scenario::new(
        "merge_rules_differ",
        "two nodes merge by different rules, and their rows differ without a warning; or a dump loses the \
         rules",
        rules_differ,
    )
    .full_only(),
];

fn resolvers(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(
        Plan::nodes(2),
        "CREATE TABLE t (id int PRIMARY KEY, v text);
         CREATE TABLE p (id int, region text, v text, PRIMARY KEY (region, id)) PARTITION BY LIST (region);
         CREATE TABLE east PARTITION OF p FOR VALUES IN ('east');
         CREATE TABLE others PARTITION OF p DEFAULT;
         CREATE SCHEMA s;
         CREATE TABLE s.asked (kind text, local text, local_by name, remote text, remote_by name, known boolean);
         CREATE FUNCTION s.greater(text, jsonb, timestamptz, name, jsonb, timestamptz, name) RETURNS text LANGUAGE sql AS
             $$INSERT INTO s.asked VALUES ($1, $2 ->> 'v', $4, $5 ->> 'v', $7, $3 IS NOT NULL AND $6 IS NOT NULL);
               SELECT CASE WHEN coalesce($5 ->> 'v', '') > ($2 ->> 'v') THEN 'apply_remote' ELSE 'keep_local' END$$;
         CREATE FUNCTION s.wrong(text, jsonb, timestamptz, name, jsonb, timestamptz, name) RETURNS text LANGUAGE sql AS
             $$SELECT 'whatever'$$",
    )?;
    cluster.everywhere(
        "SELECT ha.table_set_conflict('t', 'insert_exists', 's.greater'),
                ha.table_set_conflict('t', 'update_origin_differs', 's.greater'),
                ha.table_set_conflict('p', 'insert_exists', 's.greater'),
                ha.table_set_conflict('p', 'update_exists', 's.greater')",
    )?;
    add_everywhere(&cluster, "default", &["t", "p"])?;
    let [one, two] = [cluster.node(1)?, cluster.node(2)?];
    let rows = "SELECT id, v FROM t ORDER BY id";
    while_disconnected(&cluster, stage, || {
        one.exec("INSERT INTO t VALUES (1, 'z'), (2, 'a')")?;
        two.exec("INSERT INTO t VALUES (1, 'b'), (2, 'y')")
    })?;
    expect(&cluster, rows, "1|z\n2|y")?;
    let asked = "SELECT kind, local, local_by, remote, remote_by, known FROM s.asked ORDER BY local";
    let found = shown(&one.rows(asked)?);
    ensure!(
        found == "insert_exists|a|n1|y|n2|t\ninsert_exists|z|n1|b|n2|t",
        "the resolver on n1 was asked {found:?}"
    );
    cluster.everywhere("TRUNCATE s.asked")?;
    // In turn: nothing to decide.
    two.exec("UPDATE t SET v = 'c'")?;
    cluster.sync_all()?;
    expect(&cluster, rows, "1|c\n2|c")?;
    expect(&cluster, "SELECT count(*) FROM s.asked", "0")?;

    // A row that gets the key of another one, in a partition or across them.
    one.exec("INSERT INTO p VALUES (1, 'east', 'm'), (2, 'east', 'm'), (3, 'west', 'm')")?;
    while_disconnected(&cluster, stage, || {
        one.exec("UPDATE p SET id = 11 WHERE id = 1")?;
        one.exec("UPDATE p SET id = 12 WHERE id = 2")?;
        one.exec("UPDATE p SET id = 13, region = 'east' WHERE id = 3")?;
        two.exec("INSERT INTO p VALUES (11, 'east', 'a'), (12, 'east', 'z'), (13, 'east', 'b')")
    })?;
    expect(
        &cluster,
        "SELECT id, region, v FROM p ORDER BY id",
        "11|east|m\n12|east|z\n13|east|m",
    )?;
    expect(&cluster, "SELECT count(*) FROM ha.exceptions", "0")?;
    let found = two
        .text("SELECT string_agg(kind || ' ' || local || ' ' || remote, ', ' ORDER BY local) FROM s.asked")?;
    ensure!(
        found == "update_exists a m, insert_exists b m, update_exists z m",
        "the resolver on n2 was asked {found:?}"
    );

    // The one that stays is the one that is here: nodes differ, as the warning said.
    cluster.everywhere("SELECT ha.table_set_conflict('t', 'update_origin_differs', 'keep_local')")?;
    while_disconnected(&cluster, stage, || {
        one.exec("UPDATE t SET v = 'one' WHERE id = 1")?;
        two.exec("UPDATE t SET v = 'two' WHERE id = 1")
    })?;
    for (node, wanted) in [(one, "one"), (two, "two")] {
        let found = node.text("SELECT v FROM t WHERE id = 1")?;
        ensure!(
            found == wanted,
            "{} kept {found:?} instead of {wanted:?}",
            node.name
        );
    }

    // The change is quarantined, not lost, if the resolver does not decide or returns an invalid result.
    for (id, resolver, words) in [
        (2, "error", "has resolver \"error\""),
        (3, "s.wrong", "invalid result \"whatever\""),
    ] {
        cluster.everywhere(&format!(
            "SELECT ha.table_set_conflict('t', 'insert_exists', '{resolver}'),
                    ha.table_set_conflict('t', 'update_origin_differs', '{resolver}')"
        ))?;
        while_disconnected(&cluster, stage, || {
            let upsert = |by: &str| {
                format!("INSERT INTO t VALUES ({id}, '{by}') ON CONFLICT (id) DO UPDATE SET v = excluded.v")
            };
            one.exec(&upsert("one"))?;
            two.exec(&upsert("two"))
        })?;
        for node in &cluster.nodes {
            let found = node.number(&format!(
                "SELECT count(*) FROM ha.exceptions WHERE message LIKE '%{words}%' AND state = 'pending'"
            ))?;
            ensure!(
                found == 1,
                "{} has quarantined {found} changes for resolver {resolver}",
                node.name
            );
        }
    }
    Ok(())
}

fn by_side(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(
        Plan::nodes(2),
        "CREATE TABLE t (id int PRIMARY KEY, v text, n int)",
    )?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    add_everywhere(&cluster, "default", &["t"])?;
    let [one, two] = [cluster.node(1)?, cluster.node(2)?];
    // The expected results on n2, whose changes are the later ones, and on n1.
    for (id, resolver, later, earlier) in [
        (10, "apply_remote", "10|one|3", "10|two|3"),
        (20, "keep_local", "20|two|3\n21|two|2", "20|one|3"),
        (30, "skip", "30|two|2\n31|two|2", "30|one|1"),
    ] {
        cluster.everywhere(&format!(
            "SELECT ha.table_set_conflict('t', 'update_origin_differs', '{resolver}'),
                    ha.table_set_conflict('t', 'delete_origin_differs', '{resolver}')"
        ))?;
        one.exec(&format!("INSERT INTO t VALUES ({id}, '', 0), ({id} + 1, '', 0)"))?;
        while_disconnected(&cluster, stage, || {
            one.exec(&format!(
                "UPDATE t SET v = 'one', n = n + 1 WHERE id = {id}; DELETE FROM t WHERE id > {id}"
            ))?;
            two.exec(&format!("UPDATE t SET v = 'two', n = n + 2 WHERE id >= {id}"))
        })?;
        for (node, wanted) in [(two, later), (one, earlier)] {
            let rows = format!("SELECT * FROM t WHERE id >= {id} ORDER BY id");
            let found = shown(&node.rows(&rows)?);
            ensure!(
                found == wanted,
                "by {resolver} {} has {found:?} instead of {wanted:?}",
                node.name
            );
        }
    }
    Ok(())
}

fn default_resolver(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(
        Plan::nodes(2).with("ha.conflict_resolution", "first_update_wins"),
        "CREATE TABLE t (id int PRIMARY KEY, v text)",
    )?;
    add_everywhere(&cluster, "default", &["t"])?;
    let [one, two] = [cluster.node(1)?, cluster.node(2)?];
    one.exec("INSERT INTO t VALUES (1, 'start')")?;
    cluster.sync_all()?;
    while_disconnected(&cluster, stage, || {
        two.exec("UPDATE t SET v = 'first'")?;
        one.exec("UPDATE t SET v = 'second'")
    })?;
    expect(&cluster, "SELECT v FROM t", "first")
}

fn rules_differ(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    cluster.create_database()?;
    cluster.everywhere("CREATE EXTENSION pg_ha")?;
    restored_before(&cluster)?;
    cluster.on_all(|node| cluster.create_node(node))?;
    expect_trigger_recreated(&cluster)?;
    let [one, two, three] = [cluster.node(1)?, cluster.node(2)?, cluster.node(3)?];
    for node in [one, two] {
        node.exec(
            "CREATE TABLE t (id int PRIMARY KEY, n int, high int); CREATE TABLE same (id int PRIMARY KEY, n int)",
        )?;
        node.exec("ALTER TABLE same ALTER n SET (LOG_OLD_VALUE = true)")?;
    }
    one.exec(
        "SELECT ha.column_set_merge('t', 'n', 'delta'), ha.table_set_conflict('t', 'insert_exists', 'skip')",
    )?;
    two.exec("SELECT ha.column_set_merge('t', 'high', 'max')")?;
    let position = two.log_position();
    cluster.subscribe(1, 2)?;
    let logged = two.log_since(position)?;
    let wanted = "merge rules of table public.t: high max here, n delta on node \"n1\"; resolvers of table public.t: none here, \
                  insert_exists skip on node \"n1\"";
    ensure!(
        logged.contains(wanted),
        "n2 does not log the difference when it subscribes: {logged}"
    );
    let doctor = |node: &Node, other: &str| {
        node.rows(&format!(
            "SELECT ok, found FROM ha.doctor() WHERE check_name = 'node {other}: merge rules and resolvers'"
        ))
    };
    let found = shown(&doctor(two, "n1")?);
    ensure!(found == format!("f|{wanted}"), "ha.doctor() of n2 says {found:?}");
    two.exec(
        "SELECT ha.column_set_merge('t', 'high', 'last_update'), ha.column_set_merge('t', 'n', 'delta'),
                                 ha.table_set_conflict('t', 'insert_exists', 'skip')",
    )?;
    let found = shown(&doctor(two, "n1")?);
    ensure!(
        found == "t|the same",
        "ha.doctor() of n2 says {found:?} of equal rules"
    );
    let default = |change: &str| -> Result<()> {
        two.on("postgres").exec(&format!("ALTER SYSTEM {change}"))?;
        two.on("postgres").exec("SELECT pg_reload_conf()")
    };
    default("SET ha.conflict_resolution = 'first_update_wins'")?;
    let wanted = "f|ha.conflict_resolution is first_update_wins here and last_update_wins on node \"n1\"";
    wait::until("ha.doctor() reports the different default", TIMEOUT, || {
        let found = shown(&doctor(two, "n1")?);
        Ok(Probe::when(found == wanted, found))
    })?;
    default("RESET ha.conflict_resolution")?;

    // A schema copied from a provider includes its merge rules.
    let subscribe = format!(
        "SELECT ha.sub_create('from_one', {}, synchronize_structure => true)",
        sql::literal(&one.dsn())
    );
    three.exec(&subscribe)?;
    let found = shown(&doctor(three, "n1")?);
    ensure!(
        found == "t|the same",
        "ha.doctor() of n3 says {found:?} of copied rules"
    );
    let rules = "SELECT relation::text, column_name, rule FROM ha.column_merge_rules ORDER BY 1, 2";
    let wanted = sql::show(&one.rows(rules)?);
    let found = sql::show(&three.rows(rules)?);
    ensure!(found == wanted, "n3 has the rules {found:?}, n1 {wanted:?}");

    // And so does a dump, into a table whose columns have other numbers.
    one.exec(
        "ALTER TABLE t DROP COLUMN high; ALTER TABLE t ADD COLUMN high int; SELECT ha.column_set_merge('t', 'high', 'max')",
    )?;
    // Keys are restored one by one after the sets, and not the primary ones first.
    one.exec(
        "CREATE TABLE people (id int PRIMARY KEY, email text, CONSTRAINT a UNIQUE (email));
         CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY RANGE (id);
         CREATE TABLE parts_1 PARTITION OF parts FOR VALUES FROM (0) TO (10);
         SELECT ha.repset_add_table('default', 'people'), ha.repset_add_table('default', 'parts')",
    )?;
    let dump = stage.install.command("pg_dump", None);
    restored(stage, &cluster, one, dump)
}

/// A dump restores a table's trigger unchanged, but the delta column now has a different number.
fn restored_before(cluster: &Cluster) -> Result<()> {
    cluster.node(1)?.exec(
        "CREATE TABLE dumped (id int PRIMARY KEY, junk int, n int);
         ALTER TABLE dumped DROP COLUMN junk;
         SELECT ha.column_set_merge('dumped', 'n', 'delta');
         SET check_function_bodies = off;
         DROP TRIGGER \"~ha_merge_columns\" ON dumped;
         CREATE TRIGGER \"~ha_merge_columns\" BEFORE INSERT OR UPDATE ON dumped
             FOR EACH ROW EXECUTE FUNCTION ha.merge_columns('2')",
    )
}

fn expect_trigger_recreated(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(1)?;
    let counted = "SELECT encode(tgargs, 'escape') FROM pg_trigger WHERE tgrelid = 'dumped'::regclass";
    let found = node.text(counted)?;
    ensure!(
        found == "3\\000",
        "the trigger of a restored table counts column {found:?} instead of the third one"
    );
    node.exec("DROP TABLE dumped")
}

fn restored(stage: &Stage, cluster: &Cluster, node: &Node, mut dump: std::process::Command) -> Result<()> {
    let dsn = |database: &str| {
        format!(
            "host={} port={} user=postgres dbname={database}",
            node.directory.display(),
            node.port
        )
    };
    let script = crate::harness::install::run(dump.arg(dsn(&cluster.database)))?;
    node.exec("CREATE DATABASE restored")?;
    let file = node.directory.join("dump.sql");
    std::fs::write(&file, script)?;
    let mut psql = stage.install.command("psql", None);
    crate::harness::install::run(
        psql.args(["-qX", "-v", "ON_ERROR_STOP=1", "-f"])
            .arg(&file)
            .args(["-d", &dsn("restored")]),
    )?;
    let rules = "SELECT relation::text, column_name, rule FROM ha.column_merge_rules ORDER BY 1, 2";
    let wanted = sql::show(&node.rows(rules)?);
    let found = sql::show(&node.on("restored").rows(rules)?);
    ensure!(
        found == wanted,
        "the dump restored the rules {found:?} instead of {wanted:?}"
    );
    let numbers = "SELECT count(*) FROM ha.column_merge_rules r JOIN pg_attribute a
                     ON a.attrelid = r.relation AND a.attname = r.column_name AND a.attnum = r.column_number";
    ensure!(
        node.on("restored").number(numbers)? == 3,
        "restored rules do not lead to their columns"
    );
    let triggers = "SELECT count(*) FROM pg_trigger WHERE tgname = '~ha_merge_columns'";
    ensure!(
        node.on("restored").number(triggers)? == 2,
        "the dump lost triggers of merge columns"
    );
    Ok(())
}
