//! Failure story: a transaction that was prepared on the provider is lost, applied twice, or ends differently on the
//! subscriber; or a conflict is resolved by its prepare time instead of its commit time.

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::{Node, Stop};
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::forwarding::basic::subscribe;
use crate::scenarios::support::{add_everywhere, counter, disable, enable, wait_no_lag};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "two_phase_ends",
        "a prepared transaction shows before it commits, stays after it rolled back, or has another \
         commit time here",
        ends,
    ),
    Scenario::new(
        "two_phase_conflicts",
        "a conflict with a prepared transaction is resolved by its prepare time, so that nodes diverge",
        conflicts,
    )
    .full_only(),
    Scenario::new(
        "two_phase_late_rollback",
        "a node that applies ROLLBACK PREPARED late claims to have seen its provider's changes up to then, \
         so conflicts go unreported and large values diverge",
        late_rollback,
    )
    .full_only(),
    Scenario::new(
        "two_phase_crash",
        "a crash between PREPARE and COMMIT PREPARED, on either side, loses the transaction or applies \
         it twice",
        crash,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "two_phase_existing",
        "two-phase is switched on, or a subscription dropped, while transactions are prepared, and those \
         are lost or not reported",
        existing,
    )
    .full_only(),
    Scenario::new(
        "two_phase_values",
        "a row of a prepared transaction that has to be asked for from the provider, where it is not \
         committed yet, is left out",
        values,
    )
    .full_only(),
    Scenario::new(
        "two_phase_cannot",
        "what this server cannot prepare, or not any more of, stops the stream before the end of what \
         is prepared",
        cannot,
    )
    .full_only(),
    Scenario::new(
        "two_phase_alike",
        "of several equal rows a prepared transaction holds one, and the next change of another waits \
         for it, and so does its own end",
        alike,
    )
    .full_only(),
    Scenario::new(
        "two_phase_sums",
        "a trigger of the subscriber's writes a row for every change, which a prepared transaction then \
         holds against all others",
        sums,
    )
    .full_only(),
    Scenario::new(
        "two_phase_ways",
        "after a PREPARE that may come by another subscription too, that one waits until more is \
         prepared or committed",
        paths,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "two_phase_copy",
        "a transaction is prepared while its table is copied, and comes twice, or not at all",
        copy,
    )
    .weight(2)
    .full_only(),
];

const TABLES: &str =
    "CREATE TABLE t (id int PRIMARY KEY, v text); CREATE TABLE other (id int PRIMARY KEY, v text)";

fn plan() -> Plan {
    Plan::nodes(2)
        .with("max_prepared_transactions", "20")
        .with("logical_decoding_work_mem", "64kB")
        .with("ha.spool_mem", "64kB")
}

fn two_phase(cluster: &Cluster, node: &Node, subscription: &str) -> Result<()> {
    node.exec(&format!(
        "SELECT ha.sub_alter_options('{subscription}', '{{\"two_phase\": true}}')"
    ))?;
    // The workers start over with it.
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE two_phase AND active";
    let provider = cluster.nodes.iter().find(|known| known.number != node.number);
    if let Some(provider) = provider {
        wait::until("the slot sends prepared transactions", TIMEOUT, || {
            let seen = crate::harness::sql::show(&provider.rows(slots)?);
            Ok(Probe::when(seen == "1", seen))
        })?;
    }
    cluster.wait_status(node, subscription, "replicating")
}

/// A cluster of two, n2 subscribing to n1, two-phase.
fn pair(stage: &Stage) -> Result<std::sync::Arc<Cluster>> {
    let cluster = stage.cluster(plan())?;
    cluster.create_nodes()?;
    cluster.everywhere(TABLES)?;
    add_everywhere(&cluster, "default", &["t", "other"])?;
    let name = cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    two_phase(&cluster, cluster.node(2)?, &name)?;
    Ok(cluster)
}

