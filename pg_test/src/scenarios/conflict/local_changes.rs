//! Local changes that could escape pg_ha: made with triggers switched off, or not sent by any replication set.

use anyhow::{Result, ensure};

use super::special_cases::{cut_all, heal_all, prepare};
use crate::harness::cluster::Plan;
use crate::harness::install::run;
use crate::harness::node::Node;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "triggers_stay_on",
        "a row is deleted or counted with triggers switched off, and nodes differ afterwards",
        switched_off,
    )
    .full_only(),
    Scenario::new(
        "unsent_changes_are_reported",
        "a DELETE on an insert-only table silently stays on one node",
        unsent,
    )
    .full_only(),
];

/// A table's name, and what switches triggers off. `%` stands for the name, and `#` for the table's delete trigger.
const SWITCHES: &[(&str, &str)] = &[
    ("users", "ALTER TABLE % DISABLE TRIGGER USER"),
    ("every", "ALTER TABLE % DISABLE TRIGGER ALL"),
    (
        "again",
        "ALTER TABLE % DISABLE TRIGGER ALL; ALTER TABLE % ENABLE TRIGGER ALL",
    ),
    (
        "named",
        "ALTER TABLE % DISABLE TRIGGER #, DISABLE TRIGGER \"~ha_merge_columns\"",
    ),
    (
        "replica",
        "ALTER TABLE % ENABLE REPLICA TRIGGER #, ENABLE REPLICA TRIGGER \"~ha_merge_columns\"",
    ),
    (
        "always",
        "ALTER TABLE % ENABLE ALWAYS TRIGGER #, ENABLE ALWAYS TRIGGER \"~ha_merge_columns\"",
    ),
    ("by_role", "SET session_replication_role = replica"),
    (
        "parts",
        "ALTER TABLE % DISABLE TRIGGER ALL; ALTER TABLE %_0 DISABLE TRIGGER USER; SET session_replication_role = replica",
    ),
];

fn finding(node: &Node, check: &str) -> Result<String> {
    node.text(&format!(
        "SELECT ok || ': ' || found FROM ha.doctor() WHERE check_name = '{check}'"
    ))
}

