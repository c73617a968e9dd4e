//! Failure story: a copy defers index builds and batches tables for speed. As a result an index lacks rows or admits
//! duplicates, one bad table fails a hundred good ones, or a set's tables arrive without their rows.

use anyhow::{Context, Result, ensure};

use super::initial_copy::{NAME, subscribe_with_copy};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::injection::Points;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

const fn scenario(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    Scenario::new(name, story, run).weight(2)
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario(
        "copies_indexes",
        "an index that a copy built late lacks rows, lets duplicates in, or stays unusable",
        indexes,
    )
    .full_only(),
    scenario(
        "copies_progress",
        "the status views show nothing of a copy that runs, or that it is done when it is not",
        progress,
    )
    .full_only(),
    scenario(
        "copies_many_tables",
        "small tables that are brought together wait for a bad one among them, or come half",
        many_tables,
    )
    .full_only(),
    scenario(
        "copies_killed",
        "a tablesync worker dies while it builds indexes or copies many tables, and leaves incomplete \
         indexes, or half of the tables",
        killed,
    )
    .full_only(),
    scenario(
        "copies_ranges",
        "range workers lose or repeat rows that change meanwhile, skip constraints, or leave half a table",
        ranges,
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
    scenario(
        "copies_given_up",
        "the provider drops a table whose copy is due, and the subscription is failed for ever",
        given_up,
    )
    .full_only(),
];

fn wait_for_sync(cluster: &Cluster) -> Result<()> {
    let waiting = format!("SELECT ha.sub_wait_for_sync({}, '1 s')", literal(NAME));
    let tables = "SELECT relname, status, copy_rows, attempts, last_error FROM ha.copied_tables WHERE status <> 'replicating'";
    wait::until("everything is copied", TIMEOUT * 2, || {
        if sql::show(&cluster.node(2)?.rows(&waiting)?) == "t" {
            return Ok(Probe::Ready(()));
        }
        Ok(Probe::NotYet(sql::show(&cluster.node(2)?.rows(tables)?)))
    })
}

const UNUSABLE: &str = "SELECT count(*) FROM pg_index WHERE NOT (indisvalid AND indisready AND indislive)";

fn all_usable(node: &Node) -> Result<()> {
    let unusable = node.number(UNUSABLE)?;
    ensure!(
        unusable == 0,
        "{unusable} indexes are not usable on {}",
        node.name
    );
    Ok(())
}

fn indexes(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.retry_max", "1s"))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere(
        "CREATE TABLE big (id int PRIMARY KEY, v text, a int[], p point, r int4range, u int UNIQUE DEFERRABLE,
                           EXCLUDE USING gist (r WITH &&));
         CREATE INDEX ON big (lower(v)) WHERE id % 2 = 0;
         CREATE INDEX ON big USING gin (a);
         CREATE INDEX ON big USING hash (v);
         CREATE INDEX ON big USING brin (id);
         CREATE TABLE parted (id int, v text, PRIMARY KEY (id)) PARTITION BY RANGE (id);
         CREATE INDEX ON parted (v);
         CREATE TABLE parted_a PARTITION OF parted FOR VALUES FROM (0) TO (15000);
         CREATE TABLE parted_b PARTITION OF parted FOR VALUES FROM (15000) TO (100000);
         CREATE TABLE referring (id int PRIMARY KEY, big int REFERENCES big);
         CREATE TABLE twice (id int PRIMARY KEY, v text)",
    )?;
    first.exec(
        "INSERT INTO big SELECT g, 'value ' || g, ARRAY[g, g % 7], point(g, g), int4range(g, g + 1), g
           FROM generate_series(1, 20000) g;
         INSERT INTO parted SELECT g, repeat('p', 50) || g FROM generate_series(1, 30000) g;
         INSERT INTO referring SELECT g, g FROM generate_series(1, 20000) g;
         INSERT INTO twice SELECT g, repeat('same', 20) FROM generate_series(1, 20000) g;
         SELECT ha.repset_add_all_tables('default', '{public}')",
    )?;
    // Rows that the index here does not let in.
    second.exec("CREATE UNIQUE INDEX only_here ON twice (v)")?;
    subscribe_with_copy(&cluster)?;
    wait::until(
        "the copy of twice has failed, all others have not",
        TIMEOUT,
        || {
            let rows =
                second.rows("SELECT relname, status, last_error FROM ha.copied_tables ORDER BY relname")?;
            let failed = |table: &str| {
                rows.iter().any(|row| {
                    row[0].as_deref() == Some(table)
                        && row[1].as_deref() == Some("failed")
                        && row[2].as_deref().is_some_and(|error| error.contains("only_here"))
                })
            };
            let done = rows
                .iter()
                .filter(|row| row[1].as_deref() == Some("replicating"))
                .count();
            Ok(Probe::when(failed("twice") && done == 3, sql::show(&rows)))
        },
    )?;
    all_usable(second).context("alongside a copy that failed")?;
    ensure!(
        second.number("SELECT count(*) FROM twice")? == 0,
        "half of a copy is left"
    );
    second.exec("DROP INDEX only_here")?;
    wait_for_sync(&cluster)?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["big", "parted", "referring", "twice"])?;
    all_usable(second)?;
    // Every index finds every row, and refuses what it must.
    for (condition, rows) in [
        ("id = 777", 1),
        ("lower(v) = 'value 778' AND id % 2 = 0", 1),
        ("a @> ARRAY[779]", 1),
        ("v = 'value 780'", 1),
        ("r && int4range(781, 783)", 2),
        ("u = 784", 1),
        ("id BETWEEN 100 AND 199", 100),
    ] {
        let query = format!("SET enable_seqscan = off; SELECT count(*) FROM big WHERE {condition}");
        let found = second.number(&query)?;
        ensure_rows!(found == rows, "{condition}: {found} rows, not {rows}");
    }
    for (statement, state) in [
        ("INSERT INTO big (id) VALUES (5)", "23505"),
        ("INSERT INTO big (id, u) VALUES (-5, 5)", "23505"),
        ("INSERT INTO big (id, r) VALUES (-5, int4range(5, 9))", "23P01"),
        ("INSERT INTO parted VALUES (16000)", "23505"),
    ] {
        let error = second.rows(statement).err();
        let found = error
            .as_ref()
            .and_then(sql::server_error)
            .map(|server_error| server_error.sqlstate);
        ensure!(found.as_deref() == Some(state), "{statement} answered {found:?}");
    }
    // Once more, over rows that are there and are referred to.
    for table in ["big", "parted"] {
        second.exec(&format!(
            "SELECT ha.sub_resync_table({}, {})",
            literal(NAME),
            literal(table)
        ))?;
    }
    first
        .exec("UPDATE big SET v = v || '!' WHERE id % 10 = 0; UPDATE parted SET v = 'q' WHERE id % 9 = 0")?;
    wait_for_sync(&cluster).context("again")?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["big", "parted", "referring"])?;
    all_usable(second)
}

