//! Losses of the primary under busy PHP workers, at whichever moment each of them has reached.
//!
//! PDO sends a `DEALLOCATE` for each statement that goes out of scope, and ignores its error. It also takes the tag `ROLLBACK`
//! for the success of a `COMMIT`.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context, Result};
use testkit::drivers;

use super::super::{await_router, trio};
use super::program::Program;
use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::node::Node;
use crate::runner::scenario::Stage;

/// The number of losses, in place of the default.
const ROUNDS_VARIABLE: &str = "PG_HA_OUTCOME_ROUNDS";
/// A group delays further changes of its primary, so a new one takes over after so many.
const ROUNDS_PER_GROUP: usize = 3;
const WORKERS: usize = 8;
/// The rows of one order.
const LINES: usize = 2;

const SCHEMA: &str = "CREATE ROLE shop LOGIN;
    CREATE TABLE order_lines (worker int, number int, line int, stored_at timestamptz DEFAULT now());
    GRANT ALL ON order_lines TO shop";

/// How often the workers have got each answer.
type Counts = BTreeMap<String, usize>;

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let rounds = match std::env::var(ROUNDS_VARIABLE) {
        Ok(text) => text.parse().context(ROUNDS_VARIABLE)?,
        Err(_) => stage.repetitions(3, 100),
    };
    let mut counts = Counts::new();
    for first in (0..rounds).step_by(ROUNDS_PER_GROUP) {
        let cluster = trio(stage, |plan| {
            plan.with("ha.router_retry", "on")
                .with("ha.router_wait_timeout", "3min")
        })?;
        cluster.node(1)?.exec(SCHEMA)?;
        cluster.on_all(|node| node.eventually("SELECT count(*) FROM order_lines", "0"))?;
        for round in first..rounds.min(first + ROUNDS_PER_GROUP) {
            lose_primary(stage, &cluster, &mut counts).with_context(|| format!("loss {}", round + 1))?;
        }
        stage.release(&cluster);
    }
    let summary = format!("{rounds} losses under {WORKERS} workers, answers: {counts:?}");
    ensure_rows!(
        !counts.keys().any(|answer| answer.starts_with("false")),
        "{summary}"
    );
    stage.measured(summary);
    Ok(())
}

fn lose_primary(stage: &Stage, cluster: &Cluster, counts: &mut Counts) -> Result<()> {
    group::wait_complete(cluster)?;
    cluster.on_all(await_router)?;
    let old = group::primary(cluster)?;
    old.exec("TRUNCATE order_lines")?;
    let others = cluster.nodes.iter().filter(|node| node.number != old.number);
    let mut workers = Vec::new();
    for (worker, entry) in (0..WORKERS).zip(others.cycle()) {
        let mut php = Command::new("php");
        php.arg(drivers::source("pdo_load.php"))
            .arg(worker.to_string())
            .env("PGUSER", "shop");
        let output = entry.directory.join(format!("worker-{worker}"));
        workers.push(Program::start(stage, &mut php, entry.router_port(), &output)?);
    }
    await_orders(old)?;
    old.kill_server()?;
    let new = group::other_primary(cluster, old)?;
    let went_on = await_orders(new);
    let answers: Vec<_> = workers.into_iter().map(Program::finish).collect::<Result<_>>()?;
    went_on?;
    for (worker, answers) in answers.iter().enumerate() {
        count_answers(new, worker, answers, counts)?;
    }
    old.start()
}

/// Waits until each worker has stored several more orders.
fn await_orders(node: &Node) -> Result<()> {
    let now = node.text("SELECT now()")?;
    let busy = format!(
        "SELECT count(*) FROM (SELECT FROM order_lines WHERE stored_at > '{now}' GROUP BY worker HAVING count(*) > 20) busy"
    );
    node.eventually(&busy, &WORKERS.to_string())
}

/// Success means that the order's rows are stored once, and 40001 that none is.
fn count_answers(node: &Node, worker: usize, answers: &[String], counts: &mut Counts) -> Result<()> {
    let mut stored: BTreeMap<String, usize> = BTreeMap::new();
    let numbers = node.rows(&format!("SELECT number FROM order_lines WHERE worker = {worker}"))?;
    for number in numbers.into_iter().flatten().flatten() {
        *stored.entry(number).or_default() += 1;
    }
    for line in answers {
        let (number, answer) = line.split_once(' ').with_context(|| line.clone())?;
        let rows = stored.remove(number).unwrap_or(0);
        let is_true = match answer {
            "ok" => rows == LINES,
            "40001" => rows == 0,
            _ => rows == 0 || rows == LINES,
        };
        let label = if is_true {
            answer.to_owned()
        } else {
            format!("false {answer} with {rows} rows")
        };
        *counts.entry(label).or_default() += 1;
    }
    ensure_rows!(stored.is_empty(), "worker {worker} has no answer for {stored:?}");
    Ok(())
}
