//! Failure story: a quarantined transaction is lost or reappears when it is streamed, exceeds the limit, is interrupted
//! by a crash, concerns a row deleted elsewhere, or must be forwarded.

use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};

use super::basic::{NAME, RETRY_ALL, TABLES, accept_large, each, prepare, refuse_large};
use crate::harness::cluster::Plan;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{compare, group, region, sql};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, disable, enable, worker_lines};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "quarantine_large",
        "a streamed or prepared transaction cannot be quarantined",
        large,
    )
    .full_only(),
    Scenario::new(
        "quarantine_whole",
        "behind a quarantined row, a transfer's credit arrives without its debit",
        whole,
    )
    .full_only(),
    Scenario::new(
        "quarantine_switchover",
        "a large quarantined transaction cannot be retried on the next primary",
        switchover,
    )
    .full_only(),
    Scenario::new(
        "quarantine_bound",
        "the quarantine fills the disk, or drops changes that exceed its limit",
        bound,
    )
    .full_only(),
    Scenario::new(
        "quarantine_crash",
        "a crash loses a quarantined change, or applies it twice",
        crash,
    )
    .full_only(),
    Scenario::new(
        "quarantine_forwarded",
        "what is retried on a node never comes to those that it forwards to",
        forwarded,
    )
    .full_only(),
    Scenario::new(
        "quarantine_deleted",
        "a row that was deleted since comes back when what waits for it is retried",
        deleted,
    )
    .full_only(),
    Scenario::new(
        "quarantine_many",
        "while many exceptions are retried the stream stands still",
        many,
    )
    .full_only(),
];

fn large(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("logical_decoding_work_mem", "64kB")
        .with("max_prepared_transactions", "10")
        .with("ha.exception_max_size", "100kB");
    let cluster = prepare(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut rows = 0;
    for (streaming, first) in [(true, 1000), (false, 10_000)] {
        two.exec(&format!(
            "SELECT ha.sub_alter_options('{NAME}', '{{\"streaming\": {streaming}}}')"
        ))?;
        cluster.wait_replicating()?;
        refuse_large(two)?;
        // Rolled back subtransactions are no part of it; the bad row is in the middle.
        one.exec(
            &format!(
                "BEGIN; INSERT INTO t SELECT g, 1, repeat('x', 500) FROM generate_series({first}, {first} + 999) g;
                 SAVEPOINT s; INSERT INTO t SELECT g, 2, repeat('y', 500) FROM generate_series({first} + 1000, {first} + 1999) g;
                 ROLLBACK TO s; INSERT INTO t VALUES ({first} + 5000, 500);
                 INSERT INTO t SELECT g, 3, repeat('z', 500) FROM generate_series({first} + 2000, {first} + 2999) g; COMMIT"
            ),
        )?;
        one.exec(&format!("INSERT INTO other VALUES ({first})"))?;
        cluster.sync(1, 2)?;
        two.expect(
            &format!("SELECT (SELECT count(*) FROM t), (SELECT count(*) FROM other WHERE id = {first})"),
            &format!("{rows} | 1"),
        )?;
        two.expect(
            "SELECT count(*), count(sqlstate), count(spool_file), count(\"row\"),
                    (array_agg(row_number) FILTER (WHERE sqlstate IS NOT NULL))[1]
               FROM (SELECT *, row_number() OVER (ORDER BY exception_id) FROM ha.exceptions WHERE state = 'pending') e",
            "2001 | 1 | 0 | 0 | 1001",
        )?;
        // A later change to a quarantined row waits too.
        one.exec(&format!("UPDATE t SET v = 4 WHERE id = {first}"))?;
        cluster.sync(1, 2)?;
        // It survives the server.
        two.restart()?;
        cluster.wait_replicating()?;
        accept_large(two)?;
        two.expect(RETRY_ALL, "t | 2")?;
        compare::identical(&cluster, &["t"])?;
        rows += 2001;
    }
    // A prepared transaction may be rolled back yet: nothing is said before it commits.
    two.exec(&format!(
        "SELECT ha.sub_alter_options('{NAME}', '{{\"two_phase\": true}}')"
    ))?;
    cluster.wait_replicating()?;
    refuse_large(two)?;
    for (gid, id) in [("gone", 1), ("stays", 2)] {
        one.exec( &format!("BEGIN; INSERT INTO t VALUES ({id}, 900); INSERT INTO other VALUES ({id}); PREPARE TRANSACTION '{gid}'"))?;
    }
    one.exec("INSERT INTO other VALUES (5)")?;
    cluster.sync(1, 2)?;
    two.expect("SELECT count(*) FROM ha.exceptions WHERE state = 'pending'", "0")?;
    one.exec("ROLLBACK PREPARED 'gone'")?;
    one.exec("COMMIT PREPARED 'stays'")?;
    one.exec("INSERT INTO other VALUES (6)")?;
    cluster.sync(1, 2)?;
    two.expect(
        "SELECT operation, relation, sqlstate, \"row\" -> 'id' FROM ha.exceptions WHERE state = 'pending' ORDER BY exception_id",
        "INSERT | public.t | 23514 | 2\nINSERT | public.other | NULL | 2",
    )?;
    two.expect("SELECT count(*) FROM ha.prepared_transactions", "0")?;
    accept_large(two)?;
    two.expect(RETRY_ALL, "t | 1")?;
    compare::identical(&cluster, &["t", "other"])
}

fn whole(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2).with("logical_decoding_work_mem", "64kB"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 50), (2, 50), (3, 50)")?;
    cluster.sync(1, 2)?;
    refuse_large(two)?;
    one.exec("UPDATE t SET v = 150 WHERE id = 1")?;
    let transfer = |from, to| {
        format!("UPDATE t SET v = v + 1 WHERE id = {to}; UPDATE t SET v = v - 1 WHERE id = {from}")
    };
    // The second one waits for the first one's credit.
    each(one, &[&transfer(1, 2), &transfer(2, 3)])?;
    // The change that must wait comes after many frames.
    for streaming in [true, false] {
        two.exec(&format!(
            "SELECT ha.sub_alter_options('{NAME}', '{{\"streaming\": {streaming}}}')"
        ))?;
        cluster.wait_replicating()?;
        for _ in 0..2 {
            one.exec(&format!(
                "INSERT INTO keyless SELECT g, txid_current() || repeat('x', 1000) FROM generate_series(1, 3000) g; {}",
                transfer(1, 2)
            ))?;
        }
        cluster.sync(1, 2)?;
    }
    one.exec("INSERT INTO other VALUES (1)")?;
    cluster.sync(1, 2)?;
    two.expect(
        "SELECT array_agg(v), (SELECT count(*) FROM keyless), (SELECT count(*) FROM other) FROM t",
        "{50,50,50} | 0 | 1",
    )?;
    accept_large(two)?;
    two.expect(RETRY_ALL, "t | 7")?;
    compare::identical(&cluster, &["t", "keyless"])
}