/// Waits until a node shows these prepared transactions: gid and state, ordered by gid.
fn wait_prepared(node: &Node, wanted: &str) -> Result<()> {
    let sql = "SELECT coalesce(string_agg(gid || ' ' || state, ', ' ORDER BY gid), '') FROM ha.prepared_transactions";
    wait::until(
        &format!("ha.prepared_transactions of {} is {wanted:?}", node.name),
        TIMEOUT,
        || {
            let seen = crate::harness::sql::show(&node.rows(sql)?);
            Ok(Probe::when(seen == wanted, seen))
        },
    )
}

fn ends(stage: &Stage) -> Result<()> {
    let cluster = pair(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut session = one.session()?;
    session.exec(
        "BEGIN; INSERT INTO t SELECT g, 'a' FROM generate_series(1, 10) AS g; PREPARE TRANSACTION 'it''s a'",
    )?;
    wait_prepared(two, "it's a prepared")?;
    // Others go on.
    session.exec("INSERT INTO other VALUES (1, 'x')")?;
    cluster.sync(1, 2)?;
    ensure_rows!(
        two.number("SELECT count(*) FROM t")? == 0,
        "rows show before the commit"
    );
    session.exec("COMMIT PREPARED 'it''s a'")?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["t", "other"])?;
    let version = "SELECT pg_xact_commit_timestamp(xmin) FROM t WHERE id = 1";
    ensure!(
        one.text(version)? == two.text(version)?,
        "the commit time is another one on the subscriber"
    );
    wait_prepared(two, "")?;

    session.exec("BEGIN; UPDATE t SET v = 'b'; PREPARE TRANSACTION 'b'")?;
    wait_prepared(two, "b prepared")?;
    session.exec("ROLLBACK PREPARED 'b'")?;
    wait_prepared(two, "")?;
    session.exec("INSERT INTO other VALUES (100, 'counted')")?;
    cluster.sync(1, 2)?;
    let counted = |column: &str| counter(&cluster, two, "sub_n2_n1", column);
    let found = (counted("rows_inserted")?, counted("rows_updated")?);
    ensure!(found == (12, 0), "inserted and updated are counted as {found:?}");

    two.exec("ALTER TABLE other ADD COLUMN w int")?;
    // Large, with savepoints; empty; of tables that are not sent; all open at once.
    session.exec("BEGIN; INSERT INTO t SELECT g, repeat('large', 20) FROM generate_series(100, 4000) AS g; SAVEPOINT s")?;
    session.exec(
        "INSERT INTO t SELECT g, repeat('gone', 20) FROM generate_series(5000, 8000) AS g; ROLLBACK TO s",
    )?;
    session.exec("UPDATE t SET v = v || 'u' WHERE id % 3 = 0; PREPARE TRANSACTION 'large'")?;
    session.exec("BEGIN; PREPARE TRANSACTION 'empty'")?;
    // It locks rows, and changes nothing.
    for end in ["COMMIT", "ROLLBACK"] {
        session.exec("BEGIN; SELECT FROM t WHERE id = 1 FOR UPDATE; PREPARE TRANSACTION 'locks'")?;
        session.exec(&format!("{end} PREPARED 'locks'"))?;
    }
    session.exec(
        "CREATE TABLE unsent (id int); BEGIN; INSERT INTO unsent VALUES (1); PREPARE TRANSACTION 'unsent'",
    )?;
    session.exec("BEGIN; ALTER TABLE other ADD COLUMN w int; INSERT INTO other VALUES (2, 'y'); PREPARE TRANSACTION 'ddl'")?;
    // One without a transaction's traces in the WAL is not decoded.
    wait_prepared(two, "ddl prepared, large prepared, unsent kept")?;
    for gid in ["unsent", "empty", "large"] {
        session.exec(&format!("COMMIT PREPARED '{gid}'"))?;
    }
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["t"])?;
    session.exec("ROLLBACK PREPARED 'ddl'")?;
    wait_prepared(two, "")?;
    two.exec("ALTER TABLE other DROP COLUMN w")?;
    session.exec("INSERT INTO other VALUES (3, 'z'); DELETE FROM t WHERE id < 2000")?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["t", "other"])?;
    wait_prepared(two, "")?;
    wait_no_lag(&cluster)
}

