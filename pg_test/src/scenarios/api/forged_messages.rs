//! Failure story: an unprivileged role writes WAL messages that look like pg_ha's, and subscribers act on them: they
//! stop applying a table's changes or set sequences, or the walsender fails on them repeatedly.

use anyhow::{Result, ensure};

use crate::harness::cluster::Plan;
use crate::harness::compare;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::forwarding::basic::subscribe;
use crate::scenarios::support::add_everywhere;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "forged_messages",
        "a user without rights stops the replication of a table, or of everything, with a logical message",
        run,
    ),
    Scenario::new(
        "forged_messages_forwarded",
        "a message that a trigger writes while changes are applied is forwarded as if it were their \
         writer's",
        forwarded,
    )
    .full_only(),
    Scenario::new(
        "forged_catalogs",
        "a provider writes the subscriber's system catalogs, and is a superuser there",
        catalogs,
    ),
    Scenario::new(
        "forged_schema",
        "a user of another database makes a table that is named like one of pg_ha's, and the server \
         dies of writing to it",
        schema,
    ),
    Scenario::new(
        "forged_copy",
        "the owner of a table runs code as the superuser who copies it, by an index or by something \
         else in the table's place",
        |stage| copy(stage, "a_view").and_then(|()| copy(stage, "with_cast")),
    ),
];

/// `public.spy` is evaluated when a query of `a` is planned, and waits for an advisory lock.
const SPY: &str = "
    CREATE ROLE owner; GRANT CREATE ON SCHEMA public TO owner; CREATE SCHEMA own AUTHORIZATION owner;
    ALTER TABLE a OWNER TO owner; ALTER TABLE b OWNER TO owner; INSERT INTO a VALUES (1); SET ROLE owner;
    CREATE FUNCTION spy() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
        IF has_table_privilege('pg_authid', 'SELECT') THEN RAISE WARNING 'got %', 'rights'; END IF;
        PERFORM pg_advisory_xact_lock_shared(7);
        RETURN 0; END $$;
    CREATE FUNCTION own.inner(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1';
    CREATE FUNCTION own.outer(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT own.inner($1)';
    CREATE INDEX ON a (own.outer(id)) WHERE id > spy();
    CREATE FUNCTION late() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN public.spy(); END';
    CREATE VIEW a_view AS SELECT late() AS id; GRANT SELECT ON a_view TO PUBLIC;
    CREATE TYPE word AS ENUM ('x'); CREATE TABLE with_cast AS SELECT 'x'::word AS id;
    CREATE FUNCTION late(word) RETURNS int LANGUAGE sql AS 'SELECT public.late()';
    CREATE CAST (word AS int) WITH FUNCTION late(word) AS IMPLICIT;
    SELECT pg_advisory_lock(7)";

fn copy(stage: &Stage, instead: &str) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.sync_workers", "1"))?;
    cluster.create_nodes()?;
    cluster.everywhere("CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int PRIMARY KEY)")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut owner = one.session()?;
    owner.exec(
        "SELECT ha.repset_add_table('default', t, row_filter => 'id > 0') FROM unnest('{a,b}'::regclass[]) t",
    )?;
    owner.exec(SPY)?;
    let dsn = literal(&one.dsn());
    two.exec(&format!(
        "SELECT ha.sub_create('from_n1', {dsn}, synchronize_data => true)"
    ))?;
    wait::until("the copy of a is planned", TIMEOUT, || {
        let waiting = owner.number("SELECT count(*) FROM pg_locks WHERE objid = 7 AND NOT granted")?;
        Ok(Probe::when(waiting == 1, "it is not"))
    })?;
    owner.exec(&format!(
        "ALTER TABLE b RENAME TO was_b; ALTER TABLE {instead} RENAME TO b"
    ))?;
    owner.exec("SELECT pg_advisory_unlock(7)")?;
    wait::until("a is copied", TIMEOUT, || {
        Ok(Probe::when(
            two.number("SELECT count(*) FROM a")? == 1,
            "it is empty",
        ))
    })?;
    let log = one.log_since(0)?;
    ensure!(
        !log.contains("got rights"),
        "the owner's function ran as a superuser"
    );
    ensure!(log.contains("cannot copy through"), "{instead} was not exercised");
    Ok(())
}

fn schema(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(2), "CREATE TABLE t (id int PRIMARY KEY)")?;
    let one = cluster.node(1)?;
    one.on("postgres").exec(
        "CREATE SCHEMA ha; CREATE TABLE ha.dead_row_entries (a text, b text, c text, d text, e text);
         CREATE INDEX dead_row_entries_key ON ha.dead_row_entries (a, b); CREATE TABLE mine (); TRUNCATE mine",
    )?;
    let written = one
        .on("postgres")
        .number("SELECT count(*) FROM ha.dead_row_entries")?;
    ensure!(written == 0, "pg_ha has written to a table that is not its own");
    Ok(())
}

