//! Failure story: a joined node differs from a restored dump. A privilege has another grantor, so a REVOKE leaves it in
//! place; an old row that violates a constraint stops the join; rows of an extension are missing; and nothing reports it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use testkit::command::run;

use super::support::{declare_replica_triggers, join, wait_ready};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::private_copy::release_files;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::template;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::membership::support::TERMS;
use crate::scenarios::support::{SECRET, no_secret_in_logs};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "join_equals_dump",
        "a joined node differs from its source's dump, or ha.schema_diff() misses a difference",
        equals_dump,
    )
    .full_only(),
    Scenario::new(
        "join_owner_dumps",
        "the database's owner cannot dump a node, or restore the dump",
        owner_dumps,
    )
    .full_only(),
    Scenario::new(
        "join_previous_release",
        "a node cannot join through one of the previous release, or the other way round",
        previous_release,
    )
    .needs(&[Need::Release("0.8.0")])
    .full_only(),
];

/// An extension with configuration tables, whose default version is not the one in use.
const EXTENSION: [(&str, &str); 3] = [
    ("settings.control", "default_version = '2'"),
    ("settings--1--2.sql", "ALTER TABLE settings ADD later int"),
    (
        "settings--1.sql",
        "CREATE TABLE settings (name text PRIMARY KEY, is_built_in boolean);
         CREATE TABLE settings_log (id serial PRIMARY KEY, note text);
         CREATE TABLE settings_shared (id int PRIMARY KEY);
         INSERT INTO settings VALUES ('theirs', true);
         INSERT INTO settings_shared VALUES (1);
         SELECT pg_extension_config_dump('settings', 'WHERE NOT is_built_in');
         SELECT pg_extension_config_dump('settings_log', '');
         SELECT pg_extension_config_dump('settings_log_id_seq', '')",
    ),
];

/// Statements for one node, and what `ha.schema_diff()` then says there.
const DRIFT: [(&str, &str); 17] = [
    (
        "SET ROLE lead; REVOKE SELECT ON vault.pay FROM app; RESET ROLE; GRANT SELECT ON vault.pay TO app",
        "table vault.pay has privileges GRANT SELECT TO app here, but GRANT SELECT TO app GRANTED BY lead there",
    ),
    (
        "GRANT SELECT (n) ON old TO app",
        "column public.old.n has privileges GRANT SELECT TO app only here",
    ),
    (
        "GRANT EXECUTE ON FUNCTION vault.one TO PUBLIC",
        "function vault.one() has privileges REVOKE EXECUTE FROM PUBLIC only there",
    ),
    (
        "ALTER TYPE pair OWNER TO app",
        "type public.pair has owner app here, but owner there",
    ),
    (
        "GRANT TEMPORARY ON DATABASE demo TO app",
        "database has privileges GRANT TEMPORARY TO app only here",
    ),
    (
        "ALTER DATABASE demo SET app.region = 'us'",
        "database has settings app.region=us here, but app.region=eu there",
    ),
    (
        "ALTER DATABASE demo OWNER TO admin",
        "database has owner admin here, but owner there",
    ),
    (
        "SET ROLE lead; REVOKE team FROM app; RESET ROLE",
        "role app has memberships team granted by lead only there",
    ),
    (
        "GRANT SET ON PARAMETER work_mem TO app",
        "parameter work_mem has privileges GRANT SET TO app only here",
    ),
    (
        "ALTER DEFAULT PRIVILEGES GRANT USAGE ON SEQUENCES TO app",
        "default privileges for role postgres on sequences has privileges GRANT USAGE TO app only here",
    ),
    (
        "REVOKE ALL ON FUNCTION pg_ls_logdir FROM lead",
        "function pg_catalog.pg_ls_logdir() has privileges GRANT EXECUTE TO lead only there",
    ),
    (
        "ALTER POLICY own ON vault.pay TO app",
        "policy own on vault.pay has roles app here, but PUBLIC there",
    ),
    (
        "ALTER TABLE vault.pay FORCE ROW LEVEL SECURITY",
        "table vault.pay is logged, with row security, with row security forced here, but logged, with row security there",
    ),
    (
        "COMMENT ON COLUMN old.n IS 'new'",
        "column public.old.n has comment 'new' only here",
    ),
    (
        "ALTER EVENT TRIGGER notice DISABLE",
        "event trigger notice has options disabled only here",
    ),
    (
        "ALTER SERVER remote OPTIONS (password 'hidden')",
        "server remote has options password=******** only here",
    ),
    (
        "CREATE OPERATOR ## (FUNCTION = int4um, RIGHTARG = int)",
        "operator public.##(NONE,integer) is missing there",
    ),
];

