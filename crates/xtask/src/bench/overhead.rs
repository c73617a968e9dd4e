//! The overhead benchmark (`--parts overhead`): the cost of the commit fence and the workers for a server's own
//! sessions. pgbench's TPC-B alternates between a server without the extension and a pg_ha node, each alone and with
//! two standbys.

use std::path::Path;

use anyhow::{Context, Result};

use super::report::{Page, Section, median};
use super::{DATABASE, LIMIT, cpu};
use crate::console::{Step, bold};
use crate::group::{Group, MemberLocation};
use crate::instance::Instance;
use crate::process::{self, ServerUser};
use crate::server::Prefix;

pub(super) const ROUNDS: usize = 12;
const TRANSACTIONS: usize = 10_000;
const CLIENTS: usize = 2;
const PORT: u16 = 7700;

/// Periodic background work must not hit only one of the compared servers.
const SETTINGS: &str = "autovacuum = off\nmax_wal_size = 16GB\ncheckpoint_timeout = 1h\n";

struct Subject {
    name: &'static str,
    /// The primary first.
    servers: Vec<Instance>,
    /// (transactions a second, microseconds of the primary's CPU a transaction)
    runs: Vec<(f64, f64)>,
}

/// The measured configurations, in pairs: without the extension, and with it.
fn subjects(prefix: &Prefix, user: &ServerUser, directory: &Path) -> Result<Vec<Subject>> {
    let start = |name: &str, settings: &str| -> Result<Instance> {
        let mut server = Instance::create(prefix, user, directory, name, settings)?;
        server.start(PORT)?;
        server.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
        Ok(server)
    };
    let node = start("node", "shared_preload_libraries = 'pg_ha'\n")?;
    node.sql(DATABASE, "CREATE EXTENSION pg_ha")?;
    node.sql(
        DATABASE,
        &format!("SELECT ha.node_create('n1', '{}')", node.dsn(DATABASE)),
    )?;

    let mut stock = vec![start(
        "stock1",
        "wal_log_hints = on\nhot_standby_feedback = on\n",
    )?];
    for name in ["stock2", "stock3"] {
        stock[0].sql(
            DATABASE,
            &format!("SELECT pg_create_physical_replication_slot('{name}', true)"),
        )?;
        let follows = format!(
            "primary_conninfo = '{}'\nprimary_slot_name = '{name}'\n",
            stock[0].dsn(DATABASE)
        );
        let mut standby = stock[0].copy(user, name, &follows)?;
        std::fs::write(standby.paths.data.join("standby.signal"), "")?;
        standby.start(PORT)?;
        stock.push(standby);
    }
    stock[0].configure("synchronous_standby_names = 'ANY 1 (*)'\n")?;

    let places = vec![
        MemberLocation {
            user: user.clone(),
            address: None
        };
        3
    ];
    let group = Group::start(
        prefix,
        &places,
        directory,
        ("member", DATABASE),
        PORT,
        &mut |_| (),
    )?;
    let all = [
        ("alone, without", vec![start("stock", "")?]),
        ("alone, with pg_ha", vec![node]),
        ("two standbys, without", stock),
        ("two standbys, with pg_ha", group.members),
    ];
    all.into_iter()
        .map(|(name, servers)| {
            for server in &servers {
                server.configure(SETTINGS)?;
                server.sql(DATABASE, "SELECT pg_reload_conf()")?;
            }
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
        })
        .collect()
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

pub(super) fn run(prefix: &Prefix, user: &ServerUser, directory: &Path, rounds: usize) -> Result<Section> {
    let step = Step::begin("preparing servers with and without pg_ha");
    let mut subjects = subjects(prefix, user, directory)?;
    subjects.iter().try_for_each(quiesce)?;
    step.done("");
    say!("{}", bold(&format!("TPC-B, {rounds} rounds in turn")));
    for round in 0..rounds {
        let mut step = Step::begin(&format!("round {}", round + 1));
        for index in 0..subjects.len() {
            // Alternate the order: the second of a pair finds a warmer machine.
            let subject = &mut subjects[index ^ (round % 2)];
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
    let rows: Vec<_> = subjects.chunks(2).flat_map(table).collect();
    Ok(Section {
        page: Page::Failover,
        name: "overhead".to_owned(),
        title: "Overhead for local sessions".to_owned(),
        preface: "`cargo bench-peers --parts overhead`: pgbench's TPC-B (scale 10, 2 clients, 10,000 transactions \
                  a run), alternately on a server without the extension and on a node with its workers and commit \
                  fence. Each runs alone, and as a primary whose commits wait for one of two standbys. CPU is \
                  that of the primary. Figures are medians and the best run."
.to_owned(),
        header: header.map(str::to_owned).to_vec(),
        rows,
        names: 1,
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
    if let [without, with] = figures.as_slice() {
        let mut row = vec![format!("{} / without", subjects[1].name)];
        row.extend(
            with.iter()
                .zip(without)
                .map(|(with, without)| format!("{:.3}", with / without)),
        );
        rows.push(row);
    }
    rows
}
