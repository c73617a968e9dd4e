//! Failure story: the new node has the rows, but not the roles, sets or views that the application needs; or a join that
//! cannot work is accepted, and fails hours later.

use anyhow::Result;

use super::support::{call, has_peers, wait_ready};
use crate::harness::cluster::Plan;
use crate::harness::node::{Node, free_port};
use crate::harness::sql::{self, literal};
use crate::harness::template;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::membership::support::TERMS;
use crate::scenarios::support::{SECRET, no_secret_in_logs};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "join_contents",
        "a join by a role without superuser rights misses roles, sets, rules or views, or logs a password",
        contents,
    ),
    Scenario::new(
        "join_refused",
        "a join that cannot work changes something before it fails, or does not say why",
        bad_input,
    )
    .full_only(),
    Scenario::new(
        "join_other_version",
        "a server of a newer major version cannot join",
        other_version,
    )
    .needs(&[Need::OtherVersion])
    .full_only(),
];

const APPLICATION: &str = r#"
    CREATE ROLE "shop owner" LOGIN PASSWORD 's3cret-Pa55word' CONNECTION LIMIT 7 VALID UNTIL '2100-01-01';
    CREATE ROLE clerk ADMIN "shop owner";
    ALTER DATABASE demo OWNER TO "shop owner";
    REVOKE CONNECT ON DATABASE demo FROM PUBLIC;
    GRANT CONNECT ON DATABASE demo TO clerk, ha_replication;
    ALTER ROLE clerk SET search_path = "$user", "Sales";
    ALTER DATABASE demo SET app.tenant = 'it''s';
    CREATE SCHEMA "Sales" AUTHORIZATION "shop owner";
    SET ROLE "shop owner";
    CREATE TYPE mood AS ENUM ('calm');
    CREATE TYPE span AS RANGE (subtype = float8);
    CREATE DOMAIN price AS numeric CHECK (VALUE >= 0);
    CREATE FUNCTION twice(price) RETURNS numeric LANGUAGE sql IMMUTABLE AS 'SELECT 2 * $1';
    CREATE TABLE "Sales".orders (id serial, mood mood, total price, PRIMARY KEY (id)) PARTITION BY HASH (id);
    CREATE TABLE "Sales".all_orders PARTITION OF "Sales".orders FOR VALUES WITH (MODULUS 1, REMAINDER 0);
    CREATE TABLE stock (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n int NOT NULL);
    CREATE STATISTICS stock_statistics ON id, n FROM stock;
    CREATE TABLE notes (id int PRIMARY KEY, shared text, private text);
    CREATE TABLE scratch AS SELECT 1 AS n;
    INSERT INTO "Sales".orders (mood, total) VALUES ('calm', 5), ('calm', 6);
    INSERT INTO stock (n) VALUES (10);
    INSERT INTO notes VALUES (1, 'a', 'b'), (-1, 'c', 'd');
    CREATE MATERIALIZED VIEW doubled AS SELECT twice(total) AS n FROM "Sales".orders;
    CREATE MATERIALIZED VIEW a_total AS SELECT sum(n) FROM doubled;
    CREATE MATERIALIZED VIEW unfilled AS SELECT 1 WITH NO DATA;
    GRANT SELECT ON stock TO clerk;
    RESET ROLE;
    SELECT ha.repset_create('partial', replicate_truncate => false);
    SELECT ha.repset_add_table('default', '"Sales".orders'), ha.repset_add_table('default', 'stock'),
           ha.repset_add_table('partial', 'notes', columns => '{id,shared}', row_filter => 'id > 0'),
           ha.repset_add_seq('partial', '"Sales".orders_id_seq'), ha.column_set_merge('stock', 'n', 'delta');
    CREATE FUNCTION no_drops() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no drops''; END';
    CREATE EVENT TRIGGER no_drops ON sql_drop WHEN TAG IN ('DROP TABLE') EXECUTE FUNCTION no_drops()"#;

