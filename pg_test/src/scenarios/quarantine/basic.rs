//! Failure story: a change cannot be applied, and the stream stops, the change is lost, or later changes of the row
//! overtake it; or it cannot be retried once the cause is fixed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::conflict::merge_rules::while_disconnected;
use crate::scenarios::support::{add_everywhere, counter, worker_lines};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "quarantine_transaction",
        "a transaction that cannot be applied stops the stream, or is gone, or is applied in part",
        transaction,
    )
    .smoke(),
    Scenario::new(
        "quarantine_row",
        "one bad row takes the healthy ones of its transaction with it, though it must not",
        row,
    )
    .full_only(),
    Scenario::new(
        "quarantine_schema",
        "changes of a table, a column or a sequence that is missing here are lost when it comes",
        schema,
    )
    .full_only(),
    Scenario::new(
        "quarantine_mended",
        "a column was added on the provider first, and rows stay quarantined for weeks because \
         ha.exception_retry is never called",
        table_fixed,
    )
    .full_only(),
    Scenario::new(
        "quarantine_order",
        "a later change of a row overtakes the one in quarantine, or waits for ever",
        order,
    )
    .full_only(),
    Scenario::new(
        "quarantine_order_whole_rows",
        "under REPLICA IDENTITY FULL, a change overtakes a quarantined one of the same key",
        order_of_whole_rows,
    )
    .full_only(),
    Scenario::new(
        "quarantine_late",
        "what is retried late overwrites what has been changed since",
        late,
    )
    .full_only(),
];

pub(crate) const TABLES: &str = "CREATE TABLE t (id int PRIMARY KEY, v int, big text);
    CREATE TABLE other (id int PRIMARY KEY); CREATE TABLE keyless (v int, w text);
    ALTER TABLE keyless REPLICA IDENTITY FULL";

pub(crate) fn prepare(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let cluster = stage.mesh(plan, TABLES)?;
    add_everywhere(&cluster, "default", &["t", "other", "keyless"])?;
    Ok(cluster)
}

pub(crate) const NAME: &str = "sub_n2_n1";

pub(crate) fn refuse_large(node: &Node) -> Result<()> {
    node.exec("ALTER TABLE t ADD CONSTRAINT small CHECK (v < 100) NOT VALID")
}

pub(crate) fn accept_large(node: &Node) -> Result<()> {
    node.exec("ALTER TABLE t DROP CONSTRAINT small")
}

/// Each statement in a transaction of its own.
pub(crate) fn each(node: &Node, statements: &[&str]) -> Result<()> {
    let mut session = node.session()?;
    statements
        .iter()
        .try_for_each(|statement| session.exec(statement))
}

pub(crate) const RETRY_ALL: &str = "SELECT bool_and(ok), count(*) FROM ha.exception_retry()";

