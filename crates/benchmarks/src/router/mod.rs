//! The router benchmark (`--parts router`): pgbench through pg_ha's router, PgBouncer and Pgpool-II in turn, all in front
//! of the same server.

mod footprint;
pub(super) mod logins;
mod poolers;

use anyhow::{Context, Result};
use devkit::console::{Step, bold};
use devkit::process;
use testkit::instance::Instance;

use super::report::{self, Page, Section, median};
use super::{DATABASE, Site, cpu};
use poolers::Pooler;

const IDLE_CLIENTS: usize = 10_000;
const CLIENTS: [usize; 3] = [1, 32, 200];

struct Workload {
    name: &'static str,
    options: &'static [&'static str],
    /// Statements in one of pgbench's transactions.
    queries: f64,
    /// Of all clients together in one run, which then takes about half a second.
    transactions: usize,
}

#[rustfmt::skip]
const WORKLOADS: [Workload; 3] = [
    Workload { name: "select, simple", options: &["-S"], queries: 1.0, transactions: 8000 },
    Workload { name: "select, prepared", options: &["-S", "-M", "prepared"], queries: 1.0, transactions: 8000 },
    Workload { name: "TPC-B", options: &[], queries: 7.0, transactions: 1000 },
];

/// How a figure is printed.
#[derive(Clone, Copy)]
struct Figure {
    unit: &'static str,
    digits: usize,
}

const THROUGHPUT: Figure = Figure {
    unit: "transactions/s",
    digits: 0,
};
const CPU: Figure = Figure {
    unit: "CPU us/query",
    digits: 1,
};
const SYSTEM_CALLS: Figure = Figure {
    unit: "data system calls/query",
    digits: 1,
};
const MEMORY: Figure = Figure {
    unit: "resident MB",
    digits: 1,
};

impl Workload {
    fn runs_on(&self, pooler: &Pooler) -> bool {
        pooler.prepares || !self.options.contains(&"prepared")
    }
}

/// One run: transactions a second, and microseconds of the pooler's CPU a query.
type Figures = [f64; 2];

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let rounds = site.rounds;
    poolers::install()?;
    let step = Step::begin("starting a server and its poolers");
    let server = poolers::start_server(site, "pooled", 10)?;
    let poolers = poolers::start_all(&server)?;
    step.done(&poolers::versions()?);
    say!("{}", bold(&format!("pgbench, {rounds} rounds in turn")));
    let mut rows = Vec::new();
    for workload in &WORKLOADS {
        for clients in CLIENTS {
            let medians = compare(site, &server, &poolers, workload, clients)?;
            let name = format!("{}, {clients}", workload.name);
            for (index, figure) in [THROUGHPUT, CPU].iter().enumerate() {
                let figures: Vec<Option<f64>> = medians.iter().map(|run| run.map(|run| run[index])).collect();
                rows.push(row(&name, figure, &figures));
            }
        }
    }
    for workload in WORKLOADS.iter().take(2) {
        let calls = poolers
            .iter()
            .map(|pooler| footprint::system_calls(&server, pooler, workload));
        let name = format!("{}, 1", workload.name);
        rows.push(row(&name, &SYSTEM_CALLS, &calls.collect::<Result<Vec<_>>>()?));
    }
    let idle = site.size(IDLE_CLIENTS);
    let memory: Result<Vec<_>> = poolers
        .iter()
        .map(|pooler| footprint::idle_megabytes(pooler, idle))
        .collect();
    rows.push(row(&format!("idle, {idle}"), &MEMORY, &memory?));

    let names = poolers.iter().map(|pooler| pooler.name);
    let header: Vec<&str> = ["workload, clients", "figure"].into_iter().chain(names).collect();
    Ok(Section {
        page: Page::Router,
        name: "router".to_owned(),
        title: "Router against PgBouncer and Pgpool-II".to_owned(),
        preface: "`cargo bench-peers --parts router`: pgbench (scale 10, no TLS, trust) through each \
                  pooler in turn, in front of one server. A run is 8,000 selects, or 1,000 TPC-B transactions. \
                  Figures are medians; pg_ha's figure divided by the other's \
                  is in parentheses. pg_ha and PgBouncer pool transactions on 20 backends; Pgpool-II gives each \
                  client its own. PgBouncer reaches the server once by TCP and once by a Unix socket, the others by \
                  a Unix socket. CPU is the pooler's, without each client's first login. PgBouncer before 1.21 cannot pool prepared statements; the \
                  variable `PGBOUNCER` names another build than Debian's."
.to_owned(),
        header: report::strings(header),
        rows,
        names: 0,
    })
}

