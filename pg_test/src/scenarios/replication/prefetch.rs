//! Failure story: the applier looks ahead in its backlog, and so runs a user's function twice, waits for a lock that it
//! does not need yet, fails on a later change, reads values by an outdated definition, or reads the wrong pages.

use anyhow::{Result, ensure};
use testkit::page_cache;

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::sql::{self, Session};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::add_everywhere;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "prefetch_outcomes",
        "looking ahead runs a user's function, or changes what a backlog leaves in the tables or in quarantine",
        outcomes,
    ).full_only(),
    Scenario::new(
        "prefetch_reads",
        "looking ahead reads other pages than the changes need, waits for a lock, keeps one, or never stops",
        reads,
    )
    .full_only(),
];

/// The log line of a batch.
const PREFETCHED: &str = "pg_ha prefetched";

/// A provider and its subscriber. A lock on the table `gate` makes a backlog.
struct Pair<'c> {
    cluster: &'c Cluster,
    provider: &'c Node,
    subscriber: &'c Node,
}

impl<'c> Pair<'c> {
    fn start(cluster: &'c Cluster, schema: &str, tables: &[&str]) -> Result<Self> {
        cluster.create_nodes()?;
        cluster.everywhere("CREATE TABLE gate (id serial PRIMARY KEY)")?;
        cluster.everywhere(schema)?;
        add_everywhere(cluster, "default", &[&["gate"], tables].concat())?;
        cluster.subscribe(1, 2)?;
        cluster.wait_replicating()?;
        Ok(Pair {
            cluster,
            provider: cluster.node(1)?,
            subscriber: cluster.node(2)?,
        })
    }

    fn wait_until(&self, what: &str, query: &str) -> Result<()> {
        wait::until(what, TIMEOUT, || {
            let answer = sql::show(&self.subscriber.rows(query)?);
            Ok(Probe::when(answer == "t", answer))
        })
    }

    /// Locks a table of the subscriber until the session commits.
    fn lock(&self, table: &str) -> Result<Session> {
        let mut session = self.subscriber.session()?;
        session.exec(&format!("BEGIN; LOCK TABLE {table}"))?;
        Ok(session)
    }

    fn wait_blocked_on(&self, table: &str) -> Result<()> {
        self.wait_until(
            &format!("the applier waits for {table}"),
            &format!(
                "SELECT EXISTS (SELECT FROM pg_locks JOIN pg_stat_activity USING (pid) \
                 WHERE relation = '{table}'::regclass AND NOT granted AND backend_type = 'pg_ha applier')"
            ),
        )
    }

    /// Runs statements on the provider. They stay in the applier's queue until the returned session commits.
    fn queue(&self, statements: &[&str]) -> Result<Session> {
        let gate = self.lock("gate")?;
        self.provider.exec("INSERT INTO gate DEFAULT VALUES")?;
        self.wait_blocked_on("gate")?;
        for statement in statements {
            self.provider.exec(statement)?;
        }
        let end = self.provider.text("SELECT ha.sync_event()")?;
        let received = format!("SELECT received_lsn >= '{end}' FROM ha.status_subscriptions");
        self.wait_until("the backlog is received", &received)?;
        Ok(gate)
    }

    /// Opens the gate and waits for the backlog. Returns what the subscriber logged meanwhile.
    fn drain(&self, mut gate: Session) -> Result<String> {
        let position = self.subscriber.log_position();
        gate.exec("COMMIT")?;
        self.cluster.sync(1, 2)?;
        self.subscriber.log_since(position)
    }

    fn apply(&self, statements: &[&str]) -> Result<String> {
        self.drain(self.queue(statements)?)
    }
}

fn plan() -> Plan {
    Plan::nodes(2)
        // Only the applier looks ahead. On a loaded machine it would pass a backlog to writers.
        .with("ha.apply_workers", "1")
        .with("log_min_messages", "debug1")
        .with("autovacuum", "off")
        .with("fsync", "off")
}

/// Runs `statement` for each `i`, in a transaction of its own.
fn one_by_one(first: u32, last: u32, statement: &str) -> String {
    format!("DO $$ BEGIN FOR i IN {first}..{last} LOOP {statement}; COMMIT; END LOOP; END $$")
}

