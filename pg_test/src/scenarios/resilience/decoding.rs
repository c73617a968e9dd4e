//! Failure story: the provider accepts something that its walsender cannot decode. It fails at the same place after each
//! reconnect, and no table is replicated again.

use std::sync::Arc;

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::join;
use crate::scenarios::residency::support::{self as residency, run};
use crate::scenarios::support::{add_everywhere, change_options, disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "decoding_rule_raises",
        "an owner's row filter overflows, and stops the stream, a join, a comparison or a TRUNCATE",
        rule_raises,
    )
    .full_only(),
    Scenario::new(
        "decoding_filter_raises",
        "the filter of a set raises an error or is no longer valid, and stops the stream or a copy",
        filter_raises,
    ),
    Scenario::new(
        "decoding_output_raises",
        "an output function raises an error, or what a change needs is dropped before it is decoded",
        output_raises,
    )
    .full_only(),
    Scenario::new(
        "decoding_skip",
        "a transaction cannot be decoded, and the only way on is a new copy of the database",
        skip,
    )
    .full_only(),
];

const FINDING: &str = "SELECT found FROM ha.doctor() d WHERE NOT ok AND d::text LIKE '%row filters%'";

fn ids(table: &str) -> String {
    format!("SELECT coalesce(string_agg(id::text, ' ' ORDER BY id), 'none') FROM {table}")
}