fn transaction(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    refuse_large(two)?;
    let since = two.log_position();
    one.exec(
        "BEGIN; INSERT INTO t VALUES (1, 1); INSERT INTO t VALUES (2, 200, 'zwölf'); DELETE FROM t WHERE id = 1;
         INSERT INTO keyless VALUES (7, 'seven'); COMMIT",
    )?;
    one.exec("INSERT INTO other VALUES (1)")?;
    // The stream goes on.
    cluster.sync(1, 2)?;
    two.expect(
        "SELECT (SELECT count(*) FROM t), (SELECT count(*) FROM other)",
        "0 | 1",
    )?;
    cluster.wait_status(two, NAME, "replicating")?;
    two.expect(
        "SELECT relation, operation, \"row\", old_key, sqlstate, message LIKE '%violates check constraint \"small\"%', state,
                subscription_name, remote_origin, attempts
           FROM ha.exceptions ORDER BY exception_id",
        "public.t | INSERT | {\"v\": 1, \"id\": 1, \"big\": null} | NULL | NULL | NULL | pending | sub_n2_n1 | n1 | 3\n\
         public.t | INSERT | {\"v\": 200, \"id\": 2, \"big\": \"zwölf\"} | NULL | 23514 | t | pending | sub_n2_n1 | n1 | 3\n\
         public.t | DELETE | NULL | {\"id\": 1} | NULL | NULL | pending | sub_n2_n1 | n1 | 3\n\
         public.keyless | INSERT | {\"v\": 7, \"w\": \"seven\"} | NULL | NULL | NULL | pending | sub_n2_n1 | n1 | 3",
    )?;
    ensure!(counter(&cluster, two, NAME, "exceptions")? == 4);
    let lines = worker_lines(two, since)?;
    ensure!(
        lines.len() == 1
            && lines[0].contains("quarantined 4 changes")
            && two.log_since(since)?.contains("ha.exceptions"),
        "one line should report it:\n{}",
        lines.join("\n")
    );
    // While the cause remains, a retry fails and updates only the entry's error information.
    two.expect(
        "SELECT r.exception_id = e.exception_id, r.ok, r.message = e.message
           FROM ha.exception_retry() r, ha.exceptions e WHERE e.sqlstate IS NOT NULL",
        "t | f | t",
    )?;
    two.expect(
        "SELECT array_agg(DISTINCT attempts), array_agg(DISTINCT state), count(sqlstate) FROM ha.exceptions",
        "{4} | {pending} | 1",
    )?;
    two.expect("SELECT count(*) FROM t", "0")?;
    accept_large(two)?;
    // Any of its entries identifies the transaction.
    two.expect(
        "SELECT r.exception_id = l.last, ok, message
           FROM (SELECT max(exception_id) AS last FROM ha.exceptions) l, ha.exception_retry(l.last) r",
        "t | t | applied",
    )?;
    compare::identical(&cluster, &["t", "other", "keyless"])?;
    two.expect(
        "SELECT count(*), count(finished_at), array_agg(DISTINCT state) FROM ha.exceptions",
        "4 | 4 | {applied}",
    )?;
    ensure!(counter(&cluster, two, NAME, "exceptions")? == 0);
    // With its own time, and as its origin's: it does not go back, and its later changes are no conflicts.
    let version = "SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin)) FROM t WHERE id = 2";
    let (here, there) = (one.text(version)?, two.text(version)?);
    ensure!(here == there, "committed at {here} and, by a retry, at {there}");
    one.exec("UPDATE t SET v = 3 WHERE id = 2")?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t", "other", "keyless"])?;
    two.expect("SELECT count(*) FROM ha.conflicts", "0")?;
    one.expect("SELECT count(*) FROM keyless", "1")?;
    // Entries that are finished, and entries that do not exist.
    two.expect(
        "SELECT r.ok, r.message, ha.exception_discard(r.exception_id)
           FROM (SELECT min(exception_id) AS first FROM ha.exceptions) f, ha.exception_retry(f.first) r",
        "t | it was applied before | f",
    )?;
    two.expect("SELECT count(*) FROM ha.exception_retry()", "0")?;
    two.rejects(
        "SELECT * FROM ha.exception_retry(0)",
        &["42704"],
        &["does not exist"],
    )?;
    two.rejects("SELECT ha.exception_discard(-1)", &["42704"], &["does not exist"])?;
    two.rejects("SELECT ha.exception_discard(NULL)", &["22004"], &["null"])?;
    // A discarded change is never applied, and later changes are.
    refuse_large(two)?;
    one.exec("INSERT INTO t VALUES (3, 300)")?;
    cluster.sync(1, 2)?;
    two.expect(
        "SELECT ha.exception_discard(exception_id) FROM ha.exceptions WHERE state = 'pending'",
        "t",
    )?;
    accept_large(two)?;
    two.expect(RETRY_ALL, "NULL | 0")?;
    two.expect("SELECT count(*) FROM t WHERE id = 3", "0")?;
    two.expect(
        "SELECT count(*) FROM ha.exceptions WHERE state = 'discarded'",
        "1",
    )?;
    Ok(())
}