const SHAPES: &str = "
    CREATE TYPE mood AS ENUM ('low', 'high');
    CREATE SEQUENCE calls;
    CREATE FUNCTION counted(int) RETURNS int IMMUTABLE LANGUAGE plpgsql
        AS $$ BEGIN PERFORM nextval('public.calls'); RETURN $1; END $$;
    CREATE DOMAIN checked AS int CHECK (counted(VALUE) > 0);
    CREATE SCHEMA private; CREATE TABLE private.named ();
    CREATE TABLE coded (id int PRIMARY KEY, d checked, n int, named regclass DEFAULT 'private.named');
    CREATE INDEX ON coded (named);
    CREATE INDEX ON coded (d);
    CREATE INDEX ON coded (counted(n));
    CREATE INDEX ON coded (n) WHERE counted(n) > 0;
    CREATE TABLE mixed (id int, name text, n numeric, m mood, tags int[], big text, v int, PRIMARY KEY (name, id));
    ALTER TABLE mixed ALTER big SET STORAGE EXTERNAL;
    CREATE INDEX ON mixed (n DESC NULLS LAST, m) INCLUDE (v);
    CREATE INDEX ON mixed (v);
    CREATE INDEX ON mixed (tags);
    CREATE INDEX ON mixed USING gin (tags);
    CREATE INDEX ON mixed USING hash (big);
    INSERT INTO mixed SELECT i, md5(i::text), nullif(i % 500, 0), 'low', ARRAY[i],
                             CASE WHEN i % 50 = 0 THEN repeat('x', 9000) END, i FROM generate_series(1, 3000) i;
    CREATE TABLE whole (id int PRIMARY KEY, v text);
    ALTER TABLE whole REPLICA IDENTITY FULL;
    INSERT INTO whole SELECT i, 'v' FROM generate_series(1, 1000) i";

fn outcomes(stage: &Stage) -> Result<()> {
    const TABLES: [&str; 3] = ["coded", "mixed", "whole"];
    let plan = plan()
        .with("ha.apply_prefetch", "on")
        .with("ha.exception_attempts", "1")
        .with("logical_decoding_work_mem", "64kB");
    let cluster = stage.cluster(plan)?;
    let pair = Pair::start(&cluster, SHAPES, &TABLES)?;
    let subscriber = pair.subscriber;
    let is_clean = |log: &str| log.contains(PREFETCHED) && !log.contains("could not prefetch");

    // The first changes of a table are never prefetched, so they show how often apply itself calls the function.
    let mut calls = Vec::new();
    for first in [1, 101] {
        let count = "SELECT coalesce(pg_sequence_last_value('calls'), 0)";
        let before = subscriber.number(count)?;
        let log = pair.apply(&[&one_by_one(
            first,
            first + 49,
            "INSERT INTO coded VALUES (i, i, i)",
        )])?;
        ensure!(is_clean(&log) == (first > 1), "inserts:\n{log}");
        calls.push(subscriber.number(count)? - before);
    }
    ensure!(calls[0] > 0 && calls[0] == calls[1], "calls: {calls:?}");

    let changes = "UPDATE mixed SET v = -v, m = 'high' WHERE v = i;
                   UPDATE mixed SET id = -id, n = NULL WHERE v = i + 1000;
                   DELETE FROM mixed WHERE v = i + 2000;
                   INSERT INTO mixed (id, name) VALUES (i, 'new');
                   UPDATE whole SET v = NULL WHERE id = i;
                   DELETE FROM whole WHERE id = i + 500";
    pair.apply(&[&one_by_one(1, 1, changes)])?;
    let log = pair.apply(&[&one_by_one(2, 120, changes)])?;
    ensure!(is_clean(&log), "small transactions:\n{log}");
    let log = pair.apply(&["UPDATE mixed SET n = n + 1"])?;
    ensure!(is_clean(&log), "a large transaction:\n{log}");

    // An indexed column changes its type in the middle of the backlog, and here before all of it.
    let alter = "ALTER TABLE mixed ALTER v TYPE text";
    let before = one_by_one(200, 220, "UPDATE mixed SET v = 7 WHERE id = i");
    let after = one_by_one(221, 240, "UPDATE mixed SET v = 'seven' WHERE id = i");
    pair.apply(&[&one_by_one(121, 121, changes)])?;
    let gate = pair.queue(&[&before, alter, &after])?;
    subscriber.exec(alter)?;
    pair.drain(gate)?;
    wait::until("the tables are identical", TIMEOUT, || {
        compare::identical(&cluster, &TABLES).map(Probe::Ready)
    })?;

    // A value that this node rejects fails its own transaction, and no other.
    pair.provider.exec("ALTER TYPE mood ADD VALUE 'new'")?;
    pair.apply(&["INSERT INTO mixed (id, name) VALUES (0, 'moods')"])?;
    let insert = "INSERT INTO mixed (id, name, m) VALUES (i, 'moods', CASE i WHEN 10 THEN 'new'::mood END)";
    let log = pair.apply(&[&one_by_one(1, 20, insert)])?;
    ensure!(log.contains("could not prefetch"), "no error in prefetch:\n{log}");
    pair.wait_until(
        "only the rejected row is missing",
        "SELECT (SELECT count(*) FROM mixed WHERE name = 'moods') = 20 AND (SELECT count(*) FROM ha.exceptions) = 1",
    )
}

