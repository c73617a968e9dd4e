//! Failure story: a publication, a dump, another extension or an ordinary command stops working once pg_ha is installed.

use std::path::Path;

use anyhow::{Result, ensure};

use crate::harness::cluster::Plan;
use crate::harness::group;
use crate::harness::install::run;
use crate::harness::node::Node;
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::wait_converged;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "tools_dump",
        "pg_ha's triggers and rules make pg_dump -t or pg_restore --clean fail, or a restore lacks them",
        dump,
    ).full_only(),
    Scenario::new(
        "tools_restore_automatic",
        "pg_restore --clean calls a replicated table unreplicated, or is silent about the rules that it loses",
        restore_automatic,
    )
    .full_only(),
    Scenario::new(
        "tools_publication",
        "with a publication FOR ALL TABLES, DDL fails and tombstones are never pruned",
        publication,
    ).full_only(),
    Scenario::new(
        "tools_database",
        "a pattern takes an extension's table; renaming or copying the database blames other users",
        database,
    ),
    Scenario::new(
        "tools_uninstall",
        "standbys that were dropped and still run keep their slots on a server without pg_ha",
        uninstall,
    ).full_only(),
];

const DB: &str = "demo";

/// Runs pg_dump or pg_restore, which must end without an error.
fn client(node: &Node, program: &str, database: &str, options: &[&str], file: &Path) -> Result<()> {
    let mut command = node.install.command(program, None);
    command.arg("-h").arg(&node.directory);
    command.args(["-p", &node.port.to_string(), "-U", "postgres", "-d", database]);
    if program == "pg_dump" {
        command.args(["--format=custom", "--file"]);
    }
    run(command.arg(file).args(options)).map(drop)
}

