//! Failure stories: routine administration and the stream block each other, possibly for ever.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Stop;
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, wait_no_lag};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "stream_and_ddl_locks",
        "a walsender that waits for its subscriber keeps a lock, and REINDEX or ALTER TABLE waits with it",
        locks,
    )
    .full_only(),
    Scenario::new(
        "stream_and_ddl_schemas",
        "a renamed schema: changes go to the table that had the name before, or the stream never goes on",
        schemas,
    ),
    Scenario::new(
        "stream_and_ddl_subscriber",
        "the applier uses a stale definition of a table: an index lacks entries, or a trigger or a check \
         is skipped",
        subscriber,
    )
    .full_only(),
    Scenario::new(
        "stream_and_ddl_catalogs",
        "pg_ha's catalogs are locked for a while: the supervisor stops, subscriptions are lost, or rows \
         do not arrive",
        catalogs,
    )
    .full_only(),
    Scenario::new(
        "stream_and_ddl_statistics",
        "applied rows do not count in the statistics, so that autovacuum never looks at the tables",
        statistics,
    )
    .full_only(),
    Scenario::new(
        "stream_and_ddl_restored",
        "a provider restored to an earlier state reuses old positions, and its new changes are skipped",
        restored,
    )
    .full_only(),
];

fn prepare(stage: &Stage) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(
        Plan::nodes(2)
            .with("ha.retry_max", "1s")
            .with("ha.exception_behaviour", "stop"),
    )?;
    cluster.create_nodes()?;
    cluster.everywhere("CREATE TABLE t (id int PRIMARY KEY, n int, v text)")?;
    add_everywhere(&cluster, "default", &["t"])?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    Ok(cluster)
}

fn locks(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    // The applier waits for this lock; its queue and the sockets fill, and the walsender waits in a transaction.
    let mut holder = two.session()?;
    holder.exec("BEGIN; LOCK TABLE t")?;
    one.exec("INSERT INTO t SELECT g, g, repeat('x', 1000) FROM generate_series(1, 60000) g")?;
    let waits = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'walsender'";
    let sent = "SELECT sent_lsn FROM pg_stat_replication";
    let mut last = String::new();
    let mut steady = 0;
    wait::until("the walsender waits for the subscriber", TIMEOUT, || {
        let now = format!("{} {}", sql::show(&one.rows(waits)?), sql::show(&one.rows(sent)?));
        steady = if now == last && now.contains("WalSenderW") {
            steady + 1
        } else {
            0
        };
        last.clone_from(&now);
        Ok(Probe::when(steady > 20, now))
    })?;
    for statement in [
        "REINDEX TABLE t",
        "CREATE INDEX extra ON t (n)",
        "DROP INDEX extra",
        "VACUUM FULL t",
        "ALTER TABLE t ALTER n SET DEFAULT 5",
        "TRUNCATE t",
        "INSERT INTO t VALUES (100000, 1, 'after')",
    ] {
        let mut session = one.session()?;
        session.exec("SET lock_timeout = '10s'")?;
        session
            .exec(statement)
            .with_context(|| format!("{statement} while the walsender waits"))?;
    }
    holder.exec("COMMIT")?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["t"])?;
    wait_no_lag(&cluster)
}

