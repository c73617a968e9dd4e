//! Failure story: rows written concurrently on different nodes have the same value in a secondary unique column. Each
//! node keeps the row that arrived first, replication stops or skips the others, and the nodes disagree about the
//! winner.

use std::sync::Arc;

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, disable, enable, wait_converged};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "converges_unique_renamed",
        "a column is renamed while a row waits, and the row returns without its value, or never",
        renamed,
    ),
    Scenario::new(
        "converges_unique_altered",
        "a table is altered while the row that waits is deleted, and the row comes back on that node",
        altered,
    )
    .full_only(),
    Scenario::new(
        "converges_c8_two_constraints",
        "one row wants values of two others, and each node keeps another one of the three",
        two_constraints,
    )
    .full_only(),
    Scenario::new(
        "converges_unique_swaps",
        "values that rows pass on to each other end elsewhere on each node",
        swaps,
    )
    .full_only(),
    Scenario::new(
        "converges_unique_kinds",
        "exclusion constraints, partial and expression indexes, partitions and prepared transactions are \
         overlooked",
        kinds,
    )
    .full_only(),
    Scenario::new(
        "converges_unique_truncated",
        "a row that has waited and returned outlives a TRUNCATE that comes late, on one node",
        truncated,
    )
    .full_only(),
    Scenario::new(
        "converges_unique_bound",
        "more rows are parked than ha.max_waiting_rows allows, or the row that exceeds the limit is lost",
        bound,
    )
    .full_only(),
    Scenario::new(
        "converges_unique_crash",
        "rows that wait are lost with a crash, or missing in a copy",
        crash,
    )
    .full_only(),
];

fn prepare(stage: &Stage, plan: Plan, schema: &str, tables: &[&str]) -> Result<Arc<Cluster>> {
    let cluster = stage.mesh(plan.with("ha.settle_interval", "200ms"), schema)?;
    add_everywhere(&cluster, "default", tables)?;
    cluster.sync_all()?;
    Ok(cluster)
}

/// Statements on the nodes with these numbers, one after the other, of which no node sees another's before all are done.
fn at_once(cluster: &Cluster, work: &[(usize, &str)]) -> Result<()> {
    for (from, to) in cluster.pairs() {
        disable(cluster, from, to)?;
    }
    for (number, statement) in work {
        cluster.node(*number)?.exec(statement)?;
    }
    for (from, to) in cluster.pairs() {
        enable(from, to)?;
    }
    cluster.wait_replicating()?;
    cluster.sync_all()
}

/// The data that decides which rows are parked, for diagnosis.
const KNOWN: &str = "SELECT 'waits', relation::regclass::text, \"row\"::text, committed_at, origin, NULL::text FROM ha.waiting_rows
    UNION ALL SELECT 'version', relation::regclass::text, left(key::text, 10), committed_at, origin,
                     holds_for::text || ' ' || coalesce(pg_xact_commit_timestamp(holds_for)::text, '') FROM ha.row_versions
    UNION ALL SELECT 'stands', 't', t::text, pg_xact_commit_timestamp(xmin), NULL, xmin::text FROM t";

/// All nodes show this in the end.
fn ends(cluster: &Cluster, query: &str, wanted: &str) -> Result<()> {
    for node in &cluster.nodes {
        wait::until(
            &format!("{query} gives {wanted} on {}", node.name),
            TIMEOUT,
            || {
                let found = sql::show(&node.rows(query)?);
                if found == wanted {
                    return Ok(Probe::Ready(()));
                }
                Ok(Probe::NotYet(format!(
                    "{found}\n{}",
                    sql::show(&node.rows(KNOWN)?)
                )))
            },
        )?;
    }
    Ok(())
}

const ROWS: &str = "SELECT string_agg(t::text, ' ' ORDER BY id) FROM t";
const WAITING: &str =
    "SELECT string_agg(\"row\" ->> 'id', ' ' ORDER BY \"row\" ->> 'id') FROM ha.waiting_rows";