fn switchover(stage: &Stage) -> Result<()> {
    let regions = region::start(stage, &[2, 1])?;
    let [pair, single] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    pair.subscribe(single)?;
    let (first, second) = (pair.cluster().node(1)?, pair.cluster().node(2)?);
    first.exec("ALTER TABLE written ADD CONSTRAINT small CHECK (id < 3000)")?;
    single
        .primary()?
        .exec("INSERT INTO written SELECT g, repeat('abcd', 300) FROM generate_series(1, 10000) g")?;
    pair.sync(single)?;
    first.expect("SELECT count(*) FROM ha.exceptions", "10000")?;
    group::switch_over(first, second)?;
    let new = pair.primary_except(Some(first))?;
    new.exec("ALTER TABLE written DROP CONSTRAINT small")?;
    new.eventually("SELECT ok, message FROM ha.exception_retry()", "t | applied")?;
    new.expect(
        "SELECT count(*), sum(length(region)) FROM written",
        "10000 | 12000000",
    )
}

fn bound(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("ha.max_exceptions", "5")
        .with("ha.retry_max", "1s");
    let cluster = prepare(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    refuse_large(two)?;
    for id in 1..=4 {
        one.exec(&format!("INSERT INTO t VALUES ({id}, 100)"))?;
    }
    cluster.sync(1, 2)?;
    let since = two.log_position();
    each(
        one,
        &[
            "INSERT INTO t VALUES (5, 100), (6, 100)",
            "INSERT INTO other VALUES (1)",
        ],
    )?;
    cluster.wait_status(two, NAME, "failed")?;
    two.eventually(
        &format!(
            "SELECT last_error LIKE '%Too many quarantined changes (currently 4, ha.max_exceptions is 5)%small%' FROM ha.status_subscriptions WHERE subscription_name = '{NAME}'"
        ),
        "t",
    )?;
    two.expect(
        "SELECT (SELECT count(*) FROM other), (SELECT count(*) FROM ha.exceptions)",
        "0 | 4",
    )?;
    let lines = worker_lines(two, since)?;
    ensure!(lines.len() <= 2, "the log fills up:\n{}", lines.join("\n"));
    // With free space, apply continues.
    two.expect(
        "SELECT ha.exception_discard(min(exception_id)) FROM ha.exceptions",
        "t",
    )?;
    cluster.sync(1, 2)?;
    two.expect(
        "SELECT (SELECT count(*) FROM other), (SELECT count(*) FROM ha.exceptions)",
        "1 | 6",
    )?;
    accept_large(two)?;
    two.expect(RETRY_ALL, "t | 4")?;
    // Finished entries expire, and pending ones stay.
    refuse_large(two)?;
    one.exec("INSERT INTO t VALUES (9, 100)")?;
    cluster.sync(1, 2)?;
    two.exec(
        "UPDATE ha.exception_transactions SET finished_at = now() - interval '31 days' WHERE state <> 'pending'",
    )?;
    two.eventually(
        "SELECT count(*), count(*) FILTER (WHERE state = 'pending') FROM ha.exceptions",
        "1 | 1",
    )
}

fn crash(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2).with("ha.retry_max", "1s"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    refuse_large(two)?;
    for round in 0..3 {
        let first = round * 100;
        for id in first..first + 10 {
            one.exec(&format!(
                "BEGIN; INSERT INTO t VALUES ({id}, 100); INSERT INTO keyless VALUES ({id}, 'k'); COMMIT"
            ))?;
        }
        two.kill_server()?;
        two.start()?;
        cluster.wait_replicating()?;
        cluster.sync(1, 2)?;
        two.expect(
            "SELECT count(*), count(DISTINCT remote_xid) FROM ha.exceptions WHERE state = 'pending'",
            "20 | 10",
        )?;
        accept_large(two)?;
        // A crash in the middle of it: some are applied, the others pending, none twice.
        let mut retrying = two.session()?;
        let killed = std::thread::scope(|scope| -> Result<()> {
            let retry = scope.spawn(move || retrying.rows("SELECT * FROM ha.exception_retry()").is_ok());
            two.kill_server()?;
            let _ = retry.join();
            Ok(())
        });
        killed?;
        two.start()?;
        cluster.wait_replicating()?;
        two.exec("SELECT * FROM ha.exception_retry()")?;
        two.expect("SELECT count(*) FROM ha.exceptions WHERE state = 'pending'", "0")?;
        compare::identical(&cluster, &["t", "keyless"])?;
        refuse_large(two)?;
    }
    // A restarted applier knows which changes are quarantined.
    one.exec("INSERT INTO t VALUES (1000, 100)")?;
    cluster.sync(1, 2)?;
    disable(&cluster, one, two)?;
    one.exec("UPDATE t SET v = 1 WHERE id = 1000")?;
    enable(one, two)?;
    cluster.wait_replicating()?;
    cluster.sync(1, 2)?;
    two.expect(
        "SELECT count(*), count(waits_for) FROM ha.exceptions WHERE state = 'pending'",
        "2 | 1",
    )
}

fn forwarded(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    cluster.create_nodes()?;
    cluster.everywhere(TABLES)?;
    add_everywhere(&cluster, "default", &["t", "other", "keyless"])?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    cluster.subscribe(1, 2)?;
    three.rows(&format!(
        "SELECT ha.sub_create('behind', {}, forward_origins => '{{n1}}')",
        sql::literal(&two.dsn())
    ))?;
    cluster.wait_replicating()?;
    refuse_large(two)?;
    each(
        one,
        &[
            "INSERT INTO t VALUES (1, 100)",
            "INSERT INTO t VALUES (2, 200)",
            "INSERT INTO t VALUES (3, 3)",
        ],
    )?;
    cluster.sync(1, 2)?;
    cluster.sync(2, 3)?;
    three.expect("SELECT id FROM t", "3")?;
    accept_large(two)?;
    // Out of order, and what was forwarded of later ones has been.
    two.expect(
        "SELECT ok FROM ha.exception_retry((SELECT max(exception_id) FROM ha.exceptions))",
        "t",
    )?;
    cluster.sync(2, 3)?;
    three.expect("SELECT id FROM t ORDER BY id", "2\n3")?;
    two.expect(RETRY_ALL, "t | 1")?;
    one.exec("INSERT INTO t VALUES (4, 4)")?;
    cluster.sync(1, 2)?;
    cluster.sync(2, 3)?;
    compare::identical(&cluster, &["t"])?;
    // On the node behind, too, they are the first one's.
    let version = "SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin)) FROM t ORDER BY id";
    let (here, there) = (sql::show(&one.rows(version)?), sql::show(&three.rows(version)?));
    ensure!(here == there, "versions {here} and {there}");
    // There it may be refused as well.
    refuse_large(three)?;
    one.exec("INSERT INTO t VALUES (5, 500)")?;
    cluster.sync(1, 2)?;
    cluster.sync(2, 3)?;
    three.expect(
        "SELECT remote_origin, subscription_name FROM ha.exceptions",
        "n1 | behind",
    )?;
    accept_large(three)?;
    three.expect(RETRY_ALL, "t | 1")?;
    compare::identical(&cluster, &["t"])
}

fn deleted(stage: &Stage) -> Result<()> {
    // No table is copied meanwhile, so nothing is retained for copies.
    let plan = Plan::nodes(3)
        .with("ha.settle_interval", "100ms")
        .with("ha.conflict_horizon", "0");
    let cluster = prepare(stage, plan)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("INSERT INTO t VALUES (1, 1), (2, 2)")?;
    cluster.sync_all()?;
    refuse_large(two)?;
    one.exec("UPDATE t SET v = 500 WHERE id = 1")?;
    cluster.sync_all()?;
    three.exec("DELETE FROM t WHERE id = 1")?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])?;
    // As long as the update waits, the delete has to be known.
    wait::holds("the tombstone is kept", Duration::from_secs(12), || {
        let known = two.number("SELECT count(*) FROM ha.dead_rows")?;
        ensure!(known == 1, "{known} tombstones are kept");
        Ok(())
    })?;
    accept_large(two)?;
    two.expect(RETRY_ALL, "t | 1")?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])?;
    two.expect("SELECT id FROM t", "2")?;
    // Now the tombstone may be pruned. (Idle nodes seldom send watermarks.)
    let expect_pruned = |travel: &dyn Fn() -> Result<()>| {
        wait::until("the tombstone is pruned", TIMEOUT, || {
            travel()?;
            let known = two.number("SELECT count(*) FROM ha.dead_rows")?;
            Ok(Probe::when(known == 0, format!("{known} tombstones are kept")))
        })
    };
    expect_pruned(&|| cluster.sync_all())?;
    // Also when the subscription is dropped, and its quarantined changes can no longer be applied.
    refuse_large(two)?;
    one.exec("UPDATE t SET v = 500 WHERE id = 2")?;
    cluster.sync_all()?;
    three.exec("DELETE FROM t WHERE id = 2")?;
    cluster.sync_all()?;
    two.exec(&format!("SELECT ha.sub_drop('{NAME}')"))?;
    expect_pruned(&|| {
        let left = [(1, 3), (2, 1), (2, 3), (3, 1), (3, 2)];
        left.into_iter().try_for_each(|(from, to)| cluster.sync(from, to))
    })
}

