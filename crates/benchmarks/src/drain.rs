//! Draining a backlog: changes wait while the subscription is disabled, and are measured from the start of the stream
//! until the last one is visible.

use std::time::Duration;

use anyhow::{Context, Result};
use devkit::console::Step;
use devkit::process;

use super::arguments::BenchArguments;
use super::cpu::Meter;
use super::figures::section;
use super::pair::{self, Pair};
use super::report::{Page, Section};
use super::session::Session;
use super::{DATABASE, LIMIT, MARKER, Site};

const TRANSACTIONS: usize = 30_000;
const CLIENTS: usize = 4;
/// Three updates and an insert.
const ROWS_PER_TRANSACTION: usize = 4;
/// The rows of a backlog of inserts.
const INSERTS: usize = 300_000;
const CONTENTS: &str = "SELECT (SELECT count(*) FROM pgbench_history), (SELECT sum(abalance) FROM pgbench_accounts), \
                               (SELECT sum(id) FROM bench_inserts)";

pub(super) fn run(site: &Site<'_>, arguments: &BenchArguments) -> Result<Section> {
    let transactions = arguments.transactions.unwrap_or(site.size(TRANSACTIONS));
    let figures = [
        ("Speed", "rows/s"),
        ("CPU of the sender", "µs/row"),
        ("CPU of the subscriber's workers", "µs/row"),
        ("The same for inserts, 100 a transaction", "µs/row"),
        ("The same for inserts, 10,000 a transaction", "µs/row"),
    ];
    let rows = pair::compare(site, arguments, Pair::streaming, figures, |pair, _| {
        let [speed, sender, applier] = measure(pair, || tpcb(pair, transactions))?;
        let [.., short_runs] = measure(pair, || inserts(pair, site.size(INSERTS), 100))?;
        let [.., long_runs] = measure(pair, || inserts(pair, site.size(INSERTS), 10_000))?;
        Ok([speed, sender, applier, short_runs, long_runs])
    })?;
    let method = format!(
        "{transactions} TPC-B transactions (scale 10, four row changes each) commit while the subscription is disabled. \
         They are timed from the start of the stream until the last row is visible. The other backlogs have 300,000 \
         rows with ascending keys."
    );
    Ok(section(Page::Replication, "drain", "A backlog", &method, &rows))
}

/// Commits TPC-B transactions on the provider, and returns the number of their row changes.
pub(super) fn tpcb(pair: &Pair, transactions: usize) -> Result<usize> {
    let each = transactions / CLIENTS;
    let mut pgbench = pair.provider.client("pgbench");
    pgbench.env("PGOPTIONS", "-c synchronous_commit=off");
    pgbench.args([
        "-n",
        "-Mprepared",
        &format!("-c{CLIENTS}"),
        &format!("-t{each}"),
        DATABASE,
    ]);
    process::trimmed_output(&mut pgbench)?;
    Ok(each * CLIENTS * ROWS_PER_TRANSACTION)
}

/// Commits transactions of `each` inserts on the provider, and returns the number of their rows.
fn inserts(pair: &Pair, rows: usize, each: usize) -> Result<usize> {
    let transactions = rows / each;
    let sql = format!(
        "DO $$ BEGIN PERFORM set_config('synchronous_commit', 'off', false); FOR i IN 1..{transactions} LOOP \
         INSERT INTO bench_inserts (part, filler) SELECT i, repeat('x', 40) FROM generate_series(1, {each}); \
         COMMIT; END LOOP; END $$"
    );
    pair.provider.sql(DATABASE, &sql)?;
    Ok(transactions * each)
}

/// `write` makes the backlog, and returns the number of its row changes.
fn measure(pair: &Pair, write: impl FnOnce() -> Result<usize>) -> Result<[f64; 3]> {
    let mut step = Step::begin(&format!("{}: making the backlog", pair.kind.name()));
    pair.enable(false)?;
    pair.wait_for_stream(false)?;
    let rows = write()? as f64;
    let marker = pair.provider.sql(
        DATABASE,
        &format!("INSERT INTO {MARKER} SELECT count(*) + 1 FROM {MARKER} RETURNING id"),
    )?;
    // Neither shall write the other's dirty pages while it is measured.
    for server in [&pair.provider, &pair.subscriber] {
        server.sql(DATABASE, "CHECKPOINT")?;
    }
    step.progress("draining");
    let mut session = Session::open(&pair.subscriber, DATABASE)?;
    let meter = Meter::start(&[]);
    pair.enable(true)?;
    pair.wait_for_stream(true)?;
    session
        .wait_for(
            &format!("SELECT EXISTS (SELECT FROM {MARKER} WHERE id = {marker})"),
            Duration::from_millis(10),
            LIMIT,
        )
        .context("the backlog did not drain")?;
    // From the sender's birth: how long a launcher idles before it starts a worker (up to five seconds for
    // native replication) is not the speed of the drain.
    let seconds: f64 = pair
        .provider
        .sql(
            DATABASE,
            "SELECT extract(epoch FROM clock_timestamp() - min(backend_start)) FROM pg_stat_replication",
        )?
        .parse()
        .context("the stream ended before the backlog was drained")?;
    let sender = meter.used_by(&pair.senders()?)?;
    let applier = meter.used_by(&pair.appliers()?)?;
    step.erase();
    pair.check(CONTENTS)?;
    Ok([rows / seconds, sender / rows * 1e6, applier / rows * 1e6])
}