fn switched_off(stage: &Stage) -> Result<()> {
    let tables: Vec<&str> = SWITCHES.iter().map(|(table, _)| *table).collect();
    let for_all = |statement: &str| -> String {
        tables
            .iter()
            .map(|table| statement.replace('%', table) + ";")
            .collect()
    };
    let schema =
        "CREATE TABLE plain (id int PRIMARY KEY, v text); CREATE TABLE emptied (LIKE plain INCLUDING ALL);
         CREATE TABLE parts (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
         CREATE TABLE parts_0 PARTITION OF parts DEFAULT;
         CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'fired'; END $$;
         CREATE TRIGGER fail BEFORE DELETE ON plain FOR EACH ROW EXECUTE FUNCTION fail();"
            .to_owned()
            + &for_all("CREATE TABLE IF NOT EXISTS % (id int PRIMARY KEY, n int)");
    let cluster = prepare(
        stage,
        Plan::nodes(2),
        &schema,
        &[&tables[..], &["plain", "emptied"]].concat(),
    )?;
    let (one, two, db) = (cluster.node(1)?, cluster.node(2)?, cluster.database.as_str());
    cluster.everywhere(&for_all("SELECT ha.column_set_merge('%', 'n', 'delta')"))?;
    one.exec(&for_all("INSERT INTO % VALUES (1, 0), (2, 100)"))?;
    one.exec("INSERT INTO plain VALUES (1, 'old'), (2, 'old'); INSERT INTO emptied TABLE plain")?;
    cluster.sync_all()?;
    cut_all(&cluster)?;
    two.exec(&for_all("UPDATE % SET n = n + 1"))?;
    two.exec("UPDATE plain SET v = 'n2'; UPDATE emptied SET v = 'n2'")?;
    let trigger = |table: &str| {
        one.text(&format!(
            "SELECT 'ha_remember_delete_' || '{table}'::regclass::oid"
        ))
    };
    for (table, switch) in SWITCHES {
        let changes = "DELETE FROM % WHERE id = 1; UPDATE % SET n = n + 10;
                       INSERT INTO % AS t VALUES (2, 0) ON CONFLICT (id) DO UPDATE SET n = t.n + 1000";
        one.exec(
            &format!("{switch}; {changes}")
                .replace('%', table)
                .replace('#', &trigger(table)?),
        )?;
    }
    // The user's own trigger is off, as asked.
    one.exec("SET session_replication_role = replica; DELETE FROM plain WHERE id = 1; TRUNCATE emptied")?;
    one.exec("ALTER TABLE plain DISABLE TRIGGER USER; DELETE FROM plain")?;
    heal_all(&cluster)?;
    for table in &tables {
        cluster.expect_all(&format!("SELECT id || '=' || n FROM {table}"), "2=1111")?;
    }
    cluster.expect_all(
        "SELECT count(*) FROM (TABLE plain UNION ALL TABLE emptied) rows",
        "0",
    )?;

    let program = |name: &str| {
        let mut command = stage.install.command(name, None);
        command
            .args(["-U", "postgres", "-d", db, "-p", &one.port.to_string(), "-h"])
            .arg(&one.directory);
        command
    };
    let dump = one.directory.join("users.dump");
    run(program("pg_dump").args(["-Fc", "-t", "users", "-f"]).arg(&dump))?;
    one.exec("DELETE FROM users")?;
    run(program("pg_restore")
        .args(["--data-only", "--disable-triggers", "--exit-on-error"])
        .arg(&dump))?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT n FROM users", "1111")?;

    let name = trigger("plain")?;
    for statement in [
        format!("DROP TRIGGER {name} ON plain"),
        format!("DO $$ BEGIN DROP TRIGGER IF EXISTS {name} ON public.plain CASCADE; END $$"),
        format!("CREATE OR REPLACE TRIGGER {name} AFTER DELETE ON plain EXECUTE FUNCTION fail()"),
        "DROP TRIGGER \"~ha_merge_columns\" ON users".to_owned(),
        "ALTER TRIGGER \"~ha_merge_columns\" ON users RENAME TO other".to_owned(),
    ] {
        one.rejects(&statement, &["2BP01"], &["pg_ha needs it"])?;
    }
    let found = finding(one, "deletes: triggers")?;
    ensure!(found == "true: all enabled", "ha.doctor() says {found}");
    // A dump script may drop it.
    one.exec(&format!(
        "SET check_function_bodies = off; DROP TRIGGER {name} ON plain; DROP TRIGGER fail ON plain"
    ))?;
    let found = finding(one, "deletes: triggers")?;
    ensure!(
        found == "false: missing or disabled: public.plain",
        "ha.doctor() says {found}"
    );
    one.exec("SELECT ha.repset_remove_table('default', 'plain'), ha.repset_add_table('default', 'plain')")?;
    let found = finding(one, "deletes: triggers")?;
    ensure!(found == "true: all enabled", "ha.doctor() says {found}");
    Ok(())
}

fn unsent(stage: &Stage) -> Result<()> {
    const CHECK: &str = "replication sets: unsent changes";
    let schema = "CREATE TABLE log (v text); CREATE TABLE t (id int PRIMARY KEY, v text); CREATE TABLE kept (LIKE t INCLUDING ALL)";
    let cluster = prepare(stage, Plan::nodes(2), schema, &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(
        "SELECT ha.repset_add_tables('default', 'public.log');
         SELECT ha.repset_add_table('default_insert_only', 't');
         SELECT ha.repset_create('archive', replicate_truncate => false), ha.repset_add_table('archive', 'kept');
         INSERT INTO log VALUES ('a'), ('b'); INSERT INTO t VALUES (1), (2)",
    )?;
    let warnings = |statement: &str| -> Result<Vec<String>> {
        let since = one.log_position();
        one.exec(statement)?;
        let log = one.log_since(since)?;
        let lines = log.lines().filter_map(|line| line.split_once("WARNING:  "));
        Ok(lines.map(|(_, message)| message.to_owned()).collect())
    };
    let quiet = warnings("DELETE FROM t WHERE id = 2; DELETE FROM log WHERE false")?;
    ensure!(quiet.is_empty(), "needless warnings: {quiet:?}");
    warnings("BEGIN; DELETE FROM log; ROLLBACK")?;
    let found = finding(one, CHECK)?;
    ensure!(found == "true: none", "ha.doctor() says {found}");
    for (statement, operation, table) in [
        ("UPDATE log SET v = 'c'", "UPDATE", "public.log"),
        ("DELETE FROM log", "DELETE", "public.log"),
        ("TRUNCATE kept", "TRUNCATE", "public.kept"),
    ] {
        let said = warnings(statement)?;
        ensure!(
            said == [format!("{operation} on table \"{table}\" is not replicated")],
            "{statement}: {said:?}"
        );
        let found = finding(one, CHECK)?;
        ensure!(
            found.starts_with("false") && found.contains(&format!("{operation} on {table}")),
            "ha.doctor() says {found}"
        );
    }
    one.exec("DROP TABLE kept; DELETE FROM ha.unsent_changes WHERE relation = 'log'::regclass")?;
    let found = finding(one, CHECK)?;
    ensure!(found == "true: none", "ha.doctor() says {found}");

    // The log line of a conflict names nodes and times.
    cluster.sync_all()?;
    cut_all(&cluster)?;
    let since = one.log_position();
    one.exec("UPDATE t SET v = 'n1'")?;
    two.exec("UPDATE t SET v = 'n2'")?;
    let time = "SELECT pg_xact_commit_timestamp(xmin) FROM t";
    let (local, remote) = (one.text(time)?, two.text(time)?);
    heal_all(&cluster)?;
    let line = format!("(remote change of node \"n2\" at {remote}, local version of node \"n1\" at {local})");
    let log = one.log_since(since)?;
    ensure!(log.contains(&line), "the log lacks {line}:\n{log}");
    Ok(())
}
