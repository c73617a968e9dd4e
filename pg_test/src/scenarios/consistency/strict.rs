//! Guards against a write to a strict table that passes without the token, or does not see the previous holder's writes.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use anyhow::{Result, anyhow, ensure};

use super::support::{HOLDER, Pending, STRICT, TROUBLE, WAITING, app, expect, fails, groups, strict};
use crate::harness::cluster::Plan;
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "strict_statements",
        "a statement changes a strict table without its token",
        statements,
    )
    .smoke(),
    Scenario::new(
        "strict_snapshots",
        "a writer does not see what the previous holder has written",
        snapshots,
    ).full_only(),
    Scenario::new(
        "strict_retries",
        "a transaction with one snapshot fails without cause or at each retry, or two write sets allow write skew",
        retries,
    ).full_only(),
    Scenario::new(
        "strict_reads_of_writes",
        "a statement writes what it has read before the token came",
        reads_of_writes,
    ).full_only(),
    Scenario::new(
        "strict_truncate",
        "a TRUNCATE fails another group's writer, or stops its writes behind a reader",
        truncate,
    ).full_only(),
    Scenario::new(
        "strict_refusals",
        "bad input changes a table's consistency",
        refusals,
    )
    .full_only(),
    Scenario::new(
        "strict_order",
        "a group writes, or shows later writes, while it lacks earlier ones",
        order,
    )
    .full_only(),
    Scenario::new(
        "strict_restart",
        "after a restart of its stream, the holder's write is reported as a conflict",
        restart,
    )
    .full_only(),
];

const SCHEMA: &str = "
    CREATE TABLE users (id serial PRIMARY KEY, name text UNIQUE, version int NOT NULL DEFAULT 0);
    CREATE TABLE posts (id int PRIMARY KEY, author int REFERENCES users ON DELETE CASCADE);
    CREATE TABLE events (id int PRIMARY KEY) PARTITION BY RANGE (id);
    CREATE TABLE events_1 PARTITION OF events FOR VALUES FROM (0) TO (100);
    CREATE TABLE log (id serial PRIMARY KEY, line text);
    CREATE VIEW names AS SELECT name FROM users;
    CREATE VIEW short_names AS SELECT (SELECT min(name) FROM names);
    CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE users SET version = 0; RETURN NEW; END';
    CREATE TRIGGER touch BEFORE INSERT ON log FOR EACH ROW WHEN (NEW.line = 'touch') EXECUTE FUNCTION touch();
    INSERT INTO users (id, name) VALUES (0, 'first')";

/// Otherwise DDL would wait while the doctor asks distant nodes.
fn doctor_keeps_no_table_locked(node: &Node) -> Result<()> {
    let mut session = node.session()?;
    session.exec("BEGIN; SELECT FROM ha.doctor()")?;
    expect(
        &mut session,
        "SELECT relname FROM pg_locks JOIN pg_class c ON c.oid = relation \
          WHERE pid = pg_backend_pid() AND relnamespace = 'public'::regnamespace AND relkind <> 'S'",
        "(no rows)",
    )
}