fn row(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2).with("ha.exception_behaviour", "quarantine_row");
    let cluster = prepare(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    refuse_large(two)?;
    one.exec(
        "BEGIN; INSERT INTO t VALUES (1, 1); INSERT INTO t VALUES (2, 200); INSERT INTO other VALUES (1);
         UPDATE t SET v = 5 WHERE id = 2; INSERT INTO t VALUES (3, 300); INSERT INTO keyless VALUES (1, 'one'); COMMIT",
    )?;
    cluster.sync(1, 2)?;
    two.expect(
        "SELECT (SELECT array_agg(id) FROM t), (SELECT count(*) FROM other), (SELECT count(*) FROM keyless)",
        "{1} | 1 | 1",
    )?;
    // The update would find no row: it waits for the insert.
    two.expect(
        "SELECT operation, \"row\" -> 'id', old_key, sqlstate, transaction_id = min(transaction_id) OVER () FROM ha.exceptions ORDER BY exception_id",
        "INSERT | 2 | NULL | 23514 | t\nUPDATE | 2 | {\"id\": 2} | NULL | t\nINSERT | 3 | NULL | 23514 | t",
    )?;
    two.expect(
        "SELECT ok, count(*) FROM ha.exception_retry() GROUP BY 1",
        "f | 1",
    )?;
    accept_large(two)?;
    two.expect(RETRY_ALL, "t | 1")?;
    compare::identical(&cluster, &["t", "other", "keyless"])?;
    // A failure at commit cannot be attributed to a single change.
    two.exec(
        "CREATE FUNCTION late() RETURNS trigger LANGUAGE plpgsql AS
             $$ BEGIN IF new.v > 1000 THEN RAISE 'too much' USING ERRCODE = 'check_violation'; END IF; RETURN NULL; END $$;
         CREATE CONSTRAINT TRIGGER late AFTER INSERT ON t DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION late();
         ALTER TABLE t ENABLE ALWAYS TRIGGER late",
    )?;
    one.exec("BEGIN; INSERT INTO t VALUES (10, 2000); INSERT INTO t VALUES (11, 1); COMMIT")?;
    cluster.sync(1, 2)?;
    two.expect("SELECT count(*) FROM t WHERE id >= 10", "0")?;
    two.expect(
        "SELECT \"row\" -> 'id', sqlstate FROM ha.exceptions WHERE state = 'pending' ORDER BY exception_id",
        "10 | NULL\n11 | 23514",
    )?;
    two.exec("DROP TRIGGER late ON t")?;
    two.expect(RETRY_ALL, "t | 1")?;
    compare::identical(&cluster, &["t"])?;
    // A row whose unique value a newer one has is no bad row: it waits for it, as it would without the bad one.
    cluster.everywhere("CREATE TABLE u (id int PRIMARY KEY, place int UNIQUE)")?;
    add_everywhere(&cluster, "default", &["u"])?;
    refuse_large(two)?;
    while_disconnected(&cluster, stage, || {
        one.exec("BEGIN; INSERT INTO t VALUES (20, 200); INSERT INTO u VALUES (1, 7); COMMIT")?;
        two.exec("INSERT INTO u VALUES (2, 7)")
    })?;
    two.expect(
        "SELECT relation, \"row\" -> 'id', sqlstate FROM ha.exceptions WHERE state = 'pending'",
        "public.t | 20 | 23514",
    )?;
    for node in [one, two] {
        node.expect(
            "SELECT (SELECT array_agg(id) FROM u), (SELECT array_agg(\"row\" ->> 'id') FROM ha.waiting_rows)",
            "{2} | {1}",
        )?;
    }
    Ok(())
}

