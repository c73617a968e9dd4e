//! The latency benchmark: time from an acknowledged commit until the row is visible on the subscriber, at a hundred
//! transactions a second.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use devkit::console::Step;

use super::pair::Pair;
use super::replication::Measure;
use super::session::Session;
use super::{DATABASE, LIMIT};

const TRANSACTIONS: usize = 1000;
const PAUSE: Duration = Duration::from_millis(10);

/// So many on one pair, then the next pair has its turn: a machine's speed changes by more within seconds than kinds differ.
const BATCH_SIZE: usize = 50;

/// One round of all pairs.
pub(super) fn run(pairs: &[Pair], round: usize) -> Result<Vec<Measure>> {
    let mut step = Step::begin("latency");
    let mut sessions = Vec::new();
    for pair in pairs {
        let open = |server| Session::open(server, DATABASE);
        sessions.push((open(&pair.provider)?, open(&pair.subscriber)?, Vec::new()));
    }
    for first in (0..TRANSACTIONS).step_by(BATCH_SIZE) {
        for (writer, reader, latencies) in &mut sessions {
            let mut next = Instant::now();
            for number in first..first + BATCH_SIZE {
                let id = round * 1_000_000 + number;
                writer.query(&format!("INSERT INTO bench_latency VALUES ({id}) RETURNING id"))?;
                let acknowledged = Instant::now();
                reader.wait_for(
                    &format!("SELECT EXISTS (SELECT FROM bench_latency WHERE id = {id})"),
                    Duration::ZERO,
                    LIMIT,
                )?;
                latencies.push(acknowledged.elapsed().as_secs_f64() * 1e3);
                next += PAUSE;
                sleep(next.saturating_duration_since(Instant::now()));
            }
            step.progress("");
        }
    }
    step.erase();
    Ok(sessions
        .into_iter()
        .map(|(_, _, latencies)| percentiles(latencies))
        .collect())
}

fn percentiles(mut latencies: Vec<f64>) -> Measure {
    latencies.sort_by(f64::total_cmp);
    let at = |share: usize| {
        latencies
            .get(TRANSACTIONS * share / 100)
            .copied()
            .unwrap_or(f64::NAN)
    };
    Measure(vec![at(50), at(99)])
}