/// Tables with sets, counters and a resolver, as release 0.1.0 has stored them.
const TABLES: &str = "
    CREATE TABLE t (id int PRIMARY KEY, junk int, n int, m int);
    ALTER TABLE t DROP junk;
    CREATE TABLE parts (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
    CREATE TABLE parts_1 PARTITION OF parts FOR VALUES FROM (0) TO (10);
    CREATE FUNCTION keep(text, jsonb, timestamptz, name, jsonb, timestamptz, name) RETURNS text RETURN 'keep_local';
    INSERT INTO t VALUES (1, 2, 3); INSERT INTO parts VALUES (1, 2);
    INSERT INTO ha.replication_set_tables (relation, set_id) VALUES ('t', 1), ('parts', 1);
    INSERT INTO ha.column_merge_rules VALUES ('t', 'n', 'delta', 3), ('t', 'm', 'delta', 4), ('parts', 'n', 'delta', 2);
    INSERT INTO ha.conflict_resolvers VALUES ('t', 'insert_exists', 'function', 'keep'::regproc);
    CREATE TRIGGER ha_remember_delete_1 AFTER DELETE OR UPDATE ON t FOR EACH ROW EXECUTE FUNCTION ha.remember_delete();
    CREATE TRIGGER ha_remember_delete_2 AFTER DELETE OR UPDATE ON parts FOR EACH ROW EXECUTE FUNCTION ha.remember_delete();
    CREATE TRIGGER \"~ha_merge_columns\" BEFORE INSERT OR UPDATE ON t FOR EACH ROW EXECUTE FUNCTION ha.merge_columns(3, 4);
    CREATE TRIGGER \"~ha_merge_columns\" BEFORE INSERT OR UPDATE ON parts FOR EACH ROW EXECUTE FUNCTION ha.merge_columns(2);
    ALTER TRIGGER ha_remember_delete_1 ON t DEPENDS ON EXTENSION pg_ha;
    ALTER TRIGGER ha_remember_delete_2 ON parts DEPENDS ON EXTENSION pg_ha;
    ALTER TRIGGER \"~ha_merge_columns\" ON t DEPENDS ON EXTENSION pg_ha;
    ALTER TRIGGER \"~ha_merge_columns\" ON parts DEPENDS ON EXTENSION pg_ha";

/// Each table has both triggers once, with the numbers that its counters have after a restore.
fn is_restored(node: &Node, database: &str) -> Result<()> {
    node.on(database).expect(
        "SELECT tgrelid::regclass::text, count(*), bool_and(tgisinternal) FROM pg_trigger
          WHERE tgname ~ 'ha_(merge|remember)' GROUP BY 1 ORDER BY 1",
        "parts | 2 | t\nparts_1 | 2 | t\nt | 2 | t",
    )?;
    node.on(database).expect(
        "SELECT relation, function::regproc FROM ha.conflict_resolvers",
        "t | keep",
    )?;
    node.on(database)
        .expect("SELECT * FROM t, parts", "1 | 2 | 3 | 1 | 2")
}

fn dump(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1).private_copies(None))?;
    let node = cluster.node(1)?;
    let [old, whole, tables] = ["old", "whole", "tables"].map(|name| node.directory.join(name));
    cluster.create_database()?;
    node.exec("CREATE EXTENSION pg_ha VERSION '0.1.0'")?;
    node.exec(TABLES)?;
    client(node, "pg_dump", DB, &[], &old)?;
    node.exec("ALTER EXTENSION pg_ha UPDATE")?;
    cluster.create_node(node)?;
    client(node, "pg_dump", DB, &["--inserts"], &whole)?;
    client(node, "pg_dump", DB, &["-t", "t", "-t", "parts*"], &tables)?;

    for (database, file) in [("plain", &tables), ("from_old", &old), ("from_new", &whole)] {
        node.on("postgres").exec(&format!("CREATE DATABASE {database}"))?;
        client(node, "pg_restore", database, &[], file)?;
    }
    node.on("plain")
        .expect("SELECT * FROM t, parts", "1 | 2 | 3 | 1 | 2")?;
    is_restored(node, "from_old")?;
    is_restored(node, "from_new")?;
    let counters =
        "SELECT encode(tgargs, 'escape') FROM pg_trigger WHERE tgrelid = 't'::regclass AND tgnargs > 0";
    node.on("from_new").expect(counters, "2\\0003\\000")?;

    // PostgreSQL cannot restore partitions with --clean, since it tries to drop their inherited keys.
    node.on("from_new").exec("DROP TABLE parts")?;
    client(node, "pg_dump", "from_new", &[], &whole)?;
    client(node, "pg_restore", "from_new", &["--clean"], &whole)?;
    node.on("from_new").expect(counters, "2\\0003\\000")?;
    client(node, "pg_dump", DB, &["-t", "t"], &tables)?;
    client(node, "pg_restore", DB, &["--clean"], &tables)?;
    node.expect("TABLE t", "1 | 2 | 3")?;
    ensure!(
        node.log_since(0)?
            .contains("table public.t is no longer replicated"),
        "the table left its set without a warning"
    );

    // Bulk loaders do this as the table's owner.
    node.exec(
        "CREATE ROLE loader; ALTER TABLE parts OWNER TO loader; ALTER TABLE parts_1 OWNER TO loader; SET ROLE loader;
         ALTER TABLE parts DISABLE TRIGGER ALL; ALTER TABLE parts ENABLE TRIGGER ALL",
    )
}

fn restore_automatic(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1))?;
    let node = cluster.node(1)?;
    cluster.create_database()?;
    node.exec("CREATE EXTENSION pg_ha")?;
    let dsn = sql::literal(&node.dsn());
    node.exec(&format!("SELECT ha.cluster_create('n1', {dsn})"))?;
    node.exec(
        "CREATE TABLE plain (id int PRIMARY KEY); CREATE TABLE keyless (n int);
         CREATE TABLE counter (id int PRIMARY KEY, n int); CREATE TABLE listed (id int PRIMARY KEY);
         CREATE TABLE resolved (id int PRIMARY KEY)",
    )?;
    node.exec(
        "SELECT ha.column_set_merge('counter', 'n', 'delta'), ha.repset_create('more');
         SELECT ha.repset_add_table('more', 'listed'), ha.table_set_conflict('resolved', 'insert_exists', 'keep_local')",
    )?;
    let file = node.directory.join("tables");
    client(node, "pg_dump", DB, &["-t", "public.*"], &file)?;
    client(node, "pg_restore", DB, &["--clean"], &file)?;
    let sets = "SELECT set_name, count(*) FROM ha.tables GROUP BY 1";
    node.expect(sets, "default | 5")?;
    let log = node.log_since(0)?;
    let mut warnings: Vec<&str> = log
        .lines()
        .filter_map(|line| Some(line.split_once("WARNING:  table public.")?.1))
        .collect();
    warnings.sort_unstable();
    let wanted =
        ["counter", "listed", "resolved"].map(|table| format!("{table} loses its replication rules"));
    ensure!(warnings == wanted, "the restore warned: {warnings:?}");
    Ok(())
}