fn statements(stage: &Stage) -> Result<()> {
    let cluster = groups(
        stage,
        Plan::nodes(2).with("max_prepared_transactions", "2"),
        SCHEMA,
    )?;
    let nodes = [cluster.node(1)?, cluster.node(2)?];
    // These sessions and their plans are older than the switch.
    let mut sessions = [app(nodes[0])?, app(nodes[1])?];
    for session in &mut sessions {
        session.exec("PREPARE change AS UPDATE users SET version = 0; EXECUTE change")?;
        cluster.sync_all()?;
    }
    nodes[0].exec(STRICT)?;
    sessions[0].exec("SELECT ha.table_set_consistency('log', 'eventual')")?;
    sessions[0].exec("CREATE TABLE later (id int PRIMARY KEY)")?;
    cluster.sync_all()?;
    doctor_keeps_no_table_locked(nodes[0])?;
    let levels = "SELECT string_agg(concat_ws(' ', relation, consistency, write_set), ', ' ORDER BY relation::text) FROM ha.tables";
    cluster.expect_all(levels, "events strict default, events_1 strict default, later strict default, log eventual, posts strict default, users strict default")?;

    let writes = [
        "EXECUTE change",
        "INSERT INTO names VALUES ('view')",
        "INSERT INTO events_1 VALUES (1)",
        "DELETE FROM events",
        "INSERT INTO later VALUES (1)",
        "TRUNCATE later",
        "INSERT INTO log (line) VALUES ('touch')",
        "WITH gone AS (DELETE FROM posts RETURNING id) SELECT count(*) FROM gone",
        "MERGE INTO users u USING (VALUES (0)) v (id) ON u.id = v.id WHEN MATCHED THEN UPDATE SET version = 0",
        "SELECT FROM users FOR KEY SHARE",
        "SELECT FROM (SELECT FROM users FOR UPDATE SKIP LOCKED) locked",
        "BEGIN; DECLARE c CURSOR FOR SELECT FROM users FOR UPDATE; COMMIT",
        "BEGIN; LOCK TABLE users IN SHARE MODE; COMMIT",
        "BEGIN; LOCK TABLE names IN EXCLUSIVE MODE; COMMIT",
        "BEGIN; LOCK TABLE short_names IN EXCLUSIVE MODE; COMMIT",
        "EXPLAIN ANALYZE UPDATE users SET version = 0",
        "RESET SESSION AUTHORIZATION; COPY posts FROM PROGRAM 'echo 1,0' CSV; SET SESSION AUTHORIZATION app",
    ];
    for (turn, write) in writes.into_iter().enumerate() {
        let (node, session) = (nodes[1 - turn % 2], &mut sessions[1 - turn % 2]);
        session.exec(write)?;
        node.expect(&format!("{HOLDER} -- {write}"), &node.name)?;
    }
    sessions[0].exec("SELECT FROM users; EXPLAIN DELETE FROM users; INSERT INTO log (line) VALUES ('plain');
                      CREATE TEMPORARY TABLE own AS TABLE users; DELETE FROM own; LOCK TABLE users IN ACCESS SHARE MODE")?;
    nodes[1].expect(
        "SELECT holder, token_number, tables, moves, waiting, blocked_by FROM ha.status_write_sets",
        "n2 | 18 | 4 | 9 | 0 | NULL",
    )?;

    sessions[1].exec("INSERT INTO users (name) VALUES ('alice')")?;
    fails(
        &mut sessions[0],
        "INSERT INTO users (name) VALUES ('alice')",
        "23505",
    )?;
    sessions[0].exec("DELETE FROM users WHERE id = 0")?;
    fails(&mut sessions[1], "INSERT INTO posts VALUES (2, 0)", "23503")?;

    // A prepared transaction keeps the token, also through a restart.
    sessions[1].exec("BEGIN; INSERT INTO users (name) VALUES ('bob'); PREPARE TRANSACTION 'p'")?;
    nodes[1].stop(Stop::Fast)?;
    nodes[1].start()?;
    let rival = Pending::start(
        app(nodes[0])?,
        "SET ha.token_timeout = 0; INSERT INTO users (name) VALUES ('bob')",
    );
    nodes[1].eventually(
        "SELECT blocked_by FROM ha.status_write_sets",
        "a prepared transaction",
    )?;
    let finding =
        "SET LOCAL ha.token_timeout = 1; SELECT found FROM ha.doctor() WHERE check_name LIKE 'write set%'";
    nodes[1].expect(
        finding,
        "kept here by a prepared transaction; these are overdue: p",
    )?;
    nodes[1].exec("COMMIT PREPARED 'p'")?;
    rival.expect("23505")?;

    nodes[1].exec("SELECT ha.set_consistency('eventual')")?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT count(*) FROM ha.status_write_sets", "0")?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")?;
    cluster.on_all(|node| {
        node.eventually(
            "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'pg_ha token worker'",
            "0",
        )
    })
}