fn conflicts(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(plan(), TABLES)?;
    add_everywhere(&cluster, "default", &["t", "other"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two_phase(&cluster, two, &Cluster::subscription_name(one, two))?;
    one.exec("INSERT INTO t SELECT g, 'first' FROM generate_series(1, 9) AS g")?;
    cluster.sync_all()?;
    // n2 keeps its changes for itself for a while.
    disable(&cluster, two, one)?;
    two.exec("UPDATE t SET v = 'n2 before' WHERE id IN (1, 2)")?;
    let mut session = one.session()?;
    for (gid, rows) in [
        ("wins", "1, 4"),
        ("loses", "2, 5"),
        ("clear", "3, 6"),
        ("gone", "7"),
    ] {
        session.exec(&format!(
            "BEGIN; UPDATE t SET v = '{gid}' WHERE id IN ({rows}); PREPARE TRANSACTION '{gid}'"
        ))?;
        if gid == "clear" {
            two.exec("DELETE FROM t WHERE id = 7")?;
        }
    }
    wait_prepared(two, "clear prepared, gone kept, loses kept, wins kept")?;
    ensure!(
        two.text("SELECT reason FROM ha.prepared_transactions WHERE gid = 'wins'")?
            .contains("update_origin_differs"),
        "the view does not say why"
    );
    // Committed before and after another change of n2: the time of the commit counts, not that of the PREPARE.
    session.exec("COMMIT PREPARED 'loses'")?;
    cluster.sync(1, 2)?;
    two.exec("UPDATE t SET v = 'n2 after' WHERE id IN (1, 2)")?;
    session.exec("COMMIT PREPARED 'wins'")?;
    session.exec("ROLLBACK PREPARED 'gone'")?;
    session.exec("COMMIT PREPARED 'clear'")?;
    cluster.sync(1, 2)?;
    wait_prepared(two, "")?;
    enable(two, one)?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])?;
    let found = one.text("SELECT string_agg(id || ' ' || v, ', ' ORDER BY id) FROM t WHERE id < 8")?;
    ensure!(
        found == "1 wins, 2 n2 after, 3 clear, 4 wins, 5 loses, 6 clear",
        "the tables are the same and wrong: {found}"
    );
    wait_no_lag(&cluster)
}