fn many_tables(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.retry_max", "1s"))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere(
        "DO $$ BEGIN FOR i IN 1..150 LOOP
             EXECUTE format('CREATE TABLE small_%s (id int PRIMARY KEY, v text)', i);
         END LOOP; END $$;
         CREATE TABLE extra (id int PRIMARY KEY, v text); CREATE TABLE later (id int PRIMARY KEY, v text);
         SELECT ha.repset_create('more'), ha.repset_create('last')",
    )?;
    first.exec(
        "DO $$ BEGIN FOR i IN 1..150 LOOP
             EXECUTE format('INSERT INTO small_%s SELECT g, %L FROM generate_series(1, %s) g', i, 'row', i);
         END LOOP; END $$;
         INSERT INTO extra VALUES (1, 'extra'); INSERT INTO later VALUES (1, 'later');
         SELECT * FROM ha.repset_add_tables('default', 'small_*');
         SELECT ha.repset_add_table('more', 'extra'), ha.repset_add_table('more', 'small_1'),
                ha.repset_add_table('last', 'later')",
    )?;
    // Bad ones among the others: one missing, one with rows of its own.
    second.exec("DROP TABLE small_77; INSERT INTO small_5 VALUES (-1, 'here')")?;
    subscribe_with_copy(&cluster)?;
    second.exec(&format!(
        "SELECT ha.sub_alter_options({}, '{{\"copy_workers\": 1}}')",
        literal(NAME)
    ))?;
    wait::until("all are copied but two", TIMEOUT * 2, || {
        let rows = second.rows( "SELECT status, count(*), string_agg(relname, ',' ORDER BY relname) FILTER (WHERE status <> 'replicating')
               FROM ha.copied_tables GROUP BY 1 ORDER BY 1",
        )?;
        let shown = sql::show(&rows);
        Ok(Probe::when(
            rows.len() == 2
                && rows[0][0].as_deref() == Some("failed")
                && rows[0][2].as_deref() == Some("small_5,small_77"),
            shown,
        ))
    })?;
    first.exec("UPDATE small_3 SET v = 'changed'; DELETE FROM small_150 WHERE id < 10")?;
    cluster.sync(1, 2)?;
    second.exec("CREATE TABLE small_77 (id int PRIMARY KEY, v text); DELETE FROM small_5")?;
    wait_for_sync(&cluster)?;
    cluster.sync(1, 2)?;
    let tables: Vec<String> = (1..=150).map(|number| format!("small_{number}")).collect();
    let tables: Vec<&str> = tables.iter().map(String::as_str).collect();
    compare::identical(&cluster, &tables)?;

    // Adding a set copies its tables, except those that the subscription already has.
    let add = |arguments: &str| format!("SELECT ha.sub_add_repset({}, {arguments})", literal(NAME));
    second.rejects(&add("'nonsense'"), &["42704"], &["nonsense"])?;
    second.exec(&add("'more'"))?;
    second.exec(&add("'last', synchronize_data => false"))?;
    wait_for_sync(&cluster)?;
    first.exec("INSERT INTO extra VALUES (2, 'more'); INSERT INTO later VALUES (2, 'streamed')")?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["extra", "small_1"])?;
    let later = second.text("SELECT string_agg(v, ',') FROM later")?;
    ensure!(
        later == "streamed",
        "a set that was added without its data brought {later}"
    );
    Ok(())
}