fn schemas(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE SCHEMA a; CREATE TABLE a.t (id int PRIMARY KEY, v text)")?;
    one.exec("SELECT ha.repset_add_table('default', 'a.t'); INSERT INTO a.t VALUES (1, 'in a')")?;
    cluster.sync(1, 2)?;
    // Renamed there in the middle of a transaction; the table that now has the old name is another.
    one.exec(
        "BEGIN; INSERT INTO a.t VALUES (2, 'still in a'); ALTER SCHEMA a RENAME TO b; INSERT INTO b.t VALUES (3, 'in b'); COMMIT;
         CREATE SCHEMA a; CREATE TABLE a.t (id int PRIMARY KEY, v text); INSERT INTO a.t VALUES (1, 'another table')",
    )?;
    wait::until("the subscriber misses the new name", TIMEOUT, || {
        let seen = sql::show(&two.rows("SELECT status, last_error FROM ha.status_subscriptions")?);
        Ok(Probe::when(
            seen.starts_with("failed") && seen.contains("b.t"),
            seen,
        ))
    })?;
    ensure!(
        two.number("SELECT count(*) FROM a.t")? == 1,
        "half of a transaction is visible"
    );
    two.exec("ALTER SCHEMA a RENAME TO b; CREATE SCHEMA a; CREATE TABLE a.t (id int PRIMARY KEY, v text)")?;
    let rows = "SELECT id FROM b.t ORDER BY 1";
    // The first part of the transaction was for the table's name of that time.
    wait::until("the rows arrive under the new name", TIMEOUT, || {
        let seen = sql::show(&two.rows("SELECT id FROM b.t UNION ALL SELECT id FROM a.t ORDER BY 1")?);
        Ok(Probe::when(seen == "1\n2\n3", seen))
    })?;
    cluster.sync(1, 2)?;
    // And under the eyes of a stream that runs: first here, then there.
    two.exec("ALTER SCHEMA b RENAME TO c")?;
    one.exec(
        "ALTER SCHEMA b RENAME TO c; UPDATE c.t SET v = 'in c' WHERE id IN (1, 3); INSERT INTO c.t VALUES (4, 'in c')",
    )?;
    cluster.sync(1, 2)?;
    let found = sql::show(&two.rows(&rows.replace("b.t", "c.t WHERE v = 'in c'"))?);
    ensure!(found == "1\n3\n4", "c.t has {found}");
    wait_no_lag(&cluster)
}

fn subscriber(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two.exec(
        "CREATE TABLE seen (id int);
         CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS
             $$ BEGIN INSERT INTO public.seen VALUES (NEW.id); RETURN NEW; END $$",
    )?;
    // Each transaction changes little, so that the table stays known from one to the next.
    let mut id = 0;
    let mut change = || -> Result<()> {
        for _ in 0..5 {
            id += 1;
            one.exec(&format!("INSERT INTO t VALUES ({id}, {id}, 'new')"))?;
            one.exec(&format!(
                "UPDATE t SET n = n + 1000, v = 'changed' WHERE id = {id}"
            ))?;
        }
        cluster.sync(1, 2)
    };
    change()?;
    for statement in [
        "CREATE INDEX by_n ON t (n)",
        "CREATE INDEX CONCURRENTLY by_v ON t (v, n)",
        "REINDEX INDEX CONCURRENTLY by_n",
        "ALTER TABLE t ADD extra text DEFAULT 'x'",
        "CREATE INDEX by_extra ON t (extra) WHERE n > 1000",
        "VACUUM FULL t",
        "ALTER TABLE t ALTER n TYPE bigint",
        "DROP INDEX by_extra",
        "ALTER TABLE t ADD CHECK (n < 1000000), ALTER extra DROP DEFAULT",
        "CREATE INDEX by_half ON t ((n / 2))",
        "CREATE TRIGGER see AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION see(); ALTER TABLE t ENABLE ALWAYS TRIGGER see",
        "DROP TRIGGER see ON t",
    ] {
        two.exec(statement).with_context(|| statement.to_owned())?;
        change()?;
        for (index, condition) in [
            ("by_n", "n > 0"),
            ("by_v", "v = 'changed'"),
            ("by_half", "n / 2 > 0"),
        ] {
            let there = two.rows(&format!("SELECT to_regclass('{index}')"))?;
            if there
                .first()
                .and_then(|row| row.first())
                .is_none_or(Option::is_none)
            {
                continue;
            }
            let mut session = two.session()?;
            session.exec("SET enable_seqscan = off")?;
            let by_index = session.rows(&format!("SELECT count(*) FROM t WHERE {condition}"))?;
            session.exec("SET enable_seqscan = on; SET enable_indexscan = off; SET enable_bitmapscan = off; SET enable_indexonlyscan = off")?;
            let by_table = session.rows(&format!("SELECT count(*) FROM t WHERE {condition}"))?;
            ensure_rows!(
                by_index == by_table,
                "after {statement}: {} rows by {index}, {} in the table",
                sql::show(&by_index),
                sql::show(&by_table)
            );
        }
    }
    let seen = two.rows("SELECT count(*) FROM seen")?;
    ensure!(
        sql::show(&seen) == "5",
        "the trigger saw {} of 5 rows",
        sql::show(&seen)
    );
    two.exec("ALTER TABLE t ADD CHECK (n <> 77)")?;
    one.exec("INSERT INTO t VALUES (77, 77, 'refused')")?;
    cluster.wait_status(two, "sub_n2_n1", "failed")?;
    two.exec("ALTER TABLE t DROP CONSTRAINT t_n_check1")?;
    cluster.sync(1, 2)?;
    let query = "SELECT id, n, v FROM t ORDER BY id";
    ensure_rows!(one.rows(query)? == two.rows(query)?, "rows differ in the end");
    Ok(())
}