/// What must be the same on both nodes.
const FACTS: [&str; 8] = [
    "SELECT to_jsonb(a) - 'oid' FROM pg_authid a WHERE rolname IN ('shop owner', 'clerk') ORDER BY rolname",
    "SELECT roleid::regrole::text, member::regrole::text, admin_option FROM pg_auth_members ORDER BY 1, 2",
    "SELECT datdba::regrole, ARRAY(SELECT unnest(datacl)::text ORDER BY 1) FROM pg_database WHERE datname = 'demo'",
    "SELECT setrole::regrole::text, setconfig FROM pg_db_role_setting ORDER BY 1",
    "SELECT relname, relowner::regrole, relacl, relispopulated FROM pg_class
      WHERE relnamespace::regnamespace::text IN ('public', '\"Sales\"') ORDER BY 1",
    "SELECT relation::text, to_jsonb(s) - 'set_id', columns, row_filter
       FROM (TABLE ha.replication_set_tables UNION ALL SELECT relation, set_id, NULL, NULL, NULL FROM ha.replication_set_sequences) m
       JOIN ha.replication_sets s USING (set_id) ORDER BY 1",
    "SELECT relation::text, column_name, rule FROM ha.column_merge_rules",
    "SELECT (SELECT sum(total) FROM \"Sales\".orders), (SELECT n FROM stock), (TABLE a_total)",
];

fn contents(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3).with("log_statement", "all"))?;
    let (one, new, database) = (cluster.node(1)?, cluster.node(2)?, &cluster.database);
    cluster.on_all(|node| template::use_ready_database(node, database))?;
    cluster.everywhere("CREATE ROLE ha_link LOGIN REPLICATION IN ROLE ha_replication")?;
    let dsn = |node: &Node| literal(&format!("{} user=ha_link password={SECRET}", node.dsn()));
    one.exec(&format!("SELECT ha.node_create('n1', {})", dsn(one)))?;
    let mut quiet = one.session()?;
    quiet.exec("SET log_statement = none")?;
    quiet.exec(APPLICATION)?;
    let join = format!(
        "SELECT ha.node_join({}, 'n2', {}, region => 'eu'{TERMS})",
        dsn(one),
        dsn(new)
    );
    let trust = "GRANT EXECUTE ON FUNCTION ha.node_join TO ha_link";
    new.rejects(&join, &["42501"], &[trust])?;
    for call in [
        r#"ha.join_request('{"request": "inventory"}')"#,
        r#"ha.sequence_exchange('{"apply": {"slots": [], "changes": []}}')"#,
    ] {
        let as_link = format!("SET LOCAL SESSION AUTHORIZATION ha_link; SELECT {call}");
        one.rejects(&as_link, &["42501"], &[trust])?;
    }
    one.exec(trust)?;
    new.rejects(&join, &["42501"], &["GRANT pg_read_all_data TO ha_link"])?;
    one.exec("GRANT pg_read_all_data TO ha_link")?;

    // The first attempt fails for good at its end, and is canceled with the whole schema in place.
    new.exec("ALTER TABLE ha.join_state ADD CONSTRAINT stuck CHECK (step <> 'release')")?;
    new.expect(&join, "2")?;
    new.rejects(
        "SELECT ha.wait_for_join()",
        &["23514"],
        &["verify", "ha.node_join_cancel"],
    )?;
    new.expect("SELECT state FROM ha.status_join", "failed")?;
    new.expect("SELECT ha.node_join_cancel()", "t")?;
    let remains = "SELECT (SELECT count(*) FROM pg_roles WHERE rolname IN ('shop owner', 'clerk')),
                          (SELECT count(*) FROM pg_db_role_setting), datdba::regrole,
                          pg_has_role('ha_link', 'pg_read_all_data', 'USAGE'), (SELECT count(*) FROM ha.replication_sets)
                     FROM pg_database WHERE datname = 'demo'";
    new.expect(remains, "0 | 0 | postgres | f | 3")?;
    new.exec("ALTER TABLE ha.join_state DROP CONSTRAINT stuck")?;

    new.expect(&join, "2")?;
    wait_ready(new)?;
    for query in FACTS {
        new.expect(query, &sql::show(&one.rows(query)?))?;
    }
    new.expect("SELECT id, shared, private IS NULL FROM notes", "1 | a | t")?;
    new.expect("SELECT count(*) FROM scratch", "0")?;
    new.expect(
        "SELECT state, percent = 100, last_error IS NULL FROM ha.status_join",
        "ready | t | t",
    )?;
    one.expect("SELECT region FROM ha.nodes WHERE node_name = 'n2'", "eu")?;

    // The new node can be the source of the next one. Sequences have the highest value of all groups.
    let third = cluster.node(3)?;
    one.exec("SELECT setval('stock_id_seq', 40)")?;
    third.exec(&format!(
        "SELECT ha.node_join({}, 'n3', {}{TERMS})",
        dsn(new),
        dsn(third)
    ))?;
    wait_ready(third)?;
    third.expect("SELECT nextval('stock_id_seq')", "41")?;
    cluster.everywhere("UPDATE stock SET n = n + 1")?;
    cluster.on_all(|node| node.eventually("SELECT n FROM stock", "13"))?;
    no_secret_in_logs(&cluster)
}