/// The lines of the dumps of the database and of the server's roles. Groups differ in the positions of their sequences.
fn dump(node: &Node, database: &str) -> Result<Vec<String>> {
    let contents = run(node.client("pg_dump").args(["--create", "--inserts", database]))?;
    let globals = run(node.client("pg_dumpall").arg("--globals-only"))?;
    let lines = contents.lines().chain(globals.lines());
    let kept =
        lines.filter(|line| !line.contains("restrict ") && !line.starts_with("SELECT pg_catalog.setval"));
    let mut lines: Vec<String> = kept.map(str::to_owned).collect();
    lines.sort();
    Ok(lines)
}

fn dumps_agree(cluster: &Cluster) -> Result<()> {
    let [one, two] = [1, 2].map(|number| dump(cluster.node(number)?, &cluster.database));
    let (one, two) = (one?, two?);
    let (ours, theirs) = (BTreeSet::from_iter(&one), BTreeSet::from_iter(&two));
    ensure!(
        one == two,
        "only n1 has {:#?}\nand only n2 {:#?}",
        Vec::from_iter(ours.difference(&theirs)),
        Vec::from_iter(theirs.difference(&ours))
    );
    Ok(())
}

fn equals_dump(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).private_copies(None))?;
    let (one, two, database) = (cluster.node(1)?, cluster.node(2)?, &cluster.database);
    cluster.on_all(|node| {
        template::use_ready_database(node, database)?;
        let share = node.text("SELECT setting FROM pg_config WHERE name = 'SHAREDIR'")?;
        EXTENSION
            .iter()
            .try_for_each(|(name, text)| Ok(fs::write(Path::new(&share).join("extension").join(name), text)?))
    })?;
    cluster.everywhere(
        "CREATE ROLE ha_link LOGIN REPLICATION BYPASSRLS IN ROLE ha_replication, pg_read_all_data",
    )?;
    let dsn = |node: &Node| literal(&format!("{} user=ha_link", node.dsn()));
    one.session()?.exec(include_str!("dump.sql"))?;
    one.exec(&format!("SELECT ha.cluster_create('n1', {})", dsn(one)))?;
    declare_replica_triggers(one)?;
    // A restore into a new database would have neither.
    two.exec(
        "ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO PUBLIC; GRANT CREATE ON SCHEMA public TO PUBLIC",
    )?;
    two.exec(&format!(
        "SELECT ha.node_join({}, 'n2', {}{TERMS})",
        dsn(one),
        dsn(two)
    ))?;
    wait_ready(two)?;
    dumps_agree(&cluster)?;
    let findings = "SELECT object, difference FROM ha.schema_diff() UNION ALL SELECT check_name, found FROM ha.doctor() WHERE NOT ok";
    cluster.expect_all(findings, "(no rows)")?;
    two.expect(
        "SELECT (TABLE mine), (TABLE cached), (SELECT count(*) FROM settings), (SELECT sum(id) FROM settings_shared),
                nextval('cache_id_seq') > 2, nextval('settings_log_id_seq') > 2, nextval('\"Numbered too_id_seq\"') > 1",
        "2 | 6 | 2 | 3 | t | t | t",
    )?;

    let mut session = two.session()?;
    for (statements, wanted) in DRIFT {
        session.exec(&format!("BEGIN; SET LOCAL ha.replicate_ddl = off; {statements}"))?;
        let found = sql::show(&session.rows("SELECT object || ' ' || difference FROM ha.schema_diff()")?);
        ensure!(
            found == wanted,
            "after {statements}, the differences are: {found}"
        );
        session.exec("ROLLBACK")?;
    }

    // A table is copied again past its constraints, which hold for new rows afterwards.
    two.exec("SELECT ha.sub_resync_table('from_n1', 'old')")?;
    two.expect("SELECT ha.sub_wait_for_sync('from_n1', '60 s')", "t")?;
    for values in ["(2, -1, 1)", "(2, NULL, -1)"] {
        let error = two.exec(&format!("INSERT INTO old VALUES {values}")).err();
        let state = error
            .as_ref()
            .and_then(sql::server_error)
            .map(|error| error.sqlstate);
        ensure!(state.as_deref() == Some("23514"), "{values} gave {error:?}");
    }
    one.session()?.exec(
        "SET SESSION AUTHORIZATION lead; REVOKE ALL ON vault.pay FROM app; SET SESSION AUTHORIZATION owner; DROP EXTENSION tcn",
    )?;
    cluster.sync(1, 2)?;
    two.expect(
        "SELECT has_any_column_privilege('app', 'vault.pay', 'SELECT, UPDATE')",
        "f",
    )?;
    dumps_agree(&cluster)?;
    no_secret_in_logs(&cluster)
}