fn catalogs(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let workers = "SELECT string_agg(backend_type || ' ' || pid, ', ' ORDER BY pid) FROM pg_stat_activity WHERE backend_type LIKE 'pg_ha%'";
    let before = two.on("postgres").text(workers)?;
    let since = two.log_position();
    let mut holder = two.session()?;
    holder.exec(
        "BEGIN; LOCK TABLE ha.subscription_catalog, ha.node_catalog, ha.subscription_tables, ha.origin_ids",
    )?;
    let mut id = 0;
    // Longer than the supervisor's own clock.
    wait::holds("rows arrive and all workers stay", Duration::from_secs(8), || {
        id += 1;
        one.exec(&format!("INSERT INTO t VALUES ({id}, 0, 'while locked')"))?;
        wait::until("the row arrives", Duration::from_secs(10), || {
            let count = two.number(&format!("SELECT count(*) FROM t WHERE id = {id}"))?;
            Ok(Probe::when(count == 1, "not yet"))
        })?;
        let now = two.on("postgres").text(workers)?;
        ensure!(now == before, "the workers were {before} and are {now}");
        Ok(())
    })?;
    holder.exec("COMMIT")?;
    cluster.sync(1, 2)?;
    cluster.wait_replicating()?;
    let log = two.log_since(since)?;
    ensure!(
        !log.contains("ERROR") && !log.contains("FATAL"),
        "the log of n2: {log}"
    );
    compare::identical(&cluster, &["t"])?;
    wait_no_lag(&cluster)
}

fn statistics(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(
        "INSERT INTO t SELECT g, 0, 'v' FROM generate_series(1, 500) g; UPDATE t SET n = 1 WHERE id <= 200;
         DELETE FROM t WHERE id <= 50",
    )?;
    cluster.sync(1, 2)?;
    let counted = "SELECT n_tup_ins || ' ' || n_tup_upd || ' ' || n_tup_del || ' ' || n_live_tup || ' ' || (n_mod_since_analyze > 0)
                     FROM pg_stat_user_tables WHERE relname = 't'";
    wait::until("the applied rows are counted", TIMEOUT, || {
        let seen = sql::show(&two.rows(counted)?);
        Ok(Probe::when(seen.starts_with("500 200 50 450"), seen))
    })
}

fn restored(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 0, 'before the backup')")?;
    cluster.sync(1, 2)?;
    one.stop(Stop::Fast)?;
    let backup = one.directory.join("backup");
    let copy = |from: &std::path::Path, to: &std::path::Path| -> Result<()> {
        crate::harness::install::run(std::process::Command::new("cp").arg("-a").arg(from).arg(to)).map(drop)
    };
    copy(&one.data(), &backup)?;
    one.start()?;
    one.exec("INSERT INTO t SELECT g, 0, repeat('x', 100) FROM generate_series(2, 5000) g")?;
    cluster.sync(1, 2)?;
    one.stop(Stop::Fast)?;
    std::fs::remove_dir_all(one.data())?;
    copy(&backup, &one.data())?;
    one.start()?;
    wait::until(
        "the subscriber says that the provider was restored",
        TIMEOUT,
        || {
            let seen = sql::show(&two.rows("SELECT status, last_error FROM ha.status_subscriptions")?);
            Ok(Probe::when(
                seen.starts_with("failed") && seen.contains("provider's WAL ends at"),
                seen,
            ))
        },
    )?;
    // It stays so, and what the provider does now is not taken for what it did before.
    one.exec("UPDATE t SET v = 'after the restore' WHERE id = 1")?;
    wait::holds("nothing is applied", Duration::from_secs(3), || {
        let v = two.text("SELECT v FROM t WHERE id = 1")?;
        ensure_rows!(v == "before the backup", "row 1 became {v:?}");
        Ok(())
    })
}