/// A tablesync worker is killed during an index build, then during a batch of tables. A lock holds it at each point.
fn killed(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.retry_max", "1s"))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere(
        "CREATE TABLE big (id int PRIMARY KEY, v text);
         DO $$ BEGIN FOR i IN 1..40 LOOP
             EXECUTE format('CREATE TABLE small_%s (id int PRIMARY KEY, v text)', i);
         END LOOP; END $$",
    )?;
    // Blocks while the lock is held.
    second.exec(
        "CREATE FUNCTION slow(bigint) RETURNS void LANGUAGE internal IMMUTABLE AS 'pg_advisory_xact_lock_shared_int8';
         CREATE INDEX ON big ((slow(42 + id - id)::text || id)); CREATE INDEX ON big (v);
         CREATE INDEX ON small_20 ((slow(42 + id - id)::text))",
    )?;
    first.exec(
        "INSERT INTO big SELECT g, repeat('b', 50) || g FROM generate_series(1, 20000) g;
         DO $$ BEGIN FOR i IN 1..40 LOOP
             EXECUTE format('INSERT INTO small_%s SELECT g, %L FROM generate_series(1, 50) g', i, 'row');
         END LOOP; END $$;
         SELECT ha.repset_add_all_tables('default', '{public}')",
    )?;
    let mut holder = second.session()?;
    holder.exec("SELECT pg_advisory_lock(42)")?;
    subscribe_with_copy(&cluster)?;
    wait::until(
        "one tablesync worker builds an index, another one copies tables",
        TIMEOUT,
        || {
            let rows = second.rows( "SELECT count(*) FILTER (WHERE phase = 'indexing'), count(*) FILTER (WHERE phase = 'catchup' AND copy_rows = 50)
               FROM ha.copy_states()",
        )?;
            let counts: Vec<i64> = rows[0]
                .iter()
                .map(|count| count.as_deref().and_then(|count| count.parse().ok()).unwrap_or(0))
                .collect();
            Ok(Probe::when(counts[0] == 1 && counts[1] > 0, sql::show(&rows)))
        },
    )?;
    // None of this is visible to other sessions.
    let unusable = "SELECT count(*) FROM pg_index WHERE NOT (indisvalid AND indisready)";
    ensure!(second.number(unusable)? == 0, "others see the indexes out of use");
    second.kill_backend("pg_ha copier")?;
    // The locks go with the server's other sessions.
    wait_for_sync(&cluster)?;
    first.exec("UPDATE big SET v = 'changed' WHERE id % 100 = 0; UPDATE small_20 SET v = 'changed'")?;
    cluster.sync(1, 2)?;
    let tables: Vec<String> = (1..=40).map(|number| format!("small_{number}")).collect();
    let mut tables: Vec<&str> = tables.iter().map(String::as_str).collect();
    tables.push("big");
    compare::identical(&cluster, &tables)?;
    all_usable(second)?;
    let found =
        "SET enable_seqscan = off; SELECT count(*) FROM big WHERE (slow(42 + id - id)::text || id) > ''";
    let found = second.number(found)?;
    ensure_rows!(found == 20_000, "the index finds {found} of 20000 rows");
    // The killed worker's pages were released before the next worker wrote.
    let pages = |node: &Node| node.number("SELECT pg_relation_size('big')");
    let (there, here) = (pages(first)?, pages(second)?);
    ensure!(
        here < there * 3 / 2,
        "the table takes {here} bytes here, {there} there"
    );
    Ok(())
}

