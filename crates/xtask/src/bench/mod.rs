//! The benchmarks (`cargo bench-peers`): cost and speed of native logical replication, pglogical and pg_ha, measured
//! alternately on the same machine. Compare ratios, because absolute times depend on the machine.
//!
//! `--parts drain,inserts,…` selects workloads, `--only native,pg_ha` selects kinds, `--rounds N` sets the number of
//! rounds, and `--write` puts the tables into docs/benchmarks.md.
//!
//! More parts run only when they are named: `failover` (against Patroni and pg_auto_failover), `overhead` (the
//! extension's cost for a server's own sessions), `idle` (CPU use of its idle processes), `router` (against
//! PgBouncer and Pgpool-II), `backup` (against pgBackRest) and `cluster` (DDL, sequences, migrations and a join on three
//! writable groups). `--jobs N` runs N groups of Patroni and pg_auto_failover in parallel, since they mostly wait for
//! timeouts.

mod backup;
mod cluster;
mod compare;
mod copy;
mod cpu;
mod drain;
mod failover;
mod idle;
mod kind;
mod large;
mod latency;
mod memory;
mod overhead;
mod pair;
mod report;
mod router;
mod session;

use std::time::Duration;

use anyhow::{Result, bail};

use crate::arguments::BenchArguments;
use crate::console::{self, bold};
use crate::layout::RunDirectory;
use crate::process::ServerUser;
use crate::{extension, prerequisites, server};
use copy::TableSet;
use drain::Backlog;
use kind::Kind;
use pair::Pair;

const DATABASE: &str = "bench";
const MARKER: &str = "bench_marker";
const ROUNDS: usize = 3;
const TRANSACTIONS: usize = 60_000;
/// After so long without the rows something is broken.
const LIMIT: Duration = Duration::from_secs(900);

/// The results of one run of a workload, in the order of the workload's columns.
#[derive(Debug, Clone, PartialEq)]
struct Measure(Vec<f64>);

/// One column of a table.
#[derive(Debug, Clone, Copy)]
struct Column {
    name: &'static str,
    digits: usize,
}

