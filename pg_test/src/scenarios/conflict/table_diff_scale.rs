//! Failure story: a comparison of large or busy tables raises false alarms, misses a row, sends whole tables over the
//! network, or runs out of memory.

use std::collections::BTreeSet;
use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use testkit::proxy::{Link, Proxy};

use super::table_diff::{plant, with_writers};
use crate::harness::cluster::Plan;
use crate::harness::sql::{self, literal};
use crate::harness::template;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::{bank, books_agree, join, writer};
use crate::scenarios::support::{add_everywhere, change_options};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "table_diff_million",
        "of 1,000 differences in a million rows under load, not exactly those are found and repaired",
        million,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "table_diff_tpcb",
        "three lagging nodes under TPC-B are reported to differ",
        tpcb,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "table_diff_memory",
        "the memory of a comparison grows with the number of differences",
        memory,
    )
    .full_only(),
];

const ROWS: u64 = 1_000_000;

fn million(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("autovacuum", "off"))?;
    let (one, two, database) = (cluster.node(1)?, cluster.node(2)?, cluster.database.as_str());
    let link = Link {
        latency: Duration::ZERO,
        bytes_per_second: 1 << 40,
    };
    let proxy = Proxy::start(two.port, link)?;
    cluster.on_all(|node| template::use_ready_database(node, database))?;
    cluster.create_node(one)?;
    let dsn = format!(
        "host=127.0.0.1 port={} dbname={database} user=postgres",
        proxy.port
    );
    two.exec(&format!("SELECT ha.node_create('n2', {})", literal(&dsn)))?;
    cluster.everywhere(&format!(
        "CREATE TABLE accounts AS SELECT g AS id, 0 AS n, ''::text AS filler FROM generate_series(1, {ROWS}) g;
         ALTER TABLE accounts ADD PRIMARY KEY (id)"
    ))?;
    add_everywhere(&cluster, "default", &["accounts"])?;
    cluster.mesh()?;

    let before = proxy.carried();
    one.expect("SELECT count(*) FROM ha.table_diff()", "0")?;
    let exchanged = proxy.carried() - before;
    ensure!(
        (10_000..1_000_000).contains(&exchanged),
        "equal tables exchanged {exchanged} bytes"
    );
    stage.measured(format!("equal tables exchanged {exchanged} bytes"));

    // The writers use the first 6000 keys.
    let mut ids = BTreeSet::new();
    while ids.len() < 1000 {
        ids.insert(stage.random(10_000..ROWS));
    }
    let ids = Vec::from_iter(ids);
    let (mut planted, mut found, mut repaired) = ([const { Vec::new() }; 3], Vec::new(), Vec::new());
    for (index, id) in ids.iter().enumerate() {
        planted[index % 3].push(id.to_string());
        found.push(format!(
            "{id} | {}",
            ["missing_remote", "differs", "missing_local"][index % 3]
        ));
        repaired.push(format!("{id} | {}", ["insert", "update", "delete"][index % 3]));
    }
    let [missing, changed, extra] = planted.map(|ids| ids.join(","));
    let increments = with_writers(stage, &[one, two], || {
        plant(one, &format!("DELETE FROM accounts WHERE id IN ({extra})"))?;
        plant(
            two,
            &format!(
                "DELETE FROM accounts WHERE id IN ({missing}); UPDATE accounts SET filler = NULL WHERE id IN ({changed})"
            ),
        )?;
        let start = Instant::now();
        let diff =
            "SELECT (key -> 'id')::int, kind FROM ha.table_diff() WHERE kind <> 'undecided' ORDER BY 1";
        one.expect(diff, &found.join("\n"))?;
        stage.measured(format!("found in {:.1?}", start.elapsed()));
        let repair = "SELECT (key -> 'id')::int, action FROM ha.table_repair('accounts', 'n1', false)
                       WHERE action <> 'skip: undecided' ORDER BY 1";
        one.expect(repair, &repaired.join("\n"))
    })?;
    cluster.sync_all()?;
    one.expect(
        "SELECT * FROM ha.table_repair('accounts', 'n1', false)",
        "(no rows)",
    )?;
    // Without the code under test.
    let totals = "SELECT sum(n), count(*) - count(filler), sum(hashtext(id || ' ' || n)) FROM accounts";
    let seen = sql::show(&one.rows(totals)?);
    ensure!(seen.starts_with(&format!("{increments} | 0 | ")), "n1 has {seen}");
    two.expect(totals, &seen)
}