fn bound(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, a text UNIQUE)";
    let cluster = prepare(
        stage,
        Plan::nodes(2).with("ha.max_waiting_rows", "1"),
        schema,
        &["t"],
    )?;
    at_once(
        &cluster,
        &[
            (1, "INSERT INTO t VALUES (1, 'x')"),
            (1, "INSERT INTO t VALUES (2, 'y')"),
            (2, "INSERT INTO t VALUES (3, 'x')"),
            (2, "INSERT INTO t VALUES (4, 'y')"),
        ],
    )?;
    ends(&cluster, WAITING, "1")?;
    ends(
        &cluster,
        "SELECT sqlstate, state FROM ha.exceptions",
        "54000 | pending",
    )?;
    cluster.everywhere("ALTER SYSTEM SET ha.max_waiting_rows = 2")?;
    cluster.everywhere("SELECT pg_reload_conf()")?;
    ends(&cluster, "SHOW ha.max_waiting_rows", "2")?;
    cluster.everywhere("SELECT ha.exception_retry()")?;
    ends(&cluster, ROWS, "(3,x) (4,y)")?;
    ends(&cluster, WAITING, "1 2")
}

fn two_constraints(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, a text UNIQUE, b text UNIQUE, v int)";
    let cluster = prepare(stage, Plan::nodes(3), schema, &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    // The newest wants a value of each of the others, which n1 and n2 both have when it comes.
    let three = cluster.node(3)?;
    for (from, to) in cluster.pairs() {
        if from.number == 3 || to.number == 3 {
            disable(&cluster, from, to)?;
        }
    }
    one.exec("INSERT INTO t VALUES (1, 'x', 'p', 1)")?;
    two.exec("INSERT INTO t VALUES (2, 'y', 'q', 2)")?;
    cluster.sync(1, 2)?;
    cluster.sync(2, 1)?;
    three.exec("INSERT INTO t VALUES (3, 'x', 'q', 3)")?;
    for (from, to) in cluster.pairs() {
        if from.number == 3 || to.number == 3 {
            enable(from, to)?;
        }
    }
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    ends(&cluster, ROWS, "(3,x,q,3)")?;
    ends(&cluster, WAITING, "1 2")?;
    wait_converged(&cluster, &["t"])?;
    let reported = |kind: &str| -> Result<i64> {
        let query = format!("SELECT count(*) FROM ha.conflicts WHERE conflict_type = '{kind}'");
        cluster.nodes.iter().map(|node| node.number(&query)).sum()
    };
    ensure!(
        reported("multiple_unique_conflicts")? > 0,
        "the conflict with two rows was not reported"
    );
    ensure!(
        reported("insert_exists")? > 0,
        "the conflict with one row was not reported"
    );
    let counted = two.number("SELECT rows_waiting FROM ha.status_tables WHERE relation = 't'::regclass")?;
    ensure!(counted == 2, "ha.status_tables counts {counted} rows");
    // A value is free again, by a change here and by one from there.
    one.exec("UPDATE t SET a = 'z' WHERE id = 3")?;
    ends(&cluster, ROWS, "(1,x,p,1) (3,z,q,3)")?;
    two.exec("DELETE FROM t WHERE id = 3")?;
    ends(&cluster, ROWS, "(1,x,p,1) (2,y,q,2)")?;
    ends(&cluster, WAITING, "NULL")?;
    cluster.sync_all()?;
    wait_converged(&cluster, &["t"])?;
    // An older row conflicts with two newer ones. Then nodes that do not know that it is parked delete and update it.
    at_once(
        &cluster,
        &[
            (
                1,
                "INSERT INTO t VALUES (4, 'm', 'n', 4); UPDATE t SET v = 40 WHERE id = 4",
            ),
            (2, "INSERT INTO t VALUES (5, 'm', 'r', 5)"),
            (3, "INSERT INTO t VALUES (6, 's', 'n', 6)"),
            (1, "UPDATE t SET v = 41, b = 'nn' WHERE id = 4"),
            (2, "UPDATE t SET a = 'mm' WHERE id = 5"),
        ],
    )?;
    ends(
        &cluster,
        ROWS,
        "(1,x,p,1) (2,y,q,2) (4,m,nn,41) (5,mm,r,5) (6,s,n,6)",
    )?;
    // Keys that change onto each other, with their values.
    at_once(
        &cluster,
        &[
            (1, "UPDATE t SET id = 7 WHERE id = 1"),
            (2, "UPDATE t SET id = 8, a = 'new' WHERE id = 1"),
            (
                3,
                "DELETE FROM t WHERE id = 1; UPDATE t SET b = 'p', v = 9 WHERE id = 2",
            ),
        ],
    )?;
    wait_converged(&cluster, &["t"])?;
    ends(&cluster, WAITING, "7 8")
}