const fn column(name: &'static str, digits: usize) -> Column {
    Column { name, digits }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Workload {
    Drain(Backlog),
    Large,
    Latency,
    Copy(TableSet),
}

impl Workload {
    fn all(transactions: usize) -> [(&'static str, Workload); 7] {
        [
            ("drain", Workload::Drain(Backlog::Tpcb { transactions })),
            ("inserts", Workload::Drain(Backlog::Inserts)),
            ("updates", Workload::Drain(Backlog::Updates)),
            ("large", Workload::Large),
            ("latency", Workload::Latency),
            ("copy", Workload::Copy(TableSet::Big)),
            ("copy_many", Workload::Copy(TableSet::Many)),
        ]
    }

    fn title(self) -> String {
        match self {
            Workload::Drain(Backlog::Tpcb { transactions }) => {
                format!("Draining {transactions} TPC-B transactions (4 row changes each)")
            }
            Workload::Drain(Backlog::Inserts) => {
                "Draining 200,000 inserts, each a transaction of its own".to_owned()
            }
            Workload::Drain(Backlog::Updates) => {
                "Draining 200,000 updates, each a transaction of its own".to_owned()
            }
            Workload::Large => "One transaction of 1,000,000 inserts, from its begin to visible".to_owned(),
            Workload::Latency => {
                "From an acknowledged commit to visible, at 100 transactions a second".to_owned()
            }
            Workload::Copy(TableSet::Big) => "Initial copy of one table of 5,000,000 rows".to_owned(),
            Workload::Copy(TableSet::Many) => "Initial copy of 200 tables of 1,000 rows".to_owned(),
        }
    }

    fn columns(self) -> &'static [Column] {
        const DRAIN: &[Column] = &[
            column("rows/s", 0),
            column("sender us/row", 2),
            column("applier us/row", 2),
            column("sender MB", 1),
            column("applier MB", 1),
        ];
        const LARGE: &[Column] = &[
            column("seconds", 2),
            column("sender us/row", 2),
            column("applier us/row", 2),
            column("sender MB", 1),
            column("applier MB", 1),
        ];
        const LATENCY: &[Column] = &[column("p50 ms", 3), column("p99 ms", 3)];
        const COPY: &[Column] = &[
            column("seconds", 2),
            column("rows/s", 0),
            column("both servers us/row", 2),
        ];
        match self {
            Workload::Drain(_) => DRAIN,
            Workload::Large => LARGE,
            Workload::Latency => LATENCY,
            Workload::Copy(_) => COPY,
        }
    }

    /// One round: what was found of each pair.
    fn run(self, pairs: &[Pair], round: usize) -> Result<Vec<Measure>> {
        let each = pairs.iter();
        match self {
            Workload::Drain(backlog) => each.map(|pair| drain::run(pair, backlog, round)).collect(),
            Workload::Large => each.map(|pair| large::run(pair, round)).collect(),
            Workload::Latency => latency::run(pairs, round),
            Workload::Copy(what) => each.map(|pair| copy::run(pair, what, round)).collect(),
        }
    }
}

/// The results of one workload: for each kind its rounds.
struct Results {
    workload: Workload,
    of: Vec<(Kind, Vec<Measure>)>,
}

pub(crate) fn run(arguments: &BenchArguments) -> Result<()> {
    let rounds = arguments.rounds.unwrap_or(ROUNDS);
    let transactions = arguments.transactions.unwrap_or(TRANSACTIONS);
    if rounds == 0 || transactions < 100 {
        bail!("at least one round of at least a hundred transactions");
    }
    let (apart, parts) = split(arguments.parts.as_deref());
    if !apart.is_empty() {
        measure_standalone(arguments, &apart)?;
        if parts.as_ref().is_some_and(Vec::is_empty) {
            return Ok(());
        }
    }
    let workloads = chosen(parts.as_deref(), transactions)?;
    let server = server::prepare(server::chosen(arguments.build.pg))?;
    let kinds = kind::chosen(arguments.only.as_deref(), server.major.number())?;
    if kinds.contains(&Kind::Pglogical) {
        prerequisites::install(&[format!("postgresql-{}-pglogical", server.major)])?;
    }
    let user = ServerUser::find()?;
    let library = extension::build(&server, arguments.profile())?;
    let directory = RunDirectory::create("bench", &user)?;
    let prefix = extension::private_copy(&server, &library, &directory.path.join("server"))?;

    let mut all = Vec::new();
    let (copies, streams): (Vec<Workload>, Vec<Workload>) = workloads
        .into_iter()
        .partition(|workload| matches!(workload, Workload::Copy(_)));
    if !streams.is_empty() {
        let pairs = pairs(&kinds, |kind| {
            Pair::streaming(kind, &prefix, &user, &directory.path)
        })?;
        for workload in streams {
            all.push(compare(workload, &pairs, rounds)?);
        }
    }
    for workload in copies {
        if let Workload::Copy(what) = workload {
            let pairs = pairs(&kinds, |kind| {
                copy::prepare(kind, what, &prefix, &user, &directory.path)
            })?;
            all.push(compare(workload, &pairs, rounds)?);
        }
    }
    let machine = report::machine(&server.version)?;
    say!("\n{machine}");
    if arguments.write {
        let path = report::write(&all, &machine)?;
        say!("written to {}", path.display());
    }
    Ok(())
}

/// The parts that are no replication, and the others.
fn split(names: Option<&[String]>) -> (Vec<StandaloneBench>, Option<Vec<String>>) {
    let mut apart = Vec::new();
    let others = names.map(|names| {
        names
            .iter()
            .filter(|name| {
                let found = StandaloneBench::ALL.iter().find(|(known, _)| known == name);
                apart.extend(found.map(|(_, part)| *part));
                found.is_none()
            })
            .cloned()
            .collect()
    });
    (apart, others)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StandaloneBench {
    Failover,
    Overhead,
    Idle,
    Router,
    Backup,
    Cluster,
    Compare,
}

impl StandaloneBench {
    const ALL: [(&'static str, StandaloneBench); 7] = [
        ("failover", StandaloneBench::Failover),
        ("overhead", StandaloneBench::Overhead),
        ("idle", StandaloneBench::Idle),
        ("router", StandaloneBench::Router),
        ("backup", StandaloneBench::Backup),
        ("cluster", StandaloneBench::Cluster),
        ("compare", StandaloneBench::Compare),
    ];
}

fn measure_standalone(arguments: &BenchArguments, parts: &[StandaloneBench]) -> Result<()> {
    let server = server::prepare(server::chosen(arguments.build.pg))?;
    let user = ServerUser::find()?;
    let library = extension::build(&server, arguments.profile())?;
    let directory = RunDirectory::create("bench", &user)?;
    let prefix = extension::private_copy(&server, &library, &directory.path.join("server"))?;
    let machine = report::machine(&server.version)?;
    for part in parts {
        let section = match part {
            StandaloneBench::Failover => failover::run(
                &server,
                &prefix,
                &user,
                &directory.path,
                arguments.only.as_deref(),
                arguments.rounds.unwrap_or(ROUNDS),
                arguments.jobs.unwrap_or(1),
            )?,
            StandaloneBench::Overhead => {
                let rounds = arguments.rounds.unwrap_or(overhead::ROUNDS);
                overhead::run(&prefix, &user, &directory.path, rounds)?
            }
            StandaloneBench::Cluster => cluster::run(&prefix, &user, &directory.path)?,
            StandaloneBench::Compare => compare::run(
                &prefix,
                &user,
                &directory.path,
                arguments.rounds.unwrap_or(ROUNDS),
            )?,
            StandaloneBench::Router => router::run(
                &prefix,
                &user,
                &directory.path,
                arguments.rounds.unwrap_or(ROUNDS),
            )?,
            StandaloneBench::Backup => backup::run(
                &prefix,
                &user,
                &directory.path,
                arguments.rounds.unwrap_or(ROUNDS),
            )?,
            StandaloneBench::Idle => idle::run(&prefix, &user, &directory.path)?,
        };
        say!("\n{machine}");
        if arguments.write {
            let path = report::write_section(&section, &machine)?;
            say!("written to {}", path.display());
        }
    }
    Ok(())
}

fn chosen(names: Option<&[String]>, transactions: usize) -> Result<Vec<Workload>> {
    let all = Workload::all(transactions);
    let Some(names) = names else {
        return Ok(all.into_iter().map(|(_, workload)| workload).collect());
    };
    names
        .iter()
        .map(|name| match all.iter().find(|(known, _)| known == name) {
            Some((_, workload)) => Ok(*workload),
            None => bail!(
                "no workload {name:?}; there are {}, {}",
                all.map(|(known, _)| known).join(", "),
                StandaloneBench::ALL.map(|(known, _)| known).join(", ")
            ),
        })
        .collect()
}

fn pairs(kinds: &[Kind], make: impl Fn(Kind) -> Result<Pair>) -> Result<Vec<Pair>> {
    kinds.iter().map(|kind| make(*kind)).collect()
}

/// All kinds in turn, so that what happens to the machine meanwhile happens to all of them.
fn compare(workload: Workload, pairs: &[Pair], rounds: usize) -> Result<Results> {
    say!(
        "{}",
        bold(&format!("{}, {rounds} rounds in turn", workload.title()))
    );
    let mut of: Vec<(Kind, Vec<Measure>)> = pairs.iter().map(|pair| (pair.kind, Vec::new())).collect();
    for round in 1..=rounds {
        for (measure, (kind, measures)) in workload.run(pairs, round)?.into_iter().zip(&mut of) {
            let cells: Vec<String> = workload
                .columns()
                .iter()
                .zip(&measure.0)
                .map(|(column, value)| format!("{} {value:.*}", column.name, column.digits))
                .collect();
            say!("  round {round}  {:9} {}", kind.name(), cells.join("   "));
            measures.push(measure);
        }
    }
    let results = Results { workload, of };
    let (header, rows) = report::table(&results);
    let header: Vec<&str> = header.iter().map(String::as_str).collect();
    let right: Vec<usize> = (1..header.len()).collect();
    for line in console::table(&header, &rows, &right) {
        say!("{line}");
    }
    say!("");
    Ok(results)
}
