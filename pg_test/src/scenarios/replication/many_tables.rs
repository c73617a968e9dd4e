//! Failure story: a database with one schema per customer is put into one set, and work that took seconds with a
//! thousand tables takes hours with ten thousand, because each table, change or view query costs time proportional to
//! all tables.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::wait_no_lag;
use crate::scenarios::tablesync::initial_copy::{NAME, subscribe_with_copy};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "many_tables",
    "with ten times as many tables in a set, adding, changing, looking and removing cost more than \
         ten times as much",
    run,
)
.weight(2)
.full_only()];

/// Linear work costs ten times as much, and quadratic work a hundred times. Caches that are too small for many tables
/// account for the rest.
const FACTOR: f64 = 20.0;
/// Shorter times are mostly noise.
const NOISE: Duration = Duration::from_millis(50);

/// The steps, with the processor time that each took on both servers: unlike the clock's, it does not depend on what
/// else the machine does.
type Times = Vec<(&'static str, Duration)>;

fn run(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("ha.max_tracked_tables", "512")
        .with("max_locks_per_transaction", "512")
        .with("shared_buffers", "400MB")
        .with("fsync", "off")
        .with("autovacuum", "off");
    let cluster = stage.cluster(plan)?;
    cluster.create_nodes()?;
    // Ten times as many. (What costs a thousand tables nothing may still be noticed with ten thousand.)
    let (fewer, more) = (stage.repetitions(300, 1_000), stage.repetitions(3_000, 10_000));
    let few = measure(&cluster, "few", fewer).context("with few tables")?;
    let many = measure(&cluster, "many", more).context("with many tables")?;
    let mut text = String::new();
    let mut problems = Vec::new();
    for ((step, few), (_, many)) in few.iter().zip(&many) {
        text.push_str(&format!(
            "{step}: {:.3} s with {fewer}, {:.3} s with {more}\n",
            few.as_secs_f64(),
            many.as_secs_f64()
        ));
        if many.as_secs_f64() > FACTOR * few.max(&NOISE).as_secs_f64() {
            problems.push(*step);
        }
    }
    ensure!(
        problems.is_empty(),
        "more than linear: {}\n{text}",
        problems.join("; ")
    );
    Ok(())
}

/// Tables of a schema of that name, from beginning to end.
fn measure(cluster: &Cluster, schema: &str, count: usize) -> Result<Times> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.on_all(|node| {
        let mut session = node.session()?;
        session.exec(&format!("CREATE SCHEMA {schema}"))?;
        for first in (0..count).step_by(500) {
            session.exec(&format!(
                "DO $$ BEGIN FOR g IN {first} .. {} LOOP
                    EXECUTE 'CREATE TABLE {schema}.t' || g || ' (id int PRIMARY KEY, n int)'; END LOOP; END $$",
                (first + 499).min(count - 1)
            ))?;
        }
        Ok(())
    })?;
    let mut times = Times::new();
    let mut timed = |what: &'static str, work: &dyn Fn() -> Result<()>| -> Result<()> {
        // Of what a session does, only calls of ha.* are of interest, not what the server needs for so many tables.
        let whole = !["change", "truncating", "transaction"]
            .iter()
            .any(|word| what.contains(word));
        let used = || -> Result<Duration> {
            if whole {
                return Ok(one.processor_time()? + two.processor_time()?);
            }
            Ok(one.replication_time()? + two.replication_time()?)
        };
        let before = used()?;
        work().context(what)?;
        times.push((what, used()?.saturating_sub(before)));
        Ok(())
    };
    // In pieces, so that no statement takes longer than a session of the harness allows.
    let change = |statement: &str, tables: usize| -> Result<()> {
        let mut session = one.session()?;
        session.exec("SET synchronous_commit = off")?;
        for first in (0..tables).step_by(500) {
            session.exec(&format!(
                "DO $$ BEGIN FOR g IN {first} .. {} LOOP EXECUTE format($f${statement}$f$, '{schema}.t' || g); END LOOP; END $$",
                (first + 499).min(tables - 1)
            ))?;
        }
        cluster.sync(1, 2)
    };
    timed("adding all tables to a set", &|| {
        one.exec(&format!(
            "SELECT ha.repset_add_all_tables('default', '{{{schema}}}')"
        ))
    })?;
    for first in (0..count).step_by(500) {
        one.exec(
            &format!(
                "DO $$ BEGIN FOR g IN {first} .. {} LOOP EXECUTE 'INSERT INTO {schema}.t' || g || ' VALUES (1, 0)'; END LOOP; END $$",
                (first + 499).min(count - 1)
            ),
        )?;
    }
    timed("subscribing, and copying all tables in one go", &|| {
        subscribe_with_copy(cluster)?;
        let done = format!("SELECT ha.sub_wait_for_sync({}, '1 s')", literal(NAME));
        let seen =
            "SELECT status, copy_tables_done, copy_tables_total, last_error FROM ha.status_subscriptions";
        wait::until("all tables are copied", TIMEOUT * 10, || {
            if sql::show(&two.rows(&done)?) == "t" {
                return Ok(Probe::Ready(()));
            }
            Ok(Probe::NotYet(sql::show(&two.rows(seen)?)))
        })
    })?;
    timed("the first change of every table", &|| {
        change("INSERT INTO %s VALUES (2, 0)", count)
    })?;
    timed("the second change of every table", &|| {
        change("UPDATE %s SET n = n + 1", count)
    })?;
    timed("all tables in one transaction", &|| {
        let piece = format!(
            "DO $$ BEGIN FOR g IN 0 .. {} LOOP EXECUTE format('DELETE FROM {schema}.t%s WHERE id = 2', g); END LOOP; END $$",
            count - 1
        );
        one.exec(&piece)?;
        cluster.sync(1, 2)
    })?;
    timed("a hundred tables altered and changed", &|| {
        for node in [two, one] {
            alter(node, schema, "ADD more int")?;
        }
        change("UPDATE %s SET more = 1", 100)
    })?;
    let list: Vec<String> = (0..count).map(|number| format!("{schema}.t{number}")).collect();
    timed("truncating them all", &|| {
        one.exec(&format!("TRUNCATE {}", list.join(", ")))?;
        cluster.sync(1, 2)
    })?;
    timed("looking at the views", &|| {
        for view in [
            "ha.status",
            "ha.status_subscriptions",
            "ha.status_tables",
            "ha.copied_tables",
            "ha.sub_show_status()",
        ] {
            cluster.on_all(|node| node.rows(&format!("SELECT * FROM {view}")).map(drop))?;
        }
        Ok(())
    })?;
    timed("taking a hundred tables out of the set", &|| {
        let sql = format!(
            "SELECT ha.repset_remove_table('default', to_regclass('{schema}.t' || g)) FROM generate_series(0, 99) AS g"
        );
        one.exec(&sql)?;
        change("INSERT INTO %s VALUES (3, 0)", 200)
    })?;
    let arrived = two.number(&format!(
        "SELECT (SELECT count(*) FROM {schema}.t0) * 10 + (SELECT count(*) FROM {schema}.t150)"
    ))?;
    ensure_rows!(arrived == 1, "t0 and t150 have {arrived:02} rows");
    wait_no_lag(cluster)?;
    timed("dropping all tables", &|| {
        let mut session = one.session()?;
        for first in (0..count).step_by(500) {
            session.exec(&format!(
                "DO $$ BEGIN FOR g IN {first} .. {} LOOP EXECUTE 'DROP TABLE {schema}.t' || g; END LOOP; END $$",
                (first + 499).min(count - 1)
            ))?;
        }
        cluster.sync(1, 2)
    })?;
    timed("dropping the subscription", &|| {
        two.exec("SELECT ha.sub_drop('sub_n2_n1')")
    })?;
    Ok(times)
}

fn alter(node: &Node, schema: &str, change: &str) -> Result<()> {
    node.exec(
        &format!("DO $$ BEGIN FOR g IN 0 .. 99 LOOP EXECUTE 'ALTER TABLE {schema}.t' || g || ' {change}'; END LOOP; END $$"),
    )
}