fn owner_dumps(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1))?;
    let (node, database) = (cluster.node(1)?, &cluster.database);
    // pg_dump takes the extension of the ready database for a built-in one.
    cluster.create_database()?;
    node.exec("CREATE EXTENSION pg_ha")?;
    let dsn = literal(&format!("{} password={SECRET}", node.dsn()));
    node.exec(&format!("SELECT ha.cluster_create('n1', {dsn})"))?;
    node.session()?.exec(
        "CREATE ROLE owner LOGIN CREATEDB; CREATE ROLE reader LOGIN IN ROLE pg_read_all_data;
         ALTER DATABASE demo OWNER TO owner; SET ROLE owner;
         CREATE TABLE a (id serial PRIMARY KEY, n int); CREATE TABLE b (n int);
         INSERT INTO a (n) VALUES (1), (2); INSERT INTO b VALUES (4);
         RESET ROLE; SELECT ha.repset_create('more'), ha.column_set_merge('a', 'n', 'delta')",
    )?;
    let file = node.directory.join("dump.sql");
    // Who dumps and how; who restores and how; and whether the rules come along.
    let cases = [
        ("owner", "--format=plain", "postgres", "ON_ERROR_STOP=1", true),
        ("reader", "--format=plain", "postgres", "ON_ERROR_STOP=1", true),
        ("owner", "--extension=plpgsql", "owner", "ON_ERROR_STOP=1", false),
        ("owner", "--format=plain", "owner", "ON_ERROR_STOP=0", false),
    ];
    for (number, (dumper, option, restorer, variable, has_rules)) in cases.into_iter().enumerate() {
        run(node
            .client("pg_dump")
            .args(["-U", dumper, option, database, "-f"])
            .arg(&file))?;
        ensure!(
            !fs::read_to_string(&file)?.contains(SECRET),
            "the dump has the password"
        );
        let copy = format!("copy{number}");
        node.on("postgres")
            .exec(&format!("CREATE DATABASE {copy} OWNER owner"))?;
        run(node
            .client("psql")
            .args(["-X", "-U", restorer, "-v", variable, &copy, "-f"])
            .arg(&file))?;
        let sum = node.on(&copy).text("SELECT (SELECT sum(n) FROM a) + (TABLE b)")?;
        ensure!(sum == "7", "{copy} has the sum {sum}");
        if has_rules {
            let rule = node.on(&copy).text("SELECT rule FROM ha.column_merge_rules")?;
            ensure!(rule == "delta", "{copy} has the rule {rule}");
        }
    }
    Ok(())
}

/// Node 2 has the current library and joins through node 1. Node 3 joins through node 2. Both of those run the release.
fn previous_release(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3).private_copies(Some(release_files("0.8.0")?)))?;
    let (one, two, database) = (cluster.node(1)?, cluster.node(2)?, &cluster.database);
    two.install.replace_extension(&stage.install.extension_files()?)?;
    two.restart()?;
    template::use_ready_database(one, database)?;
    one.exec(
        "CREATE ROLE owner; CREATE ROLE app IN ROLE owner; ALTER DATABASE demo OWNER TO owner;
         GRANT CREATE ON DATABASE demo TO app; GRANT SET ON PARAMETER log_statement TO app;
         CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (7)",
    )?;
    let dsn = literal(&one.dsn());
    one.exec(&format!("SELECT ha.cluster_create('n1', {dsn})"))?;
    join(&cluster, 2, 1)?;
    two.expect("SELECT object, difference FROM ha.schema_diff()", "(no rows)")?;
    // That release also runs on older catalogs, with which it could not replicate after its copy.
    let third = cluster.node(3)?;
    third.on("postgres").exec("CREATE DATABASE stale")?;
    third.on("stale").exec("CREATE EXTENSION pg_ha VERSION '0.7.0'")?;
    let call = format!(
        "SELECT ha.node_join({}, 'n3', {})",
        literal(&two.dsn()),
        literal(&third.on("stale").dsn())
    );
    third
        .on("stale")
        .rejects(&call, &["55000"], &["\"n3\" runs pg_ha 0.7.0"])?;
    join(&cluster, 3, 2)?;
    let facts = "SELECT datdba::regrole, has_database_privilege('app', oid, 'CREATE'), pg_has_role('app', 'owner', 'MEMBER'),
                        (TABLE t) FROM pg_database WHERE datname = 'demo'";
    cluster.expect_all(facts, "owner | t | t | 7")?;
    // Each release freezes the other's table, and has it build an index.
    for (number, node) in [(1, one), (2, two)] {
        node.exec(&format!(
            "ALTER TABLE t ADD c{number} int NOT NULL DEFAULT {number} CHECK (c{number} > 0)"
        ))?;
        node.exec(&format!("CREATE UNIQUE INDEX CONCURRENTLY ON t (c{number})"))?;
    }
    let indexes = "SELECT count(*) FROM pg_index WHERE indrelid = 't'::regclass AND indisvalid";
    cluster.on_all(|node| node.eventually(&format!("SELECT *, ({indexes}) FROM t"), "7 | 1 | 2 | 3"))
}
