//! The latency benchmark: time from an acknowledged commit until the row is visible on the subscriber, at a hundred
//! transactions a second.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::arguments::BenchArguments;
use super::figures::section;
use super::pair::{self, Pair};
use super::report::{Page, Section};
use super::session::Session;
use super::site::Rounds;
use super::{DATABASE, LIMIT, Site};

/// Few, because a machine's speed changes by more within seconds than the kinds differ.
const TRANSACTIONS: usize = 100;
const PAUSE: Duration = Duration::from_millis(10);

pub(super) fn run(site: &Site<'_>, arguments: &BenchArguments) -> Result<Section> {
    let site = site.with_rounds(Rounds { fewest: 10, most: 25 });
    let figures = [("Median", "ms"), ("95th percentile", "ms")];
    let rows = pair::compare(&site, arguments, Pair::streaming, figures, measure)?;
    let method = "from an acknowledged commit until its row is visible on the subscriber. A round has 100 inserts in a second.";
    Ok(section(Page::Replication, "latency", "Latency", method, &rows))
}

fn measure(pair: &Pair, round: usize) -> Result<[f64; 2]> {
    let mut writer = Session::open(&pair.provider, DATABASE)?;
    let mut reader = Session::open(&pair.subscriber, DATABASE)?;
    reader.query("SELECT count(*) FROM bench_latency")?;
    let mut latencies = Vec::new();
    let mut next = Instant::now();
    for id in round * TRANSACTIONS..(round + 1) * TRANSACTIONS {
        writer.query(&format!("INSERT INTO bench_latency VALUES ({id}) RETURNING id"))?;
        let acknowledged = Instant::now();
        let is_visible = format!("SELECT EXISTS (SELECT FROM bench_latency WHERE id = {id})");
        reader.wait_for(&is_visible, Duration::ZERO, LIMIT)?;
        latencies.push(acknowledged.elapsed().as_secs_f64() * 1e3);
        next += PAUSE;
        sleep(next.saturating_duration_since(Instant::now()));
    }
    latencies.sort_by(f64::total_cmp);
    Ok([50, 95].map(|percent| latencies[TRANSACTIONS * percent / 100]))
}