fn swaps(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, place int, v text, UNIQUE (place) DEFERRABLE);
         CREATE TABLE u (id int PRIMARY KEY, place int, UNIQUE (place) DEFERRABLE INITIALLY DEFERRED);
         CREATE TABLE w (id int PRIMARY KEY, place int UNIQUE)";
    let cluster = prepare(stage, Plan::nodes(3), schema, &["t", "u", "w"])?;
    let one = cluster.node(1)?;
    one.exec(
        "INSERT INTO t SELECT g, g, 'first' FROM generate_series(1, 5) g;
         INSERT INTO u SELECT g, g FROM generate_series(1, 5) g; INSERT INTO w SELECT g, g FROM generate_series(1, 5) g",
    )?;
    cluster.sync_all()?;
    // With a single writer, the rows arrive exactly as written, and no conflict is reported.
    one.exec(
        "UPDATE t SET place = place % 5 + 1; UPDATE u SET place = place % 5 + 1;
         BEGIN; UPDATE w SET place = NULL WHERE id = 1; UPDATE w SET place = place - 1 WHERE id = 2;
         UPDATE w SET place = place - 1 WHERE id = 3; UPDATE w SET place = 3 WHERE id = 1; COMMIT",
    )?;
    cluster.sync_all()?;
    wait_converged(&cluster, &["t", "u", "w"])?;
    ends(
        &cluster,
        "SELECT string_agg(place::text, ' ' ORDER BY id) FROM t",
        "2 3 4 5 1",
    )?;
    ends(
        &cluster,
        "SELECT string_agg(place::text, ' ' ORDER BY id) FROM w",
        "3 1 2 4 5",
    )?;
    for node in &cluster.nodes {
        let conflict_count = node.number("SELECT count(*) FROM ha.conflicts")?;
        ensure!(
            conflict_count == 0,
            "{conflict_count} conflicts on {}, and only n1 wrote",
            node.name
        );
    }
    // All nodes reassign the values concurrently, and remove conflicting rows.
    let take = |id: i32, position: i32| {
        format!(
            "UPDATE w SET place = {position} WHERE id = {id} AND NOT EXISTS (SELECT FROM w o WHERE o.place = {position})"
        )
    };
    for round in 0..3 {
        let one = format!(
            "UPDATE t SET place = place % 5 + 1; UPDATE u SET place = 6 - place; {}",
            take(1, 9)
        );
        let two = format!(
            "UPDATE t SET place = 6 - place; {}; {}",
            take(3, 9),
            take(4, 8 + round)
        );
        let three = format!(
            "DELETE FROM w WHERE id = 2; {}; UPDATE u SET place = place % 5 + 1",
            take(5, 9)
        );
        let last = format!(
            "{}; INSERT INTO w VALUES (2, 8) ON CONFLICT DO NOTHING",
            take(4, 7)
        );
        at_once(&cluster, &[(1, &one), (2, &two), (3, &three), (1, &last)])?;
        wait_converged(&cluster, &["t", "u", "w"])?;
    }
    Ok(())
}