/// An injection point holds each range worker after its first batch, while the provider changes rows of all ranges.
fn ranges(stage: &Stage) -> Result<()> {
    const POINT: &str = "range_batch_sent";
    let points = Points::new(stage, "n2")?;
    let cluster = stage.cluster(points.attach(Plan::nodes(2).with("ha.sync_range_workers", "2"), 2))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    first.exec(
        "CREATE TABLE big (id int PRIMARY KEY, v text, long text, j jsonb);
         INSERT INTO big SELECT g, repeat('v', 900) || g, CASE WHEN g % 5000 = 0 THEN
                (SELECT string_agg(md5(g || ' ' || n), '') FROM generate_series(1, 3000) n) END,
                jsonb_build_object('id', g)
           FROM generate_series(1, 40000) g;
         SELECT ha.repset_add_table('default', 'big', row_filter => 'id > 10 OR id = 1')",
    )?;
    second.exec(
        "CREATE TABLE big (j jsonb, gone int, long text, v text, id int PRIMARY KEY);
         ALTER TABLE big DROP gone",
    )?;
    let await_held = || {
        let held = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'parallel worker' AND wait_event_type = 'Extension'";
        second.eventually(held, "2")
    };
    let await_copy = |attempts: &str| {
        wait_for_sync(&cluster)?;
        cluster.sync(1, 2)?;
        let digest = "SELECT count(*), sum(hashtext(ROW(id, v, long, j)::text)) FROM big";
        let there = sql::show(&first.rows(&format!("{digest} WHERE id > 10 OR id = 1"))?);
        let here = sql::show(&second.rows(digest)?);
        ensure!(here == there, "the table has {here} here, {there} there");
        let found = second.text(&format!("SELECT attempts {attempts} FROM ha.copied_tables"))?;
        ensure!(found == "t", "the number of failed attempts is not {attempts}");
        all_usable(second)
    };
    let resync = format!("SELECT ha.sub_resync_table({}, 'big')", literal(NAME));

    let hold = points.hold(POINT)?;
    subscribe_with_copy(&cluster)?;
    await_held()?;
    second.eventually("SELECT copy_rows > 0 FROM ha.copied_tables", "t")?;
    let visible = second.number("SELECT count(*) FROM big")?;
    ensure_rows!(
        visible == 0,
        "a reader sees {visible} rows of the unfinished copy"
    );
    first.exec(
        "UPDATE big SET v = v || '!' WHERE id % 50 = 1; DELETE FROM big WHERE id % 50 = 2;
         INSERT INTO big (id) SELECT generate_series(40001, 40100)",
    )?;
    hold.release();
    await_copy("= 0").context("with concurrent changes")?;
    let copied = second.number("SELECT copy_rows FROM ha.copied_tables")?;
    ensure_rows!(
        copied == 39_991,
        "{copied} rows were copied, not those of the snapshot"
    );

    // With a filter, a copy replaces only a part of the rows, and takes no range workers.
    first.exec("DELETE FROM big WHERE id BETWEEN 2 AND 10")?;
    first.exec("SELECT ha.repset_remove_table('default', 'big')")?;
    first.exec("SELECT ha.repset_add_table('default', 'big')")?;
    let hold = points.hold(POINT)?;
    second.exec(&resync)?;
    await_held()?;
    first.exec(
        "SELECT pg_terminate_backend(min(pid), 60000) FROM pg_stat_activity WHERE application_name LIKE '% ranges %'",
    )?;
    hold.release();
    await_copy("> 0").context("after a range worker lost its connection")?;

    second.exec(
        "DELETE FROM big WHERE id = 30003; ALTER TABLE big ADD CONSTRAINT rejects CHECK (id <> 30003)",
    )?;
    second.exec(&resync)?;
    // Only the serial attempt that follows knows the line.
    let failed = "SELECT status, last_error LIKE '%rejects%line%' FROM ha.copied_tables";
    second.eventually(failed, "failed | t")?;
    second.exec("ALTER TABLE big DROP CONSTRAINT rejects")?;
    await_copy("> 1").context("after a constraint violation")
}