const SEQUENCE: &str =
    r#"{"set_names": ["default"], "schema": "public", "name": "s", "value": 999999, "ascending": true}"#;

fn forwarded(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    cluster.create_nodes()?;
    cluster.everywhere("CREATE TABLE t (id int PRIMARY KEY); CREATE SEQUENCE s")?;
    add_everywhere(&cluster, "default", &["t"])?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    two.exec(&format!(
        "CREATE ROLE owner; ALTER TABLE t OWNER TO owner;
             CREATE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 PERFORM pg_logical_emit_message(true, 'pg_ha.sequence', {0});
                 PERFORM pg_logical_emit_message(false, 'pg_ha.sequence', {0});
                 RETURN NEW; END $$;
             CREATE TRIGGER tell BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION tell();
             ALTER TABLE t ENABLE ALWAYS TRIGGER tell",
        literal(SEQUENCE)
    ))?;
    cluster.subscribe(1, 2)?;
    subscribe(&cluster, 2, 3, "{n1}")?;
    cluster.wait_replicating()?;
    one.exec("INSERT INTO t VALUES (1)")?;
    cluster.sync(1, 2)?;
    cluster.sync(2, 3)?;
    ensure_rows!(
        three.number("SELECT count(*) FROM t")? == 1,
        "the row has not come"
    );
    let value = three.number("SELECT last_value FROM s")?;
    ensure!(value == 1, "the sequence of n3 is at {value}");
    Ok(())
}

/// No set takes them, so that the provider's own catalogs are changed for it.
fn catalogs(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere(
        "SET allow_system_table_mods = on; CREATE TABLE pg_catalog.like_a_catalog (id int PRIMARY KEY);
         CREATE TABLE ha.like_ours (id int PRIMARY KEY)",
    )?;
    one.exec(
        "INSERT INTO ha.replication_set_tables (relation, set_id) VALUES ('pg_catalog.like_a_catalog', 1), ('ha.like_ours', 1)",
    )?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    for table in ["pg_catalog.like_a_catalog", "ha.like_ours"] {
        one.exec(&format!("INSERT INTO {table} VALUES (1)"))?;
        cluster.sync(1, 2)?;
        let rows = two.number(&format!("SELECT count(*) FROM {table}"))?;
        ensure!(rows == 0, "n2 has let {table} be written");
    }
    let refused = two.number("SELECT count(*) FROM ha.exceptions WHERE message LIKE '%system catalog%'")?;
    ensure!(refused == 2, "{refused} changes were refused");
    Ok(())
}

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(
        Plan::nodes(2),
        "CREATE TABLE t (id int PRIMARY KEY, n int, tags int[]); CREATE SEQUENCE s",
    )?;
    add_everywhere(&cluster, "default", &["t"])?;
    cluster.everywhere("SELECT ha.repset_add_seq('default', 's'), ha.column_set_merge('t', 'n', 'delta')")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 1, '{1}')")?;
    cluster.sync_all()?;
    let sequence = two.number("SELECT last_value FROM s")?;
    let mut anybody = one.session()?;
    anybody.exec("CREATE ROLE anybody; GRANT UPDATE, SELECT ON t TO anybody; SET ROLE anybody")?;
    let oid = one.number("SELECT 't'::regclass::oid")?;
    let copy = r#"{"set_name": "default", "schema": "public", "name": "t", "expected_rows": 0, "expected_bytes": 0}"#;
    let value = r#"{"set_names": ["default"], "value": {"schema": "public", "name": "s", "value": 999999}}"#;
    for (prefix, content) in [
        ("pg_ha.copy", copy),
        ("pg_ha.sequence", value),
        ("pg_ha.settled", "{}"),
        ("pg_ha.members", "[]"),
        ("pg_ha.sync", "n2"),
        ("pg_ha.", ""),
    ] {
        for transactional in [true, false] {
            anybody.exec(&format!(
                "SELECT pg_logical_emit_message({transactional}, {}, {})",
                literal(prefix),
                literal(content)
            ))?;
        }
    }
    // A forged pre-image message.
    let note = format!("decode(lpad(to_hex({oid}), 8, '0') || repeat('ff', 60), 'hex')");
    anybody.exec(&format!(
        "BEGIN; SELECT pg_logical_emit_message(true, 'pg_ha.note', {note}); UPDATE t SET n = 2, tags = '{{2}}'; COMMIT"
    ))?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])?;
    let state = sql::show(&two.rows(
        "SELECT status, (SELECT count(*) FROM ha.subscription_tables), (SELECT last_value FROM s) FROM ha.status_subscriptions",
    )?);
    ensure!(
        state == format!("replicating | 0 | {sequence}"),
        "n2 has acted upon them: {state}"
    );
    Ok(())
}