fn crash(stage: &Stage) -> Result<()> {
    let cluster = pair(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    // Every other transaction conflicts with a row of n2, so it is deferred rather than prepared.
    two.exec("INSERT INTO t SELECT g, 'n2' FROM generate_series(0, 100000, 20) AS g")?;
    let faults: [fn(&Node) -> Result<()>; 4] = [
        |_| Ok(()),
        |node| {
            node.stop(Stop::Fast)?;
            node.start()
        },
        |node| {
            node.kill_server()?;
            node.start()
        },
        |node| {
            node.on("postgres")
                .rows(
                    "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity \
                  WHERE backend_type IN ('pg_ha applier', 'walsender')",
                )
                .map(drop)
        },
    ];
    let hit = || -> Result<()> {
        let node = if stage.random(0..3) == 0 { one } else { two };
        let fault = faults[stage.random(0..4) as usize];
        fault(node)
    };
    for round in 0..stage.repetitions(5, 20) as u64 {
        let first = 1 + round * 20;
        let (meets, clear, rolled) = (first + 19, first, first + 5);
        let mut session = one.session()?;
        for (gid, id) in [("kept", meets), ("prepared", clear), ("rolled", rolled)] {
            session.exec(&format!(
                "BEGIN; INSERT INTO t VALUES ({id}, '{gid}'); INSERT INTO other SELECT {id} * 10000 + g, repeat('o', 90) \
                 FROM generate_series(1, {}) AS g; PREPARE TRANSACTION '{gid}'",
                1 + stage.random(0..2) * 1500
            ))?;
        }
        if stage.random(0..2) == 0 {
            wait_prepared(two, "kept kept, prepared prepared, rolled prepared")?;
        }
        hit()?;
        let mut session = one.session()?;
        session.exec("COMMIT PREPARED 'prepared'")?;
        hit()?;
        let mut session = one.session()?;
        session.exec("COMMIT PREPARED 'kept'")?;
        session.exec("ROLLBACK PREPARED 'rolled'")?;
        hit()?;
        cluster.sync(1, 2)?;
        wait_prepared(two, "")?;
        compare::identical(&cluster, &["other"])?;
        let rows =
            format!("SELECT string_agg(v, ',' ORDER BY id) FROM t WHERE id IN ({meets}, {clear}, {rolled})");
        let found = two.text(&rows)?;
        ensure!(found == "prepared,kept", "round {round}: n2 has {found}");
    }
    wait_no_lag(&cluster)
}

fn existing(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(plan().node(2, |spec| {
        spec.settings
            .push(("max_prepared_transactions".to_owned(), "0".to_owned()));
    }))?;
    cluster.create_nodes()?;
    cluster.everywhere(TABLES)?;
    add_everywhere(&cluster, "default", &["t", "other"])?;
    let name = cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let on = format!("SELECT ha.sub_alter_options('{name}', '{{\"two_phase\": true}}')");
    two.rejects(&on, &["55000"], &["max_prepared_transactions"])?;
    two.on("postgres")
        .exec("ALTER SYSTEM SET max_prepared_transactions = 20")?;
    two.restart()?;
    cluster.wait_replicating()?;

    // Prepared before: it comes when it commits, also to a subscription that is two-phase by then.
    let mut session = one.session()?;
    session.exec("BEGIN; INSERT INTO t VALUES (1, 'before'); PREPARE TRANSACTION 'before'")?;
    session.exec("BEGIN; INSERT INTO t VALUES (2, 'rolled'); PREPARE TRANSACTION 'rolled'")?;
    session.exec("INSERT INTO other VALUES (1, 'x')")?;
    cluster.sync(1, 2)?;
    wait_prepared(two, "")?;
    two_phase(&cluster, two, &name)?;
    session.exec("BEGIN; INSERT INTO t VALUES (3, 'since'); PREPARE TRANSACTION 'since'")?;
    wait_prepared(two, "since prepared")?;
    for end in [
        "COMMIT PREPARED 'before'",
        "ROLLBACK PREPARED 'rolled'",
        "COMMIT PREPARED 'since'",
    ] {
        session.exec(end)?;
    }
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["t", "other"])?;
    wait_prepared(two, "")?;
    let off = format!("SELECT ha.sub_alter_options('{name}', '{{\"two_phase\": false}}')");
    two.rejects(&off, &["55000"], &["two_phase"])?;

    // Dropped with something prepared: that stays, and can be ended by hand. What was kept goes, which is said.
    session.exec("BEGIN; INSERT INTO t VALUES (4, 'left'); PREPARE TRANSACTION 'left'")?;
    session.exec(
        "CREATE TABLE unsent (id int); BEGIN; INSERT INTO unsent VALUES (1); PREPARE TRANSACTION 'lost'",
    )?;
    wait_prepared(two, "left prepared, lost kept")?;
    let since = two.log_position();
    two.exec(&format!("SELECT ha.sub_drop('{name}')"))?;
    let said = two.log_since(since)?;
    ensure!(
        said.contains("'lost'") && said.contains("COMMIT PREPARED"),
        "the remaining transactions were not reported:\n{said}"
    );
    session.exec("ROLLBACK PREPARED 'lost'")?;
    let gid = two.text("SELECT gid FROM pg_prepared_xacts")?;
    ensure!(gid.starts_with("pg_ha_") && gid.ends_with("_left"), "{gid}");
    two.exec(&format!("COMMIT PREPARED '{gid}'"))?;
    session.exec("COMMIT PREPARED 'left'")?;
    compare::identical(&cluster, &["t"])
}