fn schema(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    each(
        one,
        &[
            "CREATE TABLE late (id int PRIMARY KEY, v int, at timestamptz, n numeric(10,2), j jsonb, a int[], b bytea);
             SELECT ha.repset_add_table('default', 'late');
             INSERT INTO late VALUES (1, 1, '2024-05-01 12:00+00', 1.50, '{\"a\": [1]}', '{1,2}', '\\x0102')",
            "UPDATE late SET v = 2",
            "INSERT INTO other VALUES (1)",
            "CREATE SEQUENCE missing; SELECT nextval('missing'); SELECT ha.repset_add_seq('default', 'missing', true)",
            "INSERT INTO other VALUES (2)",
        ],
    )?;
    cluster.sync(1, 2)?;
    two.expect("SELECT count(*) FROM other", "2")?;
    two.expect(
        "SELECT relation, operation, \"row\" - 'prefix' - 'content', sqlstate, waits_for IS NOT NULL FROM ha.exceptions ORDER BY exception_id",
        "public.late | INSERT | {\"a\": [1, 2], \"b\": \"\\\\x0102\", \"j\": {\"a\": [1]}, \"n\": 1.50, \"v\": 1, \"at\": \"2024-05-01T12:00:00+00:00\", \"id\": 1} | 42P01 | f\n\
         public.late | UPDATE | {\"a\": [1, 2], \"b\": \"\\\\x0102\", \"j\": {\"a\": [1]}, \"n\": 1.50, \"v\": 2, \"at\": \"2024-05-01T12:00:00+00:00\", \"id\": 1} | NULL | t\n\
         NULL | MESSAGE | {} | 42P01 | f",
    )?;
    two.expect("SELECT count(*) FROM ha.exception_retry() WHERE ok", "0")?;
    // With a missing column, the row still does not match the received one.
    two.exec(
        "CREATE TABLE late (id int PRIMARY KEY, at timestamptz, n numeric(10,2), j jsonb, a int[], b bytea)",
    )?;
    two.expect(
        "SELECT ok FROM ha.exception_retry((SELECT min(exception_id) FROM ha.exceptions))",
        "f",
    )?;
    two.expect(
        "SELECT sqlstate, message FROM ha.exceptions ORDER BY exception_id LIMIT 1",
        "42703 | table \"public.late\" has no column \"v\" on this node",
    )?;
    two.exec("ALTER TABLE late ADD COLUMN v int; CREATE SEQUENCE missing")?;
    two.expect(RETRY_ALL, "t | 3")?;
    let content = "SELECT id, v, at, n, j, a, b FROM late";
    let (here, there) = (sql::show(&one.rows(content)?), sql::show(&two.rows(content)?));
    ensure!(here == there, "{here} and, by retries, {there}");
    two.expect("SELECT nextval('missing') > 1", "t")?;
    // From here on it is like any other.
    one.exec("INSERT INTO late (id, v) VALUES (2, 2)")?;
    cluster.sync(1, 2)?;
    two.expect("SELECT count(*) FROM late", "2")
}

/// Only the table is fixed; no retry is requested.
fn table_fixed(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2).with("ha.exception_auto_retry", "on");
    let cluster = prepare(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster
        .everywhere("CREATE TYPE mood AS ENUM ('good'); CREATE TABLE moods (id int PRIMARY KEY, m mood)")?;
    one.exec("SELECT ha.repset_add_table('default', 'moods')")?;
    refuse_large(two)?;
    each(
        one,
        &[
            "ALTER TABLE t ADD COLUMN extra int",
            "INSERT INTO t VALUES (1, 1, 'x', 5)",
            "CREATE TABLE late (id int PRIMARY KEY); SELECT ha.repset_add_table('default', 'late'); INSERT INTO late VALUES (1)",
            "ALTER TYPE mood ADD VALUE 'bad'",
            "INSERT INTO moods VALUES (1, 'bad')",
            "INSERT INTO t VALUES (2, 200, 'y')",
        ],
    )?;
    let pending = "SELECT count(*) FROM ha.exceptions WHERE state = 'pending'";
    two.eventually(pending, "4")?;
    two.exec("CREATE TABLE late (id int PRIMARY KEY)")?;
    two.eventually("SELECT count(*) FROM late", "1")?;
    two.exec("ALTER TYPE mood ADD VALUE 'bad'")?;
    two.eventually("SELECT m FROM moods", "bad")?;
    two.exec("ALTER TABLE t ADD COLUMN extra int")?;
    two.eventually("SELECT id, extra FROM t", "1 | 5")?;
    // One is still refused, and not tried again and again.
    two.eventually(pending, "1")?;
    let tried = "SELECT attempts, message LIKE '%small%' FROM ha.exceptions WHERE state = 'pending'";
    two.eventually(
        "SELECT message LIKE '%small%' FROM ha.exceptions WHERE state = 'pending'",
        "t",
    )?;
    let mut seen = (String::new(), Instant::now());
    wait::until("nothing is retried for a while", TIMEOUT, || {
        let now = sql::show(&two.rows(tried)?);
        if now != seen.0 {
            seen = (now, Instant::now());
        }
        Ok(Probe::when(seen.1.elapsed() > Duration::from_secs(6), &seen.0))
    })?;
    accept_large(two)?;
    two.eventually(pending, "0")?;
    two.expect("SELECT count(*) FROM t", "2")
}

