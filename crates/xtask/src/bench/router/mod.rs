//! The router benchmark (`--parts router`): pgbench through pg_ha's router, PgBouncer and Pgpool-II in turn, all in front
//! of the same server.

mod footprint;
mod poolers;

use std::path::Path;

use anyhow::{Context, Result};
use testkit::process::processor_time;

use super::DATABASE;
use super::report::{Section, median};
use crate::console::{self, Step, bold};
use crate::instance::Instance;
use crate::process::{self, ServerUser};
use crate::server::Prefix;
use poolers::Pooler;

const SECONDS: &str = "3";
const CLIENTS: [usize; 3] = [1, 32, 200];

struct Workload {
    name: &'static str,
    options: &'static [&'static str],
    /// Statements in one of pgbench's transactions.
    queries: f64,
}

#[rustfmt::skip]
const WORKLOADS: [Workload; 4] = [
    Workload { name: "select, simple", options: &["-S"], queries: 1.0 },
    Workload { name: "select, prepared", options: &["-S", "-M", "prepared"], queries: 1.0 },
    Workload { name: "TPC-B", options: &[], queries: 7.0 },
    Workload { name: "select, new connection", options: &["-S", "-C"], queries: 1.0 },
];

impl Workload {
    fn runs_on(&self, pooler: &Pooler) -> bool {
        pooler.prepares || !self.options.contains(&"prepared")
    }
}

/// One run: transactions a second, and microseconds of the pooler's CPU a query.
type Figures = [f64; 2];

pub(super) fn run(prefix: &Prefix, user: &ServerUser, directory: &Path, rounds: usize) -> Result<Section> {
    poolers::install()?;
    let step = Step::begin("starting a server and its poolers");
    let server = poolers::start_server(prefix, user, directory)?;
    let poolers = poolers::start_all(&server)?;
    step.done(&poolers::versions()?);
    say!("{}", bold(&format!("pgbench, {rounds} rounds in turn")));
    let mut rows = Vec::new();
    for workload in &WORKLOADS {
        for clients in CLIENTS {
            let medians = compare(&server, &poolers, workload, clients, rounds)?;
            let name = format!("{}, {clients}", workload.name);
            for (index, (unit, digits)) in [("transactions/s", 0), ("CPU us/query", 1)]
                .into_iter()
                .enumerate()
            {
                let figures: Vec<Option<f64>> = medians.iter().map(|run| run.map(|run| run[index])).collect();
                rows.push(row(&name, unit, &figures, digits));
            }
        }
    }
    for workload in WORKLOADS.iter().take(2) {
        let calls = poolers
            .iter()
            .map(|pooler| footprint::system_calls(&server, pooler, workload));
        let name = format!("{}, 1", workload.name);
        rows.push(row(
            &name,
            "data system calls/query",
            &calls.collect::<Result<Vec<_>>>()?,
            1,
        ));
    }
    let memory: Result<Vec<_>> = poolers.iter().map(footprint::idle_megabytes).collect();
    rows.push(row("idle, 10000", "resident MB", &memory?, 1));

    let names = poolers.iter().map(|pooler| pooler.name);
    let header: Vec<&str> = ["workload, clients", "figure"].into_iter().chain(names).collect();
    for line in console::table(&header, &rows, &[2, 3, 4, 5]) {
        say!("{line}");
    }
    Ok(Section {
        name: "router",
        title: "Router against PgBouncer and Pgpool-II",
        preface: "`cargo bench-peers --parts router`: pgbench (scale 10, 3 s a run, no TLS, trust) through each \
                  pooler in turn, in front of one server. Figures are medians; pg_ha's figure divided by the other's \
                  is in parentheses. pg_ha and PgBouncer pool transactions on 20 backends; Pgpool-II gives each \
                  client its own. PgBouncer reaches the server once by TCP and once by a Unix socket, the others by \
                  a Unix socket. CPU is the pooler's. PgBouncer before 1.21 cannot pool prepared statements; the \
                  variable `PGBOUNCER` names another build than Debian's.",
        header: header.into_iter().map(str::to_owned).collect(),
        rows,
        names: 2,
    })
}

/// The medians of each pooler; None for one that cannot run the workload.
fn compare(
    server: &Instance,
    poolers: &[Pooler],
    workload: &Workload,
    clients: usize,
    rounds: usize,
) -> Result<Vec<Option<Figures>>> {
    let mut step = Step::begin(&format!("{}, {clients} clients", workload.name));
    let mut runs: Vec<Vec<Figures>> = vec![Vec::new(); poolers.len()];
    for round in 0..rounds {
        // Rotate the order: a later run finds a warmer machine.
        for index in (0..poolers.len()).map(|index| (index + round) % poolers.len()) {
            let pooler = &poolers[index];
            if workload.runs_on(pooler) {
                step.progress(pooler.name);
                let before = processor_time(pooler.pid);
                let (speed, count) = pgbench(server, pooler, workload, clients, ["-T", SECONDS])?;
                let used = processor_time(pooler.pid).saturating_sub(before);
                runs[index].push([speed, used.as_secs_f64() * 1e6 / (count * workload.queries)]);
            }
        }
    }
    step.erase();
    let medians = |runs: &Vec<Figures>| [0, 1].map(|index| median(runs.iter().map(|run| run[index])));
    Ok(runs
        .iter()
        .map(|runs| (!runs.is_empty()).then(|| medians(runs)))
        .collect())
}

/// Returns the transactions a second, and their number.
fn pgbench(
    server: &Instance,
    pooler: &Pooler,
    workload: &Workload,
    clients: usize,
    length: [&str; 2],
) -> Result<(f64, f64)> {
    let output = process::trimmed_output(
        server
            .client("pgbench")
            .env("PGSSLMODE", "disable")
            .args([
                "-n",
                "-h",
                "127.0.0.1",
                "-p",
                &pooler.port.to_string(),
                "-c",
                &clients.to_string(),
            ])
            .args(workload.options)
            .args(length)
            .arg(DATABASE),
    )?;
    let figure = |prefix: &str| {
        let number = |line: &str| line.strip_prefix(prefix)?.split([' ', '/']).next()?.parse().ok();
        output
            .lines()
            .find_map(number)
            .with_context(|| format!("pgbench did not report {prefix:?}"))
    };
    Ok((
        figure("tps = ")?,
        figure("number of transactions actually processed: ")?,
    ))
}

/// Ours is the first figure. Each other one is followed by ours divided by it.
fn row(name: &str, unit: &str, figures: &[Option<f64>], digits: usize) -> Vec<String> {
    let ours = figures.first().copied().flatten();
    let cells = figures
        .iter()
        .enumerate()
        .map(|(index, figure)| match (figure, ours) {
            (Some(theirs), Some(ours)) if index > 0 && *theirs > 0.0 => {
                format!("{theirs:.digits$} ({:.2})", ours / theirs)
            }
            (Some(figure), _) => format!("{figure:.digits$}"),
            (None, _) => "-".to_owned(),
        });
    [name.to_owned(), unit.to_owned()]
        .into_iter()
        .chain(cells)
        .collect()
}