fn snapshots(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(2), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    // The holder commits while the statement waits, and so after it has begun.
    let race = |before: &str, write: &str, waiter: &str, wanted: &str| -> Result<()> {
        let (mut holder, mut other) = (app(one)?, app(two)?);
        holder.exec(&format!("BEGIN; {write}"))?;
        other.exec(before)?;
        let pending = Pending::start(other, waiter);
        two.eventually(WAITING, "1")?;
        holder.exec("COMMIT")?;
        pending.expect(wanted).map(drop)
    };
    let bump = "UPDATE users SET version = version + 1 WHERE id = 0";
    race(
        "",
        bump,
        "UPDATE users SET name = 'stale' WHERE version = 0 RETURNING id",
        "(no rows)",
    )?;
    race(
        "",
        "INSERT INTO posts VALUES (1, 0)",
        "SELECT id FROM posts FOR UPDATE",
        "1",
    )?;
    race(
        "PREPARE p AS DELETE FROM posts WHERE id = 2 RETURNING id",
        "INSERT INTO posts VALUES (2, 0)",
        "EXECUTE p",
        "2",
    )?;
    let upsert = "INSERT INTO users (name) VALUES ('new') ON CONFLICT (name) DO UPDATE SET version = 7 RETURNING version";
    race("", upsert, upsert, "7")?;
    race(
        "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT",
        bump,
        bump,
        "40001",
    )?;
    // The snapshot lacks the row, which the other group may have acknowledged before the transaction began.
    race(
        "BEGIN ISOLATION LEVEL REPEATABLE READ",
        "INSERT INTO posts VALUES (3, 0)",
        "DELETE FROM posts WHERE id = 3",
        "40001",
    )?;
    // Write skew: the server cannot see the reads of another group's transaction.
    race(
        "BEGIN ISOLATION LEVEL SERIALIZABLE; TABLE events",
        "INSERT INTO events VALUES (1)",
        "INSERT INTO events VALUES (2)",
        "40001",
    )?;
    race(
        "BEGIN ISOLATION LEVEL SERIALIZABLE",
        "INSERT INTO events VALUES (3)",
        "LOCK events; INSERT INTO events SELECT max(id) + 1 FROM events RETURNING id",
        "4",
    )?;

    // All groups get what these statements read.
    let copy = "CREATE TABLE copied AS TABLE events; SELECT max(id) FROM copied";
    race("", "INSERT INTO events VALUES (5)", copy, "5")?;
    app(two)?.exec("CREATE MATERIALIZED VIEW newest AS SELECT max(id) FROM events")?;
    race(
        "",
        "INSERT INTO events VALUES (6)",
        "REFRESH MATERIALIZED VIEW newest; TABLE newest",
        "6",
    )?;
    race(
        "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT",
        "INSERT INTO events VALUES (7)",
        "CREATE TABLE stale AS TABLE events",
        "40001",
    )?;
    app(two)?.exec("CREATE FUNCTION lowest() RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RETURN min(id) FROM public.events; END'")?;
    let copy = "CREATE TABLE called AS SELECT lowest(); TABLE called";
    race("", "INSERT INTO events VALUES (0)", copy, "0")?;
    let mut refresher = app(two)?;
    refresher.exec("BEGIN; REFRESH MATERIALIZED VIEW newest")?;
    one.exec("INSERT INTO events VALUES (8)")?;
    refresher.exec("COMMIT; CREATE TEMPORARY TABLE own AS TABLE events")?;
    two.expect(HOLDER, "n1")?;

    // A transaction can use the write set that it creates.
    let mut session = app(two)?;
    expect(
        &mut session,
        "SELECT ha.table_set_consistency('log', 'strict', 'logs'); INSERT INTO log (line) VALUES ('x') RETURNING line",
        "x",
    )?;
    cluster.sync_all()?;
    cluster.expect_all(
        "SELECT holder FROM ha.status_write_sets WHERE write_set = 'logs'",
        "n2",
    )?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}

fn retries(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(2), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let bump = "UPDATE users SET version = version + 1 RETURNING version";
    let is_over = AtomicBool::new(false);
    let write = || -> Result<()> {
        let mut session = app(one)?;
        while !is_over.load(Relaxed) {
            session.exec(bump)?;
        }
        Ok(())
    };
    // As from a pool, each attempt has another connection.
    let connect = || {
        let mut session = app(two)?;
        session.exec("SET default_transaction_isolation = 'repeatable read'")?;
        anyhow::Ok(session)
    };
    let try_all = || -> Result<()> {
        for id in 0..20 {
            expect(
                &mut connect()?,
                "INSERT INTO events SELECT count(*) FROM events RETURNING id",
                &id.to_string(),
            )?;
        }
        for _ in 0..5 {
            wait::until("a retry succeeds", TIMEOUT, || {
                let pool = [connect()?, connect()?];
                let outcomes = pool.map(|session| Pending::start(session, bump).finish());
                let [first, second] = outcomes.map(|outcome| outcome.map(|(_, rows)| rows));
                let (first, second) = (first?, second?);
                ensure!(
                    first == "40001" || first.parse::<u32>().is_ok(),
                    "the first attempt gives {first}"
                );
                Ok(Probe::when(second.parse::<u32>().is_ok(), second))
            })?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let writer = scope.spawn(write);
        let outcome = try_all();
        is_over.store(true, Relaxed);
        writer
            .join()
            .map_err(|_| anyhow!("the writer panicked"))?
            .and(outcome)
    })?;

    // A later read in such a transaction must not be stale either.
    let mut session = app(two)?;
    session.exec("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE events")?;
    one.exec(bump)?;
    session.exec("INSERT INTO events VALUES (50)")?;
    fails(&mut session, "TABLE users", "40001")?;
    session.exec("ROLLBACK")?;
    one.exec(bump)?;

    // Each reads the write set that the other changes. On one server, one of them fails.
    two.exec("SELECT ha.table_set_consistency('log', 'strict', 'logs')")?;
    cluster.sync_all()?;
    let (mut first, mut second) = (app(one)?, app(two)?);
    first.exec("BEGIN ISOLATION LEVEL SERIALIZABLE; TABLE log")?;
    second.exec("BEGIN ISOLATION LEVEL SERIALIZABLE; TABLE users; COMMIT")?;
    one.expect(HOLDER, "n1")?;
    second.exec("BEGIN ISOLATION LEVEL SERIALIZABLE; TABLE users")?;
    second.exec("INSERT INTO log (line) VALUES ('skew'); COMMIT")?;
    fails(&mut first, bump, "40001")?;
    cluster.sync_all()?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}