fn kinds(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, during int4range, EXCLUDE USING gist (during WITH &&));
         CREATE TABLE names (id int PRIMARY KEY, name text, gone boolean NOT NULL DEFAULT false,
             low text GENERATED ALWAYS AS (lower(name)) STORED UNIQUE);
         CREATE UNIQUE INDEX names_live ON names (upper(name), length(name)) WHERE NOT gone;
         CREATE TABLE parts (id int, part int, code text, PRIMARY KEY (id, part)) PARTITION BY LIST (part);
         CREATE TABLE parts_1 PARTITION OF parts (UNIQUE (code)) FOR VALUES IN (1);
         CREATE TABLE parts_2 PARTITION OF parts (UNIQUE (code)) FOR VALUES IN (2)";
    let plan = Plan::nodes(3).with("max_prepared_transactions", "5");
    let tables = ["t", "names", "parts"];
    let cluster = prepare(stage, plan, schema, &tables)?;
    for (from, to) in cluster.pairs() {
        let name = Cluster::subscription_name(from, to);
        let option =
            format!("SELECT ha.sub_alter_options('{name}', '{{\"two_phase\": true, \"streaming\": true}}')");
        to.exec(&option)?;
    }
    cluster.wait_replicating()?;
    at_once(
        &cluster,
        &[
            (
                1,
                "INSERT INTO t VALUES (1, '[0,10)'); INSERT INTO t VALUES (2, '[10,20)')",
            ),
            (
                1,
                "INSERT INTO names VALUES (1, 'Anna'); INSERT INTO parts VALUES (1, 1, 'a'), (1, 2, 'a')",
            ),
            (
                2,
                "INSERT INTO t VALUES (3, '[5,15)'); INSERT INTO names VALUES (2, 'ANNA')",
            ),
            (2, "INSERT INTO parts VALUES (2, 1, 'a'), (3, 2, 'b')"),
            (
                3,
                "BEGIN; INSERT INTO t VALUES (4, '[15,30)'); INSERT INTO names VALUES (3, 'anna')",
            ),
            (
                3,
                "BEGIN; INSERT INTO t VALUES (4, '[14,30)'); INSERT INTO names VALUES (3, 'anna');
                 INSERT INTO parts VALUES (4, 2, 'b'); PREPARE TRANSACTION 'three'",
            ),
            (3, "COMMIT PREPARED 'three'"),
        ],
    )?;
    wait_converged(&cluster, &tables)?;
    // Row 4 is the newest, so 3 and 2 are parked, and nothing conflicts with 1.
    ends(
        &cluster,
        "SELECT string_agg(id::text, ' ' ORDER BY id) FROM t",
        "1 4",
    )?;
    ends(
        &cluster,
        "SELECT string_agg(id::text, ' ' ORDER BY id) FROM names",
        "3",
    )?;
    ends(
        &cluster,
        "SELECT string_agg(concat(id, part, code), ' ' ORDER BY part, id) FROM parts",
        "21a 12a 42b",
    )?;
    // Row 3 is unparked when 4 is deleted, and evicts 1.
    cluster
        .node(2)?
        .exec("DELETE FROM t WHERE id = 4; UPDATE names SET name = 'Berta' WHERE id = 3")?;
    ends(
        &cluster,
        "SELECT string_agg(id::text, ' ' ORDER BY id) FROM t",
        "3",
    )?;
    ends(
        &cluster,
        "SELECT string_agg(id::text, ' ' ORDER BY id) FROM names",
        "2 3",
    )?;
    // A TRUNCATE removes all rows that its writer had seen, including parked ones.
    cluster.sync_all()?;
    cluster.node(1)?.exec("TRUNCATE t")?;
    cluster.sync_all()?;
    ends(&cluster, "SELECT count(*) FROM t", "0")?;
    ends(
        &cluster,
        "SELECT count(*) FROM ha.waiting_rows WHERE relation = 't'::regclass",
        "0",
    )?;
    wait_converged(&cluster, &tables)
}

fn crash(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, code text UNIQUE, big text, doc json);
                  ALTER TABLE t ALTER big SET STORAGE EXTERNAL";
    let cluster = prepare(stage, Plan::nodes(3), schema, &["t"])?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    at_once(
        &cluster,
        &[
            (
                1,
                "INSERT INTO t SELECT g, g, repeat('1', 3000), '{\"a\" : null}' FROM generate_series(1, 200) g",
            ),
            (
                2,
                "INSERT INTO t SELECT g + 1000, g, repeat('2', 3000), 'null' FROM generate_series(1, 200) g",
            ),
        ],
    )?;
    ends(&cluster, "SELECT count(*), min(id) FROM t", "200 | 1001")?;
    three.kill_server()?;
    three.start()?;
    cluster.wait_replicating()?;
    wait_converged(&cluster, &["t"])?;
    // A table copy includes parked rows, and their large values can be fetched.
    three.exec("SELECT ha.sub_resync_table('sub_n3_n1', 't')")?;
    cluster.wait_replicating()?;
    ends(&cluster, "SELECT count(*), min(id) FROM t", "200 | 1001")?;
    ends(&cluster, "SELECT count(*) FROM ha.waiting_rows", "200")?;
    // A crash while the rows are being unparked.
    two.exec("DELETE FROM t WHERE id <= 1100")?;
    one.kill_server()?;
    one.start()?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    ends(&cluster, "SELECT count(*), min(id) FROM t", "200 | 1")?;
    // A new row replaces a parked row with the same key, and the old unique value becomes free.
    one.exec(
        "INSERT INTO t VALUES (150, 'other'); DELETE FROM t WHERE id = 150; DELETE FROM t WHERE id > 1000",
    )?;
    cluster.sync_all()?;
    ends(
        &cluster,
        "SELECT count(*), count(*) FILTER (WHERE id = 150) FROM t",
        "199 | 0",
    )?;
    wait_converged(&cluster, &["t"])
}

