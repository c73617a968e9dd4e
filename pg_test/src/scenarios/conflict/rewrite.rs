//! Rewriting a table keeps its row versions, so that changes in transit win and lose as they would have.

use anyhow::{Result, ensure};

use super::special_cases::{cut_all, heal_all, prepare};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::run;
use crate::harness::node::Node;
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "rewrite_keeps_versions",
        "a migration rewrites a table on a lagging node, and changes in transit lose there",
        statements,
    )
    .full_only(),
    Scenario::new(
        "rewrite_by_pg_repack",
        "pg_repack runs on a lagging node, and changes in transit lose there",
        repack,
    )
    .needs(&[Need::Repack])
    .full_only(),
    Scenario::new(
        "rewrite_errors",
        "a rewrite drops row versions that it cannot keep, or a failed one damages its transaction",
        errors,
    )
    .full_only(),
];

const COLUMNS: &str = "(id int PRIMARY KEY, v text, n int DEFAULT 0)";

/// A table's name and how it is rewritten. `%` stands for the name, and `@` for an update of row 5 on the first node.
const REWRITES: &[(&str, &str)] = &[
    ("alone", "ALTER TABLE % ALTER n TYPE bigint"),
    (
        "block",
        "BEGIN; ALTER TABLE % ALTER n TYPE bigint; INSERT INTO migrations VALUES (1); COMMIT",
    ),
    (
        "update_after",
        "BEGIN; ALTER TABLE % ALTER n TYPE bigint; @; COMMIT",
    ),
    (
        "update_before",
        "BEGIN; @; ALTER TABLE % ALTER n TYPE bigint; COMMIT",
    ),
    (
        "twice",
        "BEGIN; ALTER TABLE % ALTER n TYPE bigint; @; ALTER TABLE % ALTER n TYPE numeric; COMMIT",
    ),
    (
        "undone",
        "BEGIN; SAVEPOINT s; ALTER TABLE % ALTER n TYPE bigint; ROLLBACK TO s; @; COMMIT",
    ),
    (
        "do_block",
        "DO $$ BEGIN ALTER TABLE % ALTER n TYPE bigint; @; END $$",
    ),
    ("by_function", "SELECT widen('%')"),
    (
        "as_replica",
        "SET session_replication_role = replica; ALTER TABLE % ALTER n TYPE bigint",
    ),
    ("key_type", "ALTER TABLE % ALTER id TYPE numeric(10, 2)"),
    (
        "new_column",
        "ALTER TABLE % ADD r float DEFAULT random(), ADD s serial",
    ),
    ("method", "ALTER TABLE % SET ACCESS METHOD heap2"),
    ("moved", "ALTER TABLE % SET TABLESPACE other"),
    ("vacuumed", "VACUUM FULL %"),
    ("clustered", "CLUSTER % USING %_pkey"),
    ("parts", "BEGIN; ALTER TABLE % ALTER n TYPE bigint; @; COMMIT"),
    ("typed", "ALTER TYPE shape ALTER ATTRIBUTE n TYPE bigint CASCADE"),
];

/// Disconnects two nodes, and changes rows 1 to 5 of each table. Only of row 4 is the first node's change the later one.
fn diverge(cluster: &Cluster, tables: &[&str]) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let on = |node: &Node, statement: &str| {
        let script: Vec<String> = tables.iter().map(|table| statement.replace('%', table)).collect();
        node.exec(&script.join("; "))
    };
    on(
        one,
        "INSERT INTO % (id, v) SELECT g, 'old' FROM generate_series(1, 6) g",
    )?;
    cluster.sync_all()?;
    wait_watermark(cluster)?;
    cut_all(cluster)?;
    on(one, "UPDATE % SET v = 'n1' WHERE id = 3")?;
    on(
        two,
        "UPDATE % SET v = 'n2' WHERE id IN (1, 3, 4, 5); DELETE FROM % WHERE id = 2",
    )?;
    on(one, "UPDATE % SET v = 'n1' WHERE id = 4")
}