fn publication(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(
        Plan::nodes(2)
            .with("ha.settle_interval", "200ms")
            .with("ha.conflict_horizon", "0"),
        "CREATE TABLE t (id int PRIMARY KEY, v text)",
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let keyless = "SELECT c.oid::regclass FROM pg_class c
        WHERE relnamespace = 'ha'::regnamespace AND relkind = 'r' AND relpersistence = 'p' AND relreplident <> 'f'
          AND pg_get_replica_identity_index(c.oid) IS NULL";
    one.expect(keyless, "(no rows)")?;
    one.exec("CREATE PUBLICATION cdc FOR ALL TABLES")?;
    two.exec("CREATE PUBLICATION cdc FOR TABLES IN SCHEMA public, ha")?;
    cluster.everywhere(
        "SELECT ha.repset_add_table('default', 't'); ALTER TABLE t ADD n int;
         CREATE TABLE gone (id int); DROP TABLE gone",
    )?;
    one.exec("INSERT INTO t VALUES (1, 'a'), (2, 'b')")?;
    one.exec("DELETE FROM t WHERE id = 1")?;
    cluster.sync_all()?;
    wait_converged(&cluster, &["t"])?;
    for node in [one, two] {
        wait::until(
            &format!("{} has pruned its tombstones", node.name),
            TIMEOUT,
            || {
                let left = node.number("SELECT count(*) FROM ha.dead_rows")?;
                Ok(Probe::when(left == 0, format!("{left} are left")))
            },
        )?;
    }
    Ok(())
}

fn database(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1))?;
    cluster.create_nodes()?;
    let node = cluster.node(1)?;
    node.exec(
        "CREATE EXTENSION citext; CREATE TABLE own (id int PRIMARY KEY); CREATE TABLE theirs (id int PRIMARY KEY);
         ALTER EXTENSION citext ADD TABLE theirs",
    )?;
    node.expect(
        "SELECT * FROM ha.repset_add_tables('default', 'public.*')",
        "own | default | added\ntheirs | NULL | skipped: table public.theirs belongs to extension \"citext\"",
    )?;
    node.exec("SELECT ha.repset_add_all_tables('default', '{public}')")?;
    let members = "SELECT relation FROM ha.replication_set_tables ORDER BY 1";
    node.expect(members, "own")?;
    node.exec("SELECT ha.repset_add_table('default', 'theirs')")?;

    let (copy, rename) = (
        "CREATE DATABASE copied TEMPLATE demo",
        "ALTER DATABASE demo RENAME TO renamed",
    );
    for statement in [copy, rename, "ALTER DATABASE demo SET TABLESPACE pg_default"] {
        node.on("postgres")
            .rejects(statement, &["55006"], &["pg_ha", "ha.node_drop('n1')"])?;
    }
    node.on("postgres")
        .exec("CREATE DATABASE unrelated TEMPLATE DEFAULT")?;
    node.on("postgres")
        .exec("ALTER DATABASE demo CONNECTION LIMIT 50")?;
    // Follow the hint.
    node.exec("SELECT ha.node_drop('n1')")?;
    node.on("postgres").exec(copy)?;
    node.on("postgres").exec(rename)?;
    let create = format!(
        "SELECT ha.node_create('n1', {})",
        sql::literal(&node.on("renamed").dsn())
    );
    node.on("renamed").exec(&create)?;
    node.on("renamed").expect(members, "own\ntheirs")
}

fn uninstall(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let primary = cluster.node(1)?;
    for name in ["n3", "n2"] {
        primary.exec(&format!("SELECT ha.node_set('{name}', 'nosync', 'on')"))?;
        wait::until(&format!("{name} is dropped"), TIMEOUT, || {
            primary.exec(&format!("SELECT ha.node_drop('{name}')"))?;
            Ok(Probe::Ready(()))
        })?;
    }
    primary.exec("SELECT ha.node_drop('n1')")?;
    primary.exec("DROP EXTENSION pg_ha")?;
    let slots = "SELECT slot_name FROM pg_replication_slots";
    primary.expect(&format!("{slots} WHERE slot_name ~ 'standby'"), "(no rows)")?;
    for node in &cluster.nodes {
        wait::until(&format!("{} has no slots", node.name), TIMEOUT, || {
            let left = node.rows(slots)?;
            Ok(Probe::when(left.is_empty(), sql::show(&left)))
        })?;
    }
    Ok(())
}