/// The parked row is older than the TRUNCATE, although this node rewrote it when it was unparked.
fn truncated(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, code int UNIQUE)";
    let cluster = prepare(stage, Plan::nodes(3), schema, &["t"])?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("INSERT INTO t VALUES (1, 1)")?;
    cluster.sync_all()?;
    disable(&cluster, three, two)?;
    three.exec("TRUNCATE t")?;
    cluster.sync(3, 1)?;
    one.exec("INSERT INTO t VALUES (2, 1)")?;
    cluster.sync(1, 2)?;
    let shows = |query: &str, wanted: &str| {
        wait::until(&format!("{query} gives {wanted} on n2"), TIMEOUT, || {
            let found = sql::show(&two.rows(query)?);
            Ok(Probe::when(found == wanted, found))
        })
    };
    shows(WAITING, "1")?;
    one.exec("UPDATE t SET code = 2")?;
    shows(ROWS, "(1,1) (2,2)")?;
    enable(three, two)?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    ends(&cluster, ROWS, "(2,2)")
}

fn renamed(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, a text UNIQUE, b text, v int)";
    let cluster = prepare(stage, Plan::nodes(2), schema, &["t"])?;
    at_once(
        &cluster,
        &[
            (1, "INSERT INTO t VALUES (1, 'x', 'first', 1)"),
            (2, "INSERT INTO t VALUES (2, 'x', 'second', 2)"),
        ],
    )?;
    ends(&cluster, WAITING, "1")?;
    // On one node it has come with a copy.
    let two = cluster.node(2)?;
    two.exec("SELECT ha.sub_resync_table('sub_n2_n1', 't')")?;
    let copied = two.text("SELECT ha.sub_wait_for_sync('sub_n2_n1', '60 s')")?;
    ensure!(copied == "t", "the table is not copied");
    ends(&cluster, WAITING, "1")?;
    cluster.everywhere("ALTER TABLE t RENAME COLUMN id TO number; ALTER TABLE t RENAME COLUMN b TO c")?;
    cluster.node(2)?.exec("DELETE FROM t")?;
    cluster.sync_all()?;
    ends(&cluster, "SELECT number, a, c, v FROM t", "1 | x | first | 1")
}

fn altered(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, a text UNIQUE, v int)";
    let cluster = prepare(stage, Plan::nodes(2), schema, &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    at_once(
        &cluster,
        &[
            (1, "INSERT INTO t VALUES (1, 'x', 1)"),
            (2, "INSERT INTO t VALUES (2, 'x', 2)"),
        ],
    )?;
    ends(&cluster, WAITING, "1")?;
    // Others may write to the table meanwhile.
    let mut altering = two.session()?;
    altering.exec("BEGIN; ALTER TABLE t ALTER v SET STATISTICS 10")?;
    one.exec("INSERT INTO t VALUES (1, 'other', 3)")?;
    one.exec("DELETE FROM t WHERE id = 1")?;
    cluster.sync(1, 2)?;
    altering.exec("COMMIT")?;
    ends(&cluster, WAITING, "NULL")?;
    one.exec("DELETE FROM t WHERE id = 2")?;
    cluster.sync(1, 2)?;
    wait_converged(&cluster, &["t"])?;
    ends(&cluster, ROWS, "NULL")
}