fn order(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 1), (2, 2), (3, 3); INSERT INTO keyless VALUES (1, 'a'), (2, 'b')")?;
    cluster.sync(1, 2)?;
    refuse_large(two)?;
    let pending = "SELECT count(*) FROM ha.exceptions WHERE state = 'pending'";
    // The key moves, and with it what waits. A transaction waits as a whole, and others go on.
    each(
        one,
        &[
            "UPDATE t SET v = 500 WHERE id = 1",
            "UPDATE t SET id = 10, v = 6 WHERE id = 1; UPDATE t SET v = 20 WHERE id = 2",
            "UPDATE t SET v = 7 WHERE id = 10",
            "DELETE FROM t WHERE id = 3",
        ],
    )?;
    cluster.sync(1, 2)?;
    two.expect("SELECT id, v FROM t ORDER BY id", "1 | 1\n2 | 2")?;
    two.expect(
        "SELECT operation, \"row\" -> 'id', sqlstate, waits_for = min(exception_id) OVER () FROM ha.exceptions ORDER BY exception_id",
        "UPDATE | 1 | 23514 | NULL\nUPDATE | 10 | NULL | t\nUPDATE | 2 | NULL | NULL\nUPDATE | 10 | NULL | f",
    )?;
    // The last one must not be applied first.
    two.expect(
        "SELECT r.ok, r.message LIKE 'an earlier change of the same row is pending%'
           FROM (SELECT max(exception_id) AS last FROM ha.exceptions) l, ha.exception_retry(l.last) r",
        "f | t",
    )?;
    accept_large(two)?;
    two.expect(RETRY_ALL, "t | 3")?;
    compare::identical(&cluster, &["t"])?;
    // A whole row, where there is no key.
    two.exec("ALTER TABLE keyless ADD CONSTRAINT small CHECK (v < 100) NOT VALID")?;
    each(
        one,
        &[
            "UPDATE keyless SET v = 100 WHERE w = 'a'",
            "UPDATE keyless SET v = 50 WHERE w = 'a'",
            "UPDATE keyless SET v = 3 WHERE w = 'b'",
        ],
    )?;
    cluster.sync(1, 2)?;
    two.expect("SELECT v, w FROM keyless ORDER BY w", "1 | a\n3 | b")?;
    two.expect(pending, "2")?;
    two.exec("ALTER TABLE keyless DROP CONSTRAINT small")?;
    two.expect(RETRY_ALL, "t | 2")?;
    compare::identical(&cluster, &["keyless"])?;
    // A TRUNCATE waits for the table's quarantined changes, and later changes wait for the TRUNCATE.
    refuse_large(two)?;
    each(
        one,
        &[
            "INSERT INTO t VALUES (50, 500)",
            "TRUNCATE t, other",
            "INSERT INTO t VALUES (51, 1)",
            "INSERT INTO keyless VALUES (9, 'x')",
            "INSERT INTO other VALUES (77)",
        ],
    )?;
    cluster.sync(1, 2)?;
    two.expect(
        "SELECT (SELECT count(*) FROM t) > 0, (SELECT count(*) FROM keyless WHERE v = 9)",
        "t | 1",
    )?;
    two.expect(
        "SELECT operation, relation FROM ha.exceptions WHERE state = 'pending' ORDER BY exception_id",
        "INSERT | public.t\nTRUNCATE | public.t\nINSERT | public.t\nINSERT | public.other",
    )?;
    accept_large(two)?;
    two.expect(RETRY_ALL, "t | 4")?;
    compare::identical(&cluster, &["t", "other", "keyless"])?;
    // Nothing waits any more.
    one.exec("UPDATE t SET v = 9; INSERT INTO other VALUES (1)")?;
    cluster.sync(1, 2)?;
    two.expect(pending, "0")?;
    compare::identical(&cluster, &["t", "other", "keyless"])
}