fn sums(stage: &Stage) -> Result<()> {
    let cluster = pair(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two.exec(
        "CREATE TABLE counted (n int); INSERT INTO counted VALUES (0);
         CREATE FUNCTION count_it() RETURNS trigger LANGUAGE plpgsql AS
             $$ BEGIN UPDATE public.counted SET n = n + 1; RETURN NULL; END $$;
         CREATE TRIGGER count_it AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION count_it();
         ALTER TABLE t ENABLE ALWAYS TRIGGER count_it",
    )?;
    one.exec("BEGIN; INSERT INTO t VALUES (1, 'held'); PREPARE TRANSACTION 'held'")?;
    wait_prepared(two, "held kept")?;
    one.exec("INSERT INTO t VALUES (2, 'another')")?;
    cluster.sync(1, 2)?;
    one.exec("COMMIT PREPARED 'held'")?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["t"])?;
    let counted = two.number("SELECT n FROM counted")?;
    ensure!(counted == 2, "{counted} rows were counted");
    Ok(())
}

fn late_rollback(stage: &Stage) -> Result<()> {
    let schema =
        format!("{TABLES}; ALTER TABLE t ADD big text; ALTER TABLE t ALTER big SET STORAGE EXTERNAL");
    let cluster = stage.mesh(plan(), &schema)?;
    add_everywhere(&cluster, "default", &["t", "other"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two_phase(&cluster, one, &Cluster::subscription_name(two, one))?;
    one.exec("INSERT INTO t VALUES (1, 'first', repeat('1', 3000)); INSERT INTO other VALUES (1, 'first')")?;
    cluster.sync_all()?;
    disable(&cluster, two, one)?;
    // It has no replicated changes, so n1 keeps it instead of preparing it.
    let mut session = two.session()?;
    session.exec("BEGIN; CREATE TABLE unsent (); PREPARE TRANSACTION 'gone'")?;
    session.exec("ROLLBACK PREPARED 'gone'")?;
    session.exec("UPDATE other SET v = 'n2'")?;
    session.exec("UPDATE t SET big = repeat('2', 3000)")?;
    // Timestamps prove an order only if they are a second apart.
    one.eventually(
        &format!(
            "SELECT clock_timestamp() > {}",
            literal(&two.text("SELECT now() + '1 s'")?)
        ),
        "t",
    )?;
    let mut blocker = one.session()?;
    blocker.exec("BEGIN; SELECT FROM other FOR UPDATE")?;
    enable(two, one)?;
    one.eventually(
        "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'pg_ha applier' AND wait_event_type = 'Lock'",
        "1",
    )?;
    one.exec("UPDATE t SET v = 'n1'")?;
    two.eventually("SELECT v FROM t", "n1")?;
    blocker.exec("ROLLBACK")?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t", "other"])?;
    two.expect(
        "SELECT conflict_type || ' ' || resolution FROM ha.conflicts",
        "update_origin_differs apply_remote",
    )
}

fn values(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(plan())?;
    cluster.create_nodes()?;
    cluster.everywhere(
        "CREATE TABLE f (id int, region text, big text, PRIMARY KEY (id, region)); ALTER TABLE f ALTER big SET STORAGE EXTERNAL",
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("SELECT ha.repset_add_table('default', 'f', row_filter => 'region = ''eu''')")?;
    let name = cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    two_phase(&cluster, two, &name)?;
    let big = "repeat('0123456789', 2000)";
    let mut session = one.session()?;
    session.exec(&format!("INSERT INTO f VALUES (1, 'us', {big})"))?;
    // Both enter the filter with a value that is not in the WAL of their update, and that the provider cannot supply
    // yet.
    session.exec("BEGIN; UPDATE f SET region = 'eu' WHERE id = 1; PREPARE TRANSACTION 'key'")?;
    session.exec(&format!(
        "BEGIN; INSERT INTO f VALUES (2, 'us', {big}); UPDATE f SET region = 'eu' WHERE id = 2; PREPARE TRANSACTION 'new'"
    ))?;
    wait_prepared(two, "key kept, new kept")?;
    session.exec("COMMIT PREPARED 'key'")?;
    session.exec("COMMIT PREPARED 'new'")?;
    cluster.sync(1, 2)?;
    wait_prepared(two, "")?;
    compare::identical(&cluster, &["f"])
}

fn paths(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3).with("max_prepared_transactions", "20"))?;
    cluster.create_nodes()?;
    cluster.everywhere(TABLES)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    // t reaches n3 by both paths, the other table only through n2.
    one.exec("SELECT ha.repset_create('some'); SELECT ha.repset_add_table('some', 't')")?;
    for node in [one, two] {
        node.exec(
            "SELECT ha.repset_add_table('default', 't'); SELECT ha.repset_add_table('default', 'other')",
        )?;
    }
    cluster.subscribe(1, 2)?;
    three.exec(&format!(
        "SELECT ha.sub_create('sub_n3_n1', {}, '{{some}}')",
        literal(&one.dsn())
    ))?;
    subscribe(&cluster, 2, 3, "{n1}")?;
    cluster.wait_replicating()?;
    two_phase(&cluster, three, "sub_n3_n1")?;
    let arrives = |id: u32| -> Result<()> {
        one.exec(&format!("INSERT INTO other VALUES ({id}, 'x')"))?;
        cluster.sync(1, 2)?;
        cluster.sync(2, 3)?;
        let found = three.number("SELECT max(id) FROM other")?;
        ensure!(found == i64::from(id), "n3 has {found}");
        Ok(())
    };
    arrives(1)?;
    let mut session = one.session()?;
    session.exec("BEGIN; INSERT INTO t VALUES (1, 'a'); PREPARE TRANSACTION 'a'")?;
    wait_prepared(three, "a kept")?;
    arrives(2)?;
    session.exec("BEGIN; INSERT INTO t VALUES (2, 'b'); PREPARE TRANSACTION 'b'")?;
    wait_prepared(three, "a kept, b kept")?;
    session.exec("ROLLBACK PREPARED 'b'")?;
    wait_prepared(three, "a kept")?;
    arrives(3)?;
    session.exec("COMMIT PREPARED 'a'")?;
    wait_prepared(three, "")?;
    arrives(4)?;
    cluster.sync(1, 3)?;
    let rows = three.text("SELECT string_agg(v, ',') FROM t")?;
    ensure_rows!(rows == "a", "n3 has {rows} of what was prepared");
    Ok(())
}

fn alike(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(plan())?;
    cluster.create_nodes()?;
    cluster.everywhere(
        "CREATE TABLE k (v text); ALTER TABLE k REPLICA IDENTITY FULL; SELECT ha.repset_add_table('default', 'k')",
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    two_phase(&cluster, two, &name)?;
    let mut session = one.session()?;
    session.exec("INSERT INTO k VALUES ('same'), ('same'), ('same')")?;
    session.exec(
        "BEGIN; DELETE FROM k WHERE ctid = '(0,1)'; INSERT INTO k VALUES ('new'); PREPARE TRANSACTION 'a'",
    )?;
    wait_prepared(two, "a kept")?;
    // On the provider these are other rows than those of the prepared transaction, here they are any that are equal.
    session.exec("DELETE FROM k WHERE ctid = '(0,2)'; INSERT INTO k VALUES ('new')")?;
    session.exec("DELETE FROM k WHERE v = 'new'")?;
    cluster.sync(1, 2)?;
    session.exec("COMMIT PREPARED 'a'")?;
    cluster.sync(1, 2)?;
    let rows = two.text("SELECT string_agg(v, ',' ORDER BY v) FROM k")?;
    ensure_rows!(rows == "new,same", "n2 has {rows}");
    Ok(())
}

fn cannot(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(plan().node(2, |spec| {
        spec.settings
            .push(("max_prepared_transactions".to_owned(), "2".to_owned()));
    }))?;
    cluster.create_nodes()?;
    cluster.everywhere(TABLES)?;
    add_everywhere(&cluster, "default", &["t", "other"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two.exec(
        "CREATE FUNCTION passing() RETURNS trigger LANGUAGE plpgsql AS $$
             BEGIN
                 CREATE TEMP TABLE IF NOT EXISTS passing (id int);
                 RETURN NULL;
             END $$;
         CREATE TRIGGER passes AFTER INSERT ON other FOR EACH ROW EXECUTE FUNCTION passing();
         ALTER TABLE other ENABLE ALWAYS TRIGGER passes",
    )?;
    let name = cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    two_phase(&cluster, two, &name)?;
    let mut session = one.session()?;
    session.exec("BEGIN; INSERT INTO other VALUES (1, 'x'); PREPARE TRANSACTION 'a'")?;
    for (gid, id) in [("b", 1), ("c", 2), ("d", 3)] {
        session.exec(&format!(
            "BEGIN; INSERT INTO t VALUES ({id}, '{gid}'); PREPARE TRANSACTION '{gid}'"
        ))?;
    }
    wait_prepared(two, "a kept, b prepared, c prepared, d kept")?;
    for gid in ["d", "c", "b", "a"] {
        session.exec(&format!("COMMIT PREPARED '{gid}'"))?;
    }
    cluster.sync(1, 2)?;
    wait_prepared(two, "")?;
    compare::identical(&cluster, &["t", "other"])
}

fn copy(stage: &Stage) -> Result<()> {
    let cluster = pair(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut session = one.session()?;
    session.exec("INSERT INTO t SELECT g, repeat('t', 200) FROM generate_series(1, 8000) g")?;
    cluster.sync(1, 2)?;
    // While the lock is held, the tablesync worker is blocked between the copy and the catch-up.
    two.exec(
        "CREATE FUNCTION slow(bigint) RETURNS void LANGUAGE internal IMMUTABLE AS 'pg_advisory_xact_lock_shared_int8';
         CREATE INDEX ON t ((slow(CASE WHEN id = 8000 THEN 42 ELSE 43 END)::text || id))",
    )?;
    session.exec("BEGIN; UPDATE t SET v = 'before' WHERE id = 1; PREPARE TRANSACTION 'before'")?;
    wait_prepared(two, "before prepared")?;
    let mut holder = two.session()?;
    holder.exec("SELECT pg_advisory_lock(42)")?;
    two.exec("SELECT ha.sub_resync_table('sub_n2_n1', 't')")?;
    // The copy's snapshot has to wait for what is prepared, and its lock for what is prepared here.
    let phase = "SELECT coalesce(max(phase), 'none') FROM ha.copy_states()";
    let reaches = |wanted: &str| {
        wait::until(&format!("the copy is {wanted}"), TIMEOUT, || {
            let seen = crate::harness::sql::show(&two.rows(phase)?);
            Ok(Probe::when(seen == wanted, seen))
        })
    };
    reaches("starting")?;
    session.exec("COMMIT PREPARED 'before'")?;
    reaches("indexing")?;
    for (gid, id) in [("during", 2), ("after", 3), ("rolled", 4)] {
        session.exec(&format!(
            "BEGIN; UPDATE t SET v = '{gid}' WHERE id = {id}; PREPARE TRANSACTION '{gid}'"
        ))?;
    }
    wait_prepared(two, "after kept, during kept, rolled kept")?;
    session.exec("COMMIT PREPARED 'during'")?;
    session.exec("ROLLBACK PREPARED 'rolled'")?;
    holder.exec("SELECT pg_advisory_unlock(42)")?;
    let waiting = "SELECT ha.sub_wait_for_sync('sub_n2_n1', '60 s')";
    ensure!(two.text(waiting)? == "t", "the table is not copied");
    session.exec("COMMIT PREPARED 'after'")?;
    cluster.sync(1, 2)?;
    wait_prepared(two, "")?;
    compare::identical(&cluster, &["t"])?;
    let found = two.text("SELECT string_agg(left(v, 6), ',' ORDER BY id) FROM t WHERE id < 5")?;
    ensure!(found == "before,during,after,tttttt", "n2 has {found}");
    wait_no_lag(&cluster)
}
