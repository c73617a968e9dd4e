//! The overhead benchmark (`--parts overhead`): what a server's own sessions pay for pg_ha. pgbench's TPC-B alternates
//! between plain servers and one that the command sets up by default. `group_cost` measures a primary with standbys.

use anyhow::{Context, Result};
use devkit::console::{Step, bold};
use devkit::process;
use testkit::instance::Instance;

use super::report::{Page, Section, median};
use super::site::Site;
use super::{DATABASE, cpu, default_setup};

pub(super) const ROUNDS: usize = 12;
const TRANSACTIONS: usize = 10_000;
const CLIENTS: usize = 2;

struct Subject {
    name: &'static str,
    server: Instance,
    /// (transactions a second, microseconds of the server's CPU a transaction)
    runs: Vec<(f64, f64)>,
}

/// The measured configurations. pg_ha is the last.
fn subjects(site: &Site<'_>) -> Result<Vec<Subject>> {
    let plain = |wal_level| default_setup::plain(site, wal_level, wal_level);
    let subject = |name, server: Instance| -> Result<Subject> {
        process::trimmed_output(server.client("pgbench").args(["-i", "-q", "-s", "10", DATABASE]))?;
        Ok(Subject {
            name,
            server,
            runs: Vec::new(),
        })
    };
    Ok(vec![
        subject("alone, replica", plain("replica")?)?,
        subject("alone, logical", plain("logical")?)?,
        subject("alone, pg_ha", default_setup::member(site, "alone1")?)?,
    ])
}

/// Finishes a run's deferred work, so that it does not affect the next run.
fn quiesce(subject: &Subject) -> Result<()> {
    subject.server.sql(DATABASE, "CHECKPOINT").map(drop)
}

pub(super) fn run(site: &Site<'_>, rounds: usize) -> Result<Section> {
    let step = Step::begin("preparing servers with and without pg_ha");
    let mut subjects = subjects(site)?;
    subjects.iter().try_for_each(quiesce)?;
    step.done("");
    say!("{}", bold(&format!("TPC-B, {rounds} rounds in turn")));
    for round in 0..rounds {
        let mut step = Step::begin(&format!("round {}", round + 1));
        let mut in_turn: Vec<&mut Subject> = subjects.iter_mut().collect();
        // Alternate the order: the second of a pair finds a warmer machine.
        if round % 2 == 1 {
            in_turn.reverse();
        }
        for subject in in_turn {
            step.progress(subject.name);
            let server = &subject.server;
            let before = cpu::server(server)?;
            let answer = process::trimmed_output(server.client("pgbench").args([
                "-n",
                "-M",
                "prepared",
                "-c",
                &CLIENTS.to_string(),
                "-t",
                &(TRANSACTIONS / CLIENTS).to_string(),
                DATABASE,
            ]))?;
            let used = cpu::server(server)? - before;
            let speed = answer
                .lines()
                .find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok())
                .context("pgbench reported no tps")?;
            subject.runs.push((speed, used / TRANSACTIONS as f64 * 1e6));
            quiesce(subject)?;
        }
        step.erase();
    }
    let header = [
        "",
        "transactions/s",
        "fastest",
        "server CPU us/transaction",
        "least",
    ];
    Ok(Section {
        page: Page::Failover,
        name: "overhead".to_owned(),
        title: "Overhead for local sessions".to_owned(),
        preface: "`cargo bench-peers --parts overhead`: pgbench's TPC-B (scale 10, 2 clients, 10,000 transactions \
                  a run), alternately on plain servers with `wal_level` `replica` or `logical`, and after a default \
                  `pg_ha init`. None has a standby. Figures are medians and the best run."
            .to_owned(),
        header: header.map(str::to_owned).to_vec(),
        rows: table(&subjects),
        names: 0,
    })
}

fn table(subjects: &[Subject]) -> Vec<Vec<String>> {
    let figures: Vec<[f64; 4]> = subjects
        .iter()
        .map(|subject| {
            let speeds = || subject.runs.iter().map(|run| run.0);
            let costs = || subject.runs.iter().map(|run| run.1);
            [
                median(speeds()),
                speeds().fold(0.0, f64::max),
                median(costs()),
                costs().fold(f64::INFINITY, f64::min),
            ]
        })
        .collect();
    let mut rows: Vec<Vec<String>> = subjects
        .iter()
        .zip(&figures)
        .map(|(subject, figures)| {
            let mut row = vec![subject.name.to_owned()];
            row.extend(figures.iter().map(|figure| format!("{figure:.0}")));
            row
        })
        .collect();
    let Some((with, plain)) = figures.split_last() else {
        return rows;
    };
    for (subject, without) in subjects.iter().zip(plain) {
        let mut row = vec![subject.name.replace(", ", ", pg_ha / ")];
        let ratios = with.iter().zip(without);
        row.extend(ratios.map(|(with, without)| format!("{:.3}", with / without)));
        rows.push(row);
    }
    rows
}