/// A plain table and one under three levels of partitioning, with equal columns and indexes.
const LARGE: &str = "
    CREATE TABLE second_gate (id serial PRIMARY KEY);
    CREATE TABLE plain (id int, a text, b text, c text, v int) WITH (fillfactor = 70);
    CREATE TABLE parted (LIKE plain) PARTITION BY RANGE (id);
    CREATE TABLE parted_low PARTITION OF parted FOR VALUES FROM (MINVALUE) TO (30000);
    CREATE TABLE parted_rest PARTITION OF parted DEFAULT PARTITION BY LIST (id);
    CREATE TABLE parted_one PARTITION OF parted_rest FOR VALUES IN (30000);
    CREATE TABLE parted_hash PARTITION OF parted_rest DEFAULT PARTITION BY HASH (id);
    CREATE TABLE parted_even PARTITION OF parted_hash FOR VALUES WITH (MODULUS 2, REMAINDER 0);
    CREATE TABLE parted_odd (v int, c text, b text, a text, id int);
    ALTER TABLE parted_hash ATTACH PARTITION parted_odd FOR VALUES WITH (MODULUS 2, REMAINDER 1);
    INSERT INTO plain SELECT i, md5('a' || i), md5('b' || i), md5('c' || i), 0 FROM generate_series(1, 60000) i;
    INSERT INTO parted TABLE plain;
    DO $$ DECLARE t text; BEGIN FOREACH t IN ARRAY '{plain,parted}'::text[] LOOP
        EXECUTE format('ALTER TABLE %1$s ADD PRIMARY KEY (id) WITH (fillfactor = 30);
                        CREATE INDEX ON %1$s (a) WITH (fillfactor = 50);
                        CREATE INDEX ON %1$s (b DESC) WITH (fillfactor = 50);
                        CREATE INDEX ON %1$s (c, id) WITH (fillfactor = 50)', t);
    END LOOP; END $$";

/// The changes of one batch.
const CHANGES: u64 = 150;

/// Applies a statement about the scattered keys `k` to evicted tables. Returns the pages that the applier read before
/// it applied the first of the changes, and those that it read later.
fn cold_reads(pair: &Pair<'_>, seed: u64, statement: &str) -> Result<(u64, u64)> {
    let subscriber = pair.subscriber;
    let mut second_gate = pair.lock("second_gate")?;
    let mut gate = pair.queue(&[&format!(
        "INSERT INTO second_gate DEFAULT VALUES;
         WITH keys AS (SELECT (i + {seed} * {CHANGES}) * 7919 % 60000 + 1 AS k FROM generate_series(1, {CHANGES}) i)
         {statement}"
    )])?;
    subscriber.exec("CHECKPOINT")?;
    let files = "SELECT pg_relation_filepath(oid) FROM pg_class WHERE relname ~ '^(plain|parted)' AND relkind IN ('r', 'i')";
    for row in subscriber.rows(files)? {
        page_cache::evict(&subscriber.data().join(sql::show(&[row])))?;
    }
    let applier = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha applier'";
    let applier = u32::try_from(subscriber.number(applier)?)?;
    let pages = || page_cache::bytes_read(applier).map(|bytes| bytes / 8192);
    let start = pages()?;
    gate.exec("COMMIT")?;
    pair.wait_blocked_on("second_gate")?;
    let ahead = pages()?;
    // Prefetch has kept no lock.
    subscriber.exec("BEGIN; LOCK TABLE plain, parted NOWAIT; COMMIT")?;
    second_gate.exec("COMMIT")?;
    pair.cluster.sync(1, 2)?;
    Ok((ahead - start, pages()? - ahead))
}

fn reads(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(plan().on_disk().with("shared_buffers", "4MB"))?;
    let pair = Pair::start(&cluster, LARGE, &["second_gate", "plain", "parted"])?;
    let mut seed = 0;
    let mut measure = |statement: &str| {
        seed += 1;
        cold_reads(&pair, seed, statement)
    };
    let mut table_reads = Vec::new();
    for table in ["plain", "parted"] {
        let update = format!("UPDATE {table} SET a = md5(a) FROM keys WHERE id = k");
        // This maps the table, and shows the applier that it reads from the disk.
        measure(&update)?;
        let insert = format!(
            "INSERT INTO {table} SELECT -k, md5('x' || k), md5('y' || k), md5('z' || k), 0 FROM keys"
        );
        let delete = format!("DELETE FROM {table} USING keys WHERE id = k");
        for statement in [update, insert, delete] {
            let (ahead, later) = measure(&statement)?;
            ensure!(
                ahead >= CHANGES && later * 3 < ahead,
                "{ahead} pages were read ahead, and {later} later: {statement}"
            );
            table_reads.push(ahead);
        }
    }
    let (hot, later) = measure("UPDATE plain SET v = 1 FROM keys WHERE id = k")?;
    ensure!(
        hot * 3 < table_reads[0] * 2 && later * 3 < hot,
        "HOT updates read {hot} pages ahead and {later} later, other updates {} ahead",
        table_reads[0]
    );

    // Once the pages that it needs are cached, the applier stops looking ahead.
    let cached = "INSERT INTO second_gate SELECT FROM generate_series(1, 20000)";
    wait::until("prefetch has stopped", TIMEOUT, || {
        let log = pair.apply(&[cached])?;
        Ok(Probe::when(!log.contains(PREFETCHED), log))
    })
}