fn reads_of_writes(stage: &Stage) -> Result<()> {
    let schema = "
        CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 0);
        CREATE FUNCTION store() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE t SET n = NEW.n; RETURN NEW; END';
        CREATE FUNCTION add() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.n = n + 1 FROM t; UPDATE t SET n = NEW.n; RETURN NEW; END';
        CREATE FUNCTION rows() RETURNS SETOF t STABLE LANGUAGE plpgsql AS 'BEGIN RETURN QUERY TABLE t; END';
        CREATE VIEW v AS TABLE t; CREATE VIEW called AS SELECT * FROM rows();
        CREATE TRIGGER store INSTEAD OF UPDATE ON v FOR EACH ROW EXECUTE FUNCTION store();
        CREATE TRIGGER add INSTEAD OF INSERT ON v FOR EACH ROW EXECUTE FUNCTION add();
        CREATE TRIGGER store INSTEAD OF UPDATE ON called FOR EACH ROW EXECUTE FUNCTION store();
        CREATE TABLE loose (n int PRIMARY KEY); SELECT ha.table_set_consistency('loose', 'eventual');
        CREATE TRIGGER store BEFORE INSERT ON loose FOR EACH ROW EXECUTE FUNCTION store();
        CREATE TABLE apart (n int PRIMARY KEY); SELECT ha.table_set_consistency('apart', 'strict', 'other');
        CREATE FUNCTION tenant() RETURNS int RETURN current_setting('app.tenant')::int";
    let cluster = strict(stage, Plan::nodes(2), schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let writes = [
        "UPDATE v SET n = n + 1 RETURNING n",
        "INSERT INTO v VALUES (1) RETURNING n",
        "UPDATE called SET n = n + 1 RETURNING n",
        "WITH changed AS (UPDATE v SET n = n + 1 RETURNING n) TABLE changed",
        "INSERT INTO loose SELECT n + 1 FROM t RETURNING n",
        "INSERT INTO apart SELECT n + 1 FROM t RETURNING n",
    ];
    for (turn, write) in writes.into_iter().enumerate() {
        let mut holder = app(one)?;
        holder.exec(&format!("BEGIN; UPDATE t SET n = {turn} * 10 + 10"))?;
        let pending = Pending::start(app(two)?, write);
        two.eventually(
            "SELECT waiting FROM ha.status_write_sets WHERE write_set = 'default'",
            "1",
        )?;
        holder.exec("COMMIT")?;
        pending.expect(&(turn * 10 + 11).to_string())?;
    }

    // A new partition is checked against the referenced table, which another group is changing.
    app(one)?.exec("CREATE TABLE parent (id int PRIMARY KEY REFERENCES t) PARTITION BY LIST (id); CREATE TABLE part (LIKE parent INCLUDING ALL); INSERT INTO part VALUES (2); INSERT INTO t VALUES (2)")?;
    cluster.sync_all()?;
    let mut deleter = app(one)?;
    deleter.exec("BEGIN; DELETE FROM t WHERE id = 2")?;
    let attach = Pending::start(
        app(two)?,
        "ALTER TABLE parent ATTACH PARTITION part FOR VALUES IN (2)",
    );
    one.eventually(
        "SELECT count(*) FROM pg_locks WHERE relation = 't'::regclass AND NOT granted",
        "1",
    )?;
    deleter.exec("COMMIT")?;
    attach.expect("23503")?;

    // The search for advisory locks changes no plan, and limits no expression.
    let mut session = app(two)?;
    let plan = session
        .rows("SET app.tenant = 1; SET enable_seqscan = off; EXPLAIN SELECT * FROM t WHERE id = tenant()")?;
    ensure!(format!("{plan:?}").contains("Index Cond"), "the plan is {plan:?}");
    expect(
        &mut session,
        &format!("SELECT {} FROM t", ["id"; 2000].join(" + ")),
        "2000",
    )?;

    // As one that is older than the level.
    cluster.everywhere(
        "SET LOCAL ha.replicate_ddl = off; CREATE UNLOGGED TABLE leader (name text PRIMARY KEY); \
         ALTER TABLE leader OWNER TO app; DELETE FROM ha.local_unlogged",
    )?;
    let finding = "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND check_name = 'unlogged tables' AND found LIKE '%leader%'";
    two.expect(finding, "1")?;
    session.exec("SELECT ha.table_set_consistency('leader', 'eventual')")?;
    cluster.sync_all()?;
    cluster.expect_all(finding, "0")?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}