fn many(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2).with("synchronous_commit", "off"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    refuse_large(two)?;
    one.exec(
        "DO $$ BEGIN FOR i IN 1..300 LOOP
             INSERT INTO t SELECT i * 60 + g, 100 FROM generate_series(0, 59) g; COMMIT;
         END LOOP; END $$",
    )?;
    cluster.sync(1, 2)?;
    let pending = "SELECT count(*) FROM ha.exception_transactions WHERE state = 'pending'";
    two.expect(pending, "300")?;
    accept_large(two)?;
    // Each of them takes its time, so that there is some for the stream meanwhile.
    two.exec(
        "CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS
             'BEGIN PERFORM pg_catalog.pg_sleep(0.02); RETURN NEW; END';
         CREATE TRIGGER linger BEFORE INSERT ON t FOR EACH ROW WHEN (NEW.id % 60 = 0) EXECUTE FUNCTION linger();
         ALTER TABLE t ENABLE ALWAYS TRIGGER linger",
    )?;
    let mut retrying = two.session()?;
    std::thread::scope(|scope| -> Result<()> {
        let retry = scope.spawn(move || retrying.rows(RETRY_ALL));
        two.eventually(
            "SELECT count(*) > 0 FROM ha.exception_transactions WHERE state = 'applied'",
            "t",
        )?;
        one.exec("DO $$ BEGIN FOR i IN 1..1000 LOOP INSERT INTO other VALUES (i); COMMIT; END LOOP; END $$")?;
        cluster.sync(1, 2)?;
        let left = two.number(pending)?;
        ensure!(left > 0, "1000 small transactions took as long as all that");
        let retried = retry.join().map_err(|_| anyhow!("the session panicked"))??;
        ensure!(sql::show(&retried) == "t | 300", "{}", sql::show(&retried));
        Ok(())
    })?;
    // The change that was retried last blocks nothing.
    one.exec("UPDATE t SET v = 1 WHERE id >= 18000")?;
    cluster.sync(1, 2)?;
    two.expect(pending, "0")?;
    compare::identical(&cluster, &["t", "other"])
}