/// The medians of each pooler; None for one that cannot run the workload.
fn compare(
    site: &Site<'_>,
    server: &Instance,
    poolers: &[Pooler],
    workload: &Workload,
    clients: usize,
) -> Result<Vec<Option<Figures>>> {
    let mut step = Step::begin(&format!("{}, {clients} clients", workload.name));
    let mut runs: Vec<Vec<Figures>> = vec![Vec::new(); poolers.len()];
    let each = site.size(workload.transactions).div_ceil(clients);
    let queries = (each * clients) as f64 * workload.queries;
    for round in 0..site.rounds {
        // Rotate the order: a later run finds a warmer machine.
        for index in (0..poolers.len()).map(|index| (index + round) % poolers.len()) {
            let pooler = &poolers[index];
            if workload.runs_on(pooler) {
                step.progress(pooler.name);
                let run = |each| {
                    let before = cpu::family(pooler.pid);
                    let speed = pgbench(server, pooler, workload, clients, each)?;
                    anyhow::Ok((speed, cpu::family(pooler.pid) - before))
                };
                if round == 0 {
                    // The pooler opens its backends.
                    run(1)?;
                }
                // The difference between the two runs leaves out the first login of each client.
                let ((_, logins), (speed, used)) = (run(1)?, run(each + 1)?);
                runs[index].push([speed, (used - logins) * 1e6 / queries]);
            }
        }
    }
    step.done("");
    let medians = |runs: &Vec<Figures>| [0, 1].map(|index| median(runs.iter().map(|run| run[index])));
    Ok(runs
        .iter()
        .map(|runs| (!runs.is_empty()).then(|| medians(runs)))
        .collect())
}

/// Runs `each` transactions per client, and returns the transactions a second.
fn pgbench(
    server: &Instance,
    pooler: &Pooler,
    workload: &Workload,
    clients: usize,
    each: usize,
) -> Result<f64> {
    let output = process::trimmed_output(
        server
            .client("pgbench")
            .env(
                "PGSSLMODE",
                if workload.name.ends_with("TLS") {
                    "require"
                } else {
                    "disable"
                },
            )
            .env("PGPASSWORD", logins::PASSWORD)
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
            .args(["-t", &each.to_string()])
            .arg(DATABASE),
    )?;
    output
        .lines()
        .find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok())
        .context("pgbench reported no tps")
}

/// Ours is the first value. Each other one is followed by ours divided by it.
fn row(name: &str, figure: &Figure, values: &[Option<f64>]) -> Vec<String> {
    let digits = figure.digits;
    let ours = values.first().copied().flatten();
    let plain =
        |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.digits$}"));
    let mut cells = vec![name.to_owned(), figure.unit.to_owned(), plain(ours)];
    for theirs in values.iter().skip(1) {
        let mut cell = plain(*theirs);
        cell.extend(
            ours.zip(*theirs)
                .map(|(ours, theirs)| format!(" ({:.2})", ours / theirs)),
        );
        cells.push(cell);
    }
    cells
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_ratios_for_the_poolers_that_ran() {
        let cells = |figure, values: [Option<f64>; 4]| row("w", figure, &values)[2..].join("|");
        assert_eq!(
            cells(&THROUGHPUT, [Some(30.0), Some(20.0), None, Some(20.0)]),
            "30|20 (1.50)|-|20 (1.50)"
        );
        assert_eq!(
            cells(&CPU, [Some(3.0), None, None, Some(1.0)]),
            "3.0|-|-|1.0 (3.00)"
        );
        assert_eq!(cells(&SYSTEM_CALLS, [Some(4.0), None, None, None]), "4.0|-|-|-");
    }
}