fn rule_raises(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, v text); CREATE TABLE other (id int PRIMARY KEY);
        CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES other ON DELETE CASCADE)";
    let cluster = residency::two_regions(stage, 3, schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let both = |sql: &str| {
        one.exec(&residency::as_owner(sql))?;
        cluster.sync(1, 2)
    };
    both(
        "SELECT ha.table_set_residency(t, 'shared', row_filter => 'id * 1000 < 5000') FROM unnest('{t,child}'::regclass[]) t",
    )?;
    both("INSERT INTO t VALUES (1), (2), (3000000), (3000001), (3000002); INSERT INTO other VALUES (1)")?;
    two.expect(&ids("t"), "1 2")?;
    two.expect(&ids("other"), "1")?;
    one.expect(FINDING, "public.t: an error with SQLSTATE 22003")?;
    one.expect(
        "SELECT count(*) FROM ha.events WHERE kind = 'row_filter_failed'",
        "1",
    )?;

    // The old row raises, the new one does, both do.
    both("UPDATE t SET id = 3 WHERE id = 3000001; UPDATE t SET id = 3000003 WHERE id = 2;
          UPDATE t SET id = 3000004 WHERE id = 3000002; UPDATE t SET v = 'x'; DELETE FROM t WHERE id = 3000004")?;
    two.expect(&ids("t"), "1 3")?;
    one.expect("SELECT * FROM ha.table_diff()", "(no rows)")?;

    // An applier finds the private rows that a foreign key concerns.
    two.exec("INSERT INTO t VALUES (4000000); INSERT INTO child VALUES (4000000, 1)")?;
    both("DELETE FROM other")?;
    two.expect(&ids("child"), "none")?;
    residency::resync(two, 1, "VALUES ('t')")?;
    two.expect(&ids("t"), "1 3 4000000")?;
    join(&cluster, 3, 1)?;
    cluster.node(3)?.expect(&ids("t"), "1 3")?;
    run(&cluster, 1, "TRUNCATE t; INSERT INTO t VALUES (3000000)")?;
    two.expect(&ids("t"), "4000000")?;

    run(
        &cluster,
        1,
        "SELECT ha.table_set_residency('t', 'shared', row_filter => 'id::bigint * 1000 < 5000')",
    )?;
    one.expect(FINDING, "(no rows)")?;
    run(
        &cluster,
        1,
        "SET LOCAL ha.drop_private_data = on; DROP TABLE t, child",
    )?;
    cluster.expect_all(FINDING, "(no rows)")?;
    cluster.expect_all("TABLE ha.exceptions", "(no rows)")
}

fn one_way(stage: &Stage, schema: &str) -> Result<Arc<Cluster>> {
    let plan = Plan::nodes(2)
        .with("logical_decoding_work_mem", "64kB")
        .with("max_prepared_transactions", "4")
        .with("ha.retry_min", "100ms")
        .with("ha.retry_max", "500ms");
    let cluster = stage.cluster(plan)?;
    cluster.create_nodes()?;
    cluster.everywhere(schema)?;
    Ok(cluster)
}

fn filter_raises(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE constant (LIKE t INCLUDING ALL);
        CREATE TABLE renamed (LIKE t INCLUDING ALL); CREATE TABLE words (id text PRIMARY KEY); CREATE TABLE collated (LIKE words INCLUDING ALL)";
    let cluster = one_way(stage, schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(
        r#"SELECT ha.repset_add_table(s, t::regclass, row_filter => f) FROM (VALUES
               ('default', 't', '10 / (id % 10) > 4'), ('default_insert_only', 't', 'id = 20'),
               ('default', 'constant', 'id > 1 / 0'), ('default', 'renamed', 'gcd(id, 2) = 1'),
               ('default', 'words', $$decode(id, 'hex') <> ''$$), ('default', 'collated', $$id COLLATE ucs_basic > 'a'$$)) v (s, t, f);
           INSERT INTO t VALUES (1), (3), (10), (20); INSERT INTO constant VALUES (1); INSERT INTO renamed VALUES (1);
           INSERT INTO words VALUES ('aa'), ('§'); INSERT INTO collated VALUES ('b')"#,
    )?;
    two.exec(&format!(
        "SELECT ha.sub_create('sub_n2_n1', {}, synchronize_data => true)",
        crate::harness::sql::literal(&one.dsn())
    ))?;
    cluster.wait_replicating()?;
    two.eventually(
        "SELECT relname, last_error FROM ha.subscription_tables WHERE state <> 'ready'",
        "(no rows)",
    )?;
    two.eventually(&ids("t"), "1 20")?;
    two.expect(&ids("words"), "aa")?;
    one.expect(
        &format!("SELECT found LIKE '%public.words%' FROM ({FINDING}) f"),
        "t",
    )?;

    // Streamed transactions, of which one aborts.
    let many = "INSERT INTO t SELECT generate_series(100, 5099)";
    one.exec(&format!("BEGIN; {many}; ROLLBACK"))?;
    one.exec(&format!(
        "DELETE FROM t WHERE id IN (10, 20); {many}; INSERT INTO constant VALUES (2)"
    ))?;
    one.exec(
        "ALTER FUNCTION gcd(int, int) RENAME TO was_gcd; ALTER COLLATION ucs_basic RENAME TO was_ucs_basic",
    )?;
    disable(&cluster, one, two)?;
    one.exec("INSERT INTO renamed VALUES (3); INSERT INTO collated VALUES ('c'); INSERT INTO words VALUES ('bb'), ('§§')")?;
    one.exec(
        "ALTER FUNCTION was_gcd(int, int) RENAME TO gcd; ALTER COLLATION was_ucs_basic RENAME TO ucs_basic",
    )?;
    one.exec("INSERT INTO renamed VALUES (5)")?;
    enable(one, two)?;
    cluster.sync(1, 2)?;
    two.expect("SELECT count(*) FROM t WHERE id >= 100", "1000")?;
    for (table, wanted) in [
        ("constant", "none"),
        ("renamed", "1 5"),
        ("collated", "b"),
        ("words", "aa bb"),
    ] {
        two.expect(&ids(table), wanted)?;
    }
    one.expect(
        "SELECT string_agg(concat(details ->> 'table', ' ', details ->> 'sqlstate'), ', ' ORDER BY details ->> 'table')
           FROM ha.events WHERE kind = 'row_filter_failed'",
        "public.collated 42704, public.constant 22012, public.renamed 42725, public.t 22012, public.words 22023",
    )?;

    // Only the provider's log quotes the value.
    let quoting = "SELECT e::text FROM ha.events e WHERE e::text ~ '§' UNION ALL SELECT d::text FROM ha.doctor() d WHERE d::text ~ '§'";
    cluster.expect_all(quoting, "(no rows)")?;
    ensure!(
        one.log_since(0)?.contains("digit: \"§\""),
        "the provider has not logged the error"
    );
    ensure!(
        !two.log_since(0)?.contains('§'),
        "the subscriber has logged the value"
    );

    let call = |fields: &str| format!("SELECT ha.filter_accepts('t'::regclass, '1 / id = 1', {fields})");
    one.expect(
        &format!("{} FROM generate_series(0, 1) n", call("ROW(n)")),
        "f\nt",
    )?;
    for fields in ["ROW()", "ROW(1, 1)", "ROW('1'::text)"] {
        one.rejects(&call(fields), &["42804"], &["does not match"])?;
    }
    Ok(())
}

/// A type like `integer`, whose output function fails for a value that is no OID of an enum label.
const FRAGILE: &str = "
    CREATE TYPE fragile;
    CREATE FUNCTION fragile_in(cstring) RETURNS fragile LANGUAGE internal IMMUTABLE STRICT AS 'int4in';
    CREATE FUNCTION fragile_out(fragile) RETURNS cstring LANGUAGE internal IMMUTABLE STRICT AS 'enum_out';
    CREATE TYPE fragile (INPUT = fragile_in, OUTPUT = fragile_out, LIKE = int4)";

fn output_raises(stage: &Stage) -> Result<()> {
    let schema = format!(
        "{FRAGILE}; CREATE TABLE t (id int PRIMARY KEY, one fragile, many fragile[]);
         CREATE ROLE leaver; CREATE SCHEMA s; CREATE TYPE s.mood AS ENUM ('calm'); CREATE EXTENSION citext SCHEMA s;
         CREATE TYPE s.pair AS (mood s.mood, name s.citext); CREATE TABLE gone (id int PRIMARY KEY, pair s.pair, who regrole);
         ALTER TABLE gone OWNER TO leaver; SELECT ha.repset_create('brief'), ha.repset_add_table('brief', 'gone')"
    );
    let cluster = one_way(stage, &schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    add_everywhere(&cluster, "default", &["t"])?;
    let name = cluster.subscribe(1, 2)?;
    two.exec(&format!("SELECT ha.sub_add_repset('{name}', 'brief')"))?;
    cluster.wait_replicating()?;
    disable(&cluster, one, two)?;
    for statement in [
        "INSERT INTO t VALUES (1, '7')",
        "INSERT INTO t VALUES (2, NULL, '{7}')",
        "INSERT INTO gone VALUES (1, '(calm,Ann)', 'leaver')",
        "SELECT ha.repset_drop('brief'); DROP OWNED BY leaver; DROP ROLE leaver; DROP SCHEMA s CASCADE",
        "VACUUM FULL",
        "INSERT INTO t VALUES (3)",
    ] {
        one.exec(statement)?;
    }
    enable(one, two)?;
    cluster.sync(1, 2)?;
    two.expect(&ids("t"), "3")?;
    two.expect("TABLE gone", "1 | (calm,Ann) | leaver")?;
    let error = "54000 | provider could not send a row of table public.t";
    two.expect(
        "SELECT sqlstate, message FROM ha.exceptions",
        &format!("{error}\n{error}"),
    )
}

/// The library of an output function is gone when its values are decoded.
fn skip(stage: &Stage) -> Result<()> {
    let cluster = one_way(
        stage,
        "CREATE EXTENSION seg; CREATE TABLE t (id int PRIMARY KEY, s seg)",
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    add_everywhere(&cluster, "default", &["t"])?;
    cluster.mesh()?;
    let name = Cluster::subscription_name(one, two);
    change_options(&cluster, two, &name, r#"{"two_phase": true}"#)?;
    one.exec("SELECT ha.set_schema_mode('automatic')")?;
    one.rejects(
        "ALTER SYSTEM SET ha.skip_transactions = '0/12'",
        &["22023"],
        &["transaction IDs"],
    )?;

    let library = one.text("SELECT setting || '/seg.so' FROM pg_config WHERE name = 'PKGLIBDIR'")?;
    let copy = one.text("SELECT current_setting('data_directory') || '/old_seg.so'")?;
    let link = |path: &str| {
        one.exec(&format!(
            "SET LOCAL ha.replicate_ddl = off;
             CREATE OR REPLACE FUNCTION seg_out(seg) RETURNS cstring LANGUAGE c STRICT IMMUTABLE AS '{path}'"
        ))
    };
    one.exec(&format!(
        "COPY (SELECT WHERE false) TO PROGRAM 'cp {library} {copy}'"
    ))?;
    link(&copy)?;
    one.exec(&format!("COPY (SELECT WHERE false) TO PROGRAM 'rm {copy}'"))?;
    let mut skipped = Vec::new();
    for (marker, rows, end) in [
        (
            -1,
            "INSERT INTO t VALUES (1, '1'); CREATE TABLE beside (id int)",
            "COMMIT",
        ),
        (
            -2,
            "SAVEPOINT a; INSERT INTO t SELECT generate_series(10, 3000), '2'; SAVEPOINT b; DELETE FROM t WHERE id = -1",
            "COMMIT",
        ),
        (-3, "INSERT INTO t VALUES (3, '3')", "PREPARE TRANSACTION 'p'"),
    ] {
        let mut session = one.session()?;
        let xid = session.text("BEGIN; SELECT pg_current_xact_id()")?;
        session.exec(&format!("{rows}; {end}"))?;
        if end != "COMMIT" {
            session.exec("COMMIT PREPARED 'p'")?;
        }
        one.exec(&format!("INSERT INTO t VALUES ({marker})"))?;
        is_named(one, two, &xid)?;
        skipped.push(xid);
        one.exec(&format!(
            "ALTER SYSTEM SET ha.skip_transactions = '{}'",
            skipped.join(", ")
        ))?;
        one.exec("SELECT pg_reload_conf()")?;
        cluster.sync(1, 2)?;
    }
    two.expect(&ids("t"), "-3 -2 -1")?;
    two.expect("TABLE beside", "(no rows)")?;

    link("$libdir/seg")?;
    let findings = "SELECT found FROM ha.doctor() d WHERE NOT ok AND hint LIKE '%ha.table_repair()%'";
    one.eventually(findings, &skipped.join("; "))?;
    one.exec("SELECT ha.table_repair('t', source => 'n1', dry_run => false)")?;
    one.exec("ALTER SYSTEM RESET ha.skip_transactions")?;
    one.exec("SELECT pg_reload_conf()")?;
    one.eventually(findings, "(no rows)")?;
    cluster.sync_all()?;
    two.expect("SELECT count(*) FROM t", "2995")?;
    compare::identical(&cluster, &["t"])
}

/// The doctors of both ends give the way on.
fn is_named(provider: &Node, subscriber: &Node, xid: &str) -> Result<()> {
    let advice = format!(r#"LIKE '%add {xid} to "ha.skip_transactions"%'"#);
    provider.eventually(&format!("SELECT bool_or(hint {advice}) FROM ha.doctor()"), "t")?;
    subscriber.eventually(&format!("SELECT bool_or(found {advice}) FROM ha.doctor()"), "t")
}