fn truncate(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(2), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut loader = app(one)?;
    loader.exec("CREATE TABLE keyless (id int)")?;
    for table in ["posts", "events", "keyless"] {
        let insert = |id: u32| format!("INSERT INTO {table} VALUES ({id})");
        loader.exec(&insert(1))?;
        cluster.sync_all()?;
        // The writer has locked its table when the TRUNCATE arrives.
        loader.exec(&format!("BEGIN; {}; TRUNCATE {table}; {}", insert(2), insert(3)))?;
        let writer = Pending::start(app(two)?, &insert(1));
        two.eventually(WAITING, "1")?;
        loader.exec("COMMIT")?;
        writer.expect("(no rows)")?;
        cluster.sync_all()?;
        cluster.expect_all(&format!("SELECT id FROM {table} ORDER BY 1"), "1\n3")?;
    }

    let mut reader = app(two)?;
    reader.exec("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE posts")?;
    loader.exec("TRUNCATE users CASCADE")?;
    two.exec("INSERT INTO events VALUES (4)")?;
    expect(&mut reader, "SELECT count(*) FROM posts", "2")?;
    cluster.sync_all()?;
    cluster.expect_all(
        "SELECT (SELECT count(*) FROM users), count(*) FROM posts",
        "0 | 0",
    )?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}