/// Waits until the first node's watermark has passed all that was written so far.
fn wait_watermark(cluster: &Cluster) -> Result<()> {
    let one = cluster.node(1)?;
    let now = one.text("SELECT clock_timestamp()")?;
    let passed = format!(
        "SELECT count(*) FROM ha.doctor() WHERE check_name = 'deletes: remembered'
            AND substring(found FROM 'up to (.*)')::timestamptz > '{now}'"
    );
    wait::until("the watermark advances", TIMEOUT, || {
        // An idle node sends its watermark only once a minute.
        cluster.everywhere("SELECT pg_logical_emit_message(true, 'test', '')")?;
        Ok(Probe::when(one.number(&passed)? == 1, "not yet"))
    })
}

fn converged(cluster: &Cluster, table: &str, fifth: &str) -> Result<()> {
    cluster.expect_all(
        &format!("SELECT string_agg(id::int || '=' || v, ' ' ORDER BY id) FROM {table} WHERE id <= 6"),
        &format!("1=n2 3=n2 4=n1 5={fifth} 6=old"),
    )
}

fn statements(stage: &Stage) -> Result<()> {
    let tables: Vec<&str> = REWRITES.iter().map(|(table, _)| *table).collect();
    let mut schema = format!(
        "CREATE TABLE migrations (version int);
         CREATE ACCESS METHOD heap2 TYPE TABLE HANDLER heap_tableam_handler;
         CREATE FUNCTION widen(t regclass) RETURNS void LANGUAGE plpgsql
             AS $$ BEGIN EXECUTE format('ALTER TABLE %s ALTER n TYPE bigint', t); END $$;
         CREATE TYPE shape AS (id int, v text, n int);
         CREATE TABLE typed OF shape (PRIMARY KEY (id));
         CREATE TABLE parts {COLUMNS} PARTITION BY HASH (id);
         CREATE TABLE parts_0 PARTITION OF parts FOR VALUES WITH (MODULUS 2, REMAINDER 0);
         CREATE TABLE parts_1 PARTITION OF parts FOR VALUES WITH (MODULUS 2, REMAINDER 1);
         CREATE TABLE keyless (id int, v text, n int); ALTER TABLE keyless REPLICA IDENTITY FULL;
         CREATE TABLE received {COLUMNS};"
    );
    for table in &tables {
        schema.push_str(&format!("CREATE TABLE IF NOT EXISTS {table} {COLUMNS};"));
    }
    let plan = Plan::nodes(2).with("allow_in_place_tablespaces", "on");
    let cluster = prepare(stage, plan, &schema, &[&tables[..], &["keyless"]].concat())?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE TABLESPACE other LOCATION ''")?;
    two.exec("SELECT ha.repset_add_table('default', 'received')")?;
    two.exec("INSERT INTO received VALUES (1, 'old'); INSERT INTO keyless VALUES (1, 'old', 0)")?;
    diverge(&cluster, &tables)?;
    two.exec("UPDATE received SET v = 'n2'; UPDATE keyless SET v = 'n2'")?;
    for (table, script) in REWRITES {
        one.exec(
            &script
                .replace('@', "UPDATE % SET v = 'n1' WHERE id = 5")
                .replace('%', table),
        )?;
        two.exec(&script.replace("@;", "").replace('%', table))?;
    }
    cluster.everywhere("ALTER TABLE keyless ALTER n TYPE bigint")?;
    one.exec("ALTER TABLE received SET UNLOGGED; ALTER TABLE received SET LOGGED")?;
    // The entries must be found after a restart too.
    one.restart()?;
    heal_all(&cluster)?;
    for (table, script) in REWRITES {
        converged(&cluster, table, if script.contains('@') { "n1" } else { "n2" })?;
    }
    ["received", "keyless"]
        .iter()
        .try_for_each(|table| cluster.expect_all(&format!("SELECT v FROM {table}"), "n2"))
}

