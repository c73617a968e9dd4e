//! Parallel apply and lag control (`--parts parallel`), each against pg_ha without it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use testkit::instance::Instance;

use super::drain::tpcb;
use super::figures::{self, Row};
use super::kind::Kind;
use super::multi_master::one_by_one;
use super::pair::Pair;
use super::report::{Page, Section};
use super::session::Session;
use super::site::Rounds;
use super::{DATABASE, LIMIT, MARKER, Site};

const METHOD: &str = "transactions per second while a backlog is applied that has been received already, so that no \
    walsender takes a core. The number is that of `ha.apply_workers`. The wait is a `pg_sleep()` in an index function \
    of the subscriber. For the lag, one session writes to that table for 10 s, at twice the rate of one writer.";

const SLOW_INDEX: &str = "
    CREATE FUNCTION paused(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.0009); RETURN $1; END';
    CREATE INDEX ON bench_latency (paused(id))";
const SLOW_INSERT: &str = "INSERT INTO bench_latency VALUES (nextval('bench_ids'))";
const CHECK: &str =
    "SELECT (SELECT sum(abalance) FROM pgbench_accounts), (SELECT count(*) FROM bench_latency)";

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let site = &site.with_rounds(Rounds::up_to(9));
    let pair = Pair::streaming(site, Kind::PgHa)?;
    pair.provider.sql(DATABASE, "CREATE SEQUENCE bench_ids")?;
    pair.subscriber.sql(DATABASE, SLOW_INDEX)?;
    set(&pair.subscriber, "ha.receiver_queue_size", "64MB")?;
    let transactions = site.size(20_000);
    let [busy] = site.alternate([1, 2], |writers, _| {
        let seconds = drain(&pair, writers, &|| tpcb(&pair, transactions).map(drop))?;
        Ok([transactions as f64 / seconds])
    })?;
    let transactions = site.size(8_000);
    let inserts = one_by_one(SLOW_INSERT, 1, transactions);
    let [waiting] = site.alternate([1, 8], |writers, _| {
        let seconds = drain(&pair, writers, &|| {
            pair.provider.sql(DATABASE, &inserts).map(drop)
        })?;
        Ok([transactions as f64 / seconds])
    })?;
    set(&pair.subscriber, "ha.apply_workers", "1")?;
    let [capacity, _] = waiting.medians();
    let [lags] = site.alternate(["0", "2s"], |limit, _| Ok([worst_lag(&pair, limit, capacity)?]))?;
    let rows = [
        Row::new("TPC-B, 2 writers", "/s", "1 writer", busy),
        Row::new("1 ms of wait per row, 8 writers", "/s", "1 writer", waiting),
        Row::new("Longest lag, `ha.max_lag = 2s`", "s", "no limit", lags),
    ];
    Ok(figures::section(
        Page::MultiMaster,
        "parallel",
        "Parallel apply and lag control",
        METHOD,
        &rows,
    ))
}

fn set(server: &Instance, name: &str, value: &str) -> Result<()> {
    server.sql(DATABASE, &format!("ALTER SYSTEM SET {name} = '{value}'"))?;
    server.sql(DATABASE, "SELECT pg_reload_conf()").map(drop)
}

/// A query for whether the subscriber's `column` has reached everything that the provider has written.
fn reached(pair: &Pair, column: &str) -> Result<String> {
    let end = pair.provider.sql(DATABASE, "SELECT ha.sync_event()")?;
    Ok(format!(
        "SELECT {column} >= '{end}' FROM ha.subscription_states()"
    ))
}

/// Queues a backlog behind a lock, in a new stream. Returns the seconds until it is applied.
fn drain(pair: &Pair, writers: u32, make: &dyn Fn() -> Result<()>) -> Result<f64> {
    const POLL: Duration = Duration::from_millis(20);
    set(&pair.subscriber, "ha.apply_workers", &writers.to_string())?;
    for on in [false, true] {
        pair.enable(on)?;
        pair.wait_for_stream(on)?;
    }
    let mut session = Session::open(&pair.subscriber, DATABASE)?;
    session.query(&format!("BEGIN; LOCK TABLE {MARKER}; SELECT 1"))?;
    pair.provider.sql(
        DATABASE,
        &format!("INSERT INTO {MARKER} SELECT count(*) + 1 FROM {MARKER}"),
    )?;
    make()?;
    let is_applied = reached(pair, "applied_lsn")?;
    session.wait_for(&reached(pair, "received_lsn")?, POLL, LIMIT)?;
    let started = Instant::now();
    session.query("COMMIT; SELECT 1")?;
    session.wait_for(&is_applied, POLL, LIMIT)?;
    let seconds = started.elapsed().as_secs_f64();
    pair.check(CHECK)?;
    Ok(seconds)
}

/// The longest time from a commit to its apply, while a session tries to write at twice `capacity`.
fn worst_lag(pair: &Pair, max_lag: &str, capacity: f64) -> Result<f64> {
    const STEP: Duration = Duration::from_millis(20);
    set(&pair.provider, "ha.max_lag", max_lag)?;
    let mut writer = Session::open(&pair.provider, DATABASE)?;
    let rows = (2.0 * capacity * STEP.as_secs_f64()).round();
    let insert = format!(
        "INSERT INTO bench_latency SELECT nextval('bench_ids') FROM generate_series(1, {rows}); SELECT 1"
    );
    let mut watcher = Session::open(&pair.subscriber, DATABASE)?;
    // The lag counts from the last applied commit, so there must be a recent one.
    writer.query(&insert)?;
    watcher.wait_for(&reached(pair, "applied_lsn")?, STEP, LIMIT)?;
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            let started = Instant::now();
            while started.elapsed() < Duration::from_secs(10) {
                let next = Instant::now() + STEP;
                writer.query(&insert)?;
                std::thread::sleep(next.saturating_duration_since(Instant::now()));
            }
            anyhow::Ok(())
        });
        let (mut worst, mut lag) = (0.0, 0.0);
        while !writing.is_finished() || lag > 0.0 {
            std::thread::sleep(5 * STEP);
            lag = watcher
                .query("SELECT extract(epoch FROM lag) FROM ha.subscription_states()")?
                .parse()?;
            worst = f64::max(worst, lag);
        }
        writing.join().ok().context("the writer panicked")??;
        Ok(worst)
    })
}