fn order_of_whole_rows(stage: &Stage) -> Result<()> {
    let cluster = prepare(
        stage,
        Plan::nodes(2).with("ha.exception_behaviour", "quarantine_row"),
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    for node in [one, two] {
        node.exec("ALTER TABLE t REPLICA IDENTITY FULL")?;
    }
    one.exec("INSERT INTO t VALUES (1, 1), (2, 2)")?;
    cluster.sync(1, 2)?;
    // The two rows of key 1 have nothing else in common, and both changes have the same version.
    refuse_large(two)?;
    one.exec(
        "UPDATE t SET v = 500 WHERE id = 1; DELETE FROM t WHERE id = 1; INSERT INTO t VALUES (1, 7);
         UPDATE t SET v = 20 WHERE id = 2",
    )?;
    cluster.sync(1, 2)?;
    two.expect("SELECT id, v FROM t ORDER BY id", "1 | 1\n2 | 20")?;
    accept_large(two)?;
    two.expect(RETRY_ALL, "t | 1")?;
    two.expect("SELECT id, v FROM t ORDER BY id", "1 | 7\n2 | 20")?;

    // The key of a table that is missing is not known.
    let counters =
        "CREATE TABLE counters (id int PRIMARY KEY, n int); ALTER TABLE counters REPLICA IDENTITY FULL;
        SELECT ha.repset_add_table('default', 'counters'), ha.column_set_merge('counters', 'n', 'delta')";
    one.exec(counters)?;
    each(
        one,
        &["INSERT INTO counters VALUES (1, 1)", "DELETE FROM counters"],
    )?;
    cluster.sync(1, 2)?;
    two.exec(counters)?;
    one.exec("INSERT INTO counters VALUES (1, 5)")?;
    cluster.sync(1, 2)?;
    two.exec("SELECT ha.exception_retry()")?;
    two.expect(
        "SELECT count(*) FROM ha.exceptions WHERE relation = 'public.counters' AND state = 'applied'",
        "3",
    )?;
    two.expect("TABLE counters", "1 | 5")
}

fn late(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(3))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 1), (2, 2)")?;
    cluster.sync_all()?;
    refuse_large(two)?;
    each(
        one,
        &[
            "UPDATE t SET v = 100 WHERE id = 1",
            "UPDATE t SET v = 200 WHERE id = 2",
        ],
    )?;
    cluster.sync_all()?;
    // Written here and there since: newer than what waits.
    two.exec("UPDATE t SET v = 11 WHERE id = 1")?;
    cluster.sync_all()?;
    accept_large(two)?;
    two.expect(RETRY_ALL, "t | 2")?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])?;
    two.expect("SELECT id, v FROM t ORDER BY id", "1 | 11\n2 | 200")?;
    // It lost, and is reported as a conflict: n2 had not seen it when it wrote.
    two.expect(
        "SELECT conflict_type, resolution, remote_row -> 'v' FROM ha.conflicts",
        "update_origin_differs | keep_local | 100",
    )
}