fn bad_input(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(3).with("ha.connect_timeout", "2s").node(3, |spec| {
        spec.settings
            .push(("max_worker_processes".to_owned(), "5".to_owned()))
    });
    let cluster = stage.cluster(plan)?;
    let (one, new, small) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let database = &cluster.database;
    cluster.on_all(|node| template::use_ready_database(node, database))?;
    let (join, own) = (call(&cluster, 2, 1)?, literal(&new.dsn()));
    let through = |dsn: &str| format!("SELECT ha.node_join({}, 'n2', {own}{TERMS})", literal(dsn));
    new.rejects(&join, &["55000"], &["not a node"])?;
    cluster.create_node(one)?;

    new.rejects(
        &format!("CREATE TABLE t (); {join}"),
        &["55000"],
        &["not empty", "table public.t"],
    )?;
    new.rejects(&format!("CREATE SCHEMA s; {join}"), &["55000"], &["schema s"])?;
    new.rejects(&join.replace("'n2'", "'n1'"), &["42710"], &["n1", "in use"])?;
    new.rejects(&join.replace("'n2'", "NULL"), &["22004"], &["node_name"])?;
    new.rejects(
        &through(&one.on("postgres").dsn()),
        &["55000"],
        &["not installed"],
    )?;
    let stopped = format!("host=127.0.0.1 port={} password={SECRET}", free_port()?);
    new.rejects(&through(&stopped), &["08001"], &["could not connect"])?;
    small.rejects(&join, &["22023"], &["another server"])?;
    small.rejects(&call(&cluster, 3, 1)?, &["53400"], &["max_worker_processes"])?;
    one.rejects(&call(&cluster, 1, 1)?, &["42710"], &["already node"])?;
    new.rejects(
        &format!("{join}; SELECT ha.wait_for_join()"),
        &["25001"],
        &["Commit first"],
    )?;
    one.rejects(
        "SELECT ha.join_request('{\"request\": 1}')",
        &["22023"],
        &["invalid"],
    )?;

    new.on("postgres")
        .exec("CREATE DATABASE latin TEMPLATE template0 ENCODING LATIN1 LOCALE 'C'")?;
    new.on("latin").exec("CREATE EXTENSION pg_ha")?;
    new.on("latin").rejects(
        &join.replace(&own, &literal(&new.on("latin").dsn())),
        &["0A000"],
        &["encoding", "LATIN1"],
    )?;

    has_peers(one, 0)?;
    new.expect("SELECT count(*) FROM ha.nodes", "0")?;
    new.exec(&join)?;
    wait_ready(new)
}

fn other_version(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).node(2, |spec| spec.other_version = true))?;
    let database = &cluster.database;
    cluster.on_all(|node| template::use_ready_database(node, database))?;
    let version = |number| cluster.node(number)?.number("SHOW server_version_num");
    let (old, new) = if version(1)? < version(2)? { (1, 2) } else { (2, 1) };
    let (source, joiner) = (cluster.node(old)?, cluster.node(new)?);
    cluster.create_node(source)?;
    source.exec(APPLICATION)?;
    joiner.exec(&call(&cluster, new, old)?)?;
    wait_ready(joiner)?;
    cluster.everywhere("UPDATE stock SET n = n + 1")?;
    cluster.on_all(|node| node.eventually(FACTS[7], "11 | 12 | 22"))
}