fn tpcb(stage: &Stage) -> Result<()> {
    let cluster = bank(stage, Plan::nodes(3))?;
    join(&cluster, 2, 1)?;
    join(&cluster, 3, 1)?;
    change_options(
        &cluster,
        cluster.node(2)?,
        "from_n3",
        r#"{"apply_delay": "50 ms"}"#,
    )?;
    let mut undecided = 0;
    for round in 0..stage.repetitions(1, 100) {
        // A limit keeps the lag below the time that a comparison waits, also on a busy machine.
        let writers = [1, 2, 3].map(|number| writer(stage, &cluster, number, Some(600)));
        let writers = writers.into_iter().collect::<Result<Vec<_>>>()?;
        wait::until("all nodes take writes", TIMEOUT, || {
            Ok(Probe::when(
                writers.iter().all(|writer| writer.progress() > 10),
                "one does not",
            ))
        })?;
        let node = cluster.node(round % 3 + 1)?;
        let found = node.rows("SELECT kind, relation, node_name, key FROM ha.table_diff()")?;
        ensure!(
            found.iter().all(|row| row[0].as_deref() == Some("undecided")),
            "{} found:\n{}",
            node.name,
            sql::show(&found)
        );
        undecided += found.len();
        for writer in writers {
            writer.stop()?;
        }
        cluster.sync_all()?;
    }
    stage.measured(format!("{undecided} rows were undecided"));
    books_agree(&cluster, &[1, 2, 3], &[])?;
    cluster
        .node(1)?
        .expect("SELECT count(*) FROM ha.table_diff()", "0")
}

/// A process's private memory in MB.
fn private_memory(pid: i64) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    Ok(kilobytes.context("no RssAnon")? / 1024)
}

fn memory(stage: &Stage) -> Result<()> {
    const LIMIT_MB: u64 = 60;
    // Either way, all differences together are above the limit.
    let (rows, width) = if stage.long { (ROWS, 100) } else { (16_000, 5000) };
    let table =
        "CREATE TABLE wide (id int PRIMARY KEY, filler text); SELECT ha.repset_add_table('default', 'wide')";
    let cluster = stage.mesh(Plan::nodes(2), table)?;
    let one = cluster.node(1)?;
    let insert = format!("INSERT INTO wide SELECT g, repeat('x', {width}) FROM generate_series(1, {rows}) g");
    plant(cluster.node(2)?, &insert)?;
    let mut session = one.session()?;
    session.exec("SET statement_timeout = 0")?;
    let pid = session.number("SELECT pg_backend_pid()")?;
    let (found, peak) = thread::scope(|scope| -> Result<_> {
        let diff = scope
            .spawn(|| session.number("SELECT count(*) FROM ha.table_diff() WHERE kind = 'missing_local'"));
        let mut peak = 0;
        while !diff.is_finished() {
            peak = peak.max(private_memory(pid)?);
            wait::pause(Duration::from_millis(10));
        }
        Ok((
            diff.join().map_err(|_| anyhow!("the comparison panicked"))??,
            peak,
        ))
    })?;
    ensure!(
        u64::try_from(found) == Ok(rows),
        "{found} of {rows} rows were found"
    );
    ensure!(peak < LIMIT_MB, "the comparison took {peak} MB");
    stage.measured(format!("{rows} differences took {peak} MB"));
    Ok(())
}