fn given_up(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.retry_max", "1s"))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    first.exec(
        "CREATE TABLE good (id int PRIMARY KEY); CREATE TABLE gone (id int PRIMARY KEY); INSERT INTO gone VALUES (1);
         CREATE TABLE kept (id int PRIMARY KEY); INSERT INTO kept VALUES (1);
         SELECT ha.repset_add_all_tables('default', '{public}')",
    )?;
    // Both are missing here at first.
    second.exec("CREATE TABLE good (id int PRIMARY KEY)")?;
    subscribe_with_copy(&cluster)?;
    cluster.wait_status(second, NAME, "failed")?;
    first.exec("INSERT INTO gone VALUES (2); DROP TABLE gone")?;
    let advice = "ha.sub_cancel_copy('sub_n2_n1', 'public.gone')";
    let errors = "SELECT string_agg(last_error, ' ') FROM ha.copied_tables";
    wait::until("the error gives advice", TIMEOUT, || {
        let seen = sql::show(&second.rows(errors)?);
        Ok(Probe::when(seen.contains(advice), seen))
    })?;
    for (arguments, state, word) in [
        ("'nonsense'", "42704", "nonsense"),
        ("'other.gone'", "42704", "other.gone"),
        ("NULL", "22004", "table_name"),
    ] {
        let call = format!("SELECT ha.sub_cancel_copy({}, {arguments})", literal(NAME));
        second.rejects(&call, &[state], &[word])?;
    }
    let cancel = |table: &str| {
        second.text(&format!(
            "SELECT ha.sub_cancel_copy({}, '{table}')",
            literal(NAME)
        ))
    };
    ensure!(cancel("public.gone")? == "t");
    ensure!(cancel("gone")? == "f", "it was given up twice");
    // A table that exists: its changes are applied from now on, without its earlier rows.
    second.exec("CREATE TABLE kept (id int PRIMARY KEY, v int DEFAULT 1 CHECK (v > 1))")?;
    ensure!(cancel("kept")? == "t");
    second.exec("ALTER TABLE kept DROP v")?;
    first.exec("INSERT INTO kept VALUES (2); INSERT INTO good VALUES (1)")?;
    wait_for_sync(&cluster)?;
    cluster.wait_status(second, NAME, "replicating")?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["good"])?;
    let ids = sql::show(&second.rows("SELECT id FROM kept")?);
    ensure!(ids == "2", "kept has {ids}");
    let waiting = second.number("SELECT count(*) FROM ha.exceptions")?;
    ensure!(
        waiting == 0,
        "{waiting} changes of unwanted tables were quarantined"
    );
    Ok(())
}

fn progress(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    cluster.everywhere("CREATE TABLE t (id int PRIMARY KEY, v text)")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(
        "INSERT INTO t SELECT g, repeat('x', 200) FROM generate_series(1, 100000) g; ANALYZE t;
         SELECT ha.repset_add_table('default', 't')",
    )?;
    let mut holder = two.session()?;
    holder.exec(
        "ALTER TABLE t ADD CHECK (CASE id WHEN 50000 THEN pg_advisory_xact_lock(1) IS NOT NULL END);
         SELECT pg_advisory_lock(1)",
    )?;
    let dsn = literal(&one.dsn());
    two.exec(&format!(
        "SELECT ha.sub_create('{NAME}', {dsn}, synchronize_data => true)"
    ))?;
    let views = ["ha.status_subscriptions", "ha.status_tables"];
    for view in views {
        let half = format!(
            "SELECT copy_rows BETWEEN 40000 AND 60000, copy_bytes / nullif(copy_rows, 0) BETWEEN 200 AND 250,
                    copy_percent BETWEEN 35 AND 65, copy_eta > '0' FROM {view}"
        );
        two.eventually(&half, "t | t | t | t")?;
    }
    holder.exec("SELECT pg_advisory_unlock(1)")?;
    views.iter().try_for_each(|view| {
        let done = format!("SELECT copy_rows, copy_percent = 100, copy_eta FROM {view}");
        two.eventually(&done, "100000 | t | NULL")
    })
}