fn refusals(stage: &Stage) -> Result<()> {
    let cluster = groups(stage, Plan::nodes(2), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let set = |table: &str, write_set: &str| {
        format!("SELECT ha.table_set_consistency('{table}', 'strict', '{write_set}');")
    };
    one.exec("CREATE ROLE other; CREATE UNLOGGED TABLE scratch (); CREATE TABLE counter (id int PRIMARY KEY, n int NOT NULL)")?;
    cluster.sync_all()?;
    two.exec("SET LOCAL ha.replicate_ddl = off; SELECT ha.column_set_merge('counter', 'n', 'delta')")?;
    one.rejects(
        "SELECT ha.set_consistency('strong')",
        &["22023"],
        &["strong", "eventual and strict"],
    )?;
    one.rejects(STRICT, &["0A000"], &["counter", "merge columns", "n2"])?;
    one.rejects(&set("events_1", "a"), &["42809"], &["partition", "events"])?;
    one.rejects(&set("names", "a"), &["42809"], &["names"])?;
    one.rejects(&set("scratch", "a"), &["42809"], &["unlogged"])?;
    one.rejects(
        &(set("users", "a") + &set("posts", "b")),
        &["0A000"],
        &["posts_author_fkey", "two write sets"],
    )?;
    one.exec(
        "SELECT ha.repset_create('some'); SELECT ha.repset_add_table('some', 'log', row_filter => 'id > 0')",
    )?;
    one.rejects(&set("log", "a"), &["0A000"], &["some of its rows"])?;
    let mut other = one.session()?;
    other.exec("SET ROLE other")?;
    fails(&mut other, &set("users", "a"), "42501")?;
    fails(&mut other, STRICT, "42501")?;
    fails(&mut other, "SELECT ha.advisory_call(2882, 1)", "22023")?;
    two.stop(Stop::Fast)?;
    one.rejects(&set("users", "a"), &["55P03"], &["groups can be reached"])?;
    two.start()?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT (SELECT count(*) FROM ha.status_write_sets), count(*) FROM ha.tables WHERE consistency = 'strict'", "0 | 0")?;

    let warns = |statement: &str, words: &str| {
        let output = one
            .client("psql")
            .args(["-X", "-d", &cluster.database, "-c", statement])
            .output()?;
        let warned = String::from_utf8_lossy(&output.stderr);
        ensure!(warned.contains(words), "{statement} gave: {warned}");
        Ok(())
    };
    warns(&set("posts", "a"), "is not enforced across groups")?;
    one.exec(&(set("users", "b") + &set("posts", "b") + &set("events", "c")))?;
    warns(
        "BEGIN; ALTER TABLE events DETACH PARTITION events_1; ROLLBACK",
        "It is now eventual",
    )?;
    one.rejects(
        "ALTER TABLE posts ADD event int REFERENCES events",
        &["0A000"],
        &["two write sets"],
    )?;
    one.rejects(
        "SELECT ha.column_set_merge('users', 'version', 'delta')",
        &["0A000"],
        &["strict table"],
    )?;
    for call in [
        "repset_remove_table('default', 'users')",
        "repset_alter('default', replicate_update => false)",
        "sub_remove_repset(subscription_name, 'default') FROM ha.subscriptions",
    ] {
        one.rejects(&format!("SELECT ha.{call}"), &["0A000"], &["strict table"])?;
    }
    one.rejects(
        "SELECT ha.set_schema_mode('manual')",
        &["55000"],
        &["strict tables"],
    )?;
    two.exec("INSERT INTO posts VALUES (1, 0)")?;
    cluster.sync_all()?;
    cluster.expect_all(
        "SELECT write_set, holder, tables FROM ha.status_write_sets ORDER BY 1",
        "b | n2 | 2\nc | n1 | 1",
    )
}

fn order(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(3), SCHEMA)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    disable(&cluster, one, three)?;
    one.exec("INSERT INTO users (id, name) VALUES (100, 'parent')")?;
    two.exec("INSERT INTO posts VALUES (1, 100)")?;
    three.eventually(
        "SELECT count(*) FROM ha.status_subscriptions WHERE current_action LIKE 'waiting for a token%'",
        "1",
    )?;
    three.expect("TABLE posts", "(no rows)")?;
    let write = "SET LOCAL ha.token_timeout = '500ms'; UPDATE users SET version = 1";
    three.rejects(
        write,
        &["55P03"],
        &["default", "\"n1\", from which no changes arrive"],
    )?;
    enable(one, three)?;
    three.expect("DELETE FROM posts RETURNING author", "100")?;

    one.exec(
        "SET LOCAL ha.replicate_ddl = off; ALTER TABLE users ADD CONSTRAINT local CHECK (name <> 'refused')",
    )?;
    three.exec("INSERT INTO users (name) VALUES ('refused')")?;
    one.eventually("SELECT count(*) FROM ha.exceptions", "1")?;
    one.rejects(write, &["55P03"], &["ha.exceptions"])?;
    two.exec("UPDATE users SET version = 2 WHERE id = 100")?;
    one.exec("SET LOCAL ha.replicate_ddl = off; ALTER TABLE users DROP CONSTRAINT local")?;
    one.exec("SELECT ha.exception_retry()")?;
    fails(
        &mut app(one)?,
        "INSERT INTO users (name) VALUES ('refused')",
        "23505",
    )?;
    cluster.expect_all("SELECT count(*) FROM ha.conflicts", "0")
}

fn restart(stage: &Stage) -> Result<()> {
    // A watermark message would carry the version vector too.
    let plan = Plan::nodes(2).with("ha.settle_interval", "60s");
    let cluster = strict(stage, plan, SCHEMA)?;
    let (giver, holder) = (cluster.node(1)?, cluster.node(2)?);
    app(giver)?.exec("UPDATE users SET version = version + 1")?;
    // This fetches the token, and sends no transaction.
    app(holder)?.exec("SELECT FROM users FOR UPDATE")?;
    let end = holder.text("SELECT pg_current_wal_flush_lsn()")?;
    holder.eventually(
        &format!("SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots WHERE active"),
        "t",
    )?;
    giver.restart()?;
    app(holder)?.exec("UPDATE users SET version = version + 1")?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT version FROM users", "2")?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}