fn repack(stage: &Stage) -> Result<()> {
    let schema = format!("CREATE EXTENSION pg_repack; CREATE TABLE t {COLUMNS}; CREATE TABLE busy {COLUMNS}");
    let cluster = prepare(stage, Plan::nodes(2), &schema, &["t", "busy"])?;
    let (one, db) = (cluster.node(1)?, cluster.database.as_str());
    let pg_repack = |arguments: &[&str]| {
        let mut command = stage.install.command("pg_repack", None);
        command.args(["-U", "postgres", "-d", db, "-p", &one.port.to_string(), "-h"]);
        command.arg(&one.directory).args(arguments);
        command
    };
    diverge(&cluster, &["t", "busy"])?;

    // A row that changes during the copy reaches the new table through pg_repack's log. An older transaction keeps
    // pg_repack from swapping until then.
    let mut older = one.session()?;
    older.exec("BEGIN; SELECT pg_current_xact_id()")?;
    let mut command = pg_repack(&["-t", "busy"]);
    let repacking = std::thread::spawn(move || run(&mut command));
    wait::until("pg_repack has copied the table", TIMEOUT, || {
        let copy = "SELECT count(to_regclass('repack.table_' || 'busy'::regclass::oid))";
        Ok(Probe::when(one.number(copy)? == 1, "not yet"))
    })?;
    one.exec("UPDATE busy SET v = 'n1' WHERE id = 5")?;
    older.exec("COMMIT")?;
    repacking
        .join()
        .map_err(|_| anyhow::anyhow!("pg_repack's thread panicked"))??;

    // Repacking the whole database would include pg_ha's own tables.
    let output = pg_repack(&[]).output()?;
    ensure!(
        !output.status.success()
            && String::from_utf8_lossy(&output.stdout).contains("--exclude-extension=pg_ha"),
        "pg_repack should be rejected with a hint: {output:?}"
    );
    let storage = || one.number("SELECT pg_relation_filenode('t')");
    let before = storage()?;
    run(&mut pg_repack(&["--exclude-extension=pg_ha"]))?;
    ensure!(storage()? != before, "pg_repack did not rewrite the table");
    heal_all(&cluster)?;
    converged(&cluster, "t", "n2")?;
    converged(&cluster, "busy", "n1")
}

fn errors(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2).with("ha.max_row_versions", "3");
    let schema = format!("CREATE TABLE t {COLUMNS}; CREATE TABLE staging {COLUMNS}");
    let cluster = prepare(stage, plan, &schema, &["t"])?;
    let one = cluster.node(1)?;
    cut_all(&cluster)?;
    one.exec("INSERT INTO t SELECT generate_series(1, 6); INSERT INTO staging TABLE t")?;
    let widen = "ALTER TABLE t ALTER n TYPE bigint";
    one.rejects(
        widen,
        &["55000"],
        &["public.t", "ha.max_row_versions", "subscriptions"],
    )?;
    one.exec("ALTER TABLE staging ALTER n TYPE bigint")?;
    // These rewrite nothing.
    one.exec("ALTER TABLE t ADD c int DEFAULT 1, ALTER v TYPE varchar; ALTER TABLE t DROP c")?;
    heal_all(&cluster)?;
    wait_watermark(&cluster)?;
    let after_update = format!("UPDATE t SET n = 1 WHERE id = 1; {widen}");
    one.rejects(
        &after_update,
        &["55000"],
        &["before the transaction changes rows"],
    )?;

    // An error keeps its fields, and the transaction around it goes on.
    let caught = one.rows(
        "CREATE TEMP TABLE caught (name text);
         DO $$ DECLARE c text; BEGIN
             ALTER TABLE t ALTER n TYPE bigint, ADD CONSTRAINT positive CHECK (n > 0);
         EXCEPTION WHEN check_violation THEN
             GET STACKED DIAGNOSTICS c = CONSTRAINT_NAME;
             INSERT INTO caught VALUES (c);
         END $$;
         TABLE caught",
    )?;
    ensure!(sql::show(&caught) == "positive", "the error named {caught:?}");
    let mut session = one.session()?;
    ensure!(
        session
            .exec("ALTER TABLE t ALTER n TYPE bigint USING 1 / n")
            .is_err(),
        "1 / 0 succeeded"
    );
    session.exec(widen)?;
    cluster.expect_all("SELECT count(*) FROM t WHERE n = 0", "6")
}
