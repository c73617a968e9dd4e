//! The overhead benchmark (`--parts overhead`): what a server's own sessions pay for pg_ha. pgbench's TPC-B alternates
//! between plain servers and those that the command sets up by default, each alone and with two standbys.

use anyhow::{Context, Result};
use testkit::instance::Instance;

use super::report::{Page, Section, median};
use super::site::Site;
use super::{DATABASE, LIMIT, cpu, default_setup};
use crate::console::{Step, bold};
use crate::process;

pub(super) const ROUNDS: usize = 12;
const TRANSACTIONS: usize = 10_000;
const CLIENTS: usize = 2;

struct Subject {
    name: &'static str,
    /// The primary first.
    servers: Vec<Instance>,
    /// (transactions a second, microseconds of the primary's CPU a transaction)
    runs: Vec<(f64, f64)>,
}

/// The measured configurations: those of one server, and those with standbys. pg_ha is the last of each.
fn subjects(site: &Site<'_>) -> Result<[Vec<Subject>; 2]> {
    let plain = |name, wal_level| default_setup::plain(site, name, wal_level);
    let stock = default_setup::plain_group(site, None)?;
    let mut members = vec![default_setup::member(site, "member1", None)?];
    for name in ["member2", "member3"] {
        members.push(default_setup::member(site, name, members.first())?);
    }
    let subject = |name, servers: Vec<Instance>| -> Result<Subject> {
        process::trimmed_output(
            servers[0]
                .client("pgbench")
                .args(["-i", "-q", "-s", "10", DATABASE]),
        )?;
        Ok(Subject {
            name,
            servers,
            runs: Vec::new(),
        })
    };
    Ok([
        vec![
            subject("alone, replica", vec![plain("replica", "replica")?])?,
            subject("alone, logical", vec![plain("logical", "logical")?])?,
            subject("alone, pg_ha", vec![default_setup::member(site, "alone1", None)?])?,
        ],
        vec![
            subject("two standbys, replica", stock)?,
            subject("two standbys, pg_ha", members)?,
        ],
    ])
}

/// Finishes a run's deferred work, so that it does not affect the next run.
fn quiesce(subject: &Subject) -> Result<()> {
    let replayed = format!(
        "SELECT count(*) = {} FROM pg_stat_replication WHERE sync_state = 'quorum' AND replay_lsn >= '{}'",
        subject.servers.len() - 1,
        subject.servers[0].sql(DATABASE, "SELECT pg_current_wal_flush_lsn()")?
    );
    subject.servers[0].wait_for(DATABASE, "its standbys", &replayed, LIMIT)?;
    subject
        .servers
        .iter()
        .try_for_each(|server| server.sql(DATABASE, "CHECKPOINT").map(drop))
}

pub(super) fn run(site: &Site<'_>, rounds: usize) -> Result<Section> {
    let step = Step::begin("preparing servers with and without pg_ha");
    let mut subjects = subjects(site)?;
    subjects.iter().flatten().try_for_each(quiesce)?;
    step.done("");
    say!("{}", bold(&format!("TPC-B, {rounds} rounds in turn")));
    for round in 0..rounds {
        let mut step = Step::begin(&format!("round {}", round + 1));
        let mut in_turn: Vec<&mut Subject> = subjects.iter_mut().flatten().collect();
        // Alternate the order: the second of a pair finds a warmer machine.
        if round % 2 == 1 {
            in_turn.reverse();
        }
        for subject in in_turn {
            step.progress(subject.name);
            let server = &subject.servers[0];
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
    let rows: Vec<_> = subjects.iter().flat_map(|subjects| table(subjects)).collect();
    Ok(Section {
        page: Page::Failover,
        name: "overhead".to_owned(),
        title: "Overhead for local sessions".to_owned(),
        preface: "`cargo bench-peers --parts overhead`: pgbench's TPC-B (scale 10, 2 clients, 10,000 transactions \
                  a run), alternately on plain servers with `wal_level` `replica` or `logical`, and after a default \
                  `pg_ha init`. Each runs alone, or as a primary whose commits wait for one of two standbys. CPU is \
                  that of the primary. Figures are medians and the best run."
.to_owned(),
        header: header.map(str::to_owned).to_vec(),
        rows,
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
